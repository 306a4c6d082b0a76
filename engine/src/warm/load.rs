//! Creates an engine from metadata and a memory file. Slabs stay in place if possible; otherwise
//! their records are installed again.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use crate::catalog::Catalog;
use crate::engine::{Contents, Engine, build, slabs};
use crate::free_space::FreeSpace;
use crate::hash::HashSeed;
use crate::index::{buckets_for, table_bytes};
use crate::memory::BackingFile;
use crate::memory::{Arena, UnusedRange, page_bytes, whole_pages};
use crate::metadata::{
    Format, LoadRefusal, LoadSummary, Metadata, RecordWalk, ShardMetadata, SlabMetadata, SortedSlab,
};
use crate::shard::{Shard, load_dictionaries};
use crate::shared::EngineOptions;
use crate::time::Now;
use crate::warm::shed::{decommit_free, shed};
use crate::warm::{LoadOptions, MemoryFile, map};

type LoadedEngine = (Engine, Vec<Shard>, LoadSummary);

/// Bytes of previous slabs that are installed before their memory is freed, for each new shard.
const STRIDE_BYTES: u64 = 8 << 20;
/// How long a shard that has finished a stride sleeps while no other one lacks memory.
const IDLE_PAUSE: Duration = Duration::from_millis(1);
/// A stride is also at most `1 / STRIDES_MIN` of the memory limit, because the file contains its
/// records twice while they are installed.
const STRIDES_MIN: u64 = 32;
/// More than the index needs for a key.
const INDEX_BYTES_PER_KEY: u64 = 16;

/// Creates an engine from a memory file. After an error the file must be emptied.
pub(super) fn load(
    options: &EngineOptions,
    slab_bytes: u64,
    readers_max: u16,
    memory: &MemoryFile,
    (metadata, how): (&mut Metadata, LoadOptions<'_>),
    now: Now,
) -> Result<LoadedEngine, LoadRefusal> {
    let file = BackingFile(
        memory.file.try_clone().map_err(|_| LoadRefusal::Mapping(metadata.arena_bytes))?,
    );
    if !metadata.belongs_to(&file) {
        return Err(LoadRefusal::Identity);
    }
    if metadata.format == Format::Current {
        metadata.read_catalog(&file)?;
    }
    let needed = if how.loads_all { memory_needed(metadata) } else { 0 };
    let roomy = EngineOptions { memory_bytes: options.memory_bytes.max(needed), ..options.clone() };
    let has_same_keys = metadata.shards.len() == usize::from(options.shards)
        && metadata.seed == Some(HashSeed::own());
    let (engine, mut shards, loaded) =
        match has_same_keys && metadata.slab_bytes == slab_bytes && has_separate_heaps(metadata) {
            true => load_in_place(options, readers_max, memory, (metadata, how), now)?,
            false => reinstall(&roomy, slab_bytes, readers_max, memory, (metadata, how), now)?,
        };
    if roomy.memory_bytes > options.memory_bytes {
        engine.set_memory_limit(options.memory_bytes);
    }
    engine.shared.shards[0]
        .counters
        .lost_before_start
        .set(metadata.lost.saturating_add(loaded.lost));
    for shard in &mut shards {
        shard.begin_log(metadata.format == Format::Current && metadata.seal.is_none());
        shard.end_load(now);
    }
    shards[0].flush_if_due(now);
    Ok((engine, shards, loaded))
}

/// Reports each further percent of the saved bytes.
struct Progress<'a> {
    done: AtomicU64,
    percent_bytes: u64,
    report: &'a (dyn Fn(u64) + Sync),
}

impl<'a> Progress<'a> {
    fn of(metadata: &Metadata, report: &'a (dyn Fn(u64) + Sync)) -> Self {
        let all: u64 = metadata.shards.iter().flat_map(|it| &it.slabs).map(|it| it.filled).sum();
        Self { done: AtomicU64::new(0), percent_bytes: all / 100 + 1, report }
    }

    fn add(&self, bytes: u64) {
        let before = self.done.fetch_add(bytes, Ordering::Relaxed);
        if before % self.percent_bytes + bytes >= self.percent_bytes {
            (self.report)((before + bytes) / self.percent_bytes);
        }
    }
}

/// A memory limit under which all saved records can be installed without an eviction.
fn memory_needed(metadata: &Metadata) -> u64 {
    let slabs = metadata.shards.iter().flat_map(|shard| &shard.slabs);
    let bytes: u64 = slabs.map(|slab| metadata.range_of(slab)).map(|it| it.end - it.start).sum();
    let keys: u64 = metadata.shards.iter().map(ShardMetadata::keys).sum();
    bytes + bytes / 4 + keys * INDEX_BYTES_PER_KEY
}

fn index_bytes(metadata: &Metadata) -> u64 {
    metadata.shards.iter().map(|shard| table_bytes(buckets_for(shard.keys(), 0))).sum()
}

fn continue_packing(shards: &mut [Shard], metadata: &Metadata) -> Result<(), LoadRefusal> {
    if !metadata.dictionaries.is_empty() {
        let flushed = metadata.shards.iter().map(|shard| shard.flushed).max().unwrap_or_default();
        load_dictionaries(shards, &metadata.dictionaries, flushed)
            .ok_or(LoadRefusal::Inconsistent("a dictionary"))?;
    }
    Ok(())
}

/// Whether each slab of address space has only extents of one heap, as in every file that a node
/// has saved.
fn has_separate_heaps(metadata: &Metadata) -> bool {
    let mut heaps = HashMap::new();
    metadata.shards.iter().enumerate().all(|(number, shard)| {
        shard.extents().all(|extent| {
            let heap = (number, extent.heap());
            let mut slabs = metadata.slabs_of(metadata.range_of(extent));
            slabs.all(|slab| *heaps.entry(slab).or_insert(heap) == heap)
        })
    })
}

/// Maps the file with an empty catalog, and marks it as used by this process.
fn open(
    options: &EngineOptions,
    memory: &MemoryFile,
    metadata: &mut Metadata,
    size: impl Fn(u64) -> u64,
    now: Now,
) -> Result<(Arena, Catalog), LoadRefusal> {
    let refused = LoadRefusal::Mapping(size(options.memory_bytes));
    let (arena, catalog) = map(options, memory, size, metadata.end()).map_err(|_| refused)?;
    metadata
        .shards
        .iter_mut()
        .for_each(|it| it.finish_last_write(&arena, metadata.slab_bytes, now));
    Ok((arena, catalog))
}

/// Every shard loads the slabs of its predecessor in place. One thread per shard.
fn load_in_place(
    options: &EngineOptions,
    readers_max: u16,
    memory: &MemoryFile,
    (metadata, how): (&mut Metadata, LoadOptions<'_>),
    now: Now,
) -> Result<LoadedEngine, LoadRefusal> {
    let (slab_bytes, end) = (metadata.slab_bytes, metadata.end());
    let (arena, catalog) = open(options, memory, metadata, |bytes| bytes.max(end), now)?;
    let lost = shed(&arena, metadata, index_bytes(metadata), how.bytes_max)
        + make_room(&arena, &catalog, metadata);
    let progress = Progress::of(metadata, how.progress);
    let slabs = slabs(&arena, slab_bytes);
    let free = metadata.free_space(slabs);
    decommit_free(&arena, &free, slab_bytes);
    let keys = metadata.shards.iter().map(ShardMetadata::keys).collect();
    let contents = Contents { free, slab_bytes_used: metadata.slab_bytes_used(), keys };
    let built = build(options, slab_bytes, readers_max, (arena, Some(catalog)), contents);
    let (engine, mut shards) = built.map_err(|_| LoadRefusal::Mapping(metadata.arena_bytes))?;
    continue_packing(&mut shards, metadata)?;
    let saved = std::mem::take(&mut metadata.shards);
    let loaded = sum(in_parallel(shards.iter_mut().zip(saved), |(shard, saved)| {
        shard.load(saved, |bytes| progress.add(bytes), now)
    })?);
    Ok((engine, shards, LoadSummary { lost: loaded.lost + lost, ..loaded }))
}

/// Allocates the entries of all saved slabs and extents. On a full file system, old ones are lost.
/// Returns at least one for each of them.
fn make_room(arena: &Arena, catalog: &Catalog, metadata: &mut Metadata) -> u64 {
    let mut lost = 0;
    for shard in &mut metadata.shards {
        shard.slabs.retain(|slab| {
            let Range { start, end } = slab.range(metadata.slab_bytes);
            // The rest of an extent's pages become holes.
            let has_room = catalog.make_room(start - page_bytes()..whole_pages(end));
            if !has_room {
                arena.decommit(UnusedRange { offset: start, bytes: end - start });
                lost += u64::from(slab.records.max(1));
            }
            has_room
        });
    }
    lost
}

/// Installs every live record as if it came from another node, because the number of shards, the
/// hash seed or the slab size has changed. The new slabs are after the previous ones, whose memory
/// is freed in strides.
fn reinstall(
    options: &EngineOptions,
    slab_bytes: u64,
    readers_max: u16,
    memory: &MemoryFile,
    (metadata, how): (&mut Metadata, LoadOptions<'_>),
    now: Now,
) -> Result<LoadedEngine, LoadRefusal> {
    let end = metadata.end();
    let (arena, catalog) = open(options, memory, metadata, |bytes| bytes + end, now)?;
    let stride_bytes = (options.memory_bytes.min(how.bytes_max) / STRIDES_MIN)
        .min(STRIDE_BYTES * u64::from(options.shards));
    let lost = shed(&arena, metadata, index_bytes(metadata), how.bytes_max - stride_bytes);
    let progress = Progress::of(metadata, how.progress);
    let first = metadata.end().div_ceil(slab_bytes).max(1) as u32;
    let slabs = slabs(&arena, slab_bytes);
    if u64::from(slabs.saturating_sub(first)) * slab_bytes < 2 * options.memory_bytes {
        return Err(LoadRefusal::Mapping(metadata.end() + 2 * options.memory_bytes));
    }
    let former = metadata.free_space(metadata.end().div_ceil(metadata.slab_bytes) as u32);
    decommit_free(&arena, &former, metadata.slab_bytes);
    // The previous slabs become free once they are empty. Until then they are reserved.
    let free = FreeSpace::around(Vec::from([Range { start: 0, end: first }]), slabs);
    let keys =
        metadata.shards.iter().map(ShardMetadata::keys).sum::<u64>() / u64::from(options.shards);
    let contents =
        Contents { free, slab_bytes_used: 0, keys: vec![keys; usize::from(options.shards)] };
    let built = build(options, slab_bytes, readers_max, (arena, Some(catalog)), contents);
    let (engine, mut shards) = built.map_err(|_| LoadRefusal::Mapping(metadata.end()))?;
    continue_packing(&mut shards, metadata)?;
    let mut loaded = LoadSummary { lost, ..LoadSummary::default() };
    shards.iter_mut().for_each(|shard| shard.continue_from(&metadata.shards));
    let mut pages = SavedPages::of(metadata);
    for stride in strides(metadata, stride_bytes) {
        loaded = loaded.plus(install_stride(&engine, &mut shards, metadata, &stride, now)?);
        pages.free(&engine.shared.arena, stride.iter().map(|(_, slab)| metadata.range_of(slab)));
        progress.add(stride.iter().map(|(_, slab)| slab.filled).sum());
        // A full file system may have lowered the limit while the file contained a stride twice.
        engine.shared.pool.set_limit(options.memory_bytes);
    }
    let arena = &engine.shared.arena;
    arena.decommit(UnusedRange {
        offset: page_bytes(),
        bytes: u64::from(first) * slab_bytes - page_bytes(),
    });
    if first > 1 {
        engine.shared.pool.add_free(1..first);
    }
    Ok((engine, shards, loaded))
}

/// Interleaves the saved slabs of all shards, oldest first, and groups them into strides of about
/// `bytes_max` bytes.
fn strides(metadata: &Metadata, bytes_max: u64) -> Vec<Vec<(&ShardMetadata, &SlabMetadata)>> {
    let longest = metadata.shards.iter().map(|shard| shard.slabs.len()).max().unwrap_or(0);
    let slabs = (0..longest).flat_map(|at| {
        metadata.shards.iter().filter_map(move |shard| Some((shard, shard.slabs.get(at)?)))
    });
    let (mut strides, mut bytes) = (vec![Vec::new()], 0);
    for slab in slabs {
        if bytes > bytes_max {
            strides.push(Vec::new());
            bytes = 0;
        }
        bytes += slab.1.filled;
        strides.last_mut().expect("the list starts with one").push(slab);
    }
    strides
}

fn install_stride(
    engine: &Engine,
    shards: &mut [Shard],
    metadata: &Metadata,
    stride: &[(&ShardMetadata, &SlabMetadata)],
    now: Now,
) -> Result<LoadSummary, LoadRefusal> {
    let arena = &engine.shared.arena;
    let count = shards.len();
    let sort = |slab: &_| {
        SortedSlab::new(RecordWalk::new(arena, *slab, metadata.slab_bytes), count as u16)
    };
    let parts = stride.chunks(stride.len().div_ceil(count).max(1));
    let sorted = in_parallel(parts, |part| part.iter().map(sort).collect::<Result<Vec<_>, _>>())?;
    let busy = AtomicUsize::new(count);
    let loaded = in_parallel(shards.iter_mut(), |shard| {
        let loaded = shard.install_slabs(sorted.iter().flatten(), metadata, now);
        busy.fetch_sub(1, Ordering::Relaxed);
        shard.maintain(now);
        // The others may need memory that this shard has to free.
        while busy.load(Ordering::Relaxed) > 0 {
            match shard.is_memory_short() {
                true => shard.maintain_or_pause(now),
                false => thread::sleep(IDLE_PAUSE),
            }
        }
        loaded
    })?;
    Ok(sum(loaded))
}

/// By page: the number of saved slabs and extents in it that have yet to be installed.
struct SavedPages(Vec<u16>);

impl SavedPages {
    fn of(metadata: &Metadata) -> Self {
        let mut users = vec![0; metadata.end().div_ceil(page_bytes()) as usize];
        metadata.ranges().flat_map(Self::pages).for_each(|page| users[page] += 1);
        Self(users)
    }

    fn pages(range: Range<u64>) -> Range<usize> {
        (range.start / page_bytes()) as usize..range.end.div_ceil(page_bytes()) as usize
    }

    /// Returns the pages to the file system that only these installed ranges have still used.
    fn free(&mut self, arena: &Arena, installed: impl Iterator<Item = Range<u64>>) {
        let mut free = FreeSpace::default();
        for page in installed.flat_map(Self::pages) {
            self.0[page] -= 1;
            if self.0[page] == 0 {
                free.put(page as u32..page as u32 + 1);
            }
        }
        decommit_free(arena, &free, page_bytes());
    }
}

/// Calls `step` for every part, each on its own thread.
fn in_parallel<T: Send, R: Send>(
    parts: impl Iterator<Item = T>,
    step: impl Fn(T) -> Result<R, LoadRefusal> + Sync,
) -> Result<Vec<R>, LoadRefusal> {
    let step = &step;
    thread::scope(|scope| {
        let threads: Vec<_> = parts.map(|part| scope.spawn(move || step(part))).collect();
        threads.into_iter().map(|it| it.join().expect("a panic ends the process")).collect()
    })
}

fn sum(loaded: Vec<LoadSummary>) -> LoadSummary {
    loaded.into_iter().fold(LoadSummary::default(), LoadSummary::plus)
}
