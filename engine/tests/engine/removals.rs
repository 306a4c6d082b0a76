//! Tests of the removal history: a shard reports why a key is missing, both before and after its
//! record is reclaimed.

use ringcache_engine::RemovalCause::{self, Deleted, Evicted, Expired, Flushed};
use ringcache_engine::{
    ClearCursor, Delete, EngineOptions, Expiry, KeyHistory, Op, RemovalReason, ShardId, SlotCursor,
    SlotSpan, Store,
};

use crate::harness::Node;

fn open(log_changes: bool) -> Node {
    Node::open(&EngineOptions { memory_bytes: 4 << 20, log_changes, ..EngineOptions::default() })
}

fn set(node: &mut Node, key: &str, expiry: Expiry) {
    node.apply(key.as_bytes(), Op::Store(Store::set(&[0; 200], 0, expiry)));
    node.maintain();
}

/// The cause of the key's removal, and the seconds since then.
fn removal(node: &Node, key: &str) -> Option<(RemovalCause, Option<u32>)> {
    match node.shards[0].history(key.as_bytes(), node.now) {
        KeyHistory::Removed { cause, at } => Some((cause, at.map(|at| node.now.wall.0 - at.0))),
        _ => None,
    }
}

#[test]
fn the_last_removal_is_known_with_its_time() {
    for log_changes in [false, true] {
        let mut node = open(log_changes);
        for key in ["flushed", "expired", "deleted"] {
            set(&mut node, key, Expiry::NEVER);
        }
        node.flush(None);
        node.now = node.now.plus(10);
        let soon = Expiry::at(node.now.plus(5).seconds);
        set(&mut node, "expired", soon);
        set(&mut node, "deleted", soon);
        assert!(matches!(node.shards[0].history(b"deleted", node.now), KeyHistory::Present(_)));
        node.apply(b"deleted", Op::Delete(Delete::default()));
        node.now = node.now.plus(100_000);
        for _ in 0..100 {
            assert_eq!(removal(&node, "flushed"), Some((Flushed, Some(100_010))));
            assert_eq!(removal(&node, "deleted"), Some((Deleted, Some(100_000))));
            assert_eq!(removal(&node, "expired"), Some((Expired, Some(99_995))));
            node.maintain();
        }
        assert_eq!(node.engine.stats(ShardId(0)).bytes, 0, "all records have left the index");
        assert!(matches!(node.shards[0].history(b"other", node.now), KeyHistory::NeverSeen));
    }
}

#[test]
fn an_eviction_is_forgotten_step_by_step() {
    let mut node = open(false);
    let mut answers = vec![];
    for number in 0..100_000 {
        set(&mut node, &format!("key{number}"), Expiry::NEVER);
        if number % 500 == 0 && number >= 30_000 {
            answers.push(removal(&node, "key30000"));
        }
    }
    answers.dedup();
    assert_eq!(answers, [None, Some((Evicted, Some(0))), Some((Evicted, None)), None]);
    assert!(matches!(node.shards[0].history(b"key30000", node.now), KeyHistory::Unknown { .. }));
}

fn reason(node: &Node, key: &str) -> Option<RemovalReason> {
    node.shards[0].removal_reason(key.as_bytes(), node.now)
}

#[test]
fn an_expiry_that_leaves_a_tombstone_is_no_delete() {
    let mut node = open(true);
    node.shards[0].set_exchanged(Some(ringcache_engine::Version::ZERO));
    let soon = Expiry::at(node.now.plus(5).seconds);
    set(&mut node, "key", soon);
    node.now = node.now.plus(60);
    (0..100).for_each(|_| node.maintain());
    assert_eq!(node.engine.stats(ShardId(0)).tombstones, 1);
    assert_eq!(removal(&node, "key"), Some((Expired, Some(55))));
}

#[test]
fn a_cleared_slot_is_named() {
    let mut node = open(true);
    set(&mut node, "key", Expiry::NEVER);
    assert_eq!(reason(&node, "key"), None);
    let mut cursor = ClearCursor::new(SlotSpan::ALL);
    while !node.shards[0].clear_slots(&mut cursor) {}
    assert_eq!(reason(&node, "key"), Some(RemovalReason::SlotCleared));
}

#[test]
fn a_received_record_without_room_is_named() {
    let mut source = Node::open(&EngineOptions::default());
    source.apply(b"large", Op::Store(Store::set(&[0; 900_000], 0, Expiry::NEVER)));
    let mut records = Vec::new();
    SlotCursor::all().read(&source.shards[0], source.now, usize::MAX, &mut records);
    let mut node = Node::open(&EngineOptions { memory_bytes: 1 << 19, ..EngineOptions::default() });
    node.install(&records, None);
    assert_eq!(reason(&node, "large"), Some(RemovalReason::NoRoom));
}
