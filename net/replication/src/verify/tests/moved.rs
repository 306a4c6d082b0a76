//! The rules in which the comparison of an import differs from that of a replica.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringcache_engine::{Expiry, RecordDigest, Seconds, SlotSpan, Version};

use super::{FakeNode, nodes, record};
use crate::limits::{VERIFY_PAUSE_MAX, VERIFY_TIMEOUT};
use crate::state::import::Import;
use crate::verify::VerifyError;
use crate::verify::driver::compare_import;
use crate::verify::moved::ImportComparison;
use crate::verify::steps::ComparisonStep;
use crate::verify::verdict::Difference;

/// A key that both nodes have, in version 5.
const KEY: u64 = 0;
/// The records that the target had lost before the import.
const LOST_BEFORE: u64 = 7;

/// The differences after `change`, which must be the same with and without digests.
fn differences(change: impl Fn(&mut FakeNode, &mut FakeNode)) -> Vec<Difference> {
    let [one, other] = [true, false].map(|has_digests| {
        let (mut source, mut target) = nodes();
        target.position.lost = LOST_BEFORE;
        change(&mut source, &mut target);
        let import = Import::new(SlotSpan::ALL, 1);
        import.counters(0).position.store(1_000, Ordering::Relaxed);
        let comparison = ImportComparison::new(Arc::new(import), LOST_BEFORE);
        let report =
            compare_import(&comparison, &mut source, &mut target, has_digests).expect("no error");
        report.shown.iter().map(|(difference, ..)| *difference).collect::<Vec<_>>()
    });
    assert_eq!(one, other);
    one
}

fn expiring(at: u32) -> RecordDigest {
    RecordDigest { expiry: Expiry::at(Seconds(at)), ..record(KEY, 5) }
}

#[test]
fn only_evictions_during_the_import_explain_a_missing_record() {
    for (evictions, expected) in [(0, vec![Difference::Missing]), (1, vec![])] {
        let found = differences(|_, target| {
            target.records.remove(&KEY);
            target.position.lost += evictions;
        });
        assert_eq!(found, expected);
    }
}

#[test]
fn a_damaged_source_differs_only_from_an_older_value() {
    let damaged = RecordDigest { is_damaged: true, crc: 1, ..record(KEY, 5) };
    for (version, expected) in
        [(None, vec![]), (Some(5), vec![]), (Some(4), vec![Difference::Older])]
    {
        let found = differences(|source, target| {
            source.records.insert(KEY, damaged);
            target.records.remove(&KEY);
            target.records.extend(version.map(|version| (KEY, record(KEY, version))));
        });
        assert_eq!(found, expected);
    }
    let found = differences(|_, target| _ = target.records.insert(KEY, damaged));
    assert_eq!(found, [Difference::Damaged]);
}

#[test]
fn times_to_live_may_differ_by_the_rounding_of_clock_gaps() {
    for (ends, expected) in [
        ([1_000, 1_003], vec![]),
        ([1_500_000_000, 1_400_000_000], vec![]),
        ([1_000, 1_060], vec![Difference::Expiry]),
    ] {
        let found = differences(|source, target| {
            source.records.insert(KEY, expiring(ends[0]));
            target.records.insert(KEY, expiring(ends[1]));
        });
        assert_eq!(found, expected, "{ends:?}");
    }
}

/// Clients alternate between two times to live, and ten reads meet the same pair of them.
#[test]
fn a_difference_must_last_for_many_reads() {
    let found = differences(|source, target| {
        source.records.insert(KEY, expiring(1_000));
        target.records.insert(KEY, expiring(2_000));
        let mut reads = 0;
        target.on_read = Some(Box::new(move |records| {
            reads += 1;
            records.insert(KEY, expiring(if reads > 10 { 1_000 } else { 2_000 }));
        }));
    });
    assert_eq!(found, []);
}

#[test]
fn a_flush_of_the_source_alone_is_left_to_the_import() {
    let found = differences(|source, _| {
        source.records.clear();
        source.position.flushed = Version(9);
    });
    assert_eq!(found, []);
}

#[test]
fn an_import_that_never_catches_up_ends_the_comparison() {
    let (mut source, _) = nodes();
    let watched = ImportComparison::new(Arc::new(Import::new(SlotSpan::ALL, 1)), 0);
    let (mut comparison, mut at, mut answer) = (watched.begin(true), Duration::ZERO, None);
    let result = loop {
        match comparison.resume([answer.take(), None], at) {
            ComparisonStep::Ask([Some(query), None]) => {
                answer = query.ask(&mut source, &mut |_| Ok(())).ok();
            }
            ComparisonStep::Pause(time) => at += time,
            ComparisonStep::Done(result) => break result,
            step @ ComparisonStep::Ask(_) => panic!("{step:?}"),
        }
    };
    assert!(matches!(result, Err(VerifyError::Behind(_))) && watched.is_waiting(), "{result:?}");
    assert!((VERIFY_TIMEOUT..=VERIFY_TIMEOUT + VERIFY_PAUSE_MAX).contains(&at), "{at:?}");
}
