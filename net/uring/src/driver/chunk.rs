//! A handle to received bytes.

/// Received bytes in a buffer of the driver. Release it, or the buffer is never reused.
#[must_use = "the buffer is not reused until the chunk is released"]
pub struct Chunk {
    pub(super) buffer: u16,
    pub(super) at: u32,
    pub(super) bytes: u32,
}
