//! Tests of warm restarts: after random writes and a restart, every key has the record that it had
//! before. If the metadata or the file is corrupted, outdated or from another node, the engine
//! starts empty.

mod full_cache;
mod other_shards;

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;

use ringcache_engine::{
    Arithmetic, Delete, Engine, EngineOptions, Expiry, KeyHash, LoadRefusal, Lookup, MemoryFile,
    Now, Op, Reader, SaveError, Seconds, Shard, StartOutcome, Status, Store, StoreMode, Token,
    Write,
};

use crate::harness::Random;

const START: u64 = 1_800_000_000_000;

/// An unlinked temporary file, in memory if possible.
fn file() -> File {
    let memory = Path::new("/dev/shm");
    let directory = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() };
    let name = format!("ringcache-warm-{}-{:?}", std::process::id(), std::thread::current().id());
    let path = directory.join(name);
    let file =
        OpenOptions::new().read(true).write(true).create_new(true).open(&path).expect("writable");
    std::fs::remove_file(&path).expect("the file was created above");
    file
}

struct Node {
    file: File,
    starts: u64,
    engine: Engine,
    reader: Reader,
    shards: Vec<Shard>,
    now: Now,
}

/// Everything that a reader can see of a record.
#[derive(Clone, Debug, PartialEq)]
struct VisibleRecord {
    value: Vec<u8>,
    flags: u32,
    expiry: Expiry,
    cas: u64,
    fetched: bool,
    idle_seconds: u32,
    token: Token,
}

/// A stopped node: its memory file, its number of starts, its metadata, and the time.
type Stopped = (File, u64, Vec<u8>, Now);

impl Node {
    fn open(options: &EngineOptions) -> Self {
        Self::start(options, (file(), 0, Vec::new(), Now::from_unix_millis(START)), false).0
    }

    fn start(
        options: &EngineOptions,
        (file, starts, metadata, now): Stopped,
        with_metadata: bool,
    ) -> (Self, StartOutcome) {
        let mut identity = [0; 16];
        identity[..8].copy_from_slice(&(starts + 1).to_le_bytes());
        let memory = MemoryFile { file: file.try_clone().expect("a descriptor").into(), identity };
        let metadata = with_metadata.then_some(&metadata[..]);
        let (engine, shards, outcome) =
            Engine::open_in_file(options, 1, memory, metadata, now).expect("memory");
        let reader = engine.reader();
        (Self { file, starts: starts + 1, engine, reader, shards, now }, outcome)
    }

    fn stop(self) -> Stopped {
        drop(self.reader);
        let metadata = self.engine.save(self.shards, self.now).expect("the file is writable");
        (self.file, self.starts, metadata, self.now)
    }

    fn apply(&mut self, key: &[u8], op: Op<'_>) -> ringcache_engine::Outcome {
        let hash = KeyHash::of(key);
        let shard = usize::from(hash.shard(self.shards.len() as u16).0);
        let outcome = self.shards[shard].apply(&Write { hash, key, op }, self.now);
        self.reader.end_turn();
        outcome
    }

    fn set(&mut self, key: &[u8], value: &[u8]) -> u64 {
        self.apply(key, Op::Store(Store::set(value, 0, Expiry::NEVER))).cas
    }

    fn maintain(&mut self, seconds: u64) {
        self.now = Now::from_unix_millis(self.now.unix_millis + seconds * 1000);
        let now = self.now;
        self.shards.iter_mut().for_each(|shard| {
            shard.maintain(now);
        });
        self.reader.end_turn();
    }

    fn get(&self, key: &[u8]) -> Option<VisibleRecord> {
        match self.reader.get(KeyHash::of(key), key, self.now) {
            Lookup::Miss(_) => None,
            Lookup::Hit(record) => Some(VisibleRecord {
                value: record.value().to_vec(),
                flags: record.flags(),
                expiry: record.expiry(),
                cas: record.cas(),
                fetched: record.fetched(),
                idle_seconds: record.idle_seconds(self.now.seconds),
                token: record.token(),
            }),
        }
    }

    fn items(&self) -> u64 {
        self.shards.iter().map(|shard| self.engine.stats(shard.id()).items).sum()
    }

    fn evictions(&self) -> u64 {
        self.shards.iter().map(|shard| self.engine.stats(shard.id()).evictions).sum()
    }

    /// Executes one random command.
    fn step(&mut self, random: &mut Random, keys: u64, longest: u64) {
        let key = format!("key{}", random.below(keys)).into_bytes();
        let length = if random.below(30) == 0 { random.below(longest) } else { random.below(200) };
        let value = vec![random.below(256) as u8; length as usize];
        let expiry = match random.below(4) {
            0 => Expiry::at(Seconds(self.now.seconds.0 + 1 + random.below(100) as u32)),
            _ => Expiry::NEVER,
        };
        let mut store = Store::set(&value, random.below(3) as u32, expiry);
        match random.below(20) {
            0..=7 => _ = self.apply(&key, Op::Store(store)),
            8 => {
                store.explicit_cas = Some(1 + random.below(1000));
                self.apply(&key, Op::Store(store));
            }
            9 => {
                let joined =
                    Store { mode: StoreMode::Append, ..Store::set(b"more", 0, Expiry::NEVER) };
                self.apply(&key, Op::Store(joined));
            }
            10 | 11 => _ = self.apply(&key, Op::Delete(Delete::default())),
            12 => {
                let invalidate =
                    Delete { invalidate: true, expiry: Some(expiry), ..Delete::default() };
                self.apply(&key, Op::Delete(invalidate));
            }
            13 => _ = self.apply(&key, Op::Touch { expiry, fetches: true }),
            14 => self.count(&key),
            15 => self.maintain(random.below(3)),
            16 if random.below(200) == 0 => {
                let at = (random.below(2) == 0).then_some(Seconds(self.now.seconds.0 + 20));
                for shard in 0..self.shards.len() {
                    let (hash, op) = (KeyHash(0), Op::Flush { at });
                    self.shards[shard].apply(&Write { hash, key: b"", op }, self.now);
                }
            }
            _ => {
                if let Lookup::Hit(record) = self.reader.get(KeyHash::of(&key), &key, self.now) {
                    record.mark_access(self.now.seconds);
                    if random.below(4) == 0 {
                        record.take_token();
                    }
                }
                self.reader.end_turn();
            }
        }
    }

    fn count(&mut self, key: &[u8]) {
        let arithmetic = Arithmetic {
            delta: 3,
            decrement: false,
            compare: None,
            explicit_cas: None,
            create: Some((Expiry::NEVER, 5)),
            expiry: None,
        };
        self.apply(key, Op::Arithmetic(arithmetic));
    }
}

/// Restarts a node, and compares the records of all keys.
fn restart(node: Node, options: &EngineOptions, keys: u64, seed: u64) -> Node {
    let name = |number: u64| format!("key{number}").into_bytes();
    let before: Vec<_> = (0..keys).map(|number| node.get(&name(number))).collect();
    let (node, outcome) = Node::start(options, node.stop(), true);
    let present = before.iter().flatten().count() as u64;
    let StartOutcome::Loaded(loaded) = outcome else { panic!("seed {seed}: {outcome:?}") };
    assert_eq!((loaded.records, node.items()), (present, present), "seed {seed}");
    for (number, visible) in before.into_iter().enumerate() {
        assert_eq!(node.get(&name(number as u64)), visible, "seed {seed}, key{number}");
    }
    node
}

#[test]
fn a_restart_keeps_all_records() {
    for (seed, shards, memory_bytes, keys) in [
        (1, 1, 16 << 20, 2_000),
        (2, 3, 16 << 20, 10_000),
        (3, 2, 1 << 20, 20_000),
        (4, 1, 256 << 10, 5_000),
    ] {
        let options = EngineOptions {
            memory_bytes,
            shards,
            item_bytes_max: 60_000,
            ..EngineOptions::default()
        };
        let mut random = Random(seed);
        let mut node = Node::open(&options);
        for _ in 0..8 {
            (0..20_000).for_each(|_| node.step(&mut random, keys, 60_000));
            node = restart(node, &options, keys, seed);
            assert_eq!(node.evictions(), 0, "seed {seed}: a restart evicts nothing");
        }
    }
}

/// Repeated restarts of a full cache must not evict anything.
#[test]
fn twenty_restarts_of_a_full_cache_lose_nothing() {
    let options = EngineOptions { memory_bytes: 1 << 20, shards: 2, ..EngineOptions::default() };
    let mut node = Node::open(&options);
    (0..20_000u64).for_each(|number| _ = node.set(format!("key{number}").as_bytes(), &[b'v'; 64]));
    assert!(node.evictions() > 0, "the cache is full");
    for round in 0..20 {
        node = restart(node, &options, 20_000, round);
    }
}

#[test]
fn versions_ascend_across_restarts_although_the_clock_went_back() {
    let options = EngineOptions::default();
    let mut node = Node::open(&options);
    let before = (0..100)
        .map(|number: u32| node.set(&number.to_le_bytes(), b"v"))
        .max()
        .expect("100 keys were stored");
    let mut stopped = node.stop();
    stopped.3 = Now::from_unix_millis(START - 86_400_000);
    let (mut node, outcome) = Node::start(&options, stopped, true);
    assert!(matches!(outcome, StartOutcome::Loaded(_)));
    assert!(node.set(b"new", b"v") > before);
}

#[test]
fn a_restart_keeps_executed_and_pending_flushes() {
    let options = EngineOptions::default();
    let mut node = Node::open(&options);
    node.set(b"hidden", b"v");
    let flush = |at| Write { hash: KeyHash(0), key: b"", op: Op::Flush { at } };
    node.shards[0].apply(&flush(None), node.now);
    node.maintain(1);
    node.set(b"key", b"v");
    let at = Some(Seconds(node.now.seconds.0 + 10));
    node.shards[0].apply(&flush(at), node.now);
    let (mut node, _) = Node::start(&options, node.stop(), true);
    assert!(node.get(b"hidden").is_none() && node.get(b"key").is_some());
    node.maintain(11);
    assert!(node.get(b"key").is_none());
}

#[test]
fn a_flush_after_a_restart_covers_the_records_of_every_shard() {
    let options = EngineOptions { shards: 4, ..EngineOptions::default() };
    let keys = || (0..40u8).map(|number| [number]);
    let mut node = Node::open(&options);
    let at = Some(Seconds(node.now.seconds.0 + 10));
    node.shards[0].apply(&Write { hash: KeyHash(0), key: b"", op: Op::Flush { at } }, node.now);
    for key in keys() {
        node.now = Now::from_unix_millis(node.now.unix_millis + 5);
        node.set(&key, b"v");
    }
    let (mut node, _) = Node::start(&options, node.stop(), true);
    node.maintain(11);
    assert_eq!(keys().filter(|key| node.get(key).is_some()).count(), 0);
}

#[test]
fn records_that_expire_during_a_restart_are_dropped() {
    let options = EngineOptions::default();
    let mut node = Node::open(&options);
    let end = Expiry::at(Seconds(node.now.seconds.0 + 5));
    node.apply(b"short", Op::Store(Store::set(b"v", 0, end)));
    node.set(b"long", b"v");
    let mut stopped = node.stop();
    stopped.3 = Now::from_unix_millis(START + 6_000);
    let (node, outcome) = Node::start(&options, stopped, true);
    let StartOutcome::Loaded(loaded) = outcome else { panic!("{outcome:?}") };
    assert_eq!((loaded.records, loaded.expired, node.items()), (1, 1, 1));
    assert!(node.get(b"short").is_none() && node.get(b"long").is_some());
}

/// If the slab size stays the same, the records stay in place.
#[test]
fn a_restart_may_change_the_memory_limit() {
    let with = |memory_bytes| EngineOptions {
        memory_bytes,
        slab_bytes: Some(4096),
        ..EngineOptions::default()
    };
    let mut node = Node::open(&with(2 << 20));
    (0..5_000u64).for_each(|number| _ = node.set(format!("key{number}").as_bytes(), &[b'v'; 100]));
    let node = restart(node, &with(4 << 20), 5_000, 0);
    let (mut node, outcome) = Node::start(&with(512 << 10), node.stop(), true);
    assert!(
        matches!(outcome, StartOutcome::Loaded(loaded) if loaded.records == 5_000),
        "{outcome:?}"
    );
    for _ in 0..10_000 {
        node.maintain(0);
    }
    assert!(node.engine.memory_used() <= 512 << 10, "{}", node.engine.memory_used());
    assert!(node.items() > 1_000);
}

fn small() -> (EngineOptions, Stopped) {
    let options = EngineOptions {
        memory_bytes: 1 << 20,
        slab_bytes: Some(4096),
        shards: 2,
        ..EngineOptions::default()
    };
    let mut node = Node::open(&options);
    for number in 0..50u64 {
        node.set(format!("key{number}").as_bytes(), &vec![b'v'; number as usize * 5]);
    }
    node.set(b"large", &[b'v'; 20_000]);
    (options, node.stop())
}

fn refused(options: &EngineOptions, stopped: Stopped) -> (Stopped, LoadRefusal) {
    let (node, outcome) = Node::start(options, stopped, true);
    assert_eq!(node.items(), 0);
    assert!((0..50u64).all(|number| node.get(format!("key{number}").as_bytes()).is_none()));
    let StartOutcome::Refused(refusal) = outcome else { panic!("{outcome:?}") };
    (node.stop(), refusal)
}

#[test]
fn corrupted_metadata_is_refused() {
    let (options, stopped) = small();
    let metadata = stopped.2.clone();
    let mut stopped = stopped;
    for place in 0..metadata.len() {
        stopped.2 = metadata.clone();
        stopped.2[place] ^= 1 << (place % 8);
        let refusal;
        (stopped, refusal) = refused(&options, stopped);
        assert!(
            matches!(
                refusal,
                LoadRefusal::UnknownFormat | LoadRefusal::Format { .. } | LoadRefusal::Corrupted
            ),
            "{refusal}"
        );
    }
    for length in [0, 1, 7, 8, 27, 28, metadata.len() - 1] {
        stopped.2 = metadata[..length].to_vec();
        (stopped, _) = refused(&options, stopped);
    }
    stopped.2 = [&metadata[..], b"more"].concat();
    assert_eq!(refused(&options, stopped).1, LoadRefusal::Corrupted);
}

#[test]
fn metadata_belongs_to_one_state_of_one_file() {
    let (options, stopped) = small();
    let old = stopped.2.clone();
    let (node, _) = Node::start(&options, stopped, true);
    let mut stopped = node.stop();
    stopped.2 = old;
    assert_eq!(refused(&options, stopped).1, LoadRefusal::Identity);
    let (_, (_, _, metadata, now)) = small();
    assert_eq!(refused(&options, (file(), 7, metadata, now)).1, LoadRefusal::Identity);
}

#[test]
fn a_changed_slab_is_refused() {
    let (_, stopped) = small();
    let length = stopped.0.metadata().expect("a file").len();
    let mut page = vec![0; 1 << 20];
    stopped.0.read_exact_at(&mut page, 0).expect("the file is longer");
    // The first record of each slab, and the extent. They are taken from the front of the file.
    let has_key = |at: usize, key: &[u8]| page[at + 28..].starts_with(key);
    let is_first =
        |at: &usize| at.is_multiple_of(4096) && has_key(*at, b"key") || has_key(*at, b"large");
    let used: Vec<u64> = (4096..page.len() - 64).filter(is_first).map(|at| at as u64).collect();
    let in_extent = used.iter().find(|start| *start % 4096 != 0).expect("the large record");
    let used = [&used[..], &[in_extent + 4096, in_extent + 19_990]].concat();
    assert!(used.len() > 3);
    drop(stopped);
    for start in used {
        // Expiry, last access and token are in no record's checksum: the slab's covers them.
        for byte in [0, 8, 12, 26, 27, 30] {
            let (options, stopped) = small();
            stopped
                .0
                .read_exact_at(&mut page[..1], start + byte)
                .expect("the offset is in the file");
            page[0] ^= 1;
            stopped.0.write_all_at(&page[..1], start + byte).expect("the offset is in the file");
            let (node, outcome) = Node::start(&options, stopped, true);
            assert!(
                matches!(outcome, StartOutcome::Refused(LoadRefusal::Slab { .. })),
                "{start}: {outcome:?}"
            );
            assert_eq!(node.items(), 0);
        }
    }
    let (options, stopped) = small();
    stopped.0.set_len(length / 2).expect("writable");
    stopped.0.set_len(3 * 4096).expect("writable");
    assert!(matches!(refused(&options, stopped).1, LoadRefusal::Slab { .. }));
}

#[test]
fn saving_needs_a_file_and_no_active_reader() {
    let options = EngineOptions::default();
    let (engine, shards) = Engine::open(&options, 1).expect("memory");
    assert!(matches!(engine.save(shards, Now::from_unix_millis(START)), Err(SaveError::NoFile)));
    let node = Node::open(&options);
    assert!(matches!(node.engine.save(node.shards, node.now), Err(SaveError::ReaderActive)));
}

#[test]
fn a_restart_keeps_large_values() {
    let options = EngineOptions {
        memory_bytes: 16 << 20,
        item_bytes_max: 5 << 20,
        ..EngineOptions::default()
    };
    let mut node = Node::open(&options);
    for number in 0..4u64 {
        let value = vec![number as u8; 2 << 20];
        let store = Op::Store(Store::set(&value, 1, Expiry::NEVER));
        assert_eq!(node.apply(format!("key{number}").as_bytes(), store).status, Status::Stored);
    }
    node.apply(b"key2", Op::Delete(Delete::default()));
    for round in 0..3 {
        node = restart(node, &options, 4, round);
        node.set(b"key3", &vec![round as u8; 3 << 20]);
    }
}
