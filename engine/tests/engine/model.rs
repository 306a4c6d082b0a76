//! Model-based tests of the engine: random writes on one or more shards with tiny slabs and a fake
//! clock, compared with a map. The engine may miss a key only if it was evicted; any record that it
//! returns must equal the model's.

use std::collections::HashMap;

use ringcache_engine::{
    Arithmetic, Delete, Engine, EngineOptions, Expiry, KeyHash, Lookup, Now, Op, Reader, Seconds,
    Shard, ShardId, Status, Store, StoreMode, Write,
};

use crate::harness::Random;

#[derive(Clone, Debug, PartialEq)]
struct Expected {
    value: Vec<u8>,
    flags: u32,
    expiry: Expiry,
    cas: u64,
}

struct ModelCheck {
    shards: Vec<Shard>,
    reader: Reader,
    engine: Engine,
    model: HashMap<Vec<u8>, Expected>,
    now: Now,
    refused: u64,
    /// Number of records that the model had, but the engine did not.
    missing: u64,
}

const START: u64 = 1_800_000_000_000;

impl ModelCheck {
    fn open(options: &EngineOptions) -> Self {
        let (engine, shards) = Engine::open(options, 1).expect("memory");
        let reader = engine.reader();
        Self {
            shards,
            reader,
            engine,
            model: HashMap::new(),
            now: Now::from_unix_millis(START),
            refused: 0,
            missing: 0,
        }
    }

    fn apply(&mut self, key: &[u8], op: Op<'_>) -> ringcache_engine::Outcome {
        let hash = KeyHash::of(key);
        let shard = usize::from(hash.shard(self.shards.len() as u16).0);
        let outcome = self.shards[shard].apply(&Write { hash, key, op }, self.now);
        self.reader.end_turn();
        outcome
    }

    fn maintain(&mut self) {
        let now = self.now;
        self.shards.iter_mut().for_each(|shard| {
            shard.maintain(now);
        });
        self.reader.end_turn();
    }

    fn alive(&self, key: &[u8]) -> Option<&Expected> {
        self.model.get(key).filter(|expected| !expected.expiry.is_past(self.now))
    }

    fn fetched(&self, key: &[u8]) -> Option<bool> {
        match self.reader.get(KeyHash::of(key), key, self.now) {
            Lookup::Hit(record) => Some(record.fetched()),
            Lookup::Miss(_) => None,
        }
    }

    fn read(&self, key: &[u8]) -> Option<Expected> {
        match self.reader.get(KeyHash::of(key), key, self.now) {
            Lookup::Hit(record) => Some(Expected {
                value: record.value().to_vec(),
                flags: record.flags(),
                expiry: record.expiry(),
                cas: record.cas(),
            }),
            Lookup::Miss(_) => None,
        }
    }

    /// Checks that a returned record is the expected one, and that no more records are missing than
    /// the engine has evicted.
    fn check(&mut self, key: &[u8]) {
        match (self.read(key), self.alive(key).cloned()) {
            (Some(visible), Some(expected)) => {
                assert_eq!(visible, expected, "{}", String::from_utf8_lossy(key))
            }
            (Some(visible), None) => {
                panic!("{} should be gone: {visible:?}", String::from_utf8_lossy(key))
            }
            (None, Some(_)) => {
                self.missing += 1;
                let shards = (0..self.shards.len() as u16).map(ShardId);
                let evictions: u64 = shards.map(|id| self.engine.stats(id).evictions).sum();
                assert!(self.missing <= evictions, "{} is lost", String::from_utf8_lossy(key));
                self.model.remove(key);
            }
            (None, None) => {}
        }
    }
}

fn value(random: &mut Random, longest: u64) -> Vec<u8> {
    let len = if random.below(20) == 0 { random.below(longest) } else { random.below(200) };
    let byte = random.next() as u8;
    (0..len).map(|n| byte.wrapping_add(n as u8)).collect()
}

fn expiry(random: &mut Random, now: Seconds) -> Expiry {
    match random.below(4) {
        0 => Expiry::at(Seconds(now.0 + 1 + random.below(200) as u32)),
        1 => Expiry::at(Seconds(now.0 + 5000)),
        _ => Expiry::NEVER,
    }
}

/// Applies one random operation to the engine and to the model.
fn step(checker: &mut ModelCheck, random: &mut Random, keys: u64, longest: u64) {
    let key = format!("key:{}", random.below(keys)).into_bytes();
    checker.check(&key);
    match random.below(12) {
        0..=5 => store(checker, random, key, longest),
        6 => append_or_prepend(checker, random, &key),
        7 => compare_and_swap(checker, random, key),
        8 => {
            let is_present = checker.alive(&key).is_some();
            let outcome = checker.apply(&key, Op::Delete(Delete::default()));
            assert_eq!(outcome.status, if is_present { Status::Deleted } else { Status::NotFound });
            checker.model.remove(&key);
        }
        9 => touch(checker, random, &key),
        10 => increment(checker, random),
        _ => {
            checker.now = Now::from_unix_millis(checker.now.unix_millis + random.below(3) * 700);
            checker.maintain();
        }
    }
}

fn store(checker: &mut ModelCheck, random: &mut Random, key: Vec<u8>, longest: u64) {
    let present = checker.alive(&key).cloned();
    let (value, flags) = (value(random, longest), random.below(3) as u32);
    let end = expiry(random, checker.now.seconds);
    let mode = [StoreMode::Set, StoreMode::Set, StoreMode::Add, StoreMode::Replace]
        [random.below(4) as usize];
    let outcome = checker.apply(&key, Op::Store(Store { mode, ..Store::set(&value, flags, end) }));
    let stores = match mode {
        StoreMode::Add => present.is_none(),
        StoreMode::Replace => present.is_some(),
        _ => true,
    };
    if outcome.status == Status::NoMemory {
        // Other shards use the memory and evict on their next writes. A failed set removes
        // the old record.
        checker.refused += 1;
        if mode == StoreMode::Set {
            checker.model.remove(&key);
        }
        return;
    }
    assert_eq!(outcome.status, if stores { Status::Stored } else { Status::NotStored });
    if stores {
        checker.model.insert(key, Expected { value, flags, expiry: end, cas: outcome.cas });
    }
}

fn append_or_prepend(checker: &mut ModelCheck, random: &mut Random, key: &[u8]) {
    let part = value(random, 100);
    let mode = if random.below(2) == 0 { StoreMode::Append } else { StoreMode::Prepend };
    let outcome =
        checker.apply(key, Op::Store(Store { mode, ..Store::set(&part, 9, Expiry::NEVER) }));
    if outcome.status == Status::Stored {
        let expected = checker.model.get_mut(key).expect("only an existing key can be extended");
        let joined = [&expected.value[..], &part[..]];
        expected.value = if mode == StoreMode::Append {
            joined.concat()
        } else {
            [joined[1], joined[0]].concat()
        };
        expected.cas = outcome.cas;
    }
}

fn compare_and_swap(checker: &mut ModelCheck, random: &mut Random, key: Vec<u8>) {
    let present = checker.alive(&key).cloned();
    let asked = present.as_ref().map_or(7, |p| p.cas) + random.below(2);
    let value = value(random, 300);
    let store = Store { compare: Some(asked), ..Store::set(&value, 0, Expiry::NEVER) };
    let outcome = checker.apply(&key, Op::Store(store));
    let wanted = match &present {
        None => Status::NotFound,
        Some(present) if present.cas == asked => Status::Stored,
        Some(_) => Status::Exists,
    };
    if outcome.status == Status::NoMemory {
        checker.refused += 1;
        return;
    }
    assert_eq!(outcome.status, wanted);
    if wanted == Status::Stored {
        checker
            .model
            .insert(key, Expected { value, flags: 0, expiry: Expiry::NEVER, cas: outcome.cas });
    }
}

fn increment(checker: &mut ModelCheck, random: &mut Random) {
    let counter = format!("count:{}", random.below(20)).into_bytes();
    let add = Arithmetic {
        delta: random.below(1000),
        decrement: false,
        compare: None,
        explicit_cas: None,
        create: Some((Expiry::NEVER, 5)),
        expiry: None,
    };
    checker.check(&counter);
    let before =
        checker.alive(&counter).map(|e| String::from_utf8_lossy(&e.value).trim().parse::<u64>());
    let outcome = checker.apply(&counter, Op::Arithmetic(add));
    if outcome.status == Status::NoMemory {
        checker.refused += 1;
        return;
    }
    let number = before.map_or(5, |n| n.expect("a counter holds a number") + add.delta);
    assert_eq!(outcome.number, number);
    let value = number.to_string().into_bytes();
    checker
        .model
        .insert(counter, Expected { value, flags: 0, expiry: Expiry::NEVER, cas: outcome.cas });
}

fn touch(checker: &mut ModelCheck, random: &mut Random, key: &[u8]) {
    let is_present = checker.alive(key).is_some();
    let (end, fetches) = (expiry(random, checker.now.seconds), random.below(2) == 0);
    let fetched = checker.fetched(key);
    let outcome = checker.apply(key, Op::Touch { expiry: end, fetches });
    assert_eq!(outcome.status, if is_present { Status::Touched } else { Status::NotFound });
    if let Some(now_fetched) = checker.fetched(key) {
        assert_eq!(Some(now_fetched), fetched.map(|before| before || fetches));
    }
    if let Some(expected) = checker.model.get_mut(key).filter(|_| is_present) {
        expected.expiry = end;
    }
}

fn run(options: &EngineOptions, seed: u64, steps: u64, keys: u64, longest: u64) -> ModelCheck {
    let mut checker = ModelCheck::open(options);
    let mut random = Random(seed);
    for _ in 0..steps {
        step(&mut checker, &mut random, keys, longest);
    }
    let keys: Vec<_> = checker.model.keys().cloned().collect();
    for key in keys {
        checker.check(&key);
    }
    checker
}

#[test]
fn random_writes_agree_with_a_map_while_records_are_evicted() {
    for seed in 0..6 {
        let options = EngineOptions {
            memory_bytes: 512 << 10,
            shards: 1 + (seed % 3) as u16,
            slab_bytes: Some(4096),
            ..EngineOptions::default()
        };
        let mut checker = run(&options, seed, 60_000, 3_000, 20_000);
        let evictions: u64 =
            checker.shards.iter().map(|shard| checker.engine.stats(shard.id()).evictions).sum();
        assert!(
            checker.refused < 100 && (checker.refused == 0 || options.shards > 1),
            "refused {}",
            checker.refused
        );
        assert!(evictions > 0, "the memory was too large to test eviction");
        // The last write may have used the overdraft.
        (0..4).for_each(|_| checker.maintain());
        assert!(checker.engine.memory_used() <= checker.engine.memory_limit());
    }
}

#[test]
fn nothing_is_evicted_while_everything_fits() {
    for seed in 10..14 {
        let options = EngineOptions {
            memory_bytes: 16 << 20,
            slab_bytes: Some(16 << 10),
            ..EngineOptions::default()
        };
        let checker = run(&options, seed, 60_000, 2_000, 5_000);
        let stats = checker.engine.stats(checker.shards[0].id());
        assert_eq!(stats.evictions, 0, "seed {seed}: {stats:?}");
    }
}

#[test]
fn records_in_three_quarters_of_the_memory_survive_overwrites() {
    for value_bytes in [100usize, 1000, 40_000] {
        let options = EngineOptions { memory_bytes: 16 << 20, ..EngineOptions::default() };
        let mut checker = ModelCheck::open(&options);
        let footprint = (28 + 12 + value_bytes).next_multiple_of(4) as u64;
        let keys = options.memory_bytes * 3 / 4 / footprint;
        let mut random = Random(7);
        let mut versions = vec![0u8; keys as usize];
        for key in 0..keys {
            overwrite(&mut checker, key, 0, value_bytes);
        }
        let mut written = 0;
        while written < 10 * options.memory_bytes {
            let key = random.below(keys);
            versions[key as usize] = versions[key as usize].wrapping_add(1);
            overwrite(&mut checker, key, versions[key as usize], value_bytes);
            written += footprint;
            checker.maintain();
        }
        let stats = checker.engine.stats(checker.shards[0].id());
        assert_eq!(stats.evictions, 0, "{value_bytes}: {stats:?}");
        for key in 0..keys {
            let visible = checker
                .read(format!("key:{key:08}").as_bytes())
                .unwrap_or_else(|| panic!("key {key} is lost"));
            assert_eq!(visible.value, vec![versions[key as usize]; value_bytes]);
        }
    }
}

fn overwrite(checker: &mut ModelCheck, key: u64, byte: u8, value_bytes: usize) {
    let key = format!("key:{key:08}").into_bytes();
    let outcome =
        checker.apply(&key, Op::Store(Store::set(&vec![byte; value_bytes], 0, Expiry::NEVER)));
    assert_eq!(outcome.status, Status::Stored);
}

#[test]
fn expired_records_free_their_memory() {
    let options = EngineOptions { memory_bytes: 8 << 20, ..EngineOptions::default() };
    let mut checker = ModelCheck::open(&options);
    let mut random = Random(3);
    for key in 0..20_000u64 {
        let end = Expiry::at(Seconds(checker.now.seconds.0 + 1 + random.below(5000) as u32));
        let name = format!("key:{key}").into_bytes();
        checker.apply(&name, Op::Store(Store::set(&[7; 150], 0, end)));
    }
    assert!(checker.engine.stats(checker.shards[0].id()).items > 15_000);
    checker.now = Now::from_unix_millis(checker.now.unix_millis + 5_001_000);
    for _ in 0..5_000 {
        checker.maintain();
    }
    let stats = checker.engine.stats(checker.shards[0].id());
    assert_eq!((stats.items, stats.bytes, stats.slabs_used), (0, 0, 0), "{stats:?}");
    assert_eq!(checker.engine.memory_used(), stats.index_bytes);
}

#[test]
fn a_flush_hides_everything_before_it_and_nothing_after() {
    let mut checker = ModelCheck::open(&EngineOptions::default());
    overwrite(&mut checker, 1, 1, 10);
    checker.apply(b"", Op::Flush { at: None });
    assert!(checker.read(b"key:00000001").is_none());
    overwrite(&mut checker, 2, 2, 10);
    assert!(checker.read(b"key:00000002").is_some());
    let at = Seconds(checker.now.seconds.0 + 10);
    checker.apply(b"", Op::Flush { at: Some(at) });
    assert!(checker.read(b"key:00000002").is_some());
    checker.now = Now::from_unix_millis(checker.now.unix_millis + 10_500);
    overwrite(&mut checker, 3, 3, 10);
    assert!(checker.read(b"key:00000002").is_none());
    assert!(checker.read(b"key:00000003").is_some());
}

#[test]
fn without_evictions_a_full_cache_refuses_new_records() {
    let options =
        EngineOptions { memory_bytes: 1 << 20, evictions: false, ..EngineOptions::default() };
    let mut checker = ModelCheck::open(&options);
    let mut stored = Vec::new();
    for key in 0..20_000u64 {
        let name = format!("key:{key}").into_bytes();
        let outcome = checker.apply(&name, Op::Store(Store::set(&[1; 100], 0, Expiry::NEVER)));
        match outcome.status {
            Status::Stored => stored.push(name),
            status => assert_eq!(status, Status::NoMemory),
        }
    }
    assert!(stored.len() > 3_000 && stored.len() < 20_000, "{}", stored.len());
    assert!(stored.iter().all(|name| checker.read(name).is_some()));
}

#[test]
fn without_evictions_a_lower_limit_refuses_writes() {
    let options =
        EngineOptions { memory_bytes: 4 << 20, evictions: false, ..EngineOptions::default() };
    let mut checker = ModelCheck::open(&options);
    for key in 0..20_000u64 {
        let name = format!("key:{key}").into_bytes();
        checker.apply(&name, Op::Store(Store::set(&[1; 100], 0, Expiry::NEVER)));
        if key % 3 == 0 {
            checker.apply(&name, Op::Delete(Delete::default()));
        }
    }
    assert!(checker.engine.set_memory_limit(1 << 20));
    let op = Op::Store(Store::set(&[2; 100], 0, Expiry::NEVER));
    let mut status = checker.apply(b"key:1", op).status;
    // The memory of deleted records is collected in several turns.
    while status == Status::TryAgain {
        checker.maintain();
        status = checker.apply(b"key:1", op).status;
    }
    assert_eq!(status, Status::NoMemory);
    assert!(checker.read(b"key:1").is_none(), "a refused set removes the old record");
    assert!(checker.read(b"key:2").is_some());
}

#[test]
fn a_value_larger_than_the_limit_evicts_nothing() {
    let options = EngineOptions {
        memory_bytes: 16 << 20,
        item_bytes_max: 12 << 20,
        ..EngineOptions::default()
    };
    let mut checker = ModelCheck::open(&options);
    for key in 0..200 {
        overwrite(&mut checker, key, 1, 1000);
    }
    assert!(checker.engine.set_memory_limit(4 << 20));
    let value = vec![3; 10 << 20];
    let outcome = checker.apply(b"large", Op::Store(Store::set(&value, 0, Expiry::NEVER)));
    assert_eq!(outcome.status, Status::NoMemory);
    let compare = Some(checker.apply(b"small", Op::Store(Store::set(b"v", 0, Expiry::NEVER))).cas);
    let swap = Op::Store(Store { compare, ..Store::set(&value, 0, Expiry::NEVER) });
    assert_eq!(checker.apply(b"small", swap).status, Status::NoMemory);
    assert!(checker.read(b"small").is_some(), "a refused cas keeps the old record");
    for _ in 0..1000 {
        checker.maintain();
    }
    assert_eq!(checker.engine.stats(checker.shards[0].id()).evictions, 0);
}
