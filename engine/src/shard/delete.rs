//! The delete operation, and its meta variants that keep a stale or emptied record.

use crate::index::Place;
use crate::record::ExpiryChange;
use crate::record::{
    DEAD_MARK, Draft, RecordKind, RecordView, TOKEN_DELETED, TOKEN_DISCARDED, TOKEN_EVICTED,
    TOKEN_LOST, TOKEN_REPLACED, TOKEN_STALE, tombstone_cause,
};
use crate::shard::{InstallOutcome, Owner, RemovalReason};
use crate::shared::Shared;
use crate::time::{Expiry, Now};
use crate::version::Version;
use crate::write::{Delete, Outcome, Status, Write};

impl Owner {
    #[inline(never)]
    pub(super) fn delete(
        &mut self,
        shared: &Shared,
        write: &Write<'_>,
        delete: &Delete,
        now: Now,
    ) -> Outcome {
        let token = if delete.is_discard { TOKEN_DISCARDED } else { TOKEN_DELETED };
        let Some(place) = self.storage.find_live(shared, write, now) else {
            // The key may have been evicted here and still exist on followers. A conditional delete
            // is not logged as a delete, because the CAS of their record is unknown. But a discard
            // removes a record from flash without a comparison, so followers must do that too.
            let is_logged =
                !self.storage.log.writers.are_several() && self.is_deleted(shared, write);
            let is_on_flash = || self.storage.on_flash(write.hash).is_some();
            if !is_logged && (delete.compare.is_none() || is_on_flash()) {
                self.remove(shared, write, token, now);
            }
            return Outcome::bare(Status::NotFound);
        };
        let view = RecordView::at(&shared.arena, place.location);
        if delete.spares(view.version(), shared.cas_of(view)) {
            return Outcome::bare(Status::Exists);
        }
        let outcome = Outcome {
            cas: shared.cas_of(view),
            flags: view.flags(),
            value_bytes: view.plain_len() as u32,
            ..Outcome::bare(Status::Deleted)
        };
        if delete.invalidate || delete.clear {
            return self.invalidate_or_clear(shared, write, delete, outcome, now);
        }
        self.remove(shared, write, token, now);
        outcome
    }

    /// Logs a removal after a write that found no record, if this shard may have evicted it. A
    /// follower may still have the value that the client wanted to change, and would serve it after
    /// a failover.
    #[inline(never)]
    pub(super) fn log_miss(&mut self, shared: &Shared, write: &Write<'_>, now: Now) {
        if !shared.options.log_changes || !shared.options.evictions {
            return;
        }
        // The tombstone of an eviction does not count, because peers keep their record despite it.
        let has_entry =
            self.storage.records.find(shared, write.hash, write.key).is_some_and(|place| {
                let view = RecordView::at(&shared.arena, place.location);
                view.kind() != RecordKind::Tombstone
                    || tombstone_cause(view.token()) != TOKEN_EVICTED
            });
        if has_entry || !shared.has_lost_records(self.storage.id) {
            return;
        }
        match self.storage.log.writers.are_sites() {
            // A tombstone would travel to the other sites, and remove a value that nobody has
            // changed.
            true => self.log_touch(shared, write.key, ExpiryChange::END_OF_ANY, now),
            false => self.remove(shared, write, TOKEN_DISCARDED, now),
        }
    }

    /// Removes a key, if it exists. If changes are logged, a tombstone replaces it, so that no
    /// older copy returns from another node. If memory is full, the key is still removed, and the
    /// tombstone is logged but not indexed. `token` is the cause that the tombstone records.
    pub(super) fn remove(&mut self, shared: &Shared, write: &Write<'_>, token: u8, now: Now) {
        if !shared.options.log_changes {
            self.storage.log.untrack(Version::last_of(now.unix_millis));
            return self.remove_if_present(shared, write, token, now);
        }
        // A follower may not have seen a client's delete yet.
        let hides_delete =
            tombstone_cause(token) != TOKEN_DELETED && self.is_deleted(shared, write);
        let token = if hides_delete { TOKEN_DELETED } else { token };
        let version = self.storage.log.clock.next(now.unix_millis);
        let tombstone = Draft { token, ..Draft::tombstone(version, write.key, now) };
        let bytes = tombstone.shape().total();
        let mut has_room = self.make_room(shared, bytes, tombstone.expiry, now).is_ok();
        if !has_room {
            self.remove_if_present(shared, write, token, now);
            has_room = self.make_room(shared, bytes, tombstone.expiry, now).is_ok();
        }
        // The open slab may have space although there is no memory for another one.
        let may_fit = has_room || shared.options.evictions;
        if !may_fit || self.storage.put(shared, write.hash, &tombstone, now).is_err() {
            self.remove_if_present(shared, write, token, now);
            self.storage.log.untrack(tombstone.version);
            let token = token | TOKEN_LOST | TOKEN_REPLACED;
            self.append_dead(shared, &Draft { token, mark: DEAD_MARK, ..tombstone }, version, now);
        }
    }

    /// Whether the key has the tombstone of a client's delete.
    fn is_deleted(&self, shared: &Shared, write: &Write<'_>) -> bool {
        self.storage.records.find(shared, write.hash, write.key).is_some_and(|place| {
            let view = RecordView::at(&shared.arena, place.location);
            view.kind() == RecordKind::Tombstone && tombstone_cause(view.token()) == TOKEN_DELETED
        })
    }

    fn remove_if_present(&mut self, shared: &Shared, write: &Write<'_>, token: u8, now: Now) {
        let Some(place) = self.storage.records.find(shared, write.hash, write.key) else { return };
        self.storage.removals.note(write.hash, RemovalReason::of_token(token), Some(now.wall));
        match shared.options.log_changes {
            // Followers receive the tombstone, so the log need not keep the record for them.
            true => self.storage.drop_record(shared, place),
            false => self.storage.remove_key(shared, place),
        }
    }

    /// Replaces the record instead of deleting it. Meta `I` marks the record as stale with a new
    /// CAS and releases its win token. `x` empties it and keeps its CAS, unless `I` or `E` changes
    /// that.
    fn invalidate_or_clear(
        &mut self,
        shared: &Shared,
        write: &Write<'_>,
        delete: &Delete,
        outcome: Outcome,
        now: Now,
    ) -> Outcome {
        let room = |view: RecordView<'_>| view.total() + 16;
        // Other sites cannot tell from the replacement that a client has deleted the value.
        if self.storage.log.writers.are_sites() {
            let tombstone =
                Draft::tombstone(self.storage.log.clock.next(now.unix_millis), write.key, now);
            if self.log_delete(shared, &tombstone, Version::ZERO, now) == InstallOutcome::TryAgain {
                return Outcome::bare(Status::TryAgain);
            }
        }
        let Some(place) = self.storage.find_intact(shared, write, now) else {
            return Outcome::bare(Status::NotFound);
        };
        let view = RecordView::at(&shared.arena, place.location);
        let expiry =
            delete.expiry.unwrap_or(if delete.clear { Expiry::NEVER } else { view.expiry() });
        if let Err(shortage) = self.make_room(shared, room(view), expiry, now) {
            return self.fail(shared, shortage);
        }
        let Some(place) = self.storage.find_live(shared, write, now) else {
            return Outcome::bare(Status::NotFound);
        };
        let replacement = self.replacement_draft(shared, delete, place, expiry, now);
        let cas = replacement.explicit_cas.unwrap_or(replacement.version.0 & shared.cas_mask());
        match self.storage.put(shared, write.hash, &replacement, now) {
            Ok(_) => Outcome { cas, expiry, flags: replacement.flags, ..outcome },
            Err(shortage) => self.fail(shared, shortage),
        }
    }

    fn replacement_draft<'s>(
        &mut self,
        shared: &'s Shared,
        delete: &Delete,
        place: Place,
        expiry: Expiry,
        now: Now,
    ) -> Draft<'s> {
        let view = RecordView::at(&shared.arena, place.location);
        let mut replacement = Draft {
            version: self.storage.log.clock.next(now.unix_millis),
            expiry,
            mark: 0,
            ..view.draft()
        };
        replacement.explicit_cas = delete.explicit_cas;
        if delete.clear {
            replacement.flags = delete.flags;
            replacement.value = [&[], &[]];
            replacement.is_packed = false;
            replacement.token = 0;
            if !delete.invalidate {
                replacement.explicit_cas = Some(delete.explicit_cas.unwrap_or(shared.cas_of(view)));
            }
        }
        if delete.invalidate {
            replacement.token = TOKEN_STALE;
        }
        replacement
    }
}
