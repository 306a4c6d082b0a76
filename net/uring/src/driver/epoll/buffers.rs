//! The memory that connections receive into under epoll.

use std::io;
use std::ops::Range;

use memmap2::MmapMut;

use crate::driver::Chunk;
use crate::limits::{
    RECEIVE_BUFFER_BYTES, RECEIVE_BUFFERS, RECEIVE_BUFFERS_MIN, SHARED_BUFFER_BYTES,
};

/// One area that is filled from its start. It begins again whenever all chunks are released, which
/// is after most turns, so it stays in the processor's cache.
pub struct ReceiveArea {
    memory: MmapMut,
    filled: usize,
    /// Chunks that have not been released.
    chunks: usize,
}

impl ReceiveArea {
    /// Maps as much memory as the buffers of a ring would take.
    pub fn new(bytes_max: u64) -> io::Result<Self> {
        let least = usize::from(RECEIVE_BUFFERS_MIN) * RECEIVE_BUFFER_BYTES;
        let most = usize::from(RECEIVE_BUFFERS) * SHARED_BUFFER_BYTES;
        let memory = MmapMut::map_anon((bytes_max as usize).clamp(least, most))?;
        Ok(Self { memory, filled: 0, chunks: 0 })
    }

    /// Whether the longest chunk fits.
    pub fn has_room(&self) -> bool {
        self.filled + SHARED_BUFFER_BYTES <= self.memory.len()
    }

    /// Memory for the next chunk. Requires [`ReceiveArea::has_room`].
    pub fn room(&mut self, bytes: usize) -> &mut [u8] {
        &mut self.memory[self.filled..self.filled + bytes.min(SHARED_BUFFER_BYTES)]
    }

    /// Turns the first `bytes` of the room into a chunk.
    pub fn take(&mut self, bytes: usize) -> Chunk {
        let chunk = Chunk { buffer: 0, at: self.filled as u32, bytes: bytes as u32 };
        self.filled += bytes;
        self.chunks += 1;
        chunk
    }

    #[inline]
    pub fn bytes(&self, chunk: &Chunk) -> &[u8] {
        &self.memory[range(chunk)]
    }

    pub fn bytes_mut(&mut self, chunk: &Chunk) -> &mut [u8] {
        &mut self.memory[range(chunk)]
    }

    #[inline]
    pub fn release(&mut self, _chunk: Chunk) {
        self.chunks -= 1;
        if self.chunks == 0 {
            self.filled = 0;
        }
    }
}

#[inline]
fn range(chunk: &Chunk) -> Range<usize> {
    chunk.at as usize..(chunk.at + chunk.bytes) as usize
}
