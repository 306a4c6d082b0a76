//! Grants, renews and releases locks, and keeps their count.

use crate::flash::Purpose;
use crate::hash::KeyHash;
use crate::limits::LOCK_PERCENT;
use crate::lock::LockUsage;
use crate::record::{Draft, RecordView, TOKEN_DELETED, TOKEN_LOCK};
use crate::shard::store::draft;
use crate::shard::{Changed, Owner, Shard};
use crate::shared::{Shared, Shortage};
use crate::time::{Expiry, Now};
use crate::write::{Op, Outcome, Status, Store, StoreMode, Write};

impl Shard {
    /// Executes a write to a lock. A record that is no lock counts as absent. `token` must be above
    /// all earlier tokens of the key; it was granted if it is the outcome's CAS. Compute the expiry
    /// with [`lock_expiry`](crate::lock_expiry).
    ///
    /// | write | effect |
    /// |---|---|
    /// | add | grants a free lock |
    /// | store with the token and the same value | renews it, and never shortens it |
    /// | store with the token and another value | passes it on, with `token` |
    /// | store with the token and [`Expiry::PAST`](crate::Expiry::PAST) | releases it |
    /// | delete, with or without the token | releases it |
    ///
    /// Any other write changes nothing and is [`Status::NotStored`]. A grant is
    /// [`Status::NoMemory`] if locks would take more than [`LOCK_PERCENT`] of the shard's memory.
    pub fn apply_to_lock(&mut self, write: &Write<'_>, token: u64, now: Now) -> Outcome {
        self.change_lock(write.hash, now, |owner, shared| match &write.op {
            Op::Store(store) => owner.store_lock(shared, write, store, token, now),
            Op::Delete(delete) if !delete.is_discard => {
                owner.release_lock(shared, write, delete.compare, now)
            }
            _ => Outcome::bare(Status::NotStored),
        })
    }

    /// Renews the lock of `write`'s key until at least `expiry`, for any owner. The outcome is
    /// [`Status::Touched`], or [`Status::NotFound`] if the key has no lock.
    pub fn touch_lock(&mut self, write: &Write<'_>, expiry: Expiry, now: Now) -> Outcome {
        self.change_lock(write.hash, now, |owner, shared| {
            let Some(held) = owner.find_lock(shared, write, now) else {
                return Outcome::bare(Status::NotFound);
            };
            // Making room can move the record, so its value is copied.
            let mut value = std::mem::take(&mut owner.storage.records.locks.spare_value);
            value.clear();
            value.extend_from_slice(held.value());
            let compare = Some(shared.cas_of(held));
            let renewal = Store { compare, ..Store::set(&value, held.flags(), expiry) };
            let outcome = owner.store_lock(shared, write, &renewal, 0, now);
            owner.storage.records.locks.spare_value = value;
            match outcome.status {
                Status::Stored => Outcome { status: Status::Touched, ..outcome },
                _ => outcome,
            }
        })
    }

    fn change_lock(
        &mut self,
        hash: KeyHash,
        now: Now,
        change: impl FnOnce(&mut Owner, &Shared) -> Outcome,
    ) -> Outcome {
        let (storage, shared) = (&mut self.owner.storage, &*self.shared);
        storage.log.observe_flush(shared, now);
        storage.records.expire_locks(shared, now);
        match self.change(|| Some(hash), |_, _, _| true, change, |_| false) {
            Changed::InMemory(outcome) | Changed::OnFlash(outcome) => outcome,
            Changed::Unread(place) => {
                self.owner.storage.load(place, Purpose::Command);
                Outcome::bare(Status::TryAgain)
            }
        }
    }

    /// The locks of this shard, as of its latest lock command or [`Shard::maintain`].
    pub fn lock_usage(&self) -> LockUsage {
        self.owner.storage.records.locks.total()
    }
}

impl Owner {
    fn find_lock<'s>(
        &mut self,
        shared: &'s Shared,
        write: &Write<'_>,
        now: Now,
    ) -> Option<RecordView<'s>> {
        let place = self.storage.find_live(shared, write, now)?;
        Some(RecordView::at(&shared.arena, place.location)).filter(|it| it.is_lock())
    }

    fn store_lock(
        &mut self,
        shared: &Shared,
        write: &Write<'_>,
        store: &Store<'_>,
        token: u64,
        now: Now,
    ) -> Outcome {
        let held = self.find_lock(shared, write, now);
        let mut lock =
            Draft { token: TOKEN_LOCK, explicit_cas: Some(token), ..draft(write, store, now) };
        let bytes = lock.shape().total() as u64;
        match (store.mode, store.compare, held) {
            (StoreMode::Add, _, None) if !self.has_room_for_lock(shared, bytes) => {
                return Outcome::bare(Status::NoMemory);
            }
            (StoreMode::Add, _, None) => {}
            (StoreMode::Set, Some(_), _) if store.expiry == Expiry::PAST => {
                let released = self.release_lock(shared, write, store.compare, now);
                let is_done = released.status == Status::Deleted;
                return if is_done {
                    Outcome { status: Status::Stored, ..released }
                } else {
                    released
                };
            }
            (StoreMode::Set, Some(_), None) => return Outcome::bare(Status::NotFound),
            (StoreMode::Set, Some(named), Some(held)) if named != shared.cas_of(held) => {
                return Outcome::bare(Status::Exists);
            }
            // A renewal is always a new record, so that its reply waits for the replicas even if it
            // extends nothing: the grant itself may not have reached them.
            (StoreMode::Set, Some(named), Some(held)) if held.value() == store.value => {
                lock.explicit_cas = Some(named);
                lock.expiry = held.expiry().later(store.expiry);
            }
            (StoreMode::Set, Some(_), Some(_)) => {}
            _ => return Outcome::bare(Status::NotStored),
        }
        lock.version = self.storage.log.clock.next(now.unix_millis);
        match self.put_lock(shared, write.hash, &lock, now) {
            Ok(()) => Outcome::stored(&lock, shared.cas_mask()),
            Err(Shortage::Temporary) => Outcome::bare(Status::TryAgain),
            Err(Shortage::Permanent) => Outcome::bare(Status::NoMemory),
        }
    }

    fn has_room_for_lock(&self, shared: &Shared, bytes: u64) -> bool {
        let share = shared.pool.configured() / u64::from(shared.options.shards);
        self.storage.records.locks.total().bytes + bytes <= share * LOCK_PERCENT / 100
    }

    fn release_lock(
        &mut self,
        shared: &Shared,
        write: &Write<'_>,
        named: Option<u64>,
        now: Now,
    ) -> Outcome {
        let found = self.storage.find_live(shared, write, now);
        let found = found.map(|place| RecordView::at(&shared.arena, place.location));
        // A plain delete also removes a value from before the key became a lock.
        let Some(held) = found.filter(|it| it.is_lock() || named.is_none()) else {
            return Outcome::bare(Status::NotFound);
        };
        if named.is_some_and(|named| named != shared.cas_of(held)) {
            return Outcome::bare(Status::Exists);
        }
        let outcome = Outcome {
            status: Status::Deleted,
            ..Outcome::stored(&held.draft(), shared.cas_mask())
        };
        self.remove(shared, write, TOKEN_DELETED | held.token() & TOKEN_LOCK, now);
        outcome
    }

    /// Stores a lock. It may use the overdraft, also without evictions: a full cache must not end a
    /// lock by refusing its renewal or its copy.
    pub(super) fn put_lock(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        lock: &Draft<'_>,
        now: Now,
    ) -> Result<(), Shortage> {
        // A shortage shows again in the next step, unless the overdraft has room.
        _ = self.make_room(shared, lock.shape().total(), lock.expiry, now);
        let present = self.storage.records.find(shared, hash, lock.key);
        self.storage
            .put_within(shared, hash, lock, present, shared.pool.hard_limit(), now)
            .map(drop)
    }
}
