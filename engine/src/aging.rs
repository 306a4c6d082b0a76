//! The clock by which records age. It counts the room that newer records have taken, because
//! seconds say nothing about a cache's need for room (docs/decisions/0005-eviction.md).

use std::sync::atomic::{AtomicU64, Ordering};

use crossbeam_utils::CachePadded;

use crate::record::{ACCESS_OF_A_HIT, with_tick};

/// Ticks in which new records fill the memory once.
pub(crate) const TICKS_PER_TURNOVER: u64 = 47;
const FRACTION_BITS: u32 = 24;

/// The age in ticks of a record after which newer ones have filled the memory `turnovers` times.
/// Beyond one it grows slowly, because compressed records still fit there, and need an order.
pub(crate) fn ticks_of(turnovers: f64) -> u8 {
    let turnovers = if turnovers > 1.0 { 1.0 + turnovers.ln() / 2.0 } else { turnovers };
    (turnovers * TICKS_PER_TURNOVER as f64).ceil() as u8
}

/// Finds the room that new records have taken. Those that were deleted or overwritten, or have
/// expired, have given theirs back, so they shorten the life of no other record.
#[derive(Default)]
pub(crate) struct TakenRoom {
    /// Bytes of all records that were evicted.
    pub evicted: u64,
    /// The highest sum of live and evicted bytes that the clock has counted.
    pub counted: u64,
}

impl TakenRoom {
    /// The bytes since the last call, in a cache that has `live` of `bytes_max` bytes. Only a
    /// quarter of these can be given back, or all records after a flush would have the same age.
    pub fn take(&mut self, live: u64, bytes_max: u64) -> u64 {
        let (before, now) = (self.counted, live + self.evicted);
        self.counted = before.clamp(now, now + bytes_max / 4);
        now.saturating_sub(before)
    }
}

/// The clock of a node. Every shard advances it, and every hit reads it.
pub(crate) struct WriteClock {
    /// In fractions of a tick.
    progress: CachePadded<AtomicU64>,
    /// The tick, and in the lower half the bits that a hit sets in an access word.
    stamp: AtomicU64,
    /// Bytes of backdated records, which are not new and therefore must not age the others.
    excused: CachePadded<AtomicU64>,
}

impl Default for WriteClock {
    fn default() -> Self {
        let stamp = AtomicU64::new(ACCESS_OF_A_HIT.into());
        Self { progress: CachePadded::default(), stamp, excused: CachePadded::default() }
    }
}

impl WriteClock {
    #[inline]
    pub(crate) fn tick(&self) -> u32 {
        (self.stamp.load(Ordering::Relaxed) >> 32) as u32
    }

    #[inline]
    pub(crate) fn hit_stamp(&self) -> u32 {
        self.stamp.load(Ordering::Relaxed) as u32
    }

    /// Leaves the next `bytes` uncounted. The sum is bounded, because a record that is compressed
    /// or replaces another takes less room than its size.
    pub(crate) fn excuse(&self, bytes: u64, limit: u64) {
        let add = |excused: u64| Some((excused + bytes).min(limit / 8));
        _ = self.excused.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
    }

    /// Counts `bytes` of room that were taken in a node with this memory `limit`.
    pub(crate) fn advance(&self, bytes: u64, limit: u64) {
        let spend = |excused: u64| (excused > 0).then(|| excused.saturating_sub(bytes));
        let excused = self.excused.try_update(Ordering::Relaxed, Ordering::Relaxed, spend);
        let bytes = bytes.saturating_sub(excused.unwrap_or(0));
        let step =
            ((u128::from(bytes * TICKS_PER_TURNOVER) << FRACTION_BITS) / u128::from(limit)) as u64;
        let before = self.progress.fetch_add(step, Ordering::Relaxed);
        let fraction = before % (1 << FRACTION_BITS);
        if let ticks @ 1.. = ((fraction + step) >> FRACTION_BITS) as u32 {
            _ = self.stamp.try_update(Ordering::Relaxed, Ordering::Relaxed, |stamp| {
                let tick = ((stamp >> 32) as u32).wrapping_add(ticks);
                Some(u64::from(tick) << 32 | u64::from(with_tick(ACCESS_OF_A_HIT, tick)))
            });
        }
    }
}
