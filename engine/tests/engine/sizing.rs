//! Compares the samples that show how the memory is used with the truth.

use ringcache_engine::{
    Delete, EngineOptions, Expiry, KeyAccess, KeyHash, LargeRecordCursor, Lookup, Op, SizingModel,
    Store, Write,
};

use crate::harness::{Node, Random};

const MEMORY_BYTES: f64 = (8 << 20) as f64;
const READS: u32 = 300_000;
static VALUE: [u8; 8192] = [b'v'; 8192];

/// Runs a client that stores what it misses. Returns its misses, and the estimated extra misses.
fn replay(factor: f64, next_key: fn(&mut Random, u32) -> u64) -> (f64, Vec<f64>) {
    let memory_bytes = (MEMORY_BYTES * factor) as u64;
    let mut node = Node::open(&EngineOptions { memory_bytes, ..EngineOptions::default() });
    let (mut model, mut random, mut misses) = (SizingModel::default(), Random(1), 0.0);
    model.begin_period(node.engine.usable_memory(), node.now);
    for at in 0..READS {
        let number = next_key(&mut random, at);
        let key = &number.to_le_bytes();
        let hash = KeyHash::of(key);
        let found = node.reader.get(hash, key, node.now);
        model.replay(KeyAccess::read(hash, &found), node.now);
        if let Lookup::Hit(record) = found {
            record.mark_access(node.now.seconds);
            continue;
        }
        misses += 1.0;
        let op = Op::Store(Store::set(&VALUE[..32 << (number % 6)], 0, Expiry::NEVER));
        model.replay(KeyAccess::write(&Write { hash, key, op }).expect("a store"), node.now);
        node.apply(key, op);
        node.maintain();
    }
    (misses, model.take_extra_misses())
}

#[track_caller]
fn assert_estimates_hold(next_key: fn(&mut Random, u32) -> u64) {
    let (misses, extra_misses) = replay(1.0, next_key);
    let points = |misses: f64| 100.0 * misses / f64::from(READS);
    for (factor, extra) in SizingModel::FACTORS.iter().zip(&extra_misses) {
        let (estimated, real) = (points(misses + extra), points(replay(*factor, next_key).0));
        assert!((estimated - real).abs() < 3.0, "{factor} x: {estimated} % for {real} % misses");
    }
    assert!(points(extra_misses[0] - extra_misses[4]) > 20.0, "the size of the memory matters");
}

#[test]
fn hit_ratios_are_estimated_for_popular_keys() {
    assert_estimates_hold(|random, _| {
        let popular = 1 + random.below(100_000);
        let more_popular = 1 + random.below(popular);
        random.below(more_popular)
    });
}

#[test]
fn hit_ratios_are_estimated_for_a_working_set_that_moves() {
    assert_estimates_hold(|random, at| u64::from(at / 4) + random.below(20_000));
}

/// Returns the records that the sample represents by the first byte of their keys, and its size.
fn sample_large(node: &Node) -> ([u64; 3], u64) {
    let (mut cursor, mut records, mut visited) = (LargeRecordCursor::default(), [0; 3], 0);
    while cursor.visit(&node.shards[0], node.now, |record, weight| {
        records[usize::from(record.key()[0])] += weight;
        visited += 1;
    }) {}
    (records, visited)
}

#[test]
fn large_records_are_sampled_by_their_size() {
    let options = EngineOptions {
        memory_bytes: 512 << 20,
        slab_bytes: Some(4096),
        ..EngineOptions::default()
    };
    let mut node = Node::open(&options);
    let huge = vec![0; 500_000];
    let key = |kind: u8, number: u32| [&[kind][..], &number.to_le_bytes()].concat();
    for number in 0..40_000 {
        for (kind, value) in [(0, &VALUE[..100]), (1, &VALUE[..5000]), (2, &huge)] {
            if kind < 2 || number % 1000 == 0 {
                node.apply(&key(kind, number), Op::Store(Store::set(value, 0, Expiry::NEVER)));
            }
        }
    }
    node.apply(&key(2, 0), Op::Delete(Delete::default()));
    let ([small, large, huge], visited) = sample_large(&node);
    assert_eq!((small, huge), (0, 39));
    assert!(large.abs_diff(40_000) < 500 && visited < 21_000, "{large} of {visited}");
    node.flush(None);
    assert_eq!(sample_large(&node).1, 0);
}
