//! Requests in flight whose memory the kernel accesses: sends, and large values being received.

use std::mem;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::rc::Rc;

use io_uring::squeue::Entry;
use io_uring::types::Fd;
use io_uring::{cqueue, opcode};
use ringcache_engine::IncomingRecord;

use crate::connection::ConnectionId;
use crate::driver::tag::Tag;
use crate::driver::{Completion, Driver, Outgoing, ZeroCopy};
use crate::limits::{SEND_PIECES_MAX, UPLOAD_STEP_BYTES};

/// `IORING_SEND_ZC_REPORT_USAGE`, since Linux 6.2.
const REPORT_USAGE: u16 = 1 << 3;
/// `IORING_NOTIF_USAGE_ZC_COPIED`.
const USAGE_COPIED: i32 = i32::MIN;

/// A send in flight. Boxed, because the kernel has pointers into it.
pub(super) struct InFlightSend {
    pub(super) connection_id: ConnectionId,
    pub(super) outgoing: Box<Outgoing>,
    pub(super) zero_copy: Option<Rc<ZeroCopy>>,
    pub(super) pieces: Vec<libc::iovec>,
    pub(super) header: libc::msghdr,
}

/// A large value that is being received. Boxed, because the kernel has pointers into it.
pub(super) struct IncomingValue {
    pub(super) connection_id: ConnectionId,
    pub(super) record: Box<IncomingRecord>,
    /// Space for the two bytes after the value. In the text protocol they are its `\r\n`, which
    /// then needs no separate receive.
    pub(super) next: [u8; 2],
    pub(super) pieces: [libc::iovec; 2],
    pub(super) header: libc::msghdr,
}

impl InFlightSend {
    pub(super) fn new(connection_id: ConnectionId, outgoing: Box<Outgoing>) -> Box<Self> {
        // SAFETY: all-zero is a valid msghdr: no name, no pieces, no control data.
        let header = unsafe { mem::zeroed() };
        Box::new(Self { connection_id, outgoing, zero_copy: None, pieces: Vec::new(), header })
    }

    fn has_sent(&self) -> bool {
        self.outgoing.unsent_bytes() < self.outgoing.output.len()
    }

    /// Builds the request that sends the rest, with pointers into `self`. A single piece needs no
    /// `msghdr`.
    pub(super) fn entry(&mut self, socket: Fd, flags: i32) -> Entry {
        let mut pieces = self.outgoing.pieces();
        let first = pieces.next().unwrap_or_default();
        let Some(second) = pieces.next() else {
            let length = u32::try_from(first.len()).unwrap_or(u32::MAX);
            if self.zero_copy.is_some() {
                let entry = opcode::SendZc::new(socket, first.as_ptr(), length);
                return entry.flags(flags).zc_flags(REPORT_USAGE).build();
            }
            return opcode::Send::new(socket, first.as_ptr(), length).flags(flags).build();
        };
        let all = [first, second].into_iter().chain(pieces).take(SEND_PIECES_MAX);
        self.pieces = all
            .map(|piece| libc::iovec {
                iov_base: piece.as_ptr().cast_mut().cast(),
                iov_len: piece.len(),
            })
            .collect();
        self.header.msg_iov = self.pieces.as_mut_ptr();
        self.header.msg_iovlen = self.pieces.len();
        if self.zero_copy.is_some() {
            let entry = opcode::SendMsgZc::new(socket, &raw const self.header);
            return entry.flags(flags as u32).ioprio(REPORT_USAGE).build();
        }
        opcode::SendMsg::new(socket, &raw const self.header).flags(flags as u32).build()
    }
}

impl Driver {
    /// As [`Driver::send`] without `nonblocking`, but zero-copy if `state` allows it. The
    /// completion then returns a different buffer, because the kernel still reads `outgoing`.
    pub fn send_bulk(
        &mut self,
        connection_id: ConnectionId,
        socket: BorrowedFd<'_>,
        outgoing: Box<Outgoing>,
        state: &Rc<ZeroCopy>,
    ) -> u32 {
        if !state.should_use(&outgoing) {
            return self.send(connection_id, socket, outgoing, false);
        }
        let (index, send) = self.sends.insert(InFlightSend::new(connection_id, outgoing));
        send.zero_copy = Some(Rc::clone(state));
        let entry = send.entry(Fd(socket.as_raw_fd()), libc::MSG_WAITALL | libc::MSG_NOSIGNAL);
        // SAFETY: the pointers point into a boxed send. It does not move, and its bytes do not
        // change, until a completion without `more` has arrived.
        unsafe { self.enqueue(entry, Tag::SendZeroCopy(index)) }
        index
    }

    /// Handles either completion of a zero-copy send. A send that the kernel refuses has only one.
    pub(super) fn complete_zero_copy(
        &mut self,
        index: u32,
        entry: &cqueue::Entry,
    ) -> Option<Completion> {
        let send = self.sends.find(index).expect("a send is stored until its last completion");
        let state = send.zero_copy.clone().expect("a zero-copy send has its state");
        let is_notification = cqueue::notif(entry.flags());
        let sent = (!is_notification).then(|| {
            let result = usize::try_from(entry.result()).map_err(|_| -entry.result());
            let (outgoing, result) = state.handle_sent(&mut send.outgoing, result);
            Completion::Sent { connection_id: send.connection_id, outgoing, result }
        });
        if !cqueue::more(entry.flags()) {
            let was_copied =
                is_notification && send.has_sent() && entry.result() & USAGE_COPIED != 0;
            state.handle_released(self.sends.take(index).outgoing, was_copied);
        }
        sent
    }
}

impl IncomingValue {
    pub(super) fn new(connection_id: ConnectionId, record: Box<IncomingRecord>) -> Box<Self> {
        let empty = libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 };
        // SAFETY: all-zero is a valid msghdr: no name, no pieces, no control data.
        let header = unsafe { mem::zeroed() };
        Box::new(Self { connection_id, record, next: [0; 2], pieces: [empty; 2], header })
    }

    /// Builds the request that receives the next part, with pointers into `self` and the record.
    pub(super) fn entry(&mut self, socket: Fd) -> Entry {
        let room = self.record.room();
        let bytes = room.len().min(UPLOAD_STEP_BYTES);
        let is_last = bytes == room.len();
        self.pieces = [
            libc::iovec { iov_base: room.as_mut_ptr().cast(), iov_len: bytes },
            libc::iovec { iov_base: self.next.as_mut_ptr().cast(), iov_len: self.next.len() },
        ];
        self.header.msg_iov = self.pieces.as_mut_ptr();
        self.header.msg_iovlen = if is_last { 2 } else { 1 };
        opcode::RecvMsg::new(socket, &raw mut self.header).build()
    }
}
