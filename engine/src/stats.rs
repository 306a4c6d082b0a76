//! Counters of a shard. The shard's owner writes them; any thread can read them.

use std::sync::atomic::{AtomicU64, Ordering};

/// A counter that one thread writes and any thread reads: an increment is a load and a store
/// instead of a locked instruction.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds `amount`. Only the owning thread may call this.
    #[inline]
    pub fn add(&self, amount: u64) {
        self.set(self.value().wrapping_add(amount));
    }

    /// Subtracts `amount`, which must not exceed the value. Only the owning thread may call this.
    #[inline(always)]
    pub fn sub(&self, amount: u64) {
        let before = self.value();
        assert!(before >= amount, "counter underflow: {before} - {amount}");
        self.set(before - amount);
    }

    /// Subtracts `amount`, stopping at zero. For corrupted records, whose sizes may differ from
    /// what was added.
    #[inline]
    pub(crate) fn lower(&self, amount: u64) {
        self.set(self.value().saturating_sub(amount));
    }

    /// Sets the value. Only the owning thread may call this.
    #[inline]
    pub fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// The value.
    #[inline]
    pub fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Evictions by the time for which the record had been unused.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EvictionAges {
    /// The evictions in each bucket. The last one has no upper bound.
    pub counts: [u64; Self::BOUNDS.len() + 1],
    /// The sum of all ages.
    pub seconds: u64,
}

impl EvictionAges {
    /// The highest age in each bucket, in seconds.
    pub const BOUNDS: [u32; 9] = [3, 15, 63, 255, 1023, 4095, 16_383, 65_535, 262_143];

    pub(crate) fn add(&mut self, shard: &AgeCounters) {
        for (log2, count) in shard.by_log2.iter().enumerate() {
            self.counts[(log2 / 2).min(Self::BOUNDS.len())] += count.value();
        }
        self.seconds += shard.seconds.value();
    }
}

/// The live counters of [`EvictionAges`]. The buckets are powers of two, so that one instruction
/// selects a bucket.
#[derive(Default)]
pub(crate) struct AgeCounters {
    by_log2: [Counter; u32::BITS as usize],
    seconds: Counter,
}

impl AgeCounters {
    #[inline]
    pub(crate) fn record(&self, seconds: u32) {
        self.by_log2[(seconds | 1).ilog2() as usize].add(1);
        self.seconds.add(seconds.into());
    }
}

/// How a field of [`ShardStats`] is combined over shards and over time.
enum StatKind {
    /// A count of events that `stats reset` restarts at zero.
    Resettable,
    /// A count of events that is never reset.
    Total,
    /// A current value.
    Gauge,
    /// A current value for which a node reports the highest of its shards instead of their sum.
    Maximum,
}

impl StatKind {
    fn merge(self, one: u64, other: u64) -> u64 {
        match self {
            Self::Resettable | Self::Total | Self::Gauge => one + other,
            Self::Maximum => one.max(other),
        }
    }

    fn since(self, latest: u64, earlier: u64) -> u64 {
        match self {
            Self::Resettable => latest.wrapping_sub(earlier),
            Self::Total | Self::Gauge | Self::Maximum => latest,
        }
    }
}

macro_rules! shard_stats {
    ($($(#[$doc:meta])* $name:ident: $kind:ident,)*) => {
        /// Snapshot of one shard's counters.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct ShardStats {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl ShardStats {
            /// The statistics of two shards together. Every field is the sum, except
            /// `evicted_idle_seconds`, which is the maximum.
            #[must_use]
            pub fn merge(&self, other: &Self) -> Self {
                Self { $($name: StatKind::$kind.merge(self.$name, other.$name),)* }
            }

            /// The statistics as they appear after a `stats reset` at the time of `earlier`.
            /// Gauges, and totals that are never reset, keep their values.
            #[must_use]
            pub fn since(&self, earlier: &Self) -> Self {
                Self { $($name: StatKind::$kind.since(self.$name, earlier.$name),)* }
            }
        }

        /// The live counters from which [`ShardStats`] is copied.
        #[derive(Default)]
        pub(crate) struct ShardCounters {
            $(pub(crate) $name: Counter,)*
            pub(crate) eviction_ages: AgeCounters,
            pub(crate) locks: Counter,
            pub(crate) lock_bytes: Counter,
            /// The estimated thousandths of `bytes` that are too short for flash.
            pub(crate) short_permille: Counter,
            /// Counts as evictions in a snapshot.
            pub(crate) lost_on_flash: Counter,
        }

        impl ShardCounters {
            pub(crate) fn snapshot(&self) -> ShardStats {
                let stats = ShardStats { $($name: self.$name.value(),)* };
                ShardStats { evictions: stats.evictions + self.lost_on_flash.value(), ..stats }
            }
        }
    };
}

shard_stats! {
    /// Live records, including expired ones that have not been removed yet.
    items: Gauge,
    /// Bytes of these records: header, key, value and padding.
    bytes: Gauge,
    /// Records stored since the start.
    total_items: Resettable,
    /// Records evicted before they expired.
    evictions: Resettable,
    /// Evicted records that were never fetched.
    evicted_unfetched: Resettable,
    /// Keys without a place in the index, because too many keys had the same hash. Each one caused
    /// an eviction or a failed write.
    crowded: Resettable,
    /// Records removed because they had expired or were flushed.
    reclaimed: Resettable,
    /// Reclaimed records that were never fetched.
    expired_unfetched: Resettable,
    /// Stores refused because the item was too large.
    too_large: Resettable,
    /// Stores refused because no memory was available.
    no_memory: Resettable,
    /// Slabs and runs that contain records.
    slabs_used: Gauge,
    /// Bytes of committed memory: slabs, heaps and index.
    committed_bytes: Gauge,
    /// Size of the index in bytes.
    index_bytes: Gauge,
    /// Buckets in the index.
    index_buckets: Gauge,
    /// 1 while the index grows.
    index_growing: Gauge,
    /// Slabs freed by moving their live records to other slabs.
    slabs_cleaned: Resettable,
    /// Records moved by the cleaner and the eviction queues.
    records_moved: Resettable,
    /// Seconds between the last access and the eviction of the most recently evicted record.
    evicted_idle_seconds: Maximum,
    /// Records that the primary or a peer has evicted, possibly before it had sent them to this
    /// node, and records that were too large for this node.
    evicted_by_peers: Total,
    /// Records that were lost before this node started or was copied: by an earlier process with
    /// the same memory file, by a restart that had no space for them, or by the source of a full
    /// copy. Shard 0 counts the first two for the whole node.
    lost_before_start: Total,
    /// Tombstones kept for peers.
    tombstones: Gauge,
    /// Live records removed because their bytes were corrupted in memory.
    damaged: Resettable,
    /// Slabs in which corruption was found.
    damaged_slabs: Resettable,
    /// Bytes of records whose checksums the memory scrubber has verified.
    scrubbed_bytes: Resettable,
    /// Completed passes of the memory scrubber.
    scrub_passes: Total,
}

impl ShardStats {
    /// Records that this node lost without a delete, so that other nodes may still have them.
    pub fn lost(&self) -> u64 {
        self.evictions + self.no_memory + self.evicted_by_peers + self.lost_before_start
    }
}

#[cfg(test)]
mod tests {
    use super::{AgeCounters, EvictionAges};

    #[test]
    fn each_bucket_ends_at_its_bound() {
        let (counters, mut ages) = (AgeCounters::default(), EvictionAges::default());
        let edges = EvictionAges::BOUNDS.into_iter().flat_map(|bound| [bound, bound + 1]);
        edges.chain([0, u32::MAX]).for_each(|seconds| counters.record(seconds));
        ages.add(&counters);
        assert_eq!(ages.counts, [2; 10]);
    }
}
