//! The touch operation: changes the expiry of a record, in place or, if several nodes accept
//! writes, as a new record with its own version.

use crate::index::Place;
use crate::record::{
    Draft, ExpiryChange, RecordView, TOKEN_DISCARDED, TOKEN_LOADED, TOKEN_LOCK, TOKEN_OF_CLIENTS,
    TOKEN_RESTORED,
};
use crate::shard::Owner;
use crate::shared::{Shared, Shortage};
use crate::time::{Expiry, Now};
use crate::write::{Outcome, Status, Write};

impl Owner {
    /// Changes the expiry and keeps the CAS. A touch in place adds a touch record to the log, with
    /// the version that it applies to.
    #[inline(never)]
    pub(super) fn touch(
        &mut self,
        shared: &Shared,
        write: &Write<'_>,
        expiry: Expiry,
        fetches: bool,
        now: Now,
    ) -> Outcome {
        let place = match self.storage.log.writers.are_several() {
            true => self.storage.find_intact(shared, write, now),
            false => self.storage.find_live(shared, write, now),
        };
        let Some(place) = place else { return Outcome::bare(Status::NotFound) };
        let view = RecordView::at(&shared.arena, place.location);
        let outcome = Outcome {
            status: Status::Touched,
            cas: shared.cas_of(view),
            number: 0,
            value_bytes: view.plain_len() as u32,
            flags: view.flags(),
            expiry,
            expiry_before: view.expiry(),
        };
        if fetches {
            view.mark_access(shared.clock.hit_stamp(), now.seconds);
        }
        // A new record lacks the mark of a lock, which would keep it from being evicted.
        // The dead copy of a loaded record could give followers its old expiry again.
        if !self.storage.log.writers.are_several()
            && view.token() & (TOKEN_LOCK | TOKEN_LOADED) == 0
        {
            self.touch_in_place(shared, write, place, expiry, now);
            return outcome;
        }
        match self.rewrite_with_expiry(shared, write, expiry, now) {
            Ok(true) if self.storage.log.writers.are_sites() => {
                let place = self.storage.records.find(shared, write.hash, write.key);
                let cas = place.map(|it| shared.cas_of(RecordView::at(&shared.arena, it.location)));
                Outcome { cas: cas.unwrap_or(outcome.cas), ..outcome }
            }
            Ok(true) => outcome,
            Err(Shortage::Temporary) => Outcome::bare(Status::TryAgain),
            Ok(false) => Outcome::bare(Status::NotFound),
            Err(Shortage::Permanent) => {
                // A touch has no out-of-memory reply. It reports a miss, so the key must be gone.
                self.remove(shared, write, TOKEN_DISCARDED, now);
                Outcome::bare(Status::NotFound)
            }
        }
    }

    fn touch_in_place(
        &mut self,
        shared: &Shared,
        write: &Write<'_>,
        place: Place,
        expiry: Expiry,
        now: Now,
    ) {
        let view = RecordView::at(&shared.arena, place.location);
        let change = ExpiryChange { version: view.version(), before: view.expiry(), expiry };
        self.storage.set_expiry(shared, view, expiry);
        if view.token() & TOKEN_RESTORED != 0 {
            view.clear_restored();
        }
        self.log_touch(shared, write.key, change, now);
    }

    /// Writes the record again with a new expiry and version. Returns false if it no longer exists.
    /// A touch in place has no version, so after two concurrent touches each node would keep the
    /// other's.
    ///
    /// Errors: no memory for another record. The present one keeps its expiry, unless it was
    /// evicted.
    fn rewrite_with_expiry(
        &mut self,
        shared: &Shared,
        write: &Write<'_>,
        expiry: Expiry,
        now: Now,
    ) -> Result<bool, Shortage> {
        let new_draft = |owner: &Self, place: Place| {
            let view = RecordView::at(&shared.arena, place.location);
            let (token, version) =
                (view.token() & TOKEN_OF_CLIENTS, owner.storage.log.clock.latest());
            Draft {
                version,
                expiry,
                token,
                mark: 0,
                explicit_cas: Some(shared.cas_of(view)),
                ..view.draft()
            }
        };
        let Some(place) = self.storage.find_live(shared, write, now) else { return Ok(false) };
        let room = self.make_room(shared, new_draft(self, place).shape().total(), expiry, now);
        if matches!(room, Err(Shortage::Temporary)) {
            return Err(Shortage::Temporary);
        }
        // Making room may have moved or evicted the record.
        let Some(place) = self.storage.find_live(shared, write, now) else { return Ok(false) };
        let present = RecordView::at(&shared.arena, place.location);
        let draft = match self.storage.log.writers.site().filter(|_| !present.is_lock()) {
            Some(site) => {
                self.storage.log.renewal(new_draft(self, place), present.version(), site, now)
            }
            None => Draft {
                version: self.storage.log.clock.next(now.unix_millis),
                ..new_draft(self, place)
            },
        };
        let stored = room.and_then(|()| self.storage.put(shared, write.hash, &draft, now));
        stored
            .or_else(|it| self.storage.overdraw(shared, write.hash, &draft, it, now))
            .map(|_| true)
    }
}
