//! Sending and receiving datagrams under epoll. These calls need the control message for the local
//! address, which rustix does not offer.
#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::io;
use std::mem;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use memmap2::MmapMut;
use rustix::event::epoll::EventFlags;

use super::Completed;
use super::poller::{EpollInstance, EventSource, WatchedSocket};
use crate::driver::datagram::DatagramMessage;
use crate::driver::{Chunk, Completion, DatagramEnds, OutgoingDatagram, Received};
use crate::limits::{UDP_BUFFER_BYTES, UDP_BUFFERS};
use crate::sys::{PacketInfo, RawAddress};

/// The UDP sockets of a worker, and their buffers.
#[derive(Default)]
pub struct DatagramSockets {
    sockets: Vec<DatagramSocket>,
    /// Created with the first socket.
    buffers: Vec<DatagramBuffer>,
    free: Vec<u16>,
    /// The socket that receives first in the next turn, so that a busy one does not starve others.
    first: usize,
}

struct DatagramSocket {
    number: u32,
    socket: WatchedSocket,
    is_receiving: bool,
    is_readable: bool,
    /// Unsent datagrams, and whether each is non-blocking.
    unsent: VecDeque<(Box<OutgoingDatagram>, bool)>,
    /// Whether the sends wait for room in the socket's buffer.
    is_blocked: bool,
}

struct DatagramBuffer {
    memory: MmapMut,
    /// `None` if the datagram is unusable.
    ends: Option<DatagramEnds>,
}

impl DatagramSockets {
    /// Starts or resumes receiving on a socket.
    pub fn start(
        &mut self,
        number: u32,
        socket: BorrowedFd<'_>,
        poller: &EpollInstance,
    ) -> io::Result<()> {
        if let Some(known) = self.find(number) {
            known.is_receiving = true;
            return Ok(());
        }
        for buffer in self.buffers.len() as u16..UDP_BUFFERS {
            let memory = MmapMut::map_anon(UDP_BUFFER_BYTES)?;
            self.buffers.push(DatagramBuffer { memory, ends: None });
            self.free.push(buffer);
        }
        poller.watch(socket, EventSource::Datagrams(number))?;
        self.sockets.push(DatagramSocket {
            number,
            socket: WatchedSocket::of(socket),
            is_receiving: true,
            is_readable: false,
            unsent: VecDeque::new(),
            is_blocked: false,
        });
        Ok(())
    }

    fn find(&mut self, number: u32) -> Option<&mut DatagramSocket> {
        self.sockets.iter_mut().find(|socket| socket.number == number)
    }

    pub fn stop(&mut self, number: u32, completed: &mut Completed) {
        if let Some(socket) = self.find(number).filter(|socket| socket.is_receiving) {
            socket.fail_receive(libc::ECANCELED, completed);
        }
    }

    pub fn note_event(&mut self, number: u32, flags: EventFlags, poller: &EpollInstance) {
        let Some(socket) = self.find(number) else { return };
        socket.is_readable |= flags.intersects(EventFlags::IN | EventFlags::ERR);
        if flags.contains(EventFlags::OUT) {
            socket.is_blocked = false;
            // If this fails, there are only needless events.
            let _ = poller.watch_output(socket.socket, EventSource::Datagrams(number), false);
        }
    }

    pub fn has_sockets(&self) -> bool {
        !self.sockets.is_empty()
    }

    pub fn has_work(&self) -> bool {
        self.sockets.iter().any(DatagramSocket::can_receive)
    }

    /// Receives as many datagrams as there are free buffers.
    pub fn receive(&mut self, completed: &mut Completed) {
        let count = self.sockets.len();
        for at in 0..count {
            let socket = &mut self.sockets[(self.first + at) % count];
            while socket.can_receive()
                && let Some(&buffer) = self.free.last()
            {
                match self.buffers[usize::from(buffer)].fill(socket.socket.as_fd()) {
                    Ok(bytes) => {
                        self.free.pop();
                        let chunk = Chunk { buffer, at: 0, bytes: bytes as u32 };
                        let (socket, received) = (socket.number, Received::Bytes(chunk));
                        completed.push(Completion::Datagram { socket, received, more: true });
                    }
                    Err(libc::EAGAIN) => socket.is_readable = false,
                    Err(number) => socket.fail_receive(number, completed),
                }
            }
        }
        self.first = if self.first + 1 < count { self.first + 1 } else { 0 };
    }

    pub fn read(&self, chunk: &Chunk) -> Option<(DatagramEnds, &[u8])> {
        let buffer = &self.buffers[usize::from(chunk.buffer)];
        Some((buffer.ends?, &buffer.memory[..chunk.bytes as usize]))
    }

    pub fn release(&mut self, chunk: Chunk) {
        self.free.push(chunk.buffer);
    }

    pub fn queue(&mut self, datagram: Box<OutgoingDatagram>, nonblocking: bool) {
        let socket = self.find(datagram.socket).expect("a reply follows a received datagram");
        socket.unsent.push_back((datagram, nonblocking));
    }

    /// Sends the queued datagrams, except those that wait for room.
    pub fn send(&mut self, poller: &EpollInstance, completed: &mut Completed) {
        for socket in &mut self.sockets {
            while !socket.is_blocked
                && let Some((datagram, nonblocking)) = socket.unsent.pop_front()
            {
                let result = send_now(socket.socket.as_fd(), &datagram);
                let token = EventSource::Datagrams(socket.number);
                socket.is_blocked = result == Err(libc::EAGAIN)
                    && !nonblocking
                    && poller.watch_output(socket.socket, token, true).is_ok();
                if socket.is_blocked {
                    socket.unsent.push_front((datagram, nonblocking));
                } else {
                    completed.is_urgent |= !nonblocking || result.is_err();
                    completed.list.push_back(Completion::DatagramSent { datagram, result });
                }
            }
        }
    }
}

impl DatagramSocket {
    fn can_receive(&self) -> bool {
        self.is_receiving && self.is_readable
    }

    fn fail_receive(&mut self, number: i32, completed: &mut Completed) {
        self.is_receiving = false;
        let received = Received::of_error(number);
        completed.push(Completion::Datagram { socket: self.number, received, more: false });
    }
}

impl DatagramBuffer {
    /// Receives the next datagram and returns its length, or an error number.
    fn fill(&mut self, socket: BorrowedFd<'_>) -> Result<usize, i32> {
        let mut name = [0_u8; RawAddress::BYTES_MAX as usize];
        let mut control = [0_u8; PacketInfo::BYTES_MAX];
        let mut piece =
            libc::iovec { iov_base: self.memory.as_mut_ptr().cast(), iov_len: self.memory.len() };
        // SAFETY: all-zero is a valid msghdr: no name, no pieces, no control data.
        let mut header: libc::msghdr = unsafe { mem::zeroed() };
        (header.msg_name, header.msg_namelen) = (name.as_mut_ptr().cast(), RawAddress::BYTES_MAX);
        (header.msg_iov, header.msg_iovlen) = (&raw mut piece, 1);
        (header.msg_control, header.msg_controllen) = (control.as_mut_ptr().cast(), control.len());
        // SAFETY: each pointer in the header is valid for writes of the length given with it.
        let result =
            unsafe { libc::recvmsg(socket.as_raw_fd(), &raw mut header, libc::MSG_DONTWAIT) };
        let bytes = checked(result)?;
        let local = PacketInfo::reply_source(&control[..header.msg_controllen.min(control.len())]);
        let remote = RawAddress::parse(&name).filter(|_| header.msg_flags & libc::MSG_TRUNC == 0);
        self.ends = remote.map(|remote| DatagramEnds { remote, local });
        Ok(bytes)
    }
}

fn send_now(socket: BorrowedFd<'_>, datagram: &OutgoingDatagram) -> Result<usize, i32> {
    let mut message = DatagramMessage::to(datagram.ends);
    let (header, flags) =
        (message.header(&datagram.bytes), libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL);
    // SAFETY: the header points into `message` and `datagram`, which outlive the call.
    checked(unsafe { libc::sendmsg(socket.as_raw_fd(), header, flags) })
}

fn checked(result: isize) -> Result<usize, i32> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error().raw_os_error().unwrap_or(0))
}
