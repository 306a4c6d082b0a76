//! A full cache keeps what was recently stored, or read again.

use std::collections::{HashMap, HashSet};

use ringcache_engine::{Delete, EngineOptions, Expiry, KeyHash, Lookup, Op, Status, Store};

use crate::harness::{Node, Random, seeds};

pub const MEMORY: u64 = 8 << 20;
/// The header and the key of a record.
const OVERHEAD: u64 = 28 + 8;
static VALUE: [u8; 1 << 20] = [7; 1 << 20];

/// An application that knows when it has last stored each key or read it again, in written bytes.
pub struct Application {
    pub node: Node,
    pub written: u64,
    pub used: HashMap<u64, u64>,
    pub unread: HashSet<u64>,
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
        Self { node, written: 0, used: HashMap::new(), unread: HashSet::new(), early: 0 }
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
        self.unread.insert(key);
        self.used.insert(key, self.written);
    }

    pub fn get(&mut self, key: u64) -> bool {
        let (bytes, now) = (key.to_le_bytes(), self.node.now);
        let Lookup::Hit(record) = self.node.reader.get(KeyHash::of(&bytes), &bytes, now) else {
            return false;
        };
        record.mark_access(now.seconds);
        if !self.unread.remove(&key) {
            self.used.insert(key, self.written);
        }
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
fn an_overwrite_counts_as_a_new_record() {
    let mut app = Application::new(1);
    for key in 0..100 {
        app.set(key, 1000);
        (0..5).for_each(|_| _ = app.get(key));
    }
    for _ in 0..4 {
        (0..100).for_each(|key| app.set(key, 1000));
        app.flood(MEMORY * 3 / 4, 1000);
        assert!((0..100).all(|key| app.get(key)));
    }
    app.flood(MEMORY / 2, 1000);
    assert!((0..100).all(|key| !app.get(key)));
}

/// The popular records are read only every 1.5 turnovers, so a faster clock would lose them too.
#[test]
fn a_neighbour_that_holds_no_memory_makes_nothing_older() {
    for neighbour in ["deletes", "overwrites", "expires"] {
        let mut app = Application::new(2);
        for key in 0..1000 {
            app.set(key, 1000);
            (0..2).for_each(|_| _ = app.get(key));
        }
        for step in 1000..1150 {
            app.set(step, 1000);
            assert!(app.get(step - 60), "{neighbour}: step {step}");
            app.flood(MEMORY / 100, 1000);
            for job in 0..50_u8 {
                let expiry = Expiry::at(
                    app.node.now.plus(if neighbour == "expires" { 1 } else { 999 }).seconds,
                );
                let key = [job % if neighbour == "expires" { 50 } else { 2 }];
                app.node.apply(&key, Op::Store(Store::set(&VALUE[..10_000], 0, expiry)));
                if neighbour == "deletes" {
                    app.node.apply(&key, Op::Delete(Delete::default()));
                }
                app.node.maintain();
            }
            app.node.now = app.node.now.plus(2);
        }
        assert!((0..1000).all(|key| app.get(key)), "{neighbour}");
    }
}

#[test]
fn a_load_of_half_the_memory_displaces_records_that_were_popular() {
    for (row, size) in [(1000, 1000), (400, 1000), (5000, 1000), (1000, 20_000)] {
        let mut app = Application::new(2);
        for key in 0..MEMORY / row {
            app.set(key, row);
            (0..5).for_each(|_| _ = app.get(key));
        }
        let loaded = 1 << 32..(1 << 32) + MEMORY * 48 / 100 / (size + 50);
        loaded.clone().for_each(|key| app.set(key, size));
        assert_eq!(loaded.filter(|key| !app.get(*key)).count(), 0, "{row} and {size} bytes");
    }
}

#[test]
fn records_that_were_all_read_at_once_keep_only_their_third() {
    for (shards, size) in [(1, 1000), (2, 4000), (1, 50_000)] {
        let (mut app, batch) = (Application::new(shards), MEMORY * 2 / 5 / (size + 100));
        for round in 0..8 {
            let keys = round * batch..(round + 1) * batch;
            keys.clone().for_each(|key| app.set(key, size));
            let lost = keys.clone().filter(|key| !app.get(*key)).count();
            assert_eq!(lost, 0, "{size} bytes, round {round}");
            (0..keys.end).for_each(|key| _ = app.get(key));
        }
    }
}

#[test]
fn a_few_small_records_survive_a_flood_of_large_ones() {
    for size in [200, 2000] {
        let (mut app, sessions) = (Application::new(2), MEMORY * 6 / 100 / (size + OVERHEAD));
        (0..sessions).for_each(|key| app.set(key, size));
        app.flood(10 * MEMORY, 50_000);
        assert!((0..sessions).all(|key| app.get(key)), "{size} bytes");
    }
}

/// Some pages are evicted between their first two reads, and would be so after each store.
#[test]
fn the_miss_of_an_evicted_key_counts_as_its_first_read() {
    let (mut app, pages) = (Application::new(2), MEMORY / 2 / 10_000);
    for round in 0..12 {
        let missing = Vec::from_iter((0..pages).filter(|key| !app.get(*key)));
        assert!(round < 6 || missing.len() < 4, "{} in round {round}", missing.len());
        missing.into_iter().for_each(|key| app.set(key, 10_000));
        app.flood(MEMORY * 28 / 100, 5000);
    }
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

const HOUR: u32 = 3600;

/// Lets `seconds` pass without a request.
fn rest(app: &mut Application, seconds: u32) {
    for _ in 0..seconds.div_ceil(HOUR) {
        app.node.now = app.node.now.plus(seconds.min(HOUR));
        (0..100).for_each(|_| app.node.maintain());
    }
}

/// Reads take no room, so all these records have the same tick.
#[test]
fn after_a_rest_a_peak_evicts_the_records_that_nobody_has_read_for_longest() {
    for (shards, size, pause) in [(1, 1000, 5), (2, 200, HOUR), (2, 5000, 240 * HOUR)] {
        // With a stride of two, the records in use exceed the warm third.
        for stride in [8, 2] {
            let mut app = Application::new(shards);
            let keys = MEMORY * 80 / 100 / (size + 50);
            (0..keys).for_each(|key| app.set(key, size));
            (0..2 * keys).for_each(|key| assert!(app.get(key % keys)));
            rest(&mut app, pause);
            (0..keys).step_by(stride).for_each(|key| assert!(app.get(key)));
            rest(&mut app, 2);
            app.flood(MEMORY * 35 / 100, size);
            assert!(app.node.evictions() > keys / 8);
            let lost = (0..keys).step_by(stride).filter(|key| !app.get(*key)).count();
            assert_eq!(lost, 0, "{size} bytes, stride {stride}");
        }
    }
}

/// The new records replace deleted ones, so they have the tick of those that are in use.
#[test]
fn after_a_rest_records_in_use_outlive_old_ones_that_were_never_read() {
    let mut app = Application::new(2);
    let used = MEMORY * 55 / 100 / 1050;
    let count = MEMORY * 80 / 100 / 1050;
    (0..count).for_each(|key| app.set(key, 1000));
    for key in used..count {
        app.node.apply(&key.to_le_bytes(), Op::Delete(Delete::default()));
        app.set(key + count, 1000);
    }
    rest(&mut app, 48 * HOUR);
    (0..2 * used).for_each(|key| assert!(app.get(key % used)));
    rest(&mut app, 1);
    app.flood(MEMORY / 4, 1000);
    assert!(app.node.evictions() > count / 20);
    assert_eq!((0..used).filter(|key| !app.get(*key)).count(), 0);
}

/// The horizon of the first peak, at which all records were equal, is still valid at the second.
#[test]
fn a_horizon_from_before_a_rest_spares_the_records_that_were_read_since() {
    let mut app = Application::new(1);
    let mut keys = 0;
    while app.written < MEMORY * 88 / 100 {
        app.set(keys, 1000);
        keys += 1;
    }
    while app.node.evictions() == 0 {
        (0..2 * keys).for_each(|key| _ = app.get(key % keys));
        app.flood(MEMORY / 400, 1000);
    }
    rest(&mut app, 24 * HOUR);
    let in_use = Vec::from_iter((0..keys).step_by(2).filter(|key| app.get(*key)));
    rest(&mut app, 1);
    app.flood(MEMORY / 5, 1000);
    assert_eq!(in_use.into_iter().filter(|key| !app.get(*key)).count(), 0);
}
