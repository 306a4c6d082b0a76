//! The clock by which records age. It counts the bytes that were written to the node, because
//! seconds say nothing about a cache's need for room (docs/decisions/0005-eviction.md).

use std::sync::atomic::{AtomicU64, Ordering};

use crossbeam_utils::CachePadded;

use crate::record::{ACCESS_OF_A_HIT, with_tick};

/// Ticks in which the memory limit is written once.
pub(crate) const TICKS_PER_TURNOVER: u64 = 47;
/// A record is inside the horizon up to this age in ticks. That is a third of a turnover, and a
/// third of a tick for the bytes that shards have not added to the clock yet.
pub(crate) const HORIZON_TICKS: u8 = 16;
const _: () = assert!(3 * HORIZON_TICKS as u64 == TICKS_PER_TURNOVER + 1);
const FRACTION_BITS: u32 = 24;

/// The bytes by which an overwrite advances the clock. It needs room only for its `growth`, so a
/// busy counter should not shorten the life of other records. An eighth counts in any case, or all
/// records would have the same age.
#[inline]
pub(crate) fn overwrite_bytes(bytes: u64, growth: u64) -> u64 {
    growth.max(bytes / 8)
}

/// The clock of a node. Every shard advances it, and every hit reads it.
pub(crate) struct WriteClock {
    /// In fractions of a tick.
    progress: CachePadded<AtomicU64>,
    /// The tick, and in the lower half the bits that a hit sets in an access word.
    stamp: AtomicU64,
}

impl Default for WriteClock {
    fn default() -> Self {
        Self { progress: CachePadded::default(), stamp: AtomicU64::new(ACCESS_OF_A_HIT.into()) }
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

    /// Counts `bytes` that were written to a node with this memory `limit`.
    pub(crate) fn advance(&self, bytes: u64, limit: u64) {
        let step =
            ((u128::from(bytes * TICKS_PER_TURNOVER) << FRACTION_BITS) / u128::from(limit)) as u64;
        let before = self.progress.fetch_add(step, Ordering::Relaxed);
        let fraction = before % (1 << FRACTION_BITS);
        if let ticks @ 1.. = ((fraction + step) >> FRACTION_BITS) as u32 {
            _ = self.stamp.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |stamp| {
                let tick = ((stamp >> 32) as u32).wrapping_add(ticks);
                Some(u64::from(tick) << 32 | u64::from(with_tick(ACCESS_OF_A_HIT, tick)))
            });
        }
    }
}
