//! Compares a replica with its primary while both serve clients: `ringctl verify`.
//!
//! ```text
//! wait      the primary reports the position of each shard; wait until the replica is there
//! digest    both nodes compute a digest of each slot, from the records before that position
//! list      for slots that differ, both list their records and tombstones, by range of hashes
//! reread    keys that differ are read again, each time after another wait, until they are equal
//!           or the difference is explained. The remaining keys are reported as differences.
//! ```
//!
//! The digests only reduce the work. A key is classified by consecutive reads on both nodes
//! ([`verdict`]), so clients may write meanwhile. The rules ([`replica`], [`moved`]) are state
//! machines ([`steps`]). [`driver`] runs them on a thread that is not a worker, with a connection
//! of their own ([`remote`]). The reasons are in docs/decisions/0017-replica-verification.md.

pub mod driver;
mod lists;
pub mod messages;
pub mod moved;
pub mod remote;
pub mod replica;
pub mod steps;
pub mod verdict;

use ringcache_engine::{
    Checksums, Cut, HashRange, HashSeed, KeyHash, KeyTrace, Now, RecordDigest, Seconds,
    SlotDigests, SlotSet, SlotSpan, Version,
};

use crate::limits::{VERIFY_ANSWER_TIME_MAX, VERIFY_SHOWN_MAX, VERIFY_TIMEOUT};
use crate::role::Role;
use crate::wire::frame::FrameError;
use verdict::{Difference, KeyStates};

/// Why two nodes could not be compared.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    /// The connection has failed.
    #[error("connection to the other node failed: {0}")]
    Io(#[from] std::io::Error),
    /// The other node has sent an invalid frame.
    #[error("the other node: {0}")]
    Frame(#[from] FrameError),
    /// This node is shutting down.
    #[error("the node is stopping")]
    Stopped,
    /// The operator has disconnected.
    #[error("cancelled: the operator has disconnected")]
    Gone,
    /// Neither node follows the other.
    #[error("neither node follows the other, or the links between them are down")]
    Unrelated,
    /// The replica does not catch up.
    #[error("the replica has not caught up within {VERIFY_TIMEOUT:?}: {0}")]
    Behind(String),
    /// The lists would be too long.
    #[error("more records differ than can be listed")]
    TooMany,
    /// The other node has worked on one reply for too long.
    #[error("the other node did not reply within {VERIFY_ANSWER_TIME_MAX:?}")]
    Endless,
    /// The other node has reported an error.
    #[error("error on the other node: {0}")]
    Refused(String),
    /// The other node has sent the wrong kind of reply.
    #[error("unexpected answer from the other node")]
    Unexpected,
}

/// The replication state of a node, and facts that explain differences.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodePosition {
    /// Its ID.
    pub node: u128,
    /// Its role. Only primaries accept replicas.
    pub role: Role,
    /// By shard: the end of its log.
    pub positions: Vec<Version>,
    /// The IDs of the nodes that it follows, and the applied position of each of their shards. Zero
    /// if a shard is not followed.
    pub follows: Vec<(u128, Vec<Version>)>,
    /// The version of its last flush.
    pub flushed: Version,
    /// Its steady clock.
    pub seconds: Seconds,
    /// Its wall clock.
    pub wall: Seconds,
    /// Its hash seed.
    pub seed: HashSeed,
    /// An upper bound of the evicted or refused records that the other node may still have.
    pub lost: u64,
    /// Number of records.
    pub records: u64,
}

impl NodePosition {
    fn applied_of(&self, other: &NodePosition) -> Option<&[Version]> {
        let followed = self.follows.iter().find(|(node, _)| *node == other.node);
        followed.map(|(_, applied)| &applied[..])
    }

    fn clocks(&self) -> Now {
        let [steady, wall] = [self.seconds, self.wall].map(|clock| u64::from(clock.0) * 1000);
        Now::of_clocks(steady, wall)
    }

    /// The first shard of `other` of which this node has not applied everything: the shard, its
    /// position, and the applied position.
    fn lacks(&self, other: &NodePosition) -> Option<(usize, Version, Version)> {
        behind(&other.positions, self.applied_of(other).unwrap_or_default())
    }

    /// As [`NodePosition::lacks`], for the writes of nodes that both follow.
    fn lacks_of_others(&self, other: &NodePosition) -> Option<(usize, Version, Version)> {
        other.follows.iter().find_map(|(node, theirs)| {
            let (_, applied) = self.follows.iter().find(|(followed, _)| followed == node)?;
            behind(theirs, applied)
        })
    }
}

/// The first shard that is not applied up to its position: the shard, its position, and the applied
/// position.
fn behind(positions: &[Version], applied: &[Version]) -> Option<(usize, Version, Version)> {
    positions.iter().enumerate().find_map(|(shard, position)| {
        let reached = applied.get(shard).copied().unwrap_or_default();
        (reached < *position).then_some((shard, *position, reached))
    })
}

/// One of the two nodes in a comparison.
pub trait ComparedNode: Send {
    /// Identifies keys by their hashes under this seed. By default a node uses its own seed.
    fn hash_as(&mut self, _seed: HashSeed) {}

    /// Returns the current state.
    fn position(&mut self) -> Result<NodePosition, VerifyError>;

    /// Computes the digests of the records before `cut`. `on_progress` receives the number of
    /// records so far.
    fn digests(
        &mut self,
        cut: &Cut,
        on_progress: ProgressCallback<'_>,
    ) -> Result<SlotDigests, VerifyError>;

    /// Like [`ComparedNode::digests`] for slots that move, so as fast as possible. The digests of
    /// other slots are unspecified.
    fn digests_of(
        &mut self,
        _slots: SlotSpan,
        _checksums: Checksums,
        cut: &Cut,
        on_progress: ProgressCallback<'_>,
    ) -> Result<SlotDigests, VerifyError> {
        self.digests(cut, on_progress)
    }

    /// Lists the records and tombstones in `slots` whose hashes are in `range`. Returns `None` if
    /// they are too many for one list.
    fn list(
        &mut self,
        slots: &SlotSet,
        range: HashRange,
        on_progress: ProgressCallback<'_>,
    ) -> Result<Option<List>, VerifyError>;

    /// Lists the records and tombstones of these keys.
    fn read_keys(
        &mut self,
        hashes: &[KeyHash],
        on_progress: ProgressCallback<'_>,
    ) -> Result<List, VerifyError>;

    /// Sends the records of these keys to all followers again, because one of them has lost them.
    /// `seed` is the hash seed of that follower.
    fn resend(
        &mut self,
        seed: HashSeed,
        traces: &[KeyTrace],
        on_progress: ProgressCallback<'_>,
    ) -> Result<(), VerifyError>;
}

/// The digests of some records.
pub type List = Vec<RecordDigest>;

/// Called regularly during long work, with the number of records in the digests so far. An error
/// cancels the work.
pub type ProgressCallback<'a> = &'a mut dyn FnMut(u64) -> Result<(), VerifyError>;

/// The result of a comparison.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The number of records before the position, of the primary and of the replica.
    pub records: [u64; 2],
    /// Slots whose digests differed.
    pub slots_listed: u64,
    /// Keys that were read again.
    pub keys_looked_at: u64,
    /// Keys that are missing on a node that has evicted records.
    pub evicted: u64,
    /// Keys that are missing on a node because they have expired there.
    pub expired: u64,
    /// Keys that changed at every read.
    pub changing: u64,
    /// Differences by kind.
    pub faults: [u64; Difference::ALL.len()],
    /// The last flushes of the nodes differ.
    pub flushes_differ: bool,
    /// The first differences.
    pub shown: Vec<(Difference, KeyHash, KeyStates)>,
}

impl Report {
    /// Whether there are no unexplained differences.
    pub fn is_equal(&self) -> bool {
        !self.flushes_differ && self.faults.iter().all(|count| *count == 0)
    }

    fn note(&mut self, hash: KeyHash, states: KeyStates, difference: Difference) {
        self.faults[difference as usize] += 1;
        if self.shown.len() < VERIFY_SHOWN_MAX {
            self.shown.push((difference, hash, states));
        }
    }
}

#[cfg(test)]
mod tests;
