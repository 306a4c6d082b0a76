//! The addresses of a received UDP datagram, and the reusable buffer of an outgoing one.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::limits::UDP_DATAGRAM_BYTES_MAX;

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
