//! Writes to keys whose records are on flash.
//!
//! A write that does not depend on the present record replaces its entry without I/O. Any other
//! starts a load and is told to try again. It then finds the record in memory. While the disk has
//! stalled, it starts no load, and its caller may give up: see [`Outcome::is_stalled`].

use crate::flash::{FlashPlace, Purpose, Segment};
use crate::hash::KeyHash;
use crate::record::{Draft, RecordKind, TOKEN_DELETED, TOKEN_DISCARDED};
use crate::shard::{InstallMode, Owner, RemovalReason, Shard};
use crate::shared::Shared;
use crate::time::Now;
use crate::write::{Delete, Op, Outcome, Status, Store, StoreMode, Write};

impl Shard {
    /// Starts to load the record that a write will need, so that the loads of several writes
    /// overlap. Does nothing if it needs none.
    pub fn prepare_write(&mut self, hash: KeyHash, op: &Op<'_>, now: Now) {
        let (owner, shared) = (&mut self.owner, &*self.shared);
        if let Some(place) = owner.on_flash(hash)
            && owner.needs_record(shared, place, op, now)
            && !owner.is_flash_stalled()
        {
            owner.load(place, Purpose::Command);
        }
    }

    #[inline(never)]
    pub(super) fn apply_with_flash(&mut self, write: &Write<'_>, now: Now) -> Outcome {
        self.owner.observe_flush(&self.shared, now);
        if self.owner.is_flash_stalled()
            && let Some(outcome) = self.apply_while_stalled(write, now)
        {
            return outcome;
        }
        if !self.owner.begin_write(&self.shared, write, now) {
            return Outcome::bare(Status::TryAgain);
        }
        let mut outcome = self.apply_in_memory(write, now);
        self.owner.end_write(&self.shared, write, &mut outcome, now);
        self.owner.publish_items(&self.shared);
        outcome
    }

    /// The outcome of a write that needs a record from the stalled disk; `None` for other writes.
    #[cold]
    fn apply_while_stalled(&mut self, write: &Write<'_>, now: Now) -> Option<Outcome> {
        let place = self.owner.on_flash(write.hash)?;
        self.owner.needs_record(&self.shared, place, &write.op, now).then_some(())?;
        if !matches!(write.op, Op::Touch { expiry, .. } if expiry.is_past(now)) {
            return Some(Outcome::STALLED);
        }
        // A `gat` reports a refusal as a miss, after which this record must not return.
        let op = Op::Delete(Delete { is_discard: true, ..Delete::default() });
        self.apply_with_flash(&Write { op, ..*write }, now);
        Some(Outcome::bare(Status::NotFound))
    }
}

impl Owner {
    pub(crate) fn load(&mut self, place: FlashPlace, purpose: Purpose) {
        self.flash.iter_mut().for_each(|flash| flash.tier.load(place, purpose));
    }

    pub(super) fn is_flash_stalled(&self) -> bool {
        self.flash.as_ref().is_some_and(|flash| flash.tier.is_stalled())
    }

    fn segment_of(&self, place: FlashPlace) -> &Segment {
        self.flash.as_ref().expect("it has the record").tier.segment_of(place.entry)
    }

    fn needs_record(&self, shared: &Shared, place: FlashPlace, op: &Op<'_>, now: Now) -> bool {
        match *op {
            Op::Store(Store { mode: StoreMode::Set, compare: None, .. }) | Op::Flush { .. } => {
                false
            }
            Op::Delete(Delete { is_discard: true, .. }) => false,
            // The reply depends on whether the record is alive, which is not worth a long wait.
            Op::Delete(Delete { compare: None, invalidate: false, clear: false, .. }) => {
                !self.segment_of(place).is_all_alive(self.flushed(shared), now)
                    && !self.is_flash_stalled()
            }
            _ => true,
        }
    }

    /// Call this before a write in a shard with flash, and [`Owner::end_write`] after it. Returns
    /// false if the write has to try again.
    fn begin_write(&mut self, shared: &Shared, write: &Write<'_>, now: Now) -> bool {
        let needs = |owner: &Self, place| owner.needs_record(shared, place, &write.op, now);
        self.begin_change(write.hash, needs)
    }

    /// Like [`Owner::begin_write`], for a received record.
    #[inline(never)]
    pub(super) fn begin_install(
        &mut self,
        shared: &Shared,
        draft: &Draft<'_>,
        mode: InstallMode,
        now: Now,
    ) -> bool {
        let hash = KeyHash::of(draft.key);
        if draft.kind == RecordKind::Flush || hash.shard(shared.options.shards) != self.id {
            self.end_change(shared, false);
            return true;
        }
        // `install.rs` has further rules for these.
        let is_special = draft.kind == RecordKind::Touch
            || draft.expiry.is_past(now)
            || mode.is_backup && draft.version.unix_millis() > now.unix_millis;
        let needs = |owner: &Self, place: FlashPlace| {
            let segment = owner.segment_of(place);
            let lacks_mark = mode.copy.is_some_and(|mark| !segment.marks.has(mark));
            is_special || draft.version <= segment.version_max && !lacks_mark
        };
        self.begin_change(hash, needs)
    }

    /// Like [`Owner::begin_write`], for a change that always needs the present record.
    pub(super) fn begin_in_memory(&mut self, hash: KeyHash) -> bool {
        self.begin_change(hash, |_, _| true)
    }

    fn begin_change(
        &mut self,
        hash: KeyHash,
        needs_record: impl FnOnce(&Self, FlashPlace) -> bool,
    ) -> bool {
        if let Some(place) = self.on_flash(hash).filter(|place| needs_record(self, *place)) {
            self.load(place, Purpose::Command);
            return false;
        }
        self.flash.iter_mut().for_each(|flash| flash.writing = Some(hash));
        true
    }

    /// Ends a change. If it has replaced or deleted the key's record, removes that from flash.
    /// Returns whether it was there.
    pub(super) fn end_change(&mut self, shared: &Shared, is_replaced: bool) -> bool {
        let Some(flash) = &mut self.flash else { return false };
        let place = flash.writing.take().filter(|_| is_replaced).and_then(|it| flash.tier.find(it));
        place.inspect(|place| flash.tier.remove(place.entry, &shared.turns)).is_some()
    }

    /// The second half of [`Owner::begin_write`]. The write has only seen the memory.
    fn end_write(&mut self, shared: &Shared, write: &Write<'_>, outcome: &mut Outcome, now: Now) {
        let is_replaced = !matches!(outcome.status, Status::TryAgain | Status::Flushed);
        if self.end_change(shared, is_replaced)
            && let Op::Delete(delete) = write.op
        {
            let token = if delete.is_discard { TOKEN_DISCARDED } else { TOKEN_DELETED };
            self.note_removal(write.hash, RemovalReason::of_token(token), Some(now.wall));
            outcome.status = Status::Deleted;
        }
    }
}
