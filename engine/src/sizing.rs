//! Estimates the misses of a node with less or more memory (docs/decisions/0064-sizing.md).
//!
//! A fixed share of all keys is chosen by their hashes, and all accesses to these keys are replayed
//! in miniature caches whose memory is smaller by the same share (Waldspurger et al., "Cache
//! Modeling and Optimization using Miniature Simulations", USENIX ATC'17).
//!
//! - `keys`: the sampled keys, and their state in each miniature.
//! - `miniature`: the queues of one simulated cache.

mod keys;
mod miniature;
#[cfg(test)]
mod tests;

use crate::hash::KeyHash;
use crate::limits::INDEX_BYTES_PER_KEY;
use crate::reader::Lookup;
use crate::record::{HEADER_BYTES, RECORD_ALIGN};
use crate::time::{Expiry, Now};
use crate::write::{Op, StoreMode, Write};
use keys::{TrackedKey, TrackedKeys};
use miniature::Miniature;

/// The memory of each miniature, relative to that of the node.
const FACTORS: [f64; 5] = [0.25, 0.5, 1.0, 2.0, 4.0];
/// The miniature of the node itself.
const OWN: usize = 2;
/// With more keys than this, the sample is halved. They fit into a table of 8,192 entries.
const KEYS_MAX: usize = 7000;

/// One in a power of two of all keys. It is independent of slots and shards, and contains every
/// smaller sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeySample {
    /// The bits that are zero in the hash of a sampled key.
    mask: u64,
}

impl KeySample {
    /// One key in 16. Replaying more would take over 1 % of the time of requests.
    pub const LARGEST: Self = Self::one_in(16);
    const SMALLEST: Self = Self::one_in(1 << 24);
    /// The first bit of a hash that selects neither slot nor shard.
    const SHIFT: u32 = 18;

    /// The sample of one in `keys`, which is rounded up to a power of two.
    pub const fn one_in(keys: u32) -> Self {
        Self { mask: ((keys as u64).next_power_of_two() - 1) << Self::SHIFT }
    }

    /// The number of keys that each sampled key represents.
    pub fn weight(self) -> u32 {
        ((self.mask >> Self::SHIFT) as u32).saturating_add(1)
    }

    /// Whether the key is sampled. Cost: one instruction.
    #[inline]
    pub fn has(self, hash: KeyHash) -> bool {
        hash.0 & self.mask == 0
    }
}

/// A read or write of a sampled key.
#[derive(Clone, Copy, Debug)]
pub struct KeyAccess {
    hash: KeyHash,
    kind: AccessKind,
}

#[derive(Clone, Copy, Debug)]
enum AccessKind {
    Hit(RecordSize),
    Miss,
    Store(RecordSize, StoreMode),
    Touch(Expiry),
    Delete,
}

/// The memory that a record takes, and until when.
#[derive(Clone, Copy, Debug)]
struct RecordSize {
    bytes: u32,
    expiry: Expiry,
}

impl RecordSize {
    fn new(key_and_value_bytes: usize, expiry: Expiry) -> Self {
        let record_bytes = (HEADER_BYTES + key_and_value_bytes).next_multiple_of(RECORD_ALIGN);
        Self { bytes: (record_bytes + INDEX_BYTES_PER_KEY) as u32, expiry }
    }
}

impl KeyAccess {
    /// Describes a read with its result.
    pub fn read(hash: KeyHash, found: &Lookup<'_>) -> Self {
        let kind = match found {
            Lookup::Hit(record) => {
                let bytes = record.key().len() + record.value().len();
                AccessKind::Hit(RecordSize::new(bytes, record.expiry()))
            }
            Lookup::Miss(_) => AccessKind::Miss,
        };
        Self { hash, kind }
    }

    /// Describes a write. Returns `None` for one that only changes a value: the next read shows its
    /// new size.
    pub fn write(write: &Write<'_>) -> Option<Self> {
        let kind = match write.op {
            Op::Store(store) => match store.mode {
                StoreMode::Append | StoreMode::Prepend => return None,
                StoreMode::Set if store.compare.is_some() => {
                    let size = RecordSize::new(write.bytes(), store.expiry);
                    AccessKind::Store(size, StoreMode::Replace)
                }
                mode => AccessKind::Store(RecordSize::new(write.bytes(), store.expiry), mode),
            },
            Op::Delete(delete) if delete.invalidate || delete.clear => return None,
            Op::Delete(_) => AccessKind::Delete,
            Op::Touch { expiry, .. } => AccessKind::Touch(expiry),
            Op::Arithmetic(_) | Op::Vivify { .. } | Op::Flush { .. } => return None,
        };
        Some(Self { hash: write.hash, kind })
    }
}

/// Miniature caches with a quarter, half, the same, twice and four times the memory of a node.
///
/// Call [`SizingModel::begin_period`], then [`SizingModel::replay`] for each access to a key of
/// [`SizingModel::sample`] in their order, then [`SizingModel::take_extra_misses`]. A client is
/// assumed to store a key again after a miss. The model tracks at most 7,000 keys in about 1 MB,
/// and halves its sample when it needs more.
pub struct SizingModel {
    sample: KeySample,
    keys: TrackedKeys,
    miniatures: [Miniature; FACTORS.len()],
    /// The memory that the node has for records and their index.
    memory_bytes: u64,
    /// The estimated misses of each size since they were last taken.
    misses: [u64; FACTORS.len()],
}

impl Default for SizingModel {
    fn default() -> Self {
        Self {
            sample: KeySample::LARGEST,
            keys: TrackedKeys::default(),
            miniatures: std::array::from_fn(Miniature::new),
            memory_bytes: 0,
            misses: [0; FACTORS.len()],
        }
    }
}

impl SizingModel {
    /// The memory of the simulated caches, relative to that of the node.
    pub const FACTORS: &[f64] = &FACTORS;

    /// The keys whose accesses the model needs.
    pub fn sample(&self) -> KeySample {
        self.sample
    }

    /// The number of sampled keys that any of the caches holds or remembers.
    pub fn keys(&self) -> usize {
        self.keys.len()
    }

    /// Removes the records that have expired, and adapts the caches to a node with `memory_bytes`,
    /// which is [`Engine::usable_memory`](crate::Engine::usable_memory).
    pub fn begin_period(&mut self, memory_bytes: u64, now: Now) {
        self.memory_bytes = memory_bytes;
        self.forget(|_, key| key.size.expiry.is_past(now));
    }

    /// Samples half as many keys.
    pub fn halve_sample(&mut self) {
        self.resample(self.sample.weight() * 2);
    }

    /// Samples twice as many keys, up to [`KeySample::LARGEST`]. A key that joins the sample is
    /// counted from its second access.
    pub fn double_sample(&mut self) {
        self.resample(self.sample.weight() / 2);
    }

    /// Whether twice the sample would fit for a node with this many records, even if the largest
    /// cache fills up.
    pub fn has_room_for(&self, records: u64) -> bool {
        records / u64::from(self.sample.weight()) < KEYS_MAX as u64 / 16
    }

    /// Empties all caches, after a flush.
    pub fn clear(&mut self) {
        self.forget(|_, _| true);
    }

    /// Applies an access to all caches. Ignores keys outside of the sample.
    pub fn replay(&mut self, KeyAccess { hash, kind }: KeyAccess, now: Now) {
        if !self.sample.has(hash) {
            return;
        }
        match kind {
            AccessKind::Hit(size) => self.hit(hash, size),
            AccessKind::Miss => self.miss(hash, now),
            AccessKind::Store(size, mode) => self.store(hash, size, mode),
            AccessKind::Touch(expiry) => {
                self.keys.get_mut(&hash).into_iter().for_each(|key| key.size.expiry = expiry)
            }
            AccessKind::Delete => self.remove(hash),
        }
        self.make_room();
    }

    /// Returns for each of [`SizingModel::FACTORS`] how many more misses the node would have had
    /// with that memory since the last call. A difference of two simulations leaves out the errors
    /// that they share.
    pub fn take_extra_misses(&mut self) -> Vec<f64> {
        let misses = std::mem::take(&mut self.misses);
        misses.iter().map(|&count| count as f64 - misses[OWN] as f64).collect()
    }

    fn hit(&mut self, hash: KeyHash, size: RecordSize) {
        // The record came from another node or a file, or before its key was sampled.
        let Some(key) = self.keys.get_mut(&hash) else {
            return self.store(hash, size, StoreMode::Set);
        };
        key.is_missed = false;
        self.miniatures.iter_mut().for_each(|cache| cache.resize(key, size.bytes));
        key.size = size;
        for (cache, misses) in self.miniatures.iter_mut().zip(&mut self.misses) {
            if !cache.read(key) {
                *misses += u64::from(self.sample.weight());
                cache.store(hash, key);
            }
        }
    }

    fn miss(&mut self, hash: KeyHash, now: Now) {
        let Some(key) = self.keys.get_mut(&hash) else { return };
        if key.size.expiry.is_past(now) {
            return self.remove(hash);
        }
        key.is_missed = true;
        for (cache, misses) in self.miniatures.iter_mut().zip(&mut self.misses) {
            *misses += u64::from(!cache.read(key)) * u64::from(self.sample.weight());
        }
    }

    fn store(&mut self, hash: KeyHash, size: RecordSize, mode: StoreMode) {
        if mode == StoreMode::Replace && !self.keys.contains_key(&hash) {
            return;
        }
        let key = self.keys.entry(hash).or_insert_with(|| TrackedKey::new(size));
        if mode != StoreMode::Add || !self.miniatures[OWN].holds(key) {
            self.miniatures.iter_mut().for_each(|cache| cache.resize(key, size.bytes));
            key.size = size;
        }
        // A cache that had the key would not have received the store that follows a miss.
        let only_adds = std::mem::take(&mut key.is_missed) || mode == StoreMode::Add;
        for cache in &mut self.miniatures {
            let is_skipped = if cache.holds(key) { only_adds } else { mode == StoreMode::Replace };
            if !is_skipped {
                cache.store(hash, key);
            }
        }
    }

    fn resample(&mut self, weight: u32) {
        let (least, most) = (KeySample::LARGEST.weight(), KeySample::SMALLEST.weight());
        let sample = KeySample::one_in(weight.clamp(least, most));
        self.sample = sample;
        self.forget(|hash, _| !sample.has(hash));
    }

    fn remove(&mut self, hash: KeyHash) {
        if let Some(mut key) = self.keys.remove(&hash) {
            self.miniatures.iter_mut().for_each(|cache| cache.remove(&mut key));
        }
    }

    fn forget(&mut self, is_unwanted: impl Fn(KeyHash, &TrackedKey) -> bool) {
        self.keys.retain(|&hash, key| {
            let is_unwanted = is_unwanted(hash, key);
            if is_unwanted {
                self.miniatures.iter_mut().for_each(|cache| cache.remove(key));
            }
            !is_unwanted
        });
    }

    fn make_room(&mut self) {
        let own_bytes = self.memory_bytes as f64 / f64::from(self.sample.weight());
        for (cache, factor) in self.miniatures.iter_mut().zip(FACTORS) {
            cache.shrink_to((own_bytes * factor) as u64, &mut self.keys);
        }
        if self.keys.len() > KEYS_MAX && self.sample == KeySample::SMALLEST {
            self.clear();
        } else if self.keys.len() > KEYS_MAX {
            self.halve_sample();
        }
    }
}
