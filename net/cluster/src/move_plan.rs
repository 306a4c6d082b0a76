//! Predicts the effect of a placement command for operators: the slots and bytes that would move,
//! the time needed, and whether the targets have enough memory.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::heartbeat::NodeLoad;
use crate::ids::GroupId;
use crate::observations::Observations;
use crate::plan::forecast;
use crate::status;
use crate::topology::{MoveReason, SlotRange, Topology, Transfer};

/// Megabytes per second that are assumed without `move-rate`: a network of 1 Gbit/s.
const ASSUMED_RATE: u64 = 100;
/// A node may have to evict when its records exceed this percentage of its memory. The index and
/// overwritten records need the rest.
const FULL_PERCENT: u64 = 85;

/// The hand-overs that a topology will cause.
pub struct MovePlan<'a> {
    topology: &'a Topology,
    observations: &'a Observations,
    moves: Vec<PlannedMove>,
    roles: Vec<Value>,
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
                    plan.roles.push(json!({ "group": group.0, "from": from, "to": to }));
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
        self.topology.groups.iter().find_map(|group| {
            let is_ordered = |planned: &&PlannedMove| {
                planned.target == group.id && planned.reason != MoveReason::Share
            };
            let arriving: u64 =
                self.moves.iter().filter(is_ordered).map(|planned| planned.bytes).sum();
            let NodeLoad { record_bytes, memory_bytes, .. } =
                self.observations.activity(group.primary).load;
            let room = (memory_bytes / 100 * FULL_PERCENT).saturating_sub(record_bytes);
            let node = self.primary(group.id).filter(|_| memory_bytes > 0 && arriving > room)?;
            Some(format!(
                "{node} would receive {} MB, but has room for {} MB: add a node or memory first, \
                 or let it evict records with --evict",
                arriving.div_ceil(1_000_000),
                room / 1_000_000
            ))
        })
    }

    /// The result of `--dry-run`.
    pub fn describe(&self) -> Value {
        let limit = self.topology.settings.move_rate;
        let rate = if limit > 0 { limit } else { ASSUMED_RATE };
        // A group takes part in one hand-over at a time, so the busiest one decides.
        let mut by_group = BTreeMap::<GroupId, u64>::new();
        for planned in &self.moves {
            *by_group.entry(planned.source).or_default() += planned.bytes;
            *by_group.entry(planned.target).or_default() += planned.bytes;
        }
        let busiest = by_group.into_values().max().unwrap_or(0);
        json!({
            "moves": self.moves.iter().map(|planned| json!({
                "range": planned.range.to_string(),
                "from": self.primary(planned.source),
                "to": self.primary(planned.target),
                "bytes": planned.bytes,
                "reason": status::reason_name(self.topology, planned.reason, planned.range),
            })).collect::<Vec<_>>(),
            "roles": self.roles,
            "slots": self.moves.iter().map(|planned| u64::from(planned.range.count)).sum::<u64>(),
            "bytes": self.moves.iter().map(|planned| planned.bytes).sum::<u64>(),
            "megabytes_per_second": rate,
            "seconds": busiest as f64 / 1e6 / rate as f64,
            "warning": self.shortage(),
        })
    }
}

/// The estimated size of the records in `slots` slots of a group.
pub fn bytes_of(
    topology: &Topology,
    observations: &Observations,
    group: GroupId,
    slots: u16,
) -> u64 {
    let all = topology
        .group(group)
        .map_or(0, |group| observations.activity(group.primary).load.record_bytes);
    (all / u64::from(topology.slots.count(Some(group)).max(slots).max(1))) * u64::from(slots)
}
