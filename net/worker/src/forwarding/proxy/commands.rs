//! The commands that the proxy hands to its links and to its sessions.

use crate::forwarding::frame::{ForwardHeader, ForwardKind};
use crate::forwarding::terms::RequestTerms;
use std::time::Duration;

use ringcache_engine::send_buffer::SendBuffer;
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
    /// The value at a replica, so that the primary need not send it. An [`Errand::Command`]
    /// follows.
    Value,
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
    /// `None` for a flush, and for a node that knows no terms.
    pub terms: Option<RequestTerms>,
    /// The command of the client.
    pub command: &'c [u8],
}

impl SendableCommand<'_> {
    /// Appends its frame.
    pub fn push(&self, epoch: u64, output: &mut SendBuffer) {
        let (slot, header) = (self.slot, |kind| ForwardHeader::new(kind, self.number, epoch));
        if let Some(terms) = self.terms {
            return terms.push(header(ForwardKind::Request(slot)), self.command, output);
        }
        let (kind, version) = match (self.flush, self.errand) {
            (Some(version), _) => (ForwardKind::Flush(slot), &version.0.to_le_bytes()[..]),
            (None, Errand::Check(_)) => (ForwardKind::Check(slot), &[][..]),
            (None, Errand::ReplicaRead) => (ForwardKind::ReplicaRead(slot), &[][..]),
            (None, _) => (ForwardKind::Command(slot), &[][..]),
        };
        header(kind).push(&[version, self.command], output);
    }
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
    pub cause: FailureCause,
}

/// What the failure of a command says about the health of its node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FailureCause {
    /// The node has not answered for the full time, or the connection was lost.
    Outage,
    /// Little: the command has waited only for `read-wait` or `command-wait`.
    Impatience,
    /// Nothing: the command was not to be sent.
    Withheld,
}

impl FailedCommand {
    pub fn of(number: u64, error: ForwardError) -> Self {
        Self { number, error, cause: FailureCause::Outage }
    }
}
