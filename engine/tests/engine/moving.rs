//! Tests of moving slots to a node that owned them earlier, and may still have records and
//! tombstones with newer versions.

use ringcache_engine::{
    ClearCursor, Delete, EngineOptions, Expiry, HashSeed, KeyHash, LogCursor, LogStep, Op, ShardId,
    Slot, SlotSpan, SourceShard, Store, Version,
};

use crate::harness::Node;

const MOVING: SlotSpan = SlotSpan { first: Slot(3000), last: Slot(9000) };

fn open(shards: u16, node: u8) -> Node {
    let options =
        EngineOptions { memory_bytes: 32 << 20, shards, node, ..EngineOptions::default() };
    Node::open(&EngineOptions { log_changes: true, ..options })
}

/// A cursor for each shard.
fn links(source: &Node, slots: SlotSpan) -> Vec<LogCursor> {
    source.shards.iter().map(|_| LogCursor::new(Version::ZERO).of_slots(slots)).collect()
}

fn clear(node: &mut Node, cursor: &ClearCursor) {
    for shard in &mut node.shards {
        let mut cursor = cursor.clone();
        while !shard.clear_slots(&mut cursor) {}
    }
}

/// Applies all unread clears and records of `source` to `target`.
fn follow(links: &mut [LogCursor], source: &mut Node, target: &mut Node) {
    let shards = links.len() as u16;
    for (at, link) in links.iter_mut().enumerate() {
        let part = SourceShard { seed: HashSeed::own(), shards, shard: ShardId(at as u16) };
        let mut is_end = false;
        while !is_end {
            while let Some(slot_clear) = link.next_clear(&mut source.shards[at]) {
                clear(target, &ClearCursor::following(slot_clear, part));
            }
            let mut out = Vec::new();
            let step = link.read(&mut source.shards[at], source.now, 10_000, &mut out);
            is_end = matches!(step, LogStep::CaughtUp(_));
            target.install(&out, None);
        }
    }
}

/// Goal: the new owner and its replica have exactly the records of the former owner.
#[test]
fn cleared_slots_take_older_records() {
    let (mut former, mut owner, mut replica) = (open(2, 1), open(3, 2), open(1, 3));
    let keys: Vec<String> = (0..3_000).map(|key| format!("key{key}")).collect();
    let set = |node: &mut Node, key: &String, value: &str| {
        node.apply(key.as_bytes(), Op::Store(Store::set(value.as_bytes(), 0, Expiry::NEVER)));
    };
    keys.iter().step_by(2).for_each(|key| set(&mut former, key, "former"));
    owner.now = former.now.plus(100);
    replica.now = owner.now;
    keys.iter().for_each(|key| set(&mut owner, key, "leftover"));
    keys.iter()
        .step_by(3)
        .for_each(|key| _ = owner.apply(key.as_bytes(), Op::Delete(Delete::default())));
    let mut to_replica = links(&owner, SlotSpan::ALL);
    follow(&mut to_replica, &mut owner, &mut replica);
    // The replica has not received these yet.
    keys.iter().step_by(7).for_each(|key| set(&mut owner, key, "leftover"));
    clear(&mut owner, &ClearCursor::new(MOVING));
    let mut to_owner = links(&former, MOVING);
    follow(&mut to_owner, &mut former, &mut owner);
    follow(&mut to_replica, &mut owner, &mut replica);
    for (at, key) in keys.iter().enumerate() {
        let expected = match MOVING.has(KeyHash::of(key.as_bytes()).slot()) {
            true => (at % 2 == 0).then_some(&b"former"[..]),
            false => (at % 3 != 0 || at % 7 == 0).then_some(&b"leftover"[..]),
        };
        for node in [&owner, &replica] {
            let found = node.get(key.as_bytes()).map(|record| record.value);
            assert_eq!(found.as_deref(), expected, "{key}");
        }
    }
}

/// Goal: a cleared key cannot return because the index has moved it between two steps.
#[test]
fn a_clear_misses_no_key_while_other_slots_make_the_index_grow() {
    let mut node = open(1, 1);
    let is_moving = |key: &String| MOVING.has(KeyHash::of(key.as_bytes()).slot());
    let set = |node: &mut Node, key: &String| {
        node.apply(key.as_bytes(), Op::Store(Store::set(b"value", 0, Expiry::NEVER)));
    };
    let mut keys: Vec<String> = (0..20_000).map(|key| format!("key{key}")).collect();
    keys.iter().for_each(|key| set(&mut node, key));
    let mut added = (0..).map(|key| format!("added{key}")).filter(|key| !is_moving(key));
    let mut cursor = ClearCursor::new(MOVING);
    while !node.shards[0].clear_slots(&mut cursor) {
        for key in added.by_ref().take(2_000) {
            set(&mut node, &key);
            keys.push(key);
        }
    }
    assert!(keys.len() > 50_000, "the index has more than doubled");
    for key in &keys {
        assert_eq!(node.get(key.as_bytes()).is_none(), is_moving(key), "{key}");
    }
}
