//! The counters of a flash tier.

use super::FlashShared;
use crate::stats::Counter;

macro_rules! flash_stats {
    (
        events { $($(#[$event_doc:meta])* $event:ident,)* }
        gauges { $($(#[$gauge_doc:meta])* $gauge:ident,)* }
    ) => {
        /// A snapshot of the flash tier of all shards.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub struct FlashStats {
            $($(#[$event_doc])* pub $event: u64,)*
            $($(#[$gauge_doc])* pub $gauge: u64,)*
            /// Reads of clients that a record on flash has answered.
            pub hits: u64,
            /// Reads of clients that were misses because the disk had stalled.
            pub late_misses: u64,
            /// Shards and readers with a read or write that has taken over a second.
            pub stalled: u64,
            /// The part of [`ShardStats::evictions`](crate::ShardStats) that was never on flash.
            pub evicted_from_memory: u64,
            /// Reads from the disk, for any purpose.
            pub reads: u64,
            /// Bytes of these reads.
            pub read_bytes: u64,
            /// Reads and writes that have not completed.
            pub in_flight: u64,
            /// Bytes of all segments.
            pub capacity_bytes: u64,
            /// Bytes of the live records, within an eighth.
            pub live_bytes: u64,
            /// Bytes of dead records in segments that are in use.
            pub dead_bytes: u64,
            /// Segments that are in use.
            pub segments_used: u64,
            /// All other segments.
            pub segments_free: u64,
        }

        /// The live counters of one shard.
        #[derive(Default)]
        pub(super) struct FlashCounters {
            $(pub(super) $event: Counter,)*
            $(pub(super) $gauge: Counter,)*
            pub(super) reads: ReadCounters,
        }

        impl FlashStats {
            fn add_shard(&mut self, shard: &FlashCounters) {
                $(self.$event += shard.$event.value();)*
                $(self.$gauge += shard.$gauge.value();)*
                self.add_reads(&shard.reads);
            }
        }
    };
}

flash_stats! {
    events {
        /// Records that were moved from memory to flash.
        demoted,
        /// Records that were moved from flash to memory.
        loaded,
        /// Records that were evicted instead of demoted: the disk was too slow or failing, or the
        /// wear limit was reached.
        skipped,
        /// Times that demotion had to wait for the disk.
        waits,
        /// Bytes written to the disk.
        written_bytes,
        /// Live records that were dropped to make room, or after an error.
        evicted,
        /// Bytes of these records.
        evicted_bytes,
        /// Segments that were opened for writing.
        segments_opened,
        /// Segments that were dropped with live records.
        segments_evicted,
        /// Segments that were freed without a loss.
        segments_reclaimed,
        /// Records that cleaning has kept.
        rescued,
        /// Records that cleaning has lost.
        not_rescued,
        /// Reads and writes that failed or took too long.
        errors,
        /// Records that were removed because their read failed.
        unreadable,
        /// Records that were removed because they did not match their checksums.
        corrupted,
    }
    gauges {
        /// Records on flash, including expired ones that have not been removed.
        records,
        /// Memory of the index. It counts towards the memory limit.
        index_bytes,
        /// Shards that have stopped demoting for a minute, after several errors in a row.
        paused_shards,
        /// Shards that demote less or nothing because of the wear limit.
        limited_shards,
    }
}

/// The I/O of one reader or shard.
#[derive(Default)]
pub(super) struct ReadCounters {
    pub(super) hits: Counter,
    pub(super) late_misses: Counter,
    late: Counter,
    stalled: Counter,
    reads: Counter,
    read_bytes: Counter,
    in_flight: Counter,
}

impl ReadCounters {
    pub(super) fn note_started(&self, io: &super::FlashIo) {
        self.in_flight.add(1);
        if !io.is_write() {
            self.reads.add(1);
            self.read_bytes.add(io.length.into());
        }
    }

    pub(super) fn note_late(&self, count: u32, is_stalled: bool) {
        self.late.add(count.into());
        self.stalled.set(is_stalled.into());
    }

    pub(super) fn note_finished(&self) {
        self.in_flight.sub(1);
    }
}

/// A snapshot of one segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SegmentStats {
    /// Counts the segments that its shard has opened; 0 if it is free.
    pub sequence: u64,
    /// Bytes of its live records, within an eighth.
    pub live_bytes: u64,
    /// Bytes of all its records.
    pub filled_bytes: u64,
}

impl FlashStats {
    fn add_reads(&mut self, counters: &ReadCounters) {
        self.hits += counters.hits.value();
        self.late_misses += counters.late_misses.value();
        self.errors += counters.late.value();
        self.stalled += counters.stalled.value();
        self.reads += counters.reads.value();
        self.read_bytes += counters.read_bytes.value();
        self.in_flight += counters.in_flight.value();
    }
}

impl FlashShared {
    pub(crate) fn stats(&self) -> FlashStats {
        let capacity_bytes = self.layout.shard_bytes() * self.shards.len() as u64;
        let mut stats = FlashStats { capacity_bytes, ..FlashStats::default() };
        self.shards.iter().for_each(|shard| stats.add_shard(&shard.counters));
        self.readers.iter().for_each(|reader| stats.add_reads(reader));
        for segment in self.segment_stats() {
            stats.live_bytes += segment.live_bytes;
            stats.dead_bytes += segment.filled_bytes - segment.live_bytes;
            stats.segments_used += u64::from(segment.sequence != 0);
            stats.segments_free += u64::from(segment.sequence == 0);
        }
        stats
    }

    pub(crate) fn segment_stats(&self) -> impl Iterator<Item = SegmentStats> {
        self.shards.iter().flat_map(|shard| &shard.segments).map(|segment| segment.stats())
    }
}
