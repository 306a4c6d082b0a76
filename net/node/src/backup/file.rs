//! Reads backups. A file must pass a complete check before any record is restored.
//!
//! The check first follows the block heads through the file and then verifies all payloads in
//! parallel. In salvage mode it skips damaged parts: it searches byte by byte for the next valid
//! block head, and everything before that is lost.

use std::borrow::Cow;
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use memchr::memmem;
use memmap2::{Advice, Mmap};
use ringcache_engine::{Expiry, RecordError, RecordHead, RecordKind, Version};

use super::format::{
    BLOCK_MAGIC, BackupHeader, BackupTotals, BlockHead, BlockKind, Closing, HEAD_BYTES,
};
use super::{BackupError, Damage, FileFault};
use crate::limits::{BACKUP_CHECK_THREADS_MAX, BACKUP_LOSSES_SHOWN_MAX};

/// A memory-mapped backup file with its header. If another process truncates the file while it is
/// mapped, a read ends this process (SIGBUS).
pub struct Backup {
    path: PathBuf,
    map: Mmap,
    header: Option<BackupHeader>,
    body_at: usize,
}

/// The position of a block and its decoded head.
#[derive(Clone, Copy, Debug)]
pub struct Block {
    /// Offset of the head in the file.
    pub at: usize,
    /// The decoded head.
    pub head: BlockHead,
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

/// The damage that salvage mode skipped.
#[derive(Clone, Debug, Default)]
pub struct Losses {
    /// Descriptions of the first [`BACKUP_LOSSES_SHOWN_MAX`] damaged parts.
    pub shown: Vec<String>,
    /// Number of damaged parts.
    pub regions: u64,
    /// Known number of lost bytes.
    pub bytes: u64,
}

impl Losses {
    fn record(&mut self, fault: &FileFault, bytes: u64) {
        if self.shown.len() < BACKUP_LOSSES_SHOWN_MAX {
            self.shown.push(fault.to_string());
        }
        self.regions += 1;
        self.bytes += bytes;
    }
}

/// How to handle damaged files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckMode {
    /// Refuse the file.
    Strict,
    /// Skip the damaged parts.
    Salvage,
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
        let path = path.to_owned();
        match BackupHeader::decode(&map) {
            Ok((header, body_at)) => Ok(Self { path, map, header: Some(header), body_at }),
            Err(FileFault::Damaged { .. } | FileFault::Foreign)
                if mode == CheckMode::Salvage && next_block(&map, 0, None).is_some() =>
            {
                Ok(Self { path, map, header: None, body_at: 0 })
            }
            Err(fault) => Err(fault),
        }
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
        let at = block.at + HEAD_BYTES;
        &self.map[at..at + block.head.stored_bytes as usize]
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
        let header = self
            .header
            .as_ref()
            .ok_or(Damage::Header.at(0))
            .map_err(BackupError::at(&self.path))?;
        let shards = header.since.len();
        let bytes = HEAD_BYTES + 32 + shards * 8;
        let at = self.map.len().saturating_sub(bytes);
        let block = BlockHead::decode(&self.map[at..])
            .filter(|head| head.kind == BlockKind::Closing && head.identity == header.identity)
            .filter(|head| head.stored_bytes as usize == bytes - HEAD_BYTES)
            .map(|head| Block { at, head })
            .filter(|block| self.verify(block).is_ok());
        let closing = block.and_then(|block| Closing::decode(self.payload(&block), shards));
        closing.ok_or(Damage::Short.at(self.bytes())).map_err(BackupError::at(&self.path))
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
        let path = self.path.clone();
        let at = BackupError::at(&path);
        let mut losses = Losses::default();
        let (blocks, closing) = self.find_blocks(mode, &mut losses).map_err(&at)?;
        let shards = self.header.as_ref().map_or(0, |header| header.since.len());
        let backup = Arc::new(self);
        let (results, is_complete) = check_payloads(&backup, &blocks, mode, on_progress);
        if !is_complete {
            return Err(BackupError::Cancelled);
        }
        let (mut totals, mut newest) = (BackupTotals::default(), Version::ZERO);
        let (mut intact, mut flush) = (Vec::with_capacity(blocks.len()), LastFlush::default());
        for (block, result) in blocks.into_iter().zip(results) {
            match result {
                Ok(summary) => {
                    totals.add(&summary.totals);
                    (flush, newest) = (flush.max(summary.flush), newest.max(summary.newest));
                    intact.push(block);
                }
                Err(fault) if mode == CheckMode::Strict => return Err(at(fault)),
                Err(fault) => losses.record(&fault, u64::from(block.head.stored_bytes)),
            }
        }
        let closing = closing.filter(|block| backup.verify(block).is_ok()).and_then(|block| {
            Closing::decode(backup.payload(&block), shards).map(|closing| (block, closing))
        });
        let closing_fault = match &closing {
            None => Some(Damage::Short.at(backup.bytes())),
            Some((block, closing)) if closing.totals != totals => {
                Some(Damage::Sums.at(block.at as u64))
            }
            Some(_) => None,
        };
        match closing_fault {
            Some(fault) if mode == CheckMode::Strict => return Err(at(fault)),
            Some(fault) if losses.regions == 0 => losses.record(&fault, 0),
            _ => {}
        }
        let (closing, flush) = (closing.map(|(_, closing)| closing), flush.pending());
        Ok(CheckedBackup { backup, blocks: intact, totals, newest, closing, flush, losses })
    }

    /// Follows the block heads through the file. Returns the blocks of records and the closing
    /// block.
    fn find_blocks(
        &self,
        mode: CheckMode,
        losses: &mut Losses,
    ) -> Result<(Vec<Block>, Option<Block>), FileFault> {
        if self.header.is_none() {
            losses.record(&Damage::Header.at(0), 0);
        }
        let mut identity = self.header.as_ref().map(|header| header.identity);
        let (mut blocks, mut closing, mut at, mut expected) = (Vec::new(), None, self.body_at, 0);
        while closing.is_none() {
            let block = match self.block_at(at, identity) {
                Ok(block) if mode == CheckMode::Salvage || block.head.number == expected => block,
                Ok(block) => {
                    return Err(Damage::Number { found: block.head.number, expected }.at(at as u64));
                }
                Err(damage) if mode == CheckMode::Strict => return Err(damage.at(at as u64)),
                Err(damage) => {
                    let next = next_block(&self.map, at + 1, identity);
                    let to = next.as_ref().map_or(self.map.len(), |block| block.at);
                    if self.header.is_some() || at > 0 {
                        losses.record(&damage.at(at as u64), (to - at) as u64);
                    }
                    let Some(block) = next else { break };
                    block
                }
            };
            identity = Some(block.head.identity);
            expected = block.head.number.wrapping_add(1);
            at = block.at + HEAD_BYTES + block.head.stored_bytes as usize;
            match block.head.kind {
                BlockKind::Records => blocks.push(block),
                BlockKind::Closing => closing = Some(block),
            }
        }
        if closing.is_some() && at != self.map.len() {
            let fault = Damage::Trailing.at(at as u64);
            if mode == CheckMode::Strict {
                return Err(fault);
            }
            losses.record(&fault, (self.map.len() - at) as u64);
        }
        Ok((blocks, closing))
    }

    fn block_at(&self, at: usize, identity: Option<u64>) -> Result<Block, Damage> {
        if at + HEAD_BYTES > self.map.len() {
            return Err(Damage::Short);
        }
        whole_block(&self.map, at, identity)
    }
}

/// Returns the block whose head is at `at` if the file contains all of it.
fn whole_block(file: &[u8], at: usize, identity: Option<u64>) -> Result<Block, Damage> {
    let head = BlockHead::decode(&file[at..])
        .filter(|head| identity.is_none_or(|identity| head.identity == identity))
        .ok_or(Damage::Head)?;
    let end = at + HEAD_BYTES + head.stored_bytes as usize;
    if end > file.len() { Err(Damage::Short) } else { Ok(Block { at, head }) }
}

/// Returns the first complete block at or after `from`.
fn next_block(file: &[u8], from: usize, identity: Option<u64>) -> Option<Block> {
    let rest = file.get(from..)?;
    memmem::find_iter(rest, &BLOCK_MAGIC)
        .find_map(|found| whole_block(file, from + found, identity).ok())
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
        let result = check_block(backup, block);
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

type BlockResult = Result<BlockSummary, FileFault>;

/// What the records of an intact block add up to.
#[derive(Default)]
struct BlockSummary {
    totals: BackupTotals,
    flush: LastFlush,
    newest: Version,
}

/// The version and expiry of the last flush in a backup. The expiry is [`Expiry::NEVER`] if the
/// flush was executed.
#[derive(Clone, Copy)]
struct LastFlush(Version, Expiry);

impl Default for LastFlush {
    fn default() -> Self {
        Self(Version::ZERO, Expiry::NEVER)
    }
}

impl LastFlush {
    fn max(self, other: Self) -> Self {
        if other.0 > self.0 { other } else { self }
    }

    fn pending(self) -> Option<Expiry> {
        Some(self.1).filter(|expiry| *expiry != Expiry::NEVER)
    }
}

/// Checks a block down to each record: checksum, lengths, count and versions.
fn check_block(backup: &Backup, block: &Block) -> BlockResult {
    let at = block.at as u64;
    backup.verify(block)?;
    let records = backup.records(block)?;
    let mut rest = &*records;
    let (mut totals, mut flush) = (BackupTotals::default(), LastFlush::default());
    let mut newest = Version::ZERO;
    while !rest.is_empty() {
        let refused = |error| Damage::Record(error).at(at);
        let head = RecordHead::read(rest).map_err(refused)?;
        if !head.version.is_possible() {
            return Err(refused(RecordError::Version(head.version.0)));
        }
        if head.kind == RecordKind::Flush {
            flush = flush.max(LastFlush(head.version, head.expiry));
        }
        totals.count_head(&head);
        newest = newest.max(head.version);
        rest = &rest[head.total..];
    }
    if totals.records != u64::from(block.head.records) {
        return Err(
            Damage::Count { found: totals.records as u32, stated: block.head.records }.at(at)
        );
    }
    Ok(BlockSummary { totals, flush, newest })
}
