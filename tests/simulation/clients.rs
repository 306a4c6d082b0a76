//! The simulated clients. They send random writes, and report each write and its reply to the
//! oracle.

use std::time::Duration;

use ringcache_engine::{
    Arithmetic, Delete, Expiry, KeyHash, Op, Outcome, Seconds, Status, Store, StoreMode, Version,
    Write, WriteRefusal,
};
use ringcache_replication::role::Role;

use crate::event_counts::Event;
use crate::network::mix;
use crate::random::Random;
use crate::world::{START_MILLIS, World};

/// Every value is a slice of this buffer.
static VALUES: [u8; 12_288] = {
    let mut bytes = [0; 12_288];
    let mut at = 0;
    while at < bytes.len() {
        bytes[at] = at as u8;
        at += 1;
    }
    bytes
};

/// A write whose reply waits for replicas.
pub enum PendingWrite {
    Store(Vec<u8>),
    Delete(Vec<u8>, Version),
    Flush(Version),
    Other,
}

impl World {
    /// Handles the replies that no longer wait for replicas.
    pub fn handle_replies(&mut self) {
        for index in 0..self.nodes.len() {
            for worker in 0..self.nodes[index].workers.len() {
                let released = std::mem::take(&mut self.nodes[index].workers[worker].released);
                for (number, outcome) in released {
                    self.handle_reply(number as usize, &outcome);
                }
            }
        }
    }

    /// Handles the reply to a client's write.
    fn handle_reply(&mut self, number: usize, outcome: &Outcome) {
        self.report.trace = mix(self.report.trace, number as u64 ^ outcome.cas);
        if let Status::Refused(why) = outcome.status {
            let event = if why == WriteRefusal::InDoubt { Event::InDoubt } else { Event::Refused };
            return self.report.counts.record(event);
        }
        self.report.counts.record(Event::Acknowledged);
        match &self.issued[number] {
            PendingWrite::Store(key) if outcome.status == Status::Stored => {
                self.oracle.acknowledge_store(key, Version(outcome.cas));
            }
            PendingWrite::Delete(key, version) => self.oracle.acknowledge_delete(key, *version),
            PendingWrite::Flush(version) => self.oracle.acknowledge_flush(*version),
            _ => {}
        }
    }

    /// Executes one random write on the primary.
    pub fn write(&mut self) {
        // Each write comes with a read of a popular key on one of the nodes.
        let (node, rank) =
            (&self.nodes[self.issued.len() % self.nodes.len()], self.issued.len() % 23);
        node.read(
            format!("key:{}", rank * rank / 8).as_bytes(),
            node.moment(self.wall(), self.at).now,
        );
        self.write_to(self.primary);
    }

    /// Executes one random write on node `index`. A write to a former primary guarantees nothing.
    pub fn write_to(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        if node.paused_until > self.at || node.role() == Role::Replica {
            return;
        }
        let moment = node.moment(START_MILLIS + self.at.as_millis() as u64, self.at);
        let random = &mut self.random;
        let key = format!("key:{}", random.below(self.keys)).into_bytes();
        let length =
            if random.one_in(16) { 3_000 + random.below(9_000) } else { random.below(120) };
        let first = usize::from(random.next() as u8);
        let value = &VALUES[first..first + length as usize];
        let op = random_op(random, value, moment.now.seconds);
        self.execute(index, key, op);
    }

    /// Stores more than the primary can hold, and then replaces every key. Nodes with other numbers
    /// of shards evict other records.
    pub fn overfill(&mut self) {
        for mode in [StoreMode::Set, StoreMode::Replace] {
            for key in 0..self.keys {
                let node = &self.nodes[self.primary];
                let store = Store { mode, ..Store::set(&VALUES[..1_000], 0, Expiry::NEVER) };
                if node.paused_until <= self.at && node.role() != Role::Replica {
                    self.execute(self.primary, format!("key:{key}").into(), Op::Store(store));
                }
                if key % 10 == 0 {
                    self.step(Duration::from_millis(2));
                }
            }
        }
    }

    fn execute(&mut self, index: usize, key: Vec<u8>, op: Op<'_>) {
        let node = &mut self.nodes[index];
        let moment = node.moment(START_MILLIS + self.at.as_millis() as u64, self.at);
        let is_flush = matches!(op, Op::Flush { .. });
        let key = if is_flush { Vec::new() } else { key };
        let write = Write { hash: KeyHash::of(&key), key: &key, op };
        let number = self.issued.len();
        let shard = if is_flush { 0 } else { usize::from(write.hash.shard(node.config.shards).0) };
        let before = node.workers[shard].shard.latest();
        let misses = matches!(op, Op::Store(Store { mode: StoreMode::Replace, .. }))
            && node.get(&key, moment.now).is_none();
        let reply = node.write(number as u32, &write, moment);
        if let Some(Outcome { status: Status::Refused(_), .. }) = reply {
            self.issued.push(PendingWrite::Other);
            return self.report.counts.record(Event::Refused);
        }
        self.report.counts.record(Event::Write);
        let latest = node.workers[shard].shard.latest();
        let flushed = node.workers[0].shard.flushed();
        self.log_event(|| {
            let key = String::from_utf8_lossy(&key);
            let length = if let Op::Store(store) = &write.op { store.value.len() } else { 0 };
            format!("write {number}: {} {key} {length} bytes up to {}", name(&write.op), latest.0)
        });
        if index != self.primary {
            if !is_flush {
                self.oracle.track(&key);
            }
            return self.issued.push(PendingWrite::Other);
        }
        if is_flush {
            self.write_history.record_flush(flushed);
        } else if latest != before {
            self.write_history.record_write(
                &key,
                latest,
                self.nodes[self.primary].get(&key, moment.now),
            );
        }
        // A replica may still have the value that the primary has evicted.
        if misses {
            self.oracle.note_delete(&key, latest);
        }
        let issued = self.notify_oracle(&write, latest, latest != before, flushed);
        self.issued.push(issued);
        if let Some(outcome) = reply {
            self.handle_reply(number, &outcome);
        }
    }

    /// Reports an accepted write to the oracle.
    fn notify_oracle(
        &mut self,
        write: &Write<'_>,
        latest: Version,
        has_changed: bool,
        flushed: Version,
    ) -> PendingWrite {
        let key = write.key;
        if !key.is_empty() {
            self.oracle.track(key);
        }
        match &write.op {
            // The key did not exist.
            Op::Delete(_) if !has_changed => PendingWrite::Other,
            Op::Delete(_) => {
                self.oracle.note_delete(key, latest);
                PendingWrite::Delete(key.to_vec(), latest)
            }
            Op::Flush { .. } => {
                self.report.counts.record(Event::Flush);
                self.oracle.note_flush(flushed);
                PendingWrite::Flush(flushed)
            }
            Op::Store(store) if store.expiry == Expiry::NEVER => PendingWrite::Store(key.to_vec()),
            Op::Arithmetic(_) => PendingWrite::Other,
            _ => {
                self.oracle.note_possible_removal(key, latest);
                PendingWrite::Other
            }
        }
    }
}

/// A random operation on a key.
pub fn random_op<'v>(random: &mut Random, value: &'v [u8], now: Seconds) -> Op<'v> {
    let soon = Expiry::at(Seconds(now.0 + 2 + random.below(6) as u32));
    let expiry = if random.one_in(4) { soon } else { Expiry::NEVER };
    let flags = random.below(4) as u32;
    match random.below(20) {
        0..4 => Op::Delete(Delete::default()),
        4 | 5 => Op::Touch { expiry, fetches: false },
        6 | 7 => Op::Arithmetic(Arithmetic {
            delta: 3,
            decrement: false,
            compare: None,
            explicit_cas: None,
            create: Some((Expiry::NEVER, 7)),
            expiry: None,
        }),
        8 if random.one_in(12) => Op::Flush { at: None },
        9 => Op::Store(Store { mode: StoreMode::Replace, ..Store::set(value, flags, expiry) }),
        _ => Op::Store(Store::set(value, flags, expiry)),
    }
}

fn name(op: &Op<'_>) -> &'static str {
    match op {
        Op::Delete(_) => "delete",
        Op::Touch { .. } => "touch",
        Op::Arithmetic(_) => "incr",
        Op::Flush { .. } => "flush_all",
        _ => "set",
    }
}
