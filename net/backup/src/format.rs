//! Encodes and decodes the parts of a backup file. `lib.rs` shows the layout.

use std::borrow::Cow;

use ringcache_engine::checksum::crc32c;
use ringcache_engine::limits::{SHARDS_MAX, SLOTS};
use ringcache_engine::{RecordHead, Slot, Version};

use super::{Damage, FileFault};

/// The format version that this code writes, and the newest that it reads.
pub const FORMAT: u16 = 1;
/// Size of a block's head, in bytes.
pub const HEAD_BYTES: usize = 40;
/// The first bytes of every block.
pub const BLOCK_MAGIC: [u8; 4] = *b"RBLK";
/// Largest block that is compressed, by its uncompressed size.
pub const BACKUP_LZ4_BYTES_MAX: u32 = 8 << 20;

const MAGIC: [u8; 8] = *b"RINGBACK";
const HEADER_FIXED_BYTES: usize = 56;
const CRC_BYTES: usize = 4;
const CLOSING_FIXED_BYTES: usize = 32;

/// Which records a backup contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum BackupFileKind {
    /// All live records.
    Whole = 0,
    /// The records of a range of slots.
    Slots = 1,
    /// The changes since another backup.
    Changes = 2,
}

/// The header of a backup file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupHeader {
    /// Which records the file contains.
    pub kind: BackupFileKind,
    /// A random number that identifies this file.
    pub identity: u64,
    /// Identity of the backup that this one continues; 0 if it is not incremental.
    pub base: u64,
    /// Identifies the history of the cache. Positions are only valid within one history.
    pub history: u64,
    /// When the backup was started, in Unix milliseconds.
    pub unix_millis: u64,
    /// First slot.
    pub first: Slot,
    /// Last slot, inclusive.
    pub last: Slot,
    /// For each shard of the node, the position after which changes are included.
    pub since: Vec<Version>,
}

impl BackupHeader {
    /// Encodes the header.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_FIXED_BYTES + self.since.len() * 8 + CRC_BYTES);
        let bytes = HEADER_FIXED_BYTES + self.since.len() * 8 + CRC_BYTES;
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&FORMAT.to_le_bytes());
        out.extend_from_slice(&[self.kind as u8, 0]);
        out.extend_from_slice(&(bytes as u32).to_le_bytes());
        for word in [self.identity, self.base, self.history, self.unix_millis] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        for word in [self.first.0, self.last.0, self.since.len() as u16, 0] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        self.since.iter().for_each(|version| out.extend_from_slice(&version.0.to_le_bytes()));
        out.extend_from_slice(&crc32c(&out).to_le_bytes());
        out
    }

    /// How many bytes [`BackupHeader::decode`] needs, as far as the `start` of a file shows that.
    pub(crate) fn bytes_needed(start: &[u8]) -> usize {
        let shards = if start.len() < HEADER_FIXED_BYTES { 0 } else { u16_at(start, 52) };
        HEADER_FIXED_BYTES + usize::from(shards.min(SHARDS_MAX)) * 8 + CRC_BYTES
    }

    /// Decodes the header at the start of `file`. Also returns its size in bytes.
    pub fn decode(file: &[u8]) -> Result<(Self, usize), FileFault> {
        if !file.starts_with(&MAGIC) {
            return Err(FileFault::Foreign);
        }
        let damaged = || Damage::Header.at(0);
        // Everything after the version may differ in a newer format, including the header's size.
        match u16_at(file.get(..10).ok_or_else(damaged)?, 8) {
            0 => return Err(damaged()),
            format if format > FORMAT => return Err(FileFault::Newer(format)),
            _ => {}
        }
        let fixed = file.get(..HEADER_FIXED_BYTES).ok_or_else(damaged)?;
        let shards = u16_at(fixed, 52);
        let bytes = HEADER_FIXED_BYTES + usize::from(shards) * 8 + CRC_BYTES;
        let whole = file
            .get(..bytes)
            .filter(|_| u32_at(fixed, 12) as usize == bytes)
            .ok_or_else(damaged)?;
        if crc32c(&whole[..bytes - CRC_BYTES]) != u32_at(whole, bytes - CRC_BYTES) {
            return Err(damaged());
        }
        let kind = match fixed[10] {
            0 => BackupFileKind::Whole,
            1 => BackupFileKind::Slots,
            2 => BackupFileKind::Changes,
            _ => return Err(damaged()),
        };
        let header = Self {
            kind,
            identity: u64_at(fixed, 16),
            base: u64_at(fixed, 24),
            history: u64_at(fixed, 32),
            unix_millis: u64_at(fixed, 40),
            first: Slot(u16_at(fixed, 48)),
            last: Slot(u16_at(fixed, 50)),
            since: versions(&whole[HEADER_FIXED_BYTES..bytes - CRC_BYTES]),
        };
        let is_possible = header.first <= header.last
            && usize::from(header.last.0) < SLOTS
            && (1..=SHARDS_MAX).contains(&shards);
        is_possible.then_some((header, bytes)).ok_or_else(damaged)
    }
}

/// The type of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockKind {
    /// A block of records.
    Records,
    /// The closing block at the end of a complete file.
    Closing,
}

/// How a payload is compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Codec {
    /// Not compressed.
    None,
    /// One LZ4 block.
    Lz4,
}

/// The head in front of each payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockHead {
    /// The type of the block.
    pub kind: BlockKind,
    /// The compression of the payload.
    pub codec: Codec,
    /// The shard that the records were read from.
    pub shard: u16,
    /// Identity of the file.
    pub identity: u64,
    /// Number of the block, consecutive from zero.
    pub number: u32,
    /// Number of records in the payload.
    pub records: u32,
    /// Size of the payload as stored.
    pub stored_bytes: u32,
    /// Size of the payload when decompressed.
    pub raw_bytes: u32,
    /// CRC32C of the payload as stored.
    pub payload_crc: u32,
}

impl BlockHead {
    /// Checks the block's payload against its checksum.
    pub fn verify(&self, payload: &[u8]) -> Result<(), Damage> {
        (crc32c(payload) == self.payload_crc).then_some(()).ok_or(Damage::Payload)
    }

    /// Returns the records in the block's payload, decompressed if necessary.
    ///
    /// Errors: the payload cannot be decompressed to the stated size.
    pub fn unpack<'a>(&self, payload: &'a [u8]) -> Result<Cow<'a, [u8]>, Damage> {
        let raw_bytes = self.raw_bytes as usize;
        let raw = match self.codec {
            Codec::None => Some(Cow::Borrowed(payload)),
            // Without this limit, a forged length could cause a huge allocation.
            Codec::Lz4 if self.raw_bytes > BACKUP_LZ4_BYTES_MAX => None,
            Codec::Lz4 => lz4_flex::block::decompress(payload, raw_bytes).ok().map(Cow::Owned),
        };
        raw.filter(|raw| raw.len() == raw_bytes).ok_or(Damage::Codec)
    }

    /// Encodes the head.
    pub fn encode(&self) -> [u8; HEAD_BYTES] {
        let mut out = [0; HEAD_BYTES];
        out[0..4].copy_from_slice(&BLOCK_MAGIC);
        out[4] = if self.kind == BlockKind::Records { 1 } else { 2 };
        out[5] = if self.codec == Codec::None { 0 } else { 1 };
        out[6..8].copy_from_slice(&self.shard.to_le_bytes());
        out[8..16].copy_from_slice(&self.identity.to_le_bytes());
        let words =
            [self.number, self.records, self.stored_bytes, self.raw_bytes, self.payload_crc];
        for (at, word) in words.into_iter().enumerate() {
            out[16 + at * 4..20 + at * 4].copy_from_slice(&word.to_le_bytes());
        }
        let crc = crc32c(&out[..HEAD_BYTES - CRC_BYTES]);
        out[HEAD_BYTES - CRC_BYTES..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes the head at the start of `bytes`. Returns `None` if it is damaged or not a head.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..HEAD_BYTES)?;
        let is_intact = bytes.starts_with(&BLOCK_MAGIC)
            && crc32c(&bytes[..HEAD_BYTES - CRC_BYTES]) == u32_at(bytes, HEAD_BYTES - CRC_BYTES);
        if !is_intact {
            return None;
        }
        Some(Self {
            kind: match bytes[4] {
                1 => BlockKind::Records,
                2 => BlockKind::Closing,
                _ => return None,
            },
            codec: match bytes[5] {
                0 => Codec::None,
                1 => Codec::Lz4,
                _ => return None,
            },
            shard: u16_at(bytes, 6),
            identity: u64_at(bytes, 8),
            number: u32_at(bytes, 16),
            records: u32_at(bytes, 20),
            stored_bytes: u32_at(bytes, 24),
            raw_bytes: u32_at(bytes, 28),
            payload_crc: u32_at(bytes, 32),
        })
    }
}

/// Totals over a set of records, independent of their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupTotals {
    /// Number of records.
    pub records: u64,
    /// Total size of the records.
    pub bytes: u64,
    /// Sum over a mix of each record's version and checksum.
    pub digest: u64,
}

impl BackupTotals {
    /// Adds one record.
    #[inline]
    pub fn count(&mut self, version: Version, crc: u32, bytes: usize) {
        self.records += 1;
        self.bytes += bytes as u64;
        self.digest = self.digest.wrapping_add(mix(version.0 ^ u64::from(crc) << 32));
    }

    /// Adds the record with this head.
    #[inline]
    pub fn count_head(&mut self, head: &RecordHead<'_>) {
        self.count(head.version, head.crc, head.total);
    }

    /// Adds the totals of another set.
    pub fn add(&mut self, other: &BackupTotals) {
        self.records += other.records;
        self.bytes += other.bytes;
        self.digest = self.digest.wrapping_add(other.digest);
    }
}

/// Mixes the bits of a word so that each input bit affects all output bits (the finalizer of
/// SplitMix64; Steele, Lea and Flood, 2014).
#[inline]
fn mix(word: u64) -> u64 {
    let word = (word ^ word >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ word >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ word >> 31
}

/// The contents of the closing block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Closing {
    /// Totals over all records in the file.
    pub totals: BackupTotals,
    /// When the backup was finished, in Unix milliseconds.
    pub unix_millis: u64,
    /// For each shard, the position up to which this file, together with those that it continues,
    /// contains all changes.
    pub positions: Vec<Version>,
}

impl Closing {
    /// Size of the payload in a file from a node with `shards` shards.
    pub(crate) fn bytes(shards: usize) -> usize {
        CLOSING_FIXED_BYTES + shards * 8
    }

    /// Encodes the payload of the closing block.
    pub fn encode(&self) -> Vec<u8> {
        let BackupTotals { records, bytes, digest } = self.totals;
        let words = [records, bytes, digest, self.unix_millis];
        let positions = self.positions.iter().map(|version| version.0);
        words.into_iter().chain(positions).flat_map(u64::to_le_bytes).collect()
    }

    /// Decodes the payload of a closing block. Returns `None` if its size does not match `shards`.
    pub fn decode(payload: &[u8], shards: usize) -> Option<Self> {
        let payload = Some(payload).filter(|payload| payload.len() == Self::bytes(shards))?;
        let totals = BackupTotals {
            records: u64_at(payload, 0),
            bytes: u64_at(payload, 8),
            digest: u64_at(payload, 16),
        };
        let positions = versions(&payload[CLOSING_FIXED_BYTES..]);
        Some(Self { totals, unix_millis: u64_at(payload, 24), positions })
    }
}

fn versions(bytes: &[u8]) -> Vec<Version> {
    let (words, _) = bytes.as_chunks();
    words.iter().map(|&word| Version(u64::from_le_bytes(word))).collect()
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(bytes[at..at + 2].try_into().expect("two bytes"))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> BackupHeader {
        BackupHeader {
            kind: BackupFileKind::Changes,
            identity: 1,
            base: 2,
            history: 3,
            unix_millis: 4,
            first: Slot(5),
            last: Slot(16_383),
            since: vec![Version(6), Version(7)],
        }
    }

    #[test]
    fn every_changed_bit_of_a_header_is_detected() {
        let bytes = header().encode();
        assert_eq!(BackupHeader::decode(&bytes).expect("intact"), (header(), bytes.len()));
        assert!((0..bytes.len()).all(|len| BackupHeader::decode(&bytes[..len]).is_err()));
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(BackupHeader::decode(&damaged).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_newer_format_is_named() {
        let mut bytes = header().encode();
        bytes[8] = 2;
        assert!(matches!(BackupHeader::decode(&bytes), Err(FileFault::Newer(2))));
        assert!(matches!(BackupHeader::decode(&bytes[..10]), Err(FileFault::Newer(2))));
    }

    #[test]
    fn every_changed_bit_of_a_block_head_is_detected() {
        let head = BlockHead {
            kind: BlockKind::Records,
            codec: Codec::Lz4,
            shard: 1,
            identity: 2,
            number: 3,
            records: 4,
            stored_bytes: 5,
            raw_bytes: 6,
            payload_crc: 7,
        };
        let bytes = head.encode();
        assert_eq!(BlockHead::decode(&bytes), Some(head));
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes;
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(BlockHead::decode(&damaged), None, "bit {bit}");
        }
    }

    #[test]
    fn totals_do_not_depend_on_order() {
        let (mut forward, mut backward) = (BackupTotals::default(), BackupTotals::default());
        (0..100).for_each(|n| forward.count(Version(n), n as u32 * 7, 8));
        (0..100).rev().for_each(|n| backward.count(Version(n), n as u32 * 7, 8));
        assert_eq!(forward, backward);
        backward.count(Version(5), 35, 8);
        assert_ne!(forward.digest, backward.digest);
        let closing = Closing { totals: forward, unix_millis: 9, positions: vec![Version(1)] };
        assert_eq!(Closing::decode(&closing.encode(), 1), Some(closing.clone()));
        assert_eq!(Closing::decode(&closing.encode(), 2), None);
    }
}
