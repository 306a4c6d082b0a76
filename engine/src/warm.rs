//! Warm restart: the node's memory is in a file, and the metadata that a node saves when it stops
//! lets the next one load it.
//!
//! ```text
//! file      label | slab 1 | slab 2 | ...                  mapped, written as records are stored
//! metadata  a description of each slab, its live records   written once, after the last write
//! ```
//!
//! Metadata describes one state of one file. Both contain the file's identity, which changes at
//! every start, and the metadata contains a checksum of each slab. Loading reads and checks all
//! records and rebuilds the index. So a node starts either with exactly the saved records or empty.
//! docs/decisions/0010-warm-restart.md gives the reasons.

mod load;

use std::io;
use std::os::fd::OwnedFd;
use std::thread;

use crate::engine::{Contents, Engine, OpenError, build, check, reserve};
use crate::hash::HashSeed;
use crate::limits::{ARENA_BYTES_MAX, SLAB_BYTES_MAX};
use crate::memory::Arena;
use crate::metadata::{
    Format, LoadRefusal, LoadSummary, Metadata, UnsupportedFormat, check_formats, identity_of,
    label,
};
use crate::shard::Shard;
use crate::shared::EngineOptions;
use crate::time::Now;

use load::load;

/// A file for the memory of a node. No other process may use it.
#[derive(Debug)]
pub struct MemoryFile {
    /// Open for reading and writing.
    pub file: OwnedFd,
    /// The new identity of the file: random, and different at each start.
    pub identity: [u8; 16],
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
        Self::open_file(options, readers_max, (memory, metadata), false, now)
    }

    /// Like [`Engine::open_in_file`], but loads all records even if they exceed the memory limit.
    /// [`Shard::maintain`] then evicts the excess, or moves it to a flash tier that was added.
    pub fn open_whole_file(
        options: &EngineOptions,
        readers_max: u16,
        memory: MemoryFile,
        metadata: Option<&[u8]>,
        now: Now,
    ) -> Result<(Engine, Vec<Shard>, StartOutcome), OpenError> {
        Self::open_file(options, readers_max, (memory, metadata), true, now)
    }

    fn open_file(
        options: &EngineOptions,
        readers_max: u16,
        (memory, metadata): (MemoryFile, Option<&[u8]>),
        loads_all: bool,
        now: Now,
    ) -> Result<(Engine, Vec<Shard>, StartOutcome), OpenError> {
        let slab_bytes = check(options)?;
        let outcome = match metadata.map(Metadata::decode) {
            None => StartOutcome::Empty,
            Some(Err(refusal)) => StartOutcome::Refused(refusal),
            Some(Ok(metadata)) => {
                match load(options, slab_bytes, readers_max, &memory, (&metadata, loads_all), now) {
                    Ok((engine, shards, loaded)) => {
                        engine.shared.shards[0]
                            .counters
                            .lost_before_start
                            .set(metadata.lost + loaded.lost);
                        return Ok((engine, shards, StartOutcome::Loaded(loaded)));
                    }
                    Err(refusal) => StartOutcome::Refused(refusal),
                }
            }
        };
        let mut arena = map(options, &memory, |bytes| bytes, true)?;
        arena.set_label(&label(memory.identity)).map_err(OpenError::File)?;
        let empty = Contents::empty(&arena, slab_bytes, options.shards);
        let (engine, shards) = build(options, slab_bytes, readers_max, arena, empty)?;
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
        if !shared.arena.is_file() {
            return Err(SaveError::NoFile);
        }
        if !shared.turns.passed(shared.turns.retire()) {
            return Err(SaveError::ReaderActive);
        }
        // Dead records count too, because a load parses them.
        let has_packed = shards.iter().any(|shard| shard.owner.records.packed.has_had_records);
        let (format, dictionaries) = if has_packed {
            (Format::Packed, shared.dictionaries.save())
        } else {
            (Format::Current, Vec::new())
        };
        let save = |mut shard: Shard| shard.save(now);
        let shards = thread::scope(|scope| {
            let threads: Vec<_> =
                shards.into_iter().map(|shard| scope.spawn(move || save(shard))).collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("a panic ends the process"))
                .collect()
        });
        shared.arena.flush()?;
        let metadata = Metadata {
            format,
            dictionaries,
            identity: identity_of(&shared.arena.label()),
            arena_bytes: shared.arena.bytes(),
            slab_bytes: shared.slab_bytes,
            seed: Some(HashSeed::own()),
            lost: shared.node_stats().lost(),
            shards,
        };
        Ok(metadata.encode())
    }
}

/// Maps the file. `size` adjusts the number of bytes that the options ask for.
fn map(
    options: &EngineOptions,
    memory: &MemoryFile,
    size: impl Fn(u64) -> u64,
    empty: bool,
) -> Result<Arena, OpenError> {
    reserve(options, |bytes| {
        let bytes = size(bytes).next_multiple_of(u64::from(SLAB_BYTES_MAX)).min(ARENA_BYTES_MAX);
        Arena::of_file(memory.file.try_clone()?, bytes, empty, options.huge_pages)
    })
}
