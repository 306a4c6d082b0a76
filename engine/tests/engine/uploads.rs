//! Tests of concurrent uploads of large values: each one either becomes the announced record or
//! frees its memory.

use ringcache_engine::{
    EngineOptions, Expiry, IncomingRecord, KeyHash, Lookup, Op, Receive, Status, Store, Write,
};

use crate::harness::{Node, Random};

const KEYS: u64 = 12;
const VALUE_BYTES_MAX: u64 = 400_000;

/// A value that is being received, and its expected record.
struct Upload {
    key: Vec<u8>,
    value: Vec<u8>,
    flags: u32,
    explicit_cas: Option<u64>,
    record: Box<IncomingRecord>,
}

impl Upload {
    fn store<'a>(&'a self, value: &'a [u8], incoming: Option<&'a IncomingRecord>) -> Store<'a> {
        let store = Store::set(value, self.flags, Expiry::NEVER);
        Store { explicit_cas: self.explicit_cas, incoming, ..store }
    }
}

/// Goal: whether uploads are completed or aborted, no extent is lost or used twice.
#[test]
fn uploads_become_complete_records_or_free_their_memory() {
    let options = EngineOptions { memory_bytes: 32 << 20, shards: 2, ..EngineOptions::default() };
    for seed in crate::harness::seeds(8) {
        let mut random = Random(seed);
        let mut node = Node::open(&options);
        let used_before = node.engine.memory_used();
        let mut uploads: Vec<Upload> = Vec::new();
        let mut stored: Vec<Option<Vec<u8>>> = vec![None; KEYS as usize];
        for _ in 0..2_000 {
            match random.below(16) {
                0..4 if uploads.len() < 8 => uploads.extend(begin(&mut node, &mut random)),
                4 if !uploads.is_empty() => {
                    drop(uploads.swap_remove(random.below(uploads.len() as u64) as usize))
                }
                _ if uploads.is_empty() => {}
                _ => {
                    let at = random.below(uploads.len() as u64) as usize;
                    receive_some(&mut uploads[at], &mut random);
                    if uploads[at].record.missing() == 0 {
                        finish(&mut node, uploads.swap_remove(at), &mut random, &mut stored);
                    }
                }
            }
            node.maintain();
        }
        for (key, value) in stored.iter().enumerate() {
            assert_eq!(
                node.get(&name(key as u64)).map(|visible| visible.value),
                *value,
                "seed {seed}, key {key}"
            );
        }
        drop(uploads);
        node.flush(None);
        (0..1_000).for_each(|_| node.maintain());
        assert_eq!(
            node.engine.memory_used(),
            used_before,
            "seed {seed}: every extent is free again"
        );
    }
}

/// Goal: a value that exceeds the limit for unfinished uploads is received even if smaller ones
/// arrive all the time.
#[test]
fn a_very_large_value_is_received_despite_smaller_ones() {
    let options = EngineOptions { memory_bytes: 32 << 20, shards: 2, ..EngineOptions::default() };
    let mut node = Node::open(&options);
    let ask = |node: &mut Node, key: &[u8], bytes: usize| {
        let store = Store::set(&[], 0, Expiry::NEVER);
        let write = Write { hash: KeyHash::of(key), key, op: Op::Store(store) };
        node.shards[0].receive(&write, &store, bytes, node.now)
    };
    let mut small = std::collections::VecDeque::new();
    for turn in 0..20_000 {
        if let Receive::Into(record) = ask(&mut node, b"small", 1 << 20) {
            small.push_back(record);
        }
        // The memory is full, and there is always an unfinished value.
        if turn > 100 && matches!(ask(&mut node, b"large", 20 << 20), Receive::Into(_)) {
            return;
        }
        if small.len() > 2 {
            small.pop_front();
            let value = Op::Store(Store::set(&[0; 1 << 20], 0, Expiry::NEVER));
            node.apply(format!("small{turn}").as_bytes(), value);
        }
        node.maintain();
    }
    panic!("20 MiB were never received");
}

/// Goal: uploads do not push a full cache far above its limit. Method: counts the evictions of ten
/// uploads in one turn, in a cache whose overdraft has room for them.
#[test]
fn an_upload_evicts_as_much_as_it_stores() {
    for (value_bytes, memory_bytes) in [(100_000, 64 << 20), (1_000_000, 512 << 20)] {
        let options = EngineOptions { memory_bytes, ..EngineOptions::default() };
        let mut node = Node::open(&options);
        let value = vec![7; value_bytes];
        let upload = |node: &mut Node, number: u64| {
            let (key, store) = (name(number), Store::set(&[], 0, Expiry::NEVER));
            let write = Write { hash: KeyHash::of(&key), key: &key, op: Op::Store(store) };
            let Receive::Into(mut record) =
                node.shards[0].receive(&write, &store, value_bytes, node.now)
            else {
                panic!("{value_bytes} bytes: upload {number} found no memory");
            };
            record.fill(&value);
            let store =
                Store { incoming: Some(&record), ..Store::set(record.value(), 0, Expiry::NEVER) };
            assert_eq!(node.apply(&key, Op::Store(store)).status, Status::Stored);
        };
        let filling = 2 * options.memory_bytes / value_bytes as u64;
        for number in 0..filling {
            upload(&mut node, number);
            node.maintain();
        }
        let before = node.evictions();
        (0..10).for_each(|number| upload(&mut node, filling + number));
        let evictions = node.evictions() - before;
        assert!((9..=20).contains(&evictions), "{evictions} values of {value_bytes} bytes");
    }
}

fn name(key: u64) -> Vec<u8> {
    format!("key{key}").into_bytes()
}

fn begin(node: &mut Node, random: &mut Random) -> Option<Upload> {
    let key = name(random.below(KEYS));
    let first = random.below(256);
    let value: Vec<u8> =
        (0..60_000 + random.below(VALUE_BYTES_MAX)).map(|at| (at * 7 / 5 + first) as u8).collect();
    let flags = random.below(2) as u32 * 77;
    let explicit_cas = random.one_in(3).then(|| random.below(1_000) + 1);
    let store = Store { explicit_cas, ..Store::set(&[], flags, Expiry::NEVER) };
    let write = Write { hash: KeyHash::of(&key), key: &key, op: Op::Store(store) };
    // Any worker receives for any shard.
    let worker = random.below(node.shards.len() as u64) as usize;
    match node.shards[worker].receive(&write, &store, value.len(), node.now) {
        Receive::Into(record) => Some(Upload { key, value, flags, explicit_cas, record }),
        Receive::Later => None,
        other => panic!("{other:?} for a large value in a node that may evict"),
    }
}

fn receive_some(upload: &mut Upload, random: &mut Random) {
    let from = upload.value.len() - upload.record.missing();
    let bytes = (random.below(200_000) as usize + 1).min(upload.record.missing());
    let piece = &upload.value[from..from + bytes];
    if random.one_in(2) {
        assert!(upload.record.fill(piece).is_empty());
    } else {
        upload.record.room()[..bytes].copy_from_slice(piece);
        upload.record.advance(bytes);
    }
}

fn finish(node: &mut Node, upload: Upload, random: &mut Random, stored: &mut [Option<Vec<u8>>]) {
    // Simulates a store that is sent to another worker's shard.
    let moved = random.one_in(2).then(|| upload.record.detach().expect("it was not moved before"));
    let record = moved.as_ref().unwrap_or(&upload.record);
    let outcome = node.apply(&upload.key, Op::Store(upload.store(record.value(), Some(record))));
    assert_eq!(outcome.status, Status::Stored);
    assert_eq!(upload.explicit_cas.unwrap_or(outcome.cas), outcome.cas);
    let Lookup::Hit(found) = node.reader.get(KeyHash::of(&upload.key), &upload.key, node.now)
    else {
        panic!("it was stored just before")
    };
    assert!(found.is_intact(), "the combined checksum matches the record");
    assert_eq!(found.flags(), upload.flags);
    let key = stored
        .iter()
        .enumerate()
        .find(|(key, _)| name(*key as u64) == upload.key)
        .expect("the key comes from `name`")
        .0;
    stored[key] = Some(upload.value.clone());
}
