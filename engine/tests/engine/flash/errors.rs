//! Disks that fail, hang or return other bytes, and saved indexes that do not fit.

use ringcache_engine::{
    Delete, Expiry, FlashLoadError, KeyHash, Lookup, Op, RemovalReason, SlotCursor, Status, Store,
    StoreMode, Write,
};

use super::capacity::{fill, held, key, value};
use super::disk::{Disk, Faults};
use super::node::{FlashNode, Setup};
use crate::harness::Random;

fn setup() -> Setup {
    Setup::new(1, 2 << 20, &[32 << 20])
}

fn filled(count: u64) -> FlashNode {
    let mut node = FlashNode::open(&setup(), Faults::NONE, 0);
    fill(&mut node, 0..count, 1000);
    node.demote_all();
    node
}

#[test]
fn a_failing_disk_pauses_demotion_for_a_minute_while_memory_keeps_serving() {
    let mut node = filled(100);
    node.disk.is_broken = true;
    fill(&mut node, 100..20_000, 1000);
    assert_eq!(node.stats().paused_shards, 1);
    assert_eq!(held(&mut node, 19_000..20_000, 1000), 1000);
    assert_eq!(held(&mut node, 0..100, 1000), 0);
    assert_eq!(node.sum(|it| it.items) + node.sum(|it| it.evictions), 20_000);
    node.disk.is_broken = false;
    node.pass(60_000);
    fill(&mut node, 20_000..30_000, 1000);
    assert_eq!(node.stats().paused_shards, 0);
}

#[test]
fn a_hanging_disk_delays_commands_once_and_loses_no_record() {
    let mut node = filled(400);
    node.disk.is_hanging = true;
    let began = node.now.unix_millis;
    for number in 0..300 {
        let op = Op::Store(Store { mode: StoreMode::Add, ..Store::set(b"", 0, Expiry::NEVER) });
        let key = key(number);
        let write = Write { hash: KeyHash::of(&key), key: &key, op };
        assert_eq!(node.get_within(&key, 100), None);
        node.until(100, |it| it.shards[0].apply(&write, it.now).is_stalled().then_some(()));
    }
    assert!(node.now.unix_millis - began <= 4500);
    assert_eq!(node.apply(&key(398), Op::Delete(Delete::default())).status, Status::Deleted);
    node.apply(&key(399), Op::Touch { expiry: Expiry::PAST, fetches: false });
    node.pass(60_000);
    let began = node.now.unix_millis;
    for number in 400..20_000 {
        let value = value(number, 1000);
        node.until(1, |it| {
            it.try_apply(&key(number), Op::Store(Store::set(&value, 0, Expiry::NEVER)))
        });
    }
    assert!(node.now.unix_millis - began < 1000 && node.stats().skipped > 0);
    node.pass(60_000);
    node.turn();
    let stats = node.stats();
    assert!(stats.stalled > 0 && stats.in_flight <= 256, "{stats:?}");
    node.disk.is_hanging = false;
    node.turn();
    assert_eq!((node.stats().stalled, node.stats().records), (0, stats.demoted - 3));
    assert_eq!(held(&mut node, 0..400, 1000), 398);
}

/// Each read of this disk takes a minute.
#[test]
fn a_scan_waits_for_a_slow_disk_and_is_complete() {
    let (mut node, mut cursor, mut seen) = (filled(200), SlotCursor::all(), 0);
    node.disk.faults.delay = 60;
    node.until(1000, |node| {
        cursor.visit(&node.shards[0], node.now, |_| {
            seen += 1;
            true
        });
        cursor.is_done().then_some(())
    });
    assert_eq!((seen, node.stats().records), (200, 200));
}

#[test]
fn large_values_from_flash_share_the_limit_for_pinned_values() {
    let mut node = FlashNode::open(&setup(), Faults::NONE, 0);
    fill(&mut node, 0..1, 60_000);
    node.demote_all();
    let (key, hash) = (key(0), KeyHash::of(&key(0)));
    assert!(node.try_get(&key, 1, false).is_none());
    node.turn();
    let found = node.reader.get_with_flash(hash, &key, node.now, |_| false);
    let Ok(Lookup::Hit(record)) = found else { panic!("it was read") };
    let pinned: Vec<_> = std::iter::from_fn(|| record.pin()).take(100).collect();
    assert_eq!((pinned.len(), pinned[0].bytes()), (8, &value(0, 60_000)[..]));
    let unread = node.reader.on_flash(hash).expect("it is on flash");
    assert!(node.reader.is_pin_limit_near(unread));
    drop(pinned);
    assert!(!node.reader.is_pin_limit_near(unread));
}

#[test]
fn any_changed_byte_of_a_record_makes_it_a_miss() {
    for at in (0..64).chain([500, 1051]) {
        let mut node = filled(1);
        node.disk.files[0][4096 + at] ^= 4;
        assert_eq!(node.get(&key(0)), None, "{at}");
        node.turn();
        let reason = node.shards[0].removal_reason(&key(0), node.now);
        assert_eq!((node.stats().corrupted, reason), (1, Some(RemovalReason::FlashFailed)));
    }
}

/// The old record has the same key, length and address, and a valid checksum.
#[test]
fn a_lost_write_does_not_bring_back_the_record_of_an_earlier_start() {
    let old = filled(1).disk.files;
    let mut other = setup();
    other.flash.identity += 1;
    let mut node = FlashNode::open(&other, Faults::NONE, 0);
    node.set(&key(0), &value(1, 1000));
    node.demote_all();
    node.disk.files = old;
    assert_eq!(node.get(&key(0)), None);
}

#[test]
fn a_record_that_was_read_before_its_overwrite_or_delete_is_not_returned() {
    for is_delete in [false, true] {
        let mut node = filled(1);
        assert!(node.try_get(&key(0), 1, false).is_none());
        node.turn();
        assert_eq!(node.woken, [1]);
        match is_delete {
            true => _ = node.apply(&key(0), Op::Delete(Delete::default())),
            false => node.set(&key(0), b"new"),
        }
        node.shards[0].demote_all(node.now);
        assert_eq!(node.get(&key(0)), (!is_delete).then(|| b"new".to_vec()));
        assert_eq!(node.stats().reads, 1, "neither write needs a read");
    }
}

#[test]
fn a_restart_keeps_every_record_on_flash_and_a_pending_flush() {
    let mut node = filled(10_000);
    node.apply(&key(0), Op::Delete(Delete::default()));
    node.apply(b"", Op::Flush { at: Some(node.now.plus(500).seconds) });
    let mut node = node.restart(&setup());
    assert_eq!(node.sum(|it| it.items), 9999);
    fill(&mut node, 10_000..20_000, 1000);
    assert_eq!(held(&mut node, 0..20_000, 1000), 19_999);
    node.pass(500_000);
    node.turn();
    assert_eq!(held(&mut node, 0..20_000, 1000), 0);
}

#[test]
fn a_restart_evicts_nothing_from_a_full_file() {
    let mut node = filled(40_000);
    for end in (40_100..41_000).step_by(100) {
        fill(&mut node, end - 100..end, 1000);
        node.demote_all();
        let items = node.sum(|it| it.items);
        node = node.restart(&setup());
        (0..100).for_each(|_| node.turn());
        assert_eq!(node.sum(|it| it.items), items);
    }
}

#[test]
fn the_segments_that_restarts_leave_nearly_empty_are_merged() {
    let mut node = filled(0);
    for number in 0..300 {
        fill(&mut node, number..number + 1, 1000);
        node.demote_all();
        node = node.restart(&setup());
    }
    assert_eq!(held(&mut node, 0..300, 1000), 300);
}

#[test]
fn a_saved_index_with_another_layout_or_with_changed_bytes_is_harmless() {
    let (node, mut saved, mut random) = (filled(300), Vec::new(), Random(0));
    node.engine.save_flash(&node.shards, &mut saved).expect("a vector has room");
    let load = |setup: &Setup, saved: &[u8]| {
        let mut next = FlashNode::on_disk(setup, Disk::new(&[], Faults::NONE, 0));
        let result = next.engine.load_flash(&mut next.shards, saved, next.now);
        assert!(result.is_ok() || next.stats().records == 0);
        result
    };
    for other in [Setup::new(2, 2 << 20, &[32 << 20]), Setup::new(1, 2 << 20, &[33 << 20])] {
        assert_eq!(load(&other, &saved), Err(FlashLoadError::OtherLayout));
    }
    for _ in 0..300 {
        let at = random.below(saved.len() as u64) as usize >> random.below(5);
        assert_eq!(load(&setup(), &saved[..at]), Err(FlashLoadError::Malformed));
        let mut changed = saved.clone();
        changed[at] = random.next() as u8;
        _ = load(&setup(), &changed);
    }
}

#[test]
fn a_pause_of_the_process_does_not_count_as_a_slow_disk() {
    let mut node = filled(400);
    node.disk.is_hanging = true;
    let mut numbers = 400..;
    let mut write_after = |millis| {
        node.pass(millis);
        for number in numbers.by_ref().take(20_000) {
            let value = value(number, 1000);
            node.try_apply(&key(number), Op::Store(Store::set(&value, 0, Expiry::NEVER)));
            node.turn();
        }
        node.stats().skipped
    };
    assert_eq!([0, 500].map(&mut write_after), [0, 0]);
    assert!([20; 4].map(write_after)[3] > 0, "the wait has a limit");
}
