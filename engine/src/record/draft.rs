//! The fields of a new record, their layout, and how they are written.

use crate::checksum::{combine, copy_with_crc32c, crc32c, crc32c_of_parts};
use crate::heap::Span;
use crate::limits::{SLAB_RECORD_BYTES_MAX, TOMBSTONE_SECONDS};
use crate::record::{
    CopiedAge, HAS_CAS, HAS_FLAGS, HEADER_BYTES, IS_PACKED, RECORD_ALIGN, RecordKind, stored_access,
};
use crate::time::{Expiry, Now, Seconds};
use crate::version::Version;

/// Bytes of the header that the checksum covers.
const CHECKED_HEADER_BYTES: usize = 14;

/// Records of this length are checksummed while they are copied.
const LONG_RECORD_BYTES: usize = 768;

/// The sizes and flags that determine the layout of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shape {
    pub(crate) key_len: usize,
    pub(crate) value_len: usize,
    pub(crate) has_flags: bool,
    pub(crate) has_cas: bool,
}

impl Shape {
    pub(super) fn key_at(self) -> usize {
        HEADER_BYTES + if self.has_flags { 4 } else { 0 } + if self.has_cas { 8 } else { 0 }
    }

    pub(crate) fn end(self) -> usize {
        self.key_at() + self.key_len + self.value_len
    }

    /// Bytes in memory and on the wire, including padding.
    pub(crate) fn total(self) -> usize {
        self.end().next_multiple_of(RECORD_ALIGN)
    }
}

/// All fields of a new record. The value has up to two parts, so that an append copies it only
/// once.
#[derive(Clone, Copy)]
pub(crate) struct Draft<'a> {
    pub(crate) version: Version,
    pub(crate) expiry: Expiry,
    pub(crate) access: u32,
    pub(crate) token: u8,
    pub(crate) mark: u8,
    pub(crate) age: CopiedAge,
    pub(crate) kind: RecordKind,
    /// Whether `value` has the form of `packed.rs`.
    pub(crate) is_packed: bool,
    pub(crate) flags: u32,
    pub(crate) explicit_cas: Option<u64>,
    /// The checksum, if it is already known. Otherwise it is computed when the record is written.
    pub(crate) crc: Option<u32>,
    pub(crate) key: &'a [u8],
    pub(crate) value: [&'a [u8]; 2],
    /// Set if key and value are already in their extent, so that only the header is missing.
    pub(crate) received: Option<ReceivedExtent>,
}

/// The extent into which a client's key and value were received.
#[derive(Clone, Copy)]
pub(crate) struct ReceivedExtent {
    pub(crate) span: Span,
    /// CRC32C of everything after the header.
    pub(crate) crc: u32,
}

impl<'a> Draft<'a> {
    /// A tombstone, which is kept for [`TOMBSTONE_SECONDS`].
    pub(crate) fn tombstone(version: Version, key: &'a [u8], now: Now) -> Self {
        Self::change(RecordKind::Tombstone, version, key, &[], now)
    }

    /// A record of a changed expiry. `value` is a serialized
    /// [`ExpiryChange`](crate::record::ExpiryChange).
    pub(crate) fn touch(version: Version, key: &'a [u8], value: &'a [u8], now: Now) -> Self {
        Self::change(RecordKind::Touch, version, key, value, now)
    }

    fn change(
        kind: RecordKind,
        version: Version,
        key: &'a [u8],
        value: &'a [u8],
        now: Now,
    ) -> Self {
        Self {
            version,
            expiry: Expiry::at(Seconds(now.seconds.0 + TOMBSTONE_SECONDS)),
            access: stored_access(now.seconds),
            token: 0,
            mark: 0,
            age: None,
            kind,
            flags: 0,
            explicit_cas: None,
            crc: None,
            key,
            value: [value, &[]],
            received: None,
            is_packed: false,
        }
    }

    /// Appends a flush of everything up to `version` in wire format.
    pub(crate) fn append_flush(version: Version, out: &mut Vec<u8>) {
        Draft::flush(version, Expiry::NEVER, &version.0.to_le_bytes()).append_to(out);
    }

    /// Appends a delayed flush in wire format: everything will be deleted at `at`. `requested` is
    /// the version of the request. Earlier releases read it as a flush that deletes nothing.
    pub(crate) fn append_delayed_flush(requested: Version, at: Expiry, out: &mut Vec<u8>) {
        Draft::flush(requested, at, &[0; 8]).append_to(out);
    }

    pub(super) fn flush(version: Version, expiry: Expiry, value: &[u8]) -> Draft<'_> {
        Draft {
            version,
            expiry,
            access: 0,
            token: 0,
            mark: 0,
            age: None,
            kind: RecordKind::Flush,
            flags: 0,
            explicit_cas: None,
            crc: None,
            key: &[],
            value: [value, &[]],
            received: None,
            is_packed: false,
        }
    }
}

impl Draft<'_> {
    #[inline(always)]
    pub(crate) fn shape(&self) -> Shape {
        Shape {
            key_len: self.key.len(),
            value_len: self.value[0].len() + self.value[1].len(),
            has_flags: self.flags != 0,
            has_cas: self.explicit_cas.is_some(),
        }
    }

    /// Appends the record in wire format.
    pub(crate) fn append_to(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.resize(start + self.shape().total(), 0);
        self.fill(&mut out[start..]);
    }

    /// The bytes before the value.
    pub(crate) fn head(&self, crc: u32) -> Vec<u8> {
        let mut head = vec![0; self.shape().key_at() + self.key.len()];
        self.fill_header(&mut head[..HEADER_BYTES], crc);
        Draft { value: [&[], &[]], ..*self }.fill_fields(&mut head[HEADER_BYTES..]);
        head
    }

    /// Writes the record to `bytes`, which must be exactly `shape().total()` long.
    #[inline(always)]
    pub(crate) fn fill(&self, bytes: &mut [u8]) {
        let shape = self.shape();
        assert_eq!(
            bytes.len(),
            shape.total(),
            "the reserved memory must match the record's length"
        );
        // Zeroes the padding. The fields then overwrite the rest of this word.
        bytes[shape.total() - RECORD_ALIGN..].fill(0);
        // A slab's free end is usually cached, so recomputing a known checksum only adds time.
        let needs_only_copy = || self.crc.is_some() && bytes.len() as u64 <= SLAB_RECORD_BYTES_MAX;
        if bytes.len() >= LONG_RECORD_BYTES && !needs_only_copy() {
            return self.fill_long(bytes);
        }
        self.fill_fields(&mut bytes[HEADER_BYTES..shape.end()]);
        #[cfg(test)]
        crate::catalog::crash_point();
        let crc = if let Some(known) = self.crc {
            known
        } else {
            // One checksum call is faster than two, so the checked fields are put directly before
            // the other bytes. `fill_header` overwrites them afterwards.
            let checked = &mut bytes[HEADER_BYTES - CHECKED_HEADER_BYTES..shape.end()];
            checked[..CHECKED_HEADER_BYTES].copy_from_slice(&self.checked_header());
            #[cfg(test)]
            crate::catalog::crash_point();
            crc32c(checked)
        };
        self.fill_header(&mut bytes[..HEADER_BYTES], crc);
    }

    /// The rest of [`Draft::fill`]. A known checksum is kept. Computing it costs nothing while the
    /// copy waits for memory.
    #[inline(never)]
    fn fill_long(&self, bytes: &mut [u8]) {
        let mut at = self.shape().key_at() + self.key.len();
        Draft { value: [&[], &[]], ..*self }.fill_fields(&mut bytes[HEADER_BYTES..at]);
        let checked = &mut bytes[HEADER_BYTES - CHECKED_HEADER_BYTES..at];
        checked[..CHECKED_HEADER_BYTES].copy_from_slice(&self.checked_header());
        let mut crc = crc32c(checked);
        for part in self.value {
            crc = copy_with_crc32c(crc, &mut bytes[at..at + part.len()], part);
            at += part.len();
        }
        self.fill_header(&mut bytes[..HEADER_BYTES], self.crc.unwrap_or(crc));
    }

    /// Writes the header of a record whose other bytes are already in place.
    #[inline(never)]
    pub(crate) fn fill_header_of(&self, extent: ReceivedExtent, header: &mut [u8]) {
        let first = crc32c(&self.checked_header());
        let rest_bytes = self.shape().end() - HEADER_BYTES;
        self.fill_header(header, combine(first, extent.crc, rest_bytes as u32));
    }

    #[inline(always)]
    fn checked_header(&self) -> [u8; CHECKED_HEADER_BYTES] {
        let shape = self.shape();
        checked_header(self.version, shape.value_len as u32, shape.key_len as u8, self.kind_byte())
    }

    /// The kind, and a bit for each optional field.
    #[inline(always)]
    fn kind_byte(&self) -> u8 {
        let shape = self.shape();
        self.kind as u8
            | if shape.has_flags { HAS_FLAGS } else { 0 }
            | if shape.has_cas { HAS_CAS } else { 0 }
            | if self.is_packed { IS_PACKED } else { 0 }
    }

    #[inline(always)]
    fn fill_header(&self, header: &mut [u8], crc: u32) {
        let (shape, kind) = (self.shape(), self.kind_byte());
        header[0..8].copy_from_slice(&self.version.0.to_le_bytes());
        header[8..12].copy_from_slice(&self.expiry.to_bits().to_le_bytes());
        header[12..16].copy_from_slice(&self.access.to_le_bytes());
        header[16..20].copy_from_slice(&(shape.value_len as u32).to_le_bytes());
        header[20..24].copy_from_slice(&crc.to_le_bytes());
        header[24..28].copy_from_slice(&[shape.key_len as u8, kind, self.token, self.mark]);
    }

    /// Writes the optional fields, key and value.
    #[inline(always)]
    pub(crate) fn fill_fields(&self, fields: &mut [u8]) {
        let mut at = 0;
        if self.flags != 0 {
            fields[..4].copy_from_slice(&self.flags.to_le_bytes());
            at += 4;
        }
        if let Some(cas) = self.explicit_cas {
            fields[at..at + 8].copy_from_slice(&cas.to_le_bytes());
            at += 8;
        }
        for part in [self.key, self.value[0], self.value[1]] {
            // Saves a call: only an append has two parts.
            if !part.is_empty() {
                fields[at..at + part.len()].copy_from_slice(part);
                at += part.len();
            }
        }
    }
}

/// CRC32C of the immutable bytes: version, value length, key length, kind, and everything after the
/// header.
#[inline]
pub(super) fn checksum(
    version: Version,
    value_len: u32,
    key_len: u8,
    kind: u8,
    rest: &[u8],
) -> u32 {
    crc32c_of_parts(&checked_header(version, value_len, key_len, kind), rest, &[])
}

/// The header fields that the checksum covers, in the order in which it reads them.
#[inline(always)]
pub(super) fn checked_header(
    version: Version,
    value_len: u32,
    key_len: u8,
    kind: u8,
) -> [u8; CHECKED_HEADER_BYTES] {
    let mut fixed = [0; CHECKED_HEADER_BYTES];
    fixed[0..8].copy_from_slice(&version.0.to_le_bytes());
    fixed[8..12].copy_from_slice(&value_len.to_le_bytes());
    fixed[12] = key_len;
    fixed[13] = kind;
    fixed
}
