//! Opens the memory of a node, and creates its shards and readers.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use crossbeam_utils::CachePadded;

use crate::aging::WriteClock;
use crate::catalog::Catalog;
use crate::free_space::FreeSpace;
use crate::hash::ShardId;
use crate::index::{IndexShared, buckets_for, table_bytes};
use crate::limits::{
    ARENA_BYTES_MAX, BUCKETS_MIN, MEDIUM_RECORD_BYTES_MAX, SHARDS_MAX, SLAB_BYTES_MAX,
    SLAB_BYTES_MEDIUM, SLAB_BYTES_MIN, SLABS_PER_SHARD, SLABS_PER_SHARD_MEDIUM,
};
use crate::lock::LockUsage;
use crate::memory::{Arena, AtomicU32Array, address_space_max, page_bytes};
use crate::packing::{Dictionaries, PackingStatus};
use crate::pending_flush::PendingFlush;
use crate::pool::Pool;
use crate::reader::Reader;
use crate::shard::Shard;
use crate::shared::{EngineOptions, ShardShared, Shared, small_table_bytes};
use crate::stats::{EvictionAges, ShardCounters, ShardStats};
use crate::turn::Turns;
use crate::version::Version;

/// Why an engine could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The number of shards is zero or exceeds [`SHARDS_MAX`].
    #[error("invalid number of shards: {0} (must be 1 to {SHARDS_MAX})")]
    Shards(u16),
    /// `-m` is too small for the number of shards.
    #[error(
        "memory limit too small: {memory_bytes} bytes for {shards} shards (minimum {least_bytes})"
    )]
    TooSmall {
        /// The requested limit in bytes.
        memory_bytes: u64,
        /// The number of shards.
        shards: u16,
        /// The smallest limit that works, in bytes.
        least_bytes: u64,
    },
    /// The slab size is not a power of two within the limits.
    #[error(
        "invalid slab size: {0} (must be a power of two from {SLAB_BYTES_MIN} to {SLAB_BYTES_MAX})"
    )]
    SlabBytes(u32),
    /// The kernel refused the mapping.
    #[error("cannot map {bytes} bytes: {source}")]
    Map {
        /// Size of the mapping in bytes.
        bytes: u64,
        /// The error that the kernel returned.
        source: std::io::Error,
    },
    /// The file system of the memory file cannot reserve or release space.
    #[error("cannot use the memory file: {0}")]
    File(std::io::Error),
}

/// The memory of a node, shared by all workers.
///
/// [`Engine::open`] also returns the node's shards. Each worker owns one shard and one [`Reader`],
/// which [`Engine::reader`] creates.
///
/// ```
/// use ringcache_engine::{Engine, EngineOptions};
///
/// let options = EngineOptions { memory_bytes: 16 << 20, shards: 2, ..EngineOptions::default() };
/// let (engine, shards) = Engine::open(&options, 2)?;
/// assert_eq!(shards.len(), 2);
/// assert_eq!(engine.memory_limit(), 16 << 20);
/// # Ok::<(), ringcache_engine::OpenError>(())
/// ```
pub struct Engine {
    pub(crate) shared: Arc<Shared>,
    readers: AtomicU32,
}

impl Engine {
    /// Maps the memory and creates the shards. At most `readers_max` readers can be created later.
    ///
    /// Errors: the options are invalid, or the kernel refuses the mapping.
    pub fn open(
        options: &EngineOptions,
        readers_max: u16,
    ) -> Result<(Engine, Vec<Shard>), OpenError> {
        let slab_bytes = check(options)?;
        let arena = reserve(options, Arena::reserve)?;
        let empty = Contents::empty(&arena, slab_bytes, options.shards);
        build(options, slab_bytes, readers_max, (arena, None), empty)
    }

    /// Creates a reader. Any thread may create it and move it to its worker.
    ///
    /// # Panics
    /// If more than the `readers_max` of [`Engine::open`] are created.
    pub fn reader(&self) -> Reader {
        let number = self.readers.fetch_add(1, Ordering::Relaxed) as usize;
        assert!(
            number < self.shared.turns.readers(),
            "more readers than the engine was opened for"
        );
        Reader::new(Arc::clone(&self.shared), number)
    }

    /// Counters of one shard. Any thread may read them while the owner writes.
    pub fn stats(&self, shard: ShardId) -> ShardStats {
        self.shared.shards[usize::from(shard.0)].counters.snapshot()
    }

    /// The [merged](ShardStats::merge) counters of all shards. Any thread may call this.
    pub fn node_stats(&self) -> ShardStats {
        self.shared.node_stats()
    }

    /// Estimates the bytes of the records whose values are too short for flash: by this node's
    /// setting, or else by the default. Any thread may call this.
    pub fn short_record_bytes(&self) -> u64 {
        let counters = self.shared.shards.iter().map(|shard| &shard.counters);
        counters.map(|it| it.bytes.value() * it.short_permille.value() / 1000).sum()
    }

    /// The evictions of all shards by age. Any thread may call this.
    pub fn eviction_ages(&self) -> EvictionAges {
        let mut ages = EvictionAges::default();
        self.shared.shards.iter().for_each(|shard| ages.add(&shard.counters.eviction_ages));
        ages
    }

    /// Memory limit in bytes, including the index (`limit_maxbytes`).
    pub fn memory_limit(&self) -> u64 {
        self.shared.pool.configured()
    }

    /// The part of the memory limit that a full cache has for records and their index. The rest is
    /// kept free, or is the unwritten half of the slabs that are being filled.
    pub fn usable_memory(&self) -> u64 {
        let open_bytes = u64::from(self.shards()) * self.slab_bytes();
        self.memory_limit().saturating_sub(self.shared.low_bytes + open_bytes)
    }

    /// Number of shards.
    pub fn shards(&self) -> u16 {
        self.shared.options.shards
    }

    /// The version up to which all records are flushed. It grows with every flush.
    pub fn flushed(&self) -> Version {
        Version(self.shared.shards[0].flushed.load(Ordering::Acquire))
    }

    /// A position of a shard's log that is at or after each write that the shard has answered.
    pub fn latest(&self, shard: ShardId) -> Version {
        Version(self.shared.shards[usize::from(shard.0)].latest.load(Ordering::Acquire))
    }

    /// The locks of all shards, including those that were received from other nodes.
    pub fn lock_usage(&self) -> LockUsage {
        let counters = self.shared.shards.iter().map(|shard| &shard.counters);
        let usages =
            counters.map(|it| LockUsage { count: it.locks.value(), bytes: it.lock_bytes.value() });
        usages.fold(LockUsage::default(), LockUsage::plus)
    }

    /// The lower limit that applies while the file system of the memory file is full, or address
    /// space has run out. It returns to [`Engine::memory_limit`] within about a minute afterwards.
    pub fn restricted_limit(&self) -> Option<u64> {
        self.shared.pool.is_restricted().then(|| self.shared.pool.limit())
    }

    /// Bytes in use by slabs, extents, the holes between them, and index tables.
    pub fn memory_used(&self) -> u64 {
        self.shared.pool.used()
    }

    /// Turns bulk mode on or off. In bulk mode, memory is allocated from the kernel one slab at a
    /// time instead of page by page. This costs less in total, but the write that opens a slab
    /// takes longer.
    pub fn prepare_for_bulk(&self, on: bool) {
        self.shared.pool.set_populates(on);
    }

    /// Slab size in bytes.
    pub fn slab_bytes(&self) -> u64 {
        self.shared.slab_bytes
    }

    /// Changes the memory limit (`cache_memlimit`). A higher limit applies immediately. After a
    /// lower one, the shards free memory step by step, and writes continue meanwhile. Returns false
    /// if the limit is too small for the shards or too large for the mapping.
    pub fn set_memory_limit(&self, bytes: u64) -> bool {
        let is_set = bytes <= self.shared.arena.bytes() && self.shared.pool.set_limit(bytes);
        self.shared.lower_limit();
        self.shared.update_reserve(0);
        is_set
    }

    /// Sets the bytes of the values that slow clients are reading. The limit for pinned records
    /// rises by as much, to at most twice [its share](crate::limits::PINNED_SHARE), so that other
    /// clients need not wait for them.
    pub fn set_slow_sends(&self, bytes: u64) {
        self.shared.slow_sends.store(bytes, std::sync::atomic::Ordering::Relaxed);
    }

    /// The limits that [`Engine::set_memory_limit`] accepts.
    pub fn memory_limits(&self) -> std::ops::RangeInclusive<u64> {
        self.shared.pool.bytes_min..=self.shared.arena.bytes()
    }
}

/// The configured slab size, or one derived from the memory per shard.
fn slab_bytes(options: &EngineOptions) -> Result<u64, OpenError> {
    if let Some(bytes) = options.slab_bytes {
        let is_valid =
            bytes.is_power_of_two() && (SLAB_BYTES_MIN..=SLAB_BYTES_MAX).contains(&bytes);
        return is_valid.then_some(u64::from(bytes)).ok_or(OpenError::SlabBytes(bytes));
    }
    let per_shard = options.memory_bytes / u64::from(options.shards);
    let up_to_medium = (per_shard / SLABS_PER_SHARD).min(u64::from(SLAB_BYTES_MEDIUM));
    let power = 1u64 << up_to_medium.max(per_shard / SLABS_PER_SHARD_MEDIUM).max(1).ilog2();
    Ok(power.clamp(u64::from(SLAB_BYTES_MIN), u64::from(SLAB_BYTES_MAX)))
}

/// Validates the options and returns the slab size.
pub(crate) fn check(options: &EngineOptions) -> Result<u64, OpenError> {
    if options.shards == 0 || options.shards > SHARDS_MAX {
        return Err(OpenError::Shards(options.shards));
    }
    // Slabs are released one by one, so each needs its own pages.
    let slab_bytes = slab_bytes(options)?.max(page_bytes());
    let shards = u64::from(options.shards);
    let least_bytes = shards * (16 * slab_bytes + table_bytes(BUCKETS_MIN));
    if options.memory_bytes < least_bytes {
        let (memory_bytes, shards) = (options.memory_bytes, options.shards);
        return Err(OpenError::TooSmall { memory_bytes, shards, least_bytes });
    }
    Ok(slab_bytes)
}

/// Describes the contents of a mapping on which an engine is built.
pub(crate) struct Contents {
    /// Space that belongs to no shard.
    pub(crate) free: FreeSpace,
    /// Bytes of the slabs that the shards will own.
    pub(crate) slab_bytes_used: u64,
    /// Number of keys per shard.
    pub(crate) keys: Vec<u64>,
}

impl Contents {
    /// The contents of an empty arena.
    pub(crate) fn empty(arena: &Arena, slab_bytes: u64, shards: u16) -> Self {
        let slabs = slabs(arena, slab_bytes);
        Self {
            free: FreeSpace::around(Vec::new(), slabs),
            slab_bytes_used: 0,
            keys: vec![0; usize::from(shards)],
        }
    }
}

fn in_slab_bytes_max(slab_bytes: u64) -> u64 {
    (slab_bytes * page_bytes()).isqrt()
}

/// The longest record that is not large. A small cache has less memory for the buffers in which
/// other values wait.
fn medium_bytes_max(slab_bytes: u64) -> u64 {
    in_slab_bytes_max(slab_bytes).min(MEDIUM_RECORD_BYTES_MAX)
}

/// Number of slabs in a mapping.
pub(crate) fn slabs(arena: &Arena, slab_bytes: u64) -> u32 {
    u32::try_from(arena.bytes() / slab_bytes).expect("slab numbers fit 32 bits")
}

/// Builds an engine on a mapping. The shards start with empty indexes and slab tables; after a warm
/// restart the caller fills them.
pub(crate) fn build(
    options: &EngineOptions,
    slab_bytes: u64,
    readers: u16,
    (arena, catalog): (Arena, Option<Catalog>),
    contents: Contents,
) -> Result<(Engine, Vec<Shard>), OpenError> {
    let slabs = slabs(&arena, slab_bytes) as usize;
    let words = |count: usize| {
        AtomicU32Array::zeroed(count)
            .map_err(|source| OpenError::Map { bytes: count as u64 * 4, source })
    };
    let medium_bytes_max = medium_bytes_max(slab_bytes);
    let small_bytes = small_table_bytes(options.memory_bytes, options.shards);
    let mut tables_bytes = 0;
    let node_packing = Arc::default();
    let mut shard = |keys: &u64| {
        let buckets = buckets_for(*keys, small_bytes);
        let bytes = table_bytes(buckets);
        tables_bytes += bytes;
        let index = IndexShared::new(buckets).map_err(|source| OpenError::Map { bytes, source })?;
        Ok(ShardShared {
            index: CachePadded::new(index),
            flushed: CachePadded::new(AtomicU64::new(0)),
            latest: CachePadded::new(AtomicU64::new(0)),
            counters: ShardCounters::default(),
            is_drained: AtomicBool::new(true),
            has_surplus: AtomicBool::new(false),
            shared_heap: CachePadded::default(),
            horizon_tick: 0.into(),
            swept: AtomicU64::new(u64::MAX),
            packing: CachePadded::new(PackingStatus::of(&node_packing)),
        })
    };
    let shards = contents.keys.iter().map(&mut shard).collect::<Result<_, OpenError>>()?;
    let used = contents.slab_bytes_used + tables_bytes;
    let low_bytes = u64::from(options.shards) * 4 * slab_bytes;
    let mut pool = Pool::new(slab_bytes, options.shards, options.memory_bytes, contents.free, used);
    (pool.prefers_huge, pool.catalog) = (options.huge_pages, catalog.clone());
    let shared = Arc::new(Shared {
        pool,
        turns: Turns::new(usize::from(readers)),
        pins: words(2 * ((arena.bytes() >> medium_bytes_max.ilog2()) as usize + 1))?,
        pinned: AtomicU64::new(0),
        pinned_copies: AtomicU64::new(0),
        slow_sends: AtomicU64::new(0),
        clock: WriteClock::default(),
        slab_ids: words(slabs)?,
        shards,
        pending_flush: PendingFlush::new(catalog.clone()),
        cas_mask: AtomicU64::new(u64::MAX),
        untracked_before: AtomicU64::new(0),
        dropped_before: Default::default(),
        incoming_bytes: AtomicU64::new(0),
        slab_bytes,
        medium_bytes_max,
        in_slab_bytes_max: in_slab_bytes_max(slab_bytes),
        low_bytes,
        reserve_bytes: AtomicU64::new(low_bytes),
        primaries: Mutex::new(0),
        arena,
        options: options.clone(),
        flash: OnceLock::new(),
        dictionaries: Arc::new(Dictionaries::new(catalog)),
        plain_prefixes: OnceLock::new(),
    });
    let shards =
        (0..options.shards).map(|id| Shard::new(Arc::clone(&shared), ShardId(id))).collect();
    Ok((Engine { shared, readers: AtomicU32::new(0) }, shards))
}

/// Reserves address space through `map`: 40 times the memory limit and at least 40 GiB, so that the
/// limit can be raised later. Under `ulimit`, it leaves three quarters to the rest of the process.
/// If the system refuses, retries with half the size, down to twice the memory limit.
pub(crate) fn reserve(
    options: &EngineOptions,
    map: impl Fn(u64) -> std::io::Result<Arena>,
) -> Result<Arena, OpenError> {
    let least = 2 * (options.memory_bytes + u64::from(options.item_bytes_max));
    let mut wanted = options
        .memory_bytes
        .max(1 << 30)
        .saturating_mul(40)
        .min(address_space_max() / 4)
        .max(least);
    loop {
        let bytes = wanted.next_multiple_of(u64::from(SLAB_BYTES_MAX)).min(ARENA_BYTES_MAX);
        match map(bytes) {
            Ok(arena) => return Ok(arena),
            Err(source) if wanted == least => return Err(OpenError::Map { bytes, source }),
            Err(_) => wanted = (wanted / 2).max(least),
        }
    }
}
