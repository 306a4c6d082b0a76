//! The files of `-o ext_path`: ownership, space, and the handover from one process to the next.
//!
//! ```text
//! FILE        a label, then the segments; locked while a process uses it
//! FILE.meta   the index of all files, next to the first; exists only between a graceful stop
//!             and the next start
//! ```
//!
//! If the start cannot reserve room for `FILE.meta`, the first file ends with room for the index.
//!
//! Deletes and overwrites do not change the files. So the records are usable only with the index of
//! the stop that wrote them last, and a start invalidates that index before it serves.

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

use super::memory_file::LockedMemoryFile;
use super::restart::companion::Companion;
use super::restart::{Discard, StopTime, TierFiles};
use super::{ServeError, hash_seed};
use crate::config::Config;
use crate::files::{self, PRIVATE_MODE, PrivateFileError};
use crate::retry;
use saved::{IndexPlace, Label, OwnLabel, SavedIndex, StopHeader};

/// Size of the blocks that `st_blocks` counts.
const STAT_BLOCK_BYTES: u64 = 512;
/// Reads through the page cache need no alignment, but short copies gain nothing.
const BUFFERED_ALIGNMENT: u32 = 64;
/// The saved index has 12 bytes for a record, and 72 for a segment.
const SAVED_ENTRY_BYTES: u64 = 12;
const SHARD_INDEX_BYTES: u64 = 16 << 10;
/// The bytes of a record on flash without its value: seal, header and a short key.
const RECORD_BYTES_MIN: u64 = 40;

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
    /// The disk has not completed the last writes.
    #[error("its disk is not responding, so some of its records were not saved")]
    Unwritten,
    /// The index has no place.
    #[error("{0}, and the file is too small to hold its index itself")]
    NoIndex(io::Error),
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
    /// What the files have shown when they were locked.
    pub found: TierFiles,
    /// The most bytes that the index can need, and where it will be written.
    index: (u64, IndexPlace),
    /// The length of each file.
    file_bytes: Vec<u64>,
    workers: u16,
    item_bytes_max: u32,
}

impl FlashFiles {
    /// Opens and locks the files, and reserves their space. Changes none of their contents.
    ///
    /// Errors: another process or user has a file; it has a newer format; its file system is full.
    pub fn lock(
        config: &Config,
        memory: Option<&LockedMemoryFile>,
    ) -> Result<Option<Self>, ServeError> {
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
        let recovered = memory.and_then(|memory| {
            let stop = memory.found.stop.clone()?;
            let saved = SavedIndex::recovered(memory.flash_index()?, stop.clock.clone())?;
            (saved.header.identity == labels[0].own()?.identity).then_some((saved, stop))
        });
        let (recovered, stop) = recovered.unzip();
        let saved = recovered.map(Ok).or_else(|| saved::read(first, &files[0], labels[0]));
        let mut found = tier_files(&labels, saved.as_ref());
        found.stop = stop.or(found.stop);
        let fits = |saved: SavedIndex| {
            saved.check(&labels, &options.file_bytes)?;
            match Engine::saved_flash_layout(saved.index()) {
                Some((shards, _)) if shards == u32::from(config.workers) => Ok(saved),
                _ => Err("the number of workers has changed".to_owned()),
            }
        };
        let saved = saved.map(|saved| saved.and_then(fits));
        found.is_loadable = matches!(saved, Some(Ok(_)));
        Ok(Some(Self {
            saved,
            found,
            index: (index_bytes_max(config, &options), IndexPlace::Beside(None)),
            file_bytes: options.file_bytes.clone(),
            workers: config.workers,
            item_bytes_max: config.sessions.item_bytes_max,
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

    /// Whether this process replicates, or the one that has saved the index did.
    pub fn replicates(&self) -> bool {
        self.has_replication || matches!(&self.saved, Some(Ok(it)) if it.header.had_replication)
    }

    /// Gives up the saved records.
    pub fn discard(&mut self, reason: Discard) {
        if let Some(saved @ Ok(_)) = &mut self.saved {
            *saved = Err(reason.to_string());
        }
    }

    /// Whether `path` is the first file.
    pub fn begins_with(&self, path: &Path) -> bool {
        self.paths[0] == path
    }

    /// Adds the tier to a new engine, with the saved records unless they were discarded. Returns
    /// whether they were loaded.
    ///
    /// Errors: the files cannot be written.
    pub fn open(
        &mut self,
        (engine, shards): (&Engine, &mut [Shard]),
        clock: &Clock,
    ) -> Result<bool, ServeError> {
        let has_seed = |saved: SavedIndex| match saved.header.seed == HashSeed::own() {
            true => Ok(saved),
            false => Err("the hash seed has changed".to_owned()),
        };
        let saved = self.saved.take().map(|saved| saved.and_then(has_seed));
        let kept = saved.as_ref().and_then(|saved| saved.as_ref().ok());
        self.place_index(kept).map_err(|error| failed(&self.paths[0], error))?;
        self.options.read_alignment = BUFFERED_ALIGNMENT;
        for number in 0..self.files.len() {
            let begun = self.begin(number, clock.now().unix_millis);
            let alignment = begun.map_err(|it| failed(&self.paths[number], it.into()))?;
            self.options.read_alignment = self.options.read_alignment.max(alignment);
        }
        engine.add_flash(shards, &self.options).expect("the configuration was checked");
        let load = |saved: SavedIndex| {
            clock.resume(&saved.header.clock);
            engine.load_flash(shards, saved.index(), clock.now()).map_err(|why| why.to_string())
        };
        let (outcome, file) = (saved.map(|saved| saved.and_then(load)), self.paths[0].display());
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

    /// Deletes the index of the last stop, and reserves room for the next. Records that are `kept`
    /// keep their layout.
    fn place_index(&mut self, kept: Option<&SavedIndex>) -> Result<(), FlashFileError> {
        let (first, (bytes, place), options) = (&self.paths[0], &mut self.index, &mut self.options);
        if let Some(kept) = kept {
            options.segment_bytes = Engine::saved_flash_layout(kept.index()).map(|it| it.1);
            options.file_bytes.clone_from(&kept.header.file_bytes);
            if options.segment_bytes.is_some_and(|it| it <= self.item_bytes_max) {
                tracing::warn!("values near -I do not fit on flash until it starts empty");
            }
        }
        let reserve = || saved::remove(first).and_then(|()| IndexPlace::reserve(first, *bytes));
        if options.file_bytes[0] == self.file_bytes[0] {
            match (reserve(), kept) {
                (Ok(reserved), _) => *place = reserved,
                (Err(error), Some(_)) => {
                    tracing::warn!(%error, "no room for the flash index: a stop may not save it");
                }
                (Err(error), None) => {
                    let block = u64::from(FLASH_BLOCK_BYTES);
                    options.file_bytes[0] =
                        self.file_bytes[0].saturating_sub(*bytes) / block * block;
                    tracing::info!(%error, "the flash file holds its index itself");
                    let checked = options.check(self.workers, self.item_bytes_max);
                    if checked.is_err() || options.file_bytes[0] == 0 {
                        return Err(FlashFileError::NoIndex(error));
                    }
                }
            }
        }
        if options.file_bytes[0] < self.file_bytes[0] {
            *place = IndexPlace::Inside(options.file_bytes[0]);
        }
        Ok(())
    }

    /// Labels a file for this start. Returns the alignment that its reads need.
    fn begin(&self, number: usize, used_at: u64) -> io::Result<u32> {
        let (file, path) = (&self.files[number], self.paths[number].display());
        let index_at = match self.index.1 {
            IndexPlace::Inside(at) if number == 0 => Some(at),
            _ => None,
        };
        let (identity, file_bytes) = (self.identity, self.file_bytes[number]);
        let label = OwnLabel { identity, number: number as u32, file_bytes, used_at, index_at };
        file.set_permissions(Permissions::from_mode(PRIVATE_MODE))?;
        file.set_len(file_bytes)?;
        file.write_all_at(&label.encode(), 0)?;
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
        // The next process reserves its room under the same name.
        drop(self.index);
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
    pub fn save(
        &mut self,
        engine: &Engine,
        shards: &[Shard],
        clock: &[u8],
    ) -> Result<(), ServeError> {
        let header = self.header(clock);
        let first = &self.paths[0];
        let synced = self.paths.iter().zip(&*self.files).try_for_each(|(path, file)| {
            files::check_at(path, file).and_then(|()| file.sync_data())
        });
        let saved = synced.and_then(|()| {
            self.index
                .1
                .write((first, &self.files[0]), &header, |out| engine.save_flash(shards, out))
        });
        saved.map_err(|error| failed(first, FlashFileError::Save(error)))?;
        if shards.iter().any(Shard::is_writing_flash) {
            return Err(failed(first, FlashFileError::Unwritten));
        }
        tracing::info!(file = %first.display(), "saved the index of the records on flash");
        Ok(())
    }

    fn header(&self, clock: &[u8]) -> StopHeader {
        StopHeader {
            identity: self.identity,
            seed: HashSeed::own(),
            had_replication: self.has_replication,
            clock: clock.to_vec(),
            file_bytes: self.options.file_bytes.clone(),
        }
    }

    /// What the note in the memory file records about these files.
    pub fn for_note(&self) -> (PathBuf, Vec<u8>) {
        (self.paths[0].clone(), self.header(&[]).encode())
    }

    /// What the memory file of the stop at this time records about these files.
    pub fn companion(&self, engine: &Engine, stop: u64, is_complete: bool) -> Companion {
        let records = engine.flash_stats().unwrap_or_default().records;
        Companion { stop, path: self.paths[0].clone(), records, is_complete }
    }
}

/// A flash file that belongs to the records of a memory file, although the flags do not name it.
pub(super) struct FormerFlash {
    file: File,
    pub found: TierFiles,
}

impl FormerFlash {
    /// `None` if it is gone, or another process uses it.
    pub fn open(path: &Path) -> Option<Self> {
        let file = path.exists().then(|| files::open_private(path).ok())??;
        file.try_lock().ok()?;
        let label = Label::read(&file).ok()?;
        Some(Self { found: tier_files(&[label], saved::read(path, &file, label).as_ref()), file })
    }

    /// Keeps later starts from loading the records that were saved at `stop`.
    pub fn outdate(self, stop: Option<&StopTime>) {
        if self.found.stop.as_ref().is_some_and(|own| Some(own) == stop)
            && let Err(error) = saved::invalidate(&self.file)
        {
            tracing::warn!(%error, "cannot mark the former flash file as outdated: delete it");
        }
    }
}

fn tier_files(labels: &[Label], saved: Option<&Result<SavedIndex, String>>) -> TierFiles {
    let clock = saved.and_then(|it| it.as_ref().ok()).map(|it| it.header.clock.clone());
    TierFiles {
        stop: clock.and_then(|clock| Some(StopTime { at: Clock::saved_at(&clock)?, clock })),
        used_at: labels.iter().filter_map(|label| label.used_at()).max(),
        is_loadable: false,
    }
}

/// The size of the saved index if the files or the index's half of the memory are full.
fn index_bytes_max(config: &Config, options: &FlashOptions) -> u64 {
    let value_bytes: u64 = config.tuning.shown("ext_item_size").parse().expect("it was checked");
    let total: u64 = options.file_bytes.iter().sum();
    let entries = total / (value_bytes + RECORD_BYTES_MIN) * SAVED_ENTRY_BYTES;
    let segments = total / 8192 + u64::from(config.workers) * SHARD_INDEX_BYTES;
    entries.min(config.memory.bytes / 2) + segments
}

pub(super) fn failed(path: &Path, source: FlashFileError) -> ServeError {
    ServeError::FlashFile { path: path.display().to_string(), source }
}

/// The absolute path. memcached follows links, but one of another user could lead to any file of
/// this one.
pub(super) fn resolve(path: &Path) -> io::Result<PathBuf> {
    let is_trusted =
        |link: fs::Metadata| link.is_symlink() && [0, sys::user_id()].contains(&link.uid());
    match fs::symlink_metadata(path).is_ok_and(is_trusted) {
        true => fs::canonicalize(path),
        false => std::path::absolute(path),
    }
}

/// Checks the format, and the room for `bytes`. `place` is the file, or else its folder.
pub(super) fn check(place: &File, bytes: u64) -> Result<(), FlashFileError> {
    let status = place.metadata()?;
    status.is_file().then(|| Label::read(place)).transpose()?;
    let allocated = status.blocks() * STAT_BLOCK_BYTES;
    match sys::free_bytes(place.as_fd())?.map(|free| free + allocated) {
        Some(free) if free < bytes => Err(FlashFileError::Full { free, needed: bytes }),
        _ => Ok(()),
    }
}

fn lock_one(path: &Path, bytes: u64) -> Result<(PathBuf, File, Label), FlashFileError> {
    let path = resolve(path)?;
    files::check_unused(&path)?;
    let file = files::open_private(&path)?;
    // The first lock is that of Ringcache's files, and the second that of memcached's.
    files::lock(&file)?;
    let is_held = |error: &io::Error| error.kind() == io::ErrorKind::WouldBlock;
    retry::until_released(|| sys::lock_contents(file.as_fd(), true), is_held)
        .map_err(|error| if is_held(&error) { PrivateFileError::Locked } else { error.into() })?;
    let label = Label::read(&file)?;
    check(&file, bytes)?;
    if !sys::overwrite_in_place(&file) {
        tracing::warn!(
            file = %path.display(),
            "the file system copies on write, so flash can fill it: leave as much free as the file \
             has, or on btrfs delete the file and start again"
        );
    }
    match sys::reserve_space(&file, bytes) {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => {
            tracing::warn!(file = %path.display(), "cannot reserve the space of the flash file");
        }
        result => result?,
    }
    Ok((path, file, label))
}
