//! Decides which lost records can explain a difference in a comparison.
//!
//! A node's counters include the evictions of the nodes that it has copied from. Those records are
//! absent on both sides, so they cannot explain why only this node lacks a record.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use ringcache_engine::ShardStats;

use crate::history::HistoryId;
use crate::role::Role;
use crate::state::lock;

/// Separates this node's own losses from those of its sources.
#[derive(Default)]
pub struct LossOrigins {
    /// Received records that were too large. Shards count them like evictions of the sender.
    too_large: AtomicU64,
    /// The current history, and the count of losses when this node began to follow it. The current
    /// primary may still have those records.
    before: Mutex<(HistoryId, u64)>,
}

impl LossOrigins {
    pub(crate) fn note_too_large(&self) {
        self.too_large.fetch_add(1, Ordering::Relaxed);
    }

    /// Call this before a link installs anything, with the counters of all shards.
    pub(crate) fn note_history(&self, history: HistoryId, node: &ShardStats) {
        let mut before = lock(&self.before);
        if before.0 != history {
            *before = (history, node.lost());
        }
    }

    /// Records that this process has evicted, or had no memory for.
    pub fn own(&self, node: &ShardStats) -> u64 {
        node.evictions + node.no_memory + self.too_large.load(Ordering::Relaxed)
    }

    /// An upper bound of the lost records that the primary, a replica or a peer may still have.
    pub fn held_elsewhere(&self, role: Role, node: &ShardStats) -> u64 {
        match role {
            Role::Replica => self.own(node) + lock(&self.before).1,
            Role::Primary | Role::Peer => node.lost(),
        }
    }
}
