//! Warm restart: the node's memory is in a file, which the next process can load however this one
//! ends.
//!
//! ```text
//! file      label | slab 1 | slab 2 | ... | catalog     mapped, written as records are stored
//! metadata  the identity and the layout of the file     about 90 bytes, which the caller keeps
//! ```
//!
//! The identity changes at every start. Loading checks all records and rebuilds the index.
//! docs/decisions/0010-warm-restart.md gives the reasons.

mod allocator;
mod load;
mod shed;
#[cfg(test)]
mod tests;

use std::io;
use std::os::fd::OwnedFd;
use std::thread;

use crate::catalog::{Catalog, CatalogReader};
use crate::engine::{Contents, Engine, OpenError, build, check, reserve};
use crate::hash::HashSeed;
use crate::limits::{ARENA_BYTES_MAX, SLAB_BYTES_MAX};
use crate::memory::Arena;
use crate::memory::BackingFile;
use crate::metadata::{
    Format, LoadRefusal, LoadSummary, Metadata, ShardMetadata, UnsupportedFormat, check_formats,
    identity_of, label,
};
use crate::shard::Shard;
use crate::shared::EngineOptions;
use crate::time::Now;

pub use allocator::FileAllocator;
use load::load;

/// A file for the memory of a node. No other process may use it.
#[derive(Debug)]
pub struct MemoryFile {
    /// Open for reading and writing.
    pub file: OwnedFd,
    /// The new identity of the file: random, and different at each start.
    pub identity: [u8; 16],
}

/// Options of [`Engine::load_file`].
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct LoadOptions<'a> {
    /// See [`Engine::open_whole_file`].
    pub loads_all: bool,
    /// The memory that the file and the index may take. The load first frees the coldest records
    /// that exceed it, and counts them as lost.
    pub bytes_max: u64,
    /// Is called on any thread with the percentage that has been loaded.
    pub progress: &'a (dyn Fn(u64) + Sync),
}

impl Default for LoadOptions<'_> {
    fn default() -> Self {
        Self { loads_all: false, bytes_max: u64::MAX, progress: &|_| () }
    }
}

/// How a node with a memory file starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartOutcome {
    /// Without records, because there was no metadata.
    Empty,
    /// Without records, because the saved memory can't be used.
    Refused(LoadRefusal),
    /// With the saved records.
    Loaded(LoadSummary),
}

/// Why the metadata can't be saved.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    /// The memory of this node is not in a file.
    #[error("the memory of this node is not in a file")]
    NoFile,
    /// A reader is still active, so memory could change after it was checksummed.
    #[error("a reader is still active")]
    ReaderActive,
    /// The file could not be written.
    #[error("cannot write the memory file: {0}")]
    Io(#[from] io::Error),
}

impl Engine {
    /// Like [`Engine::open`], with the memory in a file. `metadata` is the result of
    /// [`Engine::save`] from when the file was last used. Before this call, the caller must make
    /// sure that no later start uses the same metadata. One thread per shard reads all records;
    /// these threads have ended when this returns.
    ///
    /// A file of an earlier release is converted. A file that can't be loaded is emptied, so call
    /// [`Engine::check_formats`] first to preserve the file of a newer release.
    pub fn open_in_file(
        options: &EngineOptions,
        readers_max: u16,
        memory: MemoryFile,
        metadata: Option<&[u8]>,
        now: Now,
    ) -> Result<(Engine, Vec<Shard>, StartOutcome), OpenError> {
        Self::load_file(options, readers_max, (memory, metadata), LoadOptions::default(), now)
    }

    /// Like [`Engine::open_in_file`], but loads all records even if they exceed the memory limit.
    /// [`Shard::maintain`] then evicts the excess, unless compression or flash was added.
    pub fn open_whole_file(
        options: &EngineOptions,
        readers_max: u16,
        memory: MemoryFile,
        metadata: Option<&[u8]>,
        now: Now,
    ) -> Result<(Engine, Vec<Shard>, StartOutcome), OpenError> {
        Self::load_file(
            options,
            readers_max,
            (memory, metadata),
            LoadOptions { loads_all: true, ..LoadOptions::default() },
            now,
        )
    }

    /// Like [`Engine::open_in_file`], with options.
    pub fn load_file(
        options: &EngineOptions,
        readers_max: u16,
        (memory, metadata): (MemoryFile, Option<&[u8]>),
        how: LoadOptions<'_>,
        now: Now,
    ) -> Result<(Engine, Vec<Shard>, StartOutcome), OpenError> {
        let slab_bytes = check(options)?;
        let outcome = match metadata.map(Metadata::decode) {
            None => StartOutcome::Empty,
            Some(Err(refusal)) => StartOutcome::Refused(refusal),
            Some(Ok(mut metadata)) => {
                match load(options, slab_bytes, readers_max, &memory, (&mut metadata, how), now) {
                    Ok((engine, shards, loaded)) => {
                        return Ok((engine, shards, StartOutcome::Loaded(loaded)));
                    }
                    Err(refusal) => StartOutcome::Refused(refusal),
                }
            }
        };
        let (arena, catalog) = map(options, &memory, |bytes| bytes, 0)?;
        let empty = Contents::empty(&arena, slab_bytes, options.shards);
        let (engine, shards) =
            build(options, slab_bytes, readers_max, (arena, Some(catalog)), empty)?;
        Ok((engine, shards, outcome))
    }

    /// Checks that this release can read the formats of a memory file and its metadata. The first
    /// 64 bytes of each are enough. Empty, truncated and corrupted files pass: no release can load
    /// them.
    ///
    /// Errors: one of them has a newer format, or `metadata` was not written by [`Engine::save`].
    pub fn check_formats(file: &[u8], metadata: Option<&[u8]>) -> Result<(), UnsupportedFormat> {
        check_formats(file, metadata)
    }

    /// Returns the hash seed of the node that saved this metadata, if it is readable and contains
    /// one. With the same seed [`Engine::open_in_file`] leaves the records in place; with another
    /// one it copies them.
    pub fn seed_in(metadata: &[u8]) -> Option<HashSeed> {
        Metadata::decode(metadata).ok()?.seed
    }

    /// Stops the shards of a node whose memory is in a file, and returns the metadata that the next
    /// node needs. All readers must have been dropped. Cost: one thread per shard reads all
    /// records, and the file system writes everything to disk.
    pub fn save(&self, shards: Vec<Shard>, now: Now) -> Result<Vec<u8>, SaveError> {
        let shared = &*self.shared;
        let catalog = shared.pool.catalog.as_ref().ok_or(SaveError::NoFile)?;
        if !shared.turns.passed(shared.turns.retire()) {
            return Err(SaveError::ReaderActive);
        }
        let count = shards.len();
        thread::scope(|scope| {
            shards.into_iter().for_each(|mut shard| _ = scope.spawn(move || shard.seal(now)))
        });
        let seal = CatalogReader::open(catalog.file(), shared.arena.bytes(), count)?
            .visit(|_, _, _| ())?;
        catalog.file().sync_data()?;
        Ok(self.metadata(Some(seal)))
    }

    /// Metadata that can take the place of that of [`Engine::save`] if the process ends without it.
    /// The next start then has every completed write. It is valid only for the same file and until
    /// the machine stops, because the kernel writes pages to a disk in any order. `None` without a
    /// memory file.
    pub fn crash_metadata(&self) -> Option<Vec<u8>> {
        self.shared.pool.catalog.as_ref().map(|_| self.metadata(None))
    }

    fn metadata(&self, seal: Option<u32>) -> Vec<u8> {
        let shared = &*self.shared;
        let metadata = Metadata {
            format: Format::Current,
            dictionaries: Vec::new(),
            identity: identity_of(&shared.arena.label()),
            arena_bytes: shared.arena.bytes(),
            slab_bytes: shared.slab_bytes,
            seed: Some(HashSeed::own()),
            lost: 0,
            shards: shared.shards.iter().map(|_| ShardMetadata::default()).collect(),
            seal,
        };
        metadata.encode()
    }
}

/// Maps the file, of which the first `kept` bytes are preserved, and gives it its new identity.
/// `size` adjusts the number of bytes that the options ask for.
fn map(
    options: &EngineOptions,
    memory: &MemoryFile,
    size: impl Fn(u64) -> u64,
    kept: u64,
) -> Result<(Arena, Catalog), OpenError> {
    let mut arena = reserve(options, |bytes| {
        let bytes = size(bytes).next_multiple_of(u64::from(SLAB_BYTES_MAX)).min(ARENA_BYTES_MAX);
        Arena::of_file(BackingFile(memory.file.try_clone()?), bytes, kept, options.huge_pages)
    })?;
    // First, so that the old metadata never meets the new catalog.
    arena.set_label(&label(memory.identity)).map_err(OpenError::File)?;
    let space = arena.file.clone().expect("it maps a file");
    let catalog = Catalog::create(space, arena.bytes(), options.shards);
    Ok((arena, catalog.map_err(OpenError::File)?))
}
