//! Packed records: nobody outside the engine can tell them from plain ones.

mod room;

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};

use ringcache_engine::{
    Arithmetic, CompressionStats, CompressionTrial, Cut, Delete, Engine, EngineOptions, Expiry,
    KeyHash, LogCursor, LogStep, Lookup, MemoryFile, Now, Op, RecordRef, SlotCursor, SlotDigests,
    StartOutcome, Status, Store, Version,
};

use crate::harness::documents::document;
use crate::harness::memory::{flip, tempfile};
use crate::harness::{Model, Node, Random, START, WriteMix, seeds, wire_bytes};

const MEMORY: u64 = 8 << 20;
/// Records that take twice the memory.
const TWICE: Range<u64> = 0..14_000;

fn options(memory_bytes: u64) -> EngineOptions {
    EngineOptions { memory_bytes, log_changes: true, ..EngineOptions::default() }
}

fn compressing(mut node: Node) -> Node {
    node.engine.add_compression(&mut node.shards, &[b"secret:".to_vec()]);
    node
}

fn open() -> Node {
    compressing(Node::open(&options(MEMORY)))
}

fn key(number: u64) -> Vec<u8> {
    format!("key:{number}").into_bytes()
}

/// Values in slabs, in both heaps, and of several frames. Their kind changes every 100,000.
fn value(number: u64) -> Vec<u8> {
    let bytes = match number {
        _ if number % 2000 == 1 => 200_000,
        _ if number % 200 == 2 => 30_000,
        _ if number % 20 == 3 => 3000,
        _ => 800,
    };
    document(number / 100_000, number, bytes)
}

fn set(node: &mut Node, key: &[u8], value: &[u8]) {
    assert_eq!(
        node.apply(key, Op::Store(Store::set(value, 0, Expiry::NEVER))).status,
        Status::Stored
    );
    (0..=value.len() / 8192).for_each(|_| node.maintain());
}

fn fill(node: &mut Node, numbers: Range<u64>) {
    numbers.for_each(|number| set(node, &key(number), &value(number)));
}

fn filled() -> Node {
    let mut node = open();
    fill(&mut node, TWICE);
    node
}

/// Counts the records that are present, and checks their values.
fn held(node: &mut Node, numbers: Range<u64>) -> u64 {
    let is_held = |number: &u64| {
        node.reader.end_turn();
        node.get(&key(*number))
            .inspect(|it| assert!(it.value == value(*number), "{number}"))
            .is_some()
    };
    numbers.filter(is_held).count() as u64
}

fn record<'n>(node: &'n Node, key: &[u8]) -> RecordRef<'n> {
    let Lookup::Hit(record) = node.reader.get(KeyHash::of(key), key, node.now) else {
        panic!("{} is missing", key.escape_ascii())
    };
    record
}

fn stats(node: &Node) -> CompressionStats {
    node.engine.compression_stats()
}

fn pass(node: &mut Node, times: u64, seconds: u64) {
    for _ in 0..times {
        node.now = Now::from_unix_millis(node.now.unix_millis + 1000 * seconds);
        (0..500).for_each(|_| node.maintain());
    }
}

/// All that the cursor has not read yet.
fn read_log(node: &mut Node, cursor: &mut LogCursor) -> Vec<u8> {
    let mut all = Vec::new();
    loop {
        let mut bytes = Vec::new();
        let step = cursor.read(&mut node.shards[0], node.now, 1 << 16, &mut bytes);
        all.extend(bytes);
        match step {
            LogStep::Full => {}
            LogStep::Large(large) => all.extend(wire_bytes(&large)),
            LogStep::CaughtUp(_) => return all,
        }
    }
}

fn digests(node: &Node) -> SlotDigests {
    let (mut cursor, mut digests) = (SlotCursor::all(), SlotDigests::default());
    while !node.shards[0].digest_step(&mut cursor, &mut digests, &Cut::never(), node.now) {}
    digests
}

#[test]
fn only_a_full_cache_packs_and_a_trial_predicts_its_gain() {
    let (mut node, mut plain, mut trial) =
        (open(), Node::open(&options(MEMORY)), CompressionTrial::default());
    fill(&mut node, 0..4000);
    assert_eq!(stats(&node).input_bytes, 0);
    fill(&mut node, 4000..TWICE.end);
    assert_eq!(held(&mut node, TWICE), TWICE.end);
    fill(&mut node, TWICE.end..40_000);
    fill(&mut plain, TWICE);
    TWICE.for_each(|number| trial.add(&key(number), &value(number), 1));
    let gain = (stats(&node).stored_bytes + stats(&node).saved_bytes) as f64
        / stats(&plain).stored_bytes as f64;
    let predicted = CompressionTrial::gain(&[(&trial, 1)]);
    assert!(gain > 2.5 && (predicted / gain - 1.0).abs() < 0.15, "{gain}, not {predicted}");
}

#[test]
fn copies_get_plain_records_and_fit_into_the_same_memory() {
    let mut node = open();
    fill(&mut node, 0..40_000);
    let of_log = read_log(&mut node, &mut LogCursor::new(Version::ZERO));
    let (mut cursors, [mut of_slots, mut pinned], mut large) =
        ([SlotCursor::all(), SlotCursor::all()], [vec![], vec![]], vec![]);
    while !cursors.iter().all(SlotCursor::is_done) {
        cursors[0].read(&node.shards[0], node.now, usize::MAX, &mut of_slots);
        cursors[1].read_pinned(&node.shards[0], node.now, usize::MAX, &mut pinned, &mut large);
    }
    assert!(!large.is_empty() && large.iter().all(|record| record.is_intact()));
    pinned.extend(large.iter().flat_map(wire_bytes));
    for bytes in [of_log, of_slots, pinned] {
        let (mut plain, mut packed) = (Node::open(&options(8 * MEMORY)), open());
        plain.install(&bytes, None);
        assert!(digests(&plain) == digests(&node));
        packed.install(&bytes, None);
        let [all, kept] = [&node, &packed].map(|it| it.engine.node_stats().items);
        assert!(kept * 100 >= all * 97, "{kept} of {all}");
        let changes = node.shards[0].changes();
        node.install(&bytes, None);
        assert_eq!(node.shards[0].changes(), changes, "it has the same records");
    }
}

#[test]
fn packing_changes_nothing_that_clients_and_followers_see() {
    let mut node = open();
    fill(&mut node, 0..10);
    set(&mut node, b"counter", format!("41{:200}", "").as_bytes());
    node.apply(&key(3), Op::Delete(Delete { invalidate: true, ..Delete::default() }));
    assert!(record(&node, &key(3)).take_token());
    node.access(&key(4));
    pass(&mut node, 1, 100);
    let look = |node: &Node| {
        Vec::from_iter((0..10).map(|number| record(node, &key(number))).map(|it| {
            (
                it.identity(),
                it.cas(),
                it.token(),
                it.fetched(),
                it.idle_seconds(node.now.seconds),
                it.footprint(),
            )
        }))
    };
    let (before, mut cursor) = (look(&node), LogCursor::new(node.shards[0].position()));
    fill(&mut node, 10..TWICE.end);
    assert!(
        (0..10)
            .map(key)
            .chain([b"counter".to_vec()])
            .all(|key| record(&node, &key).saved_bytes() > 0)
    );
    assert_eq!(look(&node), before);
    let mut follower = Node::open(&options(8 * MEMORY));
    follower.install(&read_log(&mut node, &mut cursor), None);
    assert_eq!((held(&mut follower, 0..10), held(&mut follower, TWICE)), (0, TWICE.end - 10));
    assert!(record(&node, &key(5)).take_token() && !record(&node, &key(5)).take_token());
    let one = Arithmetic {
        decrement: false,
        delta: 1,
        compare: None,
        explicit_cas: None,
        expiry: None,
        create: None,
    };
    assert_eq!(node.apply(b"counter", Op::Arithmetic(one)).number, 42);
}

#[test]
fn hot_records_become_plain_and_stay_so() {
    let mut node = filled();
    assert!(record(&node, &key(7)).saved_bytes() > 0);
    (0..10).for_each(|_| node.access(&key(7)));
    node.maintain();
    let reads = stats(&node).reads;
    for number in TWICE.end..20_000 {
        node.access(&key(7));
        fill(&mut node, number..number + 1);
    }
    assert_eq!((stats(&node).reads, held(&mut node, 7..8)), (reads, 1));
}

#[test]
fn random_values_and_excepted_keys_never_reach_zstd() {
    let (mut node, mut random) = (open(), Random(1));
    for number in 0..8000 {
        set(&mut node, format!("secret:{number}").as_bytes(), &value(number));
        set(
            &mut node,
            &key(number),
            &Vec::from_iter((0..100).flat_map(|_| random.next().to_le_bytes())),
        );
    }
    let CompressionStats { input_bytes, records, dictionaries, .. } = stats(&node);
    assert!(
        node.evictions() > 0 && input_bytes < 8000 && records + dictionaries == 0,
        "{input_bytes}"
    );
}

#[test]
fn dictionaries_follow_the_values_and_end_with_age_or_a_flush() {
    let mut node = open();
    for kind in 0..12 {
        fill(&mut node, kind * 100_000..kind * 100_000 + 6000);
        pass(&mut node, 4, 5);
    }
    let CompressionStats { dictionaries, .. } = stats(&node);
    assert!(
        record(&node, &key(1_104_000)).saved_bytes() > 500 && dictionaries <= 16,
        "{:?}",
        stats(&node)
    );
    let pinned = record(&node, &key(1_102_001)).pin().expect("it is large");
    node.flush(None);
    pass(&mut node, 5, 1);
    assert_eq!(
        (stats(&node).dictionaries, stats(&node).dictionary_bytes, stats(&node).saved_bytes),
        (0, 0, 0)
    );
    assert!(pinned.bytes() == value(1_102_001));
    fill(&mut node, TWICE);
    (3000..TWICE.end)
        .for_each(|number| _ = node.apply(&key(number), Op::Delete(Delete::default())));
    pass(&mut node, 2, 43_000);
    assert!(stats(&node).dictionaries > 0);
    pass(&mut node, 30, 100);
    assert_eq!((stats(&node).dictionaries, held(&mut node, TWICE)), (0, 3000));
}

#[test]
fn a_follower_gets_evicted_records_whose_dictionary_is_retired() {
    let (mut node, mut random) = (open(), Random(1));
    fill(&mut node, TWICE);
    let position = node.shards[0].position();
    node.shards[0].set_followed(Some(position));
    let mut cursor = LogCursor::new(position);
    fill(&mut node, 20_004..20_010);
    (0..1000).for_each(|_| set(&mut node, b"secret:", &[random.next() as u8; 1000]));
    fill(&mut node, 0..TWICE.end);
    assert!(record(&node, &key(20_004)).saved_bytes() > 0);
    let mut notes = ringcache_engine::UsageNotes::default();
    notes.evicted.push(KeyHash::of(&key(20_004)));
    node.shards[0].apply_usage(&notes, node.now, |_, _| {});
    pass(&mut node, 1, 90_000);
    pass(&mut node, 40, 1);
    assert!(!cursor.has_lost(&node.shards[0]));
    let mut follower = Node::open(&options(8 * MEMORY));
    follower.install(&read_log(&mut node, &mut cursor), None);
    assert_eq!((held(&mut node, 20_004..20_010), held(&mut follower, 20_004..20_010)), (5, 6));
}

fn start(file: &File, shards: u16, metadata: Option<&[u8]>) -> (Node, StartOutcome) {
    let memory = MemoryFile { file: file.try_clone().unwrap().into(), identity: [1; 16] };
    let (options, now) = (
        EngineOptions { shards, ..options(MEMORY * u64::from(shards)) },
        Now::from_unix_millis(START),
    );
    let (engine, shards, outcome) =
        Engine::open_in_file(&options, 1, memory, metadata, now).unwrap();
    (Node { reader: engine.reader(), engine, shards, now }, outcome)
}

fn stop(node: Node) -> Vec<u8> {
    drop(node.reader);
    node.engine.save(node.shards, node.now).unwrap()
}

fn filled_file() -> (Node, File) {
    let file = tempfile();
    let mut node = compressing(start(&file, 1, None).0);
    fill(&mut node, TWICE);
    (node, file)
}

#[test]
fn a_restart_without_compression_keeps_the_packed_records() {
    let (mut node, file) = filled_file();
    for shards in [1, 2, 2] {
        node = start(&file, shards, Some(&stop(node))).0;
        (0..10).for_each(|_| node.maintain());
        assert_eq!(held(&mut node, TWICE), TWICE.end, "{shards} shards");
    }
}

#[test]
fn a_corrupted_packed_record_is_one_miss() {
    let (mut node, file) = filled_file();
    // Each field before the frames, the start of a frame, and its middle.
    for (lost, at) in (1..).zip([0, 2, 3, 4, 8, 10, 100]) {
        let (key, mut bytes) = (key(2000 + 100 * lost), vec![0; 3 * MEMORY as usize]);
        file.read_exact_at(&mut bytes, 0).unwrap();
        let is_live = |at: &usize| {
            bytes[at + 25] == 64
                && bytes[at + 24] == 8
                && bytes[at + 27] == 0
                && bytes[at + 28..].starts_with(&key)
        };
        let start = (0..bytes.len() - 64).step_by(4).find(is_live).expect("it is packed");
        flip(&file, (start + 28 + key.len() + at) as u64, 1);
        assert_eq!(node.get(&key), None);
        pass(&mut node, 1, 1);
        assert_eq!(node.engine.node_stats().damaged, lost);
    }
    assert_eq!(held(&mut node, TWICE), TWICE.end - 7);
}

#[test]
fn a_corrupted_dictionary_causes_only_misses() {
    let (node, file) = filled_file();
    let metadata = stop(node);
    let (at, mut saved) =
        (crate::harness::memory::catalog_at(&metadata) + (128 << 10), vec![0; 128 << 10]);
    file.read_exact_at(&mut saved, at).unwrap();
    let end = 8 + u32::from_le_bytes(saved[..4].try_into().unwrap()) as usize;
    saved[end - 300..end].fill(b'x');
    let crc = crc32c::crc32c(&saved[8..end]);
    saved[4..8].copy_from_slice(&crc.to_le_bytes());
    file.write_all_at(&saved, at).unwrap();
    let mut node = compressing(start(&file, 1, Some(&metadata)).0);
    let kept = held(&mut node, TWICE);
    pass(&mut node, 30, 1);
    assert!(kept > 0 && kept < TWICE.end);
    assert_eq!((held(&mut node, TWICE), node.engine.node_stats().items), (kept, kept));
}

#[test]
fn a_replica_follows_random_writes() {
    for seed in seeds(3) {
        let (mut random, mut model) = (Random(seed + 1), Model::default());
        let (mut node, mut copy) =
            (compressing(Node::open(&options(1 << 20))), Node::open(&options(8 * MEMORY)));
        let mut cursor = LogCursor::new(Version::ZERO);
        for step in 0..40_000 {
            if step % 50 == 0 {
                assert!(!cursor.has_lost(&node.shards[0]));
                copy.now = node.now;
                copy.install(&read_log(&mut node, &mut cursor), None);
                node.shards[0].set_followed(Some(cursor.followed()));
            }
            model.write(
                &mut node,
                &mut random,
                WriteMix { keys: 8000, longest: 20_000, flushes: 30_000 },
            );
            model.advance(&mut node, random.below(3));
        }
        copy.now = node.now;
        copy.install(&read_log(&mut node, &mut cursor), None);
        assert!(stats(&node).input_bytes > 1 << 20);
        model.compare(&node, &copy, &format!("seed {seed}"));
    }
}

#[test]
fn another_thread_never_misses_while_dictionaries_are_replaced() {
    let (engine, shards) = Engine::open(&options(MEMORY), 2).unwrap();
    let (mut reader, now) = (engine.reader(), Now::from_unix_millis(START));
    let mut node = compressing(Node { reader: engine.reader(), engine, shards, now });
    let asleep = reader.sleep();
    fill(&mut node, 0..9000);
    drop(asleep);
    let is_done = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            for number in (0..9000).cycle().take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let (key, expected) = (key(number), value(number));
                let found = reader.get(KeyHash::of(&key), &key, now);
                assert!(matches!(found, Lookup::Hit(it) if it.value() == expected), "{number}");
                reader.end_turn();
            }
        });
        for _ in 0..5 {
            pass(&mut node, 1, 90_000);
            pass(&mut node, 12, 1);
        }
        is_done.store(true, Ordering::Relaxed);
    });
    assert!(stats(&node).input_bytes > MEMORY, "{:?}", stats(&node));
}
