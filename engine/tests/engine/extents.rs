//! Tests of the memory of values from 1.5 KB: it is reused without page faults, and no order of
//! sizes wastes it.

use ringcache_engine::checksum::crc32c;
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{
    Delete, EngineOptions, Expiry, KeyHash, LogCursor, LogStep, Lookup, Op, Receive, ShardStats,
    Status, Store, Version, Write,
};

use crate::harness::{Node, Random};

static BYTES: std::sync::LazyLock<Vec<u8>> =
    std::sync::LazyLock::new(|| (0..(1 << 20) + 256_u32).map(|at| (at * 7 / 5) as u8).collect());

fn open(megabytes: u64, shards: u16) -> Node {
    Node::open(&EngineOptions { memory_bytes: megabytes << 20, shards, ..EngineOptions::default() })
}

fn name(number: u64) -> Vec<u8> {
    format!("key:{number}").into_bytes()
}

fn value(number: u64, bytes: u64) -> &'static [u8] {
    &BYTES[number as usize % 256..][..bytes as usize]
}

/// Stores a value in a turn of its own, or in as many as it takes. It must not be refused.
fn set(node: &mut Node, number: u64, bytes: u64) {
    let store = Store::set(value(number, bytes), 0, Expiry::NEVER);
    let attempt = |_| {
        let status = node.apply(&name(number), Op::Store(store)).status;
        node.maintain();
        (status != Status::TryAgain).then_some(status)
    };
    assert_eq!((0..100).find_map(attempt), Some(Status::Stored), "{number}: {bytes} bytes");
}

fn delete(node: &mut Node, number: u64) {
    node.apply(&name(number), Op::Delete(Delete::default()));
}

fn total(node: &Node, count: impl Fn(ShardStats) -> u64) -> u64 {
    node.shards.iter().map(|shard| count(node.engine.stats(shard.id()))).sum()
}

/// Checks that at least 90 % of the memory holds live records, and that these keys are unharmed.
#[track_caller]
fn assert_well_used(node: &Node, keys: std::ops::Range<u64>) {
    let (live, limit) = (total(node, |stats| stats.bytes), node.engine.memory_limit());
    assert!(live * 100 >= limit * 90, "{:.1} % are live", live as f64 * 100.0 / limit as f64);
    assert!(node.engine.memory_used() <= limit + (4 << 20));
    for number in keys {
        let found = node.get(&name(number)).map(|record| record.value);
        assert!(found.is_none_or(|it| it == value(number, it.len() as u64)), "key {number}");
    }
}

/// Page faults of this thread.
fn page_faults() -> u64 {
    let stat = std::fs::read_to_string("/proc/thread-self/stat").expect("Linux");
    let fields = stat.rsplit(") ").next().expect("the name is in brackets");
    fields.split(' ').nth(7).and_then(|count| count.parse().ok()).expect("a number")
}

#[test]
fn a_full_cache_has_no_page_faults() {
    for (least, most) in [(2_000, 2_001), (16_384, 16_385), (5_000, 60_000), (200_000, 200_001)] {
        let (mut node, mut random) = (open(64, 1), Random(least));
        let sets = 4 * (64 << 20) / least.midpoint(most);
        let mut run = |node: &mut Node| {
            for _ in 0..sets {
                set(node, random.below(sets), least + random.below(most - least));
            }
        };
        run(&mut node);
        let before = page_faults();
        run(&mut node);
        let faults = page_faults() - before;
        assert!(faults * 100 < sets, "{faults} faults in {sets} sets from {least} bytes");
        assert_well_used(&node, 0..sets);
    }
}

#[test]
fn overwrites_reuse_their_memory() {
    let (mut node, mut random) = (open(256, 1), Random(1));
    for _ in 0..50_000 {
        set(&mut node, random.below(5_000), 2_000 + random.below(14_000));
    }
    let (used, live) = (node.engine.memory_used(), total(&node, |stats| stats.bytes));
    assert!(used * 100 < live * 115, "{used} bytes for {live}");
    assert_eq!(total(&node, |stats| stats.records_moved), 0);
}

/// Method: a tenth of the keys is read all the time, so that records of each size stay scattered.
#[test]
fn memory_follows_shifting_sizes() {
    for shards in [1, 4] {
        let (mut node, mut random, mut first) = (open(64, shards), Random(2), 0);
        for bytes in [2_048, 200_000, 2_048, 16_384, 3_000, 50_000] {
            let keys = 3 * (64 << 20) / bytes;
            for _ in 0..keys {
                node.access(&name(first + random.below(keys / 10) * 10));
                set(&mut node, first + random.below(keys), bytes);
            }
            assert_well_used(&node, first..first + keys);
            first += keys;
        }
    }
}

/// Method: no time passes, so only the writes show that the largest values have ended.
#[test]
fn no_holes_are_kept_for_sizes_of_the_past() {
    for (shards, largest) in [(8, 1_000_000), (8, 500_000), (4, 1_000_000)] {
        let (mut node, mut next) = (open(64, shards), 0..);
        for sizes in [&[largest][..], &[500], &[1_600, 1_600, 70_000]] {
            let rounds = 2 * (64 << 20) / sizes.iter().sum::<u64>();
            let all = (0..rounds).flat_map(|_| sizes).zip(&mut next);
            all.for_each(|(bytes, number)| set(&mut node, number, *bytes));
        }
        assert_well_used(&node, 0..next.start);
    }
}

/// Method: deletes every other record, and then writes values that just don't fit into the holes.
#[test]
fn holes_are_joined_before_anything_is_evicted() {
    for evictions in [true, false] {
        let options = EngineOptions { memory_bytes: 32 << 20, evictions, ..Default::default() };
        let (mut node, mut next) = (Node::open(&options), 0);
        for bytes in [1_600, 3_400, 7_000, 14_500, 30_000, 61_000] {
            let first = next;
            while total(&node, |stats| stats.bytes) < (32 << 20) * 80 / 100 {
                set(&mut node, next, bytes);
                next += 1;
            }
            (first..next).step_by(2).for_each(|number| delete(&mut node, number));
        }
        assert_eq!(node.evictions(), 0);
        if evictions {
            (next..next + 1_000).for_each(|number| set(&mut node, number, 61_000));
            assert_well_used(&node, 0..next + 1_000);
        }
    }
}

#[test]
fn values_that_are_being_sent_stay_intact() {
    let (mut node, mut random, mut pinned) = (open(64, 2), Random(3), Vec::new());
    for number in 0..6_000 {
        set(&mut node, number, 17_000 + random.below(100_000));
        let key = name(number);
        if let (0, Lookup::Hit(record)) =
            (number % 30, node.reader.get(KeyHash::of(&key), &key, node.now))
        {
            pinned.extend(record.pin().map(|value| (number, value)));
            delete(&mut node, number - number % 60);
        }
    }
    assert!(pinned.len() > 150);
    for (number, sent) in pinned.drain(..) {
        assert!(sent.bytes() == value(number, sent.bytes().len() as u64), "key {number}");
    }
    (6_000..8_000).for_each(|number| set(&mut node, number, 17_000 + random.below(100_000)));
    assert_well_used(&node, 0..8_000);
}

/// The small queue of each shard is shorter than the value.
#[test]
fn a_large_value_is_not_evicted_at_once() {
    let mut node = open(64, 4);
    for number in 0..150_000 {
        set(&mut node, number, 400);
        (0..3).for_each(|_| node.access(&name(number)));
    }
    for number in 200_000..200_040 {
        set(&mut node, number, 1_000_000);
        (0..50).for_each(|other| set(&mut node, number * 50 + other, 400));
        (0..100).for_each(|_| node.maintain());
        assert!(node.get(&name(number)).is_some(), "key {number}");
    }
}

#[test]
fn expired_extents_are_reclaimed_unasked() {
    let mut node = open(64, 1);
    for number in 0..10_000 {
        let expiry = Expiry::at(node.now.plus(if number % 100 == 0 { 600 } else { 2 }).seconds);
        node.apply(&name(number), Op::Store(Store::set(value(number, 4_000), 0, expiry)));
    }
    node.apply(&name(1), Op::Touch { expiry: Expiry::NEVER, fetches: false });
    node.apply(
        &name(100),
        Op::Touch { expiry: Expiry::at(node.now.plus(1).seconds), fetches: false },
    );
    node.now = node.now.plus(3);
    (0..1_000).for_each(|_| node.maintain());
    assert_eq!(total(&node, |stats| stats.items), 100);
    assert!(node.get(&name(1)).is_some() && node.engine.memory_used() < 2 << 20);
}

/// Method: a full copy pauses in the middle while most records are deleted. That moves the others,
/// and gives them other ids.
#[test]
fn a_cursor_finds_records_that_have_moved() {
    let options = EngineOptions { memory_bytes: 64 << 20, log_changes: true, ..Default::default() };
    let (mut primary, mut replica) = (Node::open(&options), Node::open(&options));
    let mut cursor = LogCursor::new(Version::ZERO);
    let mut copy = |primary: &mut Node, replica: &mut Node| {
        let mut out = Vec::new();
        let step = cursor.read(&mut primary.shards[0], primary.now, 10_000, &mut out);
        replica.install(&out, None);
        matches!(step, LogStep::CaughtUp(_))
    };
    (0..5_000).for_each(|number| set(&mut primary, number, 2_000));
    assert!(!copy(&mut primary, &mut replica));
    (5_000..10_000).for_each(|number| set(&mut primary, number, 2_000));
    for round in 1..10 {
        (0..50).for_each(|_| _ = copy(&mut primary, &mut replica));
        (round..10_000).step_by(10).for_each(|number| delete(&mut primary, number));
        (0..200).for_each(|_| primary.maintain());
    }
    assert!(total(&primary, |stats| stats.records_moved) > 500);
    while !copy(&mut primary, &mut replica) {}
    assert!((0..10_000).all(|number| replica.get(&name(number)) == primary.get(&name(number))));
}

/// Method: a second cursor copies the same records. Then all keys are overwritten until their
/// memory would have been reused.
#[test]
fn a_batch_keeps_its_values_in_place_until_it_is_dropped() {
    let options = EngineOptions { memory_bytes: 64 << 20, ..EngineOptions::default() };
    let (mut node, mut random) = (Node::open(&options), Random(5));
    for number in 0..500 {
        let value = value(number, 1 + random.below(16_000));
        let store = Store::set(value, (number % 2) as u32, Expiry::NEVER);
        assert_eq!(node.apply(&name(number), Op::Store(store)).status, Status::Stored);
    }
    let (mut copied, mut batch) = (Vec::new(), SendBuffer::default());
    batch.push(b"earlier");
    let (shard, now) = (&mut node.shards[0], node.now);
    LogCursor::new(Version::ZERO).read(shard, now, 64 << 20, &mut copied);
    LogCursor::new(Version::ZERO).read_in_place(shard, now, 64 << 20, &mut batch);
    let pinned = batch.pinned_bytes() as u64;
    assert!(pinned > 3 << 20 && batch.bytes.len() < 1 << 20, "{pinned} bytes are pinned");
    assert_eq!(batch.measure_after(7), (copied.len(), crc32c(&copied)));

    (0..2_000).for_each(|round| set(&mut node, round % 500, 1 + random.below(16_000)));
    assert!(batch.pieces().collect::<Vec<_>>().concat()[7..] == copied);
    (0..500).for_each(|number| delete(&mut node, number));
    (0..1_000).for_each(|_| node.maintain());
    assert!(node.engine.memory_used() > pinned);
    drop(batch);
    (0..1_000).for_each(|_| node.maintain());
    assert!(node.engine.memory_used() < pinned / 2, "{} bytes", node.engine.memory_used());
}

/// Workers receive into the heap of a shard whose owner evicts, joins holes and releases pages.
#[test]
fn other_threads_receive_into_a_busy_heap() {
    let mut node = open(16, 3);
    let [mut owner, others @ ..] =
        <[_; 3]>::try_from(std::mem::take(&mut node.shards)).ok().unwrap();
    let (now, (sender, received)) = (node.now, std::sync::mpsc::sync_channel(4));
    let numbers = || (0..).filter(|number| KeyHash::of(&name(*number)).shard(3).0 == 0);
    std::thread::scope(|scope| {
        for (seed, mut worker) in (0..).zip(others) {
            let (sender, mut random) = (sender.clone(), Random(seed));
            scope.spawn(move || {
                for number in numbers().skip(seed as usize).step_by(2).take(3_000) {
                    let (key, store) = (name(number), Store::set(&[], 0, Expiry::NEVER));
                    let write = Write { hash: KeyHash::of(&key), key: &key, op: Op::Store(store) };
                    let bytes = 17_000 + random.below(80_000);
                    if let Receive::Into(mut record) =
                        worker.receive(&write, &store, bytes as usize, now)
                    {
                        record.fill(value(number, bytes));
                        _ = random.one_in(8) || sender.send((number, record)).is_ok();
                    }
                }
            });
        }
        drop(sender);
        for (number, record) in received {
            let key = name(number);
            let store =
                Store { incoming: Some(&record), ..Store::set(record.value(), 0, Expiry::NEVER) };
            let write = Write { hash: KeyHash::of(&key), key: &key, op: Op::Store(store) };
            assert_eq!(owner.apply(&write, now).status, Status::Stored);
            owner.maintain(now);
            node.reader.end_turn();
        }
    });
    let found = numbers().take(6_000).filter_map(|number| Some((number, node.get(&name(number))?)));
    let intact =
        found.map(|(number, it)| assert!(it.value == value(number, it.value.len() as u64)));
    assert!(intact.count() > 200);
}

/// Goal: a write does not go on evicting because the log holds what it has evicted.
#[test]
fn a_trimmed_log_takes_little_memory_at_any_time() {
    let options = EngineOptions { memory_bytes: 64 << 20, shards: 1, ..EngineOptions::default() };
    let mut node = Node::open(&EngineOptions { log_changes: true, ..options });
    for number in 0..2_000 {
        node.shards[0].set_followed(Some(Version::ZERO));
        node.shards[0].trim_log(Version(u64::MAX));
        set(&mut node, number, 100_000);
        let percent = total(&node, |stats| stats.bytes) * 100 / (64 << 20);
        assert!(number < 1_000 || percent >= 95, "{percent} % are live after {number} sets");
    }
}
