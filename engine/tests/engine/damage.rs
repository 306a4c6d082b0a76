//! Tests that flip bits in memory: only the corrupted records are lost. Readers never see wrong
//! data, and replicas continue to follow.

use std::fs::File;

use ringcache_engine::{
    Arithmetic, Authority, ClockGap, CopyMark, Delete, Engine, EngineOptions, Expiry, InstallMode,
    InstallOutcome, KeyHash, LogCursor, LogStep, LostRecord, MemoryFile, Now, Op, RecordError,
    ScrubCursor, SlotCursor, SourceShard, Status, Store, StoreMode, SweepCursor, Version,
    record_bytes,
};

use crate::harness::memory::{flip, in_file, is_intact, record_offsets};
use crate::harness::{Node, Random, seeds, wire_bytes};

const KEYS: u64 = 500;

/// Offsets at which a bit is flipped: in the version, the lengths, the checksum, the kind, the key
/// and the value.
const FLIP_OFFSETS: [u64; 13] = [0, 3, 7, 16, 17, 18, 19, 20, 24, 25, 28, 33, 40];

fn name(number: u64) -> Vec<u8> {
    format!("key:{number:04}").into_bytes()
}

/// The latest value of each key; empty if the key was deleted or may have been lost.
struct ExpectedValues(Vec<Vec<u8>>);

impl ExpectedValues {
    fn write(&mut self, node: &mut Node, random: &mut Random, count: u64) {
        for _ in 0..count {
            let number = random.below(KEYS);
            let length = if random.one_in(50) { 9_000 } else { 20 + random.below(300) };
            let value = vec![random.next() as u8; length as usize];
            node.apply(&name(number), Op::Store(Store::set(&value, 0, Expiry::NEVER)));
            self.0[number as usize] = value;
        }
        node.maintain();
    }

    /// Keys that were written and are missing.
    fn missing(&self, node: &Node, case: &str) -> Vec<u64> {
        let is_missing = |(number, value): (u64, &Vec<u8>)| match node.get(&name(number)) {
            Some(visible) => {
                assert!(
                    visible.value == *value,
                    "{case}: {number} has a value that was not written"
                );
                None
            }
            None => (!value.is_empty()).then_some(number),
        };
        (0..).zip(&self.0).filter_map(is_missing).collect()
    }
}

/// Flips a bit in a live or dead record of a random key, and returns the key. `None` if it has no
/// record.
fn damage(file: &File, random: &mut Random) -> Option<u64> {
    let victim = random.below(KEYS);
    let record_offsets: Vec<u64> = record_offsets(file, &name(victim))
        .into_iter()
        .filter(|start| is_intact(file, *start))
        .collect();
    let start = record_offsets.get(random.below(record_offsets.len().max(1) as u64) as usize)?;
    flip(
        file,
        start + FLIP_OFFSETS[random.below(FLIP_OFFSETS.len() as u64) as usize],
        random.below(8),
    );
    Some(victim)
}

/// Scrubs all memory and evacuates the corrupted slabs.
fn scrub(node: &mut Node) -> Vec<LostRecord> {
    let mut lost = Vec::new();
    for shard in &mut node.shards {
        let mut cursor = ScrubCursor::default();
        while !shard.scrub_step(&mut cursor, 50_000).is_done {}
        while shard.maintain(node.now) {
            node.reader.end_turn();
        }
        lost.extend(shard.take_damaged().into_iter().filter_map(|damaged| damaged.lost));
    }
    node.reader.end_turn();
    lost
}

/// Goal: a flipped bit is detected, no wrong data is returned, and no other record is lost. Method:
/// flips one bit after another, in live and in dead records.
#[test]
fn a_flipped_bit_costs_only_its_record() {
    let mut random = Random(seeds(1).start);
    let (mut node, file) = in_file(1 << 20);
    let mut written = ExpectedValues(vec![Vec::new(); KEYS as usize]);
    let mut found = [0; 2];
    for round in 0..200 {
        written.write(&mut node, &mut random, 200);
        let Some(victim) = damage(&file, &mut random) else { continue };
        let lost = scrub(&mut node);
        assert!(lost.len() <= 1, "round {round}: one record was changed, {} were lost", lost.len());
        let missing = written.missing(&node, &format!("round {round}"));
        assert_eq!(missing.len(), lost.len(), "round {round}: {missing:?} are missing");
        assert!(
            missing.iter().all(|number| *number == victim),
            "round {round}: {missing:?}, not {victim}"
        );
        for lost in lost {
            assert!(
                lost.trace.fits(KeyHash::of(&name(victim))),
                "round {round}: the trace matches the key"
            );
            assert!(lost.key.as_deref().is_none_or(|key| key == name(victim)), "round {round}");
            found[usize::from(lost.key.is_some())] += 1;
        }
        written.0[victim as usize].clear();
        node.apply(&name(victim), Op::Delete(Delete::default()));
    }
    assert!(
        found.iter().all(|count| *count > 5),
        "{found:?} corrupted records were live, without and with a readable key"
    );
    let stats = node.engine.stats(node.shards[0].id());
    assert_eq!(stats.damaged, found.iter().sum::<u64>());
}

/// Goal: without a scrubber, the cleaner and eviction find corrupted records and continue. Method:
/// flips bits of keys and lengths while writes exceed the memory many times.
#[test]
fn corruption_stops_neither_cleaning_nor_eviction() {
    for seed in seeds(3) {
        let mut random = Random(seed);
        let (mut node, file) = in_file((100 + 20 * (seed % 3)) << 10);
        let mut written = ExpectedValues(vec![Vec::new(); KEYS as usize]);
        for _ in 0..150 {
            written.write(&mut node, &mut random, 100);
            damage(&file, &mut random);
        }
        let stats = node.engine.stats(node.shards[0].id());
        assert!(
            stats.damaged_slabs > 5,
            "seed {seed}: {} corrupted slabs were found",
            stats.damaged_slabs
        );
        scrub(&mut node);
        written.missing(&node, &format!("seed {seed}"));
        (0..KEYS).for_each(|number| {
            node.apply(&name(number), Op::Delete(Delete::default()));
        });
        let stats = node.engine.stats(node.shards[0].id());
        assert_eq!(
            (stats.items, stats.tombstones),
            (0, KEYS),
            "seed {seed}: every record is accounted for"
        );
    }
}

/// A link that skips corrupted records.
struct Link {
    cursor: LogCursor,
    copies: u8,
}

impl Link {
    fn new() -> Self {
        Self { cursor: LogCursor::new(Version::ZERO), copies: 0 }
    }

    /// Reads until the cursor has caught up. If the log has lost a change, starts a full copy.
    fn catch_up(&mut self, source: &mut Node, target: &mut Node) {
        let mut mark = None;
        loop {
            if self.copies == 0 || self.cursor.has_lost(&source.shards[0]) {
                self.cursor = LogCursor::new(Version::ZERO);
                self.copies += 1;
                mark = Some((0..self.copies).fold(CopyMark::FIRST, |mark, _| mark.next()));
                let authority = Authority {
                    number: u64::from(self.copies),
                    flushed: source.shards[0].flushed(),
                    lost: 0,
                };
                target.shards[0].begin_copy(mark.expect("the mark was set above"), authority);
            }
            let mut out = Vec::new();
            match self.cursor.read(&mut source.shards[0], source.now, 50_000, &mut out) {
                LogStep::CaughtUp(_) => {
                    install(target, &out, mark);
                    break;
                }
                LogStep::Full => install(target, &out, mark),
                LogStep::Large(large) => install(target, &[out, wire_bytes(&large)].concat(), mark),
            }
            source.maintain();
        }
        if let Some(mark) = mark {
            let mut cursor = SweepCursor::default();
            while !target.shards[0].sweep_unmarked(&mut cursor, mark, SourceShard::WHOLE) {}
        }
        source.shards[0].set_followed(Some(self.cursor.followed()));
    }
}

fn install(target: &mut Node, mut bytes: &[u8], mark: Option<CopyMark>) {
    while !bytes.is_empty() {
        let installed = match mark {
            Some(mark) => {
                let mode = InstallMode::of_link(Some(mark), ClockGap::default());
                target.shards[0].install_in_mode(bytes, mode, target.now)
            }
            None => target.shards[0].install(bytes, target.now),
        };
        let total = match installed {
            Ok((installed, total)) => {
                assert!(installed != InstallOutcome::NoMemory);
                total
            }
            Err(RecordError::Checksum | RecordError::Version(_)) => {
                record_bytes(bytes).expect("the record's lengths are intact")
            }
            Err(error) => panic!("{error}"),
        };
        target.reader.end_turn();
        bytes = &bytes[total..];
    }
}

/// Goal: after a corrupted record was found on either node, primary and replica are equal again,
/// and no older value remains. Method: flips bits on both nodes; the primary deletes the records
/// that it has lost, and resends those that the replica has lost.
#[test]
fn primary_and_replica_are_equal_after_corruption() {
    for seed in seeds(3) {
        let mut random = Random(seed);
        let (mut primary, primary_file) = in_file(1 << 20);
        let (mut replica, replica_file) = in_file(4 << 20);
        let (mut link, mut written) =
            (Link::new(), ExpectedValues(vec![Vec::new(); KEYS as usize]));
        let mut repeated = 0;
        for round in 0..60 {
            let case = format!("seed {seed}, round {round}");
            written.write(&mut primary, &mut random, 200);
            if random.one_in(2) {
                damage(&primary_file, &mut random);
            }
            if random.one_in(2) {
                link.catch_up(&mut primary, &mut replica);
            }
            for lost in scrub(&mut primary) {
                if let Some(key) = lost.key.filter(|key| primary.get(key).is_none()) {
                    primary.apply(&key, Op::Delete(Delete::default()));
                }
            }
            link.catch_up(&mut primary, &mut replica);
            damage(&replica_file, &mut random);
            for mut lost in scrub(&mut replica) {
                if random.one_in(2) {
                    while !primary.shards[0].repeat(&mut lost.trace, primary.now) {}
                } else {
                    let (mut cursor, traces) = (SlotCursor::all(), [lost.trace]);
                    while !primary.shards[0].repeat_with_seed(&mut cursor, &traces, primary.now) {}
                }
                repeated += 1;
            }
            link.catch_up(&mut primary, &mut replica);
            written
                .missing(&primary, &case)
                .into_iter()
                .for_each(|number| written.0[number as usize].clear());
            assert_eq!(written.missing(&replica, &case), [], "{case}: keys missing on the replica");
        }
        assert!(repeated > 10, "seed {seed}: only {repeated} records had to be repeated");
    }
}

/// Goal: a scrub step is bounded even for a large record, and covers each of its bytes once.
#[test]
fn a_large_record_is_scrubbed_in_parts() {
    let (mut node, file) = in_file(4 << 20);
    node.apply(b"large", Op::Store(Store::set(&vec![7; 900_000], 0, Expiry::NEVER)));
    let pass = |node: &mut Node| {
        let (mut cursor, mut steps) = (ScrubCursor::default(), 0);
        loop {
            let scrubbed = node.shards[0].scrub_step(&mut cursor, 10_000);
            assert!(scrubbed.bytes <= 10_000);
            steps += 1;
            if scrubbed.is_done {
                return steps;
            }
        }
    };
    assert!(pass(&mut node) > 90);
    assert!(node.shards[0].take_damaged().is_empty());
    let [start] = record_offsets(&file, b"large")[..] else {
        panic!("expected exactly one record")
    };
    flip(&file, start + 33 + 899_999, 5);
    pass(&mut node);
    node.maintain();
    assert!(node.get(b"large").is_none());
    assert_eq!(node.shards[0].take_damaged().len(), 2, "one report each for slab and record");
}

/// Goal: after a length was corrupted, a warm restart loses one record, not all of them.
#[test]
fn a_warm_restart_drops_only_corrupted_records() {
    let (mut node, file) = in_file(1 << 20);
    (0..KEYS).for_each(|number| {
        node.apply(&name(number), Op::Store(Store::set(b"some value", 0, Expiry::NEVER)));
    });
    let [start] = record_offsets(&file, &name(77))[..] else {
        panic!("expected exactly one record")
    };
    flip(&file, start + 18, 0);
    let Node { engine, shards, reader, now } = node;
    drop(reader);
    let metadata = engine.save(shards, now).expect("the file is writable");
    drop(engine);
    let memory = MemoryFile { file: file.into(), identity: [8; 16] };
    let options = EngineOptions {
        memory_bytes: 1 << 20,
        slab_bytes: Some(4096),
        node: 1,
        log_changes: true,
        ..EngineOptions::default()
    };
    let (engine, shards, _) =
        Engine::open_in_file(&options, 1, memory, Some(&metadata), now).expect("memory");
    let node = Node {
        reader: engine.reader(),
        engine,
        shards,
        now: Now::from_unix_millis(now.unix_millis),
    };
    let missing: Vec<u64> = (0..KEYS).filter(|number| node.get(&name(*number)).is_none()).collect();
    assert_eq!(missing, [77]);
}

/// Goal: growth of the index finds corrupted keys, loses no other record, and reports what was
/// lost. Method: a small index, in which another hash often fits the entry's bucket.
#[test]
fn a_corrupted_key_is_found_when_the_index_grows() {
    for seed in seeds(10) {
        let mut random = Random(seed);
        let (mut node, file) = in_file(16 << 20);
        let set = |node: &mut Node, number: u64| {
            let outcome =
                node.apply(&name(number), Op::Store(Store::set(b"value", 0, Expiry::NEVER)));
            assert_eq!(outcome.status, Status::Stored);
        };
        (0..300).for_each(|number| set(&mut node, number));
        let victims: Vec<u64> = (0..300).filter(|_| random.one_in(10)).collect();
        let records: Vec<u64> =
            victims.iter().map(|number| record_offsets(&file, &name(*number))[0]).collect();
        records.iter().for_each(|start| flip(&file, start + 29 + random.below(7), random.below(8)));
        (1_000..6_000).for_each(|number| set(&mut node, number));
        while node.shards[0].maintain(node.now) {
            node.reader.end_turn();
        }
        let lost: Vec<LostRecord> =
            node.shards[0].take_damaged().into_iter().filter_map(|damaged| damaged.lost).collect();
        let unreported = victims.iter().filter(|number| {
            let hash = KeyHash::of(&name(**number));
            !lost.iter().any(|lost| lost.key.is_none() && lost.trace.fits(hash))
        });
        assert_eq!(
            unreported.count(),
            0,
            "seed {seed}: {} of {} were reported",
            lost.len(),
            victims.len()
        );
        assert_eq!(lost.len(), victims.len(), "seed {seed}");
        let there = (0..300).filter(|number| node.get(&name(*number)).is_some()).count();
        assert_eq!(there, 300 - victims.len(), "seed {seed}: intact records must survive");
    }
}

/// Goal: a corrupted length causes no read of other records or outside the memory.
#[test]
fn a_record_with_a_corrupted_length_is_a_miss() {
    for bit in [14, 20, 25, 31] {
        let (mut node, file) = in_file(1 << 20);
        node.apply(b"before", Op::Store(Store::set(b"1", 0, Expiry::NEVER)));
        node.apply(b"victim", Op::Store(Store::set(b"2", 0, Expiry::NEVER)));
        flip(&file, record_offsets(&file, b"victim")[0] + 16 + bit / 8, bit % 8);
        assert!(node.get(b"victim").is_none(), "bit {bit}");
        let mut out = Vec::new();
        SlotCursor::all().read(&node.shards[0], node.now, usize::MAX, &mut out);
        assert!(out.len() < 100, "bit {bit}: {} bytes are returned", out.len());
        let append = Store { mode: StoreMode::Append, ..Store::set(b"3", 0, Expiry::NEVER) };
        assert_eq!(node.apply(b"victim", Op::Store(append)).status, Status::NotStored, "bit {bit}");
        assert_eq!(scrub(&mut node).len(), 1, "bit {bit}");
        assert!(node.get(b"before").is_some());
    }
}

/// Goal: no operation copies a corrupted value into a new record, whose checksum would match.
#[test]
fn corruption_is_not_copied_into_new_records() {
    let append = Store { mode: StoreMode::Append, ..Store::set(b"0", 0, Expiry::NEVER) };
    let more = Arithmetic {
        delta: 1,
        decrement: false,
        compare: None,
        explicit_cas: None,
        create: None,
        expiry: None,
    };
    for op in [Op::Store(append), Op::Arithmetic(more)] {
        let (mut node, file) = in_file(1 << 20);
        node.apply(b"number", Op::Store(Store::set(b"5", 0, Expiry::NEVER)));
        flip(&file, record_offsets(&file, b"number")[0] + 28 + 6, 1);
        let outcome = node.apply(b"number", op);
        assert!(matches!(outcome.status, Status::NotStored | Status::NotFound), "{outcome:?}");
        assert_eq!(scrub(&mut node).len(), 1);
        assert!(node.get(b"number").is_none());
    }
}

/// Goal: a large record that is corrupted on its primary is not resent indefinitely. Method: the
/// replica requests it again.
#[test]
fn a_corrupted_large_record_is_sent_only_once() {
    let (mut node, file) = in_file(4 << 20);
    node.apply(b"small", Op::Store(Store::set(b"value", 0, Expiry::NEVER)));
    node.apply(b"large", Op::Store(Store::set(&[7; 50_000], 0, Expiry::NEVER)));
    flip(&file, record_offsets(&file, b"large")[0] + 40_000, 5);
    let mut acknowledged = LogCursor::new(Version::ZERO);
    acknowledged.begin(&mut node.shards[0]);
    let mut large = 0;
    for expects_corruption in [false, true] {
        let mut cursor = acknowledged.clone();
        if expects_corruption {
            cursor.expect_corruption();
        }
        for _ in 0..20 {
            match cursor.read(&mut node.shards[0], node.now, 1 << 20, &mut Vec::new()) {
                LogStep::CaughtUp(_) => break,
                LogStep::Large(_) => large += 1,
                LogStep::Full => {}
            }
            node.maintain();
        }
        assert!(cursor.position() > Version::ZERO, "everything else was returned");
        assert_eq!(large, 1, "the record is sent only until its checksum is verified");
    }
    assert!(node.get(b"large").is_none() && node.get(b"small").is_some());
}
