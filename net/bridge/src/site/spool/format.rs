//! The bytes of a spool (docs/internals/formats.md). No I/O.

use bytes::{Buf, BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64;

const FORMAT: u64 = 1;
pub(super) const BLOCK_MAGIC: &[u8; 4] = b"RCSB";
pub(super) const HEADER_BYTES: usize = 32;
pub(super) const HEAD_BYTES: usize = 64;

/// The file `head`. Offsets count all bytes that were ever appended.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Head {
    /// Tells this spool from one that has replaced it.
    pub id: u64,
    /// The blocks before this offset are no longer needed.
    pub released: u64,
    /// A checkpoint may rely on the blocks before this offset.
    pub synced: u64,
    /// How often damaged blocks were skipped.
    pub damages: u64,
    /// The other site has executed the flushes in the blocks that begin before this offset.
    pub flushed: u64,
    /// The number of the sending site, or 0 until it is known.
    pub site: u8,
}

impl Head {
    pub fn encode(&self) -> Vec<u8> {
        let Self { id, released, synced, damages, flushed, site } = *self;
        let fields = [FORMAT, id, released, synced, damages, flushed, site.into()];
        let mut bytes = fields.map(u64::to_le_bytes).concat();
        bytes.put_u64_le(xxh3_64(&bytes));
        bytes
    }

    /// `None`: the file is damaged. The error is its format, if that is a newer one.
    pub fn decode(bytes: &[u8]) -> Result<Option<Self>, u64> {
        let intact =
            bytes.split_last_chunk().filter(|(it, sum)| xxh3_64(it).to_le_bytes() == **sum);
        let Some((mut fields, _)) = intact else { return Ok(None) };
        let mut next = || fields.try_get_u64_le().unwrap_or(0);
        match next() {
            FORMAT => {
                let (id, released, synced, damages) = (next(), next(), next(), next());
                Ok(Some(Self {
                    id,
                    released,
                    synced,
                    damages,
                    flushed: next(),
                    site: next() as u8,
                }))
            }
            format => Err(format),
        }
    }
}

/// Entries that were appended together.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::site) struct Block {
    pub start: u64,
    pub end: u64,
    pub entries: Bytes,
}

/// The fields before the entries of a block.
pub(super) struct BlockHeader {
    /// The length of the whole block.
    pub bytes: usize,
    pub unix_millis: u64,
}

impl BlockHeader {
    /// Reads the header of the block at `offset`, which is part of it.
    pub fn decode(mut bytes: &[u8], offset: u64) -> Option<Self> {
        (bytes.len() >= HEADER_BYTES && bytes.starts_with(BLOCK_MAGIC)).then_some(())?;
        bytes.advance(12);
        let (entries, at, unix_millis) =
            (bytes.get_u32_le(), bytes.get_u64_le(), bytes.get_u64_le());
        (at == offset).then_some(Self { bytes: HEADER_BYTES + entries as usize, unix_millis })
    }
}

/// Fills the first [`HEADER_BYTES`] of `block`, which its entries follow.
pub(super) fn seal(block: &mut [u8], offset: u64, unix_millis: u64) {
    let (entries, mut fields) = (block.len() - HEADER_BYTES, &mut block[12..]);
    fields.put_u32_le(entries as u32);
    fields.put_u64_le(offset);
    fields.put_u64_le(unix_millis);
    let checksum = xxh3_64(&block[12..]);
    block[..4].copy_from_slice(BLOCK_MAGIC);
    block[4..12].copy_from_slice(&checksum.to_le_bytes());
}

pub(super) fn is_intact(block: &[u8]) -> bool {
    block[4..12] == xxh3_64(&block[12..]).to_le_bytes()
}
