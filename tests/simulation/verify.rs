//! Runs the comparisons of `ringctl verify` and of moves on two simulated nodes. They must report
//! equal nodes as equal after any faults, also while clients write.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringcache_engine::limits::SLOTS;
use ringcache_engine::{
    Cut, HashRange, HashSeed, KeyHash, KeyTrace, Now, RecordDigest, SlotDigests, SlotSet, SlotSpan,
    Version,
};
use ringcache_replication::state::LinkInfo;
use ringcache_replication::state::import::Import;
use ringcache_replication::verify::moved::ImportComparison;
use ringcache_replication::verify::steps::{Comparison, ComparisonStep, NodeAnswer, NodeQuery};
use ringcache_replication::verify::{
    ComparedNode, List, NodePosition, ProgressCallback, Report, VerifyError, replica,
};

use crate::node::Node;
use crate::world::World;

/// Runs a comparison in virtual time. `act` lets a time pass, and then answers the query of one
/// node, if there is one.
fn run(
    mut comparison: Comparison,
    mut act: impl FnMut(Duration, Option<(usize, NodeQuery)>) -> Option<NodeAnswer>,
) -> Report {
    let (mut at, mut answers) = (Duration::ZERO, [None, None]);
    loop {
        answers = match comparison.resume(answers, at) {
            ComparisonStep::Ask(mut queries) => {
                [0, 1].map(|index| act(Duration::ZERO, Some((index, queries[index].take()?))))
            }
            ComparisonStep::Pause(time) => {
                at += time;
                [act(time, None), None]
            }
            ComparisonStep::Done(result) => return result.expect("the replica catches up"),
        };
    }
}

/// Panics if the comparison finds a difference between two nodes at the time `now`.
pub fn assert_equal(one: &Node, other: &Node, now: Now) {
    let indexes = [one.config.index, other.config.index];
    let mut nodes = [one, other].map(|node| Snapshot::of(node, now));
    let report = run(replica::comparison(), |_, query| {
        query.and_then(|(index, query)| query.ask(&mut nodes[index], &mut |_| Ok(())).ok())
    });
    assert!(
        report.is_equal(),
        "verify finds differences between the equal nodes {indexes:?}: {report:?}"
    );
}

/// Compares the primary with a replica while clients write between any two answers: as `verify`
/// does, and as if the replica imported all slots.
pub fn assert_equal_under_writes(world: &mut World) {
    let indexes = [world.primary, (world.primary + 1) % world.nodes.len()];
    let import = Arc::new(Import::new(SlotSpan::ALL, world.nodes[world.primary].config.shards));
    let of_import = ImportComparison::new(Arc::clone(&import), 0).begin(!world.random.one_in(4));
    for (name, comparison) in [("verify", replica::comparison()), ("a move", of_import)] {
        world.log_event(|| format!("the comparison of {name}"));
        let report = run(comparison, |pause, query| {
            (0..world.random.below(3)).for_each(|_| world.write());
            world.step(pause.max(Duration::from_millis(1)));
            let applied = follows(&world.nodes[indexes[1]]).into_iter().flat_map(|(_, all)| all);
            for (shard, position) in (0..).zip(applied) {
                import.counters(shard).position.store(position.0, Ordering::Relaxed);
            }
            let ((index, query), now) = (query?, Now::from_unix_millis(world.wall()));
            query.ask(&mut Snapshot::of(&world.nodes[indexes[index]], now), &mut |_| Ok(())).ok()
        });
        assert!(report.is_equal(), "{name} finds differences under writes: {report:?}");
    }
}

/// The position and records of a node, including its tombstones.
struct Snapshot {
    position: NodePosition,
    records: Vec<RecordDigest>,
}

impl Snapshot {
    fn of(node: &Node, now: Now) -> Self {
        let stats = node.engine.node_stats();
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
            lost: node.replication.losses.held_elsewhere(node.role(), &stats),
            records: stats.items,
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
        applied[usize::from(shard)] = Version(counters.position.load(Ordering::Relaxed));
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
