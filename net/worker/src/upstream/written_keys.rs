//! A Bloom filter of the keys that clients have written on this node. They are not fetched from the
//! upstream.
//!
//! The upstream's value of such a key is outdated. Fetching it would restore it after the record on
//! this node was deleted, evicted or has expired. Keys are never removed from the filter. A false
//! positive only means that a miss is not fetched. A flush counts as a write of all keys, and ends
//! fetching for the whole node.
//!
//! A node of a cluster can get an upstream at any time. So it keeps the smallest filter from its
//! start, and enlarges it when it first needs it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ringcache_engine::{KeyHash, Op};

use crate::limits::{WARM_WRITTEN_BYTES_MAX, WARM_WRITTEN_BYTES_MIN, WARM_WRITTEN_SHARE};

/// What the filters of all shards of a node have in common.
#[derive(Default)]
pub struct WriteMarks {
    any: AtomicBool,
    all: AtomicBool,
}

impl WriteMarks {
    /// Whether any key was written.
    pub fn has_any(&self) -> bool {
        self.any.load(Ordering::SeqCst) || self.has_all()
    }

    /// Whether all keys count as written.
    pub fn has_all(&self) -> bool {
        self.all.load(Ordering::SeqCst)
    }
}

/// The filter of one shard, with two bits per key. Untouched pages of it use no memory.
pub struct WrittenKeys {
    words: Box<[u64]>,
    is_empty: bool,
    marks: Arc<WriteMarks>,
}

impl WrittenKeys {
    /// Creates the filter for a shard with `memory_bytes` of memory for records. It has up to one
    /// bit per eight bytes, which is eight bits for a record of 64 bytes.
    pub fn new(memory_bytes: u64, marks: Arc<WriteMarks>) -> Self {
        Self { words: vec![0; Self::words_for(memory_bytes)].into(), is_empty: true, marks }
    }

    fn words_for(memory_bytes: u64) -> usize {
        let bytes = (memory_bytes / WARM_WRITTEN_SHARE)
            .clamp(WARM_WRITTEN_BYTES_MIN, WARM_WRITTEN_BYTES_MAX);
        (1 << bytes.ilog2()) / size_of::<u64>()
    }

    /// Enlarges the filter to the size for `memory_bytes`. It keeps its keys and its false
    /// positives. If most keys are false positives already, all count as written, so that the node
    /// does not claim to warm its slots.
    pub fn grow(&mut self, memory_bytes: u64) {
        let (old, new) = (self.words.len(), Self::words_for(memory_bytes));
        if new <= old {
            return;
        }
        let mut words = vec![0; new].into_boxed_slice();
        for (at, word) in self.words.iter().enumerate().filter(|(_, word)| **word != 0) {
            words[at..].iter_mut().step_by(old).for_each(|copy| *copy = *word);
        }
        let ones: usize = self.words.iter().map(|word| word.count_ones() as usize).sum();
        if 4 * ones > 3 * 64 * old {
            self.insert_all();
        }
        self.words = words;
    }

    /// Adds the key of a write before it is executed, whatever its result. A delete that finds
    /// nothing is still meant to remove the upstream's value. A touch changes the expiry, and the
    /// value must not return with the old one.
    pub fn insert(&mut self, hash: KeyHash, op: &Op<'_>) {
        match op {
            Op::Flush { .. } => self.insert_all(),
            Op::Touch { .. }
            | Op::Store(_)
            | Op::Delete(_)
            | Op::Arithmetic(_)
            | Op::Vivify { .. } => {
                if std::mem::take(&mut self.is_empty) {
                    self.marks.any.store(true, Ordering::SeqCst);
                }
                for (word, bit) in self.bit_positions(hash) {
                    self.words[word] |= bit;
                }
            }
        }
    }

    /// Marks all keys as written, as after a flush.
    pub fn insert_all(&self) {
        self.marks.all.store(true, Ordering::SeqCst);
    }

    /// Whether the key may have been written. False positives are possible.
    pub fn may_contain(&self, hash: KeyHash) -> bool {
        self.contains_all()
            || self.bit_positions(hash).iter().all(|(word, bit)| self.words[*word] & bit != 0)
    }

    /// Whether all keys count as written, so that nothing is fetched any more.
    pub fn contains_all(&self) -> bool {
        self.marks.has_all()
    }

    fn bit_positions(&self, hash: KeyHash) -> [(usize, u64); 2] {
        // The upper half of the product depends on all bits of the hash, including those that
        // select the shard and the bucket.
        [0x9e37_79b9_7f4a_7c15, 0xd6e8_feb8_6659_fd93].map(|odd: u64| {
            let mixed = hash.0.wrapping_mul(odd);
            ((mixed >> 32) as usize & (self.words.len() - 1), 1 << (mixed >> 26 & 63))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ringcache_engine::{Delete, Expiry, KeyHash, Op, Seconds, Store};

    use super::WrittenKeys;
    use crate::limits::{WARM_WRITTEN_BYTES_MIN, WARM_WRITTEN_SHARE};

    fn hash(number: u32) -> KeyHash {
        KeyHash::of(format!("key:{number}").as_bytes())
    }

    #[test]
    fn written_keys_are_always_found_with_few_false_positives() {
        let mut written = WrittenKeys::new(0, Arc::default());
        let keys = 1..=20_000;
        keys.clone().for_each(|key| written.insert(hash(key), &Op::Delete(Delete::default())));
        assert!(keys.clone().all(|key| written.may_contain(hash(key))));
        let others = 20_001..=120_000;
        let false_positives = others.clone().filter(|key| written.may_contain(hash(*key))).count();
        assert!(
            false_positives * 100 < others.count(),
            "{false_positives}: 26 bits per key give one false positive in 180"
        );
    }

    #[test]
    fn every_write_and_touch_is_recorded() {
        let mut written = WrittenKeys::new(1 << 20, Arc::default());
        for (key, expiry) in [(1, Expiry::NEVER), (2, Expiry::PAST)] {
            written.insert(hash(key), &Op::Touch { expiry, fetches: false });
            assert!(written.may_contain(hash(key)));
        }
        written.insert(hash(3), &Op::Store(Store::set(b"", 0, Expiry::NEVER)));
        assert!(written.may_contain(hash(3)) && !written.may_contain(hash(4)));
        written.insert(hash(0), &Op::Flush { at: Some(Seconds(1)) });
        assert!(written.contains_all() && written.may_contain(hash(4)));
    }

    #[test]
    fn a_filter_keeps_its_keys_when_it_grows() {
        for (keys, is_too_full) in [(1_000, false), (400_000, true)] {
            let mut written = WrittenKeys::new(0, Arc::default());
            (0..keys).for_each(|key| written.insert(hash(key), &Op::Delete(Delete::default())));
            written.grow(64 << 20);
            assert_eq!(written.words.len(), (1 << 20) / size_of::<u64>());
            assert!((0..keys).all(|key| written.may_contain(hash(key))));
            assert_eq!(written.may_contain(hash(keys)), is_too_full);
            assert_eq!(written.contains_all(), is_too_full);
        }
    }

    #[test]
    fn the_filter_stays_within_its_memory() {
        for mib in 4..200 {
            let memory_bytes = mib << 20;
            let bytes = (WrittenKeys::new(memory_bytes, Arc::default()).words.len()
                * size_of::<u64>()) as u64;
            let share = memory_bytes / WARM_WRITTEN_SHARE;
            assert!(
                bytes <= share && 2 * bytes > share && bytes >= WARM_WRITTEN_BYTES_MIN,
                "{mib}: {bytes}"
            );
        }
    }
}
