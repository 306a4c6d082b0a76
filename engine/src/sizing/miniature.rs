//! One simulated cache: the two eviction queues of a shard with its prices and its balance, for
//! records that have only a size.

use std::collections::VecDeque;

use super::keys::{MiniatureState, TrackedKey, TrackedKeys};
use crate::hash::KeyHash;
use crate::horizon::{TICKS_PER_TURNOVER, overwrite_bytes};
use crate::record::{CREDIT_MAX, CREDIT_OF_A_STORE, CREDIT_OF_AN_ACCESS};
use crate::shard::{Prices, QueueBalance, Worth};
use crate::shared::GhostMisses;
use crate::slab::Queue;

/// Records that are kept in a row before more valuable ones are evicted.
const STALLED_MAX: usize = 64;
/// The list of ghosts follows those of the two queues.
const GHOSTS: usize = 2;
/// A bucket of the index remembers three ghosts, and has about six records.
const RECORDS_PER_GHOST: usize = 2;
/// Outdated entries that a list may have in addition to as many as it has valid ones.
const OUTDATED_SLACK: usize = 64;

/// A simulated cache. The states of its keys are in [`TrackedKeys`].
pub(super) struct Miniature {
    /// The position of its state in each key.
    number: usize,
    lists: [KeyList; 3],
    /// Bytes of the records in each queue.
    bytes: [u64; 2],
    /// `None` until the first eviction.
    prices: Option<Prices>,
    balance: QueueBalance,
    ghost_misses: GhostMisses,
    /// Its own clock, and the bytes that were stored since its last tick.
    tick: u8,
    written: u64,
    /// Records up to this worth are evicted.
    cutoff: Worth,
    /// Records that were kept since the last eviction.
    stalled: usize,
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
        Self {
            number,
            lists: Default::default(),
            bytes: [0; 2],
            prices: None,
            balance: QueueBalance::default(),
            ghost_misses: GhostMisses::default(),
            tick: 0,
            written: 0,
            cutoff: Worth::NONE,
            stalled: 0,
        }
    }

    pub fn holds(&self, key: &TrackedKey) -> bool {
        matches!(key.states[self.number], MiniatureState::Held { .. })
    }

    /// Returns whether the read is a hit.
    pub fn read(&mut self, key: &mut TrackedKey) -> bool {
        match &mut key.states[self.number] {
            MiniatureState::Held { credit, used, .. } => {
                *used = self.tick;
                *credit = (u32::from(*credit) + CREDIT_OF_AN_ACCESS).min(CREDIT_MAX) as u8;
                return true;
            }
            MiniatureState::Ghost { queue, .. } => self.ghost_misses.add(*queue),
            MiniatureState::Absent => {}
        }
        false
    }

    /// Stores a record, in the queue and with the credit that a shard would choose.
    pub fn store(&mut self, hash: KeyHash, key: &mut TrackedKey) {
        let (queue, credit) = match key.states[self.number] {
            MiniatureState::Held { queue, credit, .. } => {
                (queue, u32::from(credit).max(CREDIT_OF_A_STORE))
            }
            MiniatureState::Ghost { queue, .. } => {
                self.balance.count_return(queue);
                (Queue::Main, CREDIT_OF_A_STORE + CREDIT_OF_AN_ACCESS)
            }
            MiniatureState::Absent => (Queue::Small, CREDIT_OF_A_STORE),
        };
        let bytes = u64::from(key.size.bytes);
        self.written += if self.holds(key) { overwrite_bytes(bytes, 0) } else { bytes };
        self.append(hash, key, queue, (credit, self.tick));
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
        if self.written >= tick_bytes {
            self.tick = self.tick.wrapping_add((self.written / tick_bytes) as u8);
            (self.written, self.cutoff) = (self.written % tick_bytes, Worth::NONE);
        }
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

    fn small_share(&self) -> f64 {
        self.bytes[Queue::Small as usize] as f64 / (self.bytes[0] + self.bytes[1]).max(1) as f64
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
            MiniatureState::Held { queue, credit: credit as u8, used, queued: self.tick, ticket };
        self.bytes[queue as usize] += u64::from(key.size.bytes);
    }

    /// Decides about the oldest record of a queue, by the rules of a shard.
    fn evict_or_keep(&mut self, keys: &mut TrackedKeys) {
        let queue = self.next_queue(keys);
        // A miniature evicts too few records to learn their mean size from nothing.
        let mean_bytes = (self.bytes[0] + self.bytes[1]) / self.records() as u64;
        let (hash, key) = self.oldest(queue as usize, keys);
        let MiniatureState::Held { credit, used, .. } = key.states[self.number] else {
            unreachable!("its entry in the queue is valid")
        };
        let (credit, bytes) = (u32::from(credit), u64::from(key.size.bytes));
        let prices = self.prices.get_or_insert_with(|| Prices::with_mean(mean_bytes));
        let price = prices.price(bytes);
        let worth = Worth::of(self.tick.wrapping_sub(used), credit, price, queue);
        self.stalled = if worth > self.cutoff { self.stalled + 1 } else { 0 };
        if worth > self.cutoff {
            let paid = (!worth.is_inside_horizon()).then(|| prices.pay(credit, price));
            self.append(hash, key, Queue::Main, (paid.flatten().unwrap_or(credit), used));
            if self.stalled.is_multiple_of(STALLED_MAX) {
                self.cutoff = self.cutoff.raised();
            }
        } else {
            self.remove(key);
            self.balance.count_eviction(queue);
            let ticket = self.lists[GHOSTS].push(hash);
            key.states[self.number] = MiniatureState::Ghost { queue, ticket };
        }
    }

    /// Whether the oldest record of the small queue may be old enough to be evicted.
    fn has_waited(&mut self, keys: &TrackedKeys) -> bool {
        let list = &mut self.lists[Queue::Small as usize];
        while let Some(hash) = list.hashes.front() {
            let state = keys.get(hash).map(|key| key.states[self.number]);
            if let Some(MiniatureState::Held { queue: Queue::Small, queued, ticket, .. }) = state
                && ticket == list.first_ticket
            {
                return self.tick.wrapping_sub(queued) >= self.cutoff.age_min();
            }
            list.pop();
        }
        false
    }

    fn next_queue(&mut self, keys: &TrackedKeys) -> Queue {
        let (records, small_share) = (self.records() as u64, self.small_share());
        let is_wanted = self.balance.choose(&self.ghost_misses, records, small_share)
            == Queue::Small
            || self.stalled > STALLED_MAX / 2;
        let first = if is_wanted && self.has_waited(keys) { Queue::Small } else { Queue::Main };
        match first {
            queue if self.lists[queue as usize].valid > 0 => queue,
            Queue::Main | Queue::Spared => Queue::Small,
            Queue::Small | Queue::Moved => Queue::Main,
        }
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
            MiniatureState::Ghost { ticket, .. } if list == GHOSTS => Some(ticket),
            _ => None,
        }
    }
}
