//! Adds compression to an engine.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::engine::Engine;
use crate::limits::{OVERDRAFT_BYTES_MIN, packing_target};
use crate::packing::{DictionaryTrainer, TrialOutcome, full_gain};
use crate::shard::Shard;

/// The counters of compression.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompressionStats {
    /// Whether the engine packs records. Without that, it can still have those of a memory file.
    pub is_on: bool,
    /// Packed records in memory.
    pub records: u64,
    /// The bytes that they would take more if they were plain.
    pub saved_bytes: u64,
    /// The bytes of all records in memory, whether they are packed or not.
    pub stored_bytes: u64,
    /// What they would take if all were packed, according to [`Engine::note_trial`].
    pub packed_bytes: u64,
    /// Records that were evicted while packing was far behind, and could have made the room.
    pub avoidable_evictions: u64,
    /// The bytes of all values that were ever passed to zstd.
    pub input_bytes: u64,
    /// Values that readers have unpacked.
    pub reads: u64,
    /// Shards whose packing is behind their writes, so that further ones may evict.
    pub shards_behind: u64,
    /// The number of dictionaries.
    pub dictionaries: u64,
    /// Their memory, which the memory limit includes.
    pub dictionary_bytes: u64,
}

impl CompressionStats {
    /// The plain bytes of all records in memory, relative to the stored ones.
    pub fn ratio(&self) -> f64 {
        1.0 + self.saved_bytes as f64 / self.stored_bytes.max(1) as f64
    }

    /// The [ratio](CompressionStats::ratio) that the cache reaches when it is full.
    pub fn reachable_ratio(&self) -> f64 {
        let plain = self.stored_bytes + self.saved_bytes;
        full_gain(plain as f64 / self.packed_bytes.max(1) as f64).max(self.ratio())
    }
}

impl Engine {
    /// Lets a full cache pack its values, except for keys with one of the `plain_prefixes`. Call it
    /// with all shards. From then on,
    /// - each worker calls [`Shard::pack`] while [`Shard::is_packing_due`],
    /// - clients that write much wait while [`Shard::delays_writers`],
    /// - another thread runs [`Engine::trainer`],
    /// - a miss of `Reader::compare` is repeated with `Reader::get_with_flash`.
    ///
    /// # Panics
    /// If it was called before.
    pub fn add_compression(&self, shards: &mut [Shard], plain_prefixes: &[Vec<u8>]) {
        self.shared.plain_prefixes.set(plain_prefixes.to_vec()).expect("compression is added once");
        shards.iter_mut().for_each(|shard| shard.adopt_dictionaries(&[]));
        let (pool, reserve) = (&self.shared.pool, self.shared.low_bytes);
        let room = packing_target(pool.configured()) / 4;
        // Loaded records fill the memory, and would be evicted before they are packed.
        if pool.left() < reserve + room {
            pool.fall_from(pool.used() + reserve + room.max(OVERDRAFT_BYTES_MIN));
        }
    }

    /// The argument of [`Engine::add_compression`].
    pub fn plain_prefixes(&self) -> &[Vec<u8>] {
        self.shared.plain_prefixes.get().map_or(&[], |all| all)
    }

    /// Adopts a trial of all shards for [`CompressionStats::packed_bytes`]. `ratio` is that
    /// of the records when they were sampled.
    pub fn note_trial(&self, outcome: &TrialOutcome, ratio: f64) {
        let ratio = ratio / (1.0 - outcome.savable);
        self.shared.dictionaries.packed_ratio.store(ratio.to_bits(), Ordering::Relaxed);
    }

    /// The trainer of the dictionaries.
    pub fn trainer(&self) -> DictionaryTrainer {
        DictionaryTrainer(Arc::clone(&self.shared.dictionaries))
    }

    /// Any thread may call this.
    pub fn compression_stats(&self) -> CompressionStats {
        let shared = &*self.shared;
        let (dictionaries, dictionary_bytes) = shared.dictionaries.usage();
        let shards = || shared.shards.iter();
        let saved_bytes: u64 = shards().map(|it| it.packing.saved_bytes.value()).sum();
        let stored_bytes: u64 = shards().map(|it| it.counters.bytes.value()).sum();
        let ratio =
            f64::from_bits(shared.dictionaries.packed_ratio.load(Ordering::Relaxed)).max(1.0);
        CompressionStats {
            is_on: shared.plain_prefixes.get().is_some(),
            records: shards().map(|it| it.packing.records.value()).sum(),
            saved_bytes,
            stored_bytes,
            packed_bytes: stored_bytes.min(((stored_bytes + saved_bytes) as f64 / ratio) as u64),
            avoidable_evictions: shards().map(|it| it.packing.evictions.value()).sum(),
            input_bytes: shards().map(|it| it.packing.input_bytes.value()).sum(),
            shards_behind: shards()
                .filter(|it| it.packing.is_behind.load(Ordering::Relaxed))
                .count() as u64,
            reads: shared.dictionaries.reads.load(Ordering::Relaxed),
            dictionaries,
            dictionary_bytes,
        }
    }
}
