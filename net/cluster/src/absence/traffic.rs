//! Predicts the commands of a group from those of the other groups.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::ids::{GroupId, NodeId, Time};
use crate::staleness::CommandCounts;
use crate::topology::Topology;

/// Clients may avoid an address for this time after it has opened again.
pub(super) const AFTERMATH: Duration = Duration::from_secs(4);

/// The commands of some period.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    /// Those of the watched group.
    pub own: u64,
    others: BTreeMap<GroupId, u64>,
    /// Those of any group that have deleted or changed a value.
    pub invalidations: u64,
    /// The reads from hot-key caches, whose groups are unknown.
    pub cached: u64,
}

impl Traffic {
    pub fn add_own(&mut self, now: CommandCounts, before: CommandCounts) {
        self.own += now.commands.saturating_sub(before.commands);
        self.add_any(now, before);
    }

    pub fn add_other(&mut self, group: GroupId, now: CommandCounts, before: CommandCounts) {
        *self.others.entry(group).or_default() += now.commands.saturating_sub(before.commands);
        self.add_any(now, before);
    }

    fn add_any(&mut self, now: CommandCounts, before: CommandCounts) {
        self.invalidations += now.invalidations.saturating_sub(before.invalidations);
        self.cached += now.cached.saturating_sub(before.cached);
    }

    /// Like [`Traffic::add_other`], while this group has no live primary. Its commands can only
    /// wait or fail then, and those of proxies do so where no node counts them.
    pub fn add_witness(&mut self, group: GroupId, now: CommandCounts, before: CommandCounts) {
        let relayed = now.relayed.saturating_sub(before.relayed);
        self.add_other(group, now, CommandCounts { commands: before.commands + relayed, ..before });
        self.own += (now.failed + now.waiting).saturating_sub(before.failed + before.waiting);
    }

    pub fn add(&mut self, later: &Self) {
        self.own += later.own;
        self.invalidations += later.invalidations;
        self.cached += later.cached;
        for (group, commands) in &later.others {
            *self.others.entry(*group).or_default() += commands;
        }
    }

    pub fn of_others(&self) -> f64 {
        self.others.values().sum::<u64>() as f64
    }

    fn of_other(&self, group: GroupId) -> f64 {
        self.others.get(&group).map_or(0.0, |commands| *commands as f64)
    }
}

/// Another group that clients can reach.
#[derive(Debug)]
struct Reachable {
    group: GroupId,
    slots: f64,
    /// Until this time, clients may avoid its listed node, because that has just returned.
    avoided_until: Time,
}

/// The slots of the watched group, and of those that clients can reach.
#[derive(Debug)]
pub(super) struct Shares {
    pub group: GroupId,
    slots: u16,
    /// By listed node.
    reachable: BTreeMap<NodeId, Reachable>,
}

impl Shares {
    /// `listed` has the node of each entry of the clients' list, if it is up. `former` is the
    /// result for the previous topology.
    pub fn of(
        group: GroupId,
        topology: &Topology,
        listed: &[Option<NodeId>],
        former: Option<&Self>,
        now: Time,
    ) -> Self {
        let reachable = listed.iter().flatten().filter_map(|node| {
            let other = topology.group_of(*node).filter(|other| other.id != group)?.id;
            let slots = topology.slots.count(Some(other));
            let avoided_until = former.map_or(now, |former| {
                former.reachable.get(node).map_or(now + AFTERMATH, |known| known.avoided_until)
            });
            let reachable = Reachable { group: other, slots: slots.into(), avoided_until };
            (slots > 0).then_some((*node, reachable))
        });
        Self { group, slots: topology.slots.count(Some(group)), reachable: reachable.collect() }
    }

    /// The commands that the group should have got: the lower of what its slots and its `share`
    /// predict. So neither a hot key that ends nor an uneven load looks like missing commands.
    /// A group that clients still avoid after its own outage does not lower the result.
    pub fn predict(
        &self,
        traffic: &Traffic,
        share: Option<f64>,
        is_heard: impl Fn(GroupId) -> bool,
        now: Time,
    ) -> f64 {
        let heard = Vec::from_iter(self.reachable.values().filter(|other| is_heard(other.group)));
        let (avoided, used): (Vec<_>, Vec<_>) =
            heard.iter().copied().partition(|other| now < other.avoided_until);
        let per_slot = median_per_slot(&heard, traffic).max(median_per_slot(&used, traffic));
        let by_slots = per_slot * f64::from(self.slots);
        let lacks = |other: &Reachable| per_slot * other.slots - traffic.of_other(other.group);
        let lacking: f64 = avoided.into_iter().map(|other| lacks(other).max(0.0)).sum();
        share.map_or(by_slots, |share| by_slots.min(share * (traffic.of_others() + lacking)))
    }
}

/// The commands per slot of a typical group. This is the lower median, because a hot key that
/// begins raises the rate of one group.
fn median_per_slot(groups: &[&Reachable], traffic: &Traffic) -> f64 {
    let per_slot = |other: &&Reachable| traffic.of_other(other.group) / other.slots;
    let mut rates = Vec::from_iter(groups.iter().map(per_slot));
    rates.sort_by(f64::total_cmp);
    rates.get(rates.len().saturating_sub(1) / 2).copied().unwrap_or(0.0)
}
