//! Finds the blocks of a backup that is in memory as a whole, so that they can be checked in
//! parallel, and so that damaged parts can be skipped.
//!
//! Salvage mode searches byte by byte for the next valid block head. Everything before it is lost.

use memchr::memmem;

use crate::blocks::{self, BlockSummary, Sequence};
use crate::format::{BLOCK_MAGIC, BackupHeader, BlockHead, BlockKind, Closing, HEAD_BYTES};
use crate::{Damage, FileFault};

/// Damaged regions that salvage mode describes individually; it counts all of them.
pub const BACKUP_LOSSES_SHOWN_MAX: usize = 16;

/// The position of a block and its decoded head.
#[derive(Clone, Copy, Debug)]
pub struct Block {
    /// Offset of the head in the file.
    pub at: usize,
    /// The decoded head.
    pub head: BlockHead,
}

impl Block {
    /// Returns the payload as stored in `file`, possibly compressed.
    pub fn payload<'f>(&self, file: &'f [u8]) -> &'f [u8] {
        &file[self.at + HEAD_BYTES..self.end()]
    }

    fn end(&self) -> usize {
        self.at + HEAD_BYTES + self.head.stored_bytes as usize
    }

    /// The block with this head, if `file` contains all of it.
    fn within(file: &[u8], at: usize, head: BlockHead) -> Result<Self, Damage> {
        Some(Self { at, head }).filter(|block| block.end() <= file.len()).ok_or(Damage::Short)
    }

    /// Returns the first complete block at or after `from`.
    fn search(file: &[u8], from: usize, sequence: &Sequence) -> Option<Self> {
        memmem::find_iter(file.get(from..)?, &BLOCK_MAGIC).find_map(|found| {
            let at = from + found;
            Self::within(file, at, sequence.any_head(&file[at..]).ok()?).ok()
        })
    }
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
    /// Notes damage that costs `bytes`, or returns it in strict mode.
    fn record(&mut self, mode: CheckMode, fault: FileFault, bytes: u64) -> Result<(), FileFault> {
        if mode == CheckMode::Strict {
            return Err(fault);
        }
        if self.shown.len() < BACKUP_LOSSES_SHOWN_MAX {
            self.shown.push(fault.to_string());
        }
        self.regions += 1;
        self.bytes += bytes;
        Ok(())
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

/// Decodes the header of `file`. In salvage mode it may be damaged if there is any block.
pub fn header(file: &[u8], mode: CheckMode) -> Result<Option<BackupHeader>, FileFault> {
    match BackupHeader::decode(file) {
        Ok((header, _)) => Ok(Some(header)),
        Err(FileFault::Damaged { .. } | FileFault::Foreign)
            if mode == CheckMode::Salvage
                && Block::search(file, 0, &Sequence::default()).is_some() =>
        {
            Ok(None)
        }
        Err(fault) => Err(fault),
    }
}

/// Returns the closing block, from which an incremental backup continues. Checks only the header
/// and the end of `file`.
pub fn closing(file: &[u8]) -> Result<Closing, FileFault> {
    let (header, _) = BackupHeader::decode(file)?;
    let shards = header.since.len();
    let at = file.len().saturating_sub(HEAD_BYTES + Closing::bytes(shards));
    Sequence::after(&header)
        .any_head(&file[at..])
        .ok()
        .filter(|head| head.kind == BlockKind::Closing)
        .and_then(|head| Block::within(file, at, head).ok())
        .and_then(|block| blocks::closing(&block.head, block.payload(file), shards).ok())
        .ok_or(Damage::Short.at(file.len() as u64))
}

/// The blocks of a file. Check each with [`BlockSummary::check`], then call [`Survey::conclude`].
pub struct Survey<'f> {
    /// The blocks of records, in file order.
    pub blocks: Vec<Block>,
    file: &'f [u8],
    mode: CheckMode,
    shards: usize,
    closing: Option<Block>,
    losses: Losses,
}

/// The contents of a file that has passed all checks.
pub struct Contents {
    /// The intact blocks of records, in file order.
    pub blocks: Vec<Block>,
    /// What their records add up to.
    pub summary: BlockSummary,
    /// The closing block. It can only be missing in salvage mode.
    pub closing: Option<Closing>,
    /// The parts that salvage mode skipped.
    pub losses: Losses,
}

impl<'f> Survey<'f> {
    /// Follows the block heads through `file`.
    ///
    /// Errors: the first damage, in strict mode.
    pub fn of(file: &'f [u8], mode: CheckMode) -> Result<Self, FileFault> {
        let mut losses = Losses::default();
        let (mut sequence, shards, mut at) = match BackupHeader::decode(file) {
            Ok((header, bytes)) => (Sequence::after(&header), header.since.len(), bytes),
            Err(_) => {
                losses.record(mode, Damage::Header.at(0), 0)?;
                let first = Block::search(file, 0, &Sequence::default());
                (Sequence::default(), 0, first.map_or(file.len(), |block| block.at))
            }
        };
        let (mut blocks, mut closing) = (Vec::new(), None);
        while closing.is_none() {
            let head = match mode {
                CheckMode::Strict => sequence.next_head(&file[at..]),
                CheckMode::Salvage => sequence.any_head(&file[at..]),
            };
            let block = match head.and_then(|head| Block::within(file, at, head)) {
                Ok(block) => block,
                Err(damage) if mode == CheckMode::Strict => return Err(damage.at(at as u64)),
                Err(damage) => {
                    let next = Block::search(file, at + 1, &sequence);
                    let to = next.map_or(file.len(), |block| block.at);
                    losses.record(mode, damage.at(at as u64), (to - at) as u64)?;
                    let Some(block) = next else { break };
                    block
                }
            };
            sequence.pass(&block.head);
            at = block.end();
            match block.head.kind {
                BlockKind::Records => blocks.push(block),
                BlockKind::Closing => closing = Some(block),
            }
        }
        if closing.is_some() && at != file.len() {
            losses.record(mode, Damage::Trailing.at(at as u64), (file.len() - at) as u64)?;
        }
        Ok(Self { blocks, file, mode, shards, closing, losses })
    }

    /// Compares the results of all blocks, in their order, with the closing block.
    ///
    /// Errors: the first damage, in strict mode.
    pub fn conclude(
        self,
        results: Vec<Result<BlockSummary, Damage>>,
    ) -> Result<Contents, FileFault> {
        let Self { file, mode, shards, mut losses, .. } = self;
        let (mut summary, mut intact) = (BlockSummary::default(), Vec::new());
        for (block, result) in self.blocks.into_iter().zip(results) {
            match result {
                Ok(checked) => {
                    summary.add(&checked);
                    intact.push(block);
                }
                Err(damage) => {
                    losses.record(
                        mode,
                        damage.at(block.at as u64),
                        block.head.stored_bytes.into(),
                    )?;
                }
            }
        }
        let closing = self.closing.and_then(|block| {
            Some((block.at, blocks::closing(&block.head, block.payload(file), shards).ok()?))
        });
        let fault = match &closing {
            None => Some(Damage::Short.at(file.len() as u64)),
            Some((at, stated)) => {
                (stated.totals != summary.totals).then(|| Damage::Sums.at(*at as u64))
            }
        };
        if let Some(fault) = fault.filter(|_| losses.regions == 0) {
            losses.record(mode, fault, 0)?;
        }
        Ok(Contents {
            blocks: intact,
            summary,
            closing: closing.map(|(_, closing)| closing),
            losses,
        })
    }
}
