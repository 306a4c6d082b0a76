//! The inputs and steps of a move's target, and its messages to the source.

use std::time::Duration;

use super::followers::{Followers, LogPosition};
use super::validation::ComparisonState;
use crate::ids::Address;
use crate::topology::{HandoverToken, SlotRange};

/// A request of the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveRequest {
    /// Asks whether the source knows the hand-over, so that the copy can begin.
    Begin(HandoverToken),
    /// Stop serving the slots as soon as the copy is nearly complete.
    Fence(HandoverToken),
    /// Slow the clients of the slots down if the copy stays behind, but do not stop serving them.
    /// Only a source that supports validation reads this.
    CatchUp(HandoverToken),
}

impl MoveRequest {
    /// The attempt that the request belongs to.
    pub fn token(self) -> HandoverToken {
        let (Self::Begin(token) | Self::Fence(token) | Self::CatchUp(token)) = self;
        token
    }
}

/// The reply of the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MoveReply {
    /// The source does not know this attempt, or it has ended. Nothing was done.
    Unknown,
    /// The source serves the slots.
    Serving {
        /// A number that changes whenever it is flushed, or evicts all of its records.
        flushed: LogPosition,
        /// Approximate size of the records in the slots.
        bytes: u64,
        /// Approximate number of these records.
        keys: u64,
    },
    /// The source has stopped serving the slots.
    Fenced {
        /// As for [`MoveReply::Serving`].
        flushed: LogPosition,
        /// The final log position of each shard. A copy that has reached it is complete.
        positions: Vec<LogPosition>,
    },
}

/// What the caller of [`SlotImporter::step`](super::SlotImporter::step) must do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImportStep {
    /// Wait for this time, or until the topology changes.
    Wait(Duration),
    /// Remove all records of these slots, here and on the replicas, including those that an earlier
    /// copy is still installing.
    Clear(SlotRange),
    /// The same for slots of other groups, but only if this node has a record in them. A replica
    /// that stops just before a clear needs a full copy.
    Free(SlotRange),
    /// Remove all records of this node and its replicas, except for locks. Then return the position
    /// of each shard.
    Evict,
    /// Send the request to the source at this address, and return its reply.
    Ask(Address, MoveRequest),
    /// Follow these slots on all shards of the source that has just replied.
    OpenLinks {
        /// The slots.
        slots: SlotRange,
        /// Approximate number of their records.
        keys: u64,
        /// Approximate size of their records.
        bytes: u64,
    },
    /// Begin to compare the copy with the source, in the background. The comparison ends with the
    /// copy, or with a request for the fence.
    Compare {
        /// Whether the source computes digests of the slots. Otherwise it must list all records.
        has_digests: bool,
    },
    /// Open the links again that have ended, then wait for this time, or until a comparison ends.
    Follow(Duration),
    /// Install nothing more, make sure that later versions are above this position, and return the
    /// position of each shard.
    Settle(LogPosition),
    /// Close all connections to the source.
    CloseLinks,
}

/// The result of an [`ImportStep`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum StepOutcome {
    /// The step has no result.
    #[default]
    Done,
    /// The source has replied.
    Replied(MoveReply),
    /// The connection to the source has failed, for this reason.
    Failed(String),
    /// The position of each shard of this node.
    Positions(Vec<LogPosition>),
}

/// What the target knows before it decides on its next step.
#[derive(Clone, Debug, Default)]
pub struct ImportInput {
    /// The result of the previous step.
    pub outcome: StepOutcome,
    /// The progress of this node's replicas.
    pub followers: Followers,
    /// The progress of the copy.
    pub links: SourceLinks,
    /// The comparison of the copy. Read it before `links`, so that they show any gap that explains
    /// a difference.
    pub comparison: ComparisonState,
}

/// The state of the links from the source to the target.
#[derive(Clone, Debug, Default)]
pub struct SourceLinks {
    /// By shard of the source: everything up to here is installed. 0 until the existing records
    /// have arrived.
    pub positions: Vec<LogPosition>,
    /// Size of the records that have arrived.
    pub received_bytes: u64,
    /// Records that were not installed, for lack of memory or because they are too large.
    pub lost_records: u64,
    /// Records that this node has evicted since the copy began.
    pub evicted_records: u64,
    /// A link could not resume where the previous one had ended, so deletes may be missing.
    pub has_gap: bool,
}

/// Why slots have not been received. The next attempt starts from the beginning.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum MoveError {
    #[error("the hand-over has ended, or one of its groups has changed")]
    Changed,
    #[error("the other node is not ready yet")]
    NotReady,
    #[error("{0}")]
    Connection(String),
    #[error("a link was closed, and the other node cannot resume the copy")]
    Gap,
    #[error("one of the two nodes was flushed, or has evicted its records")]
    Flushed,
    #[error("timed out waiting for the last records or for a replica")]
    TimedOut,
    #[error("{0} records do not fit into the memory of this node (-m, -M)")]
    NoMemory(u64),
    #[error("the copy differs from its source in at least {0} of its records")]
    Differs(u64),
}

impl SourceLinks {
    /// Whether all records have been copied, and changes arrive as they are made.
    pub(super) fn is_following(&self) -> bool {
        !self.positions.contains(&0)
    }

    pub(super) fn has_reached(&self, wanted: &[LogPosition]) -> bool {
        wanted.len() == self.positions.len()
            && self.positions.iter().zip(wanted).all(|(position, wanted)| position >= wanted)
    }

    /// Checks that every record of the copy has been received and stored.
    pub(super) fn check_complete(&self) -> Result<(), MoveError> {
        match self.lost_records {
            _ if self.has_gap => Err(MoveError::Gap),
            0 => Ok(()),
            records => Err(MoveError::NoMemory(records)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::SourceLinks;

    #[test]
    fn a_copy_is_as_far_as_its_slowest_link() {
        let links = |positions: &[u64]| SourceLinks {
            positions: positions.to_vec(),
            ..SourceLinks::default()
        };
        assert!(!links(&[50, 0]).is_following());
        assert!(links(&[50, 40]).is_following());
        assert!(links(&[50, 40]).has_reached(&[50, 40]));
        assert!(!links(&[50, 40]).has_reached(&[50, 41]));
        assert!(!links(&[50, 40]).has_reached(&[50]), "a position is missing");
    }
}
