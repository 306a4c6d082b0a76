//! Maps backups into memory and checks them on several threads. A file must pass a complete check
//! before any record is restored.

use std::borrow::Cow;
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use memmap2::{Advice, Mmap};
use ringcache_backup::BlockSummary;
use ringcache_backup::survey::{self, Contents, Survey};
pub use ringcache_backup::survey::{Block, CheckMode, Losses};
use ringcache_engine::{Expiry, RecordHead, Version};

use super::format::{BackupHeader, BackupTotals, Closing};
use super::{BackupError, Damage, FileFault};
use crate::limits::BACKUP_CHECK_THREADS_MAX;

/// A memory-mapped backup file with its header. If another process truncates the file while it is
/// mapped, a read ends this process (SIGBUS).
pub struct Backup {
    path: PathBuf,
    map: Mmap,
    header: Option<BackupHeader>,
}

/// A backup that was checked: all blocks listed here can be restored.
pub struct CheckedBackup {
    /// The backup file.
    pub backup: Arc<Backup>,
    /// The blocks of records, in file order.
    pub blocks: Vec<Block>,
    /// Totals over all records in `blocks`.
    pub totals: BackupTotals,
    /// The highest version in `blocks`.
    pub newest: Version,
    /// The closing block. It can only be missing in salvage mode.
    pub closing: Option<Closing>,
    /// The Unix time of the delayed flush that was pending at the end of an incremental backup.
    pub flush: Option<Expiry>,
    /// The parts that salvage mode skipped.
    pub losses: Losses,
}

impl Backup {
    /// Opens and maps the file at `path`.
    ///
    /// Errors: the file does not exist, is not a backup or has a newer format; its header is
    /// damaged, unless `mode` is [`CheckMode::Salvage`].
    pub fn open(path: &Path, mode: CheckMode) -> Result<Self, BackupError> {
        Self::map(path, mode).map_err(BackupError::at(path))
    }

    fn map(path: &Path, mode: CheckMode) -> Result<Self, FileFault> {
        // Without O_NONBLOCK, opening a pipe would wait for its other end.
        let file = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
        if !file.metadata()?.is_file() || file.metadata()?.len() == 0 {
            return Err(FileFault::Foreign);
        }
        let map = ringcache_uring::sys::map_file(&file)?;
        // Only a hint for readahead, so errors do not matter.
        let _ = map.advise(Advice::Sequential);
        Ok(Self { path: path.to_owned(), header: survey::header(&map, mode)?, map })
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the header. It can only be missing in salvage mode.
    pub fn header(&self) -> Option<&BackupHeader> {
        self.header.as_ref()
    }

    /// Returns the size of the file in bytes.
    pub fn bytes(&self) -> u64 {
        self.map.len() as u64
    }

    /// Returns the payload of a block as stored, possibly compressed.
    pub fn payload(&self, block: &Block) -> &[u8] {
        block.payload(&self.map)
    }

    /// Checks the payload of a block against its checksum.
    ///
    /// Errors: a checksum mismatch.
    pub fn verify(&self, block: &Block) -> Result<(), FileFault> {
        block.head.verify(self.payload(block)).map_err(|damage| damage.at(block.at as u64))
    }

    /// Returns the records of a block, decompressed if necessary.
    ///
    /// Errors: the payload cannot be decompressed.
    pub fn records(&self, block: &Block) -> Result<Cow<'_, [u8]>, FileFault> {
        block.head.unpack(self.payload(block)).map_err(|damage| damage.at(block.at as u64))
    }

    /// Returns the closing block, from which an incremental backup continues. Checks only the end
    /// of the file.
    ///
    /// Errors: the end of the file is damaged.
    pub fn closing(&self) -> Result<Closing, BackupError> {
        survey::closing(&self.map).map_err(BackupError::at(&self.path))
    }

    /// Checks the whole file. Calls `on_progress` repeatedly with the number of bytes checked; if
    /// it returns `false`, the check is cancelled.
    ///
    /// Errors: the first damage found, unless `mode` is [`CheckMode::Salvage`]; the check was
    /// cancelled.
    pub fn check(
        self,
        mode: CheckMode,
        on_progress: impl FnMut(u64) -> bool,
    ) -> Result<CheckedBackup, BackupError> {
        let survey = Survey::of(&self.map, mode).map_err(BackupError::at(&self.path))?;
        let (results, is_complete) = check_payloads(&self, &survey.blocks, mode, on_progress);
        if !is_complete {
            return Err(BackupError::Cancelled);
        }
        let Contents { blocks, summary, closing, losses } =
            survey.conclude(results).map_err(BackupError::at(&self.path))?;
        let (totals, newest, flush) = (summary.totals, summary.newest, summary.pending_flush());
        Ok(CheckedBackup { backup: Arc::new(self), blocks, totals, newest, closing, flush, losses })
    }
}

/// Checks all payloads on several threads. Returns false if `on_progress` cancelled the check.
fn check_payloads(
    backup: &Backup,
    blocks: &[Block],
    mode: CheckMode,
    mut on_progress: impl FnMut(u64) -> bool,
) -> (Vec<BlockResult>, bool) {
    let threads =
        thread::available_parallelism().map_or(1, usize::from).clamp(1, BACKUP_CHECK_THREADS_MAX);
    let (next, checked) = (AtomicUsize::new(0), AtomicU64::new(0));
    let results: Vec<Mutex<BlockResult>> =
        blocks.iter().map(|_| Mutex::new(Ok(Default::default()))).collect();
    let check_next = || {
        let number = next.fetch_add(1, Ordering::Relaxed);
        let Some(block) = blocks.get(number) else { return false };
        // The checksum of each record is verified when it is installed.
        let result = BlockSummary::check(&block.head, backup.payload(block), |bytes| {
            RecordHead::read(bytes)
        })
        .map(|(summary, _)| summary);
        checked.fetch_add(u64::from(block.head.stored_bytes), Ordering::Relaxed);
        if result.is_err() && mode == CheckMode::Strict {
            // Only the first damage is reported, so the remaining blocks are skipped.
            next.fetch_max(blocks.len(), Ordering::Relaxed);
        }
        *results[number].lock().expect("a check never panics") = result;
        true
    };
    let is_complete = thread::scope(|scope| {
        for number in 1..threads {
            let thread = thread::Builder::new().name(format!("check-{number}"));
            // Without this thread the check is only slower.
            let _ = thread.spawn_scoped(scope, || while check_next() {});
        }
        while check_next() {
            if !on_progress(checked.load(Ordering::Relaxed)) {
                next.fetch_max(blocks.len(), Ordering::Relaxed);
                return false;
            }
        }
        true
    });
    let results =
        results.into_iter().map(|result| result.into_inner().expect("a check never panics"));
    (results.collect(), is_complete)
}

type BlockResult = Result<BlockSummary, Damage>;
