//! The way of a client's replies from its session to its socket.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::{Driver, Outgoing};
use ringcache_uring::sys;

use super::budget::HeldMemory;
use super::room::SocketRoom;
use super::spare::SpareOutputs;
use super::tls::ClientTls;
use crate::limits::NONBLOCKING_SEND_BYTES_MAX;
use crate::tls::ChannelError;

/// A client's socket with its unsent replies. Only this type writes to the socket.
///
/// The client receives a prefix of the bytes that were appended. No method returns a buffer or
/// takes bytes to send. Replies are dropped only by [`ReplyStream::cut`], after which nothing is
/// sent, and when the socket can never send again.
pub struct ReplyStream {
    id: ConnectionId,
    socket: OwnedFd,
    queue: ReplyQueue,
    in_flight: Option<ReplySend>,
    /// The last send did not fit into the socket at once.
    was_blocked: bool,
    room: SocketRoom,
}

enum ReplyQueue {
    /// The replies that have not been passed to the kernel yet.
    Intact(Option<Box<Outgoing>>),
    Cut,
}

#[derive(Clone, Copy)]
struct ReplySend {
    request: u32,
    /// It waits for room in the socket. Every send begins with an attempt that does not.
    is_blocked: bool,
    memory: HeldMemory,
}

/// The result of a send.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SendProgress {
    Complete,
    /// The rest waits for room in the socket.
    Blocked,
    /// The client has left. The replies are dropped, and every later send fails in the same way.
    Undeliverable,
    /// The stream is cut.
    Failed,
}

/// Whether this error of a socket means that the client has closed or reset the connection.
pub fn has_client_left(number: i32) -> bool {
    matches!(number, libc::ECONNRESET | libc::EPIPE)
}

impl AsFd for ReplyStream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl ReplyStream {
    pub fn new(id: ConnectionId, socket: OwnedFd) -> Self {
        let (queue, room) = (ReplyQueue::Intact(None), SocketRoom::default());
        Self { id, socket, queue, in_flight: None, was_blocked: false, room }
    }

    /// Lets `write` append replies, unless the stream is cut.
    #[inline(always)]
    pub fn append<R>(
        &mut self,
        spare: &mut SpareOutputs,
        write: impl FnOnce(&mut SendBuffer) -> R,
    ) -> Option<R> {
        let ReplyQueue::Intact(queued) = &mut self.queue else { return None };
        let result = write(&mut queued.get_or_insert_with(|| spare.take()).output);
        if let Some(unused) = queued.take_if(|outgoing| outgoing.output.is_empty()) {
            spare.put(unused);
        }
        Some(result)
    }

    #[inline]
    fn queued(&self) -> Option<&Outgoing> {
        match &self.queue {
            ReplyQueue::Intact(queued) => queued.as_deref(),
            ReplyQueue::Cut => None,
        }
    }

    #[inline]
    pub fn has_queued(&self) -> bool {
        self.queued().is_some()
    }

    #[inline]
    pub fn queued_bytes(&self) -> usize {
        self.queued().map_or(0, Outgoing::unsent_bytes)
    }

    #[inline]
    pub fn is_sending(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Whether a send waits for the client to read.
    #[inline]
    pub fn is_blocked(&self) -> bool {
        self.in_flight.is_some_and(|send| send.is_blocked)
    }

    /// Whether the present or the last send had to wait.
    pub fn reads_slowly(&self) -> bool {
        self.was_blocked
    }

    #[inline]
    pub fn room(&self) -> &SocketRoom {
        &self.room
    }

    #[inline]
    pub fn room_mut(&mut self) -> (&mut SocketRoom, BorrowedFd<'_>) {
        (&mut self.room, self.socket.as_fd())
    }

    /// The memory of the replies, except for short ones that leave in this turn.
    #[inline]
    pub fn memory(&self) -> HeldMemory {
        let sending = self.in_flight.map_or_else(HeldMemory::default, |send| send.memory);
        let stays =
            |it: &&Outgoing| self.is_blocked() || it.unsent_bytes() > NONBLOCKING_SEND_BYTES_MAX;
        self.queued().filter(stays).map_or(sending, |queued| sending + HeldMemory::of(queued))
    }

    /// Sends the queued replies, unless a send is in flight. `is_awaited`: the worker has to act
    /// when it completes.
    #[inline]
    pub fn send(&mut self, is_awaited: bool, driver: &mut Driver) {
        if let (ReplyQueue::Intact(queued), None) = (&mut self.queue, self.in_flight)
            && let Some(outgoing) = queued.take()
        {
            self.attempt(outgoing, is_awaited, driver);
        }
    }

    /// Like [`ReplyStream::send`], for up to `bytes_max` of the replies. Returns their length.
    ///
    /// Errors: they cannot be encrypted, and the stream is cut.
    pub fn send_encrypted(
        &mut self,
        tls: &mut ClientTls,
        bytes_max: usize,
        is_awaited: bool,
        spare: &mut SpareOutputs,
        driver: &mut Driver,
    ) -> Result<usize, ChannelError> {
        let (ReplyQueue::Intact(queued), None) = (&mut self.queue, self.in_flight) else {
            return Ok(0);
        };
        let mut outgoing = spare.take();
        let encrypted = tls.encrypt(queued, bytes_max, &mut outgoing.output.bytes, spare);
        let bytes = encrypted.inspect_err(|_| self.cut(driver))?;
        if outgoing.unsent_bytes() == 0 {
            spare.put(outgoing);
        } else {
            let has_sequel = self.has_queued() || tls.has_unsent() || tls.is_exhausted();
            self.attempt(outgoing, is_awaited || has_sequel, driver);
        }
        Ok(bytes)
    }

    /// Whether the worker may sleep without learning the result of a send of `bytes`.
    #[inline]
    fn surely_takes(&self, bytes: usize) -> bool {
        bytes <= NONBLOCKING_SEND_BYTES_MAX.min(self.room.free()) && !self.was_blocked
    }

    #[inline]
    fn attempt(&mut self, outgoing: Box<Outgoing>, is_awaited: bool, driver: &mut Driver) {
        let bytes = outgoing.unsent_bytes();
        let is_sure = self.surely_takes(bytes);
        let memory = if is_sure { HeldMemory::default() } else { HeldMemory::of(&outgoing) };
        self.room.note_sent(bytes);
        let request = driver.send(self.id, self.socket.as_fd(), outgoing, true);
        self.in_flight = Some(ReplySend { request, is_blocked: false, memory });
        if is_awaited || !is_sure {
            driver.await_last_send();
        }
    }

    /// Handles the completion of a send, and sends what the socket has not taken.
    #[inline]
    pub fn handle_sent(
        &mut self,
        mut outgoing: Box<Outgoing>,
        result: Result<usize, i32>,
        spare: &mut SpareOutputs,
        driver: &mut Driver,
    ) -> SendProgress {
        self.was_blocked = self.in_flight.take().is_some_and(|send| send.is_blocked);
        if result.is_err_and(has_client_left) {
            spare.put(outgoing);
            return SendProgress::Undeliverable;
        }
        let (ReplyQueue::Intact(_), Ok(_) | Err(libc::EAGAIN | libc::EINTR)) =
            (&self.queue, result)
        else {
            self.cut(driver);
            return SendProgress::Failed;
        };
        if self.was_blocked {
            self.room.invalidate();
        }
        if outgoing.unsent_bytes() == 0 {
            spare.put(outgoing);
            return SendProgress::Complete;
        }
        outgoing.compact();
        let memory = HeldMemory::of(&outgoing);
        let request = driver.send(self.id, self.socket.as_fd(), outgoing, false);
        self.in_flight = Some(ReplySend { request, is_blocked: true, memory });
        self.was_blocked = true;
        self.room.measure(self.socket.as_fd());
        SendProgress::Blocked
    }

    /// Drops all unsent replies. The send in flight still completes.
    #[cold]
    pub fn cut(&mut self, driver: &mut Driver) {
        self.queue = ReplyQueue::Cut;
        if let Some(send) = self.in_flight {
            driver.stop_sending(self.id, send.request);
        }
    }

    /// Closes the direction to the client, which has all of its replies.
    pub fn stop_sending(&self, tls: Option<&mut ClientTls>) {
        // Both fail only if the peer is gone.
        if let Some(last) = tls.and_then(ClientTls::close_notification) {
            let _ = sys::send_now(self.socket.as_fd(), &last);
        }
        let _ = sys::stop_sending(self.socket.as_fd());
    }

    /// Closes the socket. Only a client that has all of its replies gets TLS's close notification.
    pub fn close(self, tls: Option<Box<ClientTls>>, driver: &mut Driver) {
        if let (ReplyQueue::Intact(None), None) = (self.queue, self.in_flight)
            && let Some(last) = tls.and_then(|mut tls| tls.close_notification())
        {
            // Best effort: the peer may be gone already.
            let _ = sys::send_now(self.socket.as_fd(), &last);
        }
        driver.close(self.socket);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    /// Goal: no connection depends on a completion that the worker does not wait for.
    #[test]
    fn only_small_sends_that_fit_need_no_wake_up() {
        let (socket, _peer) = UnixStream::pair().unwrap();
        let mut stream = ReplyStream::new(ConnectionId::from_bits(0), socket.into());
        assert!(stream.surely_takes(NONBLOCKING_SEND_BYTES_MAX));
        assert!(!stream.surely_takes(NONBLOCKING_SEND_BYTES_MAX + 1));
        stream.was_blocked = true;
        assert!(!stream.surely_takes(1), "the socket was full");
        stream.was_blocked = false;
        while sys::send_now(stream.as_fd(), &[0; 4096]).is_ok() {
            stream.room.note_sent(4096);
        }
        stream.room.renew(stream.socket.as_fd());
        assert!(!stream.surely_takes(1), "the socket is full");
    }
}
