//! Tests of digests: they reveal every difference between two nodes, including corrupted memory.

use std::collections::HashSet;
use std::os::unix::fs::FileExt;

use ringcache_engine::{
    Checksums, Cut, EngineOptions, Expiry, HashRange, HashSeed, KeyHash, KeyHasher, Op, Seconds,
    Slot, SlotCursor, SlotDigests, SlotSet, Store,
};

use crate::harness::memory::{in_file, record_offsets};
use crate::harness::{Model, Node, Random, WriteMix, seeds};

fn digests(node: &Node, cut: &Cut) -> SlotDigests {
    let mut all = SlotDigests::default();
    for shard in &node.shards {
        let (mut cursor, mut own) = (SlotCursor::all(), SlotDigests::default());
        while !shard.digest_step(&mut cursor, &mut own, cut, node.now) {}
        all.merge(&own);
    }
    all
}

/// Copies all records of `from` into `to`, which may have a different number of shards. The order
/// differs from that of the writes.
fn copy(from: &Node, to: &mut Node) {
    for shard in &mut to.shards {
        while !shard.reserve(20_000, to.now) {}
    }
    for shard in from.shards.iter().rev() {
        let mut cursor = SlotCursor::all();
        while !cursor.is_done() {
            let mut batch = Vec::new();
            cursor.read(shard, from.now, 50_000, &mut batch);
            to.install(&batch, None);
        }
    }
}

fn options(shards: u16, node: u8) -> EngineOptions {
    EngineOptions {
        memory_bytes: 32 << 20,
        shards,
        node,
        log_changes: true,
        ..EngineOptions::default()
    }
}

#[test]
fn digests_show_differences_but_not_the_number_of_shards() {
    for seed in seeds(4) {
        let mut random = Random(seed);
        let (mut one, mut other) = (Node::open(&options(1, 1)), Node::open(&options(3, 2)));
        let mix = WriteMix { keys: 3_000, longest: 12_000, flushes: 1 << 40 };
        let mut model = Model::default();
        for round in 0..8_000 {
            model.write(&mut one, &mut random, mix);
            if round % 50 == 0 {
                model.advance(&mut one, 100);
            }
        }
        other.now = one.now;
        copy(&one, &mut other);
        assert_eq!(digests(&one, &Cut::never()), digests(&other, &Cut::never()));
        let live = |key: &&Vec<u8>| one.get(key).is_some();
        let key = model.keys.keys().filter(live).min().expect("at least one key is live").clone();
        let before = digests(&one, &Cut::never());
        let records: u64 = before.iter().map(|(_, digest)| digest.records).sum();
        assert!(records > 500, "{records} records are too few for this test");
        let slot = KeyHash::of(&key).slot();
        other.apply(
            &key,
            Op::Touch { expiry: Expiry::at(Seconds(one.now.seconds.0 + 77)), fetches: false },
        );
        assert_eq!(before.differing(&digests(&other, &Cut::never())), [slot], "another expiry");
        let position = one.shards[0].position();
        one.apply(&key, Op::Store(Store::set(b"another", 0, Expiry::NEVER)));
        assert_eq!(before.differing(&digests(&one, &Cut::never())), [slot], "another value");
        assert_eq!(
            before.differing(&digests(&one, &Cut::at(HashSeed::own(), vec![position]))),
            [slot],
            "a value written after the cut is not counted"
        );
        let (mut slots, mut cursor, mut list) = (SlotSet::default(), SlotCursor::all(), Vec::new());
        slots.insert(slot);
        while !one.shards[0].slot_list(&mut cursor, &slots, one.now, &mut list) {}
        let hash = KeyHash::of(&key);
        let listed =
            list.iter().find(|record| record.hash == hash).expect("its key is in the slot");
        assert!(listed.version > position);
        assert!(list.iter().all(|record| record.hash.slot() == slot));
        let count = digests(&one, &Cut::never())
            .iter()
            .nth(usize::from(slot.0))
            .map(|(_, digest)| digest.records);
        assert_eq!(Some(list.iter().filter(|record| !record.is_tombstone).count() as u64), count);
        let mut seen = Vec::new();
        one.shards[0].digest_keys(&[KeyHash(0), hash], one.now, &mut seen);
        assert_eq!(seen, [*listed]);
    }
}

/// Goal: listing the index in parts costs a single pass over it and returns each record once, for
/// any number of parts.
#[test]
fn lists_of_parts_pass_over_the_index_once() {
    let mut node = Node::open(&options(1, 1));
    for key in 0..60_000u64 {
        node.apply(&key.to_le_bytes(), Op::Store(Store::set(b"x", 0, Expiry::NEVER)));
    }
    let mut slots = SlotSet::default();
    (0..16_384).for_each(|slot| slots.insert(Slot(slot)));
    let listed = |parts: u32| {
        let (mut list, mut steps) = (Vec::new(), 0);
        for range in HashRange::parts(parts) {
            let mut cursor = SlotCursor::within(range);
            while !node.shards[0].slot_list(&mut cursor, &slots, node.now, &mut list) {
                steps += 1;
            }
        }
        let hashes: HashSet<KeyHash> = list.iter().map(|record| record.hash).collect();
        assert_eq!((list.len(), hashes.len()), (60_000, 60_000));
        steps
    };
    let whole = listed(1);
    assert!(listed(100) <= whole, "a single range takes {whole} steps");
}

/// Goal: a lookup by hash takes no longer than a digest step, even for large records.
#[test]
fn a_lookup_by_hash_is_bounded_by_bytes() {
    let mut node = Node::open(&options(1, 1));
    let hashes: Vec<KeyHash> = (0..20u64).map(|key| KeyHash::of(&key.to_le_bytes())).collect();
    for key in 0..20u64 {
        node.apply(&key.to_le_bytes(), Op::Store(Store::set(&vec![7; 100_000], 0, Expiry::NEVER)));
    }
    let (mut seen, mut steps) = (Vec::new(), Vec::new());
    while seen.len() < hashes.len() {
        steps.push(node.shards[0].digest_keys(&hashes[seen.len()..], node.now, &mut seen));
    }
    assert_eq!(steps, [3, 3, 3, 3, 3, 3, 2]);
}

/// Goal: the digests show corrupted memory, whichever bit has changed. Method: flips each bit of
/// the only record and compares it with an intact copy.
#[test]
fn no_flipped_bit_has_an_equal_digest() {
    let (mut node, file) = in_file(1 << 20);
    node.apply(b"key", Op::Store(Store::set(b"some value", 0, Expiry::NEVER)));
    let before = digests(&node, &Cut::never());
    let [start] = record_offsets(&file, b"key")[..] else { panic!("expected exactly one record") };
    // Skips the access word, token and mark: they change in place, so digests exclude them.
    for place in (0..12).chain(16..26).chain(28..41) {
        for bit in 0..8 {
            let mut byte = [0];
            file.read_exact_at(&mut byte, start + place).expect("readable");
            file.write_all_at(&[byte[0] ^ 1 << bit], start + place).expect("writable");
            assert_ne!(digests(&node, &Cut::never()), before, "bit {bit} of byte {place}");
            file.write_all_at(&byte, start + place).expect("writable");
        }
    }
    assert_eq!(digests(&node, &Cut::never()), before);
}

/// Goal: a corrupted record does not look intact after cleaning has moved it. Method: changes one
/// byte of a value, then overwrites other records until its slab is cleaned.
#[test]
fn cleaning_does_not_hide_corruption() {
    let (mut node, file) = in_file(1 << 20);
    node.apply(b"victim", Op::Store(Store::set(b"some value", 0, Expiry::NEVER)));
    let [start] = record_offsets(&file, b"victim")[..] else {
        panic!("expected exactly one record")
    };
    file.write_all_at(b"S", start + 34).expect("writable");
    // Random overwrites leave slabs with a few live records.
    let mut random = Random(7);
    for _ in 0..400 {
        for _ in 0..100 {
            let key = random.below(3_000).to_le_bytes();
            node.apply(&key, Op::Store(Store::set(&[random.next() as u8; 90], 0, Expiry::NEVER)));
        }
        node.maintain();
        node.reader.end_turn();
    }
    assert!(
        record_offsets(&file, b"victim").iter().any(|place| *place != start),
        "the cleaner moved it"
    );
    let mut seen = Vec::new();
    node.shards[0].digest_keys(&[KeyHash::of(b"victim")], node.now, &mut seen);
    let [record] = seen[..] else { panic!("nothing had to be evicted") };
    assert!(record.is_damaged);
}

/// Nodes with different hash seeds are compared by the hashes of one of them.
#[test]
fn a_node_lists_its_records_by_the_hashes_of_another() {
    const KEYS: u64 = 20_000;
    let (mut one, mut other) = (Node::open(&options(1, 1)), Node::open(&options(3, 2)));
    for key in 0..KEYS {
        one.apply(&key.to_le_bytes(), Op::Store(Store::set(b"x", 0, Expiry::NEVER)));
    }
    copy(&one, &mut other);
    let seed = HashSeed(7);
    let mut slots = SlotSet::default();
    (0..16_384).for_each(|slot| slots.insert(Slot(slot)));
    let list = |node: &Node| {
        let mut all = Vec::new();
        for range in HashRange::parts(3) {
            let before = all.len();
            for shard in &node.shards {
                let mut cursor = SlotCursor::within(range).with_seed(seed);
                while !shard.slot_list(&mut cursor, &slots, node.now, &mut all) {}
            }
            assert!(all[before..].iter().all(|record| range.has(record.hash)));
        }
        all.sort_unstable_by_key(|record| record.hash);
        all
    };
    let listed = list(&one);
    assert_eq!(listed.len() as u64, KEYS);
    assert!(listed == list(&other), "both have the same records");
    let hasher = KeyHasher::new(seed);
    let mut hashes: Vec<KeyHash> = (0..KEYS).map(|key| hasher.hash(&key.to_le_bytes())).collect();
    hashes.sort_unstable();
    assert!(listed.iter().map(|record| record.hash).eq(hashes));
}

/// Goal: the digest of moving slots counts each record once while the index grows, and stored
/// checksums give the same digest as recomputed ones.
#[test]
fn digests_of_some_slots_are_exact_while_the_index_grows() {
    let mut node = Node::open(&options(1, 1));
    let mut keys = (0u64..).map(u64::to_le_bytes);
    let mut store = |node: &mut Node, count| {
        for key in keys.by_ref().take(count) {
            node.apply(&key, Op::Store(Store::set(b"x", 0, Expiry::NEVER)));
        }
    };
    store(&mut node, 20_000);
    let cut = Cut::at(HashSeed::own(), vec![node.shards[0].position()]);
    let mut expected = SlotDigests::default();
    let all = digests(&node, &cut);
    all.iter().skip(100).take(8_000).for_each(|(slot, digest)| expected.add_slot(slot, digest));
    assert_eq!(all.records(), 20_000);
    for checksums in [Checksums::Stored, Checksums::Recomputed] {
        let (mut cursor, mut found) = (SlotCursor::new(Slot(100), Slot(8_099)), <_>::default());
        while !node.shards[0].digest_step_with(&mut cursor, &mut found, &cut, checksums, node.now) {
            store(&mut node, 1_500);
        }
        assert!(found == expected, "{checksums:?}");
    }
}

/// Goal: a step does not read all large records of the buckets that it has prefetched.
#[test]
fn a_digest_step_is_bounded_by_bytes() {
    let mut node = Node::open(&options(1, 1));
    for key in 0..200u64 {
        node.apply(&key.to_le_bytes(), Op::Store(Store::set(&vec![7; 100_000], 0, Expiry::NEVER)));
    }
    let (mut cursor, mut found) = (SlotCursor::all(), SlotDigests::default());
    while !cursor.is_done() {
        let before = found.records();
        node.shards[0].digest_step(&mut cursor, &mut found, &Cut::never(), node.now);
        assert!(found.records() - before <= 16, "{} records", found.records() - before);
    }
    assert_eq!(found.records(), 200);
}
