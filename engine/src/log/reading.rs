//! One step of a log cursor: which records of a slab a follower receives, and in which form.

use crate::hash::{KeyHash, SlotSpan};
use crate::home::{Home, LogOrder, LogPart};
use crate::large_record::LargeRecord;
use crate::limits::{
    IN_PLACE_VALUE_BYTES_MIN, SCAN_BYTES_MIN, SCAN_BYTES_OF_SLOTS, SLAB_RECORD_BYTES_MAX,
    TOUCH_ALONE_SECONDS,
};
use crate::log::LogStep;
use crate::log::filter::RecordFilter;
use crate::memory::LINE_BYTES;
use crate::reader::{PinnedValue, RecordRef};
use crate::record::{
    Draft, ExpiryChange, ExportClocks, Location, RECORD_ALIGN, RecordKind, RecordView, Shape,
    TOKEN_EVICTED, TOKEN_LATE, TOKEN_LOST, TOKEN_ON_WIRE, TOKEN_REPLACED, TOKEN_RESTORED,
    token_after_expiry,
};
use crate::send_buffer::SendBuffer;
use crate::shard::{Shard, Storage};
use crate::shared::Shared;
use crate::time::Now;
use crate::version::Version;

/// How far ahead of the current record memory is prefetched, in bytes.
const PREFETCH_AHEAD_BYTES: u64 = 4 * 1024;
/// Scanning this many bytes takes about as long as returning and sending one.
pub(super) const SCANNED_PER_RETURNED: u64 = 4;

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
    /// Whether the tail of a full copy has passed over a moved record that the follower may lack.
    pub(super) has_stragglers: bool,
    /// Whether the next step would return no more.
    pub(super) is_waiting: bool,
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
            has_stragglers: false,
            is_waiting: false,
        }
    }

    /// Prepares for the part of the log that existed when the cursor started.
    pub(super) fn enter_backlog(&mut self) {
        self.returns_dead = !self.filter.is_full_copy();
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
        self.shard.owner.storage.records.log_order()
    }

    pub(super) fn len(&self) -> usize {
        self.out.len()
    }

    pub(super) fn is_full(&self) -> bool {
        self.out.len() >= self.end_len
    }

    /// Ends the step after about `bytes` more. Returns its present length.
    pub(super) fn limit(&mut self, bytes: usize) -> usize {
        self.end_len = self.end_len.min(self.len().saturating_add(bytes));
        self.len()
    }

    /// Whether the tail of a full copy may have passed over this live record.
    pub(super) fn may_be_straggler(&self, view: RecordView<'_>) -> bool {
        view.kind() == RecordKind::Value
            && view.version() <= self.filter.copies_until
            && self.is_of_origins(view)
            && !(self.filter.confirms && view.is_sent() || view.is_flushed(self.flushed))
    }

    /// Adds the present record of a key, if it has one. After [`LogStep::Full`] it has not been
    /// added.
    pub(super) fn add_key(&mut self, hash: KeyHash) -> Option<LogStep> {
        let (storage, shared) = self.parts();
        if self.is_full() {
            return Some(LogStep::Full);
        }
        let view = match storage.records.find_hash(shared, hash) {
            Some(place) => storage.records.plausible_record(shared, place.location)?,
            None => {
                storage.on_flash(hash)?;
                let Some(view) = storage.flash.as_ref()?.read_for_walk(&[hash]) else {
                    self.is_waiting = true;
                    return Some(LogStep::Full);
                };
                view
            }
        };
        if view.is_flushed(self.flushed) { None } else { self.add(view).map(LogStep::Large) }
    }

    /// Whether a slab or an extent may contain records that are new to the follower.
    pub(super) fn may_have_new_records(&self, home: Home) -> bool {
        let Home::Slab(id) = home else { return true };
        let slab = self.shard.owner.storage.records.slabs.get(id);
        slab.version_max > self.filter.above
            || slab.late_at != Version::ZERO && self.may_lack_late_records(home)
    }

    fn may_lack_late_records(&self, home: Home) -> bool {
        !self.filter.is_own_position
            || self.shard.owner.storage.records.late_at(home) >= self.filter.above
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
        let skips_moved = self.filter.is_full_copy() && !self.is_cold;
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
            if skips_moved && self.is_moved(view, part.home) {
                self.has_stragglers |= self.may_be_straggler(view);
            } else if let Some(selected) = self.select(view) {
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

    fn parts(&self) -> (&'a Storage, &'a Shared) {
        (&self.shard.owner.storage, &self.shard.shared)
    }

    /// Adds a record of the log. If this step has already returned other records, a large one is
    /// left for the next step. If a touch is the reason for returning the record, the touch comes
    /// first, so that receivers can forward it with its time.
    fn emit(&mut self, view: RecordView<'_>, touch: Option<RecordView<'_>>) -> Option<LogStep> {
        if !view.expiry().is_past(self.now) && !view.is_lock() {
            if view.token() & TOKEN_LOST != 0
                && !self.filter.has_evicted_values
                && view.kind() == RecordKind::Value
                && !self.is_on_flash(view)
            {
                return self.emit_successor(view);
            }
            if self.is_large(view) && self.out.len() > self.before {
                return Some(LogStep::Full);
            }
            if let Some(touch) = touch {
                touch.copy_to(self.clocks(touch), &mut self.out.bytes);
            }
        }
        self.add(view).map(LogStep::Large)
    }

    /// Whether flash has this very record, which has left the memory.
    #[cold]
    fn is_on_flash(&self, dead: RecordView<'_>) -> bool {
        self.parts().0.on_flash(dead.hash()).is_some_and(|place| place.tag() == dead.access())
    }

    /// Adds what has become of an evicted value, whose key may have been written since.
    #[cold]
    fn emit_successor(&mut self, evicted: RecordView<'_>) -> Option<LogStep> {
        let ((storage, shared), hash) = (self.parts(), evicted.hash());
        match storage.records.find_hash(shared, hash) {
            Some(place) if self.view(place.location).version() > evicted.version() => {}
            None if storage.on_flash(hash).is_none() => self.add_tombstone(evicted, TOKEN_EVICTED),
            _ => return self.add_key(hash),
        }
        None
    }

    fn add_tombstone(&mut self, view: RecordView<'_>, token: u8) {
        let explicit_cas = match view.is_delete() {
            true => view.explicit_cas(),
            false => self.parts().0.log.clock.stamp_of(view.version(), view.explicit_cas()),
        };
        Draft { token, explicit_cas, ..Draft::tombstone(view.version(), view.key(), self.now) }
            .append_to(&mut self.out.bytes);
    }

    fn is_large(&self, view: RecordView<'_>) -> bool {
        view.plain_total() as u64 > self.shard.shared.medium_bytes_max
    }

    /// Appends a record, or returns it if it is large. An expired one becomes a tombstone, because
    /// the follower may have an older copy that has not expired.
    #[inline]
    pub(super) fn add(&mut self, view: RecordView<'_>) -> Option<LargeRecord> {
        if view.is_lock() && !self.filter.has_locks {
            return None;
        }
        if view.expiry().is_past(self.now) {
            self.add_tombstone(view, token_after_expiry(view.kind(), view.token() & TOKEN_ON_WIRE));
        } else if view.is_held_lock() {
            view.copy_lock_to(self.now, &mut self.out.bytes);
        } else if view.is_packed() {
            let bytes_max = self.shard.shared.medium_bytes_max as usize;
            return self.shard.export_packed(
                view,
                self.clocks(view),
                bytes_max,
                &mut self.out.bytes,
            );
        } else if self.is_large(view)
            && let Some(large) =
                LargeRecord::pin(RecordRef::new(&self.shard.shared, view), view, self.clocks(view))
        {
            return Some(large);
        } else {
            self.append(view);
        }
        None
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
        let is_wanted = self.is_new(view) && self.is_of_origins(view);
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

    /// The node that wrote a restored record may not have it any more, so this node sends it.
    fn is_of_origins(&self, view: RecordView<'_>) -> bool {
        self.filter.origins >> view.version().node() & 1 != 0 || view.token() & TOKEN_RESTORED != 0
    }

    /// Whether a value in the tail is no new write, but was moved there or has returned from flash.
    fn is_moved(&self, view: RecordView<'_>, home: Home) -> bool {
        let (storage, reached) = (self.parts().0, self.filter.reached);
        view.kind() == RecordKind::Value
            && storage.log.clock.logged_at(view.version(), view.explicit_cas()) <= reached
            && (view.token() & TOKEN_LATE == 0 || storage.records.late_at(home) < reached)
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
        let (storage, shared) = self.parts();
        view.is_delete()
            && (view.token() & TOKEN_REPLACED != 0 || !view.is_dead())
            && self.is_new(view)
            && !(self.skips_sent && view.is_sent())
            && self.is_in_slots(view)
            && !(view.is_dead() && storage.log.clears.include(shared, &storage.records, view))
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
            let (storage, shared) = self.parts();
            return self.returns_dead
                && !storage.log.clears.include(shared, &storage.records, view);
        }
        !view.is_dead()
    }

    /// Returns a touch that is still in effect, or the touched record if the follower may have
    /// dropped it already. If a later touch exists, it follows in the log.
    fn touch_or_touched(&self, view: RecordView<'a>) -> Option<RecordView<'a>> {
        let change = ExpiryChange::of(view.stored_value())?;
        let Some(present) = self.find(view, |other| self.view(other).has_key(view.key())) else {
            return self.returns_dead.then_some(view);
        };
        let (storage, shared) = self.parts();
        // The step has not validated this record, so its lengths may be corrupted.
        let present = storage.records.plausible_record(shared, present)?;
        if change.is_for_any() {
            return (self.returns_dead && present.kind() == RecordKind::Tombstone).then_some(view);
        }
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
        let (storage, shared) = self.parts();
        storage
            .records
            .index()
            .find(&storage.part(shared).index, view.hash(), accept)
            .map(|place| place.location)
    }
}
