//! What a [`ConnectionId`] refers to. Completions and outcomes carry only the ID, and find their
//! way through [`Endpoint::of`].

use ringcache_uring::connection::ConnectionId;

/// The kind is stored above the index.
const KIND_SHIFT: u32 = 24;

/// A socket or a session of a worker, with its index in the table for its kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// The connection and the session of a client.
    Client(u32),
    /// A replication link.
    Link(u32),
    /// The connection to a server of the upstream.
    Upstream(u32),
    /// A connection for forwarded commands.
    Forward(u32),
    /// The session of a datagram.
    Datagram(u32),
    /// The session of a command that another node has forwarded.
    Relay(u32),
}

impl Endpoint {
    /// Decodes an ID. Panics if [`Endpoint::id`] did not create it.
    #[inline]
    pub fn of(connection_id: ConnectionId) -> Self {
        let index = connection_id.connection & ((1 << KIND_SHIFT) - 1);
        match connection_id.connection >> KIND_SHIFT {
            0 => Endpoint::Client(index),
            1 => Endpoint::Link(index),
            2 => Endpoint::Upstream(index),
            3 => Endpoint::Forward(index),
            4 => Endpoint::Datagram(index),
            5 => Endpoint::Relay(index),
            kind => panic!("ID of unknown kind {kind}"),
        }
    }

    /// The ID of this endpoint. For a client, its number is the index.
    #[inline]
    pub fn id(self, generation: u32) -> ConnectionId {
        let (kind, index) = match self {
            Endpoint::Client(index) => (0, index),
            Endpoint::Link(index) => (1, index),
            Endpoint::Upstream(index) => (2, index),
            Endpoint::Forward(index) => (3, index),
            Endpoint::Datagram(index) => (4, index),
            Endpoint::Relay(index) => (5, index),
        };
        debug_assert!(index >> KIND_SHIFT == 0, "a worker has fewer than 2^24 of each kind");
        ConnectionId { connection: kind << KIND_SHIFT | index, generation }
    }
}

#[cfg(test)]
mod tests {
    use super::Endpoint::{self, *};
    use super::KIND_SHIFT;

    #[test]
    fn every_endpoint_survives_encoding() {
        let last = (1 << KIND_SHIFT) - 1;
        for endpoint in [Client(last), Link(1), Upstream(3), Forward(2), Datagram(0), Relay(last)] {
            assert_eq!(Endpoint::of(endpoint.id(7)), endpoint);
            assert!(endpoint.id(7).connection < 1 << 28, "the driver has 28 bits for it");
        }
    }
}
