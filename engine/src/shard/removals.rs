//! Remembers why keys were removed, so that an operator can ask why a read misses.
//!
//! The history is a ring of 8 bytes per removal. Adding to it is a sequential write without a cache
//! miss. A query scans the ring, but queries are rare.

use std::collections::VecDeque;

use crate::hash::KeyHash;
use crate::limits::{BYTES_PER_REMOVAL, EVICTED_MAX, REMOVALS_MAX, REMOVALS_MIN};
use crate::reader::{RecordRef, RecordState, state};
use crate::record::{Location, RecordKind, RecordView, TOKEN_EVICTED, tombstone_cause};
use crate::shard::{Owner, Shard};
use crate::shared::{EngineOptions, Shared};
use crate::time::{Expiry, Now, Seconds};

/// Why a record no longer exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemovalCause {
    /// A client deleted it, or a set of its key failed.
    Deleted,
    /// Its time to live ended.
    Expired,
    /// Its memory was needed.
    Evicted,
    /// A `flush_all` removed it.
    Flushed,
}

/// The result of [`Shard::history`]: a key's record, or the reason why it has none.
pub enum KeyHistory<'s> {
    /// The key has a live record.
    Present(RecordRef<'s>),
    /// The last known removal of the key. Keys are remembered by 30 bits of their hash, so up to
    /// one answer in 4,000 is about another key.
    Removed {
        /// Why it was removed.
        cause: RemovalCause,
        /// Unix time of the removal. `None` for an eviction that only the index remembers.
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
}

struct Removal {
    /// The key's fingerprint, and the cause in the bits of `CAUSE_MASK`.
    word: u32,
    at: Seconds,
}

const CAUSE_MASK: u32 = 3;

impl Removals {
    pub(super) fn new(options: &EngineOptions) -> Self {
        let wanted = options.memory_bytes / u64::from(options.shards) / BYTES_PER_REMOVAL;
        let ring = VecDeque::with_capacity(wanted.clamp(REMOVALS_MIN, REMOVALS_MAX) as usize);
        Self { ring, evicted: None }
    }

    /// Remembers a removal at the Unix time `at`. Never allocates.
    #[inline]
    pub(super) fn push(&mut self, hash: KeyHash, cause: RemovalCause, at: Seconds) {
        if self.is_full() {
            self.ring.pop_front();
        }
        self.ring.push_back(Removal { word: fingerprint(hash) | cause as u32, at });
    }

    fn is_full(&self) -> bool {
        self.ring.len() == self.ring.capacity()
    }

    fn latest(&self, hash: KeyHash) -> Option<(RemovalCause, Seconds)> {
        use RemovalCause::{Deleted, Evicted, Expired, Flushed};
        let found = self.ring.iter().rfind(|one| one.word & !CAUSE_MASK == fingerprint(hash))?;
        Some(([Deleted, Expired, Evicted, Flushed][(found.word & CAUSE_MASK) as usize], found.at))
    }
}

fn fingerprint(hash: KeyHash) -> u32 {
    hash.0 as u32 & !CAUSE_MASK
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
        let place = owner.find(shared, hash, key);
        let view = place.map(|place| RecordView::at(&shared.arena, place.location));
        let removal = match view.filter(|view| shared.has_plausible_length(*view)) {
            Some(view) if state(view, owner.flushed(shared), now) == RecordState::Alive => {
                return KeyHistory::Present(RecordRef::new(shared, view));
            }
            Some(view) => Some(owner.removal_of(shared, view, now)),
            None => owner.removals.latest(hash),
        };
        match removal {
            Some((cause, at)) => KeyHistory::Removed { cause, at: Some(at) },
            None if !owner.removals.is_full() => KeyHistory::NeverSeen,
            None if owner.part(shared).index.find_ghost(hash).is_some() => {
                KeyHistory::Removed { cause: RemovalCause::Evicted, at: None }
            }
            None => KeyHistory::Unknown { remembered: owner.removals.ring.len() },
        }
    }
}

impl Owner {
    /// Counts the eviction of a live record and reports it to observers. Tombstones do not count.
    pub(super) fn note_eviction(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        location: Location,
        now: Now,
    ) {
        let view = RecordView::at(&shared.arena, location);
        if view.kind() == RecordKind::Tombstone {
            return self.remember_removal(shared, hash, view, now);
        }
        self.removals.push(hash, RemovalCause::Evicted, now.wall);
        let counters = &self.part(shared).counters;
        counters.evictions.add(1);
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
                value_bytes: view.value().len(),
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
        let (cause, at) = self.removal_of(shared, view, now);
        self.removals.push(hash, cause, at);
    }

    /// The cause and time of removal for a tombstone, or for an expired or flushed record.
    fn removal_of(
        &self,
        shared: &Shared,
        view: RecordView<'_>,
        now: Now,
    ) -> (RemovalCause, Seconds) {
        let seconds = |unix_millis: u64| Seconds((unix_millis / 1000) as u32);
        if view.kind() == RecordKind::Tombstone {
            let is_evicted = tombstone_cause(view.token()) == TOKEN_EVICTED;
            let cause = if is_evicted { RemovalCause::Evicted } else { RemovalCause::Deleted };
            (cause, seconds(view.version().unix_millis()))
        } else if view.version() <= self.flushed(shared) {
            (RemovalCause::Flushed, seconds(self.flushed(shared).unix_millis()))
        } else {
            // Clients can set an expiry in the past.
            let stored = seconds(view.version().unix_millis());
            (RemovalCause::Expired, Seconds(view.expiry().unix_seconds(now)).max(stored))
        }
    }
}
