//! Predicts the effect of a placement command for operators: the slots and bytes that would move,
//! the time needed, and whether the targets have enough memory.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::GroupId;
use crate::listing::ServerListing;
use crate::observations::Observations;
use crate::plan::{EXCESS_SHARE, forecast};
use crate::room::RoomEstimate;
use crate::topology::limits::SLOTS;
use crate::topology::{MoveReason, Placement, SlotRange, Topology, Transfer};
use crate::{format, status};

/// Megabytes per second that are assumed without `move-rate`: a network of 1 Gbit/s.
const ASSUMED_RATE: u64 = 100;

/// The result of `--dry-run`. Nodes are named by the address of their replication port.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MovePreview {
    /// The slots that would move.
    pub moves: Vec<SlotsPreview>,
    /// The groups that would get another primary.
    pub roles: Vec<RolePreview>,
    /// The number of all these slots.
    pub slots: u64,
    /// The estimated size of their records.
    pub bytes: u64,
    /// The assumed speed.
    pub megabytes_per_second: u64,
    /// The estimated time.
    pub seconds: f64,
    /// Which node would have to evict records, or else that replicas would be missing.
    pub warning: Option<String>,
}

/// Slots that would move.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlotsPreview {
    /// The slots.
    pub range: String,
    /// Their present primary.
    pub from: String,
    /// Their new one.
    pub to: String,
    /// The estimated size of their records.
    pub bytes: u64,
    /// Why they would move, in one word.
    pub reason: String,
}

/// A group that would get another primary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RolePreview {
    /// Its number.
    pub group: u16,
    /// Its present primary.
    pub from: String,
    /// Its new one.
    pub to: String,
}

/// The hand-overs that a topology will cause.
pub struct MovePlan<'a> {
    topology: &'a Topology,
    observations: &'a Observations,
    moves: Vec<PlannedMove>,
    roles: Vec<RolePreview>,
}

struct PlannedMove {
    range: SlotRange,
    source: GroupId,
    target: GroupId,
    reason: MoveReason,
    /// An estimate: all slots of the source count as equal.
    bytes: u64,
}

impl<'a> MovePlan<'a> {
    /// Predicts the hand-overs, assuming that no node fails or joins.
    pub fn of(topology: &'a Topology, observations: &'a Observations) -> Self {
        let mut plan = Self { topology, observations, moves: vec![], roles: vec![] };
        for transfer in forecast(topology, observations) {
            match transfer {
                Transfer::Slots { source: None, .. } => {}
                Transfer::Slots { range, source: Some(source), target, reason } => {
                    let bytes = bytes_of(topology, observations, source, range.count);
                    plan.moves.push(PlannedMove { range, source, target, reason, bytes });
                }
                Transfer::Role { group, target } => {
                    let (from, to) = (plan.primary(group), status::address(topology, target));
                    let [from, to] = [from, to].map(|it| it.unwrap_or_default().to_owned());
                    plan.roles.push(RolePreview { group: group.0, from, to });
                }
            }
        }
        plan
    }

    fn primary(&self, group: GroupId) -> Option<&'a str> {
        status::address(self.topology, self.topology.group(group)?.primary)
    }

    /// Returns a warning if a node would have to evict records because it gets more than its share.
    pub fn shortage(&self) -> Option<String> {
        let advice =
            "add a node or memory first, or let it evict records with --evict (not with -M)";
        self.excess().map(|excess| format!("{excess}: {advice}"))
    }

    /// Like [`MovePlan::shortage`], without the advice.
    pub fn excess(&self) -> Option<String> {
        let estimate = RoomEstimate::of(self.topology, self.observations);
        self.topology.groups.iter().find_map(|group| {
            let is_ordered = |planned: &&PlannedMove| {
                planned.target == group.id && planned.reason != MoveReason::Share
            };
            let arriving: u64 =
                self.moves.iter().filter(is_ordered).map(|planned| planned.bytes).sum();
            let room = estimate.free_bytes(group.primary, group.primary);
            let is_known = estimate.capacity(group.primary) > 0;
            let node = self.primary(group.id).filter(|_| is_known && arriving > room)?;
            Some(format!(
                "{node} would receive {} MB, but has room for {} MB",
                arriving.div_ceil(1_000_000),
                room / 1_000_000
            ))
        })
    }

    fn lost_replicas(&self) -> Option<String> {
        let topology = self.topology;
        let holders = topology.nodes.iter().filter(|it| it.is_up && !it.is_witness);
        let staying = holders.filter(|it| !topology.is_drained(it.id)).count();
        let groups = topology.groups.iter().filter(|group| !topology.is_leaving(group)).count();
        let lacking =
            (groups * (usize::from(topology.settings.replicas) + 1)).saturating_sub(staying);
        let text =
            format!("The groups would lack {lacking} of their replicas: add as many nodes first");
        (lacking > 0 && !topology.placement.drained.is_empty()).then_some(text)
    }

    /// The result of `--dry-run`.
    pub fn describe(&self) -> MovePreview {
        let limit = self.topology.settings.move_rate;
        let rate = if limit > 0 { limit } else { ASSUMED_RATE };
        // A group takes part in one hand-over at a time, so the busiest one decides.
        let mut by_group = BTreeMap::<GroupId, u64>::new();
        for planned in &self.moves {
            *by_group.entry(planned.source).or_default() += planned.bytes;
            *by_group.entry(planned.target).or_default() += planned.bytes;
        }
        let busiest = by_group.into_values().max().unwrap_or(0);
        let preview = |planned: &PlannedMove| SlotsPreview {
            range: planned.range.to_string(),
            from: self.primary(planned.source).unwrap_or_default().to_owned(),
            to: self.primary(planned.target).unwrap_or_default().to_owned(),
            bytes: planned.bytes,
            reason: status::reason_name(self.topology, planned.reason, planned.range).to_owned(),
        };
        MovePreview {
            moves: self.moves.iter().map(preview).collect(),
            roles: self.roles.clone(),
            slots: self.moves.iter().map(|planned| u64::from(planned.range.count)).sum(),
            bytes: self.moves.iter().map(|planned| planned.bytes).sum(),
            megabytes_per_second: rate,
            seconds: busiest as f64 / 1e6 / rate as f64,
            warning: self.shortage().or_else(|| self.lost_replicas()),
        }
    }
}

/// Checks a command that has changed the placement of `wanted` from `before`, and tells the targets
/// whether they may `evict`.
///
/// Errors: a node probably lacks room.
pub fn admit(
    before: &Placement,
    wanted: &mut Topology,
    observations: &Observations,
    evict: bool,
) -> Result<(), String> {
    if !evict && wanted.placement == *before {
        return Ok(());
    }
    wanted.settings.fields.set_forbids_evictions(!evict && wanted.format >= format::WIDE);
    if evict { Ok(()) } else { MovePlan::of(wanted, observations).shortage().map_or(Ok(()), Err) }
}

/// Checks a command that has changed `client-servers` in `wanted`.
///
/// Errors: a new entry names no member; or the list is shorter or only rearranged, and a node would
/// have to `evict`.
pub fn admit_list(
    wanted: &Topology,
    observations: &Observations,
    evict: bool,
) -> Result<(), String> {
    let both = observations.listing.as_ref().zip(ServerListing::of(&wanted.settings.fields));
    let Some((old, new)) = both.filter(|(old, new)| old.servers != new.servers) else {
        return Ok(());
    };
    if let Some(entry) = new.strangers(wanted).find(|entry| !old.servers.contains(entry)) {
        return Err(format!(
            "no member has the address {entry} for clients: first start that node, with this entry \
             in --client-servers or as --advertise-client"
        ));
    }
    let (former, nodes) = (old.nodes(wanted), new.nodes(wanted));
    let adds_room = nodes.len() >= former.len() && nodes.iter().any(|it| !former.contains(it));
    if evict || adds_room || new.has_arrived(wanted) {
        return Ok(());
    }
    let estimate = RoomEstimate::of(wanted, observations);
    let all: u64 = wanted.groups.iter().map(|it| estimate.load(it.primary).record_bytes).sum();
    for (node, entry) in nodes.iter().zip(&new.servers).filter_map(|it| Some(((*it.0)?, it.1))) {
        let own = new.ranges.iter().filter(|it| nodes[it.1] == Some(node));
        let slots: u16 = own.map(|it| it.0.count).sum();
        let peak = all / u64::from(SLOTS) * u64::from((slots + slots / EXCESS_SHARE).min(SLOTS));
        if peak > estimate.usable_bytes(node) {
            return Err(format!(
                "{entry} would hold up to {} MB, but has room for {} MB: check that the list is \
                 complete and in the clients' order, or let nodes evict records with --evict",
                peak.div_ceil(1_000_000),
                estimate.usable_bytes(node) / 1_000_000
            ));
        }
    }
    Ok(())
}

/// The estimated size of the records in `slots` slots of a group.
pub fn bytes_of(
    topology: &Topology,
    observations: &Observations,
    group: GroupId,
    slots: u16,
) -> u64 {
    let all = topology.group(group).map_or(0, |group| {
        RoomEstimate::of(topology, observations).load(group.primary).record_bytes
    });
    (all / u64::from(topology.slots.count(Some(group)).max(slots).max(1))) * u64::from(slots)
}
