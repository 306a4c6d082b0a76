//! A node with a flash tier and without sockets, which runs the turns of its workers.

use ringcache_engine::{
    Engine, EngineOptions, Expiry, FlashOptions, FlashRequest, FlashStats, KeyHash, Lookup, Now,
    Op, Outcome, Reader, Shard, Status, Store, Write,
};

use super::disk::{Disk, Faults};
use crate::harness::{START, VisibleRecord};

/// The dimensions of a node.
#[derive(Clone, Debug)]
pub struct Setup {
    pub engine: EngineOptions,
    pub flash: FlashOptions,
}

impl Setup {
    pub fn new(shards: u16, memory_bytes: u64, file_bytes: &[u64]) -> Self {
        let item_bytes_max = (memory_bytes / 32) as u32;
        let engine = EngineOptions { shards, memory_bytes, item_bytes_max, ..Default::default() };
        let mut flash = FlashOptions::new(file_bytes.to_vec(), 1);
        flash.read_alignment = 512;
        Self { engine, flash }
    }
}

pub struct FlashNode {
    pub engine: Engine,
    pub shards: Vec<Shard>,
    pub reader: Reader,
    pub disk: Disk,
    pub now: Now,
    requests: Vec<FlashRequest>,
    /// The waiters that the last turn has woken.
    pub woken: Vec<u64>,
    /// Whether the last turn may have ended the wait of a write.
    pub has_advanced: bool,
}

impl FlashNode {
    pub fn open(setup: &Setup, faults: Faults, seed: u64) -> Self {
        Self::on_disk(setup, Disk::new(&setup.flash.file_bytes, faults, seed))
    }

    pub fn on_disk(setup: &Setup, disk: Disk) -> Self {
        let (engine, mut shards) = Engine::open(&setup.engine, 4).expect("memory");
        engine.add_flash(&mut shards, &setup.flash).expect("the files are large enough");
        let settings = engine.flash_settings().expect("it was added");
        settings.set_value_bytes_min(0);
        settings.set_recache_rate(0);
        let (reader, now) = (engine.reader(), Now::from_unix_millis(START));
        let (requests, woken) = (Vec::new(), Vec::new());
        Self { engine, shards, reader, disk, now, requests, woken, has_advanced: false }
    }

    pub fn stats(&self) -> FlashStats {
        self.engine.flash_stats().expect("it has flash")
    }

    pub fn sum(&self, field: fn(&ringcache_engine::ShardStats) -> u64) -> u64 {
        self.shards.iter().map(|shard| field(&self.engine.stats(shard.id()))).sum()
    }

    pub fn shard_of(&mut self, key: &[u8]) -> &mut Shard {
        let number = KeyHash::of(key).shard(self.shards.len() as u16).0;
        &mut self.shards[usize::from(number)]
    }

    pub fn pass(&mut self, millis: u64) {
        self.now = Now::from_unix_millis(self.now.unix_millis + millis);
    }

    /// Ends a turn of all workers, and begins the next one.
    pub fn turn(&mut self) {
        let (now, disk, reader) = (self.now, &mut self.disk, &mut self.reader);
        for (number, shard) in self.shards.iter_mut().enumerate() {
            shard.maintain(now);
            shard.pack_alone(now);
            shard.poll_flash(now);
            std::iter::from_fn(|| shard.next_flash_io()).for_each(|io| disk.start(number, io));
        }
        reader.poll_flash(now);
        std::iter::from_fn(|| reader.next_flash_io()).for_each(|io| disk.start(0, io));
        self.requests.extend(std::iter::from_fn(|| reader.next_flash_request()));
        reader.end_turn();
        for (number, io, result) in disk.turn() {
            match io.is_of_reader() {
                true => reader.finish_flash_io(io, &result),
                false => self.shards[number].finish_flash_io(io, &result, now),
            }
        }
        self.has_advanced = false;
        for shard in &mut self.shards {
            shard.poll_flash(now);
            self.has_advanced |= shard.take_flash_progress();
        }
        let serve = |request: &mut FlashRequest| {
            self.shards[usize::from(request.shard().0)].serve_flash_request(request, now)
        };
        self.requests.extract_if(.., serve).for_each(|done| reader.finish_flash_request(done));
        self.woken = std::iter::from_fn(|| reader.next_woken()).collect();
    }

    /// Runs turns until `step` has a result. Time passes only if `millis` is not 0.
    pub fn until<R>(&mut self, millis: u64, mut step: impl FnMut(&mut Self) -> Option<R>) -> R {
        for _ in 0..100_000 {
            if let Some(result) = step(self) {
                return result;
            }
            self.pass(millis);
            self.turn();
        }
        panic!("no progress: {:?}", self.stats());
    }

    pub fn try_apply(&mut self, key: &[u8], op: Op<'_>) -> Option<Outcome> {
        let (write, now) = (Write { hash: KeyHash::of(key), key, op }, self.now);
        Some(self.shard_of(key).apply(&write, now)).filter(|it| it.status != Status::TryAgain)
    }

    pub fn apply(&mut self, key: &[u8], op: Op<'_>) -> Outcome {
        self.until(0, |node| node.try_apply(key, op))
    }

    pub fn set(&mut self, key: &[u8], value: &[u8]) {
        let outcome = self.apply(key, Op::Store(Store::set(value, 0, Expiry::NEVER)));
        assert_eq!(outcome.status, Status::Stored);
    }

    /// `None` if `waiter` has to be woken first. With `loads`, the record must be in memory.
    pub fn try_get(&self, key: &[u8], waiter: u64, loads: bool) -> Option<Option<VisibleRecord>> {
        match self.reader.get_with_flash(KeyHash::of(key), key, self.now, |_| loads) {
            Ok(Lookup::Hit(record)) => {
                assert!(record.is_intact() && !(loads && record.is_on_flash()));
                record.mark_access(self.now.seconds);
                let (value, flags) = (record.value().to_vec(), record.flags());
                Some(Some(VisibleRecord {
                    value,
                    flags,
                    expiry: record.expiry(),
                    cas: record.cas(),
                }))
            }
            Ok(Lookup::Miss(_)) => Some(None),
            Err(unread) => {
                self.reader.await_flash(waiter, unread, []);
                None
            }
        }
    }

    /// Reads a key, while `millis` pass in each turn.
    pub fn get_within(&mut self, key: &[u8], millis: u64) -> Option<VisibleRecord> {
        let mut is_first = true;
        self.until(millis, |node| {
            let may_read = std::mem::take(&mut is_first) || node.woken.contains(&u64::MAX);
            may_read.then(|| node.try_get(key, u64::MAX, false)).flatten()
        })
    }

    pub fn get(&mut self, key: &[u8]) -> Option<Vec<u8>> {
        self.get_within(key, 0).map(|record| record.value)
    }

    /// Writes the buffers, and waits for the disk.
    pub fn sync(&mut self) {
        let now = self.now;
        self.shards.iter_mut().for_each(|shard| shard.write_flash_buffers(now));
        self.turn();
        self.until(0, |node| node.disk.is_idle().then_some(()));
    }

    /// Moves all records to the disk.
    pub fn demote_all(&mut self) {
        self.until(0, |node| {
            let now = node.now;
            node.shards.iter_mut().for_each(|shard| shard.demote_all(now));
            node.sync();
            (node.sum(|stats| stats.items) == node.stats().records).then_some(())
        });
    }

    /// Stops the node, and starts another one with its files.
    pub fn restart(mut self, setup: &Setup) -> Self {
        self.sync();
        let mut saved = Vec::new();
        self.engine.save_flash(&self.shards, &mut saved).expect("a vector has room");
        let mut setup = setup.clone();
        setup.flash.identity = self.now.unix_millis;
        let mut node = Self { now: self.now, ..Self::on_disk(&setup, self.disk) };
        node.engine.load_flash(&mut node.shards, &saved, node.now).expect("it was just saved");
        node
    }
}
