//! The order in which reads that wait for memory are checked.

use std::collections::VecDeque;
use std::time::Duration;

use crate::limits::{FORWARD_RETRY_PAUSE, FORWARD_STARVED_CHECKS};

/// Rounds begin with the newest read and with the oldest one in turn. So a new client does not wait
/// until all that hang are closed, and an old one is not passed over by ever newer ones.
#[derive(Default)]
pub(super) struct Starved {
    /// When each read arrived, and its number. A read that waits again keeps its place.
    pub queue: VecDeque<(Duration, u64)>,
    checks_at: Duration,
    /// The reads that this round has yet to check.
    left: usize,
    is_newest_first: bool,
}

impl Starved {
    /// Offers some of the reads to `wake`, and removes those that it accepts.
    pub fn review(&mut self, at: Duration, mut wake: impl FnMut(u64) -> bool) {
        if at < self.checks_at {
            return;
        }
        self.checks_at = at + FORWARD_RETRY_PAUSE;
        if self.left == 0 {
            (self.left, self.is_newest_first) = (self.queue.len(), !self.is_newest_first);
            self.queue.make_contiguous().sort();
        }
        let count = self.left.min(FORWARD_STARVED_CHECKS);
        self.left -= count;
        for _ in 0..count {
            let queue = &mut self.queue;
            let next = if self.is_newest_first { queue.pop_back() } else { queue.pop_front() };
            match next.filter(|(_, number)| !wake(*number)) {
                Some(read) if self.is_newest_first => queue.push_front(read),
                other => queue.extend(other),
            }
        }
    }
}
