//! Simulated ideal caches, as a reference for the real ones: all of their memory holds live
//! records, without rounding.

use std::collections::{HashMap, HashSet, VecDeque};

/// The operations of an ideal cache. Times are in seconds.
pub trait IdealCache {
    /// Whether the key exists and has not expired.
    fn get(&mut self, key: u32, now: u32) -> bool;
    /// Stores a key whose record needs `bytes` and expires at `expires`.
    fn set(&mut self, key: u32, bytes: u64, expires: u32);
    /// Deletes a key.
    fn delete(&mut self, key: u32);
    /// Number of stored keys.
    fn records(&self) -> u64;
}

#[derive(Clone, Copy)]
struct Entry {
    bytes: u64,
    expires: u32,
    /// The sequence number of the key's newest queue entry. Older entries of the same key are
    /// stale.
    sequence: u64,
    frequency: u8,
    is_main: bool,
}

/// Evicts the least recently used record.
pub struct Lru {
    bytes_max: u64,
    bytes: u64,
    entries: HashMap<u32, Entry>,
    queue: VecDeque<(u32, u64)>,
    last_sequence: u64,
}

impl Lru {
    /// An empty cache with this capacity.
    pub fn new(bytes_max: u64) -> Lru {
        Lru {
            bytes_max,
            bytes: 0,
            entries: HashMap::new(),
            queue: VecDeque::new(),
            last_sequence: 0,
        }
    }
}

impl IdealCache for Lru {
    fn get(&mut self, key: u32, now: u32) -> bool {
        let Some(entry) = self.entries.get_mut(&key).filter(|entry| entry.expires > now) else {
            return false;
        };
        self.last_sequence += 1;
        entry.sequence = self.last_sequence;
        self.queue.push_back((key, self.last_sequence));
        true
    }

    fn set(&mut self, key: u32, bytes: u64, expires: u32) {
        self.delete(key);
        self.last_sequence += 1;
        self.entries.insert(
            key,
            Entry { bytes, expires, sequence: self.last_sequence, frequency: 0, is_main: false },
        );
        self.queue.push_back((key, self.last_sequence));
        self.bytes += bytes;
        while self.bytes > self.bytes_max {
            let (oldest, sequence) = self.queue.pop_front().expect("every stored key is queued");
            if self.entries.get(&oldest).is_some_and(|entry| entry.sequence == sequence) {
                self.delete(oldest);
            }
        }
    }

    fn delete(&mut self, key: u32) {
        if let Some(entry) = self.entries.remove(&key) {
            self.bytes -= entry.bytes;
        }
    }

    fn records(&self) -> u64 {
        self.entries.len() as u64
    }
}

/// S3-FIFO (Yang et al., SOSP'23), with sizes in bytes. The small queue gets a tenth of the
/// capacity, and the ghost queue remembers as many keys as the cache holds.
pub struct S3Fifo {
    bytes_max: u64,
    bytes: [u64; 2],
    entries: HashMap<u32, Entry>,
    queues: [VecDeque<(u32, u64)>; 2],
    ghosts: HashSet<u32>,
    ghost_order: VecDeque<u32>,
    last_sequence: u64,
}

impl S3Fifo {
    /// An empty cache with this capacity.
    pub fn new(bytes_max: u64) -> S3Fifo {
        S3Fifo {
            bytes_max,
            bytes: [0; 2],
            entries: HashMap::new(),
            queues: [VecDeque::new(), VecDeque::new()],
            ghosts: HashSet::new(),
            ghost_order: VecDeque::new(),
            last_sequence: 0,
        }
    }

    fn enqueue(&mut self, key: u32, entry: Entry) {
        self.last_sequence += 1;
        self.bytes[usize::from(entry.is_main)] += entry.bytes;
        self.queues[usize::from(entry.is_main)].push_back((key, self.last_sequence));
        self.entries.insert(key, Entry { sequence: self.last_sequence, ..entry });
    }

    fn remember(&mut self, key: u32) {
        if self.ghosts.insert(key) {
            self.ghost_order.push_back(key);
        }
        while self.ghost_order.len() > self.entries.len() {
            let oldest = self.ghost_order.pop_front().expect("the ghost queue is not empty");
            self.ghosts.remove(&oldest);
        }
    }

    fn evict_one(&mut self) {
        let is_main = self.bytes[0] * 10 <= self.bytes_max;
        let Some((key, sequence)) = self.queues[usize::from(is_main)].pop_front() else {
            let (key, _) =
                self.queues[usize::from(!is_main)].pop_front().expect("every stored key is queued");
            return self.delete(key);
        };
        let Some(entry) =
            self.entries.get(&key).copied().filter(|entry| entry.sequence == sequence)
        else {
            return;
        };
        self.delete(key);
        match (is_main, entry.frequency) {
            (false, 0) => self.remember(key),
            (false, _) => self.enqueue(key, Entry { is_main: true, frequency: 0, ..entry }),
            (true, 0) => {}
            (true, frequency) => self.enqueue(key, Entry { frequency: frequency - 1, ..entry }),
        }
    }
}

impl IdealCache for S3Fifo {
    fn get(&mut self, key: u32, now: u32) -> bool {
        let Some(entry) = self.entries.get_mut(&key).filter(|entry| entry.expires > now) else {
            return false;
        };
        entry.frequency = (entry.frequency + 1).min(3);
        true
    }

    fn set(&mut self, key: u32, bytes: u64, expires: u32) {
        let is_main =
            self.entries.get(&key).is_some_and(|entry| entry.is_main) || self.ghosts.contains(&key);
        self.delete(key);
        self.enqueue(key, Entry { bytes, expires, sequence: 0, frequency: 0, is_main });
        while self.bytes[0] + self.bytes[1] > self.bytes_max {
            self.evict_one();
        }
    }

    fn delete(&mut self, key: u32) {
        if let Some(entry) = self.entries.remove(&key) {
            self.bytes[usize::from(entry.is_main)] -= entry.bytes;
        }
    }

    fn records(&self) -> u64 {
        self.entries.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEVER: u32 = u32::MAX;

    #[test]
    fn lru_keeps_what_was_used_last() {
        let mut cache = Lru::new(20);
        cache.set(1, 10, NEVER);
        cache.set(2, 10, NEVER);
        assert!(cache.get(1, 0));
        cache.set(3, 10, NEVER);
        assert!(cache.get(1, 0) && !cache.get(2, 0) && cache.get(3, 0));
    }

    /// A scan of keys that never repeat must not evict keys that were requested twice.
    #[test]
    fn s3_fifo_survives_a_scan_and_lru_does_not() {
        let survivors = |cache: &mut dyn IdealCache| {
            (0..50).for_each(|key| cache.set(key, 1, NEVER));
            (0..50).for_each(|key| assert!(cache.get(key, 0)));
            (1000..2000).for_each(|key| cache.set(key, 1, NEVER));
            (0..50).filter(|key| cache.get(*key, 0)).count()
        };
        assert_eq!(survivors(&mut S3Fifo::new(100)), 50);
        assert_eq!(survivors(&mut Lru::new(100)), 0);
    }

    #[test]
    fn both_policies_respect_memory_and_expiry() {
        let caches: [&mut dyn IdealCache; 2] = [&mut Lru::new(100), &mut S3Fifo::new(100)];
        for cache in caches {
            (0..100).for_each(|key| cache.set(key, 7, 50));
            assert_eq!(cache.records(), 14);
            assert!(cache.get(99, 49) && !cache.get(99, 50));
            cache.delete(99);
            assert!(!cache.get(99, 0));
        }
    }
}
