//! Compares simulated nodes: every difference is found and named, and nothing else.

mod moved;

use std::collections::BTreeMap;

use ringcache_engine::{
    Cut, Expiry, HashRange, HashSeed, KeyHash, KeyTrace, RecordDigest, Seconds, SlotDigest,
    SlotDigests, SlotSet, Version,
};

use super::driver::compare;
use super::verdict::Difference;
use super::{ComparedNode, List, NodePosition, ProgressCallback, Report, VerifyError};

type Records = BTreeMap<u64, RecordDigest>;
type Change = fn(&mut RecordDigest);
type Mutation = Box<dyn FnMut(&mut Records) + Send>;

/// A simulated node. `on_read` can change its records at each read.
#[derive(Default)]
struct FakeNode {
    position: NodePosition,
    records: Records,
    on_read: Option<Mutation>,
    /// Maximum length of a list; `None` for no limit.
    list_max: Option<usize>,
}

fn record(hash: u64, version: u64) -> RecordDigest {
    RecordDigest {
        hash: KeyHash(hash),
        version: Version(version),
        crc: (hash + version) as u32,
        expiry: Expiry::NEVER,
        is_tombstone: false,
        is_damaged: false,
    }
}

impl FakeNode {
    fn of(node: u128, records: impl IntoIterator<Item = RecordDigest>) -> Self {
        let records = records.into_iter().map(|record| (record.hash.0, record)).collect();
        let position = NodePosition {
            node,
            positions: vec![Version(1_000)],
            seconds: Seconds(50),
            ..NodePosition::default()
        };
        Self { position, records, on_read: None, list_max: None }
    }

    fn mutate(&mut self) {
        if let Some(on_read) = &mut self.on_read {
            on_read(&mut self.records);
        }
    }
}

impl ComparedNode for FakeNode {
    fn position(&mut self) -> Result<NodePosition, VerifyError> {
        Ok(self.position.clone())
    }

    fn digests(&mut self, _: &Cut, _: ProgressCallback<'_>) -> Result<SlotDigests, VerifyError> {
        let mut digests = SlotDigests::default();
        self.records
            .values()
            .filter(|record| !record.is_tombstone)
            .for_each(|record| digests.add(record));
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
        let list: List = self.records.values().filter(is_asked).copied().collect();
        Ok(Some(list).filter(|list| self.list_max.is_none_or(|list_max| list.len() <= list_max)))
    }

    fn read_keys(
        &mut self,
        hashes: &[KeyHash],
        _: ProgressCallback<'_>,
    ) -> Result<List, VerifyError> {
        self.mutate();
        Ok(hashes.iter().filter_map(|hash| self.records.get(&hash.0)).copied().collect())
    }

    fn resend(
        &mut self,
        _: HashSeed,
        _: &[KeyTrace],
        _: ProgressCallback<'_>,
    ) -> Result<(), VerifyError> {
        Ok(())
    }
}

/// Keys that are spread over all slots.
fn keys() -> impl Iterator<Item = u64> {
    (0..10_000).map(|number: u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

fn nodes() -> (FakeNode, FakeNode) {
    let primary = FakeNode::of(1, keys().map(|key| record(key, 5)));
    let mut replica = FakeNode::of(2, keys().map(|key| record(key, 5)));
    replica.position.follows = vec![(1, vec![Version(1_000)])];
    (primary, replica)
}

/// Compares the nodes in both directions, which must give the same result.
fn compared(mut nodes: impl FnMut() -> (FakeNode, FakeNode)) -> Report {
    let (mut primary, mut replica) = nodes();
    let one = compare(&mut primary, &mut replica, &mut |_| Ok(())).expect("they can be compared");
    let (mut primary, mut replica) = nodes();
    let other = compare(&mut replica, &mut primary, &mut |_| Ok(())).expect("they can be compared");
    assert_eq!(one, other);
    one
}

#[test]
fn equal_nodes_need_no_lists() {
    let report = compared(nodes);
    assert!(report.is_equal());
    assert_eq!((report.records, report.slots_listed, report.keys_looked_at), ([10_000; 2], 0, 0));
}

#[test]
fn each_kind_of_difference_is_found() {
    let key = keys().nth(777).expect("there are more");
    let changes: [(Difference, Change); 5] = [
        (Difference::Older, |record| record.version = Version(4)),
        (Difference::Newer, |record| record.version = Version(6)),
        (Difference::Content, |record| record.crc ^= 1),
        (Difference::Expiry, |record| record.expiry = Expiry::at(Seconds(9_000))),
        (Difference::Damaged, |record| (record.crc, record.is_damaged) = (!record.crc, true)),
    ];
    for (difference, change) in changes {
        let report = compared(|| {
            let (primary, mut replica) = nodes();
            change(replica.records.get_mut(&key).expect("it is there"));
            (primary, replica)
        });
        assert!(!report.is_equal());
        assert_eq!(report.faults.iter().sum::<u64>(), 1);
        let (found, hash, _) = report.shown[0];
        assert_eq!((found, hash, report.slots_listed), (difference, KeyHash(key), 1));
    }
    let without = |from_primary: bool, lost: u64| {
        compared(|| {
            let (mut primary, mut replica) = nodes();
            let side = if from_primary { &mut primary } else { &mut replica };
            side.records.remove(&key);
            side.position.lost = lost;
            (primary, replica)
        })
    };
    assert_eq!(without(false, 0).shown[0].0, Difference::Missing);
    assert_eq!(without(true, 0).shown[0].0, Difference::Kept);
    for report in [without(false, 1), without(true, 1)] {
        assert!(report.is_equal() && report.evicted == 1);
    }
}

/// Goal: a key that changes all the time is not a difference while the replica follows, but is one
/// as soon as it does not.
#[test]
fn a_changing_key_is_compared_with_its_earlier_state() {
    let key = keys().nth(5).expect("there are more");
    let writing = |by: u64| {
        move |records: &mut Records| {
            let version = records[&key].version.0 + by;
            records.insert(key, record(key, version));
        }
    };
    for (follows, is_equal) in [(true, true), (false, false)] {
        let report = compared(|| {
            let (mut primary, mut replica) = nodes();
            primary.records.insert(key, record(key, 9));
            primary.on_read = Some(Box::new(writing(10)));
            if follows {
                replica.on_read = Some(Box::new(writing(9)));
            }
            (primary, replica)
        });
        assert_eq!(
            (report.is_equal(), report.changing),
            (is_equal, u64::from(is_equal)),
            "{report:?}"
        );
    }
}

/// Goal: a key that is written before every read and never reaches the replica is missing, not
/// changing.
#[test]
fn a_changing_key_that_never_arrives_is_missing() {
    let key = keys().nth(5).expect("there are more");
    let writing = move |records: &mut Records| {
        let version = records[&key].version.0 + 10;
        records.insert(key, record(key, version));
    };
    for (lost, missing) in [(0, 1), (1, 0)] {
        let report = compared(|| {
            let (mut primary, mut replica) = nodes();
            replica.records.remove(&key);
            replica.position.lost = lost;
            primary.on_read = Some(Box::new(writing));
            (primary, replica)
        });
        let found =
            (report.faults[Difference::Missing as usize], report.changing, report.is_equal());
        assert_eq!(found, (missing, 1 - missing, missing == 0), "{report:?}");
    }
}

/// Goal: a slot may have more entries than one list can hold, because digests do not count
/// tombstones. Method: one slot with thousands of tombstones on one node, and one difference among
/// them.
#[test]
fn long_lists_are_split() {
    let in_one_slot = |number: u64| 7 << 50 | number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 14;
    let report = compared(|| {
        let (mut primary, mut replica) = nodes();
        for number in 0..5_000 {
            let deleted = RecordDigest { is_tombstone: true, ..record(in_one_slot(number), 6) };
            primary.records.insert(deleted.hash.0, deleted);
        }
        replica.records.insert(in_one_slot(77), record(in_one_slot(77), 5));
        (primary.list_max, replica.list_max) = (Some(100), Some(200));
        (primary, replica)
    });
    assert_eq!(report.faults[Difference::Kept as usize], 1, "{report:?}");
    assert_eq!((report.slots_listed, report.faults.iter().sum::<u64>()), (1, 1));
}

/// Goal: a comparison with a node that never returns a list ends.
#[test]
fn lists_that_are_always_too_long_end_the_comparison() {
    let (mut primary, mut replica) = nodes();
    replica.records.clear();
    primary.list_max = Some(0);
    replica.position.lost = 0;
    let error =
        compare(&mut primary, &mut replica, &mut |_| Ok(())).expect_err("nothing is listed");
    assert!(matches!(error, VerifyError::TooMany), "{error}");
}

#[test]
fn forged_counts_cause_no_overflow() {
    let digests: SlotDigests = [SlotDigest { sum: 0, records: u64::MAX }; 2].into_iter().collect();
    assert_eq!(digests.records(), u64::MAX);
}

#[test]
fn flushes_are_compared_but_not_unrelated_nodes() {
    let report = compared(|| {
        let (primary, mut replica) = nodes();
        replica.position.flushed = Version(3);
        (primary, replica)
    });
    assert!(!report.is_equal() && report.flushes_differ);
    let (mut one, mut other) = (FakeNode::of(1, []), FakeNode::of(2, []));
    let error = compare(&mut one, &mut other, &mut |_| Ok(())).expect_err("neither follows");
    assert!(matches!(error, VerifyError::Unrelated));
}
