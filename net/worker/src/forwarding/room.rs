//! The types with which the proxy asks whether a client has room for a forwarded reply.

use ringcache_protocol::node_control::SessionId;

/// A reply from another node.
#[derive(Clone, Copy, Debug)]
pub struct AwaitedReply {
    /// The session that waits for it.
    pub session_id: SessionId,
    /// Number of the command within the session.
    pub number: u32,
    /// Its length: exact if it `has_arrived`, otherwise an estimate.
    pub bytes: usize,
    /// The expected length of the large replies that will arrive before it.
    pub bytes_ahead: usize,
    /// Whether it has been received. Refusing it then wastes its transfer.
    pub has_arrived: bool,
    /// Its length is only that of another reply from its slot, and it can be dropped if it is
    /// large.
    pub is_guess: bool,
}

impl AwaitedReply {
    pub(super) fn of(command: (SessionId, u32), bytes: usize, bytes_ahead: usize) -> Self {
        Self {
            session_id: command.0,
            number: command.1,
            bytes,
            bytes_ahead,
            has_arrived: false,
            is_guess: false,
        }
    }
}

/// Whether there is memory for an [`AwaitedReply`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyRoom {
    /// The client can take it now.
    Free,
    /// This client or others must read their replies first.
    Later,
    /// The client's connection is closed.
    Gone,
}
