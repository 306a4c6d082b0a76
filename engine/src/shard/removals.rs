//! Remembers why keys were removed, so that an operator can ask why a read misses.
//!
//! The history is a ring of 8 bytes per removal. Adding to it is a sequential write without a cache
//! miss. A query scans the ring, but queries are rare.

mod reason;

use std::collections::VecDeque;

pub use reason::{RemovalCause, RemovalReason};

use crate::hash::KeyHash;
use crate::limits::{BYTES_PER_REMOVAL, EVICTED_MAX, REMOVALS_MAX, REMOVALS_MIN};
use crate::reader::{RecordRef, RecordState, state};
use crate::record::RecordView;
use crate::shard::Shard;
use crate::shared::{EngineOptions, ShardShared, Shared};
use crate::time::{Expiry, Now, STEADY_EPOCH_SECONDS, Seconds};
use crate::version::Version;

/// The result of [`Shard::history`]: a key's record, or the reason why it has none.
pub enum KeyHistory<'s> {
    /// The key has a live record.
    Present(RecordRef<'s>),
    /// The last known removal of the key. Keys are remembered by 30 bits of their hash, so up to
    /// one answer in 4,000 is about another key.
    Removed {
        /// Why it was removed.
        cause: RemovalCause,
        /// Unix time of the removal, if it is known.
        at: Option<Seconds>,
    },
    /// The key has no record, and the history, which is complete since the shard was opened, has no
    /// removal of it.
    NeverSeen,
    /// The key has no record, and the shard has forgotten its oldest removals.
    Unknown {
        /// The number of removals that were searched.
        remembered: usize,
    },
}

/// A live record that was evicted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EvictedRecord {
    /// The key.
    pub key: Box<[u8]>,
    /// Whether it was fetched since it was stored.
    pub fetched: bool,
    /// When it would have expired.
    pub expiry: Expiry,
    /// Seconds since its last access.
    pub idle_seconds: u32,
    /// Length of its value in bytes.
    pub value_bytes: usize,
}

/// The latest removals of a shard.
pub(crate) struct Removals {
    /// Oldest first. The ring's memory is only touched as it fills.
    ring: VecDeque<Removal>,
    /// Records evicted since the last [`Shard::take_evicted`]; `None` if they are not collected.
    evicted: Option<Vec<EvictedRecord>>,
    /// Whether a record was removed whose key could not be read.
    has_unknown_keys: bool,
}

/// From the highest bit: 30 bits of the key's hash, the reason in 4 bits, and the seconds since
/// 2020 in 30 bits, or zero if they are unknown.
#[derive(Clone, Copy)]
struct Removal(u64);

const TIME_BITS: u32 = 30;
const FINGERPRINT_SHIFT: u32 = TIME_BITS + 4;

impl Removal {
    #[inline]
    fn new(hash: KeyHash, reason: RemovalReason, at: Option<Seconds>) -> Self {
        let seconds = at.map_or(0, |at| at.0.wrapping_sub(STEADY_EPOCH_SECONDS));
        let seconds = if seconds >> TIME_BITS == 0 { seconds } else { 0 };
        let fingerprint = fingerprint(hash) << FINGERPRINT_SHIFT;
        Self(fingerprint | (reason as u64) << TIME_BITS | u64::from(seconds))
    }

    fn is_of(self, hash: KeyHash) -> bool {
        self.0 >> FINGERPRINT_SHIFT == fingerprint(hash)
    }

    fn reason(self) -> RemovalReason {
        RemovalReason::ALL[(self.0 >> TIME_BITS & 0xf) as usize]
    }

    fn at(self) -> Option<Seconds> {
        let seconds = self.0 as u32 & ((1 << TIME_BITS) - 1);
        (seconds != 0).then_some(Seconds(STEADY_EPOCH_SECONDS + seconds))
    }

    /// The reason and time of removal for a tombstone, or for an expired or flushed record.
    fn of(flushed: Version, hash: KeyHash, view: RecordView<'_>, now: Now) -> Self {
        let seconds = |unix_millis: u64| Seconds((unix_millis / 1000) as u32);
        let written = seconds(view.version().unix_millis());
        let (reason, at) = match RemovalReason::of_tombstone(view.kind(), view.token()) {
            // These tombstones have the version of the record that they replace.
            Some(reason @ (RemovalReason::Expired | RemovalReason::EvictedSomewhere)) => {
                (reason, None)
            }
            Some(reason) => (reason, Some(written)),
            None if view.is_flushed(flushed) => {
                (RemovalReason::Flushed, Some(seconds(flushed.unix_millis())))
            }
            // Clients can set an expiry in the past.
            None => (
                RemovalReason::Expired,
                Some(Seconds(view.expiry().unix_seconds(now)).max(written)),
            ),
        };
        Self::new(hash, reason, at)
    }
}

/// 30 bits of a hash that select neither slot nor shard.
fn fingerprint(hash: KeyHash) -> u64 {
    hash.order().0 >> FINGERPRINT_SHIFT
}

impl Removals {
    pub(super) fn new(options: &EngineOptions) -> Self {
        let wanted = options.memory_bytes / u64::from(options.shards) / BYTES_PER_REMOVAL;
        let ring = VecDeque::with_capacity(wanted.clamp(REMOVALS_MIN, REMOVALS_MAX) as usize);
        Self { ring, evicted: None, has_unknown_keys: false }
    }

    /// Never allocates.
    #[inline]
    fn push(&mut self, removal: Removal) {
        if self.is_full() {
            self.ring.pop_front();
        }
        self.ring.push_back(removal);
    }

    /// Remembers that a record was removed whose key could not be read.
    pub(super) fn note_unknown_key(&mut self) {
        self.has_unknown_keys = true;
    }

    fn is_full(&self) -> bool {
        self.ring.len() == self.ring.capacity()
    }

    fn latest(&self, hash: KeyHash) -> Option<Removal> {
        self.ring.iter().copied().rfind(|removal| removal.is_of(hash))
    }

    /// The last removal of a key without a live record. `view` is its record in the index.
    fn last(
        &self,
        (shared, part): (&Shared, &ShardShared),
        flushed: Version,
        hash: KeyHash,
        view: Option<RecordView<'_>>,
        now: Now,
    ) -> Option<Removal> {
        if let Some(view) = view {
            let stated = Removal::of(flushed, hash, view, now);
            // The tombstone of an expiry or eviction lacks the time, which the history may have.
            let is_same = |logged: &Removal| logged.reason().cause() == stated.reason().cause();
            let logged = stated.at().is_none().then(|| self.latest(hash)).flatten();
            return Some(logged.filter(is_same).unwrap_or(stated));
        }
        let is_ghost = self.is_full() && part.index.has_ghost(hash);
        let ghost = is_ghost.then(|| Removal::new(hash, RemovalReason::of_eviction(shared), None));
        self.latest(hash).or(ghost)
    }

    /// Remembers a removal at the Unix time `at`.
    #[inline]
    pub(crate) fn note(&mut self, hash: KeyHash, reason: RemovalReason, at: Option<Seconds>) {
        self.push(Removal::new(hash, reason, at));
    }

    /// Remembers a tombstone, or an expired or flushed record, that is about to leave the index.
    pub(super) fn remember(
        &mut self,
        flushed: Version,
        hash: KeyHash,
        view: RecordView<'_>,
        now: Now,
    ) {
        self.push(Removal::of(flushed, hash, view, now));
    }

    /// Keeps an evicted record for [`Shard::take_evicted`], if they are collected.
    #[inline(always)]
    pub(super) fn collect(&mut self, view: RecordView<'_>, now: Now) {
        if let Some(evicted) = self.evicted.as_mut().filter(|evicted| evicted.len() < EVICTED_MAX) {
            evicted.push(EvictedRecord {
                key: view.key().into(),
                fetched: view.fetched(),
                expiry: view.expiry(),
                idle_seconds: view.idle_seconds(now.seconds),
                value_bytes: view.plain_len(),
            });
        }
    }
}

impl Shard {
    /// Turns the collection of evicted records for [`Shard::take_evicted`] on or off.
    #[inline]
    pub fn remember_evicted(&mut self, on: bool) {
        if on != self.owner.storage.removals.evicted.is_some() {
            self.owner.storage.removals.evicted = on.then(Vec::new);
        }
    }

    /// Returns the records evicted since the last call, at most
    /// [`EVICTED_MAX`].
    pub fn take_evicted(&mut self) -> Vec<EvictedRecord> {
        self.owner.storage.removals.evicted.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Returns the record of a key of this shard, or the reason why it has none. This does not
    /// count as an access. Cost: a scan of at most 2 MiB.
    pub fn history(&self, key: &[u8], now: Now) -> KeyHistory<'_> {
        let (storage, shared, hash) = (&self.owner.storage, &self.shared, KeyHash::of(key));
        let view = storage.records.record_of(shared, hash, key);
        let flushed = storage.log.flushed(shared);
        if let Some(view) = view
            && state(view, flushed, now) == RecordState::Alive
            && let Some(value) = if view.is_packed() {
                storage.values.unpacker(shared).value(view)
            } else {
                Some(view.value())
            }
        {
            return KeyHistory::Present(RecordRef::with_value(shared, view, value));
        }
        match storage.removals.last((shared, storage.part(shared)), flushed, hash, view, now) {
            Some(removal) => {
                KeyHistory::Removed { cause: removal.reason().cause(), at: removal.at() }
            }
            None if storage.removals.is_full() || storage.removals.has_unknown_keys => {
                KeyHistory::Unknown { remembered: storage.removals.ring.len() }
            }
            None => KeyHistory::NeverSeen,
        }
    }

    /// The exact reason if [`Shard::history`] returns [`KeyHistory::Removed`], at the same cost.
    pub fn removal_reason(&self, key: &[u8], now: Now) -> Option<RemovalReason> {
        let (storage, shared, hash) = (&self.owner.storage, &self.shared, KeyHash::of(key));
        let view = storage.records.record_of(shared, hash, key);
        let flushed = storage.log.flushed(shared);
        if view.is_some_and(|view| state(view, flushed, now) == RecordState::Alive) {
            return None;
        }
        storage
            .removals
            .last((shared, storage.part(shared)), flushed, hash, view, now)
            .map(Removal::reason)
    }
}
