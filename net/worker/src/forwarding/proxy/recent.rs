//! The writes that primaries have lately acknowledged to a `--proxy` in `async` mode.
//!
//! A primary that is cut off from its cluster acknowledges writes until the proxy learns of its
//! successor, and one that crashes can lose its last ones. The proxy then treats them as missed.

use std::collections::VecDeque;
use std::time::Duration;

use ringcache_cluster::NodeId;
use ringcache_engine::KeyHash;
use ringcache_protocol::missed::{Doubt, Invalidation};

use super::missed::{MissedWrite, primary_of};
use super::requests::Request;
use crate::limits::{RECENT_CLOCK_SLACK, RECENT_WRITE_BYTES_MAX, RECENT_WRITE_TIME};
use crate::routes::Routes;

struct RecentWrite {
    hash: KeyHash,
    node: NodeId,
    sent_at: Duration,
    head_bytes: usize,
}

/// The writes of the last [`RECENT_WRITE_TIME`], as far as they fit.
#[derive(Default)]
pub(super) struct RecentWrites {
    writes: VecDeque<RecentWrite>,
    /// Their commands without the values. Only a takeover parses them.
    heads: VecDeque<u8>,
    /// Until this time, a replaced primary may still answer.
    doubted_until: Duration,
}

impl RecentWrites {
    /// Adds a write that `node` has answered. Returns whether [`Self::take_missed`] is due.
    pub fn add(&mut self, request: &Request, node: NodeId, sent_at: Duration) -> bool {
        let head = request.head();
        while let Some(oldest) = self.writes.front()
            && (oldest.sent_at + RECENT_WRITE_TIME < sent_at
                || self.heads.len() + self.writes.len() * size_of::<RecentWrite>()
                    > RECENT_WRITE_BYTES_MAX)
        {
            self.heads.drain(..oldest.head_bytes);
            self.writes.pop_front();
        }
        let hash = KeyHash(request.hash);
        self.writes.push_back(RecentWrite { hash, node, sent_at, head_bytes: head.len() });
        self.heads.extend(head);
        sent_at < self.doubted_until
    }

    /// Notes that a replica has replaced a failed primary.
    pub fn note_takeover(&mut self, at: Duration) {
        self.doubted_until = at;
    }

    /// Removes and returns the writes whose nodes no longer serve their keys.
    pub fn take_missed(&mut self, routes: &Routes) -> Vec<MissedWrite> {
        let mut missed = Vec::new();
        for _ in 0..self.writes.len() {
            let Some(recent) = self.writes.pop_front() else { break };
            let head = Vec::from_iter(self.heads.drain(..recent.head_bytes));
            if primary_of(recent.hash.slot(), routes) == Some(recent.node) {
                self.heads.extend(head);
                self.writes.push_back(recent);
            } else if let Some(write) = Invalidation::of(&head)
                && recent.sent_at + RECENT_WRITE_TIME >= self.doubted_until
            {
                // If the successor has the record of a store, it must look newer than the store.
                let since = recent.sent_at.saturating_sub(RECENT_CLOCK_SLACK * write.stores.into());
                let doubt = Doubt::Unreplicated;
                missed.push(MissedWrite { hash: recent.hash, write, since, doubt, sent_to: None });
            }
        }
        missed
    }
}
