//! What the failure of one more node, machine or zone would cost.

use std::collections::BTreeMap;

use super::{Sight, keys, share_of_keys};
use crate::ids::{NodeId, VoterId, host};
use crate::room::plain_loads;
use crate::topology::{Group, Member};

/// Nodes that fail together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureUnit {
    /// One process.
    Node,
    /// All nodes of a machine.
    Machine,
    /// All nodes of a zone.
    Zone,
}

/// The worst that the failure of one unit would do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailureCost {
    /// What fails.
    pub unit: FailureUnit,
    /// The address, host or zone whose failure costs most.
    pub name: String,
    /// Slots whose records would be lost.
    pub lost_slots: u16,
    /// Whether the majority would be gone.
    pub stops_failover: bool,
    /// Slots that are served now, and would fail until nodes return or an operator acts.
    pub failing_slots: u16,
}

impl FailureUnit {
    /// The word for text, JSON and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Machine => "machine",
            Self::Zone => "zone",
        }
    }

    /// Identifies the unit of this kind to which a node belongs.
    pub(super) fn of(self, sight: &Sight<'_>, node: NodeId) -> u64 {
        match self {
            Self::Node => node.0,
            Self::Machine => sight.location(node).machine,
            Self::Zone => sight.location(node).zone,
        }
    }
}

impl FailureCost {
    pub(super) fn subject(&self) -> String {
        format!("{} {}", self.unit.name(), self.name)
    }

    pub(super) fn is_harmless(&self) -> bool {
        self.lost_slots == 0 && self.failing_slots == 0
    }

    fn harm(&self) -> (u16, u16) {
        (self.failing_slots.max(self.lost_slots), self.lost_slots)
    }

    fn describe(&self) -> String {
        let lost = format!("the records of {} are lost", share_of_keys(self.lost_slots));
        let failing = format!("commands for {} fail", share_of_keys(self.failing_slots));
        let cause = if self.stops_failover { ", for lack of a majority" } else { "" };
        let outcome = match (self.lost_slots, self.failing_slots) {
            (_, 0) => lost,
            (0, _) => format!("{failing}{cause}"),
            _ => format!("{lost}, and {failing}{cause}"),
        };
        format!("If {} fails, {outcome}.", self.subject())
    }
}

/// Names the largest unit whose loss does no harm, and the harm of each larger one.
pub(super) fn describe(failures: &[FailureCost], is_failing: bool) -> String {
    let safe = failures.iter().take_while(|failure| failure.is_harmless()).last();
    let safe = safe.map(|safe| match (safe.unit.name(), is_failing) {
        (unit, false) => format!("The cluster survives the loss of any {unit}."),
        (unit, true) => format!("The loss of any one {unit} would do no further harm."),
    });
    let mut harmful: Vec<&FailureCost> = failures.iter().filter(|it| !it.is_harmless()).collect();
    harmful.dedup_by_key(|failure| failure.harm());
    safe.into_iter()
        .chain(harmful.into_iter().map(FailureCost::describe))
        .collect::<Vec<_>>()
        .join(" ")
}

pub(super) fn worst_failures(sight: &Sight<'_>) -> Vec<FailureCost> {
    let alive = || sight.topology.nodes.iter().filter(|node| sight.is_alive(node.id));
    let has_zones = alive().any(|node| node.fields.zone().is_some());
    let units = [FailureUnit::Node, FailureUnit::Machine, FailureUnit::Zone];
    let baseline = Baseline::of(sight);
    let worst = |unit: FailureUnit| {
        let mut hit = BTreeMap::<u64, Vec<&Group>>::new();
        for group in &sight.topology.groups {
            for node in group.members() {
                let groups = hit.entry(unit.of(sight, node)).or_default();
                groups
                    .extend(groups.last().is_none_or(|last| last.id != group.id).then_some(group));
            }
        }
        alive().for_each(|node| _ = hit.entry(unit.of(sight, node.id)).or_default());
        // The entry is removed, so each unit is evaluated once, for its first node.
        let costs = alive()
            .filter_map(|it| Some(baseline.cost(unit, it, &hit.remove(&unit.of(sight, it.id))?)));
        costs.min_by_key(|cost| std::cmp::Reverse((cost.harm(), cost.stops_failover)))
    };
    units.into_iter().take(if has_zones { 3 } else { 2 }).filter_map(worst).collect()
}

/// The part of the cost that is the same for all failures.
struct Baseline<'a> {
    sight: &'a Sight<'a>,
    /// The voters that can vote, with their nodes.
    voters: Vec<(VoterId, NodeId)>,
    /// The slots that would fail if no group lost a node: with a majority, and without one.
    failing_slots: [u16; 2],
}

impl<'a> Baseline<'a> {
    fn of(sight: &'a Sight<'a>) -> Self {
        let able = sight.topology.voters.iter().filter(|voter| sight.can_vote(voter));
        let voters = able.filter_map(|voter| Some((voter.id, sight.member_of(voter)?.id)));
        let failing = |stops_failover| {
            let groups = sight.topology.groups.iter();
            groups.map(|group| failing_slots(sight, group, &|_| false, stops_failover)).sum()
        };
        Self { sight, voters: voters.collect(), failing_slots: [false, true].map(failing) }
    }

    /// The cost of losing the unit of `sample`. `groups` are those with a node in that unit.
    fn cost(&self, unit: FailureUnit, sample: &Member, groups: &[&Group]) -> FailureCost {
        let (sight, topology) = (self.sight, self.sight.topology);
        let fails = &|node| unit.of(sight, node) == unit.of(sight, sample.id);
        let voters = self.voters.iter().filter(|(_, node)| !fails(*node)).map(|(id, _)| *id);
        // With an external store, any node can replace the voters.
        let stops_failover =
            !sight.has_majority() || !sight.has_store() && !topology.is_majority(&voters.collect());
        let lost = |group: &&Group| {
            if copies(sight, group, &|it| !fails(it)) == 0 && copies(sight, group, fails) > 0 {
                return topology.slots.count(Some(group.id));
            }
            let heirs = group.in_sync.iter().filter(|it| sight.is_working(**it) && !fails(**it));
            let heirs = heirs.filter(|_| fails(group.primary));
            heirs.map(|heir| slots_without_room(sight, group, *heir)).max().unwrap_or(0)
        };
        let failing = |fails: &dyn Fn(NodeId) -> bool| -> u16 {
            groups.iter().map(|group| failing_slots(sight, group, fails, stops_failover)).sum()
        };
        let elsewhere = self.failing_slots[usize::from(stops_failover)] - failing(&|_| false);
        let name = match unit {
            FailureUnit::Node => &sample.address,
            FailureUnit::Machine => host(&sample.address),
            FailureUnit::Zone => sample.fields.zone().unwrap_or("(none)"),
        };
        let (lost_slots, failing_slots) =
            (groups.iter().map(lost).sum(), elsewhere + failing(fails));
        FailureCost { unit, name: name.to_owned(), lost_slots, stops_failover, failing_slots }
    }
}

/// The number of working nodes that have a group's records, among those that `counts` selects.
fn copies(sight: &Sight<'_>, group: &Group, counts: &dyn Fn(NodeId) -> bool) -> usize {
    let holders = group.in_sync.iter().chain([&group.primary]);
    holders.filter(|node| sight.is_working(**node) && counts(**node)).count()
}

/// The slots of a group that are served now, and would fail with the nodes that `fails` selects.
fn failing_slots(
    sight: &Sight<'_>,
    group: &Group,
    fails: &dyn Fn(NodeId) -> bool,
    stops_failover: bool,
) -> u16 {
    let settings = &sight.topology.settings;
    let is_stuck = fails(group.primary)
        || settings.is_semi_sync && group.in_sync.iter().any(|replica| fails(*replica));
    let is_refusing = || copies(sight, group, &|it| !fails(it)) <= settings.min_replicas.into();
    let would_fail = (stops_failover && (is_stuck || sight.needs_lease())
        || settings.min_replicas > 0 && is_refusing())
        && keys::is_serving(sight, group);
    if would_fail { sight.topology.slots.count(Some(group.id)) } else { 0 }
}

/// The share of a group's records, in slots, for which a smaller replica has no room.
pub(super) fn slots_without_room(sight: &Sight<'_>, group: &Group, replica: NodeId) -> u16 {
    let [primary, replica] = plain_loads(sight.node.observations(), [group.primary, replica]);
    let excess = u128::from(primary.excess_over(replica));
    let slots = u128::from(sight.topology.slots.count(Some(group.id)));
    (slots * excess).div_ceil(primary.record_bytes.max(1).into()) as u16
}
