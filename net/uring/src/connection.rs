//! Identifiers that tie a request to the kernel, and its completion, to a connection.

/// Identifies a connection, a datagram or a relayed command within its worker. The generation
/// distinguishes successive users of the same index, so that a late completion is not applied to a
/// new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionId {
    /// Index in the worker's table of connections. For anything but a client, one high bit selects
    /// another table.
    pub connection: u32,
    /// Number of sessions that have used this index.
    pub generation: u32,
}

/// Marks the id of a datagram.
const DATAGRAM_BIT: u32 = 1 << 27;
/// Marks the id of a replication link.
const LINK_BIT: u32 = 1 << 26;
/// Marks the id of the worker's connection to its upstream.
const UPSTREAM_BIT: u32 = 1 << 25;
/// Marks the id of a connection for forwarded commands.
const FORWARD_BIT: u32 = 1 << 24;
/// Marks the id of a command that another node has forwarded.
const RELAY_BIT: u32 = 1 << 23;

impl ConnectionId {
    /// Encodes the id as one number, for code that only passes it on.
    #[inline]
    pub const fn to_bits(self) -> u64 {
        self.connection as u64 | (self.generation as u64) << 32
    }

    /// Decodes the number that [`ConnectionId::to_bits`] returns.
    #[inline]
    pub const fn from_bits(bits: u64) -> Self {
        Self { connection: bits as u32, generation: (bits >> 32) as u32 }
    }

    /// Creates the id of the datagram at index `index`.
    pub fn of_datagram(index: u32, generation: u32) -> Self {
        Self { connection: DATAGRAM_BIT | index, generation }
    }

    /// Creates the id of the replication link at index `index`.
    pub fn of_link(index: u32, generation: u32) -> Self {
        Self { connection: LINK_BIT | index, generation }
    }

    /// Creates the id of the worker's connection to its upstream.
    pub fn of_upstream(generation: u32) -> Self {
        Self { connection: UPSTREAM_BIT, generation }
    }

    /// Creates the id of the connection for forwarded commands at index `index`.
    pub fn of_forward(index: u32, generation: u32) -> Self {
        Self { connection: FORWARD_BIT | index, generation }
    }

    /// Creates the id of the relayed command at index `index`.
    pub fn of_relay(index: u32, generation: u32) -> Self {
        Self { connection: RELAY_BIT | index, generation }
    }

    /// Whether this is a connection to another node or to the upstream, rather than to a client.
    #[inline]
    pub fn is_peer(self) -> bool {
        self.connection & (LINK_BIT | UPSTREAM_BIT | FORWARD_BIT) != 0
    }

    /// The index of a replication link; `None` for others.
    #[inline]
    pub fn link_index(self) -> Option<u32> {
        (self.connection & LINK_BIT != 0).then_some(self.connection & !LINK_BIT)
    }

    /// The index of a connection for forwarded commands; `None` for others.
    #[inline]
    pub fn forward_index(self) -> Option<u32> {
        (self.connection & FORWARD_BIT != 0).then_some(self.connection & !FORWARD_BIT)
    }

    /// Whether this is a datagram or a relayed command, rather than a connection.
    #[inline]
    pub fn is_request(self) -> bool {
        self.connection & (DATAGRAM_BIT | RELAY_BIT) != 0
    }

    /// The index of a relayed command; `None` for others.
    pub fn relay_index(self) -> Option<u32> {
        (self.connection & RELAY_BIT != 0).then_some(self.connection & !RELAY_BIT)
    }

    /// The index of a datagram; `None` for others.
    #[inline]
    pub fn datagram_index(self) -> Option<u32> {
        (self.connection & DATAGRAM_BIT != 0).then_some(self.connection & !DATAGRAM_BIT)
    }
}
