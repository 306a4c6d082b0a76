//! How fast the pool takes new memory for slabs from the kernel.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::memory::HUGE_PAGE_BYTES;

/// At this many bytes per second, a huge page is full long before its unused part would be
/// returned, and page faults are a notable part of the cost of writes.
const HIGH_BYTES_PER_SECOND: u64 = 2 * HUGE_PAGE_BYTES;

/// The new bytes of the current and of the previous second.
#[derive(Default)]
pub(crate) struct FillRate {
    current: AtomicU64,
    previous: AtomicU64,
}

impl FillRate {
    pub(super) fn add(&self, bytes: u64) {
        self.current.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Begins the next second.
    pub(super) fn tick(&self) {
        self.previous.store(self.current.swap(0, Ordering::Relaxed), Ordering::Relaxed);
    }

    pub(crate) fn is_high(&self) -> bool {
        let seconds = [&self.current, &self.previous];
        seconds.iter().any(|bytes| bytes.load(Ordering::Relaxed) >= HIGH_BYTES_PER_SECOND)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_fast_second_counts() {
        let rate = FillRate::default();
        for _ in 0..3 {
            rate.add(HIGH_BYTES_PER_SECOND - 1);
            assert!(!rate.is_high(), "slow seconds do not add up");
            rate.tick();
        }
        rate.add(HIGH_BYTES_PER_SECOND);
        rate.tick();
        assert!(rate.is_high());
        rate.tick();
        assert!(!rate.is_high());
    }
}
