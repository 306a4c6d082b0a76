//! The store operations: set, add, replace, append, prepend, compare-and-swap, and vivify, which
//! creates an empty record on a miss.

use crate::index::Place;
use crate::limits::{ITEM_FIXED_BYTES, ITEM_FLAGS_BYTES};
use crate::record::{
    Draft, RECORD_ALIGN, RecordKind, RecordView, TOKEN_DISCARDED, TOKEN_STALE, TOKEN_TAKEN,
    stored_access,
};
use crate::shard::Owner;
use crate::shared::{Shared, Shortage};
use crate::time::{Expiry, Now};
use crate::write::{Outcome, Status, Store, StoreMode, Write, matches_cas};

/// The result of a CAS comparison.
enum CasCheck {
    /// No comparison was requested, or the CAS matched.
    Passed,
    /// A lower CAS with `invalidate`: store the value as stale.
    Stale,
    /// The CAS did not match.
    Mismatch,
}

/// What a write already knows about the index entry of its key.
#[derive(Clone, Copy)]
pub(super) enum Known {
    Nothing,
    /// The key has none, not even for a tombstone. Reclaiming memory does not change that.
    Absent,
    At(Place),
}

impl Owner {
    /// Everything that a plain set calls is inlined, and rarer operations are not. In a function of
    /// that length, even small helpers need `inline(always)`.
    #[inline(always)]
    pub(super) fn store(
        &mut self,
        shared: &Shared,
        write: &Write<'_>,
        store: &Store<'_>,
        now: Now,
    ) -> Outcome {
        match store.mode {
            StoreMode::Append | StoreMode::Prepend => self.join(shared, write, store, now),
            StoreMode::Set | StoreMode::Add | StoreMode::Replace => {
                self.store_whole(shared, write, store, now)
            }
        }
    }

    #[inline(always)]
    fn store_whole(
        &mut self,
        shared: &Shared,
        write: &Write<'_>,
        store: &Store<'_>,
        now: Now,
    ) -> Outcome {
        let found = self.storage.records.find(shared, write.hash, write.key);
        let present = found.and_then(|place| self.storage.keep_if_live(shared, write, place, now));
        let status = match (store.mode, present) {
            (StoreMode::Add, Some(place)) => {
                RecordView::at(&shared.arena, place.location)
                    .mark_found(shared.clock.hit_stamp(), now.seconds);
                Status::NotStored
            }
            (StoreMode::Replace, None) if store.compare.is_none() => Status::NotStored,
            (StoreMode::Set | StoreMode::Replace, None) if store.compare.is_some() => {
                Status::NotFound
            }
            _ => Status::Stored,
        };
        if status != Status::Stored {
            return Outcome::bare(status);
        }
        let cas_check = present.map_or(CasCheck::Passed, |place| compare(shared, place, store));
        let mut draft = draft(write, store, now);
        match (cas_check, present) {
            (CasCheck::Mismatch, _) => return Outcome::bare(Status::Exists),
            (CasCheck::Stale, Some(place)) => {
                let view = RecordView::at(&shared.arena, place.location);
                draft.expiry = view.expiry();
                draft.token = view.token() & TOKEN_TAKEN | TOKEN_STALE;
            }
            _ => {}
        }
        self.storage.log.overwrites += u64::from(present.is_some());
        let known = found.map_or(Known::Absent, |_| present.map_or(Known::Nothing, Known::At));
        let outcome = self.commit(shared, write, &mut draft, known, now);
        let is_unconditional = store.mode == StoreMode::Set && store.compare.is_none();
        if is_unconditional && outcome.status == Status::Stored {
            let log = &mut self.storage.log;
            log.fills += u64::from(found.is_none() && !std::mem::take(&mut log.has_evicted));
        } else if is_unconditional && outcome.status == Status::NoMemory {
            // No client may read a value that it believes to be replaced.
            self.remove(shared, write, TOKEN_DISCARDED, now);
        }
        outcome
    }

    /// append and prepend: combines the present value and the new part in one record. Ignores
    /// flags, expiry and access history of the request.
    #[inline(never)]
    fn join(&mut self, shared: &Shared, write: &Write<'_>, store: &Store<'_>, now: Now) -> Outcome {
        let Some(place) = self.storage.find_intact(shared, write, now) else {
            let Some(expiry) = store.vivify else { return Outcome::bare(Status::NotStored) };
            let mut draft = Draft { expiry, ..draft(write, store, now) };
            return self.commit(shared, write, &mut draft, Known::Nothing, now);
        };
        if store.compare.is_some() && !matches!(compare(shared, place, store), CasCheck::Passed) {
            return Outcome::bare(Status::Exists);
        }
        let view = RecordView::at(&shared.arena, place.location);
        let (expiry, joined) = (view.expiry(), view.plain_len() + store.value.len());
        if item_bytes(write.key.len(), view.flags(), joined)
            > u64::from(shared.options.item_bytes_max)
        {
            self.storage.part(shared).counters.too_large.add(1);
            return Outcome::bare(Status::TooLarge);
        }
        let room = view.plain_total() + store.value.len() + RECORD_ALIGN;
        if let Err(shortage) = self.make_room(shared, room, expiry, now) {
            return self.fail(shared, shortage);
        }
        // Making room may have moved or evicted the record.
        let Some(place) = self.storage.find_live(shared, write, now) else {
            return Outcome::bare(Status::NotStored);
        };
        let view = RecordView::at(&shared.arena, place.location);
        let Some(present) = self.storage.values.plain_value(shared, view) else {
            return Outcome::bare(Status::NotStored);
        };
        let value = match store.mode {
            StoreMode::Prepend => [store.value, &present[..]],
            _ => [&present[..], store.value],
        };
        let joined = &mut Draft { expiry, flags: view.flags(), value, ..draft(write, store, now) };
        self.put_outcome(shared, write, joined, Some(place), now)
    }

    /// Makes room for a record and publishes it. `known` saves a second search, unless the key's
    /// record may have moved while memory was reclaimed.
    #[inline(always)]
    pub(super) fn commit(
        &mut self,
        shared: &Shared,
        write: &Write<'_>,
        draft: &mut Draft<'_>,
        known: Known,
        now: Now,
    ) -> Outcome {
        let steps = self.pacer.reclaimer.steps;
        let has_room = match write.incoming() {
            // The value is already in its extent, so no room is needed.
            Some(incoming) => {
                self.pacer.reclaim_for_extent(
                    shared,
                    &mut self.storage,
                    draft.shape().total() as u64,
                    true,
                    now,
                );
                draft.received = Some(incoming.take_extent(self.storage.id, draft.shape()));
                Ok(())
            }
            None => self.make_room(shared, draft.shape().total(), draft.expiry, now),
        };
        if let Err(shortage) = has_room {
            return self.fail(shared, shortage);
        }
        let search = || self.storage.records.find(shared, write.hash, write.key);
        let present = match known {
            Known::Absent => None,
            Known::At(place) if self.pacer.reclaimer.steps == steps => Some(place),
            Known::At(_) | Known::Nothing => search(),
        };
        debug_assert_eq!(present, search(), "records move only in a step");
        self.put_outcome(shared, write, draft, present, now)
    }

    #[inline(always)]
    fn put_outcome(
        &mut self,
        shared: &Shared,
        write: &Write<'_>,
        draft: &mut Draft<'_>,
        present: Option<Place>,
        now: Now,
    ) -> Outcome {
        draft.version = self.storage.log.clock.next(now.unix_millis);
        let bytes_max = shared.limit_for_writes();
        if let Err(shortage) =
            self.storage.put_within(shared, write.hash, draft, present, bytes_max, now)
        {
            return self.fail(shared, shortage);
        }
        Outcome::stored(draft, shared.cas_mask())
    }

    /// Returns the outcome of a write that found no memory.
    pub(super) fn fail(&self, shared: &Shared, shortage: Shortage) -> Outcome {
        if shortage == Shortage::Temporary {
            return Outcome::bare(Status::TryAgain);
        }
        self.storage.part(shared).counters.no_memory.add(1);
        Outcome::bare(Status::NoMemory)
    }

    /// Creates an empty record on a miss. Its creator holds the win token.
    #[inline(never)]
    pub(super) fn vivify(
        &mut self,
        shared: &Shared,
        write: &Write<'_>,
        expiry: Expiry,
        explicit_cas: Option<u64>,
        now: Now,
    ) -> Outcome {
        if self.storage.find_live(shared, write, now).is_some() {
            return Outcome::bare(Status::Exists);
        }
        let store = Store { explicit_cas, ..Store::set(&[], 0, expiry) };
        let mut draft = Draft { token: TOKEN_TAKEN, ..draft(write, &store, now) };
        let outcome = self.commit(shared, write, &mut draft, Known::Nothing, now);
        match outcome.status {
            Status::Stored => Outcome { status: Status::Created, ..outcome },
            _ => outcome,
        }
    }
}

/// Creates the draft of a stored record; `put_outcome` sets its version.
pub(super) fn draft<'a>(write: &Write<'a>, store: &Store<'a>, now: Now) -> Draft<'a> {
    Draft {
        version: crate::version::Version::ZERO,
        expiry: store.expiry,
        access: stored_access(now.seconds),
        token: 0,
        mark: 0,
        age: None,
        kind: RecordKind::Value,
        flags: store.flags,
        explicit_cas: store.explicit_cas,
        crc: None,
        key: write.key,
        value: [store.value, &[]],
        received: None,
        is_packed: false,
    }
}

fn compare(shared: &Shared, place: Place, store: &Store<'_>) -> CasCheck {
    let present = shared.cas_of(RecordView::at(&shared.arena, place.location));
    match store.compare {
        None => CasCheck::Passed,
        Some(requested) if matches_cas(requested, present) && requested != 0 => CasCheck::Passed,
        // No record has the CAS 0, so it is not an older one either.
        Some(requested) if store.invalidate && requested != 0 && requested < present => {
            CasCheck::Stale
        }
        Some(_) => CasCheck::Mismatch,
    }
}

/// The size of the item in memcached, which `-I` limits.
fn item_bytes(key_len: usize, flags: u32, value_len: usize) -> u64 {
    let flags_bytes = if flags != 0 { ITEM_FLAGS_BYTES } else { 0 };
    ITEM_FIXED_BYTES + flags_bytes + (key_len + value_len) as u64
}
