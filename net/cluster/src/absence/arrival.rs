//! Holds the clients of a new process back until the primaries know of it. They evict a group when
//! they learn that its listed node is back, and no client may read it before that.

use std::time::Duration;

use crate::heartbeat::Heartbeat;
use crate::ids::{NodeId, Time};
use crate::topology::Topology;

/// The longest wait. A cluster that has no majority adds no node, but still serves.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Whether the commands of this node's clients must still wait.
#[derive(Debug, Default)]
pub(crate) struct Arrival {
    until: Option<Time>,
}

impl Arrival {
    pub fn begin(&mut self, now: Time) {
        self.until = Some(now + WAIT_MAX);
    }

    pub fn is_pending(&self) -> bool {
        self.until.is_some()
    }

    /// Returns whether the wait has just ended.
    pub fn review<'h>(
        &mut self,
        me: NodeId,
        topology: &Topology,
        heartbeat: impl Fn(NodeId) -> Option<&'h Heartbeat>,
        now: Time,
    ) -> bool {
        let is_known = || {
            let Some(own) = topology.node(me) else { return false };
            let primaries = topology.groups.iter().map(|group| group.primary);
            let mut others = primaries.filter(|node| *node != me && topology.is_up(*node));
            others.all(|node| heartbeat(node).is_some_and(|heard| heard.epoch >= own.term))
        };
        self.until.take_if(|until| now >= *until || is_known()).is_some()
    }
}
