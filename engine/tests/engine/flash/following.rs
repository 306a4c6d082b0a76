//! Full copies, clears and digests of nodes whose records are on flash.

use std::collections::VecDeque;

use ringcache_engine::{
    Authority, ClearCursor, ClockGap, CopyMark, Cut, Delete, HashSeed, InstallMode, InstallOutcome,
    KeyHash, KeyTrace, LogCursor, LogStep, Op, RecordContent, Slot, SlotCursor, SlotDigests,
    SlotSpan, SourceShard, Status, SweepCursor, Version, record_bytes,
};

use super::disk::Faults;
use super::model::{Seed, World, small_setup};
use super::node::{FlashNode, Setup};
use crate::harness::{Random, seeds, wire_bytes};

/// The link from one shard of the source to the follower.
struct Link {
    cursor: LogCursor,
    part: SourceShard,
    mark: CopyMark,
    /// Records, and `None` for the end of the copy.
    queue: VecDeque<Option<Vec<u8>>>,
    sweeps: Vec<SweepCursor>,
    is_copied: bool,
    is_swept: bool,
    is_caught_up: bool,
}

impl Link {
    fn open(source: &FlashNode, number: usize, follower: &mut FlashNode, mark: CopyMark) -> Self {
        let (shard, shards) = (&source.shards[number], source.shards.len() as u16);
        let part = SourceShard { seed: HashSeed::own(), shards, shard: shard.id() };
        for target in &mut follower.shards {
            target.begin_copy(mark, Authority { number: 7, flushed: shard.flushed(), lost: 0 });
            target.prepare_copy(part, mark, shard.keys());
        }
        Self {
            cursor: LogCursor::new(Version::ZERO),
            part,
            mark,
            queue: VecDeque::new(),
            sweeps: vec![SweepCursor::default(); follower.shards.len()],
            is_copied: false,
            is_swept: false,
            is_caught_up: false,
        }
    }

    /// Returns false if the log has lost a change.
    fn send(&mut self, source: &mut FlashNode, bytes: usize) -> bool {
        let (shard, mut out) = (&mut source.shards[usize::from(self.part.shard.0)], Vec::new());
        if self.cursor.has_lost(shard) {
            return false;
        }
        let step = self.cursor.read(shard, source.now, bytes, &mut out);
        shard.set_followed(Some(self.cursor.followed()));
        if let LogStep::Large(large) = &step {
            out.extend(wire_bytes(large));
        }
        let mut rest = &out[..];
        while let Ok(length) = record_bytes(rest) {
            self.queue.push_back(rest.split_off(..length).map(<[u8]>::to_vec));
        }
        self.is_caught_up = matches!(step, LogStep::CaughtUp(_));
        if self.is_caught_up && !std::mem::replace(&mut self.is_copied, true) {
            self.queue.push_back(None);
        }
        true
    }

    fn receive(&mut self, follower: &mut FlashNode) {
        while let Some(next) = self.queue.front() {
            let mut shards = follower.shards.iter_mut();
            let is_done = match next {
                Some(record) => shards.all(|shard| {
                    let mark = (!self.is_swept).then_some(self.mark);
                    let mode = InstallMode::of_link(mark, ClockGap::default());
                    let (outcome, _) =
                        shard.install_in_mode(record, mode, follower.now).expect("intact");
                    outcome != InstallOutcome::TryAgain
                }),
                None => shards
                    .zip(&mut self.sweeps)
                    .all(|(shard, cursor)| shard.sweep_unmarked(cursor, self.mark, self.part)),
            };
            if !is_done {
                return;
            }
            self.is_swept |= self.queue.pop_front() == Some(None);
        }
    }
}

fn digests(node: &mut FlashNode) -> SlotDigests {
    let mut digests = SlotDigests::default();
    for number in 0..node.shards.len() {
        let mut cursor = SlotCursor::all();
        node.until(0, |node| {
            let shard = &node.shards[number];
            shard.digest_step(&mut cursor, &mut digests, &Cut::never(), node.now).then_some(())
        });
    }
    digests
}

/// A node with records of its own, some of which the source will not have.
fn busy_node(seed: u64, node: u8, keys: u64) -> World {
    let mut setup = small_setup(&mut Random(seed), 4096);
    (setup.engine.log_changes, setup.engine.node, setup.flash.wait_millis) = (true, node, 10_000);
    setup.engine.memory_bytes *= 4;
    let node = FlashNode::open(&setup, Faults { delay: seed % 4, one_in: 0 }, seed);
    node.engine.flash_settings().expect("it has flash").set_recache_rate(2);
    let mut world = World::new(node, seed, (keys, 7000), false);
    (0..seed % 3 * 40).for_each(|_| _ = world.turn(true));
    world.finish();
    world
}

#[test]
fn a_full_copy_has_the_records_of_both_tiers_while_they_move_and_change() {
    let mut copies = 0;
    for seed in seeds(150) {
        let _seed = Seed(seed);
        let (mut source, mut follower) =
            (busy_node(seed, 0, 150), busy_node(seed / 3, 1, 180).node);
        let mut mark = CopyMark::FIRST;
        let mut open = |source: &FlashNode, number, follower: &mut FlashNode| {
            (mark, copies) = (mark.next(), copies + 1);
            Link::open(source, number, follower, mark)
        };
        let numbers = 0..source.node.shards.len();
        let mut links: Vec<_> = numbers.map(|it| open(&source.node, it, &mut follower)).collect();
        let is_done = (0..5000).any(|turn| {
            let is_idle = source.turn(turn < seed % 7 * 15);
            follower.now = source.node.now;
            for (number, link) in links.iter_mut().enumerate() {
                if !link.send(&mut source.node, 1 + source.random.below(6000) as usize) {
                    *link = open(&source.node, number, &mut follower);
                }
                link.receive(&mut follower);
            }
            follower.shards.iter_mut().for_each(|shard| shard.demote_all(source.node.now));
            follower.turn();
            let has_ended = |link: &Link| link.is_caught_up && link.queue.is_empty();
            is_idle && turn >= seed % 7 * 15 && links.iter().all(has_ended)
        });
        assert!(is_done, "the copy does not end");
        for key in (0..180).map(|number| format!("key:{number}").into_bytes()) {
            assert_eq!(follower.get_within(&key, 0).as_ref(), source.alive(&key));
        }
        assert_eq!(digests(&mut follower).differing(&digests(&mut source.node)), []);
    }
    assert!(copies < 3 * seeds(150).count() + 2, "copies start over: {copies}");
}

fn filled(records: u32) -> FlashNode {
    let mut setup = Setup::new(1, 4 << 20, &[16 << 20]);
    setup.engine.log_changes = true;
    let mut node = FlashNode::open(&setup, Faults::NONE, 0);
    (0..records).for_each(|number| node.set(&number.to_le_bytes(), &[7; 600]));
    node.demote_all();
    node
}

#[test]
fn a_scan_reads_each_record_once_and_a_clear_reads_none() {
    let mut node = filled(5000);
    assert_eq!((digests(&mut node).records(), node.stats().reads), (5000, 5000));
    let slots = SlotSpan { first: Slot(100), last: Slot(9000) };
    let mut cursor = ClearCursor::new(slots);
    node.until(0, |node| node.shards[0].clear_slots(&mut cursor).then_some(()));
    assert_eq!(node.stats().reads, 5000);
    for key in (0..5000_u32).map(u32::to_le_bytes) {
        assert_eq!(node.get(&key).is_none(), slots.has(KeyHash::of(&key).slot()));
    }
}

#[test]
fn single_records_on_flash_are_digested_and_repeated() {
    let mut node = filled(100);
    let hashes: Vec<_> = (50..150_u32).map(|number| KeyHash::of(&number.to_le_bytes())).collect();
    let (mut done, mut found) = (0, Vec::new());
    node.until(0, |node| {
        done += node.shards[0].digest_keys(&hashes[done..], node.now, &mut found);
        (done == hashes.len()).then_some(())
    });
    assert!(found.iter().map(|digest| digest.hash).eq(hashes[..50].iter().copied()));

    let (mut cursor, mut out) = (LogCursor::new(node.shards[0].position()), Vec::new());
    assert!(node.shards[0].repeat(&mut KeyTrace::of(hashes[0]), node.now));
    node.until(0, |node| {
        cursor.read(&mut node.shards[0], node.now, 1 << 20, &mut out);
        (!out.is_empty()).then_some(())
    });
    let head = ringcache_engine::RecordHead::verify(&out).expect("a record");
    assert_eq!((head.hash(), head.total), (hashes[0], out.len()));
}

/// Goal: the record can change or move between the decision to evict and the discard.
#[test]
fn a_discard_spares_only_a_newer_record_and_reaches_the_followers() {
    let mut node = filled(100);
    let discard = Op::Delete(Delete::discard_up_to(node.shards[0].latest()));
    let [on_flash, loaded, replaced] = [0, 1, 2].map(u32::to_le_bytes);
    node.until(0, |node| node.try_get(&loaded, 1, true));
    node.set(&replaced, b"newer");
    assert_eq!(node.apply(&replaced, discard).status, Status::Exists);
    assert_eq!(node.get(&replaced), Some(b"newer".to_vec()));
    for key in [on_flash, loaded] {
        let mut cursor = LogCursor::new(node.shards[0].position());
        assert_eq!(node.apply(&key, discard).status, Status::Deleted);
        assert_eq!(node.get(&key), None);
        let mut logged = Vec::new();
        cursor.read(&mut node.shards[0], node.now, 1 << 20, &mut logged);
        let content = RecordContent::read(&logged).map(|(_, content)| content);
        assert_eq!(content.ok(), Some(RecordContent::Discarded), "{key:?}");
    }
}
