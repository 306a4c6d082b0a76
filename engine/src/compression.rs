//! Adds compression to an engine.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::engine::Engine;
use crate::packing::DictionaryTrainer;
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
}

impl Engine {
    /// Lets a full cache pack its values, except for keys with one of the `plain_prefixes`. Call it
    /// with all shards. From then on,
    /// - each worker calls [`Shard::pack`] while [`Shard::is_packing_due`],
    /// - another thread runs [`Engine::trainer`],
    /// - a miss of `Reader::compare` is repeated with `Reader::get_with_flash`.
    ///
    /// # Panics
    /// If it was called before.
    pub fn add_compression(&self, shards: &mut [Shard], plain_prefixes: &[Vec<u8>]) {
        self.shared.plain_prefixes.set(plain_prefixes.to_vec()).expect("compression is added once");
        shards.iter_mut().for_each(|shard| shard.owner.adopt_dictionaries(&[]));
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
        CompressionStats {
            is_on: shared.plain_prefixes.get().is_some(),
            records: shards().map(|it| it.packing.records.value()).sum(),
            saved_bytes: shards().map(|it| it.packing.saved_bytes.value()).sum(),
            stored_bytes: shards().map(|it| it.counters.bytes.value()).sum(),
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
