//! The followers of a shard that refuses or loses records from another node.

use ringcache_engine::{
    EngineOptions, Expiry, LogCursor, LogStep, Now, Op, Store, StoreMode, Version, tombstone_of,
};

use crate::harness::{Node, wire_bytes};

fn open() -> Node {
    let (shards, memory_bytes) = (1, 4 << 20);
    Node::open(&EngineOptions { shards, memory_bytes, log_changes: true, ..Default::default() })
}

fn read_all(cursor: &mut LogCursor, node: &mut Node) -> Vec<u8> {
    let mut out = Vec::new();
    loop {
        match cursor.read(&mut node.shards[0], node.now, 1 << 20, &mut out) {
            LogStep::Full => {}
            LogStep::Large(large) => out.extend(wire_bytes(&large)),
            LogStep::CaughtUp(_) => return out,
        }
    }
}

/// After a promotion, other followers still have the value that this node had refused.
#[test]
fn a_write_that_misses_a_refused_record_deletes_it_on_followers() {
    let [mut old, mut small, mut other] = [(); 3].map(|()| open());
    let store = Store::set(b"large", 0, Expiry::NEVER);
    old.apply(b"key", Op::Store(store));
    let record = read_all(&mut LogCursor::new(Version::ZERO), &mut old);
    other.install(&record, None);
    small.install(&tombstone_of(&record, small.now).unwrap(), None);
    let mut cursor = LogCursor::new(small.shards[0].position());
    assert!(other.get(b"key").is_some());
    small.apply(b"key", Op::Store(Store { mode: StoreMode::Replace, ..store }));
    other.install(&read_all(&mut cursor, &mut small), None);
    assert_eq!(other.get(b"key"), None);
}

/// Imports records of an older node, five times as many as fit. Returns the bytes since the newest
/// evicted record, and the bytes by which a follower may lag without needing a full copy.
fn import_into_full_shard(value_bytes: usize, foreign: Option<Version>) -> (usize, usize) {
    let mut old = open();
    let mut node = open();
    node.now = Now::from_unix_millis(node.now.unix_millis + 5_000);
    node.apply(b"newer", Op::Store(Store::set(b"", 0, Expiry::NEVER)));
    node.shards[0].set_foreign_positions_max(foreign);
    let mut cursor = LogCursor::new(Version::ZERO);
    let (keys, value) = (0..(20 << 20) / value_bytes, vec![0; value_bytes]);
    let mut positions = Vec::new();
    for key in keys.clone() {
        positions.push(node.shards[0].position());
        old.apply(&key.to_le_bytes(), Op::Store(Store::set(&value, 0, Expiry::NEVER)));
        node.install(&read_all(&mut cursor, &mut old), None);
        [&mut old, &mut node].into_iter().for_each(Node::maintain);
    }
    let last_evicted = keys.rev().find(|key| node.get(&key.to_le_bytes()).is_none()).unwrap();
    let forgotten = node.shards[0].forgotten();
    let first_resumable = positions.partition_point(|position| *position < forgotten);
    let bytes_since = |key| (positions.len() - key) * value_bytes;
    (bytes_since(last_evicted), bytes_since(first_resumable))
}

#[test]
fn evicting_imported_records_harms_only_followers_that_may_lack_them() {
    for value_bytes in [500, 5_000, 50_000] {
        let (kept, tolerated) = import_into_full_shard(value_bytes, Some(Version::ZERO));
        assert!(kept / 2 < tolerated && tolerated < kept, "{value_bytes}: {tolerated} of {kept}");
        let (_, without_promise) = import_into_full_shard(value_bytes, None);
        assert!(without_promise < tolerated / 2, "{value_bytes}: {without_promise}");
    }
}

/// A follower of the former primary may lack a late record, however long ago it arrived here.
#[test]
fn removing_a_late_record_outdates_the_positions_of_a_former_primary() {
    let (mut old, mut node) = (open(), open());
    let start = old.now.unix_millis;
    let at = |seconds: u64| Now::from_unix_millis(start + seconds * 1_000);
    let (arrival, promotion, end) = (at(1), at(2), at(10));
    old.apply(b"late", Op::Store(Store::set(&[0; 5_000], 0, Expiry::at(at(5).seconds))));
    node.shards[0].rise_above(Version::last_of(arrival.unix_millis));
    node.shards[0].position();
    let mut cursor = LogCursor::new(Version::ZERO);
    node.install(&read_all(&mut cursor, &mut old), None);
    let foreign = Version::last_of(promotion.unix_millis);
    node.shards[0].rise_above(foreign);
    node.shards[0].set_foreign_positions_max(Some(foreign));
    node.now = end;
    (0..100).for_each(|_| node.maintain());
    assert!(LogCursor::new(foreign).has_lost(&node.shards[0]));
}
