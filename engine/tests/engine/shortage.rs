//! Tests of memory shortage: a write that fits into the node succeeds as long as anything can be
//! evicted, in any shard.
//!
//! The shards take turns in one thread, as workers do: a write that finds no memory is applied
//! again in the shard's next turn, and a shard without work sleeps unless another one needs it.
//! Slow clients hold large values meanwhile.

use std::collections::VecDeque;

use ringcache_engine::{
    Engine, EngineOptions, Expiry, KeyHash, Lookup, Now, Op, PinnedValue, Reader, Shard, Status,
    Store, Write, limits::OVERDRAFT_BYTES,
};

use crate::harness::Random;

const START: u64 = 1_800_000_000_000;
/// Maximum number of turns that a write may wait for memory.
const TURNS_MAX: u32 = 2000;

/// A worker without connections: a shard, its reader, and writes that wait for it.
struct Worker {
    shard: Shard,
    reader: Reader,
    writes: VecDeque<(u64, usize)>,
    /// Turns that the first write has waited.
    waited: u32,
    /// The most turns that any write has waited.
    longest_wait: u32,
    /// The last result of [`Shard::maintain`].
    has_background_work: bool,
    /// Values that are pinned while slow clients receive them.
    pinned: VecDeque<PinnedValue>,
}

struct Node {
    engine: Engine,
    workers: Vec<Worker>,
    value: Vec<u8>,
    now: Now,
    /// The highest memory limit so far.
    limit_max: u64,
}

impl Node {
    fn open(memory_mib: u64, shards: u16, item_bytes_max: u32) -> Self {
        let options = EngineOptions {
            memory_bytes: memory_mib << 20,
            shards,
            item_bytes_max,
            ..EngineOptions::default()
        };
        let (engine, shards) = Engine::open(&options, shards).expect("memory");
        let worker = |shard| Worker {
            shard,
            reader: engine.reader(),
            writes: VecDeque::new(),
            waited: 0,
            longest_wait: 0,
            has_background_work: false,
            pinned: VecDeque::new(),
        };
        let workers = shards.into_iter().map(worker).collect();
        let (value, now) = (vec![7; item_bytes_max as usize], Now::from_unix_millis(START));
        Self { engine, workers, value, now, limit_max: memory_mib << 20 }
    }

    /// Queues a write for its shard.
    fn write(&mut self, key: u64, value_bytes: usize) {
        let shard = KeyHash::of(&key.to_le_bytes()).shard(self.workers.len() as u16);
        self.workers[usize::from(shard.0)].writes.push_back((key, value_bytes));
    }

    /// One turn of each worker that is awake.
    fn turn(&mut self) {
        self.now = Now::from_unix_millis(self.now.unix_millis + 1);
        for number in 0..self.workers.len() {
            let is_needed = self.workers.iter().any(|worker| worker.shard.is_memory_short());
            let worker = &mut self.workers[number];
            if worker.writes.is_empty() && !worker.has_background_work && !is_needed {
                drop(worker.reader.sleep());
                continue;
            }
            worker.run(&self.value, self.now);
            let most = self.limit_max + OVERDRAFT_BYTES;
            assert!(self.engine.memory_used() <= most, "{} are in use", self.engine.memory_used());
        }
    }

    fn finish(&mut self) {
        while self.workers.iter().any(|worker| !worker.writes.is_empty()) {
            self.turn();
        }
        for _ in 0..TURNS_MAX {
            self.turn();
        }
        assert!(
            self.engine.memory_used() <= self.engine.memory_limit(),
            "the node has evicted down to its limit"
        );
    }

    fn evictions(&self) -> u64 {
        self.workers.iter().map(|worker| self.engine.stats(worker.shard.id()).evictions).sum()
    }
}

impl Worker {
    fn run(&mut self, value: &[u8], now: Now) {
        while let Some(&(key, value_bytes)) = self.writes.front() {
            let key = key.to_le_bytes();
            let op = Op::Store(Store::set(&value[..value_bytes], 0, Expiry::NEVER));
            let status =
                self.shard.apply(&Write { hash: KeyHash::of(&key), key: &key, op }, now).status;
            if status == Status::TryAgain {
                self.waited += 1;
                self.longest_wait = self.longest_wait.max(self.waited);
                assert!(
                    self.waited < TURNS_MAX,
                    "a write of {value_bytes} bytes is never executed"
                );
                break;
            }
            assert_eq!(status, Status::Stored, "{value_bytes} bytes");
            self.waited = 0;
            self.writes.pop_front();
        }
        self.has_background_work = self.shard.maintain(now);
        self.reader.end_turn();
    }

    /// Pins a value for a client that receives it slowly.
    fn send(&mut self, key: u64, now: Now) {
        let key = key.to_le_bytes();
        if let Lookup::Hit(record) = self.reader.get(KeyHash::of(&key), &key, now) {
            self.pinned.extend(record.pin());
        }
    }
}

#[test]
fn a_shard_without_records_gets_its_share_from_a_full_one() {
    for item_mib in [1, 8] {
        let mut node = Node::open(64, 2, item_mib << 20);
        let is_of =
            |shard: u16| move |key: &u64| KeyHash::of(&key.to_le_bytes()).shard(2).0 == shard;
        (0..).filter(is_of(0)).take(10_000).for_each(|key| node.write(key, 8000));
        node.finish();
        let evictions = node.evictions();
        (0..)
            .filter(is_of(1))
            .take(8)
            .for_each(|key| node.write(key, (item_mib << 20) as usize - 1000));
        node.finish();
        assert!(node.evictions() > evictions);
        let items = node.engine.stats(node.workers[1].shard.id()).items;
        assert!(
            items >= u64::from(8 / item_mib).clamp(3, 8),
            "only {items} values of {item_mib} MiB are left"
        );
    }
}

/// Mixes small and large values on 1 to 8 shards, while slow clients keep values pinned.
#[test]
fn no_write_fails_while_anything_can_be_evicted() {
    for (case, (memory_mib, shards, item_mib)) in
        [(64, 1, 1), (64, 2, 1), (64, 4, 1), (64, 8, 8), (256, 4, 8), (64, 2, 24)]
            .into_iter()
            .enumerate()
    {
        let mut node = Node::open(memory_mib, shards, item_mib << 20);
        let mut random = Random(case as u64);
        let mut left = memory_mib << 22;
        while left > 0 {
            for _ in 0..1 + random.below(50) {
                let (large, small) = ((u64::from(item_mib) << 20) - 1000, 1 + random.below(3000));
                let bytes = if random.below(4) == 0 {
                    130_000 + random.below(large - 130_000)
                } else {
                    small
                };
                let key = random.below(100_000);
                node.write(key, bytes as usize);
                left = left.saturating_sub(bytes);
                let (worker, now) = (random.below(u64::from(shards)) as usize, node.now);
                node.workers[worker].send(random.below(100_000), now);
                if node.workers[worker].pinned.len() > 40 {
                    node.workers[worker].pinned.pop_front();
                }
            }
            node.turn();
        }
        node.finish();
    }
}

/// A node whose shards are all full of 100-byte values.
fn full_of_small_records(memory_mib: u64, shards: u16, item_mib: u32) -> Node {
    let mut node = Node::open(memory_mib, shards, item_mib << 20);
    for key in 0..memory_mib * 8_000 {
        node.write(key, 100);
        if key % 200 == 0 {
            node.turn();
        }
    }
    node.finish();
    assert!(node.evictions() > 0);
    node
}

/// Goal: shards evict down to a much lower limit while writes continue.
#[test]
fn a_lower_limit_delays_no_write() {
    for (shards, value_bytes) in [(1, 100), (2, 20_000), (4, 500_000)] {
        let mut node = full_of_small_records(96, shards, 1);
        assert!(node.engine.set_memory_limit(16 << 20));
        let mut turns = 0;
        while node.engine.memory_used() > 16 << 20 {
            turns += 1;
            node.write(1_000_000_000 + turns, value_bytes);
            node.turn();
            assert!(turns < 5_000, "{} bytes are still in use", node.engine.memory_used());
        }
        let longest = node.workers.iter().map(|worker| worker.longest_wait).max();
        assert!(
            longest <= Some(10),
            "{shards} shards: {value_bytes} bytes waited for {longest:?} turns"
        );
        node.finish();
    }
}

/// Goal: the other clients of a worker do not wait while memory is evicted for a large value.
/// Method: counts the evictions of each turn.
#[test]
fn a_turn_evicts_a_bounded_number_of_records() {
    let mut node = full_of_small_records(64, 1, 8);
    let (mut before, mut most) = (node.evictions(), 0);
    for key in 0..20 {
        node.write(1_000_000_000 + key, 8_000_000);
        while !node.workers[0].writes.is_empty() {
            node.turn();
            let evictions = node.evictions();
            most = most.max(evictions - before);
            before = evictions;
        }
    }
    assert!((1_000..6_000).contains(&most), "{most} records in one turn");
}

/// Goal: the index of many small records does not use up a much lower limit.
#[test]
fn the_index_shrinks_with_the_limit() {
    let mut node = Node::open(64, 2, 1 << 20);
    for key in 0..1_500_000 {
        node.write(key, 1);
        if key % 200 == 0 {
            node.turn();
        }
    }
    let index_bytes = |node: &Node| -> u64 {
        node.workers.iter().map(|worker| node.engine.stats(worker.shard.id()).index_bytes).sum()
    };
    assert!(index_bytes(&node) > 8 << 20, "{}", index_bytes(&node));
    assert!(node.engine.set_memory_limit(8 << 20));
    for key in 0..20_000 {
        node.write(2_000_000 + key, 100);
        node.turn();
    }
    node.finish();
    assert!(index_bytes(&node) < 4 << 20, "{}", index_bytes(&node));
    let is_present = |key: &u64| {
        let key = key.to_le_bytes();
        matches!(node.workers[0].reader.get(KeyHash::of(&key), &key, node.now), Lookup::Hit(_))
    };
    assert!((2_019_000..2_020_000).all(|key| is_present(&key)), "the latest records stay");
}

/// Goal: an index that shrinks has room for the records that are written meanwhile. Method: a flush
/// leaves a large index without keys, and a limit slightly below its size lets it shrink.
#[test]
fn a_shrinking_index_evicts_no_new_record() {
    let mut node = Node::open(32, 1, 1 << 20);
    for key in 0..600_000 {
        node.write(key, 1);
        if key % 200 == 0 {
            node.turn();
        }
    }
    let flush = Write { hash: KeyHash(0), key: b"", op: Op::Flush { at: None } };
    node.workers[0].shard.apply(&flush, node.now);
    // Writes that were waiting are newer than the flush.
    while node.engine.stats(node.workers[0].shard.id()).items > 1_000 {
        node.now = Now::from_unix_millis(node.now.unix_millis + 1);
        node.workers[0].run(&node.value, node.now);
    }
    let used = node.engine.memory_used();
    assert!(node.engine.set_memory_limit(used - (256 << 10)));
    (0..80).for_each(|_| node.turn());
    let keys = 1_000_000..1_020_000;
    for key in keys.clone() {
        node.write(key, 1);
        if key % 200 == 0 {
            node.turn();
        }
    }
    node.finish();
    let is_present = |key: &u64| {
        let key = key.to_le_bytes();
        matches!(node.workers[0].reader.get(KeyHash::of(&key), &key, node.now), Lookup::Hit(_))
    };
    assert_eq!(keys.filter(is_present).count(), 20_000);
    assert!(node.engine.memory_used() < used / 2, "the index has shrunk");
}

/// Goal: a large value finds memory while clients replace small records by longer ones as fast as
/// the shard evicts.
#[test]
fn smaller_values_do_not_take_the_memory_of_a_large_one() {
    let mut node = full_of_small_records(128, 1, 1);
    let mut keys = 1_000_000_000..;
    let mut turn = |node: &mut Node| {
        while node.workers[0].writes.len() < 300 {
            node.write(keys.next().expect("the range is unbounded"), 10_000);
        }
        node.turn();
    };
    (0..40).for_each(|_| turn(&mut node));
    for number in 0..5u8 {
        let (key, value) = ([number], &node.value[..1_000_000].to_vec());
        let write = Write {
            hash: KeyHash::of(&key),
            key: &key,
            op: Op::Store(Store::set(value, 0, Expiry::NEVER)),
        };
        let mut turns = 0;
        while node.workers[0].shard.apply(&write, node.now).status == Status::TryAgain {
            turn(&mut node);
            turns += 1;
        }
        println!("value {number} has waited for {turns} turns");
        assert!(turns < 50, "value {number} has waited for {turns} turns");
    }
}
