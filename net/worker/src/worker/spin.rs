//! Busy-polls for new work for a short time before a worker sleeps.
//!
//! A wake-up costs CPU time in both threads, on virtual machines often far more than the work that
//! follows. If the next request arrives within microseconds, polling is cheaper. Polling that finds
//! nothing is wasted, so it backs off: after each unsuccessful poll, about twice as many waits go
//! straight to sleep, up to [`SKIPPED_MAX`]. A node without load, which waits once per second,
//! polls for only a few microseconds per minute.
//!
//! While polling, the worker repeatedly yields its core to other threads, such as a client on the
//! same machine. The time that they use counts towards the limit.

use std::time::{Duration, Instant};

/// Maximum number of waits without polling between two polls.
const SKIPPED_MAX: u32 = 63;
/// Checks between two system calls that yield the core.
const CHECKS_PER_YIELD: u32 = 32;

/// Decides when a worker polls before it sleeps. For each wait, call [`Spin::is_due`] and, if it
/// returns true, [`Spin::poll`].
pub struct Spin {
    limit: Duration,
    /// Number of waits to skip after the last poll.
    skips: u32,
    /// Number of them that remain.
    skips_left: u32,
}

impl Spin {
    /// Polls for at most `limit` at a time, or never if `limit` is zero.
    pub fn new(limit: Duration) -> Self {
        Self { limit, skips: 0, skips_left: 0 }
    }

    /// Whether to poll before this wait.
    #[inline]
    pub fn is_due(&mut self) -> bool {
        if self.limit.is_zero() {
            return false;
        }
        let is_due = self.skips_left == 0;
        self.skips_left = self.skips_left.saturating_sub(1);
        is_due
    }

    /// Polls until `has_work` returns true or the time limit is reached. Returns whether there was
    /// work, and adjusts the back-off.
    pub fn poll(&mut self, mut has_work: impl FnMut() -> bool) -> bool {
        let began = Instant::now();
        let found = loop {
            if (0..CHECKS_PER_YIELD).any(|_| {
                std::hint::spin_loop();
                has_work()
            }) {
                break true;
            }
            if began.elapsed() >= self.limit {
                break false;
            }
            std::thread::yield_now();
        };
        self.adapt(found);
        found
    }

    fn adapt(&mut self, found: bool) {
        self.skips = if found { self.skips / 2 } else { (2 * self.skips + 1).min(SKIPPED_MAX) };
        self.skips_left = self.skips;
    }
}

#[cfg(test)]
mod tests {
    use super::{SKIPPED_MAX, Spin};
    use std::time::Duration;

    /// Number of waits until the next poll.
    fn skipped(spin: &mut Spin) -> u32 {
        (0..).find(|_| spin.is_due()).expect("polling is never disabled completely")
    }

    #[test]
    fn polling_adapts_to_its_success() {
        let mut spin = Spin::new(Duration::from_nanos(1));
        let mut waits = Vec::new();
        for _ in 0..8 {
            waits.push(skipped(&mut spin));
            assert!(!spin.poll(|| false));
        }
        assert_eq!(waits, [0, 1, 3, 7, 15, 31, SKIPPED_MAX, SKIPPED_MAX]);
        waits.clear();
        for _ in 0..8 {
            waits.push(skipped(&mut spin));
            assert!(spin.poll(|| true));
        }
        assert_eq!(waits, [SKIPPED_MAX, 31, 15, 7, 3, 1, 0, 0]);
    }

    #[test]
    fn a_limit_of_zero_never_spins() {
        let mut spin = Spin::new(Duration::ZERO);
        assert!((0..1000).all(|_| !spin.is_due()));
    }
}
