//! Tests of the order of writes: dumps, backups and migrations deliver keys sorted by their hashes.
//! No order may lose a record while memory is free.

use std::sync::atomic::{AtomicUsize, Ordering};

use ringcache_engine::limits::SLOT_BITS;
use ringcache_engine::{
    Delete, Engine, EngineOptions, Expiry, KeyHash, Lookup, Now, Op, ShardStats, SlotCursor,
    Status, Store,
};

use crate::harness::{Node, Random};

const KEYS: usize = 100_000;

/// `count` keys in the order of an index.
fn sorted_keys(count: usize) -> Vec<Vec<u8>> {
    let mut keys: Vec<Vec<u8>> = (0..count).map(|key| format!("user:{key}").into_bytes()).collect();
    keys.sort_by_cached_key(|key| KeyHash::of(key).0.rotate_left(SLOT_BITS));
    keys
}

/// The orders in which dumps and their loaders can deliver the same keys.
fn orders() -> Vec<(&'static str, Vec<Vec<u8>>)> {
    let ascending = sorted_keys(KEYS);
    let grouped = |group: fn(KeyHash) -> u16| {
        let mut keys = ascending.clone();
        keys.sort_by_cached_key(|key| group(KeyHash::of(key)));
        keys
    };
    let (mut batches, mut random): (Vec<_>, _) = (ascending.chunks(1000).collect(), Random(1));
    batches.sort_by_cached_key(|_| random.next());
    let streams = (0..KEYS).map(|at| ascending[at % 4 * (KEYS / 4) + at / 4].clone());
    vec![
        ("descending", ascending.iter().rev().cloned().collect()),
        ("slot by slot", grouped(|hash| hash.slot().0)),
        ("node by node", grouped(|hash| hash.slot().0 % 3)),
        ("shard by shard", grouped(|hash| hash.shard(8).0)),
        ("shuffled batches", batches.concat()),
        ("four streams", streams.collect()),
        ("a tenth of a dump", sorted_keys(10 * KEYS).into_iter().take(KEYS).collect()),
        ("ascending", ascending),
    ]
}

fn load(node: &mut Node, keys: &[Vec<u8>]) {
    for batch in keys.chunks(64) {
        for key in batch {
            let status = node.apply(key, Op::Store(Store::set(b"x", 0, Expiry::NEVER))).status;
            assert_eq!(status, Status::Stored);
        }
        node.maintain();
    }
}

fn stats(node: &Node) -> ShardStats {
    let all = node.shards.iter().map(|shard| node.engine.stats(shard.id()));
    all.fold(ShardStats::default(), |sum, shard| sum.merge(&shard))
}

/// The records take 4 MB, and the index of random keys 1.2 MB.
#[test]
fn every_order_keeps_all_records() {
    for (name, keys) in orders() {
        for evictions in [true, false] {
            let memory_bytes = if name == "a tenth of a dump" { 10 << 20 } else { 7 << 20 };
            let options =
                EngineOptions { memory_bytes, shards: 2, evictions, ..EngineOptions::default() };
            let mut node = Node::open(&options);
            load(&mut node, &keys);
            assert!(keys.iter().all(|key| node.get(key).is_some()), "{name}");
            let mut listed = 0;
            for shard in &node.shards {
                let mut cursor = SlotCursor::all();
                while !cursor.is_done() {
                    cursor.visit(shard, node.now, |_| {
                        listed += 1;
                        true
                    });
                }
            }
            assert_eq!((listed, stats(&node).lost()), (KEYS, 0), "{name}");
        }
    }
}

#[test]
fn a_complete_dump_leaves_an_ordinary_index() {
    let mut node = Node::open(&EngineOptions { memory_bytes: 8 << 20, ..EngineOptions::default() });
    load(&mut node, &sorted_keys(KEYS));
    (0..1000).for_each(|_| node.maintain());
    let stats = stats(&node);
    assert_eq!(stats.items, KEYS as u64);
    assert!(stats.index_bytes <= 12 * KEYS as u64, "{} bytes", stats.index_bytes);
    assert_eq!(node.engine.memory_used(), stats.committed_bytes);
}

/// The keys in the cache are then always a small window of the order, which moves on.
#[test]
fn the_index_stays_small_while_a_dump_passes_through() {
    let mut node = Node::open(&EngineOptions::default());
    let keys = sorted_keys(3 * KEYS);
    let batches: Vec<&[Vec<u8>]> = keys.chunks(1000).collect();
    for (at, batch) in batches.iter().enumerate() {
        load(&mut node, batch);
        for key in at.checked_sub(10).map_or(&[][..], |old| batches[old]) {
            assert_eq!(node.apply(key, Op::Delete(Delete::default())).status, Status::Deleted);
        }
        let bytes = stats(&node).index_bytes;
        assert!(bytes < 11_000 * 80, "{bytes} bytes after {at} batches");
    }
}

#[test]
fn another_thread_finds_every_key_while_a_dump_is_loaded() {
    let (engine, shards) = Engine::open(&EngineOptions::default(), 2).expect("memory");
    let (mut reader, now) = (engine.reader(), Now::from_unix_millis(crate::harness::START));
    let mut node = Node { reader: engine.reader(), engine, shards, now };
    let (keys, stored) = (sorted_keys(2 * KEYS), AtomicUsize::new(1));
    load(&mut node, &keys[..1]);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for batch in keys[1..].chunks(4) {
                load(&mut node, batch);
                stored.fetch_add(batch.len(), Ordering::Release);
            }
        });
        let mut random = Random(2);
        while !writer.is_finished() {
            let count = stored.load(Ordering::Acquire);
            // The latest keys are those whose leaves are being split.
            for reach in [count.min(8), count] {
                let key = &keys[count - 1 - random.below(reach as u64) as usize];
                assert!(matches!(reader.get(KeyHash::of(key), key, now), Lookup::Hit(_)));
            }
            reader.end_turn();
        }
    });
    assert_eq!(stats(&node).items, keys.len() as u64);
}
