//! Checks that no group is given up while a node that has all of its records could serve them.

use std::collections::{BTreeMap, BTreeSet};

use ringcache_cluster::{GroupId, NodeId, Topology};

use crate::machine::{MS, Micros};
use crate::world::World;

/// A node is back in time if it has been reachable for this long when the change is proposed.
const RETURN_TIME: Micros = 1_500 * MS;

#[derive(Default)]
pub struct LossCheck {
    /// Former primaries whose successors have not learned of their promotion.
    deposed: BTreeMap<GroupId, BTreeSet<NodeId>>,
    /// By machine: when its node was last cut off, suspended or blocked.
    unreachable_at: BTreeMap<usize, Micros>,
    /// The first time that a successor of each epoch was proposed, with the times above.
    proposals: BTreeMap<u64, (Micros, BTreeMap<usize, Micros>)>,
}

impl World {
    /// Call this in each tick of a machine.
    pub fn note_reachability(&mut self, at: usize) {
        let machine = &self.machines[at];
        let is_cut = |((from, to), end): (&(usize, usize), &Micros)| {
            *end > self.now && (*from == at || *to == at)
        };
        let ends = [machine.suspended_until, machine.blocked_until, machine.late_news_until];
        if ends.iter().any(|end| end.saturating_add(20 * MS) > self.now)
            || self.island.contains(&at)
            || !self.is_large()
                && self.machines.iter().any(|machine| machine.nameless_until > self.now)
            || self.cuts.iter().any(is_cut)
        {
            self.losses.unreachable_at.insert(at, self.now);
        }
    }

    /// A proposal cannot be taken back once a voter or the store may have received it.
    pub fn note_proposal(&mut self, epoch: u64) {
        if !self.losses.proposals.contains_key(&epoch) {
            (0..self.machines.len()).for_each(|at| self.note_reachability(at));
            let unreachable_at = self.losses.unreachable_at.clone();
            self.losses.proposals.insert(epoch, (self.now, unreachable_at));
        }
    }

    /// `node` has applied a topology. As a primary, it may now accept writes that others lack.
    pub fn note_primary(&mut self, node: NodeId, topology: &Topology) {
        let Some(group) = topology.led_by(node) else { return };
        let deposed = self.losses.deposed.entry(group.id).or_default();
        *deposed = deposed.take(&node).into_iter().collect();
    }

    pub fn check_losses(&mut self, last: &Topology, next: &Topology) {
        for group in &last.groups {
            if let Some(successor) = next.group(group.id) {
                if successor.primary != group.primary && !last.is_up(group.primary) {
                    self.losses.deposed.entry(group.id).or_default().insert(group.primary);
                }
                continue;
            }
            let deposed = self.losses.deposed.remove(&group.id).unwrap_or_default();
            let Some((proposed_at, unreachable_at)) = self.losses.proposals.get(&next.epoch) else {
                continue;
            };
            let complete = group.in_sync.iter().chain([&group.primary]).chain(&deposed);
            for at in complete.filter_map(|node| self.machine_of(*node)) {
                let is_late =
                    unreachable_at.get(&at).is_some_and(|it| it + RETURN_TIME > *proposed_at);
                assert!(
                    is_late || last.slots.count(Some(group.id)) == 0 || self.has_left(at),
                    "group {} is given up although machine {at} has its records",
                    group.id.0
                );
            }
        }
    }
}
