//! An authenticated connection that shares its thread with many others.

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ringcache_uring::driver::Outgoing;
use ringcache_uring::limits::RECEIVE_BUFFER_BYTES;
use ringcache_worker::tls::ends::EstablishedChannel;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::peer::PeerStream;

/// Timeout of one write. After this time the connection counts as lost.
const SEND_TIME_MAX: Duration = Duration::from_secs(2);
/// The buffer keeps this size after a larger message.
const KEPT_BYTES: usize = 4096;

/// A [`PeerStream`] that waits without blocking. It must be created on a runtime's thread.
pub(super) struct MessageStream {
    socket: TcpStream,
    channel: Option<Box<dyn EstablishedChannel>>,
    /// Decrypted bytes, of which the first `consumed` have been read.
    received: Vec<u8>,
    consumed: usize,
}

impl MessageStream {
    pub fn new(stream: PeerStream) -> io::Result<Self> {
        let (socket, channel, received) = stream.into_parts();
        socket.set_nonblocking(true)?;
        Ok(Self { socket: TcpStream::from_std(socket)?, channel, received, consumed: 0 })
    }

    pub async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Some(channel) = &mut self.channel else { return self.write_all(bytes).await };
        let (mut plain, mut encrypted) = (Outgoing::default(), Vec::new());
        plain.output.push(bytes);
        channel.encrypt(&mut plain, bytes.len(), &mut encrypted).map_err(io::Error::other)?;
        self.write_all(&encrypted).await
    }

    /// Returns the next `length` bytes, which stay unread, or `None` if the other end closes the
    /// connection first. `patience` is the longest time without progress.
    pub async fn peek(&mut self, length: usize, patience: Duration) -> io::Result<Option<&[u8]>> {
        while self.received.len() - self.consumed < length {
            self.received.drain(..std::mem::take(&mut self.consumed));
            if self.received.is_empty() {
                self.received.shrink_to(KEPT_BYTES);
            }
            if !within(patience, poll_fn(|cx| self.poll_receive(cx))).await? {
                return Ok(None);
            }
            // The reply to a key update.
            let unsent = self.channel.as_mut().map(|channel| channel.take_unsent());
            self.write_all(&unsent.unwrap_or_default()).await?;
        }
        Ok(Some(&self.received[self.consumed..][..length]))
    }

    /// Marks bytes as read that [`Self::peek`] has returned.
    pub fn consume(&mut self, length: usize) {
        self.consumed += length;
    }

    /// Receives and decrypts once. Returns false if the other end has closed.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        let mut buffer = [MaybeUninit::uninit(); RECEIVE_BUFFER_BYTES];
        let mut buffer = ReadBuf::uninit(&mut buffer);
        ready!(Pin::new(&mut self.socket).poll_read(cx, &mut buffer))?;
        let (bytes, received) = (buffer.filled_mut(), &mut self.received);
        match &mut self.channel {
            Some(channel) => channel
                .decrypt(bytes, &mut |plain| received.extend_from_slice(plain))
                .map_err(|broken| io::Error::new(ErrorKind::InvalidData, broken))?,
            None => received.extend_from_slice(bytes),
        }
        let has_ended = self.channel.as_ref().is_some_and(|channel| channel.has_ended());
        Poll::Ready(Ok(!bytes.is_empty() && !has_ended))
    }

    async fn write_all(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let writing = poll_fn(|cx| Pin::new(&mut self.socket).poll_write(cx, bytes));
            bytes = &bytes[within(SEND_TIME_MAX, writing).await?..];
        }
        Ok(())
    }
}

async fn within<T>(time: Duration, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let timed_out = |_| io::Error::new(ErrorKind::TimedOut, "the other end does not respond");
    tokio::time::timeout(time, step).await.map_err(timed_out)?
}
