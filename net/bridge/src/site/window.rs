//! Decides which part of the spool is sent next, and which part is no longer needed. No I/O.
//!
//! ```text
//! released     repeats.confirmed   repeats.next        first.confirmed     first.next      end
//!    |  kept for a failover  |  repeated   |  waiting to repeat |   in flight   |   unsent   |
//! ```

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// An asynchronous failover at the other site loses at most the writes of this time.
pub(super) const REPLAY_TIME: Duration = Duration::from_secs(10);
const NOTE_INTERVAL: Duration = Duration::from_millis(100);

/// One pass over the spool.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Pass {
    /// The other site has executed everything before this offset.
    pub confirmed: u64,
    /// The offset to send next.
    pub next: u64,
}

pub(super) struct Window {
    pub first: Pass,
    /// The second pass over the deletes.
    pub repeats: Pass,
    repeat_after: Option<Duration>,
    /// Earlier values of `first.confirmed` with their times, oldest first.
    history: VecDeque<(Instant, u64)>,
}

impl Window {
    pub fn new(start: u64, repeat_after: Option<Duration>) -> Self {
        let pass = Pass { confirmed: start, next: start };
        Self { first: pass, repeats: pass, repeat_after, history: VecDeque::new() }
    }

    /// Returns to the blocks that are not confirmed, for a new connection.
    pub fn rewind(&mut self) {
        (self.first.next, self.repeats.next) = (self.first.confirmed, self.repeats.confirmed);
    }

    /// Returns to the oldest block that is kept, because the other site may have lost the rest.
    pub fn replay(&mut self, released: u64) {
        *self = Self::new(released, self.repeat_after);
    }

    /// Notes the first block of each pass that still lacks a reply, if there is one.
    pub fn confirm(&mut self, [first, repeat]: [Option<u64>; 2], now: Instant) {
        self.first.confirmed = first.unwrap_or(self.first.next);
        self.repeats.confirmed = repeat.unwrap_or(self.repeats.next);
        let is_due = |(at, offset): &(Instant, u64)| {
            now >= *at + NOTE_INTERVAL && self.first.confirmed > *offset
        };
        if self.history.back().is_none_or(is_due) {
            self.history.push_back((now, self.first.confirmed));
        }
    }

    /// The offset that was confirmed `age` before `now`.
    fn confirmed_before(&self, age: Duration, now: Instant) -> Option<u64> {
        let older = self.history.partition_point(|(at, _)| *at + age <= now);
        Some(self.history[older.checked_sub(1)?].1)
    }

    /// Whether the next block of the second pass is due.
    pub fn repeats_now(&self, now: Instant) -> bool {
        self.repeat_after.and_then(|after| self.confirmed_before(after, now))
            > Some(self.repeats.next)
    }

    /// The offset from which on blocks have yet to be executed, for the first or the second time.
    pub fn needed(&self) -> u64 {
        match self.repeat_after {
            Some(_) => self.repeats.confirmed.min(self.first.confirmed),
            None => self.first.confirmed,
        }
    }

    /// Returns the offset before which nothing is needed, given that the other site had no new
    /// failover at `checked`.
    pub fn release(&mut self, checked: Instant) -> u64 {
        let released = self.confirmed_before(REPLAY_TIME, checked).unwrap_or(0).min(self.needed());
        while self.history.get(1).is_some_and(|(_, offset)| *offset <= released) {
            self.history.pop_front();
        }
        released
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_are_kept_for_a_failover_and_for_their_repetition() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for repeat_after in [None, Some(Duration::from_secs(20))] {
            let mut window = Window::new(0, repeat_after);
            window.first.next = 300;
            window.confirm([Some(100), None], at(1));
            window.confirm([None, None], at(5));
            let released = [10, 11, 15].map(|seconds| window.release(at(seconds)));
            assert_eq!(released, if repeat_after.is_some() { [0; 3] } else { [0, 100, 300] });
            assert!(!window.repeats_now(at(20)));
            assert_eq!(window.repeats_now(at(21)), repeat_after.is_some());
            window.repeats.next = 100;
            window.confirm([None, None], at(22));
            assert!(!window.repeats_now(at(24)));
            assert_eq!(window.release(at(24)), if repeat_after.is_some() { 100 } else { 300 });
        }
    }
}
