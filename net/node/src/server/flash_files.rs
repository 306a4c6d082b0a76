//! The files of `-o ext_path`: ownership, space, and the handover from one process to the next.
//!
//! ```text
//! FILE        a label, then the segments; locked while a process uses it
//! FILE.meta   the index of all files, next to the first; exists only between a graceful stop
//!             and the next start
//! ```
//!
//! Deletes and overwrites do not change the files. So the records are usable only with the index of
//! the stop that wrote them last, and a start deletes that index before it serves.

mod saved;

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ringcache_engine::{Engine, FLASH_BLOCK_BYTES, FlashOptions, HashSeed, Shard};
use ringcache_uring::sys;
use ringcache_worker::clock::Clock;

use super::{ServeError, hash_seed};
use crate::config::Config;
use crate::files::{self, PRIVATE_MODE, PrivateFileError};
use crate::retry;
use saved::{Label, SavedIndex, StopHeader};

/// Size of the blocks that `st_blocks` counts.
const STAT_BLOCK_BYTES: u64 = 512;
/// Reads through the page cache need no alignment, but short copies gain nothing.
const BUFFERED_ALIGNMENT: u32 = 64;

/// Why a file cannot be used for the flash tier.
#[derive(Debug, thiserror::Error)]
pub enum FlashFileError {
    /// The file cannot be opened, or does not belong to this process.
    #[error(transparent)]
    Private(#[from] PrivateFileError),
    /// The file system has too little free space.
    #[error("only {free} bytes are free there, but the file needs {needed}")]
    Full {
        /// Bytes available, including those that the file occupies already.
        free: u64,
        /// Its length.
        needed: u64,
    },
    /// A later release has written the file.
    #[error(
        "it has format {0}, which this release cannot read. Nothing was changed: start the release \
         that wrote the file, or delete it to start with an empty cache"
    )]
    Format(u32),
    /// The file is a backup, a memory file or the like.
    #[error("it is another file of Ringcache, such as a backup or the file of -e")]
    OtherPurpose,
    /// The index could not be written.
    #[error("its records were not saved, so the next start is empty: {0}")]
    Save(io::Error),
    /// A system call failed.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// The locked files. Call [`FlashFiles::open`] once, before the workers start.
pub(super) struct FlashFiles {
    pub files: Arc<[File]>,
    /// Absolute, because a daemon changes its working directory.
    paths: Vec<PathBuf>,
    options: FlashOptions,
    is_buffered: bool,
    has_replication: bool,
    /// The identity in the labels of this start.
    identity: u128,
    /// The index of the last stop, or why it cannot be used. `None` if there is nothing to report.
    saved: Option<Result<SavedIndex, String>>,
}

impl FlashFiles {
    /// Opens and locks the files, and reserves their space. Changes none of their contents.
    ///
    /// Errors: another process or user has a file; it has a newer format; its file system is full.
    pub fn lock(config: &Config) -> Result<Option<Self>, ServeError> {
        let (mut paths, mut files, mut labels) = (Vec::new(), Vec::new(), Vec::new());
        for (path, bytes) in &config.flash.files {
            let (absolute, file, label) = lock_one(path, *bytes).map_err(|it| failed(path, it))?;
            paths.push(absolute);
            files.push(file);
            labels.push(label);
        }
        let Some(first) = paths.first() else { return Ok(None) };
        let identity = u128::from_le_bytes(hash_seed::random());
        let options = config.flash_options(identity as u64);
        Ok(Some(Self {
            saved: saved::read(first, &labels, &options.file_bytes),
            files: files.into(),
            is_buffered: config.flash.is_buffered,
            has_replication: config.replication.port.is_some()
                || !config.replication.links.sources().is_empty(),
            paths,
            options,
            identity,
        }))
    }

    /// The hash seed with which the saved records can be used.
    pub fn seed(&self) -> Option<HashSeed> {
        Some(self.saved.as_ref()?.as_ref().ok()?.header.seed)
    }

    /// Adds the tier to a new engine, with the saved records if that is safe. Returns whether they
    /// were loaded. `memory` is `None` without `-e`, and otherwise has the saved clock of the stop
    /// whose memory was loaded.
    ///
    /// Errors: the files cannot be written.
    pub fn open(
        &mut self,
        (engine, shards): (&Engine, &mut [Shard]),
        memory: Option<Option<&[u8]>>,
        clock: &Clock,
    ) -> Result<bool, ServeError> {
        let (saved, first) = (self.saved.take(), &self.paths[0]);
        saved::remove(first).map_err(|error| failed(first, error.into()))?;
        self.options.read_alignment = BUFFERED_ALIGNMENT;
        for number in 0..self.files.len() {
            let alignment =
                self.begin(number).map_err(|it| failed(&self.paths[number], it.into()))?;
            self.options.read_alignment = self.options.read_alignment.max(alignment);
        }
        engine.add_flash(shards, &self.options).expect("the configuration was checked");
        let load = |saved: SavedIndex| {
            self.check_stop(&saved.header, memory)?;
            if memory.is_none() {
                clock.resume(&saved.header.clock);
            }
            engine.load_flash(shards, saved.index(), clock.now()).map_err(|why| why.to_string())
        };
        let (outcome, file) = (saved.map(|saved| saved.and_then(load)), first.display());
        match &outcome {
            None => tracing::info!(%file, "no saved records on flash"),
            Some(Err(reason)) => tracing::warn!(%file, "the flash tier starts empty: {reason}"),
            Some(Ok(())) => {
                let records = engine.flash_stats().unwrap_or_default().records;
                tracing::info!(%file, records, "kept the records on flash of an earlier process");
            }
        }
        Ok(outcome == Some(Ok(())))
    }

    /// Refuses the saved records if there is a sign of writes since their stop.
    fn check_stop(&self, stop: &StopHeader, memory: Option<Option<&[u8]>>) -> Result<(), &str> {
        match memory {
            Some(clock) if clock != Some(&stop.clock) => {
                Err("the memory file of the same stop was not loaded")
            }
            None if self.has_replication || stop.had_replication => {
                Err("a node that replicates keeps its records only with -e")
            }
            _ if stop.seed != HashSeed::own() => Err("the hash seed has changed"),
            _ => Ok(()),
        }
    }

    /// Labels a file for this start. Returns the alignment that its reads need.
    fn begin(&self, number: usize) -> io::Result<u32> {
        let (file, path) = (&self.files[number], self.paths[number].display());
        file.set_permissions(Permissions::from_mode(PRIVATE_MODE))?;
        file.set_len(self.options.file_bytes[number])?;
        file.write_all_at(&saved::label(self.identity, number), 0)?;
        file.sync_data()?;
        let direct =
            (!self.is_buffered).then(|| sys::use_direct_io(file.as_fd(), FLASH_BLOCK_BYTES));
        if let Some(Err(error)) = &direct {
            tracing::warn!(file = %path, "flash uses the page cache, without direct I/O: {error}");
        }
        let buffered = || sys::use_page_cache(file.as_fd()).map(|()| BUFFERED_ALIGNMENT);
        direct.and_then(Result::ok).map_or_else(buffered, Ok)
    }

    /// Lets the next process open the files before this one has released all of its memory. No I/O
    /// may be in flight.
    pub fn unlock(self) {
        for file in &*self.files {
            // A lock that stays ends with this process.
            _ = file.unlock().and_then(|()| sys::lock_contents(file.as_fd(), false));
        }
    }

    /// Whether the next start can use the records without a memory file.
    pub fn stands_alone(&self) -> bool {
        !self.has_replication
    }

    /// Saves the index for the next start, after the workers have ended. `clock` is the result of
    /// [`Clock::save`] that the memory file gets too.
    pub fn save(&self, engine: &Engine, shards: &[Shard], clock: &[u8]) -> Result<(), ServeError> {
        let header = StopHeader {
            identity: self.identity,
            seed: HashSeed::own(),
            had_replication: self.has_replication,
            clock: clock.to_vec(),
            file_bytes: self.options.file_bytes.clone(),
        };
        let first = &self.paths[0];
        let synced = self.files.iter().try_for_each(File::sync_data);
        let saved = synced
            .and_then(|()| saved::write(first, &header, |out| engine.save_flash(shards, out)));
        saved.map_err(|error| failed(first, FlashFileError::Save(error)))?;
        tracing::info!(file = %first.display(), "saved the index of the records on flash");
        Ok(())
    }
}

fn failed(path: &Path, source: FlashFileError) -> ServeError {
    ServeError::FlashFile { path: path.display().to_string(), source }
}

fn lock_one(path: &Path, bytes: u64) -> Result<(PathBuf, File, Label), FlashFileError> {
    // memcached follows links. One of another user could lead to any file of this one.
    let is_trusted =
        |link: fs::Metadata| link.is_symlink() && [0, sys::user_id()].contains(&link.uid());
    let path = match fs::symlink_metadata(path).is_ok_and(is_trusted) {
        true => fs::canonicalize(path)?,
        false => std::path::absolute(path)?,
    };
    let file = files::open_private(&path)?;
    // The first lock is that of Ringcache's files, and the second that of memcached's.
    files::lock(&file)?;
    let is_held = |error: &io::Error| error.kind() == io::ErrorKind::WouldBlock;
    retry::until_released(|| sys::lock_contents(file.as_fd(), true), is_held)
        .map_err(|error| if is_held(&error) { PrivateFileError::Locked } else { error.into() })?;
    let label = Label::read(&file)?;
    let allocated = file.metadata()?.blocks() * STAT_BLOCK_BYTES;
    if let Some(free) = sys::free_bytes(file.as_fd())?.filter(|free| free + allocated < bytes) {
        return Err(FlashFileError::Full { free: free + allocated, needed: bytes });
    }
    match sys::reserve_space(file.as_fd(), bytes) {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => {
            tracing::warn!(file = %path.display(), "cannot reserve the space of the flash file");
        }
        result => result?,
    }
    Ok((path, file, label))
}
