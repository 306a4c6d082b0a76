//! Tests of warm restarts with a different number of shards.

use super::*;

/// All records are installed again if the number of shards or the slab size has changed.
#[test]
fn a_restart_may_change_the_shards_and_the_slab_size() {
    let with = |shards, slab_bytes| EngineOptions {
        memory_bytes: 24 << 20,
        shards,
        slab_bytes: Some(slab_bytes),
        item_bytes_max: 300_000,
        ..EngineOptions::default()
    };
    let shapes =
        [(1, 4096), (3, 4096), (2, 64 << 10), (5, 16 << 10), (5, 4096), (1, 128 << 10), (1, 4096)];
    let mut random = Random(5);
    let mut node = Node::open(&with(2, 8192));
    for (seed, (shards, slab_bytes)) in (0..).zip(shapes) {
        (0..10_000).for_each(|_| node.step(&mut random, 5_000, 300_000));
        node = restart(node, &with(shards, slab_bytes), 5_000, seed);
        assert_eq!(node.evictions(), 0, "seed {seed}");
    }
    // The address space of previous slabs is reused.
    for round in 0..30u64 {
        let (shards, slab_bytes) = shapes[round as usize % shapes.len()];
        (0..2_000).for_each(|_| node.step(&mut random, 5_000, 300_000));
        node = restart(node, &with(shards, slab_bytes), 5_000, round);
    }
    let length = node.file.metadata().expect("a file").len();
    assert!(length < 2 * (40 << 30), "{length} bytes of address space");
}

/// The new shards continue the version clock and a pending flush.
#[test]
fn other_shards_continue_the_clock_and_a_pending_flush() {
    let with = |shards| EngineOptions { shards, ..EngineOptions::default() };
    let mut node = Node::open(&with(3));
    let before = (0..100)
        .map(|number: u32| node.set(&number.to_le_bytes(), b"v"))
        .max()
        .expect("100 keys were stored");
    let at = Some(Seconds(node.now.seconds.0 + 10));
    for shard in &mut node.shards {
        shard.apply(&Write { hash: KeyHash(0), key: b"", op: Op::Flush { at } }, node.now);
    }
    let (mut node, outcome) = Node::start(&with(2), node.stop(), true);
    assert!(
        matches!(outcome, StartOutcome::Loaded(loaded) if loaded.records == 100),
        "{outcome:?}"
    );
    assert!((0..1000u32).all(|number| node.set(format!("new{number}").as_bytes(), b"v") > before));
    node.maintain(11);
    assert!((0..100u32).all(|number| node.get(&number.to_le_bytes()).is_none()));
}

#[test]
fn a_changed_slab_is_refused_with_other_shards() {
    let (options, stopped) = small();
    let mut page = [0; 4096];
    for number in 1..10 {
        stopped.0.read_exact_at(&mut page, number * 4096).expect("the offset is in the file");
        page[9] ^= 1;
        stopped.0.write_all_at(&page, number * 4096).expect("the offset is in the file");
    }
    let options = EngineOptions { shards: 1, ..options };
    assert!(matches!(refused(&options, stopped).1, LoadRefusal::Slab { .. }));
}

/// With less memory, the node keeps as many records as fit.
#[test]
fn a_restart_into_less_memory_evicts() {
    let with =
        |shards, memory_bytes| EngineOptions { memory_bytes, shards, ..EngineOptions::default() };
    let mut node = Node::open(&with(1, 8 << 20));
    (0..50_000u64).for_each(|number| _ = node.set(format!("key{number}").as_bytes(), &[b'v'; 100]));
    let (node, outcome) = Node::start(&with(2, 2 << 20), node.stop(), true);
    assert!(matches!(outcome, StartOutcome::Loaded(_)), "{outcome:?}");
    assert!(node.engine.memory_used() <= 2 << 20, "{}", node.engine.memory_used());
    assert!(node.items() > 8_000, "{}", node.items());
}

/// Goal: the shard that loads its records last finds memory for its share. By then the other one
/// has used all memory, and has to evict although it has loaded all its records.
#[test]
fn shards_evict_for_each_other_while_they_load() {
    let with = |shards, mib: u64| EngineOptions {
        memory_bytes: mib << 20,
        shards,
        ..EngineOptions::default()
    };
    let mut node = Node::open(&with(1, 192));
    for shard in 0..2 {
        let name = |number: u64| format!("key{number}").into_bytes();
        let keys = (0..).map(name).filter(|key| KeyHash::of(key).shard(2).0 == shard);
        keys.take(4_000).for_each(|key| _ = node.set(&key, &[b'v'; 20_000]));
    }
    // If the later records were younger, they would rightly take more than their shard's share.
    for key in (0..20_000).map(|read| format!("key{}", read / 2).into_bytes()) {
        if let Lookup::Hit(record) = node.reader.get(KeyHash::of(&key), &key, node.now) {
            record.mark_access(node.now.seconds);
        }
    }
    let (node, outcome) = Node::start(&with(2, 96), node.stop(), true);
    let StartOutcome::Loaded(loaded) = outcome else { panic!("{outcome:?}") };
    let items: Vec<u64> =
        node.shards.iter().map(|shard| node.engine.stats(shard.id()).items).collect();
    assert_eq!(
        (loaded.lost, items.iter().sum::<u64>() + node.evictions()),
        (0, 8_000),
        "{items:?}"
    );
    assert!(items.iter().all(|items| *items > 2_000), "{items:?}");
    assert!(node.engine.memory_used() <= 96 << 20, "{}", node.engine.memory_used());
}
