//! The send and the receive of one connection under epoll.

use std::io::{IoSlice, IoSliceMut};
use std::os::fd::BorrowedFd;

use ringcache_engine::IncomingRecord;
use rustix::event::epoll::EventFlags;
use rustix::io::Errno;
use rustix::net::{
    self, AddressFamily, RecvAncillaryBuffer, RecvFlags, SendAncillaryBuffer, SendFlags,
};

use super::buffers::ReceiveArea;
use super::poller::{EpollInstance, EventSource, WatchedSocket};
use super::{Completed, index_of};
use crate::connection::ConnectionId;
use crate::driver::{Completion, Outgoing, Received, ReceivedValue};
use crate::limits::{MULTISHOT_READS_MAX, SEND_PIECES_MAX, UPLOAD_STEP_BYTES};

const BROKEN: EventFlags = EventFlags::HUP.union(EventFlags::ERR);
/// After one of these events, only `EAGAIN` shows that nothing is left to read.
const UNUSUAL_INPUT: EventFlags = BROKEN.union(EventFlags::RDHUP).union(EventFlags::PRI);

/// A connection with its requests.
pub struct WatchedStream {
    pub connection_id: ConnectionId,
    socket: WatchedSocket,
    token: EventSource,
    /// The reason why the kernel has refused to watch the socket. It fails every request.
    refusal: Option<Errno>,
    receive: Option<ReceiveRequest>,
    input: Input,
    /// The state after an ordinary event. A read from a Unix socket also ends at a message that
    /// carries a descriptor, so a short one proves nothing there.
    announced: Input,
    /// Whether the stream is in the driver's queue of receives.
    is_queued: bool,
    send: Option<Send>,
    watches_output: bool,
}

/// A receive request.
pub enum ReceiveRequest {
    Multishot,
    /// At most this many bytes.
    Once(u32),
    Value(Box<IncomingRecord>),
}

/// What is known about the unread data of a socket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Input {
    /// There is none, or an event will announce it.
    Drained,
    /// A read that does not fill its buffer takes the rest. This saves the read that would fail.
    UntilShortRead,
    UntilError,
}

struct Send {
    outgoing: Box<Outgoing>,
    sent: usize,
    nonblocking: bool,
    is_canceled: bool,
    /// Whether it waits for room in the socket's buffer.
    is_blocked: bool,
}

impl WatchedStream {
    pub fn watch(
        connection_id: ConnectionId,
        socket: BorrowedFd<'_>,
        poller: &EpollInstance,
    ) -> Self {
        let token = EventSource::Stream(index_of(socket));
        let refusal = poller.watch(socket, token).err();
        Self {
            connection_id,
            socket: WatchedSocket::of(socket),
            token,
            refusal,
            receive: None,
            input: if refusal.is_some() { Input::UntilError } else { Input::Drained },
            announced: match net::sockopt::socket_domain(socket) {
                Ok(AddressFamily::UNIX) => Input::UntilError,
                _ => Input::UntilShortRead,
            },
            is_queued: false,
            send: None,
            watches_output: false,
        }
    }

    /// Records an event. Returns whether a blocked send can continue.
    pub fn note_event(&mut self, flags: EventFlags, poller: &EpollInstance) -> bool {
        if flags.intersects(UNUSUAL_INPUT) {
            self.input = Input::UntilError;
        } else if flags.contains(EventFlags::IN) {
            self.input = self.input.max(self.announced);
        }
        if let Some(send) = self.send.as_mut().filter(|send| send.is_blocked) {
            send.is_blocked = !flags.intersects(EventFlags::OUT | BROKEN);
            return !send.is_blocked;
        }
        if flags == EventFlags::OUT {
            self.watches_output = poller.watch_output(self.socket, self.token, false).is_err();
        }
        false
    }

    pub fn start_receive(&mut self, receive: ReceiveRequest) {
        assert!(self.receive.replace(receive).is_none(), "a socket has one receive at a time");
    }

    /// Whether the stream must be added to the queue of receives now.
    pub fn joins_queue(&mut self) -> bool {
        let joins = !self.is_queued && self.can_receive();
        self.is_queued |= joins;
        joins
    }

    fn can_receive(&self) -> bool {
        self.receive.is_some() && self.input != Input::Drained
    }

    /// Reads for a stream that has left the queue of receives.
    pub fn continue_receive(&mut self, area: &mut ReceiveArea, completed: &mut Completed) {
        self.is_queued = false;
        for _ in 0..MULTISHOT_READS_MAX {
            if !self.can_receive() || !area.has_room() {
                return;
            }
            match self.refusal.map_or_else(|| self.read(area), Err) {
                Ok(completion) => completed.push(completion),
                Err(Errno::AGAIN) => self.input = Input::Drained,
                Err(Errno::INTR) => {}
                Err(error) => self.fail_receive(error.raw_os_error(), completed),
            }
        }
    }

    fn read(&mut self, area: &mut ReceiveArea) -> Result<Completion, Errno> {
        let (limit, is_multishot) = match self.receive.as_mut().expect("the caller has checked") {
            ReceiveRequest::Multishot => (usize::MAX, true),
            ReceiveRequest::Once(bytes) => (*bytes as usize, false),
            ReceiveRequest::Value(_) => return self.read_value(),
        };
        let room = area.room(limit);
        let offered = room.len();
        let (bytes, _) = net::recv(self.socket, room, RecvFlags::DONTWAIT)?;
        self.note_read(bytes, offered);
        let more = is_multishot && bytes > 0;
        self.receive.take_if(|_| !more);
        let received = if bytes > 0 { Received::Bytes(area.take(bytes)) } else { Received::End };
        Ok(Completion::Received { connection_id: self.connection_id, received, more })
    }

    fn read_value(&mut self) -> Result<Completion, Errno> {
        let Some(ReceiveRequest::Value(record)) = &mut self.receive else {
            unreachable!("see `read`")
        };
        let (room, mut next) = (record.room(), [0; 2]);
        let step = room.len().min(UPLOAD_STEP_BYTES);
        let after = if step == room.len() { next.len() } else { 0 };
        let mut pieces = [IoSliceMut::new(&mut room[..step]), IoSliceMut::new(&mut next[..after])];
        let control = &mut RecvAncillaryBuffer::default();
        let bytes = net::recvmsg(self.socket, &mut pieces, control, RecvFlags::DONTWAIT)?.bytes;
        self.note_read(bytes, step + after);
        let Some(ReceiveRequest::Value(record)) = self.receive.take() else {
            unreachable!("see above")
        };
        let value = ReceivedValue { record, next, result: Ok(bytes) };
        Ok(Completion::ReceivedValue { connection_id: self.connection_id, value })
    }

    fn note_read(&mut self, bytes: usize, offered: usize) {
        if 0 < bytes && bytes < offered && self.input == Input::UntilShortRead {
            self.input = Input::Drained;
        }
    }

    /// Ends the receive, if there is one, with an error number.
    pub fn fail_receive(&mut self, number: i32, completed: &mut Completed) {
        let connection_id = self.connection_id;
        match self.receive.take() {
            None => {}
            Some(ReceiveRequest::Value(record)) => {
                let value = ReceivedValue { record, next: [0; 2], result: Err(number) };
                completed.push(Completion::ReceivedValue { connection_id, value });
            }
            Some(ReceiveRequest::Multishot | ReceiveRequest::Once(_)) => {
                let received = Received::of_error(number);
                completed.push(Completion::Received { connection_id, received, more: false });
            }
        }
    }

    pub fn start_send(&mut self, outgoing: Box<Outgoing>, nonblocking: bool) {
        let send = Send { outgoing, sent: 0, nonblocking, is_canceled: false, is_blocked: false };
        assert!(self.send.replace(send).is_none(), "a socket has one send at a time");
    }

    /// Ends a send that waits for room. One that has not begun still gets one attempt.
    pub fn cancel_send(&mut self, completed: &mut Completed) {
        let Some(send) = &mut self.send else { return };
        send.is_canceled = true;
        if send.is_blocked {
            self.finish_send(Err(Errno::CANCELED), completed);
        }
    }

    /// Sends as much as fits, and then completes the send or waits for room.
    pub fn continue_send(&mut self, poller: &EpollInstance, completed: &mut Completed) {
        let Some(send) = &mut self.send else { return };
        let mut result = self.refusal.map_or_else(|| send.write_all(self.socket), Err);
        if result == Err(Errno::AGAIN) && send.is_canceled {
            result = Err(Errno::CANCELED);
        } else if result == Err(Errno::AGAIN) && !send.nonblocking {
            result = match self.watches_output {
                true => Ok(()),
                false => poller.watch_output(self.socket, self.token, true),
            };
            if result.is_ok() {
                (self.watches_output, send.is_blocked) = (true, true);
                return;
            }
        }
        self.finish_send(result, completed);
    }

    fn finish_send(&mut self, result: Result<(), Errno>, completed: &mut Completed) {
        let Send { outgoing, sent, nonblocking, .. } = self.send.take().expect("there is a send");
        completed.is_urgent |= !nonblocking || result.is_err();
        // After partial success, the next send reports the error.
        let result = match result {
            Err(error) if sent == 0 => Err(error.raw_os_error()),
            _ => Ok(sent),
        };
        let connection_id = self.connection_id;
        completed.list.push_back(Completion::Sent { connection_id, outgoing, result });
    }
}

impl Send {
    /// Sends until nothing is left, or the socket fails or is full.
    fn write_all(&mut self, socket: WatchedSocket) -> Result<(), Errno> {
        while self.outgoing.unsent_bytes() > 0 {
            let bytes = rustix::io::retry_on_intr(|| write(socket, &self.outgoing))?;
            self.outgoing.advance(bytes);
            self.sent += bytes;
        }
        Ok(())
    }
}

fn write(socket: WatchedSocket, outgoing: &Outgoing) -> Result<usize, Errno> {
    let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    if let Some(bytes) = outgoing.contiguous() {
        return net::send(socket, bytes, flags);
    }
    let mut slices = [IoSlice::new(&[]); SEND_PIECES_MAX];
    let filled = slices.iter_mut().zip(outgoing.pieces());
    let count = filled.map(|(slice, piece)| *slice = IoSlice::new(piece)).count();
    net::sendmsg(socket, &slices[..count], &mut SendAncillaryBuffer::default(), flags)
}
