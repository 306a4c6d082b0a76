//! Estimates how much of a shard's log a link has yet to read.

use ringcache_engine::{Shard, Version};

/// Longer records are counted by [`Shard::extent_bytes_written`].
const SHORT_RECORD_BYTES: u64 = 1536;

/// The shard's counters at earlier reads.
#[derive(Default)]
pub(super) struct UnreadLog {
    /// [`Shard::extent_bytes_written`] at the last read.
    extent_bytes: u64,
    /// That counter and [`Shard::changes`] at the last read that reached the end of the log.
    at_end: (u64, u64),
    /// [`Shard::fills`] and [`Shard::flushed`] at that read.
    fills: u64,
    flushed: Version,
}

impl UnreadLog {
    pub(super) fn note_read(&mut self, shard: &Shard, has_reached_end: bool) {
        self.extent_bytes = shard.extent_bytes_written();
        if has_reached_end {
            self.at_end = (self.extent_bytes, shard.changes());
            self.fills = shard.fills();
            self.flushed = shard.flushed();
        }
    }

    /// Whether there are unread changes, and all of them are [fills](Shard::fills).
    pub(super) fn has_only_fills(&self, shard: &Shard) -> bool {
        let fills = shard.fills() - self.fills;
        fills > 0 && shard.changes() - self.at_end.1 == fills && shard.flushed() == self.flushed
    }

    /// Bytes of long records that were written since the last read.
    pub(super) fn new_extent_bytes(&self, shard: &Shard) -> u64 {
        shard.extent_bytes_written() - self.extent_bytes
    }

    /// Estimates the bytes that were written since the link last reached the end of the log.
    pub(super) fn bytes(&self, shard: &Shard) -> u64 {
        let (extent_bytes, changes) = self.at_end;
        shard.extent_bytes_written() - extent_bytes
            + (shard.changes() - changes) * shard.mean_record_bytes().min(SHORT_RECORD_BYTES)
    }
}
