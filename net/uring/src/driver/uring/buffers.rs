//! Receive buffers, and the buffer ring that provides them to the kernel. The `SAFETY` comments
//! cite these rules by number:
//!
//! 1. A buffer belongs to the kernel from [`ReceiveBuffers::provide`] until a completion names it,
//!    and then to the worker until [`ReceiveBuffers::release`]. With incremental consumption a
//!    buffer is shared: the part that a completion named belongs to the worker, the rest after it
//!    to the kernel.
//! 2. The buffers and their ring are never freed.
#![allow(unsafe_code)]

use std::io;
use std::sync::atomic::{AtomicU16, Ordering};

use io_uring::types::BufRingEntry;
use io_uring::{Submitter, cqueue};
use memmap2::MmapMut;

use crate::driver::{Chunk, Received};
use crate::limits::{
    RECEIVE_BUFFER_BYTES, RECEIVE_BUFFERS, RECEIVE_BUFFERS_MIN, RECEIVE_BUFFERS_WHOLE,
    SHARED_BUFFER_BYTES, UDP_BUFFER_BYTES, UDP_BUFFERS,
};

/// How the kernel consumes receive buffers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Buffering {
    /// Incrementally, if the kernel supports it.
    Best,
    /// Each receive uses a whole buffer.
    Whole,
}

/// The buffer group of connections.
pub const BUFFER_GROUP: u16 = 0;
/// The buffer group of datagrams.
pub const DATAGRAM_GROUP: u16 = 1;
/// `IOU_PBUF_RING_INC`: incremental consumption (Linux 6.12).
const INCREMENTAL: u16 = 2;

/// A group of receive buffers of the same size, and their buffer ring.
pub struct ReceiveBuffers {
    entries: *mut BufRingEntry,
    memory: *mut u8,
    count: u16,
    buffer_bytes: usize,
    /// Position after the last buffer returned to the kernel.
    tail: u16,
    states: Box<[BufferState]>,
}

/// The state of a buffer since it was provided to the kernel.
#[derive(Clone, Copy, Default)]
struct BufferState {
    /// Bytes that the kernel has filled.
    filled: u32,
    /// Chunks that have not been released.
    chunks: u32,
    /// Whether the kernel has finished with the buffer. It is then provided again once its last
    /// chunk is released.
    finished: bool,
}

impl ReceiveBuffers {
    /// Registers the buffers for datagrams. Each datagram uses a whole buffer, because the kernel
    /// truncates one that does not fit into the rest of a buffer.
    pub fn for_datagrams(submitter: &Submitter<'_>) -> io::Result<Self> {
        Self::register(submitter, DATAGRAM_GROUP, (UDP_BUFFERS, UDP_BUFFER_BYTES), 0)
    }

    /// Registers the buffers for connections, incremental if the kernel supports it: then fewer are
    /// enough, because small requests of many connections share one. They take at most `bytes_max`,
    /// unless that is less than [`RECEIVE_BUFFERS_MIN`] buffers.
    pub fn new(
        submitter: &Submitter<'_>,
        buffering: Buffering,
        bytes_max: u64,
    ) -> io::Result<Self> {
        let bytes_max =
            (bytes_max as usize).max(usize::from(RECEIVE_BUFFERS_MIN) * RECEIVE_BUFFER_BYTES);
        let fitting = |wanted: u16, bytes: usize| {
            (1 << (bytes_max / bytes).min(wanted.into()).ilog2(), bytes)
        };
        if buffering == Buffering::Whole {
            return Self::register(
                submitter,
                BUFFER_GROUP,
                fitting(RECEIVE_BUFFERS_WHOLE, RECEIVE_BUFFER_BYTES),
                0,
            );
        }
        match Self::register(
            submitter,
            BUFFER_GROUP,
            fitting(RECEIVE_BUFFERS, SHARED_BUFFER_BYTES),
            INCREMENTAL,
        ) {
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
                Self::new(submitter, Buffering::Whole, bytes_max as u64)
            }
            result => result,
        }
    }

    fn register(
        submitter: &Submitter<'_>,
        group: u16,
        (count, buffer_bytes): (u16, usize),
        flags: u16,
    ) -> io::Result<Self> {
        let entries_bytes = usize::from(count) * size_of::<BufRingEntry>();
        let entries: &'static mut MmapMut = Box::leak(Box::new(MmapMut::map_anon(entries_bytes)?));
        let address = entries.as_mut_ptr();
        // SAFETY: the mapping has room for `count` entries, starts at a page and is never unmapped
        // (2).
        unsafe { submitter.register_buf_ring_with_flags(address as u64, count, group, flags)? };
        let memory_bytes = usize::from(count) * buffer_bytes;
        let memory: &'static mut MmapMut = Box::leak(Box::new(MmapMut::map_anon(memory_bytes)?));
        let mut buffers = Self {
            entries: address.cast(),
            memory: memory.as_mut_ptr(),
            count,
            buffer_bytes,
            tail: 0,
            states: vec![BufferState::default(); usize::from(count)].into(),
        };
        (0..count).for_each(|buffer| buffers.provide(buffer));
        buffers.publish();
        Ok(buffers)
    }

    /// Provides a buffer to the kernel with the next [`ReceiveBuffers::publish`].
    fn provide(&mut self, buffer: u16) {
        let index = usize::from(self.tail & (self.count - 1));
        // SAFETY: the index is below `count`. The kernel reads entries before the published tail
        // only, and there are as many entries as buffers, so this one is not among them. The
        // mapping is zeroed, hence initialised.
        let entry = unsafe { &mut *self.entries.add(index) };
        entry.set_addr(self.start(buffer) as u64);
        entry.set_len(self.buffer_bytes as u32);
        entry.set_bid(buffer);
        self.states[usize::from(buffer)] = BufferState::default();
        self.tail = self.tail.wrapping_add(1);
    }

    /// Makes the provided buffers available to the kernel.
    pub fn publish(&mut self) {
        // SAFETY: `entries` is the base of the ring, which is initialised.
        let tail = unsafe { BufRingEntry::tail(self.entries) }.cast_mut();
        // SAFETY: the tail is aligned, lives as long as the mapping (2), and is accessed atomically
        // by both sides.
        unsafe { AtomicU16::from_ptr(tail) }.store(self.tail, Ordering::Release);
    }

    /// Interprets the result and flags of a receive completion.
    pub fn received(&mut self, result: Result<u32, i32>, flags: u32) -> Received {
        match (result, cqueue::buffer_select(flags)) {
            (Ok(bytes), Some(buffer)) => {
                let state = &mut self.states[usize::from(buffer)];
                let at = state.filled;
                state.filled += bytes;
                assert!(
                    state.filled as usize <= self.buffer_bytes,
                    "the kernel cannot write past a buffer"
                );
                state.chunks += 1;
                state.finished = !cqueue::buffer_more(flags);
                let chunk = Chunk { buffer, at, bytes };
                if bytes > 0 {
                    return Received::Bytes(chunk);
                }
                self.release(chunk);
                Received::End
            }
            (Ok(_), None) => Received::End,
            (Err(number), _) => Received::of_error(number),
        }
    }

    pub fn bytes(&self, chunk: &Chunk) -> &[u8] {
        assert!(
            (chunk.at + chunk.bytes) as usize <= self.buffer_bytes,
            "checked when it was received"
        );
        // SAFETY: the range is inside its buffer and initialised (the mapping is zeroed). It
        // belongs to the worker until the chunk, which is borrowed here, is released (1).
        unsafe {
            std::slice::from_raw_parts(
                self.start(chunk.buffer).add(chunk.at as usize),
                chunk.bytes as usize,
            )
        }
    }

    pub fn bytes_mut(&mut self, chunk: &Chunk) -> &mut [u8] {
        assert!(
            (chunk.at + chunk.bytes) as usize <= self.buffer_bytes,
            "checked when it was received"
        );
        // SAFETY: as in `bytes`. No other slice of the chunk exists, because this one borrows all
        // buffers mutably, and the kernel writes only after the bytes that it has reported (1).
        unsafe {
            std::slice::from_raw_parts_mut(
                self.start(chunk.buffer).add(chunk.at as usize),
                chunk.bytes as usize,
            )
        }
    }

    pub fn release(&mut self, chunk: Chunk) {
        let state = &mut self.states[usize::from(chunk.buffer)];
        state.chunks -= 1;
        if state.chunks == 0 && state.finished {
            self.provide(chunk.buffer);
        }
    }

    fn start(&self, buffer: u16) -> *mut u8 {
        assert!(buffer < self.count, "the kernel names only buffers that it was given");
        // SAFETY: there are `count` consecutive buffers.
        unsafe { self.memory.add(usize::from(buffer) * self.buffer_bytes) }
    }
}
