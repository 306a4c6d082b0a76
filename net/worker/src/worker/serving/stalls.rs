//! Finds the clients that hold memory with little or no progress, and chooses which ones to close.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

use ringcache_uring::connection::ConnectionId;

use super::connections::{Connection, Connections, Phase};
use crate::counters::Counters;
use crate::limits::{HOLDERS_PER_TURN, REVIEW_PAUSE, SILENCE_MAX, TRANSFERRED_BYTES_MIN};

const SECOND: Duration = Duration::from_secs(1);

/// Reviews the connections that hold memory, a few in each turn.
#[derive(Default)]
pub struct StallWatch {
    holders: VecDeque<ConnectionId>,
    began: Option<Duration>,
    /// The time since the last thorough review.
    unchecked: Duration,
    review: StallReview,
}

/// One pass over all holders.
#[derive(Clone, Copy, Default)]
pub struct StallReview {
    left: usize,
    /// The time since the previous one.
    elapsed: Duration,
    /// Once per second, it also measures the sockets of clients that have long been stalled.
    pub is_thorough: bool,
    buffers: usize,
    values: usize,
    slow_values: usize,
    slow_uploads: usize,
}

/// A connection that can be closed, with the bytes that this frees.
pub type Holder = (ConnectionId, usize);

impl StallWatch {
    pub fn add(&mut self, connection_id: ConnectionId) {
        self.holders.push_back(connection_id);
    }

    /// Whether a review is in progress.
    #[inline]
    pub fn has_work(&self) -> bool {
        self.review.left > 0
    }

    /// Begins a review if one is due. Returns the number of holders to review in this turn.
    #[inline]
    pub fn begin_turn(&mut self, now: Duration) -> usize {
        if !self.has_work() && !self.holders.is_empty() {
            // If the node itself was frozen, that is no silence of its clients.
            let elapsed = self.began.map_or(REVIEW_PAUSE, |began| (now - began).min(2 * SECOND));
            if elapsed >= REVIEW_PAUSE {
                let (left, is_thorough) = (self.holders.len(), self.unchecked + elapsed >= SECOND);
                self.unchecked =
                    if is_thorough { Duration::ZERO } else { self.unchecked + elapsed };
                self.review = StallReview { left, elapsed, is_thorough, ..StallReview::default() };
                self.began = Some(now);
            }
        }
        self.review.left.min(HOLDERS_PER_TURN)
    }

    /// Reviews the next holder, and returns it if it is stalled or fails its trial.
    pub fn review_next(
        &mut self,
        connections: &mut Connections,
        now_millis: u64,
    ) -> Option<ConnectionId> {
        self.review.left -= 1;
        let connection = connections.find(self.holders.pop_front()?)?;
        let (buffers, values) = (connection.memory.held.buffers, connection.value_bytes());
        let upload = connection.awaited_value_bytes();
        if connection.memory.review_upload(upload, self.review.elapsed) {
            self.review.slow_uploads += upload;
        }
        if buffers + values == 0 || connection.phase == Phase::Closing {
            connection.memory.is_listed = false;
            return None;
        }
        self.holders.push_back(connection.id);
        if values > 0 && connection.replies.is_blocked() {
            connection.memory.blocked += self.review.elapsed;
            self.review.slow_values += if connection.memory.has_read_slowly() { values } else { 0 };
        }
        let (awaits_client, silence) = (connection.awaits_client(), connection.memory.silence);
        // A blocked send reports nothing before its end, however much the client reads.
        let must_measure =
            connection.replies.is_blocked() && (self.review.is_thorough || silence < SECOND);
        let (room, socket) = connection.replies.room_mut();
        let has_read = must_measure && room.measure(socket);
        let memory = &mut connection.memory;
        if has_read || memory.transferred >= TRANSFERRED_BYTES_MIN || !awaits_client {
            self.review.buffers += if memory.wait.is_some() { buffers } else { 0 };
            // The silence that follows a wait for the node counts from the next review.
            memory.transferred = if awaits_client { 0 } else { TRANSFERRED_BYTES_MIN };
            memory.silence = Duration::ZERO;
            return memory.fails_trial(now_millis).then_some(connection.id);
        }
        memory.silence += self.review.elapsed;
        self.review.buffers += buffers;
        self.review.values += values;
        Some(connection.id)
    }

    /// Publishes and returns the review, if it is complete.
    pub fn finish(&self, counters: &Counters) -> Option<StallReview> {
        (!self.has_work()).then_some(self.review).inspect(|review| {
            counters.stalled_buffers.set(review.buffers as u64);
            counters.stalled_values.set(review.values as u64);
            counters.slow_values.set(review.slow_values as u64);
            counters.slow_uploads.set(review.slow_uploads as u64);
        })
    }

    /// The holders for which `bytes_of` is not zero, the largest first.
    fn ranked(
        &self,
        connections: &mut Connections,
        bytes_of: impl Fn(&Connection) -> usize,
    ) -> Vec<Holder> {
        let holder = |id: &ConnectionId| {
            let open = connections.find(*id).filter(|it| it.phase != Phase::Closing)?;
            Some((*id, bytes_of(open))).filter(|(_, bytes)| *bytes > 0)
        };
        let mut holders = Vec::from_iter(self.holders.iter().filter_map(holder));
        holders.sort_by_key(|(_, bytes)| Reverse(*bytes));
        holders
    }

    /// The largest holders, up to those that free `bytes` together.
    pub fn largest(
        &self,
        connections: &mut Connections,
        bytes: usize,
        bytes_of: impl Fn(&Connection) -> usize,
    ) -> Vec<Holder> {
        let (mut holders, mut freed) = (self.ranked(connections, bytes_of), 0);
        holders.retain(|(_, own)| {
            freed += own;
            freed - own < bytes
        });
        holders
    }

    /// The largest of those that have been silent for too long. Only a part is closed in each
    /// second: if other stalled clients took all of their memory at once, none would be free for as
    /// long again.
    pub fn overdue(
        &self,
        connections: &mut Connections,
        bytes_of: impl Fn(&Connection) -> usize,
    ) -> Vec<Holder> {
        let is_overdue = |it: &Connection| it.is_stalled() && it.memory.silence >= SILENCE_MAX;
        let mut holders =
            self.ranked(connections, |it| if is_overdue(it) { bytes_of(it) } else { 0 });
        holders.truncate(holders.len().div_ceil(SILENCE_MAX.as_secs() as usize));
        holders
    }
}
