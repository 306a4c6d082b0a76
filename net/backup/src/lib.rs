//! Reads and writes backup files, for the node and for other programs. It opens no files.
//!
//! ```text
//! HEADER | BLOCK 0 | BLOCK 1 | ... | CLOSING BLOCK
//!
//! header    magic 8 "RINGBACK" · format u16 · kind u8 · zero u8 · bytes of the header u32 ·
//!           identity u64 · base u64 · history u64 · Unix milliseconds u64 · first slot u16 ·
//!           last slot u16 · shards u16 · zero u16 · since u64 for each shard · crc u32
//! block     head 40 bytes, payload
//! head      magic 4 "RBLK" · kind u8 (1 records, 2 closing) · codec u8 (0 none, 1 LZ4) ·
//!           shard u16 · identity u64 · number u32 · records u32 · stored bytes u32 ·
//!           raw bytes u32 · crc of the payload u32 · crc of the head u32
//! closing   records u64 · raw bytes u64 · digest u64 · Unix milliseconds u64 ·
//!           position u64 for each shard
//! ```
//!
//! Numbers are little-endian, and every checksum is a CRC32C. A payload consists of complete
//! records in the same format as in memory. Each block contains records of one shard; a large
//! record has its own block. The random identity is repeated in every block, so that salvage mode
//! does not mistake part of a value for a block if the value is itself a backup. A file is complete
//! if it has a closing block, which contains the number of records and an order-independent digest
//! of them.

#![forbid(unsafe_code)]

mod blocks;
pub mod format;
mod reader;
pub mod survey;
mod writer;

use std::io;

pub use blocks::BlockSummary;
pub use reader::{BackupDecoder, BackupReader, records};
use ringcache_engine::RecordError;
pub use writer::{BackupSummary, BackupWriter};

/// Why a backup file cannot be written, read or restored.
#[derive(Debug, thiserror::Error)]
pub enum FileFault {
    /// A system call failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file is not a backup.
    #[error("not a backup of Ringcache; this version reads up to format {}", format::FORMAT)]
    Foreign,
    /// The file has a newer format.
    #[error("written in format {0}; this version reads up to {max}", max = format::FORMAT)]
    Newer(u16),
    /// The contents are damaged.
    #[error("damaged at byte {offset}: {damage}")]
    Damaged {
        /// Offset of the damage in the file.
        offset: u64,
        /// The kind of damage.
        damage: Damage,
    },
    /// A block is larger than the reader's limit.
    #[error("the block at byte {offset} has {bytes} bytes, which is more than the limit")]
    LargeBlock {
        /// Offset of the block in the file.
        offset: u64,
        /// Size of its payload.
        bytes: u32,
    },
    /// The file is an incremental backup, and the one that it continues was not restored before it.
    #[error("an incremental backup: restore backup {base:016x} before it")]
    Base {
        /// Identity of the backup that is missing.
        base: u64,
    },
    /// The file contains only some slots, so no incremental backup can continue it.
    #[error("contains only some slots, so no incremental backup can continue it")]
    Slots,
    /// The file belongs to another history: it comes from another node, or from before a restart of
    /// this one.
    #[error("belongs to another history: the cache was restarted or replaced after this backup")]
    History,
    /// A record of this node does not match its checksum.
    #[error(
        "checksum mismatch: removed the corrupted record of {} from memory; take the backup again",
        key.escape_ascii()
    )]
    Memory {
        /// The key of the record.
        key: Box<[u8]>,
    },
    /// The path names an existing file that is not a backup. It is not overwritten.
    #[error("the existing file is not a backup and is not replaced")]
    WouldOverwrite,
}

/// The kind of damage in a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    /// Checksum mismatch in the header.
    #[error("checksum mismatch in the header")]
    Header,
    /// The file is truncated.
    #[error("the file ends before its closing block")]
    Short,
    /// There is no valid block head where one is expected.
    #[error("no valid block starts here")]
    Head,
    /// A block is missing or duplicated.
    #[error("found block {found} instead of block {expected}")]
    Number {
        /// The number of the block found.
        found: u32,
        /// The expected number.
        expected: u32,
    },
    /// Checksum mismatch in a payload.
    #[error("checksum mismatch in the block")]
    Payload,
    /// A payload cannot be decompressed.
    #[error("the block can't be decompressed")]
    Codec,
    /// A block with a valid checksum contains an invalid record.
    #[error("{0}")]
    Record(RecordError),
    /// The number of records in a block differs from the one in its head.
    #[error("the block contains {found} records instead of {stated}")]
    Count {
        /// Records in the payload.
        found: u32,
        /// Records according to the head.
        stated: u32,
    },
    /// The totals in the closing block do not match the records.
    #[error("the records do not match the totals in the closing block")]
    Sums,
    /// There are bytes after the closing block.
    #[error("bytes follow the closing block")]
    Trailing,
}

impl Damage {
    /// Converts this damage into an error at a byte offset in the file.
    pub fn at(self, offset: u64) -> FileFault {
        FileFault::Damaged { offset, damage: self }
    }
}

#[cfg(test)]
mod tests;
