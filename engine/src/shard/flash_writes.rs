//! Writes to keys whose records are on flash.
//!
//! A write that does not depend on the present record replaces its entry without I/O. Any other
//! starts a load and is told to try again. It then finds the record in memory. While the disk has
//! stalled, it starts no load, and its caller may give up: see [`Outcome::is_stalled`].

use crate::flash::{FlashPlace, Purpose};
use crate::hash::KeyHash;
use crate::record::{Draft, RecordKind, TOKEN_DELETED, TOKEN_DISCARDED};
use crate::shard::{InstallMode, RemovalReason, Shard, ShardFlash};
use crate::shared::Shared;
use crate::time::Now;
use crate::version::Version;
use crate::write::{Delete, Op, Outcome, Status, Store, StoreMode, Write};

impl ShardFlash {
    pub(super) fn needs_record(
        &self,
        flushed: Version,
        place: FlashPlace,
        op: &Op<'_>,
        now: Now,
    ) -> bool {
        match *op {
            Op::Store(Store { mode: StoreMode::Set, compare: None, .. }) | Op::Flush { .. } => {
                false
            }
            Op::Delete(Delete { is_discard: true, .. }) => false,
            // The reply depends on whether the record is alive, which is not worth a long wait.
            Op::Delete(Delete { compare: None, invalidate: false, clear: false, .. }) => {
                !self.tier.segment_of(place.entry).is_all_alive(flushed, now)
                    && !self.tier.is_stalled()
            }
            _ => true,
        }
    }

    /// Like [`ShardFlash::needs_record`], for a received record.
    pub(super) fn must_compare(
        &self,
        place: FlashPlace,
        draft: &Draft<'_>,
        mode: InstallMode,
        now: Now,
    ) -> bool {
        // `install.rs` has further rules for these.
        let is_special = draft.kind == RecordKind::Touch
            || draft.expiry.is_past(now)
            || mode.is_backup && draft.version.unix_millis() > now.unix_millis;
        let segment = self.tier.segment_of(place.entry);
        let lacks_mark = mode.copy.is_some_and(|mark| !segment.marks.has(mark));
        is_special || draft.version <= segment.version_max && !lacks_mark
    }

    /// Keeps a key's record in memory until [`ShardFlash::end_change`].
    ///
    /// Errors: the change needs the record, which is at this place on flash.
    #[inline(never)]
    pub(super) fn begin_change(
        &mut self,
        hash: KeyHash,
        needs_record: impl FnOnce(&Self, FlashPlace) -> bool,
    ) -> Result<(), FlashPlace> {
        if let Some(place) = self.tier.find(hash).filter(|place| needs_record(self, *place)) {
            return Err(place);
        }
        self.writing = Some(hash);
        self.tier.doubt(Some(hash));
        Ok(())
    }

    /// Ends a change. If it has replaced or deleted the key's record, removes that from flash.
    /// Returns whether it was there.
    pub(super) fn end_change(&mut self, shared: &Shared, is_replaced: bool) -> bool {
        let place = self.writing.take().filter(|_| is_replaced).and_then(|it| self.tier.find(it));
        if let Some(place) = place {
            self.tier.remove(place.entry, &shared.turns);
        }
        self.tier.doubt(None);
        place.is_some()
    }
}

impl Shard {
    /// Starts to load the record that a write will need, so that the loads of several writes
    /// overlap. Does nothing if it needs none.
    pub fn prepare_write(&mut self, hash: KeyHash, op: &Op<'_>, now: Now) {
        let storage = &mut self.owner.storage;
        if let Some(flash) = &mut storage.flash
            && let Some(place) = flash.tier.find(hash)
            && flash.needs_record(storage.log.flushed(&self.shared), place, op, now)
            && !flash.tier.is_stalled()
        {
            flash.tier.load(place, Purpose::Command);
        }
    }

    /// The outcome of a write that needs the record at `place`.
    #[cold]
    pub(super) fn wait_for_record(
        &mut self,
        write: &Write<'_>,
        place: FlashPlace,
        now: Now,
    ) -> Outcome {
        if !self.owner.storage.is_flash_stalled() {
            self.owner.storage.load(place, Purpose::Command);
            return Outcome::bare(Status::TryAgain);
        }
        if !matches!(write.op, Op::Touch { expiry, .. } if expiry.is_past(now)) {
            return Outcome::STALLED;
        }
        // A `gat` reports a refusal as a miss, after which this record must not return.
        let op = Op::Delete(Delete { is_discard: true, ..Delete::default() });
        self.apply(&Write { op, ..*write }, now);
        Outcome::bare(Status::NotFound)
    }

    /// Corrects the outcome of a write that has replaced a record on flash without seeing it.
    #[cold]
    pub(super) fn end_write_on_flash(
        &mut self,
        write: &Write<'_>,
        outcome: Outcome,
        now: Now,
    ) -> Outcome {
        let Op::Delete(delete) = write.op else { return outcome };
        let token = if delete.is_discard { TOKEN_DISCARDED } else { TOKEN_DELETED };
        self.owner.storage.removals.note(
            write.hash,
            RemovalReason::of_token(token),
            Some(now.wall),
        );
        Outcome { status: Status::Deleted, ..outcome }
    }
}
