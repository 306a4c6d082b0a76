//! A full cache keeps what was stored or read within the last third of a turnover.

use std::collections::HashMap;

use ringcache_engine::{EngineOptions, Expiry, KeyHash, Lookup, Op, Status, Store};

use crate::harness::{Node, Random, seeds};

pub const MEMORY: u64 = 8 << 20;
/// The header and the key of a record.
const OVERHEAD: u64 = 28 + 8;
static VALUE: [u8; 1 << 20] = [7; 1 << 20];

/// An application that knows when it has last used each key, in written bytes.
pub struct Application {
    pub node: Node,
    pub written: u64,
    pub used: HashMap<u64, u64>,
    /// Evictions inside the horizon.
    pub early: u64,
}

impl Application {
    pub fn new(shards: u16) -> Self {
        let options = EngineOptions {
            memory_bytes: MEMORY,
            shards,
            log_changes: true,
            ..EngineOptions::default()
        };
        let mut node = Node::open(&options);
        node.shards.iter_mut().for_each(|shard| shard.remember_evicted(true));
        Self { node, written: 0, used: HashMap::new(), early: 0 }
    }

    pub fn set(&mut self, key: u64, bytes: u64) {
        let store = Op::Store(Store::set(&VALUE[..bytes as usize], 0, Expiry::NEVER));
        self.written += (OVERHEAD + bytes).next_multiple_of(4);
        let is_stored = (0..100).any(|_| {
            let status = self.node.apply(&key.to_le_bytes(), store).status;
            assert!(matches!(status, Status::Stored | Status::TryAgain), "{status:?}");
            if status == Status::TryAgain || bytes > 4000 || key.is_multiple_of(16) {
                self.node.maintain();
            }
            for evicted in self.node.shards.iter_mut().flat_map(|shard| shard.take_evicted()) {
                let key = u64::from_le_bytes(evicted.key[..].try_into().unwrap());
                let used = self.used.get(&key);
                self.early += u64::from(used.is_some_and(|at| self.written - at < MEMORY / 3));
            }
            status == Status::Stored
        });
        assert!(is_stored, "a write waits without end");
        self.used.insert(key, self.written);
    }

    pub fn get(&mut self, key: u64) -> bool {
        let (bytes, now) = (key.to_le_bytes(), self.node.now);
        let Lookup::Hit(record) = self.node.reader.get(KeyHash::of(&bytes), &bytes, now) else {
            return false;
        };
        record.mark_access(now.seconds);
        self.used.insert(key, self.written);
        true
    }

    /// Reads a key of skewed popularity, and stores it after a miss. Each of the `sizes` has the
    /// same part of all bytes. Returns whether it was a hit.
    pub fn request(&mut self, random: &mut Random, sizes: &[u64]) -> bool {
        let size = loop {
            let size = sizes[random.below(sizes.len() as u64) as usize];
            if random.below(size) < sizes[0] {
                break size;
            }
        };
        let keys = 20 * MEMORY / size / sizes.len() as u64;
        let rank = (random.below(1 << 30) as f64 / f64::from(1 << 30)).powi(5) * keys as f64;
        let key = size << 32 | rank as u64;
        let is_hit = self.get(key);
        if !is_hit || random.below(10) == 0 {
            self.set(key, size);
        }
        is_hit
    }

    /// Writes `bytes` in records that nobody reads.
    pub fn flood(&mut self, bytes: u64, size: u64) {
        (0..bytes / (size + OVERHEAD)).for_each(|_| self.set(1 << 63 | (self.written / 4), size));
    }
}

#[test]
fn no_mix_of_sizes_evicts_inside_the_horizon() {
    let mixes: [&[u64]; 4] =
        [&[200, 4000], &[1000, 50_000], &[600, 1400, 9000, 300_000], &[100_000]];
    for seed in seeds(8) {
        let (shards, sizes) = ([1, 2, 8][seed as usize % 3], mixes[seed as usize % 4]);
        let (mut app, mut random) = (Application::new(shards), Random(seed + 1));
        while app.written < 10 * MEMORY {
            app.request(&mut random, sizes);
        }
        assert!(app.node.evictions() > 500);
        assert_eq!(app.early, 0, "seed {seed}: {shards} shards, {sizes:?}");
    }
}

/// The popular records fill whole slabs, and outlast the horizon between two reads.
#[test]
fn records_that_were_stored_together_and_are_read_survive_a_flood() {
    for size in [1000, 3000] {
        let (mut app, popular) = (Application::new(2), MEMORY / 3 / size);
        (0..popular).for_each(|key| app.set(key, size));
        for round in 0..10 {
            let hits = (0..3 * popular).filter(|key| app.get(key % popular)).count() as u64;
            assert_eq!(hits, 3 * popular, "{size} bytes, round {round}");
            app.flood(MEMORY / 2, size);
        }
    }
}

#[test]
fn a_shard_with_only_recent_records_takes_memory_from_the_others() {
    let mut app = Application::new(8);
    app.flood(2 * MEMORY, 1000);
    let is_in_first = |key: &u64| KeyHash::of(&key.to_le_bytes()).shard(8).0 == 0;
    let keys: Vec<u64> = (0..).filter(is_in_first).take(MEMORY as usize / 4 / 20_000).collect();
    keys.iter().for_each(|key| app.set(*key, 20_000));
    assert!(keys.iter().all(|key| app.get(*key)));
    assert_eq!(app.early, 0);
}

#[test]
fn an_overwrite_keeps_the_credit() {
    let mut app = Application::new(1);
    app.flood(2 * MEMORY, 1000);
    for key in 0..100 {
        app.set(key, 4000);
        (0..5).for_each(|_| _ = app.get(key));
        app.set(key, 4000);
    }
    app.flood(2 * MEMORY, 1000);
    assert!((0..100).all(|key| app.get(key)));
}

#[test]
fn if_all_records_are_recent_the_least_recently_used_go_first() {
    for size in [500, 5000] {
        let (mut app, keys) = (Application::new(2), MEMORY * 9 / 10 / (size + 50));
        (0..keys).for_each(|key| app.set(key, size));
        (0..5 * keys).for_each(|key| _ = app.get(key % keys));
        for _ in 0..10 {
            app.flood(MEMORY / 40, size);
            assert!((0..keys).step_by(2).all(|key| app.get(key)), "{size} bytes");
        }
        assert!(app.early > keys / 10, "{}", app.early);
    }
}

#[test]
fn idle_times_of_weeks_are_reported() {
    let mut app = Application::new(1);
    app.set(0, 10);
    let (node, key) = (&mut app.node, [0; 8]);
    for hours in 1..1000 {
        node.now = node.now.plus(3600);
        node.maintain();
        let Lookup::Hit(record) = node.reader.get(KeyHash::of(&key), &key, node.now) else {
            panic!("it never expires")
        };
        let error = record.idle_seconds(node.now.seconds) - hours * 3600;
        assert!(error <= if hours <= 18 { 0 } else { 1023 }, "{error} s after {hours} h");
    }
}
