//! Reads the blocks of a spool's files, and finds the next one after damage.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::format::{BLOCK_MAGIC, Block, BlockHeader, HEADER_BYTES, is_intact};

const SEARCH_BYTES: usize = 1 << 20;

/// The offsets of one file's blocks.
#[derive(Clone, Copy)]
pub(super) struct Segment {
    pub start: u64,
    pub end: u64,
}

pub(super) fn segment_path(folder: &Path, start: u64) -> PathBuf {
    folder.join(format!("{start:016x}.log"))
}

/// Keeps the file open that it has read last.
pub(in crate::site) struct SpoolReader {
    folder: PathBuf,
    open: Option<(u64, File)>,
}

impl SpoolReader {
    pub(super) fn new(folder: &Path) -> Self {
        Self { folder: folder.to_owned(), open: None }
    }

    /// Closes its file, whose space is then freed if it was removed.
    pub fn close(&mut self) {
        self.open = None;
    }

    /// Up to `count` bytes at `offset`. A missing file has none.
    fn bytes(&mut self, segment: Segment, offset: u64, count: usize) -> io::Result<Vec<u8>> {
        let file = match self.open.take().filter(|(start, _)| *start == segment.start) {
            Some((_, file)) => file,
            None => match File::open(segment_path(&self.folder, segment.start)) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
                file => file?,
            },
        };
        let (file, mut filled) = (&self.open.insert((segment.start, file)).1, 0);
        let mut bytes = vec![0; count.min(segment.end.saturating_sub(offset) as usize)];
        while filled < bytes.len()
            && let read @ 1.. =
                file.read_at(&mut bytes[filled..], offset - segment.start + filled as u64)?
        {
            filled += read;
        }
        bytes.truncate(filled);
        Ok(bytes)
    }

    pub(super) fn header(
        &mut self,
        segment: Segment,
        offset: u64,
    ) -> io::Result<Option<BlockHeader>> {
        Ok(BlockHeader::decode(&self.bytes(segment, offset, HEADER_BYTES)?, offset))
    }

    /// The block at `offset`, unless it is damaged or incomplete.
    pub(super) fn block(&mut self, segment: Segment, offset: u64) -> io::Result<Option<Block>> {
        let Some(header) = self.header(segment, offset)? else { return Ok(None) };
        let (bytes, end) =
            (self.bytes(segment, offset, header.bytes)?, offset + header.bytes as u64);
        let is_valid = bytes.len() == header.bytes && is_intact(&bytes);
        Ok(is_valid.then(|| Block {
            start: offset,
            end,
            entries: Bytes::from(bytes).slice(HEADER_BYTES..),
        }))
    }

    /// The offset of the first intact block after `offset`, or the end of the segment.
    pub(super) fn find_block(&mut self, segment: Segment, offset: u64) -> io::Result<u64> {
        for from in (offset + 1..segment.end).step_by(SEARCH_BYTES) {
            let bytes = self.bytes(segment, from, SEARCH_BYTES + BLOCK_MAGIC.len() - 1)?;
            for at in memchr::memmem::find_iter(&bytes, BLOCK_MAGIC) {
                if self.block(segment, from + at as u64)?.is_some() {
                    return Ok(from + at as u64);
                }
            }
            if bytes.is_empty() {
                break;
            }
        }
        Ok(segment.end)
    }
}
