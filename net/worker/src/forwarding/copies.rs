//! A worker's copies of other nodes' records, within its part of `--copy-memory`.
//!
//! They are outside the engine, whose log would replicate them. When the memory is full, a clock
//! hand evicts those that were not read since its last round.

use std::collections::VecDeque;
use std::sync::Arc;

use ringcache_cluster::Time;
use ringcache_cluster::reads::{KeyCopy, ReadRules, TimedRead};
use ringcache_engine::KeyHash;
use ringcache_protocol::forward::RecordCopy;
use rustc_hash::FxHashMap;

use super::terms::ValueDigest;
use crate::forwarding::values::KnownValue;
use crate::limits::COPY_LARGE_BYTES;

/// An entry's share of the table and of its queues, and the overhead of its allocations.
const ENTRY_BYTES: usize = 512;
/// Entries that the hand passes to make room for one.
const EVICTION_STEPS_MAX: usize = 4096;

pub struct Copies {
    /// Clients cannot choose keys whose hashes collide.
    entries: FxHashMap<u64, Box<CopyEntry>>,
    /// All entries, in the order in which the hand reaches them.
    round: VecDeque<u64>,
    /// The entries that may have reads to answer, or a check to send.
    pub unsettled: VecDeque<KeyHash>,
    pub bytes: usize,
    bytes_max: usize,
}

pub struct CopyEntry {
    pub key: Box<[u8]>,
    pub copy: KeyCopy<RecordCopy>,
    /// The latest large value that any node has sent.
    pub known: Option<KnownValue>,
    /// Whether the primary has refused a check since that value arrived.
    pub is_refused: bool,
    /// When a read last used `copy`.
    pub read_at: Option<Time>,
    pub is_unsettled: bool,
    pub is_read: bool,
    /// Its part of [`Copies::bytes`].
    bytes: usize,
}

impl CopyEntry {
    pub fn is_large(&self) -> bool {
        self.copy.value().is_some_and(|copy| copy.value.len() >= COPY_LARGE_BYTES)
    }

    /// Keeps a value if it is large. Call [`Copies::fit`] afterwards.
    pub fn note_value(&mut self, hash: KeyHash, value: impl AsRef<[u8]> + Into<Arc<[u8]>>) {
        let is_large = value.as_ref().len() >= COPY_LARGE_BYTES;
        let digest = is_large.then(|| ValueDigest::of(hash.0, value.as_ref()));
        if digest != self.known.as_ref().map(|known| known.digest) {
            self.known = digest.map(|digest| KnownValue { digest, bytes: value.into() });
            self.is_refused &= !is_large;
        }
    }

    #[inline]
    pub fn note_read(&mut self, now: Time) {
        (self.read_at, self.is_read) = (Some(now), true);
    }
}

impl Copies {
    pub fn new(bytes_max: usize) -> Self {
        let (round, unsettled) = Default::default();
        Self { entries: FxHashMap::default(), round, unsettled, bytes: 0, bytes_max }
    }

    /// The entry with this hash, whatever its key.
    #[inline]
    pub fn of_hash(&mut self, hash: KeyHash) -> Option<&mut CopyEntry> {
        self.entries.get_mut(&hash.0).map(Box::as_mut)
    }

    #[inline]
    pub fn find(&mut self, hash: KeyHash, key: &[u8]) -> Option<&mut CopyEntry> {
        self.of_hash(hash).filter(|entry| *entry.key == *key)
    }

    pub fn known(&self, hash: u64) -> Option<&KnownValue> {
        self.entries.get(&hash)?.known.as_ref()
    }

    /// Keeps the value of a key that has an entry.
    pub fn note_value(&mut self, hash: KeyHash, value: &[u8]) {
        if let Some(entry) = self.of_hash(hash) {
            entry.note_value(hash, value);
            self.fit(hash);
        }
    }

    /// The copy of a key, if it may answer a read at once.
    #[inline]
    pub fn hit(
        &mut self,
        hash: KeyHash,
        key: &[u8],
        (read, rules): (TimedRead, &ReadRules),
        now: Time,
    ) -> Option<&RecordCopy> {
        let entry = self.entries.get_mut(&hash.0).filter(|entry| *entry.key == *key)?;
        if !entry.copy.hit(read, rules) {
            return None;
        }
        entry.note_read(now);
        if entry.copy.wants_check() && !std::mem::replace(&mut entry.is_unsettled, true) {
            self.unsettled.push_back(hash);
        }
        entry.copy.value()
    }

    /// Gives a key an entry, unless it has one. Returns false if there is no room.
    pub fn insert(&mut self, hash: KeyHash, key: &[u8]) -> bool {
        if let Some(entry) = self.of_hash(hash) {
            return *entry.key == *key;
        }
        let bytes = ENTRY_BYTES + key.len();
        if !self.make_room(bytes) {
            return false;
        }
        let (key, copy) = (key.into(), KeyCopy::default());
        let entry = CopyEntry {
            key,
            copy,
            known: None,
            is_refused: false,
            read_at: None,
            is_unsettled: false,
            is_read: false,
            bytes,
        };
        self.entries.insert(hash.0, Box::new(entry));
        self.round.push_back(hash.0);
        self.bytes += bytes;
        true
    }

    /// Adds an entry to [`Copies::unsettled`].
    #[inline]
    pub fn unsettle(&mut self, hash: KeyHash) {
        if self.of_hash(hash).is_some_and(|it| !std::mem::replace(&mut it.is_unsettled, true)) {
            self.unsettled.push_back(hash);
        }
    }

    /// Counts the present value of an entry, or drops it if no room can be made.
    pub fn fit(&mut self, hash: KeyHash) {
        let Some(entry) = self.entries.get_mut(&hash.0) else { return };
        entry.copy.shrink();
        let empty = ENTRY_BYTES + entry.key.len();
        let copied = entry.copy.value().map(|copy| &copy.value);
        let known = entry.known.as_ref().map(|known| &known.bytes);
        let other = known.filter(|known| !copied.is_some_and(|copied| Arc::ptr_eq(copied, known)));
        let bytes = empty + copied.into_iter().chain(other).map(|it| it.len()).sum::<usize>();
        let before = std::mem::replace(&mut entry.bytes, bytes);
        self.bytes = self.bytes - before + bytes;
        if bytes > before
            && (bytes > self.bytes_max || !self.make_room(0))
            && let Some(entry) = self.entries.get_mut(&hash.0)
        {
            entry.copy.drop_value();
            (entry.known, entry.bytes) = (None, empty);
            self.bytes -= bytes - empty;
        }
    }

    fn make_room(&mut self, bytes: usize) -> bool {
        for _ in 0..EVICTION_STEPS_MAX.min(2 * self.round.len()) {
            if self.bytes + bytes <= self.bytes_max {
                break;
            }
            let Some(hash) = self.round.pop_front() else { break };
            let entry = self.entries.get_mut(&hash).expect("each entry is in the round once");
            if std::mem::take(&mut entry.is_read) || entry.is_unsettled || !entry.copy.is_idle() {
                self.round.push_back(hash);
            } else {
                self.bytes -= entry.bytes;
                self.entries.remove(&hash);
            }
        }
        self.bytes + bytes <= self.bytes_max
    }
}
