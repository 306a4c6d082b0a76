//! Bounds the bytes of received messages. RabbitMQ limits unacknowledged messages only by number,
//! and lapin reads whatever arrives, so this filter sits between the socket and lapin.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, BufReader};
use tokio::sync::Semaphore;
use tokio_util::io::StreamReader;

use crate::tls::Stream;

/// The size of the bodies that may wait in lapin. A larger body waits alone.
pub(super) const WAITING_BYTES_MAX: usize = 16 << 20;
const READ_BUFFER_BYTES: usize = 64 << 10;
/// RabbitMQ's frames have at most 128 KiB by default.
const FRAME_BYTES_MAX: usize = 16 << 20;

/// A frame has a type, a channel, the size of its payload, the payload, and an end marker.
const FRAME_HEAD_BYTES: usize = 7;
const FRAME_END: u8 = 0xce;
const CONTENT_HEADER: u8 = 2;
const CONTENT_BODY: u8 = 3;
/// The offset of the body's size in the frame of a content header.
const BODY_SIZE_AT: usize = FRAME_HEAD_BYTES + 4;

/// The memory budget of one connection. Call [`Inflow::release`] for every message that is taken
/// from lapin; otherwise the connection stops reading.
pub(super) struct Inflow {
    free_bytes: Arc<Semaphore>,
    message_bytes_max: usize,
}

impl Inflow {
    /// A body above `message_bytes_max` is cut off after one more byte, so it is still too large.
    pub fn new(message_bytes_max: usize) -> Self {
        Self { free_bytes: Arc::new(Semaphore::new(WAITING_BYTES_MAX)), message_bytes_max }
    }

    pub fn release(&self, body_bytes: usize) {
        self.free_bytes.add_permits(body_bytes.min(WAITING_BYTES_MAX));
    }

    /// Returns `stream` with the limits applied to its incoming frames.
    pub fn limit(&self, stream: Box<dyn Stream>) -> Box<dyn Stream> {
        let (reader, writer) = tokio::io::split(stream);
        let filter = FrameFilter {
            reader: BufReader::with_capacity(READ_BUFFER_BYTES, reader),
            free_bytes: Arc::clone(&self.free_bytes),
            body_bytes_max: self.message_bytes_max.saturating_add(1),
            body_bytes_left: 0,
        };
        let frames = futures_util::stream::try_unfold(filter, |mut filter| async move {
            filter.next_frames().await.map(|frames| Some((frames, filter)))
        });
        Box::new(tokio::io::join(StreamReader::new(Box::pin(frames)), writer))
    }
}

impl Drop for Inflow {
    fn drop(&mut self) {
        self.free_bytes.close();
    }
}

struct FrameFilter<R> {
    reader: BufReader<R>,
    free_bytes: Arc<Semaphore>,
    body_bytes_max: usize,
    /// The part of the current body that lapin still expects.
    body_bytes_left: usize,
}

impl<R: AsyncRead + Unpin> FrameFilter<R> {
    /// Waits for one frame, and adds those that need no waiting. The result is empty if all of them
    /// were cut off.
    async fn next_frames(&mut self) -> io::Result<Bytes> {
        let mut frames = Vec::new();
        loop {
            let start = frames.len();
            self.read_frame(&mut frames).await?;
            match frames[start] {
                CONTENT_HEADER => self.admit_body(&mut frames[start..]).await?,
                CONTENT_BODY => self.cut_body(&mut frames, start),
                _ => {}
            }
            if !self.has_ready_frame() {
                return Ok(frames.into());
            }
        }
    }

    /// Whether the next frame has arrived, and needs no more than the free part of the budget.
    fn has_ready_frame(&self) -> bool {
        let buffer = self.reader.buffer();
        let frame = buffer.first_chunk().and_then(|head| buffer.get(..frame_bytes(head)));
        let Some(frame) = frame else { return false };
        let size = frame.get(BODY_SIZE_AT..).and_then(<[u8]>::first_chunk);
        let fits =
            |size: &_| u64::from_be_bytes(*size) <= self.free_bytes.available_permits() as u64;
        frame[0] != CONTENT_HEADER || size.is_some_and(fits)
    }

    async fn read_frame(&mut self, frames: &mut Vec<u8>) -> io::Result<()> {
        let mut head = [0; FRAME_HEAD_BYTES];
        self.reader.read_exact(&mut head).await?;
        if frame_bytes(&head) > FRAME_BYTES_MAX {
            return Err(not_amqp());
        }
        frames.extend_from_slice(&head);
        let mut rest = (&mut self.reader).take((frame_bytes(&head) - FRAME_HEAD_BYTES) as u64);
        frames.reserve(frame_bytes(&head));
        while rest.limit() > 0 {
            if rest.read_buf(frames).await? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }

    /// Waits until the body that `header` announces fits into the budget.
    async fn admit_body(&mut self, header: &mut [u8]) -> io::Result<()> {
        let size = header.get_mut(BODY_SIZE_AT..).and_then(<[u8]>::first_chunk_mut);
        let size = size.ok_or_else(not_amqp)?;
        let bytes = u64::from_be_bytes(*size).min(self.body_bytes_max as u64);
        *size = bytes.to_be_bytes();
        self.body_bytes_left = bytes as usize;
        let needed = self.body_bytes_left.min(WAITING_BYTES_MAX) as u32;
        self.free_bytes.acquire_many(needed).await.map_err(io::Error::other)?.forget();
        Ok(())
    }

    /// Shortens or removes the last frame, which begins at `start`, if the body is too large.
    fn cut_body(&mut self, frames: &mut Vec<u8>, start: usize) {
        let payload_at = start + FRAME_HEAD_BYTES;
        let bytes = self.body_bytes_left.min(frames.len() - payload_at - 1);
        if bytes == 0 {
            return frames.truncate(start);
        }
        self.body_bytes_left -= bytes;
        frames[start + 3..payload_at].copy_from_slice(&(bytes as u32).to_be_bytes());
        frames.truncate(payload_at + bytes);
        frames.push(FRAME_END);
    }
}

/// The size of the whole frame that begins with `head`.
fn frame_bytes(head: &[u8; FRAME_HEAD_BYTES]) -> usize {
    let [_, _, _, size @ ..] = *head;
    FRAME_HEAD_BYTES + u32::from_be_bytes(size) as usize + 1
}

fn not_amqp() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the reply is not AMQP: check the port in `url`")
}
