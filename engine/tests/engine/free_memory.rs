//! Tests that a node with free memory evicts nothing, even if that memory is not available at once.

use ringcache_engine::{
    Delete, Engine, EngineOptions, Expiry, KeyHash, Now, Op, Status, Store, Write,
};

use crate::harness::{Node, START};

fn set(node: &mut Node, key: &str) -> Status {
    node.apply(key.as_bytes(), Op::Store(Store::set(&[0; 200], 0, Expiry::NEVER))).status
}

/// A reader that stays in its turn keeps all retired memory from being reused. Cleaning then finds
/// no memory for the live records of sparse slabs.
#[test]
fn cleaning_waits_for_a_slow_reader() {
    let options = EngineOptions { memory_bytes: 4 << 20, ..EngineOptions::default() };
    let (engine, shards) = Engine::open(&options, 2).expect("memory");
    let mut slow = engine.reader();
    slow.end_turn();
    let mut node =
        Node { reader: engine.reader(), engine, shards, now: Now::from_unix_millis(START) };
    (0..5_000).for_each(|key| assert_eq!(set(&mut node, &format!("key{key}")), Status::Stored));
    while set(&mut node, "busy") == Status::Stored {}
    for key in (0..5_000).filter(|key| key % 10 != 0) {
        node.apply(format!("key{key}").as_bytes(), Op::Delete(Delete::default()));
    }
    (0..1_000).for_each(|_| node.maintain());
    drop(slow.sleep());
    (0..1_000).for_each(|_| node.maintain());
    assert_eq!(node.evictions(), 0);
    assert!((0..5_000).step_by(10).all(|key| node.get(format!("key{key}").as_bytes()).is_some()));
}

/// One worker executes a flush. The others must not evict new records while they have flushed ones.
#[test]
fn every_shard_reuses_flushed_memory_at_once() {
    let options = EngineOptions { memory_bytes: 8 << 20, shards: 2, ..EngineOptions::default() };
    let mut node = Node::open(&options);
    for key in 0..100_000 {
        set(&mut node, &format!("old{key}"));
        (0..3).for_each(|_| node.access(format!("old{key}").as_bytes()));
        node.maintain();
    }
    let before = node.evictions();
    let flush = Write { hash: KeyHash::of(b""), key: b"", op: Op::Flush { at: None } };
    node.shards[0].apply(&flush, node.now);
    for key in 0..20_000 {
        assert_eq!(set(&mut node, &format!("new{key}")), Status::Stored);
        node.maintain();
    }
    assert_eq!(node.evictions(), before);
}

/// Many small records need an index of a fifth of the memory. A few large ones do not.
#[test]
fn the_memory_of_an_emptied_index_is_reused() {
    for evictions in [true, false] {
        let options =
            EngineOptions { memory_bytes: 8 << 20, evictions, ..EngineOptions::default() };
        let mut node = Node::open(&options);
        let mut store = |key: String, value: &[u8]| {
            node.apply(key.as_bytes(), Op::Store(Store::set(value, 0, Expiry::NEVER)));
            node.maintain();
        };
        (0..150_000).for_each(|key| store(format!("{key}"), b""));
        node.flush(None);
        for key in 0..20_000 {
            node.apply(
                format!("{key}").as_bytes(),
                Op::Store(Store::set(&[0; 980], 0, Expiry::NEVER)),
            );
            node.maintain();
        }
        let stats = node.engine.stats(node.shards[0].id());
        assert!(
            stats.items > 7_500,
            "{} records, {} bytes of index",
            stats.items,
            stats.index_bytes
        );
    }
}

fn small_node(evictions: bool, log_changes: bool) -> Node {
    let default = EngineOptions::default();
    Node::open(&EngineOptions {
        memory_bytes: 8 << 20,
        shards: 2,
        evictions,
        log_changes,
        ..default
    })
}

/// Stores a value in as many turns as that takes.
fn store_in_turns(node: &mut Node, key: &str, value: &[u8], expiry: Expiry) {
    let attempt = |_| {
        let status = node.apply(key.as_bytes(), Op::Store(Store::set(value, 0, expiry))).status;
        node.maintain();
        (status != Status::TryAgain).then_some(status)
    };
    assert_eq!((0..1_000).find_map(attempt), Some(Status::Stored), "{key}");
}

/// Records with different times to live share slabs.
#[test]
fn expired_records_make_room_before_live_ones() {
    for evictions in [true, false] {
        let mut node = small_node(evictions, false);
        for key in 0..24_000 {
            let expiry = Expiry::at(node.now.plus(if key % 10 == 0 { 600 } else { 2 }).seconds);
            store_in_turns(&mut node, &format!("old{key}"), &[0; 250], expiry);
        }
        node.now = node.now.plus(3);
        for key in 0..16_000 {
            store_in_turns(&mut node, &format!("new{key}"), &[0; 250], Expiry::NEVER);
        }
        assert_eq!(node.evictions(), 0);
    }
}

#[test]
fn tombstones_make_room_before_live_records() {
    for evictions in [true, false] {
        let mut node = small_node(evictions, true);
        (0..2_000).for_each(|key| {
            store_in_turns(&mut node, &format!("live{key}"), &[0; 1000], Expiry::NEVER)
        });
        for key in (0..200_000).map(|key| format!("short-lived:{key}")) {
            store_in_turns(&mut node, &key, b"x", Expiry::NEVER);
            node.apply(key.as_bytes(), Op::Delete(Delete::default()));
        }
        assert_eq!(node.evictions(), 0);
        let tombstones = node.engine.stats(node.shards[0].id()).tombstones;
        assert!(tombstones > 8_000, "only {tombstones} tombstones are left");
    }
}

/// A large value needs memory that several shards have yet to free.
#[test]
fn without_evictions_a_write_waits_for_flushed_memory() {
    let mut node = small_node(false, false);
    (0..26_000)
        .for_each(|key| store_in_turns(&mut node, &format!("{key}"), &[0; 250], Expiry::NEVER));
    node.flush(None);
    let is_of_one_shard = |key: &String| KeyHash::of(key.as_bytes()).shard(2).0 == 0;
    for key in (0..).map(|key| format!("large{key}")).filter(is_of_one_shard).take(18) {
        let store = Op::Store(Store::set(&[0; 400_000], 0, Expiry::NEVER));
        let write = Write { hash: KeyHash::of(key.as_bytes()), key: key.as_bytes(), op: store };
        // The other shard sleeps unless it is needed.
        let status = (0..1_000).find_map(|_| {
            let status = node.shards[0].apply(&write, node.now).status;
            let awake = if node.shards[0].is_memory_short() { 2 } else { 1 };
            node.shards[..awake].iter_mut().for_each(|shard| _ = shard.maintain(node.now));
            node.reader.end_turn();
            (status != Status::TryAgain).then_some(status)
        });
        assert_eq!(status, Some(Status::Stored), "{key}");
    }
}
