//! A reader on another thread, while the owner moves keys between the tiers and resizes the index.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use ringcache_engine::{Delete, Expiry, KeyHash, Op};

use super::capacity::{fill, key};
use super::disk::Faults;
use super::node::{FlashNode, Setup};

#[test]
fn a_key_is_always_in_one_of_the_tiers() {
    const KEYS: u64 = 4;
    let mut node = FlashNode::open(&Setup::new(1, 1 << 20, &[64 << 20]), Faults::NONE, 0);
    fill(&mut node, 0..KEYS, 10);
    let (mut reader, now, is_done) = (node.engine.reader(), node.now, &AtomicBool::new(false));
    thread::scope(|scope| {
        let reading = scope.spawn(move || {
            let keys: Vec<_> = (0..KEYS).map(key).map(|key| (KeyHash::of(&key), key)).collect();
            while !is_done.load(Ordering::Relaxed) {
                assert!(keys.iter().all(|(hash, key)| reader.contains(*hash, key, now)));
                reader.end_turn();
            }
        });
        for round in (0..20_000).take_while(|_| !reading.is_finished()) {
            fill(&mut node, 0..KEYS - 1, 10);
            node.apply(&key(KEYS - 1), Op::Touch { expiry: Expiry::NEVER, fetches: false });
            match round / 4000 % 2 {
                0 => node.set(&key(KEYS + round % 4000), b"grows the index"),
                _ => _ = node.apply(&key(KEYS + round % 4000), Op::Delete(Delete::default())),
            }
            node.shards[0].demote_all(now);
        }
        is_done.store(true, Ordering::Relaxed);
    });
    assert!(node.stats().loaded > 10_000);
}
