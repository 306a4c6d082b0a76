//! What the failure of one more node, machine or zone would cost.

use std::collections::BTreeSet;

use super::{Sight, keys, share_of_keys};
use crate::ids::{NodeId, host};
use crate::topology::{Group, Member, VoterEntry};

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
    let worst = |unit: FailureUnit| {
        let domain = |node| unit.of(sight, node);
        let mut seen = BTreeSet::new();
        let firsts = alive().filter(|node| seen.insert(domain(node.id)));
        let costs = firsts.map(|it| cost(sight, unit, it, &|node| domain(node) == domain(it.id)));
        costs.min_by_key(|cost| std::cmp::Reverse((cost.harm(), cost.stops_failover)))
    };
    units.into_iter().take(if has_zones { 3 } else { 2 }).filter_map(worst).collect()
}

/// `sample` is one of the nodes that `fails` selects.
fn cost(
    sight: &Sight<'_>,
    unit: FailureUnit,
    sample: &Member,
    fails: &dyn Fn(NodeId) -> bool,
) -> FailureCost {
    let (topology, settings) = (sight.topology, &sight.topology.settings);
    let remains = |voter: &&VoterEntry| {
        sight.can_vote(voter) && sight.member_of(voter).is_some_and(|member| !fails(member.id))
    };
    let voters = topology.voters.iter().filter(remains).map(|voter| voter.id).collect();
    // With an external store, any node can replace the voters.
    let stops_failover =
        !sight.has_majority() || !sight.has_store() && !topology.is_majority(&voters);
    let copies = |group: &Group, counts: &dyn Fn(NodeId) -> bool| {
        let holders = group.in_sync.iter().chain([&group.primary]);
        holders.filter(|node| sight.is_working(**node) && counts(**node)).count()
    };
    let is_lost = |group: &&Group| copies(group, &|it| !fails(it)) == 0 && copies(group, fails) > 0;
    let would_fail = |group: &&Group| {
        let is_stuck = fails(group.primary)
            || settings.is_semi_sync && group.in_sync.iter().any(|replica| fails(*replica));
        let is_refusing = copies(group, &|it| !fails(it)) <= usize::from(settings.min_replicas);
        keys::is_serving(sight, group)
            && (stops_failover && (is_stuck || sight.needs_lease())
                || settings.min_replicas > 0 && is_refusing)
    };
    let slots = |is_hit: &dyn Fn(&&Group) -> bool| {
        topology.groups.iter().filter(is_hit).map(|it| topology.slots.count(Some(it.id))).sum()
    };
    let name = match unit {
        FailureUnit::Node => &sample.address,
        FailureUnit::Machine => host(&sample.address),
        FailureUnit::Zone => sample.fields.zone().unwrap_or("(none)"),
    };
    let replaced = topology.groups.iter().filter(|group| fails(group.primary) && !is_lost(group));
    let overflow = |group: &Group| {
        let heirs = group.in_sync.iter().filter(|it| sight.is_working(**it) && !fails(**it));
        heirs.map(|heir| slots_without_room(sight, group, *heir)).max().unwrap_or(0)
    };
    let lost_slots: u16 = slots(&is_lost) + replaced.map(overflow).sum::<u16>();
    let failing_slots = slots(&would_fail);
    FailureCost { unit, name: name.to_owned(), lost_slots, stops_failover, failing_slots }
}

/// The share of a group's records, in slots, for which a smaller replica has no room.
pub(super) fn slots_without_room(sight: &Sight<'_>, group: &Group, replica: NodeId) -> u16 {
    let load = |node| sight.node.observations().activity(node).load;
    let (primary, room) = (load(group.primary), load(replica).memory_bytes);
    // Zero is no report. Nodes of about the same size differ as two full caches always do.
    let is_smaller = room > 0 && room < primary.memory_bytes / 10 * 9;
    let excess = u128::from(primary.record_bytes.saturating_sub(room));
    let slots = u128::from(sight.topology.slots.count(Some(group.id)));
    if is_smaller {
        (slots * excess).div_ceil(primary.record_bytes.max(1).into()) as u16
    } else {
        0
    }
}
