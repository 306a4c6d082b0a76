//! A program that uses the names of release 15589c2 still compiles, and gets the same results.
#![allow(deprecated)]

use ringcache_engine::turn::Turns;
use ringcache_engine::{
    Adopted, Approach, Asleep, Authority, Beginning, CopyMark, Damaged, Engine, EngineOptions,
    Evicted, Expiry, Installed, KeepError, KeyHash, Kind, LogCursor, Lookup, MemoryFile, Now, Op,
    Part, Parts, RecordHead, Refusal, ScrubCursor, Scrubbed, Shard, ShardId, SlotCursor, Step,
    Store, Version, Write, limits,
};

use crate::harness::START;
use crate::harness::memory::tempfile;

const NOW: Now = Now::from_unix_millis(START);
const KEY: &[u8] = b"key";
const NODE: u8 = 3;

fn options() -> EngineOptions {
    EngineOptions { shards: 1, node: NODE, log_changes: true, ..EngineOptions::default() }
}

fn open() -> (Engine, Shard) {
    let (engine, mut shards) = Engine::open(&options(), 1).expect("memory");
    (engine, shards.remove(0))
}

fn store(shard: &mut Shard) {
    let op = Op::Store(Store::set(b"value", 7, Expiry::NEVER));
    shard.apply(&Write { hash: KeyHash::of(KEY), key: KEY, op }, NOW);
}

#[test]
fn a_record_is_read_in_steps() {
    let (engine, mut shard) = open();
    engine.expect_much(true);
    store(&mut shard);
    let (mut reader, hash) = (engine.reader(), KeyHash::of(KEY));
    let approach: Approach<'_> = reader.approach(hash);
    let candidate = reader.candidate(approach, hash);
    reader.expect(candidate);
    let Lookup::Hit(record) = reader.resolve(candidate, hash, KEY, NOW) else { panic!("a miss") };
    let Parts { flags, key, value } = record.parts();
    assert_eq!((flags, key, value), (7, KEY, &b"value"[..]));
    let _asleep: Asleep<'_> = reader.sleep();
    assert_eq!(Turns::new(2).seats(), 2);
    assert_eq!(limits::PROBE_LINES, limits::PROBE_BUCKETS);
    assert_eq!(limits::SEARCH_LINES, limits::SEARCH_BUCKETS);
    assert_eq!(limits::VERSION_AHEAD_MILLIS_MAX, 86_400_000);
}

#[test]
fn records_are_copied_to_another_engine() {
    let ((_source, mut from), (_target, mut to)) = (open(), open());
    store(&mut from);
    let mut bytes = Vec::new();
    SlotCursor::all().hand_out(&from, NOW, 1 << 20, &mut bytes, &mut Vec::new());
    let head = RecordHead::verify(&bytes).expect("a record");
    assert_eq!(head.kind, Kind::Value);

    let mark = CopyMark::FIRST;
    to.begin_copy(mark, Authority { number: 1, flushed: Version::ZERO, lost: 0 });
    to.expect_copy(Part::WHOLE, mark, 1);
    assert_eq!(to.install_copied(&bytes, NOW, mark), Ok((Installed::Applied, bytes.len())));
    assert_eq!(to.install_verified(&bytes, NOW), Ok((Installed::Older, bytes.len())));
    let mut digests = Vec::new();
    to.look(&[KeyHash::of(KEY)], NOW, &mut digests);
    assert_eq!(digests[0].version, head.version);
    assert!(Part::WHOLE.has(KeyHash::of(KEY)));
    assert_eq!(Installed::ElsewhereHere(ShardId(1)), Installed::WrongShard(ShardId(1)));

    to.set_settled(Some(Version::ZERO));
    to.hear_flushed(head.version);
    assert_eq!(to.flushed(), head.version);
}

#[test]
fn the_log_is_read_by_origin() {
    let (_engine, mut shard) = open();
    let start = shard.position();
    store(&mut shard);
    for (origin, is_empty) in [(NODE, false), (NODE + 1, true)] {
        let (mut cursor, mut bytes) = (LogCursor::new(start).of_origin(origin), Vec::new());
        cursor.doubt();
        while !matches!(cursor.read(&mut shard, NOW, 1 << 20, &mut bytes), Step::CaughtUp(_)) {}
        assert_eq!(bytes.is_empty(), is_empty, "origin {origin}");
    }
}

#[test]
fn intact_memory_is_scrubbed() {
    let (_engine, mut shard) = open();
    store(&mut shard);
    shard.examine(KEY);
    let scrubbed: Scrubbed = shard.scrub_step(&mut ScrubCursor::default(), u64::MAX);
    let (damaged, evicted): (Vec<Damaged>, Vec<Evicted>) =
        (shard.take_damaged(), shard.take_evicted());
    assert!(scrubbed.is_done && damaged.is_empty() && evicted.is_empty());
}

#[test]
fn memory_is_kept_and_adopted() {
    let file = tempfile();
    let start = |books: Option<&[u8]>| {
        let memory =
            MemoryFile { file: file.try_clone().expect("a descriptor").into(), identity: [1; 16] };
        Engine::open_in_file(&options(), 1, memory, books, NOW).expect("memory")
    };
    let (engine, mut shards, beginning) = start(None);
    assert_eq!(beginning, Beginning::Empty);
    store(&mut shards[0]);
    let books = engine.keep(shards, NOW).expect("a writable file");
    drop(engine);
    let adopted = Adopted { records: 1, bytes: 40, expired: 0, lost: 0 };
    assert_eq!(start(Some(&books)).2, Beginning::Adopted(adopted));
    assert!(matches!(start(Some(&books[..30])).2, Beginning::Refused(Refusal::Torn)));
    assert!(matches!(start(Some(b"other")).2, Beginning::Refused(Refusal::Foreign)));
    assert_eq!(Refusal::Contradiction("what"), Refusal::Inconsistent("what"));

    let (engine, shard) = open();
    assert!(matches!(engine.keep(vec![shard], NOW), Err(KeepError::NoFile)));
    assert!(matches!(KeepError::Read, KeepError::ReaderActive));
}
