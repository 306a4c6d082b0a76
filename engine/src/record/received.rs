//! Validation of records from other nodes and from files.

use std::num::NonZeroU8;

use crate::record::draft::{Draft, Shape, checksum};
use crate::record::{
    HAS_CAS, HAS_FLAGS, HEADER_BYTES, IS_PACKED, RecordKind, TOKEN_EVICTED, TOKEN_ON_WIRE,
};
use crate::time::{Expiry, Now};
use crate::version::Version;

/// Why received bytes are not a valid record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The record is truncated.
    #[error("truncated record: {have} of {need} bytes")]
    Short {
        /// Bytes available.
        have: usize,
        /// Bytes required.
        need: usize,
    },
    /// The kind is unknown to this release.
    #[error("unknown record kind {0}")]
    Kind(u8),
    /// The key length is invalid for the kind.
    #[error("invalid key length: {0} bytes")]
    Key(usize),
    /// No node can have issued this version.
    #[error("invalid version: {0:#x}")]
    Version(u64),
    /// The CRC32C does not match.
    #[error("checksum mismatch")]
    Checksum,
}

/// A validated record from a link, a batch or a file.
pub(crate) struct ParsedRecord<'a> {
    pub(crate) draft: Draft<'a>,
    /// Length of the record in the input, in bytes.
    pub(crate) total: usize,
}

impl ParsedRecord<'_> {
    /// For a record in a memory file, whose mark is in the place of an age. A touch is never alive.
    pub(crate) fn is_dead(&self) -> bool {
        self.draft.age == NonZeroU8::new(super::DEAD_MARK) || self.draft.kind == RecordKind::Touch
    }
}

/// Parses the record at the start of `bytes` and verifies its checksum. Never panics, whatever the
/// input.
#[inline(always)]
pub(crate) fn parse(bytes: &[u8]) -> Result<ParsedRecord<'_>, RecordError> {
    let received = parse_without_checksum(bytes)?;
    if has_valid_checksum(&received, bytes) { Ok(received) } else { Err(RecordError::Checksum) }
}

/// Whether the record that was parsed from `bytes` matches its checksum.
#[inline(always)]
pub(crate) fn has_valid_checksum(received: &ParsedRecord<'_>, bytes: &[u8]) -> bool {
    let end = received.draft.shape().end();
    let long = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
    let word = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
    let crc = checksum(Version(long(0)), word(16), bytes[24], bytes[25], &bytes[HEADER_BYTES..end]);
    crc == word(20)
}

/// Length of the record at the start of `bytes`, including padding. Does not verify the checksum.
pub fn record_bytes(bytes: &[u8]) -> Result<usize, RecordError> {
    Ok(parse_without_checksum(bytes)?.total)
}

/// Returns a tombstone in wire format for a record that is too large to be accepted. `head`
/// contains the record up to its value. Installed in place of the record, the tombstone deletes the
/// key's older value. It counts as evicted, because other nodes may still have the record.
///
/// Errors: `head` is truncated, or is not the start of a record with a key.
pub fn tombstone_of(head: &[u8], now: Now) -> Result<Vec<u8>, RecordError> {
    let (kind, shape) = parse_header(head, 0)?;
    let end = shape.key_at() + shape.key_len;
    if kind == RecordKind::Flush {
        return Err(RecordError::Kind(kind as u8));
    }
    let key =
        head.get(shape.key_at()..end).ok_or(RecordError::Short { have: head.len(), need: end })?;
    let version = Version(u64::from_le_bytes(head[..8].try_into().expect("eight bytes")));
    let mut bytes = Vec::new();
    Draft { token: TOKEN_EVICTED, ..Draft::tombstone(version, key, now) }.append_to(&mut bytes);
    Ok(bytes)
}

/// The length of the record with this header, including padding; `None` if the header is invalid.
pub(crate) fn length_in_header(header: &[u8]) -> Option<usize> {
    parse_header(header, IS_PACKED).ok().map(|(_, shape)| shape.total())
}

/// Reads the kind and the layout from a record's header. Its kind may have `local_bits`.
#[inline(always)]
fn parse_header(bytes: &[u8], local_bits: u8) -> Result<(RecordKind, Shape), RecordError> {
    if bytes.len() < HEADER_BYTES {
        return Err(RecordError::Short { have: bytes.len(), need: HEADER_BYTES });
    }
    let kind_byte = bytes[25];
    let kind = RecordKind::of(kind_byte)
        .filter(|_| (kind_byte & !local_bits) >> 6 == 0)
        .ok_or(RecordError::Kind(kind_byte))?;
    let shape = Shape {
        key_len: usize::from(bytes[24]),
        value_len: u32::from_le_bytes(bytes[16..20].try_into().expect("four bytes")) as usize,
        has_flags: kind_byte & HAS_FLAGS != 0,
        has_cas: kind_byte & HAS_CAS != 0,
    };
    if (shape.key_len == 0) != (kind == RecordKind::Flush)
        || shape.key_len > crate::limits::KEY_BYTES_MAX
    {
        return Err(RecordError::Key(shape.key_len));
    }
    Ok((kind, shape))
}

/// Like [`parse`], but does not verify the checksum. For bytes whose enclosing checksum was
/// verified.
#[inline(always)]
pub(crate) fn parse_without_checksum(bytes: &[u8]) -> Result<ParsedRecord<'_>, RecordError> {
    parse_with(bytes, 0)
}

/// Like [`parse_without_checksum`], for a record of this node's own files, which may be packed.
pub(crate) fn parse_stored(bytes: &[u8]) -> Result<ParsedRecord<'_>, RecordError> {
    parse_with(bytes, IS_PACKED)
}

#[inline(always)]
fn parse_with(bytes: &[u8], local_bits: u8) -> Result<ParsedRecord<'_>, RecordError> {
    let (kind, shape) = parse_header(bytes, local_bits)?;
    if bytes.len() < shape.total() {
        return Err(RecordError::Short { have: bytes.len(), need: shape.total() });
    }
    let word = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
    let long = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
    let key_at = shape.key_at();
    let draft = Draft {
        version: Version(long(0)),
        expiry: Expiry::from_bits(word(8)),
        access: word(12),
        token: bytes[26] & TOKEN_ON_WIRE,
        mark: 0,
        age: NonZeroU8::new(bytes[27]),
        kind,
        flags: if shape.has_flags { word(HEADER_BYTES) } else { 0 },
        explicit_cas: shape.has_cas.then(|| long(key_at - 8)),
        // Writing the record omits flags of zero, which changes the checksum.
        crc: (!shape.has_flags || word(HEADER_BYTES) != 0).then(|| word(20)),
        key: &bytes[key_at..key_at + shape.key_len],
        value: [&bytes[key_at + shape.key_len..shape.end()], &[]],
        received: None,
        is_packed: bytes[25] & local_bits != 0,
    };
    Ok(ParsedRecord { draft, total: shape.total() })
}
