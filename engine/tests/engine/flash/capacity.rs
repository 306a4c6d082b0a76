//! What a tier holds and costs: under fast writes, overwrites, expiry and a wear limit.

use ringcache_engine::{
    Expiry, InstallOutcome, KeyHash, LogCursor, LogStep, Op, RemovalReason, Seconds, Store,
    Version, record_bytes,
};

use super::disk::Faults;
use super::node::{FlashNode, Setup};
use crate::harness::Random;

pub fn key(number: u64) -> Vec<u8> {
    format!("key:{number:016}").into_bytes()
}

pub fn value(number: u64, bytes: usize) -> Vec<u8> {
    number.to_le_bytes().into_iter().cycle().take(bytes).collect()
}

/// Writes without a pause, unless the engine asks for one.
pub fn fill(node: &mut FlashNode, numbers: std::ops::Range<u64>, bytes: usize) {
    numbers.for_each(|number| node.set(&key(number), &value(number, bytes)));
}

pub fn held(node: &mut FlashNode, numbers: std::ops::Range<u64>, bytes: usize) -> u64 {
    let is_held = |number: &u64| {
        let found = node.get_within(&key(*number), 1);
        found.inspect(|it| assert_eq!(it.value, value(*number, bytes))).is_some()
    };
    numbers.filter(is_held).count() as u64
}

#[test]
fn fast_writes_lose_nothing_and_a_hit_costs_one_read() {
    for bytes in [200, 1000, 8000, 100_000] {
        let (setup, count) =
            (Setup::new(2, 8 << 20, &[64 << 20]), (30 << 20) / (bytes + 52) as u64);
        let mut node = FlashNode::open(&setup, Faults { delay: 20, one_in: 0 }, 0);
        fill(&mut node, 0..count, bytes);
        node.disk.faults = Faults::NONE;
        node.sync();
        let stats = node.stats();
        assert!(stats.waits > 0 && stats.records > count / 2, "{stats:?}");
        assert!(stats.index_bytes <= 18 * stats.records + 4096, "{stats:?}");
        assert_eq!((node.sum(|it| it.evictions), node.sum(|it| it.items)), (0, count));
        assert_eq!(held(&mut node, 0..count, bytes), count);
        assert_eq!(held(&mut node, count..count + 20_000, bytes), 0);
        assert_eq!(node.stats().reads, node.stats().hits);
    }
}

#[test]
fn a_full_tier_drops_its_oldest_records_and_stays_full() {
    let mut node = FlashNode::open(&Setup::new(1, 2 << 20, &[16 << 20]), Faults::NONE, 0);
    fill(&mut node, 0..40_000, 1000);
    let records = node.sum(|it| it.items);
    assert!(records * 1052 > 16 << 20, "{records}");
    assert_eq!(records + node.sum(|it| it.evictions), 40_000);
    assert_eq!(held(&mut node, 26_000..40_000, 1000), 14_000);
    let reason = node.shards[0].removal_reason(&key(20_000), node.now);
    assert_eq!(reason, Some(RemovalReason::FlashFull));
}

#[test]
fn the_index_takes_at_most_about_half_of_the_memory() {
    let mut node = FlashNode::open(&Setup::new(1, 2 << 20, &[64 << 20]), Faults::NONE, 0);
    for batch in 0..150 {
        fill(&mut node, batch * 1000..batch * 1000 + 1000, 100);
        node.turn();
        assert!(node.stats().index_bytes < (1 << 20) * 5 / 4);
    }
    assert!(node.stats().records > 55_000, "{:?}", node.stats());
    (0..100).for_each(|_| node.turn());
    assert!(node.engine.memory_used() <= 2 << 20);
}

#[test]
fn records_that_a_peer_may_lack_are_evicted_and_counted() {
    let mut node = FlashNode::open(&Setup::new(1, 1 << 20, &[16 << 20]), Faults::NONE, 0);
    node.shards[0].set_exchanged(Some(Version::ZERO));
    fill(&mut node, 0..1000, 2000);
    let evicted = 1000 - held(&mut node, 0..1000, 2000);
    assert!(evicted > 400);
    assert_eq!((node.stats().records, node.stats().skipped), (0, evicted));
}

/// Goal: a peer that returns fills its flash, and a late write does not replace a dropped record.
#[test]
fn records_of_other_peers_move_to_flash() {
    let mut source = FlashNode::open(&Setup::new(1, 64 << 20, &[16 << 20]), Faults::NONE, 0);
    let (mut cursor, mut log) = (LogCursor::new(Version::ZERO), Vec::new());
    for (numbers, bytes) in [(0..1, 1000), (0..12_000, 2000)] {
        fill(&mut source, numbers, bytes);
        let (shard, now) = (&mut source.shards[0], source.now);
        while !matches!(cursor.read(shard, now, 1 << 20, &mut log), LogStep::CaughtUp(_)) {}
        source.pass(1000);
    }
    let mut node = FlashNode::open(&Setup::new(1, 1 << 20, &[16 << 20]), Faults::NONE, 0);
    node.pass(10_000);
    node.shards[0].set_exchanged(Some(Version::ZERO));
    node.turn();
    let install = |node: &mut FlashNode, mut records: &[u8], count| {
        for _ in 0..count {
            let (_, length) = node.until(1, |node| {
                let installed = node.shards[0].install(records, node.now).ok();
                installed.filter(|(outcome, _)| *outcome != InstallOutcome::TryAgain)
            });
            records = &records[length..];
        }
    };
    let (old, new) = log.split_at(record_bytes(&log).unwrap());
    install(&mut node, new, 1000);
    assert_eq!(held(&mut node, 0..1000, 2000), 1000);
    install(&mut node, new, 12_000);
    assert_eq!(node.get(&key(0)), None);
    install(&mut node, old, 1);
    assert_eq!(node.get(&key(0)), None);
}

#[test]
fn cleaning_keeps_all_records_that_fill_two_thirds_of_the_file() {
    let setup = Setup::new(1, 1 << 20, &[16 << 20]);
    let mut node = FlashNode::open(&setup, Faults { delay: 3, one_in: 0 }, 0);
    let (count, mut random) = (5300, Random(0));
    fill(&mut node, 0..count, 2000);
    for number in (0..4 * count).map(|_| random.below(count)) {
        fill(&mut node, number..number + 1, 2000);
        // Bursts fill several segments within one turn.
        if (node.stats().demoted / 3000).is_multiple_of(2) {
            node.turn();
        }
    }
    assert_eq!(held(&mut node, 0..count, 2000), count, "{:?}", node.stats());
    assert!(
        node.stats().rescued > count / 4 && node.stats().not_rescued == 0,
        "{:?}",
        node.stats()
    );
}

#[test]
fn expired_and_flushed_segments_are_freed_without_a_read() {
    let mut node = FlashNode::open(&Setup::new(1, 2 << 20, &[16 << 20]), Faults::NONE, 0);
    let soon = Expiry::at(Seconds(node.now.seconds.0 + 30));
    for number in 0..4000 {
        let expiry = if number % 2 == 0 { soon } else { Expiry::NEVER };
        node.apply(&key(number), Op::Store(Store::set(&value(number, 1000), 0, expiry)));
    }
    node.demote_all();
    node.pass(30_000);
    node.turn();
    assert_eq!(node.sum(|it| it.items), 2000);
    node.apply(b"", Op::Flush { at: None });
    (0..20).for_each(|_| node.turn());
    let stats = node.stats();
    assert_eq!((stats.records, stats.segments_used, stats.reads, stats.evicted), (0, 0, 0, 0));
    assert!(stats.index_bytes < 4096, "{stats:?}");
}

#[test]
fn expired_records_make_room_before_live_ones_are_dropped() {
    let mut node = FlashNode::open(&Setup::new(1, 1 << 20, &[16 << 20]), Faults::NONE, 0);
    for number in 0..30_000 {
        let seconds = if number % 10 == 0 { 600 } else { 5 };
        let expiry = Expiry::at(Seconds(node.now.seconds.0 + seconds));
        node.apply(&key(number), Op::Store(Store::set(&value(number, 2000), 0, expiry)));
        node.pass(2);
        node.turn();
    }
    node.pass(5_000);
    assert_eq!(held(&mut node, 0..30_000, 2000), 3000, "{:?}", node.stats());
}

#[test]
fn values_above_half_of_the_largest_item_fill_three_quarters_of_the_file() {
    let mut setup = Setup::new(1, 4 << 20, &[16 << 20]);
    setup.flash.items_per_segment = 4;
    let mut node = FlashNode::open(&setup, Faults::NONE, 0);
    fill(&mut node, 0..400, 75_000);
    assert!(node.stats().records * 75_000 > 12 << 20, "{:?}", node.stats());
}

#[test]
fn a_file_with_few_segments_keeps_none_empty_for_long() {
    let mut setup = Setup::new(1, 4 << 20, &[16 << 20]);
    setup.flash.segment_bytes = Some(2_000 * 1024);
    let mut node = FlashNode::open(&setup, Faults::NONE, 0);
    fill(&mut node, 0..400, 75_000);
    let most = (400..500).map(|number| {
        fill(&mut node, number..number + 1, 75_000);
        node.turn();
        node.stats().records
    });
    assert!(most.sum::<u64>() / 100 * 75_000 > 13_500 << 10, "{:?}", node.stats());
    assert_eq!(node.stats().skipped, 0);
}

#[test]
fn small_values_stay_in_memory_while_large_ones_are_demoted() {
    let mut node = FlashNode::open(&Setup::new(1, 4 << 20, &[64 << 20]), Faults::NONE, 0);
    node.engine.flash_settings().expect("it has flash").set_value_bytes_min(512);
    fill(&mut node, 0..5000, 50);
    fill(&mut node, 5000..35_000, 1000);
    assert_eq!(held(&mut node, 0..5000, 50), 5000);
    assert_eq!(node.stats().hits, 0);
}

#[test]
fn a_hot_record_returns_to_memory_and_keeps_its_fetched_bit() {
    let mut node = FlashNode::open(&Setup::new(1, 2 << 20, &[16 << 20]), Faults::NONE, 0);
    node.engine.flash_settings().expect("it has flash").set_recache_rate(5);
    fill(&mut node, 0..1, 1000);
    node.demote_all();
    for _ in 0..20 {
        assert_eq!(held(&mut node, 0..1, 1000), 1);
        node.turn();
    }
    assert_eq!((node.stats().reads, node.stats().loaded, node.stats().records), (5, 1, 0));
    let found = node.reader.get(KeyHash::of(&key(0)), &key(0), node.now);
    assert!(matches!(found, ringcache_engine::Lookup::Hit(record) if record.fetched()));
}

#[test]
fn the_wear_limit_bounds_the_writes_and_prefers_fetched_records() {
    let mut setup = Setup::new(1, 1 << 20, &[64 << 20]);
    setup.flash.write_bytes_per_day = Some(24 * (8 << 20));
    let mut node = FlashNode::open(&setup, Faults::NONE, 0);
    fill(&mut node, 0..20_000, 1000);
    let demoted_mib = |node: &FlashNode| (node.stats().demoted * 1052 + (1 << 19)) >> 20;
    assert_eq!((demoted_mib(&node), node.stats().limited_shards), (4, 1));
    for number in 20_000..40_000 {
        fill(&mut node, number..number + 1, 1000);
        held(&mut node, number..number + 1, 1000);
    }
    assert_eq!(demoted_mib(&node), 8);
    node.pass(3_600_000);
    node.turn();
    assert_eq!(node.stats().limited_shards, 0);
    assert_eq!(node.stats().skipped, node.sum(|it| it.evictions));
}
