//! One step of a log cursor: which records of a slab a follower receives, and in which form.

use crate::flash::FlashTier;
use crate::hash::SlotSpan;
use crate::home::{Home, LogOrder, LogPart};
use crate::limits::{
    IN_PLACE_VALUE_BYTES_MIN, SCAN_BYTES_MIN, SCAN_BYTES_OF_SLOTS, SLAB_RECORD_BYTES_MAX,
    TOUCH_ALONE_SECONDS,
};
use crate::log::{LargeRecord, LogStep};
use crate::memory::LINE_BYTES;
use crate::reader::{PinnedValue, RecordRef};
use crate::record::{
    Draft, ExpiryChange, ExportClocks, Location, RECORD_ALIGN, RecordKind, RecordView, Shape,
    TOKEN_LATE, TOKEN_LOST, TOKEN_ON_WIRE, TOKEN_REPLACED, TOKEN_RESTORED, token_after_expiry,
};
use crate::send_buffer::SendBuffer;
use crate::shard::{Owner, Shard};
use crate::shared::Shared;
use crate::time::Now;
use crate::version::Version;

/// How far ahead of the current record memory is prefetched, in bytes.
const PREFETCH_AHEAD_BYTES: u64 = 4 * 1024;
/// Scanning this many bytes takes about as long as returning and sending one.
pub(super) const SCANNED_PER_RETURNED: u64 = 4;

/// Selects the records that are new to a follower.
#[derive(Clone, Copy)]
pub(super) struct RecordFilter {
    /// Only versions above this one.
    pub(super) above: Version,
    /// Only writes of these nodes: one bit per node number. Restored records always pass.
    pub(super) origins: u64,
    /// Only records in these slots.
    pub(super) slots: SlotSpan,
    pub(super) has_locks: bool,
    pub(super) has_touched_records: bool,
    pub(super) has_replaced_deletes: bool,
    /// Whether this shard has issued `above`.
    pub(super) is_own_position: bool,
    /// In a full copy, dead records from before its start are skipped, because the follower has no
    /// older copies of them.
    pub(super) is_full_copy: bool,
    /// The position at which a full copy began; otherwise zero.
    pub(super) copies_until: Version,
    /// The follower confirms its records, so it has those that were moved with `TOKEN_SENT`.
    pub(super) confirms: bool,
    /// Whether long values are pinned instead of copied.
    pub(super) pins_values: bool,
}

/// The input, output and limits of one step.
pub(super) struct ReadStep<'a> {
    shard: &'a Shard,
    filter: RecordFilter,
    /// Whether to return dead records that no newer record of their key replaced.
    returns_dead: bool,
    /// Whether to pass over records with `TOKEN_SENT`.
    skips_sent: bool,
    /// [`TOKEN_LATE`] if the follower may lack late records of the current slab, otherwise zero.
    late: u8,
    flushed: Version,
    now: Now,
    out: &'a mut SendBuffer,
    /// Length of `out` before this step, and the length at which the step ends.
    before: usize,
    end_len: usize,
    /// Bytes of the log that this step has scanned, and the number at which it ends.
    pub(super) scanned: u64,
    scanned_max: u64,
    /// Whether the records were written long ago, so that they are not in the processor's caches.
    is_cold: bool,
    /// The slab, and the offset in the memory mapping, at which no valid record was found.
    corrupt: Option<(Home, u64)>,
}

impl<'a> ReadStep<'a> {
    /// A step that appends about `bytes` to `out`, which already contains `before` bytes.
    pub(super) fn new(
        shard: &'a Shard,
        filter: RecordFilter,
        now: Now,
        before: usize,
        bytes: usize,
        out: &'a mut SendBuffer,
    ) -> Self {
        let (flushed, end_len) = (shard.flushed(), before.saturating_add(bytes));
        let least =
            if filter.slots == SlotSpan::ALL { SCAN_BYTES_MIN } else { SCAN_BYTES_OF_SLOTS };
        Self {
            shard,
            filter,
            returns_dead: false,
            skips_sent: false,
            late: 0,
            flushed,
            now,
            out,
            before,
            end_len,
            scanned: 0,
            scanned_max: least.max(SCANNED_PER_RETURNED * bytes as u64),
            is_cold: false,
            corrupt: None,
        }
    }

    /// Prepares for the part of the log that existed when the cursor started.
    pub(super) fn enter_backlog(&mut self) {
        self.returns_dead = !self.filter.is_full_copy;
        self.skips_sent = false;
        self.is_cold = true;
    }

    /// Prepares for the part of the log that was written since the cursor started.
    pub(super) fn enter_tail(&mut self) {
        self.returns_dead = true;
        self.skips_sent = self.filter.confirms;
        self.is_cold = false;
    }

    pub(super) fn log(&self) -> LogOrder<'a> {
        self.shard.owner.records.log_order()
    }

    pub(super) fn flash(&self) -> Option<&'a FlashTier> {
        Some(&self.shard.owner.flash.as_ref()?.tier)
    }

    /// Adds a record that was read from flash for a full copy. After [`LogStep::Full`] it has not
    /// been added.
    pub(super) fn add_from_flash(&mut self, view: RecordView<'_>) -> Option<LogStep> {
        if view.is_flushed(self.flushed) || view.expiry().is_past(self.now) {
            return None;
        }
        if self.out.len() >= self.end_len { Some(LogStep::Full) } else { self.emit(view, None) }
    }

    /// Whether a slab or an extent may contain records that are new to the follower.
    pub(super) fn may_have_new_records(&self, home: Home) -> bool {
        let Home::Slab(id) = home else { return true };
        let slab = self.shard.owner.records.slabs.get(id);
        slab.version_max > self.filter.above
            || slab.late_at != Version::ZERO && self.may_lack_late_records(home)
    }

    fn may_lack_late_records(&self, home: Home) -> bool {
        !self.filter.is_own_position || self.shard.owner.late_at(home) >= self.filter.above
    }

    /// The slab and offset at which corruption prevented further reading. The step ends there; the
    /// next one finds the intact records at their new places.
    pub(super) fn corrupt_at(&self) -> Option<(Home, u64)> {
        self.corrupt
    }

    /// Reads a slab or an extent from `read_to` to `end`, or until the step is full.
    pub(super) fn read_part(
        &mut self,
        part: LogPart,
        read_to: &mut u64,
        end: u64,
    ) -> Option<LogStep> {
        let (shared, start) = (self.parts().1, part.start);
        let is_slab = matches!(part.home, Home::Slab(_));
        let mut prefetched_to = *read_to;
        self.late = if self.may_lack_late_records(part.home) { TOKEN_LATE } else { 0 };
        while *read_to < end {
            if self.scanned >= self.scanned_max {
                return Some(LogStep::Full);
            }
            if self.is_cold && is_slab {
                // A record's length gives the start of the next one, so without prefetching every
                // record would cost a cache miss.
                let ahead = (*read_to + PREFETCH_AHEAD_BYTES).min(end);
                (prefetched_to..ahead)
                    .step_by(LINE_BYTES as usize)
                    .for_each(|at| shared.arena.prefetch(start + at));
                prefetched_to = ahead.next_multiple_of(LINE_BYTES);
            }
            let view = RecordView::at(&shared.arena, Location::from_offset(start + *read_to));
            let fills_extent = |shape: &Shape| is_slab || shape.total() as u64 == end;
            let Some(shape) = view.plausible_shape(end - *read_to).filter(fills_extent) else {
                self.corrupt = Some((part.home, start + *read_to));
                return Some(LogStep::Full);
            };
            let bytes = shape.total() as u64;
            if let Some(selected) = self.select(view) {
                if self.out.len() >= self.end_len {
                    return Some(LogStep::Full);
                }
                let touch = Some(view).filter(|view| view.kind() != selected.kind());
                match self.emit(selected, touch) {
                    Some(LogStep::Full) => return Some(LogStep::Full),
                    Some(step) => {
                        *read_to += bytes;
                        return Some(step);
                    }
                    None => {}
                }
            } else if self.filter.has_replaced_deletes && self.is_replaced_delete(view) {
                if self.out.len() >= self.end_len {
                    return Some(LogStep::Full);
                }
                view.copy_replaced_to(self.now, &mut self.out.bytes);
            }
            // Only the header of a record that is passed over is read.
            self.scanned += bytes.min(SLAB_RECORD_BYTES_MAX);
            *read_to += bytes;
        }
        None
    }

    fn parts(&self) -> (&'a Owner, &'a Shared) {
        (&self.shard.owner, &self.shard.shared)
    }

    /// Adds a record to the output of this step.
    ///
    /// An expired record is returned as a tombstone, because the follower may have an older copy
    /// that has not expired. A large record ends the step. If this step has already returned other
    /// records, the large one is left for the next step. If a touch is the reason for returning the
    /// record, the touch comes first, so that receivers can forward it with its time.
    fn emit(&mut self, view: RecordView<'_>, touch: Option<RecordView<'_>>) -> Option<LogStep> {
        if view.is_lock() && !self.filter.has_locks {
            return None;
        }
        if view.expiry().is_past(self.now) {
            let token = token_after_expiry(view.kind(), view.token() & TOKEN_ON_WIRE);
            let explicit_cas = match view.is_delete() {
                true => view.explicit_cas(),
                false => self.parts().0.log.clock.stamp_of(view.version(), view.explicit_cas()),
            };
            Draft { token, explicit_cas, ..Draft::tombstone(view.version(), view.key(), self.now) }
                .append_to(&mut self.out.bytes);
            return None;
        }
        if view.is_held_lock() {
            view.copy_lock_to(self.now, &mut self.out.bytes);
            return None;
        }
        let is_large = view.total() as u64 > self.shard.shared.medium_bytes_max;
        let large = is_large
            .then(|| {
                LargeRecord::pin(RecordRef::new(&self.shard.shared, view), view, self.clocks(view))
            })
            .flatten();
        if large.is_some() && self.out.len() > self.before {
            return Some(LogStep::Full);
        }
        if let Some(touch) = touch {
            touch.copy_to(self.clocks(touch), &mut self.out.bytes);
        }
        if large.is_none() {
            self.append(view);
        }
        large.map(LogStep::Large)
    }

    /// A record that is no new write keeps its age.
    #[inline]
    fn clocks(&self, view: RecordView<'_>) -> ExportClocks {
        match view.version() <= self.filter.copies_until || view.token() & TOKEN_LATE != 0 {
            true => self.shard.shared.clocks_for(view, self.now),
            false => ExportClocks { now: self.now.seconds, tick: None },
        }
    }

    /// Appends a record that is not large.
    #[inline]
    fn append(&mut self, view: RecordView<'_>) {
        let shared = &self.shard.shared;
        if self.filter.pins_values
            && view.value().len() >= IN_PLACE_VALUE_BYTES_MIN
            && view.is_in(&shared.arena)
            && shared.is_in_heap(view.location().offset())
        {
            view.copy_head_to(self.clocks(view), &mut self.out.bytes);
            self.out.push_pinned(PinnedValue::of_medium(shared, view));
            self.out.push(&[0; RECORD_ALIGN][..usize::from(view.padding())]);
        } else {
            view.copy_to(self.clocks(view), &mut self.out.bytes);
        }
    }

    /// The record to return for a record in the log, or `None` if it is not new to the follower.
    fn select(&self, view: RecordView<'a>) -> Option<RecordView<'a>> {
        let version = view.version();
        // The node that wrote a restored record may not have it any more, so this node sends it.
        let is_restored = view.token() & TOKEN_RESTORED != 0;
        let is_wanted =
            self.is_new(view) && (self.filter.origins >> version.node() & 1 != 0 || is_restored);
        match view.kind() {
            RecordKind::Value | RecordKind::Tombstone => {
                let is_needed = is_wanted && !(self.skips_sent && view.is_sent());
                let is_selected = is_needed && self.is_latest(view) && self.is_in_slots(view);
                is_selected.then_some(view)
            }
            RecordKind::Touch if is_wanted && self.is_in_slots(view) => self.touch_or_touched(view),
            // Flushes are returned from the shard's state, not from the log.
            RecordKind::Touch | RecordKind::Flush => None,
        }
    }

    #[inline(always)]
    fn is_new(&self, view: RecordView<'_>) -> bool {
        let (version, above) = (view.version(), self.filter.above);
        version > above
            || view.token() & self.late != 0
            || self.parts().0.log.clock.logged_at(version, view.explicit_cas()) > above
    }

    /// Whether a record that was not selected is a delete that other sites may lack. If it is not
    /// dead, a flush has hidden it.
    #[inline(never)]
    fn is_replaced_delete(&self, view: RecordView<'_>) -> bool {
        let (owner, shared) = self.parts();
        view.is_delete()
            && (view.token() & TOKEN_REPLACED != 0 || !view.is_dead())
            && self.is_new(view)
            && !(self.skips_sent && view.is_sent())
            && self.is_in_slots(view)
            && !(view.is_dead() && owner.was_cleared(shared, view))
    }

    /// Whether the follower wants records of this slot. Cost for a follower of all slots: a
    /// comparison.
    fn is_in_slots(&self, view: RecordView<'_>) -> bool {
        self.filter.slots == SlotSpan::ALL || self.filter.slots.has(view.hash().slot())
    }

    /// Whether this is the latest record of its key, or was when it was removed.
    fn is_latest(&self, view: RecordView<'_>) -> bool {
        if view.is_flushed(self.flushed) {
            return false;
        }
        if view.token() & TOKEN_LOST != 0 {
            let (owner, shared) = self.parts();
            return self.returns_dead && !owner.was_cleared(shared, view);
        }
        !view.is_dead()
    }

    /// Returns a touch that is still in effect, or the touched record if the follower may have
    /// dropped it already. If a later touch exists, it follows in the log.
    fn touch_or_touched(&self, view: RecordView<'a>) -> Option<RecordView<'a>> {
        let change = ExpiryChange::of(view.value())?;
        let Some(present) = self.find(view, |other| self.view(other).has_key(view.key())) else {
            return Some(view).filter(|_| self.returns_dead);
        };
        let (owner, shared) = self.parts();
        // The step has not validated this record, so its lengths may be corrupted.
        let present = owner.plausible_record(shared, present)?;
        if present.version() == change.version && present.kind() == RecordKind::Tombstone {
            // The touch made the record expire.
            return Some(present);
        }
        if (present.version(), present.expiry()) != (change.version, change.expiry) {
            return None;
        }
        let soon = self.now.plus(TOUCH_ALONE_SECONDS);
        let is_needed = self.filter.has_touched_records || change.before.is_past(soon);
        Some(if is_needed { present } else { view })
    }

    fn view(&self, location: Location) -> RecordView<'a> {
        RecordView::at(&self.shard.shared.arena, location)
    }

    fn find(&self, view: RecordView<'_>, accept: impl FnMut(Location) -> bool) -> Option<Location> {
        let (owner, shared) = self.parts();
        owner
            .records
            .index()
            .find(&owner.part(shared).index, view.hash(), accept)
            .map(|place| place.location)
    }
}
