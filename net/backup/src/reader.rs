//! Reads a backup from start to end, with one block in memory.

use std::borrow::Cow;
use std::io::Read;
use std::iter;
use std::ops::Range;

use ringcache_engine::{RecordContent, RecordError, RecordHead};

use crate::blocks::{self, BlockSummary, Sequence};
use crate::format::{BACKUP_LZ4_BYTES_MAX, BackupHeader, BackupTotals, BlockKind, HEAD_BYTES};
use crate::{Damage, FileFault};

/// The buffer of a decoder shrinks to this size after a large record.
const KEPT_INPUT_BYTES: usize = 4 << 20;

/// Decodes and checks a backup whose bytes arrive in chunks of any size.
///
/// After each [`push`](Self::push), call [`next_block`](Self::next_block) until it returns `None`.
/// The file is intact only if [`finish`](Self::finish) succeeds.
pub struct BackupDecoder {
    input: Vec<u8>,
    /// Bytes at the start of `input` that are decoded.
    consumed: usize,
    /// The file offset of the first byte that is not decoded.
    offset: u64,
    /// Bytes that `input` lacks for the next step.
    missing: usize,
    block_bytes_max: usize,
    header: Option<BackupHeader>,
    sequence: Sequence,
    totals: BackupTotals,
    is_closed: bool,
    /// The records of the last compressed block.
    unpacked: Vec<u8>,
}

/// The records of a block that was checked.
enum Decoded {
    InInput(Range<usize>),
    Unpacked(Vec<u8>),
}

/// Reads and checks a backup from a stream.
pub struct BackupReader<R> {
    input: R,
    decoder: BackupDecoder,
}

impl BackupDecoder {
    /// Refuses blocks that are larger than both `block_bytes_max` and 8 MiB. Only a single large
    /// record makes such a block.
    pub fn new(block_bytes_max: usize) -> Self {
        Self {
            input: Vec::new(),
            consumed: 0,
            offset: 0,
            missing: 0,
            block_bytes_max: block_bytes_max.max(BACKUP_LZ4_BYTES_MAX as usize),
            header: None,
            sequence: Sequence::default(),
            totals: BackupTotals::default(),
            is_closed: false,
            unpacked: Vec::new(),
        }
    }

    /// Appends the next bytes of the file.
    pub fn push(&mut self, bytes: &[u8]) {
        let has_consumed = self.consumed > 0;
        let input = self.compacted();
        if has_consumed {
            input.shrink_to(KEPT_INPUT_BYTES);
        }
        input.extend_from_slice(bytes);
    }

    /// The header, once [`next_block`](Self::next_block) has seen all of it.
    pub fn header(&self) -> Option<&BackupHeader> {
        self.header.as_ref()
    }

    /// Returns the decompressed [`records`] of the next block, or `None` if the bytes so far
    /// contain no further one.
    pub fn next_block(&mut self) -> Result<Option<&[u8]>, FileFault> {
        self.unpacked = Vec::new();
        Ok(self.decode()?.map(|decoded| self.records_of(decoded)))
    }

    /// Checks that the file has ended with its closing block, and returns its totals.
    pub fn finish(&self) -> Result<BackupTotals, FileFault> {
        if self.header.is_none() {
            BackupHeader::decode(&self.input)?;
        }
        let end = self.offset + self.pending().len() as u64;
        if self.is_closed { Ok(self.totals) } else { Err(Damage::Short.at(end)) }
    }

    fn pending(&self) -> &[u8] {
        &self.input[self.consumed..]
    }

    fn compacted(&mut self) -> &mut Vec<u8> {
        self.input.drain(..std::mem::take(&mut self.consumed));
        &mut self.input
    }

    fn consume(&mut self, bytes: usize) {
        self.consumed += bytes;
        self.offset += bytes as u64;
    }

    /// Whether `bytes` are pending. If not, notes how many are missing.
    fn has(&mut self, bytes: usize) -> bool {
        self.missing = bytes.saturating_sub(self.pending().len());
        self.missing == 0
    }

    fn records_of(&mut self, decoded: Decoded) -> &[u8] {
        match decoded {
            Decoded::InInput(range) => &self.input[range],
            Decoded::Unpacked(records) => {
                self.unpacked = records;
                &self.unpacked
            }
        }
    }

    /// Decodes the header if it has arrived. Returns whether it is complete.
    pub fn decode_header(&mut self) -> Result<bool, FileFault> {
        if self.header.is_none() && self.has(BackupHeader::bytes_needed(&self.input)) {
            let (header, bytes) = BackupHeader::decode(&self.input)?;
            self.sequence = Sequence::after(&header);
            self.header = Some(header);
            self.consume(bytes);
        }
        Ok(self.header.is_some())
    }

    fn decode(&mut self) -> Result<Option<Decoded>, FileFault> {
        let offset = if self.decode_header()? { self.offset } else { return Ok(None) };
        if self.is_closed {
            return if self.has(1) { Err(Damage::Trailing.at(offset)) } else { Ok(None) };
        }
        if !self.has(HEAD_BYTES) {
            return Ok(None);
        }
        let at = |damage: Damage| damage.at(offset);
        let head = self.sequence.next_head(self.pending()).map_err(at)?;
        let bytes = head.stored_bytes as usize;
        if bytes > self.block_bytes_max {
            return Err(FileFault::LargeBlock { offset, bytes: head.stored_bytes });
        }
        if !self.has(HEAD_BYTES + bytes) {
            return Ok(None);
        }
        let range = self.consumed + HEAD_BYTES..self.consumed + HEAD_BYTES + bytes;
        let payload = &self.input[range.clone()];
        let decoded = if head.kind == BlockKind::Closing {
            let shards = self.header.as_ref().map_or(0, |header| header.since.len());
            if blocks::closing(&head, payload, shards).map_err(at)?.totals != self.totals {
                return Err(at(Damage::Sums));
            }
            None
        } else {
            let (summary, records) = BlockSummary::check(&head, payload, verify).map_err(at)?;
            self.totals.add(&summary.totals);
            Some(match records {
                Cow::Borrowed(_) => Decoded::InInput(range),
                Cow::Owned(records) => Decoded::Unpacked(records),
            })
        };
        self.sequence.pass(&head);
        self.consume(HEAD_BYTES + bytes);
        self.is_closed = decoded.is_none();
        if self.is_closed { self.decode() } else { Ok(decoded) }
    }
}

impl<R: Read> BackupReader<R> {
    /// Reads the header. [`BackupDecoder::new`] explains `block_bytes_max`.
    pub fn open(input: R, block_bytes_max: usize) -> Result<Self, FileFault> {
        let mut reader = Self { input, decoder: BackupDecoder::new(block_bytes_max) };
        while !reader.decoder.decode_header()? {
            if !reader.fill()? {
                reader.decoder.finish()?;
            }
        }
        Ok(reader)
    }

    /// The header of the file.
    pub fn header(&self) -> &BackupHeader {
        self.decoder.header().expect("`open` has read it")
    }

    /// Totals over the blocks that were read.
    pub fn totals(&self) -> BackupTotals {
        self.decoder.totals
    }

    /// Returns the decompressed [`records`] of the next block. `None`: the file has ended, and was
    /// complete and intact.
    pub fn next_block(&mut self) -> Result<Option<&[u8]>, FileFault> {
        loop {
            if let Some(decoded) = self.decoder.decode()? {
                return Ok(Some(self.decoder.records_of(decoded)));
            }
            if !self.fill()? {
                return self.decoder.finish().map(|_| None);
            }
        }
    }

    /// Reads the bytes that the decoder lacks. Returns false at the end of the input.
    fn fill(&mut self) -> Result<bool, FileFault> {
        let missing = self.decoder.missing;
        let buffer = self.decoder.compacted();
        buffer.reserve_exact(missing);
        Ok(self.input.by_ref().take(missing as u64).read_to_end(buffer)? > 0)
    }
}

/// Verifies a record as [`records`] reads it, so that reading cannot fail.
fn verify(bytes: &[u8]) -> Result<RecordHead<'_>, RecordError> {
    RecordContent::read(bytes).map(|(head, _)| head)
}

/// The records of a block from [`BackupReader`] or [`BackupDecoder`]. Panics for other bytes.
pub fn records(mut block: &[u8]) -> impl Iterator<Item = (RecordHead<'_>, RecordContent<'_>)> {
    iter::from_fn(move || {
        let record = (!block.is_empty()).then(|| RecordContent::read(block))?;
        let (head, content) = record.expect("the block was checked");
        block = &block[head.total..];
        Some((head, content))
    })
}
