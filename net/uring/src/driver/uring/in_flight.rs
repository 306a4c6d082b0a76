//! Requests in flight whose memory the kernel accesses: sends, and large values being received.

use std::mem;
use std::rc::Rc;

use io_uring::squeue::Entry;
use io_uring::types::Fd;
use io_uring::{cqueue, opcode};
use ringcache_engine::IncomingRecord;

use super::request_table::RequestTable;
use crate::connection::ConnectionId;
use crate::driver::{Completion, Outgoing, ReceivedValue, ZeroCopy};
use crate::limits::{SEND_PIECES_MAX, SPARE_GATHER_LISTS_MAX, UPLOAD_STEP_BYTES};

/// `IORING_RECVSEND_POLL_FIRST`: the rest of a value has usually not arrived yet.
const POLL_FIRST: u16 = 1;
/// `IORING_SEND_ZC_REPORT_USAGE`, since Linux 6.2.
const REPORT_USAGE: u16 = 1 << 3;
/// `IORING_NOTIF_USAGE_ZC_COPIED`.
const USAGE_COPIED: i32 = i32::MIN;
const NO_PIECE: libc::iovec = libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 };

/// The sends in flight. Starting one allocates nothing, once the table has grown.
#[derive(Default)]
pub(super) struct Sends {
    table: RequestTable<InFlightSend>,
    #[expect(clippy::vec_box, reason = "the kernel has pointers into a list that is in use")]
    spare_lists: Vec<Box<GatherList>>,
}

pub(super) struct InFlightSend {
    pub(super) connection_id: ConnectionId,
    pub(super) zero_copy: Option<Rc<ZeroCopy>>,
    outgoing: Box<Outgoing>,
    /// Only for a send of several pieces.
    list: Option<Box<GatherList>>,
}

struct GatherList {
    pieces: [libc::iovec; SEND_PIECES_MAX],
    header: libc::msghdr,
}

/// The large values that are being received. Starting a receive allocates nothing, once the table
/// has grown.
#[derive(Default)]
pub(super) struct IncomingValues {
    table: RequestTable<(ConnectionId, Box<IncomingRecord>, Box<ScatterList>)>,
    #[expect(clippy::vec_box, reason = "the kernel has pointers into a list that is in use")]
    spare_lists: Vec<Box<ScatterList>>,
}

struct ScatterList {
    /// Space for the two bytes after the value. In the text protocol they are its `\r\n`, which
    /// then needs no separate receive.
    next: [u8; 2],
    pieces: [libc::iovec; 2],
    header: libc::msghdr,
}

impl Sends {
    /// Stores a send, and returns its index and its request. The request points to heap memory
    /// that neither moves nor changes until the send's last completion.
    #[inline]
    pub(super) fn start(
        &mut self,
        connection_id: ConnectionId,
        socket: Fd,
        outgoing: Box<Outgoing>,
        zero_copy: Option<Rc<ZeroCopy>>,
        flags: i32,
    ) -> (u32, Entry) {
        let is_zero_copy = zero_copy.is_some();
        let (index, send) =
            self.table.insert(InFlightSend { connection_id, zero_copy, outgoing, list: None });
        if let Some(bytes) = send.outgoing.contiguous() {
            let (start, length) = (bytes.as_ptr(), u32::try_from(bytes.len()).unwrap_or(u32::MAX));
            let entry = if is_zero_copy {
                opcode::SendZc::new(socket, start, length)
                    .flags(flags)
                    .zc_flags(REPORT_USAGE)
                    .build()
            } else {
                opcode::Send::new(socket, start, length).flags(flags).build()
            };
            return (index, entry);
        }
        let list = send.list.insert(self.spare_lists.pop().unwrap_or_else(GatherList::new));
        let (header, flags) = (list.describe(&send.outgoing), flags as u32);
        let entry = if is_zero_copy {
            opcode::SendMsgZc::new(socket, header).flags(flags).ioprio(REPORT_USAGE).build()
        } else {
            opcode::SendMsg::new(socket, header).flags(flags).build()
        };
        (index, entry)
    }

    pub(super) fn find(&mut self, index: u32) -> Option<&mut InFlightSend> {
        self.table.find(index)
    }

    #[inline]
    fn take(&mut self, index: u32) -> (ConnectionId, Box<Outgoing>) {
        let InFlightSend { connection_id, outgoing, list, .. } = self.table.take(index);
        if let Some(list) = list.filter(|_| self.spare_lists.len() < SPARE_GATHER_LISTS_MAX) {
            self.spare_lists.push(list);
        }
        (connection_id, outgoing)
    }

    /// Handles the completion of a plain send.
    #[inline]
    pub(super) fn complete(&mut self, index: u32, result: Result<usize, i32>) -> Completion {
        let (connection_id, mut outgoing) = self.take(index);
        outgoing.advance(result.unwrap_or(0));
        Completion::Sent { connection_id, outgoing, result }
    }

    /// Handles either completion of a zero-copy send. A send that the kernel refuses has only one.
    pub(super) fn complete_zero_copy(
        &mut self,
        index: u32,
        entry: &cqueue::Entry,
    ) -> Option<Completion> {
        let send = self.table.find(index).expect("a send is stored until its last completion");
        let state = send.zero_copy.clone().expect("a zero-copy send has its state");
        let is_notification = cqueue::notif(entry.flags());
        let sent = (!is_notification).then(|| {
            let result = usize::try_from(entry.result()).map_err(|_| -entry.result());
            let (outgoing, result) = state.handle_sent(&mut send.outgoing, result);
            Completion::Sent { connection_id: send.connection_id, outgoing, result }
        });
        if !cqueue::more(entry.flags()) {
            let has_sent = send.outgoing.unsent_bytes() < send.outgoing.output.len();
            let was_copied = is_notification && has_sent && entry.result() & USAGE_COPIED != 0;
            state.handle_released(self.take(index).1, was_copied);
        }
        sent
    }
}

impl GatherList {
    fn new() -> Box<Self> {
        // SAFETY: all-zero is a valid msghdr: no name, no pieces, no control data.
        Box::new(Self { pieces: [NO_PIECE; SEND_PIECES_MAX], header: unsafe { mem::zeroed() } })
    }

    /// Lists the first pieces of `outgoing`, and returns the header that points to them.
    fn describe(&mut self, outgoing: &Outgoing) -> *const libc::msghdr {
        let filled = self.pieces.iter_mut().zip(outgoing.pieces()).map(|(entry, piece)| {
            (entry.iov_base, entry.iov_len) = (piece.as_ptr().cast_mut().cast(), piece.len());
        });
        self.header.msg_iovlen = filled.count();
        self.header.msg_iov = self.pieces.as_mut_ptr();
        &raw const self.header
    }
}

impl IncomingValues {
    /// Stores a record, and returns its index and the request for its next part. The request points
    /// to heap memory and into the record, which do not move until its completion.
    pub(super) fn start(
        &mut self,
        connection_id: ConnectionId,
        socket: Fd,
        record: Box<IncomingRecord>,
    ) -> (u32, Entry) {
        let list = self.spare_lists.pop().unwrap_or_else(ScatterList::new);
        let (index, (_, record, list)) = self.table.insert((connection_id, record, list));
        (index, list.entry(socket, record.room()))
    }

    pub(super) fn complete(&mut self, index: u32, result: Result<usize, i32>) -> Completion {
        let (connection_id, record, list) = self.table.take(index);
        let value = ReceivedValue { record, next: list.next, result };
        if self.spare_lists.len() < SPARE_GATHER_LISTS_MAX {
            self.spare_lists.push(list);
        }
        Completion::ReceivedValue { connection_id, value }
    }
}

impl ScatterList {
    fn new() -> Box<Self> {
        // SAFETY: all-zero is a valid msghdr: no name, no pieces, no control data.
        Box::new(Self { next: [0; 2], pieces: [NO_PIECE; 2], header: unsafe { mem::zeroed() } })
    }

    /// Builds the request that receives the next part, with pointers into `self` and `room`.
    fn entry(&mut self, socket: Fd, room: &mut [u8]) -> Entry {
        let bytes = room.len().min(UPLOAD_STEP_BYTES);
        let is_last = bytes == room.len();
        self.pieces = [
            libc::iovec { iov_base: room.as_mut_ptr().cast(), iov_len: bytes },
            libc::iovec { iov_base: self.next.as_mut_ptr().cast(), iov_len: self.next.len() },
        ];
        self.header.msg_iov = self.pieces.as_mut_ptr();
        self.header.msg_iovlen = if is_last { 2 } else { 1 };
        opcode::RecvMsg::new(socket, &raw mut self.header).ioprio(POLL_FIRST).build()
    }
}
