//! Locks end only by a release or by their time, on the node that granted them and on every copy.

use std::fs::File;

use ringcache_engine::{
    Authority, BackupTimes, ClockGap, CopyMark, Cut, Delete, Engine, EngineOptions, Expiry,
    InstallMode, InstallOutcome, KeyHash, LogCursor, LogStep, MemoryFile, Now, Op, Outcome,
    Seconds, SlotCursor, SlotDigests, Status, Store, StoreMode, Version, Write, lock_expiry,
};

use crate::harness::{Node, Random, START, seeds};

const KEY: &[u8] = b"lock:job";

fn options() -> EngineOptions {
    EngineOptions { memory_bytes: 4 << 20, log_changes: true, ..EngineOptions::default() }
}

fn apply(node: &mut Node, key: &[u8], op: Op<'_>, token: u64) -> Outcome {
    let write = Write { hash: KeyHash::of(key), key, op };
    loop {
        let outcome = node.shards[0].apply_to_lock(&write, token, node.now);
        node.reader.end_turn();
        if outcome.status != Status::TryAgain {
            return outcome;
        }
        node.maintain();
    }
}

fn acquire(node: &mut Node, key: &[u8], seconds: u32, token: u64) -> Status {
    let store = Store::set(b"ann", 0, lock_expiry(seconds, node.now));
    apply(node, key, Op::Store(Store { mode: StoreMode::Add, ..store }), token).status
}

/// A store with the token `named`. A new owner would get the token 99.
fn cas(node: &mut Node, owner: &[u8], expiry: Expiry, named: u64) -> Outcome {
    apply(node, KEY, Op::Store(Store { compare: Some(named), ..Store::set(owner, 0, expiry) }), 99)
}

fn renew(node: &mut Node, seconds: u32, named: u64) -> Status {
    cas(node, b"ann", lock_expiry(seconds, node.now), named).status
}

fn release(node: &mut Node, named: Option<u64>) -> Status {
    apply(node, KEY, Op::Delete(Delete { compare: named, ..Delete::default() }), 0).status
}

fn token(node: &Node, key: &[u8]) -> Option<u64> {
    node.get(key).map(|lock| lock.cas)
}

fn advance(node: &mut Node, millis: u64) {
    node.now = Now::from_unix_millis(node.now.unix_millis + millis);
    node.maintain();
}

/// The records that are new to a cursor.
fn read(node: &mut Node, cursor: &mut LogCursor) -> Vec<u8> {
    let mut records = vec![];
    let mut step = || cursor.read(&mut node.shards[0], node.now, 1 << 20, &mut records);
    while !matches!(step(), LogStep::CaughtUp(_)) {}
    records
}

/// Stores `count` values of the locks' class of time to live. Returns how many were refused.
fn flood(node: &mut Node, name: &str, count: usize) -> usize {
    flood_with(node, name, count, &[7; 900])
}

fn flood_with(node: &mut Node, name: &str, count: usize, value: &[u8]) -> usize {
    let expiry = lock_expiry(30, node.now);
    let is_refused = |number: &usize| loop {
        let key = format!("{name}{number}");
        match node.apply(key.as_bytes(), Op::Store(Store::set(value, 0, expiry))).status {
            Status::TryAgain => node.maintain(),
            status => return status != Status::Stored,
        }
    };
    (0..count).filter(is_refused).count()
}

#[test]
fn only_the_present_token_renews_or_releases() {
    let node = &mut Node::open(&options());
    assert_eq!((renew(node, 5, 1), release(node, Some(1))), (Status::NotFound, Status::NotFound));
    assert_eq!(acquire(node, KEY, 5, 1), Status::Stored);
    assert_eq!(acquire(node, KEY, 5, 2), Status::NotStored);
    assert_eq!((renew(node, 5, 1), token(node, KEY)), (Status::Stored, Some(1)));
    assert_eq!(release(node, Some(1)), Status::Deleted);
    assert_eq!(acquire(node, KEY, 5, 2), Status::Stored);
    assert_eq!((renew(node, 5, 1), release(node, Some(1))), (Status::Exists, Status::Exists));
    assert_eq!(cas(node, b"ann", Expiry::PAST, 1).status, Status::Exists);
    let discard = Op::Delete(Delete { is_discard: true, ..Delete::default() });
    let touch = Op::Touch { expiry: Expiry::PAST, fetches: true };
    for op in [discard, touch, Op::Store(Store::set(b"bob", 0, lock_expiry(5, node.now)))] {
        assert_eq!(apply(node, KEY, op, 3).status, Status::NotStored, "{op:?}");
    }
    assert_eq!(token(node, KEY), Some(2));
    assert_eq!(cas(node, b"bob", lock_expiry(5, node.now), 2).cas, 99, "another owner");
    assert_eq!((cas(node, b"", Expiry::PAST, 99).status, token(node, KEY)), (Status::Stored, None));
    assert_eq!(node.engine.lock_usage().count, 0);
}

#[test]
fn a_late_renewal_shortens_nothing_but_is_logged() {
    let node = &mut Node::open(&options());
    acquire(node, KEY, 20, 1);
    let before = node.shards[0].latest();
    assert_eq!(renew(node, 1, 1), Status::Stored);
    assert!(node.shards[0].latest() > before, "its reply must wait for the replicas");
    advance(node, 20_000);
    assert_eq!(token(node, KEY), Some(1));
}

#[test]
fn a_value_is_no_lock_and_a_touched_lock_is_a_value() {
    let node = &mut Node::open(&options());
    let version = node.apply(KEY, Op::Store(Store::set(b"ann", 0, Expiry::NEVER))).cas;
    assert_eq!(renew(node, 5, version), Status::NotFound);
    assert_eq!(acquire(node, KEY, 5, 1), Status::Stored);
    node.apply(KEY, Op::Touch { expiry: Expiry::NEVER, fetches: true });
    assert_eq!(node.engine.lock_usage().count, 0);
    node.flush(None);
    assert_eq!(token(node, KEY), None);
}

/// Goal: whatever the clocks show, the original and three copies in a row last for the whole time
/// to live, and each copy at most two seconds longer than its source.
#[test]
fn no_rounding_and_no_clock_gap_ends_a_lock_early() {
    for seed in seeds(200) {
        let mut random = Random(seed);
        let mut nodes = [(); 4].map(|()| Node::open(&options()));
        for node in &mut nodes {
            let gap = [1_900, 4_000, 7_200_000][random.index(3)];
            node.now = Now::from_unix_millis(START + random.below(gap));
        }
        let (seconds, mut passed) = (2 + random.below(5), 0);
        acquire(&mut nodes[0], KEY, seconds as u32, 1);
        for at in 1..nodes.len() {
            let millis = random.below(600);
            nodes.iter_mut().for_each(|node| advance(node, millis));
            passed += millis;
            let records = read(&mut nodes[at - 1], &mut LogCursor::new(Version::ZERO));
            // The thread that installs the record may have read the clock long ago.
            let (now, stale) = (nodes[at].now, nodes[at].now.minus(random.below(3) as u32));
            let mode = InstallMode::of_link(None, ClockGap::default()).received_at(now);
            nodes[at].shards[0].install_in_mode(&records, mode, stale).expect("it is intact");
        }
        nodes.iter_mut().for_each(|node| advance(node, seconds * 1000 - passed));
        for (at, node) in (0..).zip(&mut nodes) {
            assert_eq!(token(node, KEY), Some(1), "seed {seed}, copy {at}");
            advance(node, 1000 + at * 2000);
            assert_eq!(token(node, KEY), None, "seed {seed}, copy {at}");
        }
    }
}

#[test]
fn eviction_and_a_lower_limit_keep_every_lock() {
    assert_locks_stay_among(&[7; 900], 1);
    // Among larger records, locks would also stay because of their size.
    assert_locks_stay_among(b"", 20);
}

/// `scale` multiplies the number of records with this value.
fn assert_locks_stay_among(value: &[u8], scale: usize) {
    let node = &mut Node::open(&EngineOptions { memory_bytes: 8 << 20, ..options() });
    let keys: Vec<String> = (0..1000).map(|number| format!("lock:{number}")).collect();
    // Every slab gets a lock.
    for (number, key) in (1..).zip(&keys) {
        assert_eq!(acquire(node, key.as_bytes(), 30, number), Status::Stored);
        assert_eq!(flood_with(node, &format!("{key}/"), 12 * scale, value), 0);
    }
    assert!(node.engine.set_memory_limit(2 << 20));
    assert_eq!(flood_with(node, "more", 20_000 * scale, value), 0);
    (0..1000).for_each(|_| node.maintain());
    let (evictions, used) = (node.evictions(), node.engine.memory_used());
    assert!(evictions > 25_000 && used <= 2 << 20, "{evictions} evictions, {used} bytes");
    assert!((1..).zip(&keys).all(|(number, key)| token(node, key.as_bytes()) == Some(number)));
    assert_eq!(node.engine.lock_usage().count, 1000);
}

#[test]
fn a_full_cache_without_evictions_renews_and_copies_locks() {
    let [primary, replica] =
        &mut [(); 2].map(|()| Node::open(&EngineOptions { evictions: false, ..options() }));
    acquire(primary, KEY, 30, 1);
    assert!(flood(primary, "key", 5000) > 0 && flood(replica, "key", 5000) > 0);
    let mut cursor = LogCursor::new(primary.shards[0].position());
    for _ in 0..2000 {
        assert_eq!(renew(primary, 30, 1), Status::Stored);
        let records = read(primary, &mut cursor);
        replica.install(&records, None);
        advance(primary, 10);
        advance(replica, 10);
    }
    advance(replica, 29_000);
    assert_eq!(token(replica, KEY), Some(1));
}

#[test]
fn flushes_hide_neither_a_lock_nor_its_release() {
    let [primary, replica, newcomer] = &mut [(); 3].map(|()| Node::open(&options()));
    let mut cursor = LogCursor::new(Version::ZERO);
    acquire(primary, KEY, 30, 1);
    flood(primary, "key", 100);
    primary.flush(None);
    primary.flush(Some(Seconds(primary.now.seconds.0 + 2)));
    (0..100).for_each(|_| advance(primary, 50));
    replica.install(&read(primary, &mut cursor), None);
    let authority = Authority { number: 1, flushed: primary.shards[0].flushed(), lost: 0 };
    newcomer.shards[0].begin_copy(CopyMark::FIRST, authority);
    newcomer.install(&read(primary, &mut LogCursor::new(Version::ZERO)), Some(CopyMark::FIRST));
    for node in [&*primary, &*replica, &*newcomer] {
        assert_eq!((token(node, KEY), node.get(b"key1")), (Some(1), None));
    }
    release(primary, Some(1));
    primary.flush(None);
    replica.install(&read(primary, &mut cursor), None);
    assert_eq!(token(replica, KEY), None);
}

#[test]
fn locks_take_a_hundredth_of_the_memory_until_they_end() {
    let node = &mut Node::open(&options());
    let key = |number: u64| format!("lock:{number:04}").into_bytes();
    let refused = (1..).find(|it| acquire(node, &key(*it), 5, *it) != Status::Stored);
    assert_eq!(refused, Some((4 << 20) / 100 / 48 + 1));
    assert_eq!(acquire(node, KEY, 5, 9000), Status::NoMemory);
    let store = Store { compare: Some(1), ..Store::set(b"ann", 0, lock_expiry(60, node.now)) };
    assert_eq!(apply(node, &key(1), Op::Store(store), 9000).status, Status::Stored);
    node.now = node.now.plus(6);
    assert_eq!(acquire(node, KEY, 5, 9000), Status::Stored);
    assert_eq!(node.engine.lock_usage().count, 2);
}

#[test]
fn files_subscribers_and_digests_get_no_locks() {
    let [node, restored] = &mut [(); 2].map(|()| Node::open(&options()));
    acquire(node, KEY, 30, 1);
    let (mut records, mut digests, shard) = (vec![], SlotDigests::default(), &node.shards[0]);
    SlotCursor::all().read(shard, node.now, 1 << 20, &mut records);
    SlotCursor::all().read_pinned(shard, node.now, 1 << 20, &mut records, &mut vec![]);
    assert!(shard.digest_step(&mut SlotCursor::all(), &mut digests, &Cut::never(), node.now));
    records.extend(read(node, &mut LogCursor::new(Version::ZERO).without_locks()));
    assert_eq!((records, digests.records()), (vec![], 0));
    let lock = read(node, &mut LogCursor::new(Version::ZERO));
    let times = BackupTimes { taken: node.now.wall, flush: None };
    let outcome = restored.shards[0].restore(&lock, times, restored.now).expect("it is intact");
    assert_eq!((outcome.0, token(restored, KEY)), (InstallOutcome::Expired, None));
}

/// Goal: a replica that resumes after a reboot with a wrong clock still has the lock.
#[test]
fn a_lock_in_a_memory_file_keeps_its_time_whatever_the_clock_did() {
    for slab_bytes in [None, Some(64 << 10)] {
        let path = std::env::temp_dir().join(format!("ringcache-locks-{}", std::process::id()));
        let file = File::options().read(true).write(true).create_new(true).open(&path).unwrap();
        std::fs::remove_file(&path).expect("it was created above");
        let open = |options: &EngineOptions, start, metadata: Option<&[u8]>, now| {
            let memory =
                MemoryFile { file: file.try_clone().unwrap().into(), identity: [start; 16] };
            let (engine, shards, _) =
                Engine::open_in_file(options, 1, memory, metadata, now).unwrap();
            Node { reader: engine.reader(), engine, shards, now }
        };
        let mut node = open(&options(), 1, None, Now::from_unix_millis(START));
        acquire(&mut node, KEY, 30, 1);
        node.flush(None);
        let Node { engine, shards, reader, now } = node;
        drop(reader);
        let metadata = engine.save(shards, now).expect("the file is writable");
        let changed = EngineOptions { slab_bytes, ..options() };
        let node = &mut open(&changed, 2, Some(&metadata), now.plus(3600));
        advance(node, 30_000);
        assert_eq!((token(node, KEY), node.engine.lock_usage().count), (Some(1), 1));
        advance(node, 2000);
        assert_eq!((token(node, KEY), node.engine.lock_usage().count), (None, 0));
    }
}
