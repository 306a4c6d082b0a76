//! The replication role of a node, and the identifier of a node that it follows.

/// The role of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum Role {
    /// Accepts writes, and may have replicas.
    #[default]
    Primary = 0,
    /// Follows a primary and refuses writes.
    Replica = 1,
    /// Accepts writes and exchanges them with its peers.
    Peer = 2,
}

impl Role {
    /// Decodes a role. An unknown number is treated as a peer, which accepts no replicas.
    pub fn of(number: u8) -> Self {
        match number {
            0 => Role::Primary,
            1 => Role::Replica,
            _ => Role::Peer,
        }
    }

    /// The name in the output of `ringctl`.
    pub fn name(self) -> &'static str {
        match self {
            Role::Primary => "primary",
            Role::Replica => "replica",
            Role::Peer => "peer",
        }
    }
}

/// Identifies a source: a node that this one follows. Reports of links with an old generation are
/// ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SourceId {
    /// Index in the list of sources.
    pub index: usize,
    /// Incremented whenever the list of sources changes.
    pub generation: u32,
}
