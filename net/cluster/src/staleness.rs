//! What a node knows about writes that a group may have missed
//! (docs/internals/staleness.md).

use crate::ids::{GroupId, NodeId, Time};

/// Why any record of a group may be stale.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StaleCause {
    /// Clients did not turn to another node while the group's listed one was away.
    AbsentClients,
    /// A node or proxy has failed more writes than it could remember.
    FailedWrites,
    /// A former primary no longer knows the keys of all its last writes.
    ForgottenWrites,
}

impl StaleCause {
    pub(crate) const ALL: [Self; 3] =
        [Self::AbsentClients, Self::FailedWrites, Self::ForgottenWrites];

    fn reason(self) -> &'static str {
        match self {
            Self::AbsentClients => {
                "its clients did not fail over while its listed node was down, so it missed their \
                 writes"
            }
            Self::FailedWrites => "more writes to it failed than a node or proxy could track",
            Self::ForgottenWrites => {
                "a replaced primary acknowledged more writes than its log could hold"
            }
        }
    }

    /// What prevents it next time.
    pub fn advice(self) -> &'static str {
        match self {
            Self::AbsentClients => {
                "connect the clients through proxies, or let them skip a dead server if they can \
                 (docs/connecting.md)"
            }
            Self::FailedWrites => "find out why the group could not be reached for so long",
            Self::ForgottenWrites => {
                "find the network partition, or set without-majority to stop (docs/guarantees.md)"
            }
        }
    }
}

/// The end of a doubt about all records of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StaleGroup {
    /// Why they were in doubt.
    pub cause: StaleCause,
    /// Whether they were evicted. With `evict-stale-groups off`, they stay.
    pub is_evicted: bool,
    /// When that was.
    pub at: Time,
}

impl StaleGroup {
    /// A sentence about the group with this number, without its period.
    pub fn describe(&self, group: u16) -> String {
        let reason = self.cause.reason();
        if self.is_evicted {
            format!("group {group} evicted its records, because {reason}")
        } else {
            format!("group {group} may return stale values, because {reason}")
        }
    }
}

/// The commands that a process has handled since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommandCounts {
    /// All commands for keys that it has executed.
    pub commands: u64,
    /// Those that delete or change a value.
    pub invalidations: u64,
    /// Those that a proxy or another node has forwarded.
    pub relayed: u64,
    /// The commands of its clients that no node has executed.
    pub failed: u64,
    /// The reads of other groups' keys that its hot-key cache has answered.
    pub cached: u64,
    /// The commands of its clients that wait for another node at the moment.
    pub waiting: u64,
}

/// A group that had no live member while its clients lost invalidations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UnattendedGroup {
    pub group: GroupId,
    /// Its listed process before that. If this one returns, it has got the commands after all.
    pub former: NodeId,
}
