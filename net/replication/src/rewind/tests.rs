//! Goal: after a rewind, the successor has no value that the former primary has replaced.

use ringcache_engine::{
    Delete, Engine, EngineOptions, Expiry, KeyHash, Lookup, Op, Reader, Store, Write,
    limits::KEY_BYTES_MAX,
};

use super::link::{decode, encode};
use super::*;

fn at(millis: u64) -> Now {
    Now::from_unix_millis(1_800_000_000_000 + millis)
}

struct TestNode {
    reader: Reader,
    shard: Shard,
}

impl TestNode {
    fn new() -> Self {
        let options = EngineOptions { log_changes: true, ..EngineOptions::default() };
        let (engine, mut shards) = Engine::open(&options, 1).expect("memory");
        let mut shard = shards.remove(0);
        shard.set_followed(Some(Version::ZERO));
        Self { reader: engine.reader(), shard }
    }

    fn write(&mut self, key: &str, value: Option<&[u8]>, millis: u64) {
        let store = |value| Op::Store(Store::set(value, 0, Expiry::NEVER));
        let op = value.map_or(Op::Delete(Delete::default()), store);
        let key = key.as_bytes();
        self.shard.apply(&Write { hash: KeyHash::of(key), key, op }, at(millis));
    }

    fn has(&self, key: &str) -> bool {
        let key = key.as_bytes();
        matches!(self.reader.get_metadata(KeyHash::of(key), key, at(9_000)), Lookup::Hit(_))
    }
}

const KEYS: [&str; 5] = ["same", "changed", "large", "deleted", "rewritten"];

/// Lets two nodes diverge, and rewinds the first. Returns them, and the keys to withdraw.
fn rewind(divergence: Divergence) -> (TestNode, TestNode, Vec<Box<[u8]>>) {
    let mut former = TestNode::new();
    let mut successor = TestNode::new();
    for key in KEYS {
        former.write(key, Some(b"old"), 0);
        successor.write(key, Some(b"old"), 0);
    }
    let mut rewind = LogRewind::new(former.shard.position(), divergence);
    former.write("changed", Some(b"new"), 1_000);
    former.write("large", Some(&vec![7; 600_000]), 1_000);
    former.write("deleted", None, 1_000);
    former.write("rewritten", None, 1_000);
    successor.write("rewritten", Some(b"newest"), 2_000);
    let mut undone = Vec::new();
    loop {
        let mut step = rewind.step(&mut former.shard, at(3_000));
        Repair::apply(&mut step.repairs, &mut successor.shard, at(3_000));
        assert_eq!(step.repairs, []);
        undone.append(&mut step.undone);
        if step.is_last {
            return (former, successor, undone);
        }
    }
}

#[test]
fn missed_changes_evict_their_keys_unless_these_were_written_since() {
    for divergence in [Divergence::Missed, Divergence::Uncertain] {
        let (_, successor, undone) = rewind(divergence);
        assert_eq!(KEYS.map(|key| successor.has(key)), [true, false, false, false, true]);
        assert!(undone.is_empty());
    }
}

#[test]
fn changes_that_no_client_knows_are_undone() {
    let (mut former, successor, undone) = rewind(Divergence::Unanswered);
    assert_eq!(KEYS.map(|key| successor.has(key)), [true; 5]);
    undone.iter().for_each(|key| former.shard.withdraw(key));
    assert_eq!(KEYS.map(|key| former.has(key)), [true, false, false, false, false]);
    assert_eq!(undone.len(), 4);
}

#[test]
fn a_damaged_request_is_refused() {
    let repairs = vec![
        Repair::Evict(vec![b'k'; KEY_BYTES_MAX].into(), Version(1 << 40)),
        Repair::Flush(Version(1 << 41)),
        Repair::Resend(Box::from(&b"a b"[..])),
    ];
    let bytes = encode(&repairs);
    assert_eq!(decode(&bytes), Ok(RewindRequest::Repair(repairs)));
    for damaged in [&bytes[..bytes.len() - 1], &bytes[..5], &[2], &[0; 11], &[]] {
        assert!(decode(damaged).is_err(), "{damaged:?}");
    }
}
