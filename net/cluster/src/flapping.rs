//! Limits how often a large cluster marks nodes as down or up (see
//! docs/internals/large-clusters.md).
//!
//! Every change is work for all nodes. If nodes are silent because they are overloaded, a change
//! for each of them would prolong the overload.

use std::time::Duration;

use crate::ids::Time;
use crate::topology::Topology;
use crate::topology::limits::FOUNDERS_MAX;

/// Nodes that fail together fall silent within 100 ms, so a few changes cover them.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// The pause between two changes after a burst.
const PAUSE: Duration = Duration::from_millis(500);
/// The number of changes in a burst, which wait only for [`PAUSE_MIN`].
const BURST: u32 = 6;

/// The recent changes of the states of nodes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Flapping {
    last: Time,
    /// When the pauses of all changes will have passed.
    settled_at: Time,
}

impl Flapping {
    pub fn learn(&mut self, old: &Topology, new: &Topology, now: Time) {
        let mut kept = new.nodes.iter().filter_map(|node| Some((node, old.node(node.id)?)));
        if new.nodes.len() > FOUNDERS_MAX && kept.any(|(new, old)| new.is_up != old.is_up) {
            let settled_at = (self.settled_at.max(now) + PAUSE).min(now + BURST * PAUSE);
            *self = Self { last: now, settled_at };
        }
    }

    pub fn allows_change(&self, now: Time) -> bool {
        self.settled_at <= now
            || now >= self.last + PAUSE_MIN && self.settled_at <= now + (BURST - 1) * PAUSE
    }
}
