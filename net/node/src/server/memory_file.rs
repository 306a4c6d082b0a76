//! The memory file of `-e` and its metadata: ownership, locking, and the handover from one process
//! to the next.
//!
//! ```text
//! FILE           the records, mapped into memory; locked while a process uses it
//! FILE.meta      replication state, claim and engine metadata; exists only between a graceful stop
//!                and the next start
//! FILE.meta.new  space for the next metadata, while a process runs
//! FILE.outdated  a process has served without these records, because the file was `exposed`
//! ```
//!
//! A start reads the metadata and deletes it durably before it touches the first record. After a
//! crash, the note in the file takes its place (`run_note`). Files of a newer or unknown format,
//! and those of another owner, prevent the start and are not changed.

pub(super) mod allocator;
pub(super) mod exposed;
mod formats;
mod loading;
pub(super) mod mount;
mod open;
mod owner;
mod reserve;
pub(super) mod run_note;
pub(super) mod saved_stop;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use ringcache_cluster::Claim;
use ringcache_engine::{
    Engine, EngineOptions, HashSeed, LoadOptions, LoadSummary, MemoryFile, Shard, UnsupportedFormat,
};
use ringcache_uring::sys;
use ringcache_worker::clock::Clock;
use ringcache_worker::identity::random_word;

use super::restart::companion::Companion;
use super::restart::{Discard, StopTime, TierFiles};
use super::{ServeError, hash_seed, saved_claim, saved_state};
use crate::cluster::WrongClaim;
use crate::files::{self, PrivateFileError, with_suffix};
use crate::limits::METADATA_BYTES_MIN;
pub(super) use open::{OpenMemoryFile, abandon};
use reserve::ReservedMetadata;
use run_note::RunNote;
use saved_stop::SavedStop;

/// The metadata has the name of the memory file, followed by this.
const METADATA_SUFFIX: &str = ".meta";
/// Size of the blocks that `st_blocks` counts.
const STAT_BLOCK_BYTES: u64 = 512;

/// Why a file cannot be used as the memory file.
#[derive(Debug, thiserror::Error)]
pub enum MemoryFileError {
    /// The file cannot be opened, or does not belong to this process.
    #[error(transparent)]
    Private(#[from] PrivateFileError),
    /// The file system has too little free space.
    #[error("only {free} bytes are free there, but -m needs {needed}")]
    Full {
        /// Bytes available, including those that the file occupies already.
        free: u64,
        /// Bytes needed for `-m`.
        needed: u64,
    },
    /// The file or its metadata has a newer or unknown format.
    #[error(
        "{reason}. Nothing was changed: start the release that wrote the file, or delete {file} \
         and {file}{METADATA_SUFFIX} to start with an empty cache",
        file = file.display()
    )]
    Format {
        /// The format that was found, and those that this release reads.
        reason: UnsupportedFormat,
        /// The memory file.
        file: PathBuf,
    },
    /// The saved records must not be loaded by this node.
    #[error(
        "{reason}. The file was not changed: to give up its records and start empty, delete \
         {file}{METADATA_SUFFIX} and {file}",
        file = file.display()
    )]
    Refused {
        /// Whose records they are, and how to use them.
        reason: String,
        /// The memory file.
        file: PathBuf,
    },
    /// The records were loaded and saved again, because the cluster does not accept them.
    #[error("{reason}. To start empty, delete {file}{METADATA_SUFFIX}", file = file.display())]
    Rejected {
        /// Why, and what helps.
        reason: WrongClaim,
        /// The memory file.
        file: PathBuf,
    },
    /// A system call failed.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// The state with which a node starts.
pub(super) struct InitialState {
    pub engine: Engine,
    pub shards: Vec<Shard>,
    /// The replication state that belongs to the loaded records; the default if there are none.
    pub replication_state: saved_state::SavedState,
    /// The records of an earlier process, if they were loaded.
    pub loaded: Option<LoadSummary>,
    /// Why they were not.
    pub discarded: Option<Discard>,
    /// The memory file of the records; `None` without `-e`.
    pub memory_file: Option<OpenMemoryFile>,
}

/// A locked memory file whose contents have not been changed yet.
pub(super) struct LockedMemoryFile {
    /// The path as given on the command line.
    path: PathBuf,
    metadata: PathBuf,
    file: File,
    /// The claim that a node of a cluster has saved with the records.
    pub claim: Option<Claim>,
    /// A node of a cluster loads no records without a claim.
    may_load: bool,
    /// What the file has shown when it was locked.
    pub found: TierFiles,
    /// The flash file of the same stop.
    pub companion: Option<Companion>,
    /// Why the saved records are not loaded.
    pub discards: Option<Discard>,
    pub note: RunNote,
    /// Whether the note has the metadata, because the last process has crashed.
    pub recovers: bool,
}

impl LockedMemoryFile {
    /// Opens and locks the file at `path`. `cluster_seed` is the hash seed of the node's cluster,
    /// if it has one.
    ///
    /// Errors: the path does not exist or is not a regular file; another process or user owns the
    /// file; it has a newer or unknown format; the file system has less than `needed` bytes free;
    /// its records belong to another kind of node.
    pub(super) fn lock(
        path: &Path,
        needed: u64,
        cluster_seed: Option<HashSeed>,
    ) -> Result<Self, ServeError> {
        let lock = || -> Result<Self, MemoryFileError> {
            // A daemon changes its working directory before it writes the metadata.
            let absolute = std::path::absolute(path)?;
            let file = open_locked(&absolute, needed)?;
            let metadata = with_suffix(&absolute, METADATA_SUFFIX);
            // The start reports unreadable metadata when it loads the records.
            let bytes = read_metadata(&metadata, file.metadata()?.len()).unwrap_or_default();
            let note = RunNote::read(&file).unwrap_or_default();
            if (1..4096).contains(&file.metadata()?.len()) {
                tracing::warn!(file = %path.display(), "it is truncated: the cache starts empty");
            }
            let name = path.display();
            let warn =
                |why: &_| tracing::warn!(file = %name, "its records are not recovered: {why}");
            let recovers = bytes.is_empty() && note.check(&file).inspect_err(warn) == Ok(true);
            let bytes = if recovers { note.stop.clone() } else { bytes };
            let saved = SavedStop::read(&bytes);
            let claim = owner::check(&saved, cluster_seed).map_err(|it| refusal(path, it))?;
            let may_load = claim.is_some() || cluster_seed.is_none();
            let stop = saved
                .time()
                .map(|stop| if recovers { StopTime { at: note.at, ..stop } } else { stop });
            let companion = match recovers {
                true => note.flash.clone().map(|(path, _)| Companion {
                    stop: note.at,
                    path,
                    records: 1,
                    is_complete: true,
                }),
                false => stop.as_ref().and_then(|stop| Companion::read(&absolute, stop.at)),
            };
            let used_at = files::changed_at(&file.metadata()?);
            let found = TierFiles { stop, used_at, is_loadable: may_load && !bytes.is_empty() };
            let discards = exposed::outdated_marker(&absolute).exists().then_some(Discard::Served);
            let path = path.to_owned();
            Ok(Self {
                path,
                metadata,
                file,
                claim,
                may_load,
                found,
                companion,
                discards,
                note,
                recovers,
            })
        };
        lock().map_err(|source| ServeError::MemoryFile { path: path.display().to_string(), source })
    }

    /// After a crash: the header and the rest of the flash index.
    pub(super) fn flash_index(&self) -> Option<(&[u8], Vec<u8>)> {
        let (_, header) = self.note.flash.as_ref().filter(|_| self.recovers)?;
        Some((
            header,
            Engine::flash_after_crash(&self.file, SavedStop::read(&self.note.stop).engine)?,
        ))
    }

    /// The error for records that the node's cluster does not accept.
    pub(super) fn refuse(&self, reason: impl ToString) -> ServeError {
        let path = self.path.display().to_string();
        ServeError::MemoryFile { path, source: refusal(&self.path, reason) }
    }

    /// Opens an engine on the file and loads the records of an earlier process if possible. This
    /// deletes the metadata, so no other start can load them afterwards.
    pub(super) fn open(
        self,
        options: &EngineOptions,
        (seed, flash_seed): (Option<HashSeed>, Option<HashSeed>),
        mut how: LoadOptions<'_>,
        clock: &Clock,
    ) -> Result<InitialState, ServeError> {
        let Self { path, metadata, file, claim, may_load, discards, note, recovers, .. } = self;
        let absolute = metadata.with_extension("");
        Companion::remove(&absolute);
        let take = || -> Result<_, MemoryFileError> {
            let saved = take_metadata(&metadata, &file)?;
            let saved = recovers.then_some(note.stop).or(saved);
            RunNote::begin(&file)?;
            files::remove(&exposed::outdated_marker(&absolute))?;
            Ok((saved, MemoryFile { file: file.try_clone()?.into(), identity: random_identity() }))
        };
        let failed = |source| ServeError::MemoryFile { path: path.display().to_string(), source };
        let (saved, memory) = take().map_err(failed)?;
        let discarded = discards.filter(|_| saved.is_some());
        if let Some(reason) = discarded {
            tracing::warn!(file = %path.display(), "its records are not loaded: {reason}");
        }
        let saved = saved.filter(|_| discards.is_none());
        let metadata = ReservedMetadata::new(metadata);
        let (replication_state, saved) = saved
            .as_deref()
            .map(SavedStop::read)
            .map(|saved| {
                clock.resume(saved.clock);
                (
                    saved.replication,
                    if may_load && saved.claim == claim {
                        saved.engine
                    } else {
                        saved_claim::TRUNCATED
                    },
                )
            })
            .unzip();
        hash_seed::set(seed.or_else(|| saved.and_then(Engine::seed_in)).or(flash_seed));
        if !mount::is_in_memory(&file) {
            // The kernel can reclaim the pages of a disk.
            how.bytes_max = u64::MAX;
        }
        let (engine, shards, loaded) = loading::load(&path, options, (memory, saved), how, clock)?;
        if recovers && loaded.is_some() {
            tracing::warn!(
                records = engine.node_stats().items,
                "recovered the records of a process that has crashed or was killed"
            );
        }
        let replication_state = replication_state.filter(|_| loaded.is_some()).unwrap_or_default();
        Ok(InitialState {
            engine,
            shards,
            replication_state,
            loaded,
            discarded,
            memory_file: Some(OpenMemoryFile {
                path: absolute,
                metadata,
                file,
                allocator: None,
                recoveries: if recovers && loaded.is_some() { note.recoveries + 1 } else { 0 },
            }),
        })
    }
}

fn refusal(file: &Path, reason: impl ToString) -> MemoryFileError {
    MemoryFileError::Refused { reason: reason.to_string(), file: file.to_owned() }
}

/// Opens or creates the file such that no other user has it open, except for a group that shares
/// its folder.
fn open_private(path: &Path) -> Result<File, MemoryFileError> {
    files::check_unused(path)?;
    let file = files::open_private(path)?;
    if !exposed::is_exposed(path, &file)? {
        return Ok(file);
    }
    files::lock(&file)?;
    formats::check(path, &file)?;
    if formats::has_saved_records(path, &file) {
        return Err(refusal(
            path,
            "other users can open it: if you trust them, run `chmod 600` on it",
        ));
    }
    // A process that has opened the file keeps its access even if the mode changes.
    tracing::warn!(
        file = %path.display(),
        "other users could open the memory file: replacing it with an empty one"
    );
    fs::remove_file(path)?;
    Ok(files::open_private(path)?)
}

fn open_locked(path: &Path, needed: u64) -> Result<File, MemoryFileError> {
    check_file_system(path)?;
    let file = open_private(path)?;
    files::lock(&file)?;
    formats::check(path, &file)?;
    check_room(path, &file, needed).map(|()| file)
}

/// Leaves it to later steps to report a folder that cannot be opened.
fn check_file_system(path: &Path) -> io::Result<()> {
    File::open(files::folder_of(path)?).map_or(Ok(()), |folder| sys::check_holes(&folder))
}

/// Checks that the file system of `place`, the file or its folder, has room for `needed` bytes.
/// Saved records are loaded in any case, because a full file system must not keep a node down.
fn check_room(path: &Path, place: &File, needed: u64) -> Result<(), MemoryFileError> {
    let left = reserve::blocks_left_at(&with_suffix(path, METADATA_SUFFIX));
    let allocated = (place.metadata()?.blocks() + left) * STAT_BLOCK_BYTES;
    match sys::free_bytes(place.as_fd())? {
        Some(free) if free + allocated < needed && !formats::has_saved_records(path, place) => {
            Err(MemoryFileError::Full { free: free + allocated, needed })
        }
        _ => Ok(()),
    }
}

/// The checks of [`LockedMemoryFile::lock`] that need no lock. `place` is the file at `path`, or
/// its folder if there is none.
pub(super) fn check(
    path: &Path,
    place: &File,
    needed: u64,
    cluster_seed: Option<HashSeed>,
) -> Result<(), MemoryFileError> {
    check_file_system(path)?;
    let status = place.metadata()?;
    if status.is_file() {
        formats::check(path, place)?;
        let note = RunNote::read(place).filter(|note| note.check(place) == Ok(true));
        let bytes = read_metadata(&with_suffix(path, METADATA_SUFFIX), status.len())
            .unwrap_or_else(|_| note.unwrap_or_default().stop);
        owner::check(&SavedStop::read(&bytes), cluster_seed).map_err(|it| refusal(path, it))?;
    }
    check_room(path, place, needed)
}

/// Reads the metadata and deletes it durably, even if it cannot be read.
fn take_metadata(path: &Path, file: &File) -> Result<Option<Vec<u8>>, MemoryFileError> {
    let read = read_metadata(path, file.metadata()?.len());
    let mut is_removed = false;
    for name in [path.to_owned(), with_suffix(path, files::NEW_SUFFIX)] {
        is_removed |= files::remove(&name)?;
    }
    if is_removed {
        files::sync_directory(path)?;
    }
    match read {
        Ok(metadata) => Ok(Some(metadata)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => {
            tracing::warn!(metadata = %path.display(), %error, "cannot read the metadata");
            Ok(None)
        }
    }
}

/// Opens the metadata without waiting for a pipe or following a link.
fn open_metadata(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOFOLLOW).open(path)
}

/// Reads the metadata of a memory file with `memory_bytes` bytes.
fn read_metadata(path: &Path, memory_bytes: u64) -> io::Result<Vec<u8>> {
    let file = open_metadata(path)?;
    let metadata = file.metadata()?;
    let bytes_max = METADATA_BYTES_MIN.max(memory_bytes / 64);
    if !metadata.is_file() || metadata.len() > bytes_max {
        return Err(io::Error::other("not a regular file, or too large for this memory file"));
    }
    if metadata.uid() != sys::user_id() {
        return Err(io::Error::other("it belongs to another user"));
    }
    let mut metadata = Vec::with_capacity(metadata.len() as usize);
    file.take(bytes_max).read_to_end(&mut metadata)?;
    Ok(metadata)
}

/// Returns 16 random bytes that identify this start.
fn random_identity() -> [u8; 16] {
    let mut identity = [0; 16];
    identity[..8].copy_from_slice(&random_word().to_le_bytes());
    identity[8..].copy_from_slice(&random_word().to_le_bytes());
    identity
}
