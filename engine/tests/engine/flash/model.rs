//! Several clients against a map, while records move between the tiers.

use std::collections::{HashMap, HashSet};

use ringcache_engine::{
    Arithmetic, Delete, Expiry, Op, Outcome, SlotCursor, Status, Store, StoreMode,
};

use super::disk::Faults;
use super::node::{FlashNode, Setup};
use crate::harness::{Random, VisibleRecord, expiry, seeds};

const CLIENTS: usize = 6;

#[derive(Clone, Debug)]
enum Command {
    Get { loads: bool },
    Store { mode: StoreMode, compare: Option<u64>, value: Vec<u8>, flags: u32, expiry: Expiry },
    Delete,
    Increment,
    Touch(Expiry),
}

#[derive(Clone, Copy, PartialEq)]
enum Wait {
    No,
    ForReader,
    ForShard,
}

struct Client {
    key: Vec<u8>,
    command: Command,
    wait: Wait,
}

/// A scan of all shards, which must visit each key once that exists throughout.
struct Scan {
    cursors: Vec<SlotCursor>,
    seen: HashSet<Vec<u8>>,
    lasting: HashSet<Vec<u8>>,
}

pub struct World {
    pub node: FlashNode,
    pub random: Random,
    pub model: HashMap<Vec<u8>, VisibleRecord>,
    /// Whether records may disappear. One that a client has missed must never return.
    pub may_lose: bool,
    clients: Vec<Option<Client>>,
    scan: Option<Scan>,
    keys: u64,
    longest: u64,
}

impl World {
    pub fn new(node: FlashNode, seed: u64, (keys, longest): (u64, u64), may_lose: bool) -> Self {
        let (random, clients) = (Random(seed), (0..CLIENTS).map(|_| None).collect());
        Self { node, random, model: HashMap::new(), may_lose, clients, scan: None, keys, longest }
    }

    pub fn alive(&self, key: &[u8]) -> Option<&VisibleRecord> {
        self.model.get(key).filter(|record| !record.expiry.is_past(self.node.now))
    }

    fn forget(&mut self, key: &[u8]) {
        self.model.remove(key);
        self.scan.iter_mut().for_each(|scan| _ = scan.lasting.remove(key));
    }

    fn note_miss(&mut self, key: &[u8]) {
        assert!(self.may_lose || self.alive(key).is_none(), "{:?} is lost", self.alive(key));
        self.forget(key);
    }

    fn choose(&mut self) -> Client {
        let random = &mut self.random;
        let key = format!("key:{}", random.below(self.keys)).into_bytes();
        let length = if random.one_in(4) { random.below(self.longest) } else { random.below(600) };
        let value = match random.next() {
            number if number % 8 == 0 => (number % 1000).to_string().into_bytes(),
            number => (0..length).map(|at| (number >> (at % 57)) as u8 | 0x80).collect(),
        };
        let (flags, expiry) = (random.below(2) as u32, expiry(random, self.node.now.seconds));
        let store = |mode, compare| Command::Store { mode, compare, value, flags, expiry };
        let command = match random.below(20) {
            0..=5 => Command::Get { loads: random.one_in(6) },
            6 => Command::Delete,
            7 => Command::Increment,
            8 => Command::Touch(expiry),
            9 => store(StoreMode::Add, None),
            10 => store(StoreMode::Replace, None),
            11 if self
                .model
                .get(&key)
                .is_none_or(|it| it.value.len() + (length as usize) < 4000) =>
            {
                store(StoreMode::Append, None)
            }
            12 => store(StoreMode::Set, Some(self.model.get(&key).map_or(1, |it| it.cas))),
            _ => store(StoreMode::Set, None),
        };
        Client { key, command, wait: Wait::No }
    }

    /// Returns the reason to wait, or `None` if the command is done.
    fn attempt(&mut self, number: usize, Client { key, command, .. }: &Client) -> Option<Wait> {
        let op = match *command {
            Command::Get { loads } => {
                let late_misses = self.node.stats().late_misses;
                let Some(found) = self.node.try_get(key, number as u64, loads) else {
                    return Some(Wait::ForReader);
                };
                // Only the miss of a stalled disk leaves its record in place.
                if self.node.stats().late_misses == late_misses {
                    self.check(key, found.as_ref());
                }
                return None;
            }
            Command::Store { mode, compare, ref value, flags, expiry } => {
                Op::Store(Store { mode, compare, ..Store::set(value, flags, expiry) })
            }
            Command::Delete => Op::Delete(Delete::default()),
            Command::Touch(expiry) => Op::Touch { expiry, fetches: true },
            Command::Increment => Op::Arithmetic(Arithmetic {
                delta: 1,
                decrement: false,
                compare: None,
                explicit_cas: None,
                create: None,
                expiry: None,
            }),
        };
        let Some(outcome) = self.node.try_apply(key, op) else {
            let waits = self.node.shard_of(key).waits_for_flash();
            return Some(if waits { Wait::ForShard } else { Wait::No });
        };
        self.note_outcome(key, command, outcome);
        None
    }

    pub fn check(&mut self, key: &[u8], found: Option<&VisibleRecord>) {
        match found {
            None => self.note_miss(key),
            Some(_) => assert_eq!(found, self.alive(key), "an old or corrupted value"),
        }
    }

    fn note_outcome(&mut self, key: &[u8], command: &Command, outcome: Outcome) {
        use StoreMode::{Add, Append, Set};
        let (old, cas) = (self.alive(key).cloned(), outcome.cas);
        let present = || old.clone().unwrap_or_else(|| panic!("{command:?} found an old record"));
        let new = match (command.clone(), outcome.status) {
            (Command::Store { mode: Add, .. }, Status::NotStored) => present(),
            (_, Status::NotFound | Status::NotStored) => return self.note_miss(key),
            (Command::Store { compare, .. }, Status::Exists) => {
                assert_ne!(compare, Some(present().cas));
                present()
            }
            (Command::Store { mode: Append, value, .. }, Status::Stored) => {
                VisibleRecord { value: [present().value, value].concat(), cas, ..present() }
            }
            (Command::Store { mode, compare, value, flags, expiry }, Status::Stored) => {
                match (mode, compare) {
                    (Add, _) => self.note_miss(key),
                    (Set, None) => {}
                    _ => assert!(compare.is_none_or(|it| it == present().cas) && old.is_some()),
                }
                VisibleRecord { value, flags, expiry, cas }
            }
            (Command::Delete, Status::Deleted) => {
                // A stalled disk cannot tell whether the record had expired.
                (self.node.stats().stalled == 0).then(present);
                return self.forget(key);
            }
            (Command::Touch(expiry), Status::Touched) => VisibleRecord { expiry, ..present() },
            (Command::Increment, Status::Stored) => {
                let before = present().value;
                let digits = before.split(|byte| *byte == b' ').next().expect("a first part");
                assert_eq!(String::from_utf8_lossy(digits).parse(), Ok(outcome.number - 1));
                // After leading zeros, the number is shorter than the value, and is padded.
                let value = format!("{:<1$}", outcome.number, before.len()).into_bytes();
                VisibleRecord { value, cas, ..present() }
            }
            (_, Status::NonNumeric | Status::TooLarge) => present(),
            other => panic!("{other:?}"),
        };
        if old.is_none() {
            self.forget(key);
        }
        self.model.insert(key.to_vec(), new);
    }

    fn scan(&mut self) {
        let begin = || Scan {
            cursors: vec![SlotCursor::all(); self.node.shards.len()],
            seen: HashSet::new(),
            lasting: self.model.keys().cloned().collect(),
        };
        let (mut scan, now) = (self.scan.take().unwrap_or_else(begin), self.node.now);
        for (cursor, shard) in scan.cursors.iter_mut().zip(&self.node.shards) {
            cursor.visit(shard, now, |record| {
                let expected = self.model.get(record.key()).map(|it| (&it.value[..], it.cas));
                assert_eq!(Some((record.value(), record.cas())), expected);
                assert!(scan.seen.insert(record.key().to_vec()), "a key is visited twice");
                !self.random.one_in(4)
            });
        }
        if !scan.cursors.iter().all(SlotCursor::is_done) {
            return self.scan = Some(scan);
        }
        let missed = scan.lasting.difference(&scan.seen).filter(|key| self.alive(key).is_some());
        assert!(self.may_lose || missed.count() == 0, "the scan has missed a key");
    }

    /// One turn. With `starts`, idle clients begin new commands. Returns whether all are idle.
    pub fn turn(&mut self, starts: bool) -> bool {
        for number in 0..CLIENTS {
            let client = self.clients[number].take().or_else(|| starts.then(|| self.choose()));
            let Some(mut client) = client else { continue };
            let wait = match client.wait {
                Wait::ForReader if !self.node.woken.contains(&(number as u64)) => Some(client.wait),
                Wait::ForShard if !self.node.has_advanced => Some(client.wait),
                _ => self.attempt(number, &client),
            };
            client.wait = wait.unwrap_or(Wait::No);
            self.clients[number] = wait.map(|_| client);
        }
        self.scan();
        let (now, random) = (self.node.now, &mut self.random);
        for shard in self.node.shards.iter_mut().filter(|_| starts) {
            random.one_in(6).then(|| shard.demote_all(now));
            random.one_in(12).then(|| shard.write_flash_buffers(now));
        }
        if starts && random.one_in(150) {
            self.node.apply(b"", Op::Flush { at: None });
            self.model.clear();
        }
        self.node.pass(self.random.below(if self.may_lose { 80 } else { 20 }));
        self.node.turn();
        self.clients.iter().all(Option::is_none)
    }

    /// Ends all commands, and compares every key with the model.
    pub fn finish(&mut self) {
        assert!((0..5000).any(|_| self.turn(false)), "a client waits forever");
        self.scan = None;
        for key in (0..self.keys).map(|number| format!("key:{number}").into_bytes()) {
            let late_misses = self.node.stats().late_misses;
            let found = self.node.get_within(&key, 1);
            if self.node.stats().late_misses == late_misses {
                self.check(&key, found.as_ref());
            }
        }
    }
}

/// Names the seed of a failed run.
pub struct Seed(pub u64);

impl Drop for Seed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("repeat with MODEL_FIRST={} MODEL_SEEDS=1", self.0);
        }
    }
}

pub fn small_setup(random: &mut Random, file_kib_per_shard: u64) -> Setup {
    let shards = 1 + random.below(2);
    let all = shards * file_kib_per_shard * 1024;
    let files = if random.one_in(3) { vec![all / 2 + 4096; 2] } else { vec![all + 4096] };
    let mut setup = Setup::new(shards as u16, shards * 160 * 1024, &files);
    setup.engine.item_bytes_max = 12_000;
    setup.engine.log_changes = random.one_in(2);
    setup.flash.write_buffer_bytes = 32 << 10 << random.below(4);
    setup
}

fn run(seed: u64, faults: Faults, file_kib_per_shard: u64, may_lose: bool) -> FlashNode {
    let (_seed, mut random) = (Seed(seed), Random(!seed));
    let mut setup = small_setup(&mut random, file_kib_per_shard);
    setup.flash.wait_millis = if may_lose { 100 } else { 10_000 };
    let node = FlashNode::open(&setup, faults, seed);
    node.engine.flash_settings().expect("it has flash").set_recache_rate(random.below(4) as u32);
    let mut world = World::new(node, seed, (20 + random.below(100), 7000), may_lose);
    (0..250).for_each(|_| _ = world.turn(true));
    world.finish();
    if random.one_in(3) {
        // Records in memory are lost.
        let mut next = World::new(world.node.restart(&setup), seed, (world.keys, 7000), true);
        next.model = world.model;
        (0..50).for_each(|_| _ = next.turn(true));
        next.finish();
        return next.node;
    }
    world.node
}

/// `MODEL_SEEDS=20000` runs the long campaign.
#[test]
fn a_disk_that_delays_reorders_fails_and_loses_never_causes_an_old_or_corrupted_value() {
    let mut totals = [0; 5];
    for seed in seeds(300) {
        let faults = Faults { delay: seed % 8, one_in: [0, 8, 30, 100][seed as usize / 8 % 4] };
        let stats = run(seed, faults, 160 << (seed / 32 % 2), true).stats();
        let counts = [stats.hits, stats.rescued, stats.evicted, stats.errors, stats.corrupted];
        totals.iter_mut().zip(counts).for_each(|(total, count)| *total += count);
    }
    assert!(seeds(300).count() < 64 || !totals.contains(&0), "a path has not run: {totals:?}");
}

#[test]
fn with_a_sound_disk_and_room_every_command_behaves_as_in_memory() {
    for seed in seeds(200) {
        run(seed, Faults { delay: seed % 8, one_in: 0 }, 2048, false);
    }
}
