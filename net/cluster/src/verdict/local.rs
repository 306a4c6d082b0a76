//! The part of the verdict that concerns the clients of one node.

use std::collections::BTreeSet;

use super::{FailureUnit, Sight, keys};
use crate::ids::Time;
use crate::node::ClusterNode;
use crate::topology::Group;
use crate::topology::limits::SLOTS;

/// What a readiness probe needs. It costs much less than the whole verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalVerdict {
    /// The same as [`failing_slots_here`](super::ClusterVerdict::failing_slots_here).
    pub failing_slots: u16,
    /// Whether workers of this node are blocked.
    pub is_blocked: bool,
    /// Whether no other node, or no other machine, answers this one. If there is only one other, it
    /// may as well be dead, so this node counts as cut off only if it can serve no key.
    pub is_cut_off: bool,
}

impl LocalVerdict {
    /// Returns `None` if the node has no cluster yet.
    pub fn of(node: &ClusterNode, now: Time) -> Option<Self> {
        let sight = Sight::new(node, node.topology()?, now);
        let failing_slots = keys::failing(&sight).here;
        let least = if failing_slots == SLOTS { 1 } else { 2 };
        let is_alone = |unit: FailureUnit| {
            let own = unit.of(&sight, node.id());
            let up = sight.topology.nodes.iter().filter(|it| it.is_up);
            let mut others = up.filter(|it| unit.of(&sight, it.id) != own);
            let units: BTreeSet<_> = others.clone().map(|it| unit.of(&sight, it.id)).collect();
            units.len() >= least && !others.any(|it| sight.is_confirmed(it.id))
        };
        let is_cut_off = is_alone(FailureUnit::Node) || is_alone(FailureUnit::Machine);
        Some(Self { failing_slots, is_blocked: sight.is_blocked(node.id()), is_cut_off })
    }

    /// Whether a node is cut off and can read no key, so that its clients are better off with any
    /// other server. Without `--client-hashing`, a node that has no cluster yet keeps them: start
    /// scripts wait for the port of each node before they start the next one.
    pub fn is_stranded(node: &ClusterNode, now: Time) -> bool {
        let Some(topology) = node.topology() else { return node.has_hashing_flags() };
        if !node.lacks_majority(now) {
            return false;
        }
        let sight = Sight::new(node, topology, now);
        let answers_reads = |group: &Group| {
            topology.slots.count(Some(group.id)) > 0
                && sight.is_working(group.primary)
                && !keys::lacks_lease(&sight, group.primary)
        };
        !topology.groups.iter().any(answers_reads)
            && Self::of(node, now).is_some_and(|verdict| verdict.is_cut_off)
    }
}
