//! The effective memory limit. It differs from the configured one in two cases:
//!
//! - Address space or disk space has run out. The limit is then the memory in use at that time, and
//!   rises again slowly.
//! - The configured limit was lowered below the memory in use. The limit then falls step by step
//!   while shards evict. Applying it immediately would block writes until the last shard had
//!   finished, which takes seconds.

use std::sync::atomic::{AtomicU64, Ordering};

/// After a shortage, the limit recovers by `1 / RECOVERY_SECONDS` of its configured value per
/// second.
const RECOVERY_SECONDS: u64 = 64;

/// The memory limit of a node, in bytes.
pub(super) struct Limit {
    configured: AtomicU64,
    /// The limit after a shortage. Applies while it is below the configured one.
    available: AtomicU64,
    /// The limit while shards evict down to a lowered one. Applies while it is above the configured
    /// one.
    falling: AtomicU64,
    /// Bytes that were freed since the limit last fell.
    freed: AtomicU64,
}

impl Limit {
    /// A limit of `configured` bytes while `used` bytes are in use.
    pub(super) fn new(configured: u64, used: u64) -> Self {
        Self {
            configured: AtomicU64::new(configured),
            available: AtomicU64::new(u64::MAX),
            falling: AtomicU64::new(used),
            freed: AtomicU64::new(0),
        }
    }

    /// The limit set by `-m` or `cache_memlimit`.
    pub(super) fn configured(&self) -> u64 {
        self.configured.load(Ordering::Relaxed)
    }

    /// The effective limit.
    pub(super) fn current(&self) -> u64 {
        let bytes_max = self.configured().max(self.falling.load(Ordering::Relaxed));
        bytes_max.min(self.available.load(Ordering::Relaxed))
    }

    /// Changes the configured limit. If it is lower, the effective one stays until it
    /// [falls](Limit::fall). Any restriction from an earlier shortage is lifted.
    pub(super) fn set(&self, bytes: u64) {
        self.falling.store(self.current(), Ordering::Relaxed);
        self.available.store(u64::MAX, Ordering::Relaxed);
        self.configured.store(bytes, Ordering::Relaxed);
    }

    /// Lets the limit fall from `bytes`.
    pub(super) fn fall_from(&self, bytes: u64) {
        self.falling.store(bytes, Ordering::Relaxed);
    }

    /// Whether the limit is still above the configured one.
    #[inline]
    pub(super) fn is_falling(&self) -> bool {
        self.falling.load(Ordering::Relaxed) > self.configured()
    }

    /// Whether [`Limit::restrict`] keeps the limit below the configured one.
    #[inline]
    pub(super) fn is_restricted(&self) -> bool {
        self.available.load(Ordering::Relaxed) < self.configured()
    }

    /// Counts memory that was freed while the limit falls.
    #[inline]
    pub(super) fn note_freed(&self, bytes: u64) {
        self.freed.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Lowers a falling limit to the memory in use, and by half of what was freed since the last
    /// call: writes may use the other half. Stops at `bytes_min`, which evictions cannot reach.
    pub(super) fn fall(&self, used: u64, bytes_min: u64) {
        let freed = self.freed.swap(0, Ordering::Relaxed);
        let bytes_min = bytes_min.max(self.configured());
        let lower = |falling: u64| {
            let lower = falling.saturating_sub(freed / 2).min(used).max(bytes_min);
            (lower < falling).then_some(lower)
        };
        // Without a lower value there is nothing to change.
        let _ = self.falling.try_update(Ordering::Relaxed, Ordering::Relaxed, lower);
    }

    /// Limits the memory to `bytes`, because no more is available.
    pub(super) fn restrict(&self, bytes: u64) {
        self.available.fetch_min(bytes, Ordering::Relaxed);
    }

    /// Raises a limit that [`Limit::restrict`] has lowered. Call it once per second.
    pub(super) fn recover(&self) {
        let available = self.available.load(Ordering::Relaxed);
        if available < self.configured() {
            let recovered = available + self.configured() / RECOVERY_SECONDS;
            // If the exchange fails, another shortage has lowered the value again, which takes
            // precedence.
            let _ = self.available.compare_exchange(
                available,
                recovered,
                Ordering::Relaxed,
                Ordering::Relaxed,
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Limit;

    #[test]
    fn a_lowered_limit_falls_with_the_memory_in_use() {
        let limit = Limit::new(1000, 0);
        limit.set(100);
        limit.fall(900, 0);
        assert_eq!((limit.configured(), limit.current()), (100, 900));
        limit.fall(800, 0);
        assert_eq!(limit.current(), 800);
        // Writes use as much as is freed, and the limit falls anyway.
        limit.note_freed(200);
        limit.fall(800, 0);
        assert_eq!(limit.current(), 700);
        limit.fall(50, 300);
        assert_eq!((limit.current(), limit.is_falling()), (300, true), "the rest can't be evicted");
        limit.fall(50, 0);
        assert_eq!((limit.current(), limit.is_falling()), (100, false));
        limit.fall(50, 0);
        assert_eq!(limit.current(), 100);
        limit.set(500);
        assert_eq!(limit.current(), 500);
    }
}
