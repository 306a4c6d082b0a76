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
use crate::record::{Location, RecordKind, RecordView};
use crate::shard::journal::KeyEvent;
use crate::shard::{GroupRole, Owner, Shard};
use crate::shared::{EngineOptions, Shared};
use crate::time::{Expiry, Now, STEADY_EPOCH_SECONDS, Seconds};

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
pub(super) struct Removals {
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
}

impl Shard {
    /// Turns the collection of evicted records for [`Shard::take_evicted`] on or off.
    pub fn remember_evicted(&mut self, on: bool) {
        if on != self.owner.removals.evicted.is_some() {
            self.owner.removals.evicted = on.then(Vec::new);
        }
    }

    /// Returns the records evicted since the last call, at most
    /// [`EVICTED_MAX`].
    pub fn take_evicted(&mut self) -> Vec<EvictedRecord> {
        self.owner.removals.evicted.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Returns the record of a key of this shard, or the reason why it has none. This does not
    /// count as an access. Cost: a scan of at most 2 MiB.
    pub fn history(&self, key: &[u8], now: Now) -> KeyHistory<'_> {
        let (owner, shared, hash) = (&self.owner, &self.shared, KeyHash::of(key));
        let view = owner.record_of(shared, hash, key);
        if let Some(view) = view
            && state(view, owner.log.flushed(shared), now) == RecordState::Alive
            && let Some(value) = if view.is_packed() {
                owner.unpacker(shared).value(view)
            } else {
                Some(view.value())
            }
        {
            return KeyHistory::Present(RecordRef::with_value(shared, view, value));
        }
        match owner.last_removal(shared, hash, view, now) {
            Some(removal) => {
                KeyHistory::Removed { cause: removal.reason().cause(), at: removal.at() }
            }
            None if owner.removals.is_full() || owner.removals.has_unknown_keys => {
                KeyHistory::Unknown { remembered: owner.removals.ring.len() }
            }
            None => KeyHistory::NeverSeen,
        }
    }

    /// The exact reason if [`Shard::history`] returns [`KeyHistory::Removed`], at the same cost.
    pub fn removal_reason(&self, key: &[u8], now: Now) -> Option<RemovalReason> {
        let (owner, shared, hash) = (&self.owner, &self.shared, KeyHash::of(key));
        let view = owner.record_of(shared, hash, key);
        if view
            .is_some_and(|view| state(view, owner.log.flushed(shared), now) == RecordState::Alive)
        {
            return None;
        }
        owner.last_removal(shared, hash, view, now).map(Removal::reason)
    }
}

impl Owner {
    /// The record of a key in any state, unless its length is corrupted.
    fn record_of<'s>(
        &self,
        shared: &'s Shared,
        hash: KeyHash,
        key: &[u8],
    ) -> Option<RecordView<'s>> {
        let view = RecordView::at(&shared.arena, self.records.find(shared, hash, key)?.location);
        shared.has_plausible_length(view).then_some(view)
    }

    /// The last removal of a key without a live record. `view` is its record in the index.
    fn last_removal(
        &self,
        shared: &Shared,
        hash: KeyHash,
        view: Option<RecordView<'_>>,
        now: Now,
    ) -> Option<Removal> {
        if let Some(view) = view {
            let stated = self.removal_of(shared, hash, view, now);
            // The tombstone of an expiry or eviction lacks the time, which the history may have.
            let is_same = |logged: &Removal| logged.reason().cause() == stated.reason().cause();
            let logged = stated.at().is_none().then(|| self.removals.latest(hash)).flatten();
            return Some(logged.filter(is_same).unwrap_or(stated));
        }
        let is_ghost = self.removals.is_full() && self.part(shared).index.has_ghost(hash);
        let ghost = is_ghost.then(|| Removal::new(hash, RemovalReason::of_eviction(shared), None));
        self.removals.latest(hash).or(ghost)
    }

    /// Remembers a removal at the Unix time `at`.
    #[inline]
    pub(crate) fn note_removal(
        &mut self,
        hash: KeyHash,
        reason: RemovalReason,
        at: Option<Seconds>,
    ) {
        self.removals.push(Removal::new(hash, reason, at));
    }

    /// Counts the eviction of a live record and reports it to observers. Tombstones do not count.
    #[inline(always)]
    pub(super) fn note_eviction(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        location: Location,
        reason: RemovalReason,
        now: Now,
    ) {
        let view = RecordView::at(&shared.arena, location);
        if view.kind() == RecordKind::Tombstone {
            return self.remember_removal(shared, hash, view, now);
        }
        self.note_removal(hash, reason, Some(now.wall));
        if self.log.followers.role == GroupRole::Primary {
            self.usage.journal.push(KeyEvent::Evicted, view.key(), || shared.share_bytes());
        }
        let counters = &self.part(shared).counters;
        // It stays absent only if the primary lacks it too, so this node has no less room.
        if self.reclaimer.evictor.is_being_replaced(view) {
            return counters.evicted_by_peers.add(1);
        }
        counters.evictions.add(1);
        self.part(shared).packing.note_eviction(view);
        let age = view.idle_seconds(now.seconds);
        counters.evicted_idle_seconds.set(age.into());
        counters.eviction_ages.record(age);
        if !view.fetched() {
            counters.evicted_unfetched.add(1);
        }
        if let Some(evicted) =
            self.removals.evicted.as_mut().filter(|evicted| evicted.len() < EVICTED_MAX)
        {
            evicted.push(EvictedRecord {
                key: view.key().into(),
                fetched: view.fetched(),
                expiry: view.expiry(),
                idle_seconds: view.idle_seconds(now.seconds),
                value_bytes: view.plain_len(),
            });
        }
    }

    /// Remembers a tombstone, or an expired or flushed record, that is about to leave the index.
    pub(super) fn remember_removal(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        view: RecordView<'_>,
        now: Now,
    ) {
        self.removals.push(self.removal_of(shared, hash, view, now));
    }

    /// The reason and time of removal for a tombstone, or for an expired or flushed record.
    fn removal_of(
        &self,
        shared: &Shared,
        hash: KeyHash,
        view: RecordView<'_>,
        now: Now,
    ) -> Removal {
        let seconds = |unix_millis: u64| Seconds((unix_millis / 1000) as u32);
        let written = seconds(view.version().unix_millis());
        let (reason, at) = match RemovalReason::of_tombstone(view.kind(), view.token()) {
            // These tombstones have the version of the record that they replace.
            Some(reason @ (RemovalReason::Expired | RemovalReason::EvictedSomewhere)) => {
                (reason, None)
            }
            Some(reason) => (reason, Some(written)),
            None if view.is_flushed(self.log.flushed(shared)) => {
                (RemovalReason::Flushed, Some(seconds(self.log.flushed(shared).unix_millis())))
            }
            // Clients can set an expiry in the past.
            None => (
                RemovalReason::Expired,
                Some(Seconds(view.expiry().unix_seconds(now)).max(written)),
            ),
        };
        Removal::new(hash, reason, at)
    }
}
