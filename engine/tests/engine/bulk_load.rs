//! Tests of full copies into an empty node: memory is prepared for them, and no sweep is needed at
//! the end unless there were other writes.

use ringcache_engine::{
    Authority, CopyMark, EngineOptions, Expiry, HashSeed, KeyHash, LogCursor, LogStep, Lookup, Op,
    ShardId, SourceShard, Store, SweepCursor, Version,
};

use crate::harness::Node;

const KEYS: u32 = 50_000;
const AUTHORITY: Authority = Authority { number: 1, flushed: Version::ZERO, lost: 0 };

fn node() -> Node {
    Node::open(&EngineOptions {
        memory_bytes: 64 << 20,
        log_changes: true,
        ..EngineOptions::default()
    })
}

fn set(node: &mut Node, key: &str) {
    node.apply(key.as_bytes(), Op::Store(Store::set(b"value", 0, Expiry::NEVER)));
}

/// A node with [`KEYS`] keys, and its whole log.
fn source() -> (Node, Vec<u8>) {
    let mut source = node();
    (0..KEYS).for_each(|key| set(&mut source, &format!("key-{key}")));
    let (mut cursor, mut log) = (LogCursor::new(Version::ZERO), Vec::new());
    while !matches!(
        cursor.read(&mut source.shards[0], source.now, 1 << 20, &mut log),
        LogStep::CaughtUp(_)
    ) {}
    (source, log)
}

fn begin(node: &mut Node, part: SourceShard, mark: CopyMark) {
    node.shards[0].begin_copy(mark, AUTHORITY);
    node.shards[0].prepare_copy(part, mark, u64::from(KEYS));
}

/// Sweeps, and returns the number of steps.
fn sweep(node: &mut Node, part: SourceShard, mark: CopyMark) -> u32 {
    let mut cursor = SweepCursor::default();
    (1..).find(|_| node.shards[0].sweep_unmarked(&mut cursor, mark, part)).expect("a sweep ends")
}

fn has(node: &Node, key: &str) -> bool {
    matches!(node.reader.get(KeyHash::of(key.as_bytes()), key.as_bytes(), node.now), Lookup::Hit(_))
}

#[test]
fn the_index_has_its_size_before_the_first_record() {
    let (mut source, log) = source();
    let mut target = node();
    begin(&mut target, SourceShard::WHOLE, CopyMark::FIRST);
    target.shards[0].maintain(target.now);
    let before = target.engine.stats(ShardId(0)).index_buckets;
    target.install(&log, Some(CopyMark::FIRST));
    target.shards[0].maintain(target.now);
    let after = target.engine.stats(ShardId(0));
    assert_eq!((after.index_buckets, after.items), (before, u64::from(KEYS)));
    source.shards[0].maintain(source.now);
    let grown = source.engine.stats(ShardId(0)).index_buckets;
    assert!(
        after.index_buckets < 2 * grown,
        "{} buckets where {grown} are enough",
        after.index_buckets
    );
}

/// The number of keys comes from another node and may be wrong.
#[test]
fn the_prepared_index_is_limited_by_the_memory() {
    let (_source, log) = source();
    let mut target = node();
    target.shards[0].begin_copy(CopyMark::FIRST, AUTHORITY);
    target.shards[0].prepare_copy(SourceShard::WHOLE, CopyMark::FIRST, u64::MAX);
    assert!(target.engine.memory_used() <= 32 << 20, "half of the memory is left for records");
    target.install(&log, Some(CopyMark::FIRST));
    target.shards[0].maintain(target.now);
    assert_eq!(target.engine.stats(ShardId(0)).items, u64::from(KEYS));
}

#[test]
fn no_sweep_is_needed_if_only_the_copy_has_written() {
    let (_source, log) = source();
    let mut target = node();
    begin(&mut target, SourceShard::WHOLE, CopyMark::FIRST);
    target.install(&log, Some(CopyMark::FIRST));
    assert_eq!(sweep(&mut target, SourceShard::WHOLE, CopyMark::FIRST), 1);
    assert_eq!(target.engine.stats(ShardId(0)).items, u64::from(KEYS));
    // The next copy, which is empty, replaces these records.
    let next = CopyMark::FIRST.next();
    begin(&mut target, SourceShard::WHOLE, next);
    assert!(sweep(&mut target, SourceShard::WHOLE, next) > 1);
    assert_eq!(target.engine.stats(ShardId(0)).items, 0);
}

#[test]
fn other_writes_during_a_copy_are_swept() {
    let (_source, log) = source();
    let (half, mark) = (log.len() / 2, CopyMark::FIRST);
    let writes: [fn(&mut Node); 3] = [
        |node| set(node, "a client's"),
        |node| {
            let (mut other, mut record) = (self::node(), Vec::new());
            set(&mut other, "a backup's");
            LogCursor::new(Version::ZERO).read(
                &mut other.shards[0],
                other.now,
                1 << 20,
                &mut record,
            );
            node.install(&record, None);
        },
        |node| {
            let (mut other, mut record) = (self::node(), Vec::new());
            set(&mut other, "a former copy's");
            LogCursor::new(Version::ZERO).read(
                &mut other.shards[0],
                other.now,
                1 << 20,
                &mut record,
            );
            node.install(&record, Some(CopyMark::FIRST.next()));
        },
    ];
    for write in writes {
        let mut target = node();
        begin(&mut target, SourceShard::WHOLE, mark);
        let end = records_until(&log, half);
        target.install(&log[..end], Some(mark));
        write(&mut target);
        target.install(&log[end..], Some(mark));
        assert!(sweep(&mut target, SourceShard::WHOLE, mark) > 1);
        assert_eq!(target.engine.stats(ShardId(0)).items, u64::from(KEYS));
        assert!(
            ["a client's", "a backup's", "a former copy's"].iter().all(|key| !has(&target, key))
        );
    }
}

/// The start of the first record at or after `at`.
fn records_until(log: &[u8], at: usize) -> usize {
    let mut end = 0;
    while end < at {
        end += ringcache_engine::record_bytes(&log[end..]).expect("whole records");
    }
    end
}

/// The records of each shard of a primary have a separate mark.
#[test]
fn parts_are_copied_in_parallel_and_a_restarted_one_is_swept() {
    let mut target = node();
    let parts =
        [0, 1].map(|shard| SourceShard { seed: HashSeed::own(), shards: 2, shard: ShardId(shard) });
    let marks = [CopyMark::FIRST, CopyMark::FIRST.next()];
    let (_source, log) = source();
    let (mut at, mut streams) = (0, [Vec::new(), Vec::new()]);
    while at < log.len() {
        let end = at + ringcache_engine::record_bytes(&log[at..]).expect("whole records");
        let head = ringcache_engine::RecordHead::read(&log[at..]).expect("a whole record");
        streams[usize::from(head.hash().shard(2).0)].extend_from_slice(&log[at..end]);
        at = end;
    }
    begin(&mut target, parts[0], marks[0]);
    target.install(&streams[0], Some(marks[0]));
    begin(&mut target, parts[1], marks[1]);
    target.install(&streams[1], Some(marks[1]));
    assert_eq!(sweep(&mut target, parts[0], marks[0]), 1);
    assert_eq!(sweep(&mut target, parts[1], marks[1]), 1);
    assert_eq!(target.engine.stats(ShardId(0)).items, u64::from(KEYS));
    let again = marks[1].next();
    begin(&mut target, parts[0], again);
    assert!(sweep(&mut target, parts[0], again) > 1);
    assert!(target.engine.stats(ShardId(0)).items < u64::from(KEYS) * 6 / 10, "one part is gone");
}
