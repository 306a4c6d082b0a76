//! Sending and receiving datagrams on a ring, for workers with UDP sockets. The `SAFETY` comments
//! cite these rules by number:
//!
//! 1. The message header template of receives, and the receive buffers, are never freed.
//! 2. A datagram in flight is owned by its `InFlightDatagram` until its completion.
#![allow(unsafe_code)]

use std::mem;
use std::os::fd::{AsRawFd, BorrowedFd};

use io_uring::types::{Fd, RecvMsgOut};
use io_uring::{Submitter, opcode, squeue};

use super::buffers::{DATAGRAM_GROUP, ReceiveBuffers};
use super::request_table::RequestTable;
use crate::driver::datagram::DatagramMessage;
use crate::driver::{Chunk, DatagramEnds, OutgoingDatagram, Received, UnsupportedMachine};
use crate::sys::{PacketInfo, RawAddress};

/// The UDP part of a ring.
pub struct DatagramRing {
    /// Template for received messages: it reserves space for both addresses (1).
    template: *mut libc::msghdr,
    buffers: ReceiveBuffers,
    sends: RequestTable<Box<InFlightDatagram>>,
}

/// A datagram that the kernel sends. Boxed, because the kernel has pointers into it.
struct InFlightDatagram {
    datagram: Box<OutgoingDatagram>,
    message: DatagramMessage,
}

impl DatagramRing {
    /// Registers the receive buffers.
    pub fn new(submitter: &Submitter<'_>) -> Result<Self, UnsupportedMachine> {
        // SAFETY: all-zero is a valid msghdr: no name, no pieces, no control data.
        let mut template: libc::msghdr = unsafe { mem::zeroed() };
        template.msg_namelen = RawAddress::BYTES_MAX;
        template.msg_controllen = PacketInfo::BYTES_MAX;
        Ok(Self {
            template: Box::leak(Box::new(template)),
            buffers: ReceiveBuffers::for_datagrams(submitter).map_err(UnsupportedMachine::of)?,
            sends: RequestTable::default(),
        })
    }

    /// Builds the multishot receive request for `socket`.
    pub fn receive(&self, socket: BorrowedFd<'_>) -> squeue::Entry {
        opcode::RecvMsgMulti::new(Fd(socket.as_raw_fd()), self.template, DATAGRAM_GROUP).build()
    }

    pub fn received(&mut self, result: Result<u32, i32>, flags: u32) -> Received {
        self.buffers.received(result, flags)
    }

    /// Addresses and content of a datagram; `None` if it was truncated or its source is not an
    /// internet address.
    pub fn read(&self, chunk: &Chunk) -> Option<(DatagramEnds, &[u8])> {
        // SAFETY: the template is never freed (1), and nothing writes it: the kernel copies it.
        let template = unsafe { &*self.template };
        let bytes = self.buffers.bytes(chunk);
        let message = RecvMsgOut::parse(bytes, template).ok()?;
        let is_whole = !message.is_name_data_truncated() && !message.is_payload_truncated();
        let remote = RawAddress::parse(message.name_data()).filter(|_| is_whole)?;
        let ends = DatagramEnds { remote, local: PacketInfo::reply_source(message.control_data()) };
        // The content is at the end of the buffer.
        Some((ends, &bytes[bytes.len() - message.payload_data().len()..]))
    }

    /// Returns a buffer to the kernel immediately.
    pub fn release(&mut self, chunk: Chunk) {
        self.buffers.release(chunk);
        self.buffers.publish();
    }

    /// Stores a datagram. Returns its index and the send request, which points into the stored
    /// value.
    pub fn send(
        &mut self,
        socket: BorrowedFd<'_>,
        datagram: Box<OutgoingDatagram>,
        flags: i32,
    ) -> (u32, squeue::Entry) {
        let message = DatagramMessage::to(datagram.ends);
        let (index, send) = self.sends.insert(Box::new(InFlightDatagram { datagram, message }));
        let header = send.message.header(&send.datagram.bytes);
        let entry =
            opcode::SendMsg::new(Fd(socket.as_raw_fd()), header).flags(flags as u32).build();
        (index, entry)
    }

    /// Removes a datagram whose send has completed.
    pub fn sent(&mut self, index: u32) -> Box<OutgoingDatagram> {
        self.sends.take(index).datagram
    }
}

impl Drop for DatagramRing {
    /// Leaks the memory of datagrams in flight, which the kernel may still access (2).
    fn drop(&mut self) {
        mem::forget(mem::take(&mut self.sends));
    }
}
