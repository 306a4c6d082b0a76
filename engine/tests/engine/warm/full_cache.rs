//! A full cache of extents has holes beyond its limit. They must not cost it records.

use super::*;

#[test]
fn a_full_cache_evicts_nothing_while_idle_or_after_a_restart() {
    for (shards, lengths) in [(1, 2_000..60_000), (4, 2_000..4_000)] {
        let options = EngineOptions { memory_bytes: 32 << 20, shards, ..EngineOptions::default() };
        let (mut node, mut random) = (Node::open(&options), Random(7));
        let text = vec![b'v'; lengths.end as usize];
        for number in 0..4 * options.memory_bytes / (lengths.start + lengths.end) {
            let length = lengths.start + random.below(lengths.end - lengths.start);
            node.set(format!("key{number}").as_bytes(), &text[..length as usize]);
            node.maintain(0);
        }
        (0..100).for_each(|_| node.maintain(0));
        assert!(node.evictions() > 0, "the cache is full");
        let items = node.items();
        (0..100).for_each(|_| node.maintain(1));
        assert_eq!(node.items(), items, "{shards} shards, idle");
        let (mut node, _) = Node::start(&options, node.stop(), true);
        (0..100).for_each(|_| node.maintain(1));
        assert_eq!(node.items(), items, "{shards} shards, restarted");
    }
}

/// A replica may still have the value that the client wanted to change.
#[test]
fn every_shard_logs_missed_changes_after_a_restart() {
    let options = EngineOptions { memory_bytes: 16 << 20, shards: 3, ..EngineOptions::default() };
    let options = EngineOptions { log_changes: true, ..options };
    let mut node = Node::open(&options);
    for number in 0..3_000 {
        node.set(format!("key{number}").as_bytes(), &[b'v'; 10_000]);
        node.maintain(0);
    }
    let roomy = EngineOptions { memory_bytes: 32 << 20, ..options };
    let (mut node, _) = Node::start(&roomy, node.stop(), true);
    let changes = |node: &Node| node.shards.iter().map(Shard::changes).sum::<u64>();
    let before = changes(&node);
    for number in 0..100 {
        let touch = Op::Touch { expiry: Expiry::NEVER, fetches: false };
        assert_eq!(node.apply(format!("key{number}").as_bytes(), touch).status, Status::NotFound);
    }
    assert_eq!(changes(&node) - before, 100);
}
