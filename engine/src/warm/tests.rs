//! Ends a node between two stores to its memory file, and compares what the next one serves with
//! what readers saw at that moment. `MODEL_SEEDS` sets the number of crashes in each test.

#[path = "../../../tests/support/src/random.rs"]
mod random;

#[cfg(test)]
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::catalog::CRASH_IN;
use crate::record::Draft;
use crate::*;
use random::Random;

const KEYS: u64 = 1500;

struct Node {
    file: File,
    engine: Engine,
    shards: Vec<Shard>,
    reader: Reader,
    now: Now,
    /// The key of the current write, which is empty for a flush, and its new value.
    writing: Option<(Vec<u8>, Option<Vec<u8>>)>,
}

fn file() -> File {
    let path = format!(
        "/dev/shm/ringcache-crash-{}-{:?}",
        std::process::id(),
        std::thread::current().id()
    );
    let file = File::create_new(&path).unwrap();
    fs::remove_file(path).unwrap();
    file
}

fn key(number: u64) -> Vec<u8> {
    format!("key{number:04}").into_bytes()
}

/// A value that is full of valid records of a key that nobody writes.
fn forged(version: u64, bytes: u64, now: Now) -> Vec<u8> {
    let (mut value, ghost) = (vec![0], key(KEYS));
    let record = Draft {
        kind: RecordKind::Value,
        ..Draft::tombstone(
            Version(Version::last_of(now.unix_millis).0 - version % 4096),
            &ghost,
            now,
        )
    };
    while value.len() < bytes as usize {
        record.append_to(&mut value);
    }
    value.truncate(bytes as usize);
    value
}

impl Node {
    fn start(
        options: &EngineOptions,
        file: File,
        metadata: Option<&[u8]>,
        now: Now,
    ) -> (Self, StartOutcome) {
        let memory = MemoryFile {
            file: file.try_clone().unwrap().into(),
            identity: u128::from(now.unix_millis).to_le_bytes(),
        };
        let (engine, shards, outcome) =
            Engine::open_in_file(options, 1, memory, metadata, now).unwrap();
        (Self { reader: engine.reader(), file, engine, shards, now, writing: None }, outcome)
    }

    fn new(options: &EngineOptions) -> Self {
        Self::start(options, file(), None, Now::from_unix_millis(1_800_000_000_000)).0
    }

    fn restart(self, options: &EngineOptions) -> (Self, StartOutcome) {
        Self::start(options, self.file, self.engine.crash_metadata().as_deref(), self.now)
    }

    fn shard(&mut self, key: &[u8]) -> &mut Shard {
        &mut self.shards[usize::from(KeyHash::of(key).shard(self.engine.shards()).0)]
    }

    fn apply(&mut self, key: &[u8], op: Op<'_>) {
        let now = self.now;
        self.shard(key).apply(&Write { hash: KeyHash::of(key), key, op }, now);
    }

    fn get(&mut self, key: &[u8]) -> Option<(Vec<u8>, u64, Expiry)> {
        self.reader.end_turn();
        let Lookup::Hit(record) = self.reader.get(KeyHash::of(key), key, self.now) else {
            return None;
        };
        Some((record.value().to_vec(), record.cas(), record.expiry()))
    }

    fn turn(&mut self) {
        self.reader.end_turn();
        self.now = Now::from_unix_millis(self.now.unix_millis + 20);
        for shard in &mut self.shards {
            shard.maintain(self.now);
            shard.pack_alone(self.now);
            shard.poll_flash(self.now);
            while let Some(io) = shard.next_flash_io() {
                let result = Ok(io.bytes().len());
                shard.finish_flash_io(io, &result, self.now);
            }
        }
    }

    fn step(&mut self, random: &mut Random, longest: u64) {
        let (key, soon) =
            (key(random.below(KEYS)), Seconds(self.now.seconds.0 + random.below(3) as u32));
        let expiry = if random.one_in(8) { Expiry::at(soon) } else { Expiry::NEVER };
        let bytes = if random.one_in(3) { random.below(longest) } else { 200 };
        let value = forged(random.next(), bytes, self.now);
        let (key, op, new) = match random.below(20) {
            _ if random.one_in(20_000) => {
                (Vec::new(), Op::Flush { at: random.one_in(2).then_some(soon) }, None)
            }
            0 => return self.turn(),
            1 | 2 => (key, Op::Delete(Delete::default()), None),
            3 => (key, Op::Touch { expiry, fetches: true }, None),
            _ => (
                key,
                Op::Store(Store::set(&value, 0, expiry)),
                (!expiry.is_past(self.now)).then(|| value.clone()),
            ),
        };
        self.writing = Some((key.clone(), new));
        self.apply(&key, op);
        self.writing = None;
    }

    fn run_to_crash(&mut self, random: &mut Random, longest: u64) {
        (0..2000).for_each(|_| self.step(random, longest));
        CRASH_IN.set(1 + random.below(3000));
        let ended = catch_unwind(AssertUnwindSafe(|| {
            loop {
                self.step(random, longest);
            }
        }));
        assert!(ended.is_err_and(|it| it.is::<()>()));
    }

    fn overwrite_flash_to_crash(&mut self, point: u64) {
        let keys = (0..KEYS).map(key).filter(|key| self.shard(key).bytes_on_flash(key).is_some());
        let (keys, set) = (Vec::from_iter(keys), Op::Store(Store::set(b"new", 0, Expiry::NEVER)));
        CRASH_IN.set(point);
        let ended =
            catch_unwind(AssertUnwindSafe(|| keys.iter().for_each(|key| self.apply(key, set))));
        assert!(ended.is_err_and(|it| it.is::<()>()));
    }
}

fn crashes() -> u64 {
    std::env::var("MODEL_SEEDS").map_or(60, |it| it.parse().unwrap())
}

fn check_crashes(
    mut options: EngineOptions,
    longest: u64,
    prepare: impl Fn(&mut Node, &mut EngineOptions),
) {
    let (mut node, mut random, mut hits) = (Node::new(&options), Random(longest), 0);
    for round in 0..crashes() {
        prepare(&mut node, &mut options);
        node.run_to_crash(&mut random, longest);
        let (writing, seen) =
            (node.writing.take(), Vec::from_iter((0..=KEYS).map(|it| node.get(&key(it)))));
        let outcome;
        (node, outcome) = node.restart(&options);
        for (key, seen) in (0..).map(key).zip(seen) {
            let found = node.get(&key);
            let is_new = writing.as_ref().is_some_and(|(written, new)| {
                key.starts_with(written) && new.as_ref() == found.as_ref().map(|it| &it.0)
            });
            let brief = [&seen, &found]
                .map(|it| it.as_ref().map(|(value, cas, expiry)| (value.len(), cas, expiry)));
            assert!(
                found == seen || is_new,
                "round {round}, {}: {brief:?} {outcome:?}",
                key.escape_ascii()
            );
            hits += u64::from(found.is_some());
            // A second record of the key would show now.
            if writing.as_ref().is_some_and(|it| it.0 == key) {
                node.apply(&key, Op::Delete(Delete::default()));
                assert_eq!(node.get(&key), None, "round {round}");
            }
        }
    }
    assert!(hits > 100 * crashes(), "{hits}");
}

fn options(memory_bytes: u64, log_changes: bool) -> EngineOptions {
    EngineOptions {
        memory_bytes,
        log_changes,
        shards: 2,
        item_bytes_max: 1 << 16,
        ..Default::default()
    }
}

#[test]
fn overwrites_in_place_survive_crashes() {
    check_crashes(options(16 << 20, false), 4, |_, _| ());
}

#[test]
fn a_full_cache_survives_crashes() {
    check_crashes(options(2 << 20, false), 20_000, |_, _| ());
}

#[test]
fn a_crash_may_precede_a_change_of_the_shards() {
    check_crashes(options(32 << 20, true), 5_000, |_, options| {
        options.shards = 1 + options.shards % 3
    });
}

#[test]
fn packed_records_survive_crashes() {
    check_crashes(options(1 << 20, true), 8_000, |node, _| {
        node.engine.add_compression(&mut node.shards, &[])
    });
}

#[test]
fn a_crash_leaves_each_key_in_one_tier() {
    let (options, mut flash) = (options(1 << 20, false), FlashOptions::new(vec![16 << 20], 1));
    flash.write_buffer_bytes = 128 << 10;
    let (mut node, mut random, mut kept) = (Node::new(&options), Random(1), 0);
    node.engine.add_flash(&mut node.shards, &flash).unwrap();
    for round in 0..crashes() {
        node.engine.mirror_flash(&mut node.shards).unwrap();
        match round % 2 {
            0 => node.run_to_crash(&mut random, 20_000),
            _ => node.overwrite_flash_to_crash(1 + round / 2 % 12),
        }
        let seen =
            Vec::from_iter((0..KEYS).map(key).map(|key| node.shard(&key).bytes_on_flash(&key)));
        let saved =
            Engine::flash_after_crash(&node.file, &node.engine.crash_metadata().unwrap()).unwrap();
        node = node.restart(&options).0;
        node.engine.add_flash(&mut node.shards, &flash).unwrap();
        node.engine.load_flash(&mut node.shards, &saved, node.now).unwrap();
        for (key, seen) in (0..).map(key).zip(seen) {
            if let Some(bytes) = node.shard(&key).bytes_on_flash(&key) {
                assert!(seen == Some(bytes) && node.get(&key).is_none(), "round {round}");
                kept += 1;
            }
        }
    }
    assert!(kept > 100 * crashes(), "{kept}");
}

#[test]
fn flushes_survive_a_crash() {
    let (options, set) =
        (options(16 << 20, false), Op::Store(Store::set(b"value", 0, Expiry::NEVER)));
    let mut node = Node::new(&options);
    let later = Op::Flush { at: Some(Seconds(node.now.seconds.0 + 1)) };
    for (key, op) in [("old", set), ("", Op::Flush { at: None }), ("", later), ("new", set)] {
        node.apply(key.as_bytes(), op);
    }
    let mut node = node.restart(&options).0.restart(&options).0;
    assert!(node.get(b"old").is_none() && node.get(b"new").is_some());
    node.now = Now::from_unix_millis(node.now.unix_millis + 2000);
    assert_eq!(node.restart(&options).0.get(b"new"), None);
}

#[test]
fn a_wrong_length_never_leads_to_a_record_inside_a_value() {
    let options = options(16 << 20, false);
    let mut node = Node::new(&options);
    node.apply(&key(0), Op::Store(Store::set(&forged(0, 37, node.now), 0, Expiry::NEVER)));
    node.file.write_all_at(&[1], node.engine.slab_bytes() + 16).unwrap();
    let (node, outcome) = node.restart(&options);
    assert_eq!(outcome, StartOutcome::Loaded(LoadSummary { lost: 1, ..Default::default() }));
    node.file.set_len(1 << 20).unwrap();
    assert!(matches!(node.restart(&options).1, StartOutcome::Refused(_)));
}
