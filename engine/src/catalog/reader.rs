//! Reads a catalog. It does not map the file, because tmpfs would fill the holes.

use std::io;

use super::{
    DICTIONARY_BYTES, ENTRIES_AT, ENTRY_BYTES, Field, GRANULE_BYTES, Listing, SHARD_FIELDS,
};
use crate::checksum::{crc32c, crc32c_append};
use crate::limits::DICTIONARIES_MAX;
use crate::memory::BackingFile;

const ENTRIES_PER_READ: u64 = 16 << 10;

pub(crate) struct CatalogReader<'f> {
    file: &'f BackingFile,
    arena_bytes: u64,
    fields: Vec<u8>,
}

fn word(bytes: &[u8], number: usize) -> u32 {
    u32::from_le_bytes(bytes.as_chunks().0[number])
}

impl<'f> CatalogReader<'f> {
    /// Errors: the file was truncated, even if it has its length again.
    pub(crate) fn open(file: &'f BackingFile, arena_bytes: u64, shards: usize) -> io::Result<Self> {
        let mut reader = Self { file, arena_bytes, fields: Vec::new() };
        reader.fields = reader.read(0, (shards * SHARD_FIELDS * 8) as u64)?;
        let is_there = (1..=arena_bytes).contains(&reader.field(0, Field::End));
        is_there.then_some(reader).ok_or(io::ErrorKind::UnexpectedEof.into())
    }

    fn read(&self, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length as usize];
        self.file.read_exact_at(&mut bytes, self.arena_bytes + offset).map(|()| bytes)
    }

    pub(crate) fn field(&self, shard: usize, field: Field) -> u64 {
        u64::from_le_bytes(self.fields.as_chunks().0[shard * SHARD_FIELDS + field as usize])
    }

    /// The maximum of all shards. The process may have ended while it told them of a flush.
    pub(crate) fn highest(&self, field: Field) -> u64 {
        (0..self.fields.len() / SHARD_FIELDS / 8)
            .map(|shard| self.field(shard, field))
            .max()
            .unwrap_or(0)
    }

    /// Visits each listing with its shard and, for a slab, its checksum. Returns the checksum of
    /// all fields and entries.
    pub(crate) fn visit(&self, mut visit: impl FnMut(usize, Listing, u32)) -> io::Result<u32> {
        let (end, mut crc) = (self.field(0, Field::End) / GRANULE_BYTES, crc32c(&self.fields));
        for first in (0..end).step_by(ENTRIES_PER_READ as usize) {
            let count = ENTRIES_PER_READ.min(end - first);
            let bytes = self.read(ENTRIES_AT + first * ENTRY_BYTES, (count + 1) * ENTRY_BYTES)?;
            crc = crc32c_append(crc, &bytes);
            for (number, at) in (first..first + count).zip((0..).step_by(3)) {
                if let Some((shard, listing)) =
                    Listing::read(number, [0, 1, 2].map(|it| word(&bytes, at + it)))
                {
                    visit(shard, listing, word(&bytes, at + 4));
                }
            }
        }
        Ok(crc)
    }

    /// All dictionaries that were written completely. No record uses any other.
    pub(crate) fn dictionaries(&self) -> io::Result<Vec<u8>> {
        let mut all = Vec::new();
        for start in (1..DICTIONARIES_MAX as u64).map(|number| number * DICTIONARY_BYTES) {
            let head = self.read(start, 8)?;
            let saved =
                self.read(start + 8, u64::from(word(&head, 0)).min(DICTIONARY_BYTES - 8))?;
            if crc32c(&saved) == word(&head, 1) {
                all.extend(saved);
            }
        }
        Ok(all)
    }
}
