//! Runs the comparison of `ringctl verify` on two simulated nodes. It must report equal nodes as
//! equal after any faults.

use ringcache_engine::limits::SLOTS;
use ringcache_engine::{
    Cut, HashRange, HashSeed, KeyHash, KeyTrace, Now, RecordDigest, ShardStats, SlotDigests,
    SlotSet, Version,
};
use ringcache_replication::state::LinkInfo;
use ringcache_replication::verify::{
    ComparedNode, List, NodePosition, ProgressCallback, VerifyError, compare,
};

use crate::node::Node;

/// Panics if the comparison finds a difference between two nodes at the time `now`.
pub fn assert_equal(one: &Node, other: &Node, now: Now) {
    let indexes = [one.config.index, other.config.index];
    let [mut one, mut other] = [one, other].map(|node| Snapshot::of(node, now));
    let report = compare(&mut one, &mut other, &mut |_| Ok(())).expect("both nodes have caught up");
    assert!(
        report.is_equal(),
        "verify finds differences between the equal nodes {indexes:?}: {report:?}"
    );
}

/// The position and records of a node, including its tombstones.
struct Snapshot {
    position: NodePosition,
    records: Vec<RecordDigest>,
}

impl Snapshot {
    fn of(node: &Node, now: Now) -> Self {
        let stats: Vec<_> =
            node.workers.iter().map(|worker| node.engine.stats(worker.shard.id())).collect();
        let position = NodePosition {
            node: node.replication.node,
            role: node.role(),
            positions: node.written(),
            follows: follows(node),
            flushed: node
                .workers
                .iter()
                .map(|worker| worker.shard.flushed())
                .max()
                .unwrap_or_default(),
            seconds: now.seconds,
            wall: now.wall,
            lost: stats.iter().map(ShardStats::lost).sum(),
            records: stats.iter().map(|shard| shard.items).sum(),
            seed: HashSeed::own(),
        };
        Self { position, records: node.records(now) }
    }
}

/// For each node that `node` follows, the applied position in each of its shards.
fn follows(node: &Node) -> Vec<(u128, Vec<Version>)> {
    let mut follows: Vec<(u128, Vec<Version>)> = Vec::new();
    for entry in node.replication.links.all() {
        let LinkInfo::Receiver { node, shard, shards, counters, .. } = entry else { continue };
        if follows.iter().all(|(followed, _)| *followed != node) {
            follows.push((node, vec![Version::ZERO; usize::from(shards)]));
        }
        let (_, applied) = follows
            .iter_mut()
            .find(|(followed, _)| *followed == node)
            .expect("it was inserted above");
        applied[usize::from(shard)] =
            Version(counters.position.load(std::sync::atomic::Ordering::Relaxed));
    }
    follows
}

impl ComparedNode for Snapshot {
    fn position(&mut self) -> Result<NodePosition, VerifyError> {
        Ok(self.position.clone())
    }

    fn digests(&mut self, cut: &Cut, _: ProgressCallback<'_>) -> Result<SlotDigests, VerifyError> {
        let positions = cut.positions();
        let is_before = |record: &&RecordDigest| {
            let shard = record.hash.shard(positions.len() as u16);
            !record.is_tombstone && record.version <= positions[usize::from(shard.0)]
        };
        let mut digests = SlotDigests::default();
        self.records.iter().filter(is_before).for_each(|record| digests.add(record));
        Ok(digests)
    }

    fn list(
        &mut self,
        slots: &SlotSet,
        range: HashRange,
        _: ProgressCallback<'_>,
    ) -> Result<Option<List>, VerifyError> {
        let is_asked =
            |record: &&RecordDigest| slots.has(record.hash.slot()) && range.has(record.hash);
        Ok(Some(self.records.iter().filter(is_asked).copied().collect()))
    }

    fn read_keys(
        &mut self,
        hashes: &[KeyHash],
        _: ProgressCallback<'_>,
    ) -> Result<List, VerifyError> {
        Ok(self.records.iter().filter(|record| hashes.contains(&record.hash)).copied().collect())
    }

    fn resend(
        &mut self,
        _: HashSeed,
        _: &[KeyTrace],
        _: ProgressCallback<'_>,
    ) -> Result<(), VerifyError> {
        unreachable!("a comparison repairs nothing")
    }
}

/// Every slot.
pub fn all_slots() -> SlotSet {
    SlotSet::from_words([u64::MAX; SLOTS / 64])
}
