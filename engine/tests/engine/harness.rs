//! The harness of the engine's tests: nodes without sockets, a generator of random writes, and a
//! model of the records that these writes must produce.

#[path = "../../../tests/support/src/documents.rs"]
pub mod documents;
pub mod memory;

#[path = "../../../tests/support/src/random.rs"]
mod random;

pub use random::Random;
use std::collections::HashMap;

use ringcache_engine::{
    ClockGap, CopyMark, Delete, Engine, EngineOptions, Expiry, InstallMode, InstallOutcome,
    KeyHash, LargeRecord, Lookup, Now, Op, Outcome, Reader, Seconds, Shard, Status, Store,
    StoreMode, Write,
};

pub const START: u64 = 1_800_000_000_000;

/// The seeds of a randomized test: `usual` seeds starting at 0. The environment variables
/// `MODEL_SEEDS` and `MODEL_FIRST` override the count and the first seed.
pub fn seeds(usual: u64) -> std::ops::Range<u64> {
    let asked = std::env::var("MODEL_SEEDS").ok().and_then(|seeds| seeds.parse().ok());
    let first = std::env::var("MODEL_FIRST").ok().and_then(|seed| seed.parse().ok()).unwrap_or(0);
    first..first + asked.unwrap_or(usual)
}

/// A record as clients see it.
#[derive(Clone, PartialEq)]
pub struct VisibleRecord {
    pub value: Vec<u8>,
    pub flags: u32,
    pub expiry: Expiry,
    pub cas: u64,
}

impl std::fmt::Debug for VisibleRecord {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { value, flags, expiry, cas } = self;
        write!(
            out,
            "{} bytes from {:?}, flags {flags}, {expiry:?}, cas {cas}",
            value.len(),
            value.first()
        )
    }
}

pub struct Node {
    pub engine: Engine,
    pub shards: Vec<Shard>,
    pub reader: Reader,
    pub now: Now,
}

impl Node {
    pub fn open(options: &EngineOptions) -> Self {
        let (engine, shards) = Engine::open(options, 1).expect("memory");
        Self { reader: engine.reader(), engine, shards, now: Now::from_unix_millis(START) }
    }

    pub fn apply(&mut self, key: &[u8], op: Op<'_>) -> Outcome {
        let hash = KeyHash::of(key);
        let shard = usize::from(hash.shard(self.shards.len() as u16).0);
        let outcome = self.shards[shard].apply(&Write { hash, key, op }, self.now);
        self.reader.end_turn();
        outcome
    }

    /// Executes a client's flush on every shard.
    pub fn flush(&mut self, at: Option<Seconds>) {
        for shard in &mut self.shards {
            shard
                .apply(&Write { hash: KeyHash::of(b""), key: b"", op: Op::Flush { at } }, self.now);
        }
        self.reader.end_turn();
    }

    pub fn maintain(&mut self) {
        for shard in &mut self.shards {
            shard.maintain(self.now);
            shard.pack_alone(self.now);
        }
        self.reader.end_turn();
    }

    pub fn get(&self, key: &[u8]) -> Option<VisibleRecord> {
        match self.reader.get(KeyHash::of(key), key, self.now) {
            Lookup::Hit(record) => Some(VisibleRecord {
                value: record.value().to_vec(),
                flags: record.flags(),
                expiry: record.expiry(),
                cas: record.cas(),
            }),
            Lookup::Miss(_) => None,
        }
    }

    /// Counts an access to a key, which delays its eviction.
    pub fn access(&self, key: &[u8]) {
        if let Lookup::Hit(record) = self.reader.get(KeyHash::of(key), key, self.now) {
            record.mark_access(self.now.seconds);
        }
    }

    /// Installs all records of `bytes` in their shards.
    pub fn install(&mut self, mut bytes: &[u8], mark: Option<CopyMark>) {
        while !bytes.is_empty() {
            let (installed, total) = self.install_one(0, bytes, mark);
            if let InstallOutcome::WrongShard(shard) = installed {
                self.install_one(usize::from(shard.0), bytes, mark);
            }
            self.reader.end_turn();
            bytes = &bytes[total..];
        }
    }

    fn install_one(
        &mut self,
        shard: usize,
        bytes: &[u8],
        mark: Option<CopyMark>,
    ) -> (InstallOutcome, usize) {
        let mode = InstallMode::of_link(mark, ClockGap::default());
        for _ in 0..10_000 {
            let installed = self.shards[shard].install_in_mode(bytes, mode, self.now);
            match installed.expect("an intact record") {
                (InstallOutcome::TryAgain, _) => self.maintain(),
                installed => return installed,
            }
        }
        panic!("a record waits for memory without end")
    }

    pub fn evictions(&self) -> u64 {
        self.shards.iter().map(|shard| self.engine.stats(shard.id()).evictions).sum()
    }
}

/// The bytes of a large record in wire format.
pub fn wire_bytes(large: &LargeRecord) -> Vec<u8> {
    [&large.head[..], large.value.bytes(), &vec![0; usize::from(large.padding)]].concat()
}

/// The records that a node should have after its writes; `None` for a deleted key.
#[derive(Default)]
pub struct Model {
    pub keys: HashMap<Vec<u8>, Option<VisibleRecord>>,
    pub flush_at: Option<Seconds>,
}

/// The distribution of random writes.
#[derive(Clone, Copy, Debug)]
pub struct WriteMix {
    pub keys: u64,
    /// Maximum length of a value.
    pub longest: u64,
    /// On average, one in this many writes is a flush.
    pub flushes: u64,
}

impl Model {
    /// Applies one random write to `node` and to the model.
    pub fn write(&mut self, node: &mut Node, random: &mut Random, mix: WriteMix) {
        let key = format!("key:{}", random.below(mix.keys)).into_bytes();
        if random.one_in(mix.flushes) {
            return self.flush(node, random);
        }
        match random.below(12) {
            0 | 1 => {
                node.apply(&key, Op::Delete(Delete::default()));
                self.keys.insert(key, None);
            }
            2 => self.touch(node, random, key),
            3 => (0..4).for_each(|_| node.access(&key)),
            4 => self.append(node, random, key),
            _ => self.set(node, random, key, mix.longest),
        }
    }

    /// Sets, touches or deletes one key.
    pub fn write_key(
        &mut self,
        node: &mut Node,
        random: &mut Random,
        key: &[u8],
        longest: u64,
        is_delete: bool,
    ) {
        match random.below(6) {
            _ if is_delete => {
                node.apply(key, Op::Delete(Delete::default()));
            }
            0 => {
                let expiry = expiry(random, node.now.seconds);
                node.apply(key, Op::Touch { expiry, fetches: random.one_in(2) });
            }
            _ => self.set(node, random, key.to_vec(), longest),
        }
    }

    fn flush(&mut self, node: &mut Node, random: &mut Random) {
        let at = random.one_in(2).then(|| Seconds(node.now.seconds.0 + 1 + random.below(4) as u32));
        node.flush(at);
        self.flush_at = at;
        if at.is_none() {
            self.keys.values_mut().for_each(|record| *record = None);
        }
    }

    fn set(&mut self, node: &mut Node, random: &mut Random, key: Vec<u8>, longest: u64) {
        let length = if random.one_in(20) { random.below(longest) } else { random.below(200) };
        let (byte, flags) = (random.next() as u8, random.below(3) as u32);
        let value: Vec<u8> = (0..length).map(|at| byte.wrapping_add(at as u8)).collect();
        let expiry = expiry(random, node.now.seconds);
        let outcome = node.apply(&key, Op::Store(Store::set(&value, flags, expiry)));
        let record = match outcome.status {
            Status::Stored => Some(VisibleRecord { value, flags, expiry, cas: outcome.cas }),
            Status::NoMemory => None,
            status => panic!("{status:?}"),
        };
        self.keys.insert(key, record);
    }

    fn append(&mut self, node: &mut Node, random: &mut Random, key: Vec<u8>) {
        let part = vec![random.next() as u8; random.below(50) as usize];
        let store = Store { mode: StoreMode::Append, ..Store::set(&part, 0, Expiry::NEVER) };
        let outcome = node.apply(&key, Op::Store(store));
        if outcome.status == Status::Stored {
            let visible = self
                .keys
                .get_mut(&key)
                .and_then(Option::as_mut)
                .expect("only an existing key can be appended to");
            visible.value.extend_from_slice(&part);
            visible.cas = outcome.cas;
        }
    }

    fn touch(&mut self, node: &mut Node, random: &mut Random, key: Vec<u8>) {
        let expiry = expiry(random, node.now.seconds);
        let outcome = node.apply(&key, Op::Touch { expiry, fetches: random.one_in(2) });
        if outcome.status == Status::Touched {
            self.keys
                .get_mut(&key)
                .and_then(Option::as_mut)
                .expect("only an existing key can be touched")
                .expiry = expiry;
        }
    }

    /// Advances the clock of `node`.
    pub fn advance(&mut self, node: &mut Node, millis: u64) {
        node.now = Now::from_unix_millis(node.now.unix_millis + millis);
        if self.flush_at.is_some_and(|at| at <= node.now.seconds) {
            let at = self.flush_at.take().expect("checked above");
            let before = u64::from(at.0) * 1000;
            let is_before = |visible: &VisibleRecord| {
                ringcache_engine::Version(visible.cas).unix_millis() < before
            };
            self.keys
                .values_mut()
                .for_each(|record| *record = record.take().filter(|visible| !is_before(visible)));
        }
        node.maintain();
    }

    /// Checks that `copy` has every record of `source`. It may have records that `source` has
    /// evicted, but only in their latest version.
    pub fn compare(&self, source: &Node, copy: &Node, case: &str) {
        for (key, record) in &self.keys {
            let name = String::from_utf8_lossy(key);
            let alive = record.as_ref().filter(|visible| !visible.expiry.is_past(source.now));
            let (here, there) = (source.get(key), copy.get(key));
            if let Some(here) = &here {
                assert_eq!(
                    Some(here),
                    alive,
                    "{case}: {name} in the source differs from the model"
                );
                assert!(there.is_some(), "{case}: {name} is missing in the copy");
            }
            if let Some(there) = &there {
                assert_eq!(
                    Some(there),
                    alive,
                    "{case}: {name} in the copy is not the latest version"
                );
            }
        }
    }
}

pub fn expiry(random: &mut Random, now: Seconds) -> Expiry {
    match random.below(5) {
        0 => Expiry::at(Seconds(now.0 + 1 + random.below(4) as u32)),
        1 => Expiry::at(Seconds(now.0 + 1 + random.below(200) as u32)),
        2 => Expiry::at(Seconds(now.0 + 5000)),
        _ => Expiry::NEVER,
    }
}
