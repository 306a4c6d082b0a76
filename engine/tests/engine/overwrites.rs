//! Overwrites of short records in a cache with free memory.

use ringcache_engine::{
    EngineOptions, Expiry, KeyHash, LogCursor, LogStep, Lookup, Op, Store, Version,
};

use crate::harness::{Node, Random};

const KEYS: u64 = 20_000;

/// Overwrites each key about five times with values of `lengths`.
fn overwrite(node: &mut Node, random: &mut Random, (shortest, longest): (u64, u64)) {
    for write in 0..5 * KEYS {
        let value = vec![write as u8; (shortest + random.below(longest - shortest + 1)) as usize];
        node.apply(
            &random.below(KEYS).to_le_bytes(),
            Op::Store(Store::set(&value, 0, Expiry::NEVER)),
        );
        if write.is_multiple_of(50) {
            node.maintain();
        }
    }
}

#[test]
fn memory_follows_the_live_records() {
    for (log_changes, percent_max) in [(false, 115), (true, 140)] {
        for lengths in [(100, 100), (1000, 1000), (100, 1400)] {
            let mut node = Node::open(&EngineOptions { log_changes, ..EngineOptions::default() });
            overwrite(&mut node, &mut Random(1), lengths);
            let (stats, used) = (node.engine.node_stats(), node.engine.memory_used());
            assert!(
                used < stats.bytes * percent_max / 100 + (2 << 20),
                "{lengths:?}: {used} for {}",
                stats.bytes
            );
            assert!(
                log_changes || stats.records_moved == 0,
                "{lengths:?}: {}",
                stats.records_moved
            );
        }
    }
}

#[test]
fn a_place_is_not_reused_during_a_readers_turn() {
    let (engine, shards) = ringcache_engine::Engine::open(&EngineOptions::default(), 2).unwrap();
    let (slow, now) = (engine.reader(), Node::open(&EngineOptions::default()).now);
    let mut node = Node { reader: engine.reader(), engine, shards, now };
    let key = 0_u64.to_le_bytes();
    node.apply(&key, Op::Store(Store::set(b"first", 0, Expiry::NEVER)));
    let Lookup::Hit(record) = slow.get(KeyHash::of(&key), &key, now) else { panic!("stored") };
    overwrite(&mut node, &mut Random(1), (5, 5));
    assert_eq!(record.value(), b"first");
}

#[test]
fn a_cursor_gets_every_overwrite() {
    let [mut node, mut copy] = [(); 2].map(|()| Node::open(&EngineOptions::default()));
    let (mut cursor, mut random) = (LogCursor::new(Version::ZERO), Random(1));
    for _ in 0..2 {
        overwrite(&mut node, &mut random, (100, 100));
        let mut records = Vec::new();
        while !matches!(
            cursor.read(&mut node.shards[0], node.now, 1 << 20, &mut records),
            LogStep::CaughtUp(_)
        ) {}
        copy.install(&records, None);
        (0..KEYS).map(u64::to_le_bytes).for_each(|key| assert_eq!(copy.get(&key), node.get(&key)));
    }
}

#[test]
fn a_scrub_takes_no_reused_place_for_corruption() {
    let mut node = Node::open(&EngineOptions::default());
    let (mut cursor, mut random) = (ringcache_engine::ScrubCursor::default(), Random(1));
    for _ in 0..4 {
        overwrite(&mut node, &mut random, (100, 100));
        node.shards[0].scrub_step(&mut cursor, 1000);
    }
    assert_eq!(node.engine.node_stats().damaged_slabs, 0);
}
