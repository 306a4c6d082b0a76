//! A table of records that are being read from flash, or have been read and checked.

use std::collections::VecDeque;

use super::FlashShared;
use super::entry::{Entry, FlashPlace};
use super::io::{FlashBuffer, FlashIo, Origin, SpareBuffers};
use super::seal::{SEAL_BYTES, sealed_length};
use crate::hash::KeyHash;
use crate::record::{RecordView, has_valid_checksum, imported, parse_stored};
use crate::time::Seconds;

const READS_MAX: usize = SlotMask::BITS as usize;
/// A record that nobody has used is forgotten after the steady clock has ticked this often.
const UNUSED_TICKS_MAX: u32 = 2;

/// One bit for each slot of a table.
pub(super) type SlotMask = u128;

/// The limit for the buffers of one table, in a shard with this much memory.
pub(super) fn budget(memory_bytes: u64) -> u64 {
    (memory_bytes / 8).clamp(512 * 1024, 16 << 20)
}

/// The slots in a mask.
pub(super) fn slots_in(mut mask: SlotMask) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let slot = (mask != 0).then(|| mask.trailing_zeros() as usize)?;
        mask &= mask - 1;
        Some(slot)
    })
}

/// Why a record cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadFault {
    /// The read failed.
    Unreadable,
    /// The bytes are not the record. That is no error if the record has moved meanwhile.
    Mismatch,
}

/// A record that has passed all checks.
pub(super) struct ReadRecord {
    buffer: FlashBuffer,
    offset: usize,
}

impl ReadRecord {
    /// Checks the sealed record that starts at `offset` among the first `length` bytes.
    fn check(
        buffer: FlashBuffer,
        (offset, length): (usize, usize),
        place: FlashPlace,
    ) -> Result<Self, FlashBuffer> {
        let bytes = buffer.bytes().get(offset..length).unwrap_or_default();
        let is_valid = sealed_length(bytes, place.salt, place.entry.address()).is_some()
            && parse_stored(&bytes[SEAL_BYTES..]).is_ok_and(|it| {
                has_valid_checksum(&it, &bytes[SEAL_BYTES..])
                    && Entry::key_of(KeyHash::of(it.draft.key)) == place.entry.key()
            });
        if is_valid { Ok(Self { buffer, offset: offset + SEAL_BYTES }) } else { Err(buffer) }
    }

    pub(super) fn view(&self) -> RecordView<'_> {
        self.buffer.record(self.offset)
    }
}

enum ReadState {
    /// On the disk; the record will start at this offset of the buffer.
    Reading(usize),
    Ready(ReadRecord),
    /// The table's user deals with the record in another way.
    Elsewhere,
}

struct Read {
    place: FlashPlace,
    /// Unique in its table. The remainder by [`READS_MAX`] is its slot.
    number: u64,
    /// The last time at which it was not ready.
    since: Seconds,
    /// The capacity of its buffer.
    bytes: u64,
    state: ReadState,
}

pub(super) struct Reads {
    origin: Origin,
    slots: Box<[Option<Read>]>,
    occupied: SlotMask,
    ready: SlotMask,
    /// Reads that were started.
    count: u64,
    /// Capacity of all buffers.
    bytes: u64,
    bytes_max: u64,
    spare: SpareBuffers,
    unsent: VecDeque<FlashIo>,
}

impl Reads {
    pub(super) fn new(origin: Origin, bytes_max: u64) -> Self {
        Self {
            origin,
            slots: (0..READS_MAX).map(|_| None).collect(),
            occupied: 0,
            ready: 0,
            count: 0,
            bytes: 0,
            bytes_max,
            spare: SpareBuffers::new(bytes_max),
            unsent: VecDeque::new(),
        }
    }

    fn get(&self, slot: usize) -> &Read {
        self.slots[slot].as_ref().expect("the slot is occupied")
    }

    fn set_state(&mut self, slot: usize, state: ReadState) -> ReadState {
        let is_ready = matches!(state, ReadState::Ready(_));
        self.ready = self.ready & !(1 << slot) | SlotMask::from(is_ready) << slot;
        let read = self.slots[slot].as_mut().expect("the slot is occupied");
        std::mem::replace(&mut read.state, state)
    }

    pub(super) fn occupied(&self) -> SlotMask {
        self.occupied
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn ready(&self) -> SlotMask {
        self.ready
    }

    pub(super) fn place(&self, slot: usize) -> FlashPlace {
        self.get(slot).place
    }

    pub(super) fn find(&self, place: FlashPlace) -> Option<usize> {
        slots_in(self.occupied).find(|slot| self.place(*slot) == place)
    }

    /// The record, if it has been read.
    pub(super) fn record(&self, slot: usize) -> Option<RecordView<'_>> {
        match &self.get(slot).state {
            ReadState::Ready(record) => Some(record.view()),
            ReadState::Reading(_) | ReadState::Elsewhere => None,
        }
    }

    /// Occupies a slot for a record, with room for `bytes`. An urgent read displaces records that
    /// are ready and not in `kept`. Others leave a quarter of the table to urgent ones.
    /// Returns `None` if other reads have to end first.
    pub(super) fn reserve(
        &mut self,
        (place, bytes): (FlashPlace, u32),
        is_urgent: bool,
        kept: SlotMask,
        now: Seconds,
    ) -> Option<usize> {
        let (bytes, quarters) = (SpareBuffers::capacity_for(bytes), if is_urgent { 4 } else { 3 });
        while self.occupied.count_ones() as usize >= READS_MAX / 4 * quarters
            || self.bytes > 0 && self.bytes + bytes > self.bytes_max / 4 * quarters as u64
        {
            let unused = slots_in(self.ready & !kept).min_by_key(|slot| self.get(*slot).number);
            self.free(unused.filter(|_| is_urgent)?);
        }
        let slot = self.occupied.trailing_ones() as usize;
        self.count += 1;
        let number = self.count * READS_MAX as u64 + slot as u64;
        let state = ReadState::Elsewhere;
        self.slots[slot] = Some(Read { place, number, since: now, bytes, state });
        self.occupied |= 1 << slot;
        self.bytes += bytes;
        Some(slot)
    }

    /// The first and last offset of the read of a record, in its segment.
    fn extent(flash: &FlashShared, place: FlashPlace) -> (u32, u32) {
        let (alignment, layout) = (flash.options.read_alignment, &flash.layout);
        let (_, offset) = layout.split(place.entry.address());
        let end = (offset + place.entry.bytes()).next_multiple_of(alignment);
        (offset / alignment * alignment, end.min(layout.segment_bytes()))
    }

    /// The argument of [`Reads::reserve`] for a record that will be read.
    pub(super) fn sized(flash: &FlashShared, place: FlashPlace) -> (FlashPlace, u32) {
        let (start, end) = Self::extent(flash, place);
        (place, end - start)
    }

    /// Starts the read for a reserved slot. Returns false if there is no memory.
    pub(super) fn start(&mut self, flash: &FlashShared, slot: usize) -> bool {
        let Read { place, number, .. } = *self.get(slot);
        let (segment, offset) = flash.layout.split(place.entry.address());
        let (start, end) = Self::extent(flash, place);
        let Some(buffer) = self.spare.take(end - start) else { return false };
        let position = flash.layout.position(place.shard, segment, start);
        self.unsent.push_back(FlashIo::new((self.origin, number), position, buffer, end - start));
        self.set_state(slot, ReadState::Reading((offset - start) as usize));
        true
    }

    /// Fills a reserved slot from `bytes`, which start with the sealed record.
    pub(super) fn copy(&mut self, slot: usize, bytes: &[u8]) -> Result<(), ReadFault> {
        let length = bytes.len().min(self.place(slot).entry.bytes() as usize);
        let mut buffer = self.spare.take(length as u32).ok_or(ReadFault::Unreadable)?;
        buffer.bytes_mut()[..length].copy_from_slice(&bytes[..length]);
        self.accept(slot, buffer, (0, length))
    }

    fn accept(
        &mut self,
        slot: usize,
        buffer: FlashBuffer,
        bytes: (usize, usize),
    ) -> Result<(), ReadFault> {
        let checked = ReadRecord::check(buffer, bytes, self.place(slot));
        let record = checked.map_err(|buffer| self.spare.put(buffer));
        let record = record.map_err(|()| ReadFault::Mismatch)?;
        record.view().set_access(imported(record.view().access(), self.get(slot).since));
        self.set_state(slot, ReadState::Ready(record));
        Ok(())
    }

    pub(super) fn next_io(&mut self) -> Option<FlashIo> {
        self.unsent.pop_front()
    }

    /// Accepts a completed read, and returns its slot. That of a failed read stays occupied.
    pub(super) fn finish(
        &mut self,
        io: FlashIo,
        length: Option<usize>,
    ) -> (usize, Result<(), ReadFault>) {
        let slot = io.number as usize % READS_MAX;
        let ReadState::Reading(offset) = self.set_state(slot, ReadState::Elsewhere) else {
            unreachable!("a read keeps its slot until it has ended")
        };
        if length != Some(io.length as usize) {
            self.spare.put(io.buffer);
            return (slot, Err(ReadFault::Unreadable));
        }
        (slot, self.accept(slot, io.buffer, (offset, io.length as usize)))
    }

    /// Forgets old records, except those in `kept`.
    pub(super) fn expire(&mut self, kept: SlotMask, now: Seconds) {
        for slot in slots_in(self.occupied) {
            let read = self.slots[slot].as_mut().expect("the slot is occupied");
            if self.ready & 1 << slot == 0 {
                read.since = now;
            } else if now.0 >= read.since.0 + UNUSED_TICKS_MAX && kept & 1 << slot == 0 {
                self.free(slot);
            }
        }
    }

    /// Takes the record out of its slot, which stays occupied.
    pub(super) fn take(&mut self, slot: usize) -> Option<ReadRecord> {
        match self.set_state(slot, ReadState::Elsewhere) {
            ReadState::Ready(record) => Some(record),
            ReadState::Elsewhere => None,
            ReadState::Reading(_) => unreachable!("a read keeps its slot until it has ended"),
        }
    }

    pub(super) fn recycle(&mut self, record: ReadRecord) {
        self.spare.put(record.buffer);
    }

    /// Frees a slot that is not being read.
    pub(super) fn free(&mut self, slot: usize) {
        self.take(slot).into_iter().for_each(|record| self.recycle(record));
        self.bytes -= self.get(slot).bytes;
        self.slots[slot] = None;
        self.occupied &= !(1 << slot);
    }
}
