//! The writes that primaries have lately acknowledged to a `--proxy` in `async` mode.
//!
//! A primary that is cut off from its cluster acknowledges writes until the proxy learns of its
//! successor, and one that crashes can lose its last ones. The proxy then treats them as missed.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use ringcache_cluster::NodeId;
use ringcache_engine::KeyHash;
use ringcache_protocol::missed::{Doubt, Invalidation, is_rejection};
use rustc_hash::FxHashMap;

use super::missed::{MissedWrite, primary_of};
use super::requests::Request;
use crate::limits::{
    COARSE_CLOCK_TICK, RECENT_CLOCK_SLACK, RECENT_WRITE_BYTES_MAX, RECENT_WRITE_TIME,
};
use crate::routes::Routes;

struct RecentWrite {
    hash: KeyHash,
    node: NodeId,
    sent_at: Duration,
    answered_at: Duration,
    head_bytes: usize,
    is_rejected: bool,
}

/// The writes that were sent on one lane, oldest first.
#[derive(Default)]
struct LaneWrites {
    writes: VecDeque<RecentWrite>,
    /// Their commands without the values. Only a takeover parses them.
    heads: VecDeque<u8>,
}

impl LaneWrites {
    fn bytes(&self) -> usize {
        self.heads.len() + self.writes.len() * size_of::<RecentWrite>()
    }

    /// Forgets the writes that are too old at `at`, and the oldest ones above `bytes_max`.
    fn trim(&mut self, at: Duration, bytes_max: usize) {
        while let Some(oldest) = self.writes.front()
            && (oldest.sent_at + RECENT_WRITE_TIME < at || self.bytes() > bytes_max)
        {
            self.heads.drain(..oldest.head_bytes);
            self.writes.pop_front();
        }
    }

    /// Frees the memory that a burst has needed, unless it is near `share`.
    fn shrink(&mut self, share: usize) {
        let capacity = self.heads.capacity() + self.writes.capacity() * size_of::<RecentWrite>();
        if capacity > 4 * self.bytes().max(share) {
            self.heads.shrink_to_fit();
            self.writes.shrink_to_fit();
        }
    }

    /// Moves the writes whose nodes no longer serve their keys to `taken`, with their commands.
    fn take_replaced(&mut self, routes: &Routes, taken: &mut Vec<(RecentWrite, Vec<u8>)>) {
        for _ in 0..self.writes.len() {
            let Some(recent) = self.writes.pop_front() else { break };
            let head = Vec::from_iter(self.heads.drain(..recent.head_bytes));
            if primary_of(recent.hash.slot(), routes) == Some(recent.node) {
                self.heads.extend(head);
                self.writes.push_back(recent);
            } else {
                taken.push((recent, head));
            }
        }
    }
}

/// The writes of the last [`RECENT_WRITE_TIME`], as far as they fit.
///
/// Only a later write to the same node displaces one. So the last writes of a crashed primary stay
/// until its failover, however many the other nodes answer in the meantime.
#[derive(Default)]
pub(super) struct RecentWrites {
    by_lane: Vec<LaneWrites>,
    /// The sum of [`LaneWrites::bytes`].
    bytes: usize,
    /// Until this time, a replaced primary may still answer.
    doubted_until: Duration,
}

impl RecentWrites {
    /// Adds a write that `node` has answered, after `waiting` for it. Returns whether
    /// [`Self::take_missed`] is due.
    pub fn add(
        &mut self,
        request: &Request,
        node: NodeId,
        waiting: Range<Duration>,
        reply: &[u8],
        routes: &Routes,
    ) -> bool {
        let sent_at = waiting.start;
        let head = request.head();
        let index = usize::from(request.lane);
        if index >= self.by_lane.len() {
            self.by_lane.resize_with(index + 1, LaneWrites::default);
        }
        let lane = &mut self.by_lane[index];
        let other_bytes = self.bytes - lane.bytes();
        // A lane can always use its equal share, and also what the others leave free.
        let share = RECENT_WRITE_BYTES_MAX / routes.group_slots.len().max(1);
        lane.trim(sent_at, share.max(RECENT_WRITE_BYTES_MAX.saturating_sub(other_bytes)));
        lane.shrink(share);
        lane.writes.push_back(RecentWrite {
            hash: KeyHash(request.hash),
            node,
            sent_at,
            answered_at: waiting.end,
            head_bytes: head.len(),
            is_rejected: is_rejection(reply),
        });
        lane.heads.extend(head);
        self.bytes = other_bytes + lane.bytes();
        sent_at < self.doubted_until
    }

    /// Notes that a replica has replaced a failed primary.
    pub fn note_takeover(&mut self, at: Duration) {
        self.doubted_until = at;
    }

    /// Removes and returns the writes whose nodes no longer serve their keys.
    pub fn take_missed(&mut self, routes: &Routes) -> Vec<MissedWrite> {
        let mut taken = Vec::new();
        for lane in &mut self.by_lane {
            lane.take_replaced(routes, &mut taken);
        }
        self.bytes = self.by_lane.iter().map(LaneWrites::bytes).sum();
        // A key that has moved has writes on two lanes.
        taken.sort_by_key(|(recent, _)| recent.answered_at);
        let mut missed = Vec::new();
        let mut stored_at = FxHashMap::default();
        for (recent, head) in taken {
            if let Some(write) = Invalidation::of(&head)
                && recent.sent_at + RECENT_WRITE_TIME >= self.doubted_until
                && !(write.is_conditional && recent.is_rejected)
            {
                let since = newest_stale(&recent, &write, stored_at.get(&recent.hash.0).copied());
                if write.stores {
                    stored_at.insert(recent.hash.0, recent.answered_at);
                }
                let doubt = Doubt::Unreplicated;
                missed.push(MissedWrite { hash: recent.hash, write, since, doubt, sent_to: None });
            }
        }
        missed
    }
}

/// The time up to which records of the key are stale. Another clock has dated them, so it keeps its
/// distance from the record of this write, and from that of the `previous` store. If these are too
/// close to tell apart, both are evicted.
fn newest_stale(
    recent: &RecentWrite,
    write: &Invalidation,
    previous: Option<Duration>,
) -> Duration {
    let own = if write.stores {
        recent.sent_at.saturating_sub(RECENT_CLOCK_SLACK)
    } else {
        recent.sent_at + COARSE_CLOCK_TICK
    };
    let after_previous = previous.map(|previous| {
        previous + COARSE_CLOCK_TICK.max(recent.sent_at.saturating_sub(previous) / 2)
    });
    own.max(after_previous.unwrap_or_default())
}
