//! The writes and evictions that a primary has executed, and that its replicas may lack.
//!
//! In `async` mode, these are all that a `--proxy` has lately sent: a primary that is cut off from
//! its cluster acknowledges them until the proxy learns of its successor, and one that crashes can
//! lose its last ones. In `semi-sync` mode, they are those that the replicas have not confirmed in
//! time. In both modes, they include the writes that a primary has refused for lack of replicas,
//! because it evicts their keys. When the primary is replaced, they count as missed.

use std::collections::VecDeque;
use std::collections::vec_deque::Drain;
use std::ops::Range;
use std::time::Duration;

use ringcache_cluster::NodeId;
use ringcache_engine::KeyHash;
use ringcache_protocol::missed::{Doubt, Invalidation, KeyEviction, is_rejection};
use rustc_hash::FxHashMap;

use super::lanes::LaneId;
use super::missed::{MissedWrite, primary_of};
use super::requests::Request;
use crate::limits::{
    COARSE_CLOCK_TICK, DISPLACED_WRITE_BYTES_MAX, MISSED_BYTES_MIN, MISSED_ENTRY_BYTES,
    RECENT_CLOCK_SLACK, RECENT_WRITE_BYTES_MAX, RECENT_WRITE_TIME,
};
use crate::routes::Routes;

#[derive(Clone, Copy)]
struct RecentWrite {
    hash: KeyHash,
    node: NodeId,
    lane: LaneId,
    sent_at: Duration,
    answered_at: Duration,
    head_bytes: usize,
    is_rejected: bool,
}

// The keys of all remembered writes fit into the table of missed writes. Otherwise a failover would
// evict a whole group.
const _: () = {
    let writes = (RECENT_WRITE_BYTES_MAX + DISPLACED_WRITE_BYTES_MAX) / size_of::<RecentWrite>();
    assert!(writes * MISSED_ENTRY_BYTES <= MISSED_BYTES_MIN);
};

/// Whether a failover could undo a request that its primary has answered with `reply`.
#[inline]
pub(super) fn may_be_lost(request: &Request, reply: &[u8], routes: &Routes) -> bool {
    let is_write = || request.is_plain_write() || request.eviction.is_some() && reply.is_empty();
    (request.is_unconfirmed || routes.is_proxy && routes.is_lossy) && is_write()
}

/// Writes in the order of their replies.
#[derive(Default)]
struct WriteQueue {
    writes: VecDeque<RecentWrite>,
    /// Their commands without the values. Only a takeover parses them.
    heads: VecDeque<u8>,
}

impl WriteQueue {
    /// Removes the writes from before `kept_since`, and the oldest ones above `bytes_max`. Passes
    /// the latter to `displace`, with their commands.
    fn trim(
        &mut self,
        kept_since: Duration,
        bytes_max: usize,
        mut displace: impl FnMut(RecentWrite, Drain<'_, u8>),
    ) {
        while let Some(&oldest) = self.writes.front() {
            let is_expired = oldest.sent_at < kept_since;
            let bytes = self.heads.len() + self.writes.len() * size_of::<RecentWrite>();
            if !is_expired && bytes <= bytes_max {
                return;
            }
            self.writes.pop_front();
            let head = self.heads.drain(..oldest.head_bytes);
            if !is_expired {
                displace(oldest, head);
            }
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

/// The writes of the last [`RECENT_WRITE_TIME`], as far as they fit. Older writes are kept while
/// their expiry is [suspended](Self::note_routes).
#[derive(Default)]
pub(super) struct RecentWrites {
    newest: WriteQueue,
    /// One queue for each lane, with the writes that newer ones have pushed out of `newest`. Writes
    /// to other nodes therefore cannot push out those of a crashed primary before its failover.
    displaced: Vec<WriteQueue>,
    /// Until this time, a replaced primary may still answer.
    doubted_until: Duration,
    /// During this period, writes sent since its start do not expire.
    suspension: Range<Duration>,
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
        let kept_since = self.kept_since(sent_at);
        self.newest.trim(kept_since, RECENT_WRITE_BYTES_MAX, |write, head| {
            let index = usize::from(write.lane);
            if index >= self.displaced.len() {
                self.displaced.resize_with(index + 1, WriteQueue::default);
            }
            let queue = &mut self.displaced[index];
            let share = DISPLACED_WRITE_BYTES_MAX / routes.group_slots.len().max(1);
            queue.trim(kept_since, share, |_, _| {});
            queue.writes.push_back(write);
            queue.heads.extend(head);
        });
        self.newest.writes.push_back(RecentWrite {
            hash: KeyHash(request.hash),
            node,
            lane: request.lane,
            sent_at,
            answered_at: waiting.end,
            head_bytes: head.len(),
            is_rejected: request.is_unconfirmed || is_rejection(reply),
        });
        self.newest.heads.extend(head);
        sent_at < self.doubted_until
    }

    /// The time of the oldest write that has not expired at `at`.
    #[inline]
    fn kept_since(&self, at: Duration) -> Duration {
        if at < self.suspension.end {
            return self.suspension.start;
        }
        at.saturating_sub(RECENT_WRITE_TIME)
    }

    /// Suspends the expiry of writes while a failover may be delayed, and for
    /// [`RECENT_WRITE_TIME`] afterwards. In `semi-sync` mode, the unconfirmed writes never expire.
    pub fn note_routes(&mut self, routes: &Routes, at: Duration) {
        if routes.delays_failovers || !routes.is_lossy {
            self.suspension = self.kept_since(at)..Duration::MAX;
        } else if self.suspension.end == Duration::MAX {
            self.suspension.end = at + RECENT_WRITE_TIME;
        }
    }

    /// Notes that a replica has replaced a failed primary.
    pub fn note_takeover(&mut self, at: Duration) {
        self.doubted_until = at;
    }

    /// Removes and returns the writes whose nodes no longer serve their keys.
    pub fn take_missed(&mut self, routes: &Routes) -> Vec<MissedWrite> {
        let mut taken = Vec::new();
        for queue in self.displaced.iter_mut().chain([&mut self.newest]) {
            queue.take_replaced(routes, &mut taken);
        }
        // A key that has moved has writes on two lanes.
        taken.sort_by_key(|(recent, _)| recent.answered_at);
        let mut missed = Vec::new();
        let mut stored_at = FxHashMap::default();
        for (recent, head) in taken {
            if let Some(mut write) = invalidation_of(&head)
                && recent.sent_at >= self.kept_since(self.doubted_until)
                && !(write.is_conditional && recent.is_rejected)
            {
                // No client relies on the value of a store that has failed.
                write.stores &= !recent.is_rejected;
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

/// Reads a client's write, or the eviction of a key, which is treated as a `delete`.
fn invalidation_of(head: &[u8]) -> Option<Invalidation> {
    let Some(KeyEviction { doubt, key, .. }) = KeyEviction::parse(head) else {
        return Invalidation::of(head);
    };
    let evicts = doubt >= Doubt::Unreplicated;
    evicts.then(|| Invalidation { key: key.into(), stores: false, is_conditional: false })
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
