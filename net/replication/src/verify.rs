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
//! ([`verdict`]), so clients may write meanwhile. The comparison has its own connection, between
//! threads that are not workers ([`remote`]). The reasons are in
//! docs/decisions/0017-replica-verification.md.

mod lists;
pub mod messages;
pub mod moved;
pub mod remote;
pub mod verdict;

use std::collections::HashMap;
use std::thread;
use std::time::Instant;

use ringcache_engine::{
    Checksums, Cut, HashRange, HashSeed, KeyHash, KeyTrace, Now, RecordDigest, Seconds,
    SlotDigests, SlotSet, SlotSpan, Version,
};

use crate::limits::{
    VERIFY_ANSWER_TIME_MAX, VERIFY_PAUSE_MAX, VERIFY_PAUSE_MIN, VERIFY_READS_MAX, VERIFY_SHOWN_MAX,
    VERIFY_TIMEOUT,
};
use crate::role::Role;
use crate::wire::frame::FrameError;
use lists::{by_key, differing, list_in_ranges, unequal};
use verdict::{Difference, KeyStates, NodeFacts, Verdict, classify, lags};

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
    #[error("neither node follows the other, so their records are not related")]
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
    /// Records that were lost since its start, for lack of memory or because they were corrupted.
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

/// Compares the node `here` with `there`. `on_progress` receives the number of records that this
/// node has processed.
///
/// Cost: a checksum of every record on both nodes, 256 KiB on the connection, and 25 bytes for each
/// record of a slot that differs. Memory: lists of several hundred thousand records.
pub fn compare(
    here: &mut dyn ComparedNode,
    there: &mut dyn ComparedNode,
    on_progress: ProgressCallback<'_>,
) -> Result<Report, VerifyError> {
    let (own, other) = (here.position()?, there.position()?);
    here.hash_as(other.seed);
    let is_primary_here = match (own.applied_of(&other), other.applied_of(&own)) {
        (Some(_), _) => false,
        (None, Some(_)) => true,
        (None, None) => return Err(VerifyError::Unrelated),
    };
    let mut comparison =
        Comparison { here, there, is_primary_here, report: Report::default(), on_progress };
    comparison.run()?;
    Ok(comparison.report)
}

/// A key that differed when it was last read.
struct Suspect {
    states: KeyStates,
    /// At every read, the replica lacked the version that the primary had at the previous read.
    lags: bool,
}

struct Comparison<'a> {
    here: &'a mut dyn ComparedNode,
    there: &'a mut dyn ComparedNode,
    is_primary_here: bool,
    report: Report,
    on_progress: ProgressCallback<'a>,
}

impl Comparison<'_> {
    fn run(&mut self) -> Result<(), VerifyError> {
        let [primary, _] = self.wait_for_catch_up()?;
        let cut = Cut::at(primary.seed, primary.positions);
        let Self { here, there, is_primary_here, on_progress, .. } = self;
        let digests = on_both_nodes(
            *is_primary_here,
            || here.digests(&cut, &mut **on_progress),
            || there.digests(&cut, &mut |_| Ok(())),
        )?;
        self.report.records = [digests[0].records(), digests[1].records()];
        self.list(&digests)?;
        self.compare_flushes()
    }

    /// Lists the slots that differ, and classifies every key that differs in the lists. Each node
    /// passes over its index only once, however many lists are necessary.
    fn list(&mut self, digests: &[SlotDigests; 2]) -> Result<(), VerifyError> {
        let (slots, records) = differing(digests);
        if slots.is_empty() {
            return Ok(());
        }
        self.report.slots_listed = u64::from(slots.len());
        list_in_ranges(records, |range| {
            let Self { here, there, is_primary_here, on_progress, .. } = self;
            let lists = on_both_nodes(
                *is_primary_here,
                || here.list(&slots, range, &mut **on_progress),
                || there.list(&slots, range, &mut |_| Ok(())),
            )?;
            let [Some(primary), Some(replica)] = lists else { return Ok(false) };
            self.classify_lists([primary, replica]).map(|()| true)
        })
    }

    /// Waits until the replica has applied everything that the primary has now. Peers wait for each
    /// other.
    fn wait_for_catch_up(&mut self) -> Result<[NodePosition; 2], VerifyError> {
        let before = self.node_positions()?;
        let deadline = Instant::now() + VERIFY_TIMEOUT;
        let mut pause = VERIFY_PAUSE_MIN;
        loop {
            (self.on_progress)(0)?;
            let now = self.node_positions()?;
            let is_peer = before[0].applied_of(&before[1]).is_some();
            let lack = now[1].lacks(&before[0]);
            let of_peers = || {
                let lack = now[0].lacks(&before[1]).or_else(|| now[1].lacks_of_others(&before[0]));
                lack.or_else(|| now[0].lacks_of_others(&before[1]))
            };
            let lack = lack.or_else(|| if is_peer { of_peers() } else { None });
            let Some((shard, wanted, reached)) = lack else {
                let [primary_now, replica] = now;
                let [mut primary, _] = before;
                (primary.seconds, primary.wall) = (primary_now.seconds, primary_now.wall);
                return Ok([primary, replica]);
            };
            if Instant::now() > deadline {
                let lack = format!(
                    "shard {shard} of the other node or of a common peer is at {}, but only {} \
                     was applied",
                    wanted.0, reached.0
                );
                return Err(VerifyError::Behind(lack));
            }
            thread::sleep(pause);
            pause = (pause * 2).min(VERIFY_PAUSE_MAX);
        }
    }

    /// The states of the primary and of the replica.
    fn node_positions(&mut self) -> Result<[NodePosition; 2], VerifyError> {
        let Self { here, there, is_primary_here, .. } = self;
        on_both_nodes(*is_primary_here, || here.position(), || there.position())
    }

    /// Classifies every key that differs in two lists.
    fn classify_lists(&mut self, lists: [List; 2]) -> Result<(), VerifyError> {
        let mut suspects: HashMap<KeyHash, Suspect> = unequal(lists)
            .into_iter()
            .map(|(hash, states)| (hash, Suspect { states, lags: true }))
            .collect();
        self.report.keys_looked_at += suspects.len() as u64;
        let mut pause = VERIFY_PAUSE_MIN;
        for _ in 1..VERIFY_READS_MAX {
            if suspects.is_empty() {
                return Ok(());
            }
            thread::sleep(pause);
            pause = (pause * 2).min(VERIFY_PAUSE_MAX);
            suspects = self.read_again(&suspects)?;
        }
        for (hash, Suspect { states, lags }) in suspects {
            match lags {
                true => self.report.note(hash, states, Difference::Missing),
                false => self.report.changing += 1,
            }
        }
        Ok(())
    }

    /// Reads and classifies the suspects again. Returns those that need another read.
    fn read_again(
        &mut self,
        suspects: &HashMap<KeyHash, Suspect>,
    ) -> Result<HashMap<KeyHash, Suspect>, VerifyError> {
        self.wait_for_catch_up()?;
        let hashes: Vec<KeyHash> = suspects.keys().copied().collect();
        let Self { here, there, is_primary_here, on_progress, .. } = self;
        let lists = on_both_nodes(
            *is_primary_here,
            || here.read_keys(&hashes, &mut **on_progress),
            || there.read_keys(&hashes, &mut |_| Ok(())),
        )?;
        // Fetched after the keys, so that it includes flushes and evictions during those reads.
        let facts = self.facts()?;
        let current = by_key(&lists);
        let mut unclear = HashMap::new();
        for (hash, suspect) in suspects {
            let before = &suspect.states;
            let now = current.get(hash).copied().unwrap_or_default();
            match classify(before, &now, &facts) {
                Verdict::Equal => {}
                Verdict::Expired => self.report.expired += 1,
                Verdict::Evicted => self.report.evicted += 1,
                Verdict::Changing => self.report.changing += 1,
                Verdict::Again => {
                    let lags = suspect.lags && lags(before, &now, &facts);
                    unclear.insert(*hash, Suspect { states: now, lags });
                }
                Verdict::Differs(difference) => self.report.note(*hash, now, difference),
            }
        }
        Ok(unclear)
    }

    fn facts(&mut self) -> Result<NodeFacts, VerifyError> {
        let [primary, replica] = self.node_positions()?;
        Ok(NodeFacts {
            clocks: [primary.clocks(), replica.clocks()],
            flushed: primary.flushed.max(replica.flushed),
            primary_has_lost: primary.lost > 0,
            replica_has_lost: replica.lost > 0,
        })
    }

    /// Compares the last flushes. A flush affects all keys, including records that arrive later, so
    /// it counts as a separate difference.
    fn compare_flushes(&mut self) -> Result<(), VerifyError> {
        let mut before = None;
        for _ in 0..VERIFY_READS_MAX {
            let [primary, replica] = self.wait_for_catch_up()?;
            let flushes = [primary.flushed, replica.flushed];
            if flushes[0] == flushes[1] {
                return Ok(());
            }
            // A very recent flush may not have arrived yet.
            self.report.flushes_differ = before == Some(flushes);
            if self.report.flushes_differ {
                return Ok(());
            }
            before = Some(flushes);
            thread::sleep(VERIFY_PAUSE_MAX);
        }
        Ok(())
    }
}

/// Calls both nodes at the same time. Returns the result of the primary first.
fn on_both_nodes<R: Send>(
    is_primary_here: bool,
    here: impl FnOnce() -> Result<R, VerifyError>,
    there: impl FnOnce() -> Result<R, VerifyError> + Send,
) -> Result<[R; 2], VerifyError> {
    let (here, there) = thread::scope(|scope| {
        let there = scope.spawn(there);
        (here(), there.join().expect("a panic ends the process"))
    });
    let (here, there) = (here?, there?);
    Ok(if is_primary_here { [here, there] } else { [there, here] })
}

#[cfg(test)]
mod tests;
