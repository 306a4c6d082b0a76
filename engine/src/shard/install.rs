//! Installs records from other nodes and from files, for replication, migration and restore.
//!
//! The newer version wins every conflict. Installing is idempotent, and the records of a key may
//! arrive in any order. The exception is a full copy from an authority, whose records win
//! (`copy.rs`).

mod mode;

use std::cmp::Ordering;
use std::sync::atomic::Ordering::Relaxed;

use crate::checksum::crc32c;
use crate::flash::Purpose;
use crate::hash::KeyHash;
use crate::index::Place;
use crate::limits::TOMBSTONE_SECONDS;
use crate::marks::CopyMark;
use crate::record::{
    Draft, ExpiryChange, ParsedRecord, RecordError, RecordKind, RecordView, SourceLosses,
    TOKEN_LOCK, TOKEN_RESTORED, imported, is_flushed, parse, parse_without_checksum, stored_access,
    token_after_expiry,
};
use crate::shard::Storage;
use crate::shard::{Changed, Owner, RemovalReason, Shard};
use crate::shared::{Shared, Shortage};
use crate::time::{Expiry, Now};
use crate::version::Version;

pub use mode::{BackupTimes, ClockGap, InstallMode};

/// The result of installing a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InstallOutcome {
    /// The record was stored, or its change was applied.
    Applied,
    /// The shard already has this version or a newer one.
    Older,
    /// The record has already expired. Its value was not stored.
    Expired,
    /// No memory could be freed in the whole node.
    NoMemory,
    /// Nothing was done, because memory is temporarily short. Install the record again in the next
    /// turn.
    TryAgain,
    /// The key belongs to another shard of this node.
    WrongShard(crate::hash::ShardId),
}

impl Shard {
    /// Installs the record at the start of `bytes`, and returns the result and the record's length.
    /// A corrupted record changes nothing. Cost: that of a set, plus a checksum.
    pub fn install(
        &mut self,
        bytes: &[u8],
        now: Now,
    ) -> Result<(InstallOutcome, usize), RecordError> {
        self.install_as(parse(bytes)?, InstallMode::default(), now)
    }

    /// Like [`Shard::install`], with an explicit mode: for records of a full copy
    /// ([`Shard::begin_copy`]), or from a node whose clocks differ.
    pub fn install_in_mode(
        &mut self,
        bytes: &[u8],
        mode: InstallMode,
        now: Now,
    ) -> Result<(InstallOutcome, usize), RecordError> {
        self.install_as(parse(bytes)?, mode, now)
    }

    /// Like [`Shard::install`], for a record of a backup. Changes that clients have made since the
    /// backup are kept, including changes of expiry. Does not verify the record's checksum, because
    /// the enclosing block was verified. Cost: that of a set.
    pub fn restore(
        &mut self,
        bytes: &[u8],
        times: BackupTimes,
        now: Now,
    ) -> Result<(InstallOutcome, usize), RecordError> {
        self.install_as(parse_without_checksum(bytes)?, InstallMode::of_backup(times, now), now)
    }

    fn install_as(
        &mut self,
        received: ParsedRecord<'_>,
        mode: InstallMode,
        now: Now,
    ) -> Result<(InstallOutcome, usize), RecordError> {
        let ParsedRecord { mut draft, total } = received;
        let (owner, shared) = (&mut self.owner, &*self.shared);
        if !draft.version.is_possible() {
            return Err(RecordError::Version(draft.version.0));
        }
        let is_lock = draft.token & TOKEN_LOCK != 0;
        if is_lock && mode.is_backup {
            return Ok((InstallOutcome::Expired, total));
        }
        draft.access = imported(draft.access, now.seconds);
        draft.expiry = match draft.kind {
            RecordKind::Tombstone if draft.is_replaced_delete() => {
                let home = KeyHash::of(draft.key).shard(shared.options.shards);
                if home != owner.storage.id {
                    return Ok((InstallOutcome::WrongShard(home), total));
                }
                return Ok((owner.log_delete(shared, &draft, mode.known, now), total));
            }
            RecordKind::Value if is_lock => {
                draft.access = stored_access(now.seconds);
                mode.lock_expiry(draft.expiry, now)
            }
            RecordKind::Value
                if self.packer.as_ref().is_some_and(|it| {
                    !mode.is_new_write(&draft)
                        && it.backlog.delays_install(&owner.storage, shared, total)
                }) =>
            {
                return Ok((InstallOutcome::TryAgain, total));
            }
            RecordKind::Value => mode.value_expiry(draft.expiry, now),
            RecordKind::Tombstone | RecordKind::Touch | RecordKind::Flush => {
                mode.expiry(draft.expiry, now)
            }
        };
        Ok((self.install_converted(&draft, mode, now)?, total))
    }

    /// Installs a record whose times are those of this node's clocks.
    #[inline(always)]
    fn install_converted(
        &mut self,
        draft: &Draft<'_>,
        mode: InstallMode,
        now: Now,
    ) -> Result<InstallOutcome, RecordError> {
        let (changes, id, shards) = (self.changes(), self.id(), self.shards());
        let is_own = |hash: &KeyHash| draft.kind != RecordKind::Flush && hash.shard(shards) == id;
        let changed = self.change(
            || Some(KeyHash::of(draft.key)).filter(is_own),
            |flash, _, place| flash.must_compare(place, draft, mode, now),
            |owner, shared| match draft.kind {
                RecordKind::Flush => owner.install_flush(shared, draft, mode),
                RecordKind::Touch => owner.install_touch(shared, draft, mode, now),
                RecordKind::Value | RecordKind::Tombstone => {
                    Ok(owner.install_value(shared, draft, mode, now))
                }
            },
            |installed| installed.is_ok_and(|it| it != InstallOutcome::TryAgain),
        );
        if let Some(mark) = mode.copy {
            let storage = &mut self.owner.storage;
            storage.bulk_load.note_copied(mark, storage.log.changes - changes);
        }
        match changed {
            Changed::InMemory(installed) | Changed::OnFlash(installed) => installed,
            Changed::Unread(place) => {
                self.owner.storage.load(place, Purpose::Command);
                Ok(InstallOutcome::TryAgain)
            }
        }
    }
}

impl Owner {
    pub(crate) fn install_value(
        &mut self,
        shared: &Shared,
        draft: &Draft<'_>,
        mode: InstallMode,
        now: Now,
    ) -> InstallOutcome {
        let hash = KeyHash::of(draft.key);
        let home = hash.shard(shared.options.shards);
        if home != self.storage.id {
            return InstallOutcome::WrongShard(home);
        }
        let Storage { log, records, flash, .. } = &mut self.storage;
        if draft.kind == RecordKind::Tombstone && !mode.is_backup {
            log.note_received_tombstone(shared, draft);
        }
        log.clock.observe(draft.version);
        if is_flushed(draft.version, || draft.token, log.flushed(shared)) {
            return match log.writers.are_sites() && !mode.is_backup {
                true => self.log_delete(shared, draft, mode.known, now),
                false => InstallOutcome::Older,
            };
        }
        let stamp = draft.explicit_cas.map(|_| log.observe_stamp(shared, draft, mode.known, now));
        let logged_at = stamp.unwrap_or(draft.version);
        let found = records.find(shared, hash, draft.key);
        if let Some(view) = found.map(|place| RecordView::at(&shared.arena, place.location)) {
            let is_restored = view.token() & TOKEN_RESTORED != 0;
            // If the clock of the backed-up node was ahead, versions in the backup can be in the
            // future. Anything that clients have written here is newer.
            if mode.is_backup && !is_restored && draft.version.unix_millis() > now.unix_millis {
                return InstallOutcome::Older;
            }
            match compare(view, draft, mode.copy, log.writers.are_peers()) {
                RelativeAge::Same if mode.is_backup && !is_restored => {
                    return InstallOutcome::Older;
                }
                RelativeAge::Newer => return InstallOutcome::Older,
                RelativeAge::Same => {
                    view.set_mark(mode.copy.map_or(view.mark(), |mark| mark.0));
                    // Both expiries are late enough, and a lock never changes in place.
                    if view.is_lock() {
                        return InstallOutcome::Older;
                    }
                    return self.install_expiry(shared, draft.key, view, draft.expiry, now);
                }
                RelativeAge::Older => {}
            }
        }
        let flash = flash.as_ref().filter(|_| found.is_none());
        if flash.is_some_and(|it| it.may_have_dropped_newer(&log.writers, hash, draft)) {
            return InstallOutcome::Older;
        }
        let draft = &Draft {
            token: draft.token
                | log.late_token(logged_at, mode.known)
                | if mode.is_backup { TOKEN_RESTORED } else { 0 },
            mark: mode.copy.map_or(0, |mark| mark.0),
            ..*draft
        };
        if draft.expiry.is_past(now) {
            return self.install_expired(shared, hash, draft, now);
        }
        if draft.token & TOKEN_LOCK != 0 && draft.kind == RecordKind::Value {
            // The link must not confirm a lock that this node lacks, so it waits for memory.
            let stored = self.put_lock(shared, hash, draft, now);
            return stored.map_or(InstallOutcome::TryAgain, |()| InstallOutcome::Applied);
        }
        self.replace(shared, hash, draft, found, now)
    }

    /// Replaces the key's record with `draft`. If no memory is left, removes the old record.
    pub(super) fn replace(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        draft: &Draft<'_>,
        found: Option<Place>,
        now: Now,
    ) -> InstallOutcome {
        let room = self.make_room(shared, draft.shape().total(), draft.expiry, now);
        // Making room can move or remove the key's record, but it adds no key.
        let present = found.and_then(|_| self.storage.records.find(shared, hash, draft.key));
        let stored = room.and_then(|()| self.storage.put_over(shared, hash, draft, present, now));
        // The sender had room for the record, and has told its client so. Its layout differs from
        // this node's, and the overdraft makes up for that.
        let stored =
            stored.or_else(|shortage| self.storage.overdraw(shared, hash, draft, shortage, now));
        match stored {
            Ok(_) => return InstallOutcome::Applied,
            Err(Shortage::Temporary) => return InstallOutcome::TryAgain,
            Err(Shortage::Permanent) => {}
        }
        if let Some(place) = self.storage.records.find(shared, hash, draft.key) {
            self.storage.remove_key(shared, place);
        }
        let reason =
            RemovalReason::of_tombstone(draft.kind, draft.token).unwrap_or(RemovalReason::NoRoom);
        self.storage.removals.note(hash, reason, Some(now.wall));
        self.storage
            .log
            .forget(self.storage.log.clock.logged_at(draft.version, draft.explicit_cas));
        if self.storage.log.writers.are_sites() {
            self.storage.log.untrack(draft.version);
        }
        if draft.kind == RecordKind::Tombstone {
            return InstallOutcome::Applied;
        }
        self.storage.part(shared).counters.no_memory.add(1);
        InstallOutcome::NoMemory
    }

    /// Installs a record that expired in transit. It still deletes older records. If changes are
    /// logged, a tombstone is stored, both for followers and to reject older records that arrive
    /// later.
    fn install_expired(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        draft: &Draft<'_>,
        now: Now,
    ) -> InstallOutcome {
        let present = self.storage.records.find(shared, hash, draft.key);
        let is_recent = !draft.expiry.is_past(now.minus(TOMBSTONE_SECONDS));
        if shared.options.log_changes && (present.is_some() || is_recent) {
            let (token, mark) = (token_after_expiry(draft.kind, draft.token), draft.mark);
            let explicit_cas = self.storage.log.clock.stamp_of(draft.version, draft.explicit_cas);
            let tombstone = Draft {
                token,
                mark,
                explicit_cas,
                ..Draft::tombstone(draft.version, draft.key, now)
            };
            if self.replace(shared, hash, &tombstone, present, now) == InstallOutcome::TryAgain {
                return InstallOutcome::TryAgain;
            }
        } else if let Some(place) = present {
            let reason = RemovalReason::of_tombstone(draft.kind, draft.token)
                .unwrap_or(RemovalReason::Expired);
            self.storage.removals.note(hash, reason, Some(now.wall));
            self.storage.remove_key(shared, place);
        }
        InstallOutcome::Expired
    }

    /// A touch applies only to the version that it names; other versions have their own expiry.
    fn install_touch(
        &mut self,
        shared: &Shared,
        draft: &Draft<'_>,
        mode: InstallMode,
        now: Now,
    ) -> Result<InstallOutcome, RecordError> {
        let change =
            ExpiryChange::of(draft.value[0]).ok_or(RecordError::Kind(RecordKind::Touch as u8))?;
        let before = mode.expiry(change.before, now);
        let change =
            ExpiryChange { before, expiry: mode.value_expiry(change.expiry, now), ..change };
        let hash = KeyHash::of(draft.key);
        let home = hash.shard(shared.options.shards);
        if home != self.storage.id {
            return Ok(InstallOutcome::WrongShard(home));
        }
        self.storage.log.clock.observe(draft.version);
        let place = self.storage.records.find(shared, hash, draft.key);
        let view = place.map(|place| RecordView::at(&shared.arena, place.location));
        let is_client_write =
            |view: RecordView<'_>| mode.is_backup && view.token() & TOKEN_RESTORED == 0;
        let is_ended = |view: &RecordView<'_>| {
            change.is_for_any()
                && !view.is_lock()
                && self.storage.log.clock.logged_at(view.version(), view.explicit_cas())
                    < draft.version
        };
        let change = view
            .filter(is_ended)
            .map_or(change, |view| ExpiryChange { version: view.version(), ..change });
        if view.is_some_and(|view| view.version() > change.version || is_client_write(view)) {
            return Ok(InstallOutcome::Older);
        }
        let is_target = |view: &RecordView<'_>| {
            view.version() == change.version && view.kind() == RecordKind::Value
        };
        if let Some(view) = view.filter(is_target)
            && self.install_expiry(shared, draft.key, view, change.expiry, now)
                == InstallOutcome::Applied
        {
            return Ok(InstallOutcome::Applied);
        }
        // The record arrives with its new expiry, or after this touch. Followers may already have
        // the old one.
        self.forward_touch(shared, draft.key, change, now);
        Ok(InstallOutcome::Older)
    }

    /// Updates the expiry of a record that is already present, and logs a touch for followers.
    fn install_expiry(
        &mut self,
        shared: &Shared,
        key: &[u8],
        view: RecordView<'_>,
        expiry: Expiry,
        now: Now,
    ) -> InstallOutcome {
        let change = ExpiryChange { version: view.version(), before: view.expiry(), expiry };
        if change.before == expiry || view.kind() == RecordKind::Tombstone {
            return InstallOutcome::Older;
        }
        self.storage.set_expiry(shared, view, expiry);
        self.forward_touch(shared, key, change, now);
        InstallOutcome::Applied
    }

    /// Logs a received touch for followers of this node. If several nodes accept writes, touches
    /// are not forwarded, because the nodes would return them to each other endlessly.
    fn forward_touch(&mut self, shared: &Shared, key: &[u8], change: ExpiryChange, now: Now) {
        if !self.storage.log.writers.are_peers() && !change.is_for_any() {
            self.log_touch(shared, key, change, now);
        }
    }

    fn install_flush(
        &mut self,
        shared: &Shared,
        draft: &Draft<'_>,
        mode: InstallMode,
    ) -> Result<InstallOutcome, RecordError> {
        if let Some(losses) = SourceLosses::of(draft) {
            shared.untracked_before.fetch_max(losses.untracked.0, Relaxed);
            shared.dropped_before[usize::from(draft.has_lost_deletes())]
                .fetch_max(losses.forgotten.0, Relaxed);
            return Ok(InstallOutcome::Older);
        }
        let bytes: &[u8; 8] =
            draft.value[0].try_into().map_err(|_| RecordError::Kind(RecordKind::Flush as u8))?;
        let version = Version(u64::from_le_bytes(*bytes));
        if version > draft.version {
            return Err(RecordError::Version(version.0));
        }
        self.storage.log.clock.observe(draft.version);
        // A backup's delayed flush is part of its records' expiry times, and must not delete newer
        // records of this node.
        if draft.expiry != Expiry::NEVER
            && !mode.is_backup
            && draft.version > self.storage.log.flushed(shared)
        {
            shared.pending_flush.request(draft.version, draft.expiry);
        }
        Ok(if self.storage.log.raise_flushed(shared, version) {
            InstallOutcome::Applied
        } else {
            InstallOutcome::Older
        })
    }
}

/// The age of the stored record relative to the received one.
enum RelativeAge {
    Older,
    Same,
    Newer,
}

fn compare(
    view: RecordView<'_>,
    draft: &Draft<'_>,
    mark: Option<CopyMark>,
    has_peers: bool,
) -> RelativeAge {
    let lacks_copy_mark = mark.is_some_and(|mark| view.mark() != mark.0);
    let by_stamp = || {
        let stamps = view.explicit_cas().zip(draft.explicit_cas);
        let is_of_site = draft.version.node() != 0 && !lacks_copy_mark;
        stamps.filter(|_| is_of_site).map(|(present, received)| present.cmp(&received))
    };
    match view.version().cmp(&draft.version) {
        Ordering::Equal if is_same(view, draft) => RelativeAge::Same,
        // A site has received the same version twice, and the later stamp counts.
        Ordering::Equal if by_stamp() == Some(Ordering::Less) => RelativeAge::Older,
        Ordering::Equal if by_stamp() == Some(Ordering::Greater) => RelativeAge::Newer,
        // If several nodes accept writes, a record that one node evicts stays on the others. A
        // delete would have its own version.
        Ordering::Equal if has_peers && draft.kind == RecordKind::Tombstone => RelativeAge::Newer,
        // The record expired at its origin, or it expired here before a touch arrived that would
        // have extended it.
        Ordering::Equal if lacks_copy_mark || draft.kind != view.kind() => RelativeAge::Older,
        Ordering::Greater if lacks_copy_mark => RelativeAge::Older,
        Ordering::Less => RelativeAge::Older,
        Ordering::Equal | Ordering::Greater => RelativeAge::Newer,
    }
}

/// Compares everything except the fields that change in place.
fn is_same(view: RecordView<'_>, draft: &Draft<'_>) -> bool {
    view.kind() == draft.kind
        && view.flags() == draft.flags
        && view.explicit_cas() == draft.explicit_cas
        && match view.packed_head() {
            Some(head) => {
                (head.plain_len, head.crc) == (draft.value[0].len(), crc32c(draft.value[0]))
            }
            None => view.value() == draft.value[0],
        }
}
