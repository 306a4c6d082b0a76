//! The addresses of a received UDP datagram, and the reusable buffer of an outgoing one.
#![allow(unsafe_code)]

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::limits::UDP_DATAGRAM_BYTES_MAX;
use crate::sys::{PacketInfo, RawAddress};

/// The two ends of an exchange of datagrams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatagramEnds {
    /// The address of the client.
    pub remote: SocketAddr,
    /// The address that the client has asked; `None`: that of the socket, or the kernel's choice.
    pub local: Option<IpAddr>,
}

/// An outgoing datagram. The worker fills it, the driver owns it until it is sent, and then it is
/// reused.
pub struct OutgoingDatagram {
    /// Number of the socket to send from.
    pub socket: u32,
    /// The destination and the source.
    pub ends: DatagramEnds,
    /// The content.
    pub bytes: Vec<u8>,
}

impl OutgoingDatagram {
    /// Creates an empty datagram with capacity for the longest one.
    pub fn new() -> Self {
        let unspecified = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let ends = DatagramEnds { remote: unspecified, local: None };
        Self { socket: 0, ends, bytes: Vec::with_capacity(UDP_DATAGRAM_BYTES_MAX) }
    }
}

impl Default for OutgoingDatagram {
    fn default() -> Self {
        Self::new()
    }
}

/// The arguments of `sendmsg` for one datagram.
pub(super) struct DatagramMessage {
    to: RawAddress,
    from: Option<PacketInfo>,
    piece: libc::iovec,
    header: libc::msghdr,
}

impl DatagramMessage {
    pub fn to(ends: DatagramEnds) -> Self {
        // SAFETY: all-zero is a valid msghdr and a valid iovec.
        let (header, piece) = unsafe { (std::mem::zeroed(), std::mem::zeroed()) };
        Self {
            to: RawAddress::of(&ends.remote),
            from: ends.local.map(PacketInfo::of),
            piece,
            header,
        }
    }

    /// The header for sending `bytes`. It is valid until they or `self` move.
    pub fn header(&mut self, bytes: &[u8]) -> *const libc::msghdr {
        self.piece =
            libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
        self.header.msg_name = self.to.as_ptr().cast_mut().cast();
        self.header.msg_namelen = self.to.bytes();
        self.header.msg_iov = &raw mut self.piece;
        self.header.msg_iovlen = 1;
        if let Some(control) = self.from.as_ref().map(PacketInfo::as_bytes) {
            self.header.msg_control = control.as_ptr().cast_mut().cast();
            self.header.msg_controllen = control.len();
        }
        &raw const self.header
    }
}
