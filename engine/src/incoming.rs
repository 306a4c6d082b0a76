//! Receives large values directly into their final memory.
//!
//! A large record has its own extent, so its value is received there instead of being copied:
//!
//! ```text
//! Shard::receive        reserves the extent and writes the key   any worker
//! IncomingRecord::room  receives the value as it arrives         the same worker, or the kernel
//! Store::incoming       hands the extent to the record's shard,  the shard's owner
//!                       which adds header and index entry
//! ```
//!
//! Unfinished records count towards the memory limit. Once they use a quarter of it, further
//! uploads wait.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::checksum::{copy_with_crc32c, crc32c, crc32c_append};
use crate::hash::ShardId;
use crate::heap::Span;
use crate::limits::INCOMING_SHARE;
use crate::memory::Reservation;
use crate::record::{Draft, HEADER_BYTES, ReceivedExtent, Shape};
use crate::shared::Shared;

/// A large record whose value is being received.
///
/// [`Shard::receive`](crate::Shard::receive) creates it. Add the value with
/// [`IncomingRecord::fill`], or with [`IncomingRecord::room`] and [`IncomingRecord::advance`],
/// until nothing is [missing](IncomingRecord::missing). Then pass it in
/// [`Store::incoming`](crate::Store::incoming). If it is dropped before it is stored, its memory is
/// released.
pub struct IncomingRecord {
    shared: Arc<Shared>,
    /// The extent, and the shard whose heap it is in.
    shard: ShardId,
    span: Span,
    /// The whole record.
    room: Reservation,
    shape: Shape,
    /// Bytes of the value that have arrived.
    received: usize,
    /// CRC32C of the bytes after the header that have arrived.
    crc: u32,
    /// The extent has been passed to another owner.
    is_detached: AtomicBool,
}

/// The boxes of stored records, for the next ones.
#[derive(Default)]
#[expect(clippy::vec_box, reason = "the boxes are what is reused")]
pub(crate) struct SpareRecords(Vec<Box<IncomingRecord>>);

impl SpareRecords {
    const MAX: usize = 64;

    /// Keeps the box of a stored record. Any other record is dropped, which frees its extent.
    pub(crate) fn keep(&mut self, mut record: Box<IncomingRecord>) {
        if *record.is_detached.get_mut() && self.0.len() < Self::MAX {
            self.0.push(record);
        }
    }

    pub(crate) fn boxed(&mut self, record: IncomingRecord) -> Box<IncomingRecord> {
        let Some(mut spare) = self.0.pop() else { return Box::new(record) };
        *spare = record;
        spare
    }
}

impl Shared {
    /// Charges an unfinished record to the limit for uploads. Returns false if the limit is
    /// reached. A single record may exceed the limit, so that a large one does not wait until all
    /// others have finished.
    pub(crate) fn charge_incoming(&self, bytes: u64) -> bool {
        let limit = self.pool.limit() / INCOMING_SHARE;
        let charge = |unfinished| (unfinished < limit).then_some(unfinished + bytes);
        self.incoming_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, charge).is_ok()
    }

    pub(crate) fn refund_incoming(&self, bytes: u64) {
        self.incoming_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl IncomingRecord {
    /// Prepares an extent for the record of `draft`, whose value will have the length in `shape`.
    pub(crate) fn new(
        shared: &Arc<Shared>,
        (shard, span): (ShardId, Span),
        draft: &Draft<'_>,
        shape: Shape,
    ) -> Self {
        let offset = span.record_offset();
        let mut record = Self {
            shared: Arc::clone(shared),
            shard,
            span,
            room: Reservation { offset, bytes: shape.total() },
            shape,
            received: 0,
            crc: 0,
            is_detached: AtomicBool::new(false),
        };
        record.write_key(draft);
        record
    }

    /// Writes the bytes between header and value, and the padding after the value.
    fn write_key(&mut self, draft: &Draft<'_>) {
        let value_at = self.value_at();
        let head = &mut self.reserved(HEADER_BYTES, value_at)[..];
        draft.fill_fields(head);
        let crc = crc32c(head);
        self.crc = crc;
        let (end, total) = (self.shape.end(), self.shape.total());
        self.reserved(end, total).fill(0);
    }

    /// The memory for the missing part of the value.
    pub fn room(&mut self) -> &mut [u8] {
        let from = self.value_at() + self.received;
        let end = self.shape.end();
        self.reserved(from, end)
    }

    /// Records that `bytes` were written to the start of [`IncomingRecord::room`]. Cost: their
    /// checksum.
    ///
    /// # Panics
    /// If `bytes` exceeds the missing part of the value.
    pub fn advance(&mut self, bytes: usize) {
        let crc = crc32c_append(self.crc, &self.room()[..bytes]);
        self.crc = crc;
        self.received += bytes;
    }

    /// Copies the next bytes of the value from the start of `input`, and returns the rest.
    pub fn fill<'i>(&mut self, input: &'i [u8]) -> &'i [u8] {
        let (value, rest) = input.split_at(input.len().min(self.missing()));
        self.crc = copy_with_crc32c(self.crc, &mut self.room()[..value.len()], value);
        self.received += value.len();
        rest
    }

    /// The length of the whole value.
    pub fn value_bytes(&self) -> usize {
        self.shape.value_len
    }

    /// Number of bytes of the value that have not arrived.
    pub fn missing(&self) -> usize {
        self.shape.value_len - self.received
    }

    /// The bytes of the value that have arrived.
    pub fn value(&self) -> &[u8] {
        &self.shared.arena.filled(&self.room)[self.value_at()..self.value_at() + self.received]
    }

    /// Moves the record out of a shared borrow, for a store that is sent to another worker. `None`
    /// if it was moved before.
    pub fn detach(&self) -> Option<Self> {
        if self.is_detached.swap(true, Ordering::Relaxed) {
            return None;
        }
        let Self { ref shared, shard, span, ref room, shape, received, crc, .. } = *self;
        Some(Self {
            shared: Arc::clone(shared),
            shard,
            span,
            room: Reservation { ..*room },
            shape,
            received,
            crc,
            is_detached: AtomicBool::new(false),
        })
    }

    /// Transfers the extent to its shard, which must publish the record and later free its memory.
    pub(crate) fn take_extent(&self, shard: ShardId, shape: Shape) -> ReceivedExtent {
        assert!(
            self.missing() == 0 && self.shape == shape && self.shard == shard,
            "the stored record must have the announced key and lengths"
        );
        assert!(
            !self.is_detached.swap(true, Ordering::Relaxed),
            "an incoming record was stored twice"
        );
        self.shared.refund_incoming(shape.total() as u64);
        ReceivedExtent { span: self.span, crc: self.crc }
    }

    fn value_at(&self) -> usize {
        self.shape.end() - self.shape.value_len
    }

    fn reserved(&mut self, from: usize, to: usize) -> &mut [u8] {
        &mut self.shared.arena.unfilled(&mut self.room)[from..to]
    }
}

impl Drop for IncomingRecord {
    fn drop(&mut self) {
        if *self.is_detached.get_mut() {
            return;
        }
        self.shared.refund_incoming(self.shape.total() as u64);
        let heap = &self.shared.shards[usize::from(self.shard.0)].shared_heap;
        heap.change(|heap| heap.cancel(self.shared.memory(), self.span));
    }
}

impl fmt::Debug for IncomingRecord {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "IncomingRecord({} of {} bytes)", self.received, self.shape.value_len)
    }
}
