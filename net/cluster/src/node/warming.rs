//! The slots whose missing keys a node reads from the servers of `warm-from`.

use super::{ClusterNode, Effect};
use crate::ids::Time;
use crate::ownership::ServedSlots;
use crate::topology::Topology;
use crate::warming::WarmingReport;

impl ClusterNode {
    /// The served slots for which the workers may store a value of another server, unless they have
    /// executed a write of its key. Check this and the lease when the value arrives.
    pub fn warmable_slots(&self) -> ServedSlots {
        ServedSlots(self.warmable.within(&self.served_slots().0))
    }

    /// Whether the node has any warmable slot, served at the moment or not.
    pub fn has_warmable_slots(&self) -> bool {
        !self.warmable.is_empty()
    }

    /// Reports the state of the workers. Read it after each event has arrived, and report it before
    /// the event: the commit of a hand-over relies on it to include all writes before the fence.
    pub fn report_warming(&mut self, report: WarmingReport) {
        if self.warmable.report(report) {
            self.effects.push(Effect::Publish);
        }
    }

    /// Call this before the ownership changes.
    pub(super) fn learn_warmable(&mut self, old: Option<&Topology>, new: &Topology, now: Time) {
        if self.warmable.learn(self.id(), old, new, self.ownership.fence_token(), now) {
            // The target may not vote, and this node may be about to exit.
            self.next_probe = now;
        }
    }
}
