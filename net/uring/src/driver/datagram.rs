//! The reusable buffer of an outgoing UDP datagram.

use std::net::{Ipv4Addr, SocketAddr};

use crate::limits::UDP_DATAGRAM_BYTES_MAX;

/// An outgoing datagram. The worker fills it, the driver owns it until it is sent, and then it is
/// reused.
pub struct OutgoingDatagram {
    /// Number of the socket to send from.
    pub socket: u32,
    /// The destination.
    pub to: SocketAddr,
    /// The content.
    pub bytes: Vec<u8>,
}

impl OutgoingDatagram {
    /// Creates an empty datagram with capacity for the longest one.
    pub fn new() -> Self {
        let unspecified = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        Self { socket: 0, to: unspecified, bytes: Vec::with_capacity(UDP_DATAGRAM_BYTES_MAX) }
    }
}

impl Default for OutgoingDatagram {
    fn default() -> Self {
        Self::new()
    }
}
