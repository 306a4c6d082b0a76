//! Replies of one connection that have not been sent.
//!
//! Small replies are encoded into one buffer. A long value is not copied: it stays pinned in the
//! engine's memory, and only its position in the byte stream is stored.
//!
//! ```text
//! bytes    [VALUE k 0 1048576\r\n][\r\nEND\r\n][VALUE ...]
//!                                ^ at
//! pinned                         [ 1 MiB of the value, in its extent ]
//! ```

use std::collections::VecDeque;
use std::iter;
use std::ops::Range;

use crate::checksum::crc32c_append;
use crate::limits::OUTPUT_BYTES_HIGH;
use crate::reader::PinnedValue;

/// A pinned value and its position in the byte stream.
pub struct PinnedSegment {
    /// Offset in [`SendBuffer::bytes`] before which the value is sent.
    pub at: usize,
    /// The value.
    pub value: PinnedValue,
}

/// The unsent replies of one connection. Once they are sent, the buffers return to the worker's
/// pool.
#[derive(Default)]
pub struct SendBuffer {
    /// Encoded replies.
    pub bytes: Vec<u8>,
    /// Pinned values between the encoded bytes, in order of `at`.
    pub pinned: VecDeque<PinnedSegment>,
    pinned_bytes: usize,
    /// Bytes reserved for pending replies.
    pub reserved: usize,
    /// Bytes that it may hold above the usual limit.
    pub extra: usize,
}

impl SendBuffer {
    /// Whether the unsent replies have reached the limit at which a session stops parsing.
    #[inline]
    pub fn is_full(&self) -> bool {
        let over = (self.len() + self.reserved).checked_sub(OUTPUT_BYTES_HIGH);
        over.is_some_and(|over| over >= self.extra)
    }

    /// Total length of the pinned values.
    pub fn pinned_bytes(&self) -> usize {
        self.pinned_bytes
    }

    /// Appends encoded bytes.
    #[inline]
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Appends a pinned value without copying it.
    pub fn push_pinned(&mut self, value: PinnedValue) {
        self.pinned_bytes += value.bytes().len();
        self.pinned.push_back(PinnedSegment { at: self.bytes.len(), value });
    }

    /// Appends the part of `other` whose encoded bytes are in `range`, with its pinned values. The
    /// parts of `other` must be taken in order.
    pub fn take(&mut self, other: &mut SendBuffer, range: Range<usize>) {
        let base = self.bytes.len();
        // A value at the end of the range belongs to this part, because its header is before it.
        while other.pinned.front().is_some_and(|pinned| pinned.at <= range.end) {
            let pinned = other.pinned.pop_front().expect("the loop has checked it");
            let value_bytes = pinned.value.bytes().len();
            other.pinned_bytes -= value_bytes;
            self.pinned_bytes += value_bytes;
            self.pinned.push_back(PinnedSegment {
                at: base + pinned.at - range.start,
                value: pinned.value,
            });
        }
        self.bytes.extend_from_slice(&other.bytes[range]);
    }

    /// All pieces in order: encoded bytes and pinned values. Some may be empty.
    pub fn pieces(&self) -> impl Iterator<Item = &[u8]> {
        let mut from = 0;
        let parts = self.pinned.iter().flat_map(move |pinned| {
            let bytes = &self.bytes[from..pinned.at];
            from = pinned.at;
            [bytes, pinned.value.bytes()]
        });
        let tail_start = self.pinned.back().map_or(0, |pinned| pinned.at);
        parts.chain(iter::once(&self.bytes[tail_start..]))
    }

    /// The length and the CRC32C of everything after the offset `start` in [`SendBuffer::bytes`].
    /// A pinned record counts as it was stored, so the checksum does not match if it is corrupted.
    /// Cost: one pass over the encoded bytes; such a record's value is not read.
    pub fn measure_after(&self, start: usize) -> (usize, u32) {
        let first = self.pinned.partition_point(|pinned| pinned.at <= start);
        let (mut from, mut length, mut crc) = (start, self.bytes.len() - start, 0);
        for PinnedSegment { at, value } in self.pinned.range(first..) {
            crc = value.crc32c_after(crc32c_append(crc, &self.bytes[from..*at]));
            (from, length) = (*at, length + value.bytes().len());
        }
        (length, crc32c_append(crc, &self.bytes[from..]))
    }

    /// Number of unsent bytes, including pinned values.
    #[inline]
    pub fn len(&self) -> usize {
        self.bytes.len() + self.pinned_bytes
    }

    /// Whether there are no unsent bytes.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Removes all contents and keeps the buffer.
    #[inline]
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.pinned.clear();
        self.pinned_bytes = 0;
        self.reserved = 0;
    }
}
