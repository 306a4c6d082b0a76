//! The records that any worker of a process still has to evict after missed writes.

use std::collections::BTreeMap;
use std::sync::PoisonError;

use ringcache_engine::limits::SLOTS;
use ringcache_engine::{KeyHash, Slot, SlotSet};
use rustc_hash::FxHashMap;

use crate::sync::{AtomicBool, AtomicU64, Mutex, MutexGuard, Ordering};

/// Records that may be stale.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Hold {
    /// The record with this key hash.
    Key(u64),
    /// All records of the slot with this number.
    Slot(u16),
}

impl Hold {
    fn slot(self) -> Slot {
        match self {
            Self::Key(hash) => KeyHash(hash).slot(),
            Self::Slot(number) => Slot(number),
        }
    }
}

/// Lets each worker delay the commands for records that another one has yet to evict.
///
/// A worker adds a hold before it reports the failed write, and releases it after the eviction.
/// Lookups take the lock only for a slot that has a hold.
pub struct HeldRecords {
    counts: Mutex<HoldCounts>,
    /// One bit for each slot with a hold. Like `has_any`, it changes only under the lock.
    slots: Box<[AtomicU64]>,
    has_any: AtomicBool,
}

#[derive(Default)]
struct HoldCounts {
    workers_by_hold: FxHashMap<Hold, usize>,
    holds_by_slot: FxHashMap<u16, usize>,
    /// The number of missed writes of all workers.
    writes: u64,
    /// The missed writes of each held key, by its hash.
    writes_by_key: FxHashMap<u64, KeyWrites>,
    /// By the epoch of the last takeover for which a worker has added its holds.
    workers_by_takeover: BTreeMap<u64, usize>,
}

/// What the other workers must know about a missed write.
#[derive(Clone, Copy, Debug)]
pub struct MissedKind {
    /// Whether it makes an earlier value stale although it has failed, as a `delete` does.
    pub invalidates: bool,
    /// Whether its primary may still store its value.
    pub is_store_in_doubt: bool,
}

/// The writes of one key that all workers have missed since the key has been held.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyWrites {
    /// The number of the last one.
    pub last: u64,
    /// Whether one of them [invalidates](MissedKind::invalidates).
    pub has_invalidation: bool,
    /// Whether one of them is a [store in doubt](MissedKind::is_store_in_doubt).
    pub has_store_in_doubt: bool,
    /// Whether one of them is a store in doubt and another one invalidates. Their order is ignored,
    /// because writes can fail in a different order than they were sent.
    pub is_unordered: bool,
}

impl Default for HeldRecords {
    fn default() -> Self {
        Self {
            counts: Mutex::default(),
            slots: (0..SLOTS / 64).map(|_| AtomicU64::new(0)).collect(),
            has_any: AtomicBool::new(false),
        }
    }
}

impl HeldRecords {
    /// Adds a hold that this worker does not have yet.
    pub fn add(&self, hold: Hold) {
        let mut counts = self.lock();
        *counts.workers_by_hold.entry(hold).or_default() += 1;
        *counts.holds_by_slot.entry(hold.slot().0).or_default() += 1;
        let (word, bit) = self.place(hold.slot());
        word.fetch_or(bit, Ordering::Release);
        self.has_any.store(true, Ordering::Release);
    }

    /// Releases a hold that this worker has added.
    pub fn release(&self, hold: Hold) {
        let mut counts = self.lock();
        if let (true, Hold::Key(hash)) = (count_down(&mut counts.workers_by_hold, hold), hold) {
            counts.writes_by_key.remove(&hash);
        }
        if count_down(&mut counts.holds_by_slot, hold.slot().0) {
            let (word, bit) = self.place(hold.slot());
            word.fetch_and(!bit, Ordering::Release);
        }
        if counts.workers_by_hold.is_empty() {
            counts.workers_by_hold.shrink_to_fit();
            counts.holds_by_slot.shrink_to_fit();
            counts.writes_by_key.shrink_to_fit();
            self.has_any.store(false, Ordering::Release);
        }
    }

    /// Numbers a missed write. The number is kept while any worker holds its key.
    pub fn note_write(&self, hash: KeyHash, kind: MissedKind) {
        let mut counts = self.lock();
        counts.writes += 1;
        let number = counts.writes;
        if counts.workers_by_hold.contains_key(&Hold::Key(hash.0)) {
            let writes = counts.writes_by_key.entry(hash.0).or_default();
            writes.last = number;
            writes.is_unordered |= kind.invalidates && writes.has_store_in_doubt
                || kind.is_store_in_doubt && writes.has_invalidation;
            writes.has_store_in_doubt |= kind.is_store_in_doubt;
            writes.has_invalidation |= kind.invalidates;
        }
    }

    /// Returns the missed writes of a held key. It takes the lock.
    #[cold]
    pub fn writes_of(&self, hash: KeyHash) -> KeyWrites {
        self.lock().writes_by_key.get(&hash.0).copied().unwrap_or_default()
    }

    /// Returns a hold that covers a key, preferably that of the key itself.
    #[inline]
    pub fn find(&self, hash: KeyHash) -> Option<Hold> {
        if self.has_any.load(Ordering::Acquire) { self.look_up(hash) } else { None }
    }

    #[cold]
    fn look_up(&self, hash: KeyHash) -> Option<Hold> {
        let (word, bit) = self.place(hash.slot());
        if word.load(Ordering::Acquire) & bit == 0 {
            return None;
        }
        let counts = self.lock();
        let candidates = [Hold::Key(hash.0), Hold::Slot(hash.slot().0)];
        candidates.into_iter().find(|hold| counts.workers_by_hold.contains_key(hold))
    }

    /// Whether one of these slots has a hold.
    #[inline]
    pub fn has_any_in(&self, slots: &SlotSet) -> bool {
        let overlaps = |(held, wanted): (&AtomicU64, _)| held.load(Ordering::Acquire) & wanted != 0;
        self.has_any.load(Ordering::Acquire)
            && self.slots.iter().zip(slots.words().iter().copied()).any(overlaps)
    }

    /// Notes that a worker has added its holds for the takeover in `epoch`. `previous` is the epoch
    /// of its last call, or `None` for a new worker.
    pub fn note_takeover(&self, previous: Option<u64>, epoch: u64) {
        let workers = &mut self.lock().workers_by_takeover;
        if let Some(count) = previous.and_then(|previous| workers.get_mut(&previous)) {
            *count -= 1;
        }
        *workers.entry(epoch).or_default() += 1;
        workers.retain(|_, count| *count > 0);
    }

    /// Whether all workers have added their holds for the takeover in `epoch`.
    pub fn is_complete_for(&self, epoch: u64) -> bool {
        self.lock().workers_by_takeover.keys().all(|noted| *noted >= epoch)
    }

    fn place(&self, slot: Slot) -> (&AtomicU64, u64) {
        (&self.slots[usize::from(slot.0 / 64)], 1 << (slot.0 % 64))
    }

    fn lock(&self) -> MutexGuard<'_, HoldCounts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether the count has reached zero, which removes it.
fn count_down<K: Eq + std::hash::Hash>(counts: &mut FxHashMap<K, usize>, key: K) -> bool {
    let count = counts.get_mut(&key).expect("a worker releases only its own holds");
    *count -= 1;
    *count == 0 && counts.remove(&key).is_some()
}
