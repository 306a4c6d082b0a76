//! Appends records to the open segments, through write buffers.
//!
//! Each class of time to live has one open segment, so that whole segments expire. A buffer is
//! written when the next record does not fit, and ends at a whole block. No record is in two
//! buffers.

use std::collections::VecDeque;
use std::time::Duration;

use super::entry::{Entry, EntryKey};
use super::io::{FlashBuffer, FlashIo, Origin, SpareBuffers};
use super::lateness::elapsed;
use super::options::FLASH_BLOCK_BYTES;
use super::seal::write_sealed;
use super::segments::{Loss, SegmentState, Segments};
use crate::expiry::{TTL_CLASSES, ttl_class};
use crate::record::RecordView;
use crate::time::{Expiry, Now};

/// Short, long and unlimited times to live.
pub(super) const CLASSES: usize = 3;
/// The padding at the end of such a buffer wastes 0.4 % on average.
const BUFFER_BYTES_MAX: u64 = 512 * 1024;
/// Each class can fill a buffer while others are being written.
const BUFFERS_MIN: u64 = 8;

pub(super) fn class_of(expiry: Expiry, now: Now) -> usize {
    ttl_class(expiry, now, true).saturating_sub(TTL_CLASSES - CLASSES)
}

/// The end of an open segment.
struct Head {
    segment: u32,
    /// The offset in the segment at which the buffer starts.
    start: u32,
    buffer: Option<FlashBuffer>,
    filled: u32,
}

struct PendingWrite {
    number: u64,
    segment: u32,
    start: u32,
    end: u32,
    since: Now,
    /// The write has completed, but an earlier one to its segment has not.
    is_done: bool,
}

pub(super) struct Writer {
    heads: [Option<Head>; CLASSES],
    /// Oldest first.
    pending: VecDeque<PendingWrite>,
    unsent: VecDeque<FlashIo>,
    writes: u64,
    spare: SpareBuffers,
    buffer_bytes: u32,
    /// Capacity of the buffers that are being written, and its limit.
    bytes_in_flight: u64,
    bytes_in_flight_max: u64,
}

impl Writer {
    pub(super) fn new(segments: &Segments) -> Self {
        let all = segments.flash.options.write_buffer_bytes;
        let each = (all / BUFFERS_MIN).clamp(FLASH_BLOCK_BYTES.into(), BUFFER_BYTES_MAX);
        Self {
            heads: [const { None }; CLASSES],
            pending: VecDeque::new(),
            unsent: VecDeque::new(),
            writes: 0,
            spare: SpareBuffers::new(all),
            buffer_bytes: 1 << each.ilog2(),
            bytes_in_flight: 0,
            bytes_in_flight_max: all.saturating_sub(each),
        }
    }

    /// Makes sure that `bytes` can be appended to the segment of `class`. Returns false if that
    /// needs a buffer or a segment that is not available. `kept_free` segments stay free.
    pub(super) fn prepare(
        &mut self,
        segments: &mut Segments,
        (class, bytes): (usize, u32),
        kept_free: usize,
        now: Now,
    ) -> bool {
        let segment_bytes = segments.flash.layout.segment_bytes();
        let has_buffer_room = |head: &Head| {
            let capacity = head.buffer.as_ref().map_or(0, FlashBuffer::capacity);
            u64::from(head.filled + bytes) <= capacity.min((segment_bytes - head.start).into())
        };
        self.forget_dropped(segments);
        if self.heads[class].as_ref().is_some_and(has_buffer_room) {
            return true;
        }
        self.write(segments, class, now);
        if let Some(full) = self.heads[class].take_if(|head| bytes > segment_bytes - head.start) {
            segments.close(full.segment);
        }
        if self.heads[class].is_none() && segments.free() > kept_free {
            let head = |segment| Head { segment, start: 0, buffer: None, filled: 0 };
            self.heads[class] = segments.open(class).map(head);
        }
        let Some(head) = &mut self.heads[class] else { return false };
        if self.bytes_in_flight <= self.bytes_in_flight_max {
            head.buffer = self.spare.take(bytes.max(self.buffer_bytes));
        }
        head.buffer.is_some()
    }

    /// Forgets the heads of segments that were dropped. Call it before they can be reused.
    pub(super) fn forget_dropped(&mut self, segments: &Segments) {
        for head in &mut self.heads {
            let dropped = head.take_if(|it| segments.get(it.segment).state != SegmentState::Open);
            dropped.and_then(|head| head.buffer).into_iter().for_each(|it| self.spare.put(it));
        }
    }

    /// Appends a record after a successful [`Writer::prepare`], and returns its entry.
    pub(super) fn append(
        &mut self,
        segments: &mut Segments,
        class: usize,
        key: EntryKey,
        (view, access): (RecordView<'_>, u32),
    ) -> Entry {
        const PREPARED: &str = "the append was prepared";
        let (head, layout) = (self.heads[class].as_mut().expect(PREPARED), &segments.flash.layout);
        let bytes = layout.stored_bytes(view.total());
        let address = layout.address(head.segment, head.start + head.filled);
        let salt = segments.shared(head.segment).salt().expect(PREPARED);
        let room = &mut head.buffer.as_mut().expect(PREPARED).bytes_mut()[head.filled as usize..];
        write_sealed((view, access), salt, address, &mut room[..bytes as usize]);
        head.filled += bytes;
        let entry = Entry::new(key, address, bytes);
        segments.add_record(entry, view, bytes);
        entry
    }

    /// Starts the write of a class's buffer, if it has records.
    fn write(&mut self, segments: &mut Segments, class: usize, now: Now) {
        let Some(Head { segment, start, buffer, filled }) = &mut self.heads[class] else { return };
        let Some(mut buffer) = buffer.take() else { return };
        if *filled == 0 {
            return self.spare.put(buffer);
        }
        let length = filled.next_multiple_of(FLASH_BLOCK_BYTES);
        buffer.bytes_mut()[*filled as usize..length as usize].fill(0);
        self.writes += 1;
        self.bytes_in_flight += buffer.capacity();
        let (number, segment, end) = (self.writes, *segment, *start + length);
        let position = segments.flash.layout.position(segments.shard, segment, *start);
        let write =
            PendingWrite { number, segment, start: *start, end, since: now, is_done: false };
        self.pending.push_back(write);
        self.unsent.push_back(FlashIo::new((Origin::Writer, number), position, buffer, length));
        segments.get_mut(segment).writes_in_flight += 1;
        (*start, *filled) = (end, 0);
    }

    /// Starts the writes of all buffers.
    pub(super) fn write_all(&mut self, segments: &mut Segments, now: Now) {
        self.forget_dropped(segments);
        (0..CLASSES).for_each(|class| self.write(segments, class, now));
    }

    /// Writes all buffers and closes their segments.
    pub(super) fn close_all(&mut self, segments: &mut Segments, now: Now) {
        self.write_all(segments, now);
        self.heads.iter_mut().flat_map(Option::take).for_each(|head| segments.close(head.segment));
    }

    pub(super) fn next_io(&mut self) -> Option<FlashIo> {
        self.unsent.pop_front()
    }

    /// Accepts a completed write. A failed one drops its segment.
    pub(super) fn finish(&mut self, segments: &mut Segments, io: FlashIo, is_written: bool) {
        let write = self.pending.iter_mut().find(|write| write.number == io.number);
        let write = write.expect("a write is pending until it has completed");
        write.is_done = true;
        let number = write.segment;
        self.bytes_in_flight -= io.buffer.capacity();
        self.spare.put(io.buffer);
        if !is_written {
            segments.drop(number, Loss::Failed);
        }
        self.pending.retain(|write| {
            let shared = segments.shared(number);
            let is_next =
                write.segment == number && write.is_done && write.start == shared.written();
            if is_next {
                shared.set_written(write.end);
                segments.get_mut(number).writes_in_flight -= 1;
            }
            !is_next
        });
        segments.mirror.iter().for_each(|mirror| mirror.describe(number, segments.saved(number)));
    }

    /// The bytes in the fullest open segment.
    pub(super) fn fullest(&self) -> Option<u32> {
        self.heads.iter().flatten().map(|head| head.start + head.filled).max()
    }

    /// Whether every write has completed.
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// The time that the oldest write has taken; `None` if all have completed.
    pub(super) fn delay(&self, now: Now) -> Option<Duration> {
        self.pending.front().map(|write| elapsed(write.since, now))
    }

    /// The bytes from `offset` on, if they are in a buffer that is still being filled.
    pub(super) fn buffered(&self, segment: u32, offset: u32) -> Option<&[u8]> {
        let head = self.heads.iter().flatten().find(|head| head.segment == segment)?;
        let from = offset.checked_sub(head.start)?;
        head.buffer.as_ref()?.bytes().get(from as usize..head.filled as usize)
    }
}
