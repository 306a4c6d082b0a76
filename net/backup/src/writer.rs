//! Writes a backup to a stream.

use std::io::{self, Write};

use ringcache_engine::checksum::crc32c_append;
use ringcache_engine::{RecordHead, Version};

use crate::format::{
    BACKUP_LZ4_BYTES_MAX, BackupHeader, BackupTotals, BlockHead, BlockKind, Closing, Codec,
    HEAD_BYTES,
};
use crate::{Damage, FileFault};

/// Maximum number of blocks that are stored uncompressed after blocks that did not compress well.
const CODEC_SKIPS_MAX: u32 = 63;

/// A backup that is being written. Call [`BackupWriter::records`] and
/// [`BackupWriter::large_record`] for the contents, then [`BackupWriter::close`]. Without that
/// call, readers refuse the file.
pub struct BackupWriter<W> {
    output: W,
    identity: u64,
    blocks: u32,
    file_bytes: u64,
    totals: BackupTotals,
    compressor: Option<Compressor>,
}

/// Totals of a finished backup.
#[derive(Clone, Copy, Debug)]
pub struct BackupSummary {
    /// Totals over all records.
    pub totals: BackupTotals,
    /// Size of the file in bytes.
    pub file_bytes: u64,
}

impl<W: Write> BackupWriter<W> {
    /// Writes the header. `compresses` enables LZ4 for blocks that it makes smaller.
    pub fn new(mut output: W, header: &BackupHeader, compresses: bool) -> io::Result<Self> {
        let encoded = header.encode();
        output.write_all(&encoded)?;
        Ok(Self {
            output,
            identity: header.identity,
            blocks: 0,
            file_bytes: encoded.len() as u64,
            totals: BackupTotals::default(),
            compressor: compresses.then(Compressor::default),
        })
    }

    /// The output, which may need flushing.
    pub fn output(&mut self) -> &mut W {
        &mut self.output
    }

    /// Returns the totals of the records written so far.
    pub fn totals(&self) -> BackupTotals {
        self.totals
    }

    /// Writes a block of complete records of `shard`. `records` must not be empty.
    ///
    /// Errors: a record does not match its checksum, which means that memory was corrupted; a
    /// system call failed.
    pub fn records(&mut self, shard: u16, records: &[u8]) -> Result<(), FileFault> {
        let before = self.totals.records;
        let mut rest = records;
        while !rest.is_empty() {
            let head = RecordHead::verify(rest).map_err(|error| match RecordHead::read(rest) {
                Ok(head) => FileFault::Memory { key: head.key.into() },
                Err(_) => Damage::Record(error).at(self.file_bytes),
            })?;
            self.totals.count_head(&head);
            rest = &rest[head.total..];
        }
        let count = (self.totals.records - before) as u32;
        let mut compressor = self.compressor.take();
        let stored = compressor
            .as_mut()
            .filter(|_| records.len() <= BACKUP_LZ4_BYTES_MAX as usize)
            .and_then(|compressor| compressor.compress(records));
        let codec = if stored.is_some() { Codec::Lz4 } else { Codec::None };
        let result = self.block(
            BlockKind::Records,
            codec,
            shard,
            count,
            &[stored.unwrap_or(records)],
            records.len(),
        );
        self.compressor = compressor;
        result
    }

    /// Writes a large record of `shard` as its own block. `parts` are everything before the value,
    /// the value, and the padding after it.
    pub fn large_record(&mut self, shard: u16, parts: &[&[u8]]) -> Result<(), FileFault> {
        let head = parts[0];
        let word = |at: usize| {
            head.get(at..at + 4).and_then(|word| word.try_into().ok()).map(u32::from_le_bytes)
        };
        let version = head.get(..8).and_then(|word| word.try_into().ok()).map(u64::from_le_bytes);
        let (version, crc) = version.zip(word(20)).expect("a record has a whole header");
        let bytes = parts.iter().map(|part| part.len()).sum::<usize>();
        self.totals.count(Version(version), crc, bytes);
        self.block(BlockKind::Records, Codec::None, shard, 1, parts, bytes)
    }

    /// Writes the closing block, and returns the output.
    pub fn close(
        mut self,
        positions: Vec<Version>,
        unix_millis: u64,
    ) -> Result<(BackupSummary, W), FileFault> {
        let payload = Closing { totals: self.totals, unix_millis, positions }.encode();
        self.block(BlockKind::Closing, Codec::None, 0, 0, &[&payload], payload.len())?;
        Ok((BackupSummary { totals: self.totals, file_bytes: self.file_bytes }, self.output))
    }

    fn block(
        &mut self,
        kind: BlockKind,
        codec: Codec,
        shard: u16,
        records: u32,
        payload: &[&[u8]],
        raw_bytes: usize,
    ) -> Result<(), FileFault> {
        let stored_bytes = payload.iter().map(|part| part.len()).sum::<usize>();
        let too_large = |_| FileFault::Io(io::Error::from(io::ErrorKind::FileTooLarge));
        let head = BlockHead {
            kind,
            codec,
            shard,
            identity: self.identity,
            number: self.blocks,
            records,
            stored_bytes: u32::try_from(stored_bytes).map_err(too_large)?,
            raw_bytes: u32::try_from(raw_bytes).map_err(too_large)?,
            payload_crc: payload.iter().fold(0, |crc, part| crc32c_append(crc, part)),
        };
        self.output.write_all(&head.encode())?;
        payload.iter().try_for_each(|part| self.output.write_all(part))?;
        self.blocks += 1;
        self.file_bytes += (HEAD_BYTES + stored_bytes) as u64;
        Ok(())
    }
}

/// Compresses blocks adaptively: after each block that did not become smaller, it skips about twice
/// as many blocks as before.
#[derive(Default)]
struct Compressor {
    out: Vec<u8>,
    skips: u32,
    skips_left: u32,
}

impl Compressor {
    /// Returns the compressed bytes if that saves at least an eighth.
    fn compress(&mut self, raw: &[u8]) -> Option<&[u8]> {
        if self.skips_left > 0 {
            self.skips_left -= 1;
            return None;
        }
        self.out.resize(lz4_flex::block::get_maximum_output_size(raw.len()), 0);
        let bytes = lz4_flex::block::compress_into(raw, &mut self.out)
            .expect("the buffer has the maximum size");
        let is_worthwhile = bytes < raw.len() - raw.len() / 8;
        self.skips = if is_worthwhile { 0 } else { (2 * self.skips + 1).min(CODEC_SKIPS_MAX) };
        self.skips_left = self.skips;
        is_worthwhile.then_some(&self.out[..bytes])
    }
}
