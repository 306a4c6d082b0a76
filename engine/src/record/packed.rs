//! The value of a packed record. Only the memory and the flash files of a node have such records.
//!
//! ```text
//! plain length 3 | dictionary 1 | CRC32C of the plain value 4 | zstd frames
//! ```
//!
//! The record's own checksum covers these bytes, so it is moved and scrubbed like any other.

use super::draft::checksum;
use super::{Draft, ExportClocks, HEADER_BYTES, IS_PACKED, RecordView, Shape, TOKEN_ON_WIRE};
use crate::checksum::combine;
use crate::limits::{DICTIONARIES_MAX, PACKED_VALUE_BYTES_MAX};

/// The fields before the frames. Even corrupted ones are within their limits.
#[derive(Clone, Copy)]
pub(crate) struct PackedHead {
    pub(crate) plain_len: usize,
    /// Zero: it has none.
    pub(crate) dictionary: usize,
    pub(crate) crc: u32,
}

impl PackedHead {
    pub(crate) const BYTES: usize = 8;

    pub(crate) fn read(stored: &[u8]) -> Self {
        let word = stored.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        Self {
            plain_len: (word as usize & 0xff_ffff).min(PACKED_VALUE_BYTES_MAX),
            dictionary: (word >> 24) as usize % DICTIONARIES_MAX,
            crc: (word >> 32) as u32,
        }
    }

    pub(crate) fn to_bytes(self) -> [u8; Self::BYTES] {
        ((self.plain_len | self.dictionary << 24) as u64 | u64::from(self.crc) << 32).to_le_bytes()
    }
}

impl<'a> RecordView<'a> {
    #[inline(always)]
    pub(crate) fn is_packed(self) -> bool {
        self.key_len_and_kind()[1] & IS_PACKED != 0
    }

    #[inline]
    pub(crate) fn packed_head(self) -> Option<PackedHead> {
        self.is_packed().then(|| {
            let shape = self.shape();
            PackedHead::read(
                self.bytes(shape.key_at() + shape.key_len, shape.value_len.min(PackedHead::BYTES)),
            )
        })
    }

    /// The length of the value that the client has stored.
    #[inline]
    pub(crate) fn plain_len(self) -> usize {
        self.packed_head().map_or(self.stored_len() as usize, |head| head.plain_len)
    }

    /// The length of the record on a link.
    #[inline]
    pub(crate) fn plain_total(self) -> usize {
        Shape { value_len: self.plain_len(), ..self.shape() }.total()
    }

    /// The checksum of the record on a link.
    #[inline]
    pub(crate) fn plain_crc(self) -> u32 {
        let Some(head) = self.packed_head() else { return self.crc() };
        let (shape, [key_len, kind], len) =
            (self.shape(), self.key_len_and_kind(), head.plain_len as u32);
        let fields = self.bytes(HEADER_BYTES, shape.key_at() + shape.key_len - HEADER_BYTES);
        combine(checksum(self.version(), len, key_len, kind & !IS_PACKED, fields), head.crc, len)
    }

    /// A packed record in wire format. Without a `value` it is corrupted, and gets a wrong
    /// checksum, so that its receiver treats it like any corrupted record.
    pub(crate) fn unpacked_for_wire(
        self,
        value: Option<&'a [u8]>,
        clocks: ExportClocks,
    ) -> Draft<'a> {
        let (access, mark) = self.exported_access(clocks);
        let crc = Some(if value.is_some() { self.plain_crc() } else { !self.plain_crc() });
        Draft {
            access,
            mark,
            crc,
            token: self.token() & TOKEN_ON_WIRE,
            is_packed: false,
            value: [value.unwrap_or_default(), &[]],
            ..self.draft()
        }
    }
}
