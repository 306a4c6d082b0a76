//! When the writes that a node has forwarded ended, so that its clients read them despite a lag.

use std::time::Duration;

use crate::sync::{AtomicU64, Ordering};

/// The time of the last write of each key, in nanoseconds. All workers share it. Keys that share a
/// place only cause more checks.
///
/// A worker notes a write before it sends the reply. Workers have different times, so a place keeps
/// the latest one, whichever is stored last.
pub struct WriteTimes {
    keys: Box<[AtomicU64]>,
    flush: AtomicU64,
}

impl WriteTimes {
    /// Creates a table. `places` must be a power of two.
    pub fn new(places: usize) -> Self {
        Self { keys: (0..places).map(|_| AtomicU64::new(0)).collect(), flush: AtomicU64::new(0) }
    }

    #[inline]
    fn place(&self, hash: u64) -> &AtomicU64 {
        &self.keys[(hash >> 20) as usize & (self.keys.len() - 1)]
    }

    /// Notes a write of the key with this hash, or a flush for `None`.
    #[inline]
    pub fn note(&self, hash: Option<u64>, at: Duration) {
        let place = hash.map_or(&self.flush, |hash| self.place(hash));
        place.fetch_max(at.as_nanos() as u64, Ordering::Release);
    }

    /// A time at or after the last write of the key with this hash.
    #[inline]
    pub fn last(&self, hash: u64) -> Duration {
        let [key, flush] = [self.place(hash), &self.flush].map(|it| it.load(Ordering::Acquire));
        Duration::from_nanos(key.max(flush))
    }
}
