//! Tests of hash flooding: keys that were chosen to collide in the index. However many there are,
//! the index grows no larger than its number of keys requires, and only equal hashes cost
//! records. The tests know the hash seed, which is zero here.

use ringcache_engine::{
    EngineOptions, Expiry, KeyHash, Op, RemovalReason, ShardStats, Slot, SlotCursor, Status, Store,
};

use crate::harness::Node;

/// Keys stored before the attack.
const VICTIMS: u32 = 5_000;
/// Keys per bucket at which an index grows.
const LOAD: u64 = 6;
/// Buckets of the smallest index.
const BUCKETS_MIN: u64 = 64;

/// The part of the hash that an attacker's keys share.
#[derive(Clone, Copy, Debug)]
enum Collision {
    /// The same 1/512 of the buckets.
    Order,
    Slot,
    Shard,
}

impl Collision {
    /// Returns `count` keys that share this part.
    fn keys(self, count: usize) -> Vec<Vec<u8>> {
        let fits = move |key: &Vec<u8>| {
            let hash = KeyHash::of(key);
            match self {
                Collision::Order => hash.0 << 14 >> 55 == 77,
                Collision::Slot => hash.slot() == Slot(77),
                Collision::Shard => hash.shard(2).0 == 1,
            }
        };
        let name = |number: u64| format!("attack:{number}").into_bytes();
        (0..).map(name).filter(fits).take(count).collect()
    }
}

fn set(node: &mut Node, key: &[u8]) -> Status {
    node.apply(key, Op::Store(Store::set(b"value", 0, Expiry::NEVER))).status
}

fn node(evictions: bool) -> Node {
    let options =
        EngineOptions { memory_bytes: 16 << 20, shards: 2, evictions, ..EngineOptions::default() };
    let mut node = Node::open(&options);
    (0..VICTIMS).for_each(|key| assert_eq!(set(&mut node, &victim(key)), Status::Stored));
    node
}

fn victim(key: u32) -> Vec<u8> {
    format!("victim:{key}").into_bytes()
}

fn stats(node: &Node) -> Vec<ShardStats> {
    node.shards.iter().map(|shard| node.engine.stats(shard.id())).collect()
}

#[test]
fn crowded_hashes_lose_no_record_and_never_enlarge_the_table() {
    for (collision, count) in
        [(Collision::Order, 5_000), (Collision::Slot, 300), (Collision::Shard, 20_000)]
    {
        let mut node = node(true);
        let keys = collision.keys(count);
        for key in &keys {
            assert_eq!(set(&mut node, key), Status::Stored, "{collision:?}");
            node.maintain();
        }
        for shard in stats(&node) {
            let most =
                shard.items.max(u64::from(VICTIMS) / 2).max(BUCKETS_MIN * LOAD) / LOAD * 5 / 2;
            assert!(
                shard.index_buckets <= most,
                "{collision:?}: {} of {most} buckets",
                shard.index_buckets
            );
            let bytes_max = most * 64 + shard.items * 40;
            assert!(shard.index_bytes <= bytes_max, "{collision:?}: {} bytes", shard.index_bytes);
            assert_eq!((shard.evictions, shard.crowded), (0, 0), "{collision:?}");
        }
        assert!((0..VICTIMS).all(|key| node.get(&victim(key)).is_some()), "{collision:?}");
        assert!(keys.iter().all(|key| node.get(key).is_some()), "{collision:?}");
    }
}

/// `count` keys with one hash. For 21 bytes, the hash is linear in the first and the last seven,
/// and with the seed zero these two steps cancel each other.
fn keys_with_equal_hashes(count: usize) -> Vec<Vec<u8>> {
    let part = |number: u64, step: u64| (number * step).to_le_bytes();
    let key = |n| [&part(n, 268_939_805)[..7], b"-equal-", &part(n, 1_406_236_317)[..7]].concat();
    let hash = KeyHash::of(&key(0));
    let candidates = (0..100_000).map(key);
    let keys: Vec<_> = candidates.filter(|key| KeyHash::of(key) == hash).take(count).collect();
    assert_eq!(keys.len(), count, "the hash function has changed");
    keys
}

#[test]
fn equal_hashes_evict_their_neighbours_and_never_enlarge_the_index() {
    let mut node = node(true);
    let index_bytes = |node: &Node| stats(node).iter().map(|shard| shard.index_bytes).sum::<u64>();
    (0..100).for_each(|_| node.maintain());
    let before = index_bytes(&node);
    let keys = keys_with_equal_hashes(5_000);
    for key in &keys {
        assert_eq!(set(&mut node, key), Status::Stored);
        assert!(node.get(key).is_some(), "the newest record stays");
        node.maintain();
    }
    assert!(index_bytes(&node) <= before * 5 / 4, "{} bytes after {before}", index_bytes(&node));
    let left = (0..VICTIMS).filter(|key| node.get(&victim(*key)).is_some()).count();
    assert!(left as u32 >= VICTIMS - 7, "{left} of the other records remain");
    assert!(stats(&node).iter().all(|shard| shard.evictions == shard.crowded));
    let evicted = keys.iter().find(|key| node.get(key).is_none()).expect("not all fit");
    let shard = &node.shards[usize::from(KeyHash::of(evicted).shard(2).0)];
    assert_eq!(shard.removal_reason(evicted, node.now), Some(RemovalReason::EqualHashes));
}

#[test]
fn without_evictions_only_the_writes_of_equal_hashes_fail() {
    let mut node = node(false);
    let keys = keys_with_equal_hashes(200);
    let refused = keys.iter().filter(|key| set(&mut node, key) == Status::NoMemory).count();
    assert!((1..200).contains(&refused), "{refused} keys were refused");
    assert_eq!(stats(&node).iter().map(|shard| shard.crowded).sum::<u64>(), refused as u64);
    // The index grows, and has to move these keys.
    (VICTIMS..4 * VICTIMS).for_each(|key| assert_eq!(set(&mut node, &victim(key)), Status::Stored));
    assert!((0..4 * VICTIMS).all(|key| node.get(&victim(key)).is_some()));
    let is_stored = |key: &&Vec<u8>| node.get(key).is_some();
    assert_eq!(keys.iter().filter(is_stored).count(), 200 - refused);
}

/// A backup contains its keys in bucket order, and its node may already have other records.
#[test]
fn a_reserved_index_accepts_keys_in_bucket_order() {
    let mut source =
        Node::open(&EngineOptions { memory_bytes: 64 << 20, ..EngineOptions::default() });
    (0..100_000)
        .for_each(|key| assert_eq!(set(&mut source, format!("{key}").as_bytes()), Status::Stored));
    let (mut cursor, mut records) = (SlotCursor::all(), Vec::new());
    while !cursor.is_done() {
        cursor.read(&source.shards[0], source.now, usize::MAX, &mut records);
    }
    for before in [0, 100, 20_000] {
        let options = EngineOptions { memory_bytes: 64 << 20, node: 1, ..EngineOptions::default() };
        let mut target = Node::open(&options);
        (0..before).for_each(|key| assert_eq!(set(&mut target, &victim(key)), Status::Stored));
        let steps = (1..)
            .find(|_| target.shards[0].reserve(100_000, target.now))
            .expect("the reservation completes");
        assert!(steps < 100, "{steps} steps");
        target.install(&records, None);
        target.maintain();
        let stats = target.engine.stats(target.shards[0].id());
        assert_eq!((stats.items, stats.crowded), (100_000 + u64::from(before), 0));
    }
}
