//! A read or write of a flash file, and the memory that it uses.

use std::ops::Range;

use super::layout::FilePosition;
use super::options::FLASH_BLOCK_BYTES;
use crate::memory::{Arena, Reservation};
use crate::record::{Location, RecordView};
use crate::time::Seconds;

/// Memory that is aligned for direct I/O, and that does not move with this value.
pub(crate) struct FlashBuffer {
    arena: Arena,
    all: Reservation,
}

impl FlashBuffer {
    /// `None` if the kernel has no memory.
    pub(crate) fn new(bytes: usize) -> Option<Self> {
        let arena = Arena::buffer(bytes).ok()?;
        Some(Self { arena, all: Reservation { offset: 0, bytes } })
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        self.arena.filled(&self.all)
    }

    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        self.arena.unfilled(&mut self.all)
    }

    pub(super) fn capacity(&self) -> u64 {
        self.all.bytes as u64
    }

    /// The record at `offset`, whose lengths the caller has checked. The slice of
    /// [`FlashBuffer::bytes`] must not be in use while the view changes the record.
    pub(crate) fn record(&self, offset: usize) -> RecordView<'_> {
        RecordView::at(&self.arena, Location::from_offset(offset as u64))
    }
}

/// Buffers for reuse, so that a read or write needs no system call for its memory.
pub(super) struct SpareBuffers {
    /// By the logarithm of their capacity.
    classes: [Vec<FlashBuffer>; 32],
    bytes: u64,
    bytes_max: u64,
}

impl SpareBuffers {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self { classes: Default::default(), bytes: 0, bytes_max }
    }

    /// The capacity of a buffer for `bytes`.
    pub(super) fn capacity_for(bytes: u32) -> u64 {
        u64::from(bytes.max(FLASH_BLOCK_BYTES)).next_power_of_two()
    }

    pub(super) fn take(&mut self, bytes: u32) -> Option<FlashBuffer> {
        let capacity = Self::capacity_for(bytes);
        let spare = self.classes[capacity.ilog2() as usize].pop();
        spare.inspect(|_| self.bytes -= capacity).or_else(|| FlashBuffer::new(capacity as usize))
    }

    /// Keeps a buffer, at the cost of those of other sizes.
    pub(super) fn put(&mut self, buffer: FlashBuffer) {
        let (capacity, own) = (buffer.capacity(), buffer.capacity().ilog2() as usize);
        while self.bytes + capacity > self.bytes_max {
            let others = self.classes.iter_mut().enumerate().filter(|(class, _)| *class != own);
            let Some(other) = others.rev().find_map(|(_, spare)| spare.pop()) else { return };
            self.bytes -= other.capacity();
        }
        self.bytes += capacity;
        self.classes[own].push(buffer);
    }
}

/// The part of the engine that an I/O belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Reader,
    Load,
    Walk,
    Cleaner,
    Writer,
}

/// A read or a write that a [`Reader`](crate::Reader) or a [`Shard`](crate::Shard) needs. Execute
/// it, and return it with the result to the one that it came from. Any number may be in flight, and
/// complete in any order.
///
/// Its bytes are aligned for direct I/O, and stay in place while it is moved.
pub struct FlashIo {
    pub(super) origin: Origin,
    /// Identifies it within its origin.
    pub(super) number: u64,
    pub(super) position: FilePosition,
    pub(super) buffer: FlashBuffer,
    pub(super) length: u32,
    /// Set when it is passed to the caller.
    pub(super) started: Seconds,
}

impl FlashIo {
    pub(super) fn new(
        (origin, number): (Origin, u64),
        position: FilePosition,
        buffer: FlashBuffer,
        length: u32,
    ) -> Self {
        Self { origin, number, position, buffer, length, started: Seconds(0) }
    }

    /// Whether to write [`FlashIo::bytes`]. Otherwise, read into [`FlashIo::bytes_mut`].
    pub fn is_write(&self) -> bool {
        self.origin == Origin::Writer
    }

    /// Whether it came from a reader and not from a shard.
    pub fn is_of_reader(&self) -> bool {
        self.origin == Origin::Reader
    }

    /// The position of its file in [`FlashOptions::file_bytes`](crate::FlashOptions::file_bytes).
    pub fn file(&self) -> usize {
        self.position.file
    }

    /// The offset in the file.
    pub fn offset(&self) -> u64 {
        self.position.offset
    }

    /// The bytes to write.
    pub fn bytes(&self) -> &[u8] {
        &self.buffer.bytes()[self.range()]
    }

    /// The memory to read into.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        let range = self.range();
        &mut self.buffer.bytes_mut()[range]
    }

    fn range(&self) -> Range<usize> {
        0..self.length as usize
    }
}
