//! One simulated cache: the two eviction queues of a shard with its horizon, for records
//! that have only a size. Its ages are only ticks.

use std::collections::VecDeque;

use super::keys::{MiniatureState, TrackedKey, TrackedKeys};
use crate::aging::{TICKS_PER_TURNOVER, TakenRoom};
use crate::hash::KeyHash;
use crate::horizon::{Horizon, SampledRecord, Standing};
use crate::record::{
    AGE_MAX, CREDIT_MAX, CREDIT_OF_A_STORE, CREDIT_OF_AN_ACCESS, CREDIT_OF_ONE_READ,
};
use crate::slab::Queue;

/// The records from which a horizon is estimated.
const SAMPLES: usize = 96;
/// The list of ghosts follows those of the two queues.
const GHOSTS: usize = 2;
/// A bucket of the index remembers three ghosts, and has about six records.
const RECORDS_PER_GHOST: usize = 2;
/// Outdated entries that a list may have in addition to as many as it has valid ones.
const OUTDATED_SLACK: usize = 64;

/// A simulated cache. The states of its keys are in [`TrackedKeys`].
#[derive(Default)]
pub(super) struct Miniature {
    /// The position of its state in each key.
    number: usize,
    lists: [KeyList; 3],
    /// Bytes of the records in each queue.
    bytes: [u64; 2],
    /// Its own clock, and the room that was taken since its last tick.
    tick: u8,
    taken: u64,
    room: TakenRoom,
    horizon: Horizon,
    /// Records that were kept since the last eviction.
    stalled: usize,
    /// Kept to save an allocation.
    sample: Vec<SampledRecord>,
}

/// Keys in the order of their arrival. A key that leaves early keeps an outdated entry.
#[derive(Default)]
struct KeyList {
    hashes: VecDeque<KeyHash>,
    /// The ticket of the first entry. Lists are far shorter than the range of tickets.
    first_ticket: u16,
    valid: usize,
}

impl KeyList {
    fn push(&mut self, hash: KeyHash) -> u16 {
        self.hashes.push_back(hash);
        self.valid += 1;
        self.first_ticket.wrapping_add(self.hashes.len() as u16 - 1)
    }

    fn pop(&mut self) -> Option<(KeyHash, u16)> {
        let entry = (self.hashes.pop_front()?, self.first_ticket);
        self.first_ticket = self.first_ticket.wrapping_add(1);
        Some(entry)
    }
}

impl Miniature {
    pub fn new(number: usize) -> Self {
        Self { number, ..Self::default() }
    }

    pub fn holds(&self, key: &TrackedKey) -> bool {
        matches!(key.states[self.number], MiniatureState::Held { .. })
    }

    /// Returns whether the read is a hit.
    pub fn read(&mut self, key: &mut TrackedKey) -> bool {
        let MiniatureState::Held { credit, used, .. } = &mut key.states[self.number] else {
            return false;
        };
        if u32::from(*credit) > CREDIT_OF_A_STORE {
            *used = self.tick;
        }
        *credit = (u32::from(*credit) + CREDIT_OF_AN_ACCESS).min(CREDIT_MAX) as u8;
        true
    }

    /// Stores a record, with the credit that a shard would give it.
    pub fn store(&mut self, hash: KeyHash, key: &mut TrackedKey) {
        let returns = matches!(key.states[self.number], MiniatureState::Ghost { .. });
        let credit = if returns { CREDIT_OF_ONE_READ } else { CREDIT_OF_A_STORE };
        self.append(hash, key, Queue::Small, (credit, self.tick));
    }

    /// Accounts for a new size, before it is stored in the key.
    pub fn resize(&mut self, key: &TrackedKey, bytes: u32) {
        if let MiniatureState::Held { queue, .. } = key.states[self.number] {
            self.bytes[queue as usize] += u64::from(bytes);
            self.bytes[queue as usize] -= u64::from(key.size.bytes);
        }
    }

    /// Removes the key's record or ghost.
    pub fn remove(&mut self, key: &mut TrackedKey) {
        match std::mem::replace(&mut key.states[self.number], MiniatureState::Absent) {
            MiniatureState::Held { queue, .. } => {
                self.bytes[queue as usize] -= u64::from(key.size.bytes);
                self.lists[queue as usize].valid -= 1;
            }
            MiniatureState::Ghost { .. } => self.lists[GHOSTS].valid -= 1,
            MiniatureState::Absent => {}
        }
    }

    /// Evicts until the records take at most `bytes_max`, and bounds the lists. Drops keys that no
    /// miniature holds or remembers.
    pub fn shrink_to(&mut self, bytes_max: u64, keys: &mut TrackedKeys) {
        let tick_bytes = (bytes_max / TICKS_PER_TURNOVER).max(1);
        self.taken += self.room.take(self.bytes[0] + self.bytes[1], bytes_max);
        self.tick = self.tick.wrapping_add((self.taken / tick_bytes) as u8);
        self.taken %= tick_bytes;
        while self.bytes[0] + self.bytes[1] > bytes_max {
            self.evict_or_keep(keys);
        }
        while self.lists[GHOSTS].valid > self.records() / RECORDS_PER_GHOST {
            let (hash, key) = self.oldest(GHOSTS, keys);
            self.remove(key);
            if key.states.iter().all(|state| *state == MiniatureState::Absent) {
                keys.remove(&hash);
            }
        }
        for list in 0..self.lists.len() {
            if self.lists[list].hashes.len() > 2 * self.lists[list].valid + OUTDATED_SLACK {
                self.drop_outdated(list, keys);
            }
        }
    }

    fn records(&self) -> usize {
        self.lists[Queue::Small as usize].valid + self.lists[Queue::Main as usize].valid
    }

    fn append(
        &mut self,
        hash: KeyHash,
        key: &mut TrackedKey,
        queue: Queue,
        (credit, used): (u32, u8),
    ) {
        self.remove(key);
        let ticket = self.lists[queue as usize].push(hash);
        key.states[self.number] =
            MiniatureState::Held { queue, credit: credit as u8, used, ticket };
        self.bytes[queue as usize] += u64::from(key.size.bytes);
    }

    /// Decides about the oldest record of a queue, by the rules of a shard.
    fn evict_or_keep(&mut self, keys: &mut TrackedKeys) {
        if self.horizon.is_used_up() {
            self.renew_horizon(keys);
        }
        let queue = self.horizon.richer_queue(self.bytes);
        let (hash, key) = self.oldest(queue as usize, keys);
        let (standing, bytes) = (self.standing(hash, key), u64::from(key.size.bytes));
        // The samples change with the queues, and may always point to the other one.
        if self.horizon.evicts(&standing, || 0) || self.stalled > 2 * self.records() {
            self.horizon.count_walk(queue, bytes, bytes);
            self.stalled = 0;
            self.room.evicted += bytes;
            self.remove(key);
            key.states[self.number] =
                MiniatureState::Ghost { ticket: self.lists[GHOSTS].push(hash) };
        } else {
            self.horizon.count_walk(queue, bytes, 0);
            self.stalled += 1;
            let used = self.tick.wrapping_sub(standing.age);
            self.append(hash, key, Queue::Main, (standing.credit, used));
        }
    }

    fn standing(&self, hash: KeyHash, key: &TrackedKey) -> Standing {
        let MiniatureState::Held { credit, used, .. } = key.states[self.number] else {
            unreachable!("its entry in the queue is valid")
        };
        Standing {
            age: self.tick.wrapping_sub(used).min(AGE_MAX),
            credit: credit.into(),
            bytes: key.size.bytes,
            lot: hash.0 as u8,
        }
    }

    fn renew_horizon(&mut self, keys: &mut TrackedKeys) {
        let stride = self.records().div_ceil(SAMPLES);
        self.sample.clear();
        for queue in [Queue::Small, Queue::Main] {
            let list = &self.lists[queue as usize];
            for (at, hash) in list.hashes.iter().enumerate().step_by(stride) {
                let ticket = list.first_ticket.wrapping_add(at as u16);
                if let Some(key) = keys.get_mut(hash)
                    && self.ticket(key, queue as usize).copied() == Some(ticket)
                {
                    let weight = u64::from(key.size.bytes) * stride as u64;
                    self.sample.push(SampledRecord {
                        standing: self.standing(*hash, key),
                        idle_seconds: 0,
                        queue,
                        weight,
                    });
                }
            }
        }
        self.horizon = Horizon::of(&mut self.sample);
    }

    /// Takes the first valid entry from a list that has one. The caller must remove or requeue the
    /// key.
    fn oldest<'k>(
        &mut self,
        list: usize,
        keys: &'k mut TrackedKeys,
    ) -> (KeyHash, &'k mut TrackedKey) {
        loop {
            let (hash, ticket) = self.lists[list].pop().expect("the list has a valid entry");
            if keys.get_mut(&hash).and_then(|key| self.ticket(key, list)).copied() == Some(ticket) {
                return (hash, keys.get_mut(&hash).expect("it was just found"));
            }
        }
    }

    fn drop_outdated(&mut self, list: usize, keys: &mut TrackedKeys) {
        for _ in 0..self.lists[list].hashes.len() {
            let (hash, popped) = self.lists[list].pop().expect("it was counted");
            let ticket = keys.get_mut(&hash).and_then(|key| self.ticket(key, list));
            if let Some(ticket) = ticket.filter(|ticket| **ticket == popped) {
                self.lists[list].valid -= 1;
                *ticket = self.lists[list].push(hash);
            }
        }
    }

    /// The ticket of a key, if it belongs to this list.
    fn ticket<'k>(&self, key: &'k mut TrackedKey, list: usize) -> Option<&'k mut u16> {
        match &mut key.states[self.number] {
            MiniatureState::Held { queue, ticket, .. } if *queue as usize == list => Some(ticket),
            MiniatureState::Ghost { ticket } if list == GHOSTS => Some(ticket),
            _ => None,
        }
    }
}
