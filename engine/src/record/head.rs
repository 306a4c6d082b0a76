//! The fields of a serialized record that determine where it is installed.

use crate::hash::KeyHash;
use crate::record::received::{RecordError, parse, parse_without_checksum};
use crate::record::{Draft, ParsedRecord, RecordKind};
use crate::time::Expiry;
use crate::version::Version;

/// The metadata of a serialized record, without its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordHead<'a> {
    /// Bytes of the whole record, including padding. The next record starts after them.
    pub total: usize,
    /// The version, which orders the writes to a key.
    pub version: Version,
    /// When the record expires.
    pub expiry: Expiry,
    /// The type of the record.
    pub kind: RecordKind,
    /// The record's CRC32C.
    pub crc: u32,
    /// The key; empty for a flush.
    pub key: &'a [u8],
}

impl<'a> RecordHead<'a> {
    /// Reads the metadata of the record at the start of `bytes`, which must contain the whole
    /// record. Does not verify the checksum. Cost: a few loads.
    ///
    /// Errors: `bytes` is truncated, the kind is unknown, or the key length is invalid for the
    /// kind.
    #[inline]
    pub fn read(bytes: &'a [u8]) -> Result<Self, RecordError> {
        parse_without_checksum(bytes).map(|received| Self::of(&received, bytes))
    }

    /// Like [`RecordHead::read`], and verifies the checksum. Cost: one pass over the record.
    ///
    /// Errors: those of `read`, and a checksum mismatch.
    pub fn verify(bytes: &'a [u8]) -> Result<Self, RecordError> {
        parse(bytes).map(|received| Self::of(&received, bytes))
    }

    #[inline]
    pub(super) fn of(received: &ParsedRecord<'a>, bytes: &[u8]) -> Self {
        let ParsedRecord { draft: Draft { version, expiry, kind, key, .. }, total } = *received;
        let crc = u32::from_le_bytes(bytes[20..24].try_into().expect("a whole header was read"));
        Self { total, version, expiry, kind, crc, key }
    }

    /// The CAS unique of the record at the start of `bytes`: the one that a client has set, or else
    /// its version. Cost and errors are those of [`RecordHead::read`].
    pub fn cas_unique(bytes: &[u8]) -> Result<u64, RecordError> {
        let draft = parse_without_checksum(bytes)?.draft;
        Ok(draft.explicit_cas.unwrap_or(draft.version.0))
    }

    /// The key's hash, which determines the shard.
    #[inline]
    pub fn hash(&self) -> KeyHash {
        KeyHash::of(self.key)
    }
}
