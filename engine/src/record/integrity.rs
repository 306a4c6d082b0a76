//! Detection of corrupted records in memory: a quick check of the lengths, and a full check of the
//! checksum.

use crate::checksum::{combine, crc32c_append, crc32c_of_parts};
use crate::hash::KeyHash;
use crate::limits::KEY_BYTES_MAX;
use crate::record::draft::{checked_header, checksum};
use crate::record::{HAS_CAS, HAS_FLAGS, HEADER_BYTES, IS_PACKED, RecordKind, RecordView, Shape};

/// A partially computed checksum.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartialChecksum {
    crc: u32,
    /// Number of bytes after the header that are included.
    done: usize,
}

impl RecordView<'_> {
    /// Whether kind and lengths are possible for a record of at most `left` bytes.
    pub(crate) fn is_plausible(self, left: u64) -> bool {
        self.plausible_shape(left).is_some()
    }

    /// The layout, if kind and lengths are possible for a record of at most `left` bytes. Cost: a
    /// few loads.
    #[inline]
    pub(crate) fn plausible_shape(self, left: u64) -> Option<Shape> {
        let [key_len, kind] = self.key_len_and_kind();
        let shape = self.shape_of(key_len, kind);
        let is_plausible = kind & !(HAS_FLAGS | HAS_CAS | IS_PACKED) <= RecordKind::Flush as u8
            && (1..=KEY_BYTES_MAX).contains(&shape.key_len)
            && shape.total() as u64 <= left;
        is_plausible.then_some(shape)
    }

    /// The record's length, including padding, and the hash of its key. `None` if kind and lengths
    /// are impossible for a record of at most `left` bytes. Cost: a few loads and the hash; every
    /// walk over a slab calls this for each record.
    #[inline]
    pub(crate) fn measure(self, left: u64) -> Option<(u64, KeyHash)> {
        let shape = self.plausible_shape(left)?;
        Some((shape.total() as u64, KeyHash::of(self.bytes(shape.key_at(), shape.key_len))))
    }

    /// Whether the record matches its checksum. Cost: one pass over the record.
    pub(crate) fn is_intact(self) -> bool {
        self.is_intact_prefetching(&[])
    }

    /// Like [`RecordView::is_intact`]. Prefetches `upcoming` while it computes the checksum.
    pub(crate) fn is_intact_prefetching(self, upcoming: &[u8]) -> bool {
        let (shape, [key_len, kind]) = (self.shape(), self.key_len_and_kind());
        let rest = self.bytes(HEADER_BYTES, shape.end() - HEADER_BYTES);
        let header = checked_header(self.version(), shape.value_len as u32, key_len, kind);
        crc32c_of_parts(&header, rest, upcoming) == self.crc()
    }

    /// The CRC32C of earlier bytes, whose checksum is `crc`, followed by the value as it was
    /// stored. The value is not read: a CRC is linear, so the record's own checksum gives the
    /// result once the bytes before the value are cancelled out.
    pub(crate) fn value_crc32c_after(self, crc: u32) -> u32 {
        let (shape, [key_len, kind]) = (self.shape(), self.key_len_and_kind());
        let fields = self.bytes(HEADER_BYTES, shape.key_at() + shape.key_len - HEADER_BYTES);
        let before = checksum(self.version(), shape.value_len as u32, key_len, kind, fields);
        combine(crc ^ before, self.crc(), shape.value_len as u32)
    }

    /// Like [`RecordView::is_intact`], but reads at most `bytes` bytes. `None` means that the check
    /// is incomplete: call this again with the same `partial`.
    pub(crate) fn checksum_step(
        self,
        partial: &mut Option<PartialChecksum>,
        bytes: usize,
    ) -> Option<bool> {
        let shape = self.shape();
        let [key_len, kind] = self.key_len_and_kind();
        let begin = || PartialChecksum {
            crc: checksum(self.version(), shape.value_len as u32, key_len, kind, &[]),
            done: 0,
        };
        let PartialChecksum { crc, done } = partial.take().unwrap_or_else(begin);
        let left = shape.end() - HEADER_BYTES - done;
        let chunk_len = left.min(bytes);
        let crc = crc32c_append(crc, self.bytes(HEADER_BYTES + done, chunk_len));
        if chunk_len < left {
            *partial = Some(PartialChecksum { crc, done: done + chunk_len });
            return None;
        }
        Some(crc == self.crc())
    }
}
