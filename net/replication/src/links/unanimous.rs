//! Finds out when the replies of a shard need no [watermarks](crate::state::watermarks).
//!
//! Watermarks make sure that the replica with the highest one has every acknowledged write. If all
//! linked replicas must confirm each write, any of them has. Two others remain:
//!
//! - One that has left keeps its watermark. So the linked ones must first pass the shard's position
//!   at that time.
//! - One that joins gets a position in this shard only from this worker, after everything that was
//!   written before. From its first frame on, this worker uses watermarks again.

use ringcache_engine::Version;

use crate::guarantee::AckMode;
use crate::state::control::ManualControl;

/// What one worker knows about the replicas of a node outside a cluster.
#[derive(Default)]
pub(super) struct UnanimousReplicas {
    /// [`ManualControl::membership`] at the last update, and the linked replicas then.
    membership: Option<u64>,
    linked: usize,
    /// No replica that is not linked has more than this.
    barrier: Version,
    holds: bool,
}

impl UnanimousReplicas {
    /// Call this in each turn, after the links are polled. `latest` is the shard's clock.
    pub fn update(&mut self, manual: &ManualControl, latest: Version, marks: &mut Vec<u64>) {
        let Some(watermarks) = manual.watermarks() else { return self.holds = false };
        let membership = manual.membership();
        if self.membership.replace(membership) != Some(membership) {
            self.linked = manual.linked_replicas();
            self.barrier = latest;
            self.holds = false;
        }
        let ack_mode = manual.guarantee().ack_mode;
        let needs_all = ack_mode == AckMode::All || ack_mode.replicas_required() == self.linked;
        if !self.holds && needs_all && latest > self.barrier {
            self.holds = watermarks.reached(self.linked, marks) > self.barrier.0;
        }
    }

    /// Whether all linked replicas follow all shards, and each write waits for all of them.
    pub fn holds(&self) -> bool {
        self.holds
    }
}
