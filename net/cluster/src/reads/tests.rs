//! Cases that the simulator's model of records does not have.

use std::sync::Arc;
use std::time::Duration;

use super::*;
use crate::{ClusterId, Founder, Settings, VoterId, first_topology};

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn answer(checksum: u32, lasts: Duration, value: Option<char>) -> CheckAnswer<char> {
    CheckAnswer { id: RecordId { version: 7, checksum }, lasts, value }
}

/// A copy whose check was sent at the time 1 s.
fn confirmed(lasts: Duration) -> KeyCopy<char> {
    let mut copy = KeyCopy::default();
    copy.wait(1, TimedRead::newest(ms(1000)));
    assert_eq!(copy.next_check(ms(1000), 4), Some(RecordId::default()));
    copy.confirm(ms(1000), answer(1, lasts, Some('a')));
    assert_eq!((copy.next_answered(), copy.is_idle()), (Some(1), true));
    copy
}

#[test]
fn a_copy_ends_with_the_lag_its_expiry_or_a_write_of_this_node() {
    let rules = ReadRules::new(ms(5000), ms(1500));
    let hits = |lasts, at, written_at| {
        confirmed(ms(lasts)).hit(rules.lagging_read(ms(at), ms(written_at)), &rules)
    };
    assert!(hits(9000, 5950, 0) && !hits(9000, 5951, 0));
    assert!(hits(2000, 2980, 0) && !hits(2000, 2981, 0) && !hits(0, 1001, 0));
    assert!(hits(9000, 1001, 999) && !hits(9000, 1001, 1000));
}

#[test]
fn a_hot_copy_is_renewed_once_before_its_lag_ends() {
    let (rules, mut copy) = (ReadRules::new(ms(100), ms(1500)), confirmed(ms(9000)));
    let checks = (1001..1099).filter(|at| {
        assert!(copy.hit(rules.lagging_read(ms(*at), Time::ZERO), &rules));
        copy.next_check(ms(*at), 4).is_some()
    });
    assert_eq!(Vec::from_iter(checks), [1075]);
}

#[test]
fn a_version_that_occurs_again_confirms_no_other_value() {
    let mut copy = confirmed(ms(9000));
    copy.wait(2, TimedRead::newest(ms(1001)));
    assert_eq!(copy.next_check(ms(1001), 4), Some(RecordId { version: 7, checksum: 1 }));
    copy.confirm(ms(1001), answer(2, ms(9000), None));
    assert!(copy.next_answered().is_none() && copy.wants_check());
}

#[test]
fn a_late_answer_replaces_no_newer_value() {
    let mut copy = confirmed(ms(9000));
    for at in [1001, 1002] {
        copy.wait(at, TimedRead::newest(ms(at)));
        assert!(copy.next_check(ms(at), 2).is_some());
    }
    copy.wait(1003, TimedRead::newest(ms(1003)));
    assert_eq!(copy.next_check(ms(1003), 2), None);
    copy.confirm(ms(1002), answer(3, ms(9000), Some('c')));
    copy.confirm(ms(1001), answer(2, ms(9000), Some('b')));
    let answered = Vec::from_iter(std::iter::from_fn(|| copy.next_answered()));
    assert_eq!((answered, copy.value()), (vec![1001, 1002], Some(&'c')));
}

#[test]
fn a_replica_needs_every_link_and_no_new_write() {
    let (rules, mut checks) = (ReadRules::new(ms(100), ms(1500)), ReplicaChecks::default());
    let read = rules.lagging_read(ms(1050), Time::ZERO);
    assert!(!checks.next_check(ms(999), &rules), "nobody reads");
    assert!(!checks.admit(read) && checks.next_check(ms(1000), &rules));
    checks.handle_positions(ms(1000), 0, vec![0, 9]);
    for (reached, counts) in [([None, Some(9)], false), ([Some(0), Some(9)], true)] {
        checks.note_reached(|at| reached[at]);
        assert_eq!(checks.admit(read), counts, "{reached:?}");
    }
    checks.set_epoch(1);
    assert!(!checks.admit(read), "its group may have other slots");
    assert!(!checks.next_check(ms(7000), &rules) && checks.due_at().is_none());
}

#[test]
fn a_proxy_follows_another_cluster_only_when_its_own_is_gone() {
    let cluster = |id| {
        let (node, voter, address) = (NodeId(id), VoterId(id), "a:1".into());
        let founder = Founder { node, voter, address, client_port: 0, is_witness: false };
        Arc::new(first_topology(ClusterId(id), &[founder], Settings::default()))
    };
    let mut follower = RouteFollower::new(vec!["a:1".into(), "b:1".into()]);
    let mut receive = |id, at| follower.receive(NodeId(id), cluster(id), ms(at));
    let answers = [(1, 0), (1, 2000), (2, 4000), (2, 5000), (1, 5001)];
    assert_eq!(answers.map(|(id, at)| receive(id, at)), [true, false, false, true, false]);
    assert!(!receive(2, 5002) && !receive(1, 60_000), "both exist, and one is only paused");
    assert_eq!(follower.sources().len(), 2);
}
