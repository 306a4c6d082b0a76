//! What a worker knows about the memory and the progress of one connection.

use std::time::Duration;

use ringcache_protocol::context::LargeValue;

use super::budget::HeldMemory;
use crate::limits::{QUICK_TRANSFER_TIME, REVIEW_PAUSE};

#[derive(Clone, Copy, Debug, Default)]
pub struct ConnectionMemory {
    /// What the worker's counters include for this connection.
    pub held: HeldMemory,
    /// Whether it is in the list of the `StallWatch`.
    pub is_listed: bool,
    /// Nothing is received during this wait.
    pub wait: Option<MemoryWait>,
    /// Whether it is in the queue of the connections that wait.
    pub is_queued: bool,
    /// The length of the value that has been admitted to its buffers, until it has left them.
    pub admitted: usize,
    /// The same in the express lane. After a failed trial: the bytes that have arrived.
    pub express: usize,
    /// When its wait or its trial began, in milliseconds. `None` after a failed trial.
    pub quick_since: Option<u64>,
    /// For how long the reviews have found its last large reply blocked.
    pub blocked: Duration,
    /// How many reviews in a row have found its upload behind the pace of a quick one.
    pub slow_reviews: u8,
    /// The session has yet to take the admitted value.
    pub has_pass: bool,
    /// The bytes that its request lacked after the last call into the session.
    pub missing: usize,
    /// The bytes sent and received since a review last found progress, and the time since then.
    pub transferred: usize,
    pub silence: Duration,
}

impl ConnectionMemory {
    /// Whether its last large reply was slow.
    pub fn has_read_slowly(&self) -> bool {
        self.blocked >= QUICK_TRANSFER_TIME
    }

    /// Reviews an unfinished upload of `bytes`, or none, and returns whether it is slow. The first
    /// review may see only its beginning.
    pub fn review_upload(&mut self, bytes: usize, elapsed: Duration) -> bool {
        let quick_bytes = bytes as f64 * elapsed.div_duration_f64(QUICK_TRANSFER_TIME).min(1.0);
        let is_behind = (self.transferred as f64) < quick_bytes;
        self.slow_reviews = if is_behind { self.slow_reviews.saturating_add(1) } else { 0 };
        self.slow_reviews > 1
    }

    /// Whether its upload has only just begun to wait, so that it may be a quick one.
    pub fn deserves_trial(&self, now_millis: u64) -> bool {
        self.elapsed(now_millis).is_some_and(|waited| waited <= QUICK_TRANSFER_TIME)
    }

    /// Whether its upload in the express lane would be slow at the pace that it has had so far.
    pub fn fails_trial(&self, now_millis: u64) -> bool {
        let is_on_trial = self.wait.is_none() && (1..=self.express).contains(&self.missing);
        let Some(elapsed) = self.elapsed(now_millis).filter(|_| is_on_trial) else { return false };
        let arrived = 1.0 - self.missing as f64 / self.express as f64;
        elapsed >= REVIEW_PAUSE && elapsed > QUICK_TRANSFER_TIME.mul_f64(arrived)
    }

    fn elapsed(&self, now_millis: u64) -> Option<Duration> {
        self.quick_since.map(|since| Duration::from_millis(now_millis.abs_diff(since)))
    }
}

/// The memory that a connection waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryWait {
    /// A buffer for a request of this length.
    Buffer(usize),
    /// The engine's memory, or a buffer instead.
    Value(LargeValue),
    /// Room in the queue to another node, or the turn of a slow reader.
    Turn,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upload_is_slow_when_two_reviews_in_a_row_find_it_behind() {
        let mut memory = ConnectionMemory::default();
        let verdicts = [1_000, 400_000, 1_000, 200_000, 400_000].map(|transferred| {
            memory.transferred = transferred;
            memory.review_upload(900_000, REVIEW_PAUSE)
        });
        assert_eq!(verdicts, [false, false, false, true, false]);
    }

    #[test]
    fn a_trial_fails_if_the_upload_is_behind_the_pace_of_a_quick_one() {
        let upload = |missing| ConnectionMemory {
            express: 900_000,
            missing,
            quick_since: Some(5_000),
            ..ConnectionMemory::default()
        };
        assert!(!upload(900_000).fails_trial(5_099));
        assert!(upload(700_000).fails_trial(5_100) && !upload(500_000).fails_trial(5_100));
        assert!(upload(1).fails_trial(5_301) && !upload(0).fails_trial(9_000));
    }
}
