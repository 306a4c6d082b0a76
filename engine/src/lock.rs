//! Locks: values that no eviction and no flush removes, and whose CAS unique is a fencing token.
//!
//! A lock is an ordinary record with a mark. The engine knows neither which keys are locks nor
//! where tokens come from: see [`Shard::apply_to_lock`](crate::Shard::apply_to_lock).
//!
//! A copy of a lock may end later than its original, but never earlier. The clocks of two nodes
//! cannot be compared exactly enough for that, so a log carries the seconds that a lock has left.

use std::collections::BTreeMap;

use crate::time::{Expiry, Now, Seconds};

/// The number and size of the locks that have not ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockUsage {
    /// Number of locks.
    pub count: u64,
    /// Bytes of their records.
    pub bytes: u64,
}

impl LockUsage {
    pub(crate) fn plus(self, other: Self) -> Self {
        Self { count: self.count + other.count, bytes: self.bytes + other.bytes }
    }

    /// Stops at zero, because a corrupted record may differ from the one that was added.
    fn minus(self, other: Self) -> Self {
        let [count, bytes] = [(self.count, other.count), (self.bytes, other.bytes)]
            .map(|(own, other)| own.saturating_sub(other));
        Self { count, bytes }
    }
}

/// The earliest expiry with which a lock lasts for `seconds` from `now`. The clock counts whole
/// seconds, so the lock ends up to one second later.
pub fn lock_expiry(seconds: u32, now: Now) -> Expiry {
    Expiry::at(Seconds(now.seconds.0.saturating_add(seconds).saturating_add(1)))
}

/// Counts the locks of a shard by the second in which they end. Expired records are removed late,
/// and must not count against the limit meanwhile.
#[derive(Default)]
pub(crate) struct LockLedger {
    by_end: BTreeMap<u32, LockUsage>,
    total: LockUsage,
    /// A buffer for the owner of a lock that is touched.
    pub(crate) spare_value: Vec<u8>,
}

impl LockLedger {
    pub(crate) fn total(&self) -> LockUsage {
        self.total
    }

    pub(crate) fn add(&mut self, end: Expiry, bytes: u64) {
        let (one, of_second) = (LockUsage { count: 1, bytes }, self.by_end.entry(end.to_bits()));
        of_second.and_modify(|usage| *usage = usage.plus(one)).or_insert(one);
        self.total = self.total.plus(one);
    }

    pub(crate) fn remove(&mut self, end: Expiry, bytes: u64) {
        if let Some(usage) = self.by_end.get_mut(&end.to_bits()) {
            let rest = usage.minus(LockUsage { count: 1, bytes });
            self.total = self.total.minus(*usage).plus(rest);
            *usage = rest;
        }
    }

    /// Forgets the locks that have ended. Returns whether there were any.
    #[inline]
    pub(crate) fn expire(&mut self, now: Now) -> bool {
        let before = self.by_end.len();
        while let Some(first) = self.by_end.first_entry().filter(|it| *it.key() <= now.seconds.0) {
            self.total = self.total.minus(first.remove());
        }
        self.by_end.len() < before
    }
}
