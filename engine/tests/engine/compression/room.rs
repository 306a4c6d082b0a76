//! What fits when it is packed is kept, however it arrives.

use ringcache_engine::{InstallMode, InstallOutcome};

use super::*;

/// Stores a record without time for the packer.
fn set_fast(node: &mut Node, number: u64) {
    let value = value(number);
    let stored = node.apply(&key(number), Op::Store(Store::set(&value, 0, Expiry::NEVER)));
    assert_eq!(stored.status, Status::Stored);
    node.shards[0].maintain(node.now);
}

fn items(node: &Node) -> u64 {
    node.engine.node_stats().items
}

#[test]
fn a_writer_that_waits_when_asked_evicts_nothing_avoidable() {
    let mut node = open();
    for number in 0..40_000 {
        set_fast(&mut node, number);
        while node.shards[0].delays_writers() {
            node.maintain();
        }
        assert!(number > TWICE.end || node.evictions() == 0, "{number}");
    }
    assert!(node.evictions() > 0 && stats(&node).avoidable_evictions == 0);
}

#[test]
fn a_writer_that_outruns_the_packer_displaces_only_its_share() {
    let mut node = filled();
    for number in TWICE.end..40_000 {
        set_fast(&mut node, number);
        if number % 200 == 0 {
            node.maintain();
        }
    }
    let (kept, counted) = (held(&mut node, TWICE), stats(&node).avoidable_evictions);
    assert!(kept > TWICE.end / 2, "{kept}");
    assert!(counted > node.evictions() / 2, "{counted} of {}", node.evictions());
}

#[test]
fn only_what_was_written_before_a_link_waits_for_the_packer() {
    let mut primary = Node::open(&options(8 * MEMORY));
    fill(&mut primary, 0..1);
    let mut cursor = LogCursor::new(primary.shards[0].position());
    fill(&mut primary, 20_000..20_001);
    let (record, mut replica) = (read_log(&mut primary, &mut cursor), open());
    (0..6000).for_each(|number| set_fast(&mut replica, number));
    for (opened, expected) in
        [(START + 1000, InstallOutcome::TryAgain), (START, InstallOutcome::Applied)]
    {
        let mode = InstallMode::default().following_since(Now::from_unix_millis(opened));
        assert_eq!(
            replica.shards[0].install_in_mode(&record, mode, replica.now).unwrap().0,
            expected
        );
    }
}

#[test]
fn a_lower_limit_packs_before_it_evicts() {
    for (bytes, before) in [(800, 3), (800, 32), (5000, 3), (30_000, 8), (200_000, 3)] {
        let mut node =
            compressing(Node::open(&EngineOptions { shards: 2, ..options(2 * before * MEMORY) }));
        for number in 0..4 * MEMORY / bytes {
            set(&mut node, &key(number), &document(0, number, bytes as usize));
        }
        for (limit, fits) in [(2 * MEMORY, true), (MEMORY / 2, false)] {
            assert!(node.engine.set_memory_limit(limit));
            pass(&mut node, 8, 1);
            assert_eq!(
                (node.evictions() == 0, node.engine.memory_used() <= limit),
                (fits, true),
                "{bytes}"
            );
        }
    }
}

#[test]
fn a_lower_limit_is_reached_under_endless_overwrites() {
    for waits in [true, false] {
        let mut node = compressing(Node::open(&options(4 * MEMORY)));
        (0..10_000).for_each(|number| set_fast(&mut node, number));
        node.engine.set_memory_limit(MEMORY);
        let is_reached = (0..80_000).any(|step| {
            set_fast(&mut node, step % 10_000);
            if step % 100 == 0 {
                node.maintain();
            }
            while waits && node.shards[0].delays_writers() {
                node.maintain();
            }
            node.engine.memory_used() <= MEMORY
        });
        assert_eq!((is_reached, node.evictions() == 0), (true, waits));
    }
}

#[test]
fn a_new_dictionary_costs_a_full_cache_no_records() {
    let mut node = open();
    fill(&mut node, 0..40_000);
    let (before, input_bytes) = (items(&node), stats(&node).input_bytes);
    for second in 0..20 {
        node.now = Now::from_unix_millis(START + 1000 * (86_400 + second));
        // The trainer is slow.
        for _ in 0..500 {
            node.shards[0].maintain(node.now);
            node.shards[0].pack(node.now);
            node.reader.end_turn();
        }
        node.engine.trainer().train();
    }
    assert!(stats(&node).input_bytes > input_bytes + 2 * MEMORY);
    assert!(100 * held(&mut node, 0..40_000) >= 97 * before, "{} of {before}", items(&node));
}

#[test]
fn each_kind_of_a_fast_load_gets_a_dictionary() {
    let mut node = open();
    for first in (0..14).map(|kind| kind * 100_000) {
        fill(&mut node, first..first + 7000);
        if first > 300_000 {
            assert!(record(&node, &key(first + 5000)).saved_bytes() > 500, "{first}");
        }
        pass(&mut node, 3, 1);
    }
}

#[test]
fn long_values_are_packed_and_their_metadata_needs_no_unpacking() {
    let mut node =
        compressing(Node::open(&EngineOptions { item_bytes_max: 8 << 20, ..options(4 * MEMORY) }));
    let value = document(0, 0, 4 << 20);
    for number in 0..12 {
        node.apply(&key(number), Op::Store(Store::set(&value, 0, Expiry::NEVER)));
        node.maintain();
        while node.shards[0].delays_writers() {
            node.maintain();
        }
    }
    let found = node.reader.get_metadata(KeyHash::of(&key(0)), &key(0), node.now);
    assert!(matches!(found, Lookup::Hit(it) if it.value_bytes() == value.len()));
    node.maintain();
    assert_eq!((items(&node), stats(&node).reads), (12, 0));
    assert!(record(&node, &key(0)).value() == value);
}

#[test]
fn a_trial_knows_the_room_before_the_cache_is_full() {
    let mut node = open();
    let estimates = [0..3000, 3000..10_000, 10_000..40_000].map(|numbers| {
        let mut trial = CompressionTrial::default();
        fill(&mut node, numbers);
        node.shards[0].sample_into(&mut trial);
        node.engine.note_trial(&CompressionTrial::evaluate(&[(&trial, 1)]), stats(&node).ratio());
        stats(&node).reachable_ratio()
    });
    let ratio = stats(&node).ratio();
    assert!(
        estimates.iter().all(|it| (it / ratio - 1.0).abs() < 0.1),
        "{estimates:?}, not {ratio}"
    );
}
