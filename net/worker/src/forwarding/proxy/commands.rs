//! The commands that the proxy hands to its links and to its sessions.

use std::time::Duration;

use ringcache_engine::{Slot, Version};
use ringcache_protocol::forward::ForwardError;
use ringcache_protocol::node_control::SessionId;

/// What a request asks for, and from whom.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Errand {
    /// A command for the primary.
    #[default]
    Command,
    /// One primary's part of a command to all nodes.
    Part,
    /// A read that has waited for a copy. If it is sent, it is an [`Errand::Command`].
    Held { may_lag: bool },
    /// A read for a replica. It becomes an [`Errand::Command`] at any trouble.
    ReplicaRead,
    /// The check of a copy, with its time. It has no session.
    Check(Duration),
}

/// A command that can be sent now.
pub struct SendableCommand<'c> {
    /// Identifies the command and its reply.
    pub number: u64,
    /// The slot of its key.
    pub slot: Slot,
    /// What it asks for.
    pub errand: Errand,
    /// For a flush, the version up to which all nodes delete their records.
    pub flush: Option<Version>,
    /// The command of the client.
    pub command: &'c [u8],
}

/// A command whose reply must be passed to its session.
#[derive(Debug, PartialEq, Eq)]
pub struct CompleteCommand {
    /// The session.
    pub session_id: SessionId,
    /// Number of the command within the session.
    pub number: u32,
    /// The combined reply of a command to all nodes, or the miss of a key whose node has failed.
    /// `None`: use the reply that has just arrived.
    pub reply: Option<Result<Vec<u8>, ForwardError>>,
}

/// A command that has failed, and whose session has not been notified yet.
pub struct FailedCommand {
    pub number: u64,
    pub error: ForwardError,
    /// It has waited only for `read-wait`, which says little about the health of its node.
    pub is_early: bool,
}

impl FailedCommand {
    pub fn of(number: u64, error: ForwardError) -> Self {
        Self { number, error, is_early: false }
    }
}
