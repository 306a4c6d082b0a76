//! The log of a shard as a stream: cursors read its changes in bounded steps.
//!
//! ```text
//! sequence   1    2    3    4    5    6    7
//!          [####][##..][    ][####][#...][####][##..]      # filled, . free, 3 was retired
//!             backlog: up to the end of the       tail: written since then
//!             log when the cursor started
//! ```
//!
//! An extent is in the log like a full slab with one record, wherever its memory is.
//!
//! A cursor stores a position in the log, not a time: how far it has read each slab that is still
//! open, and that all earlier slabs are read. Of the records it reads, it returns those that are
//! new to its follower, which means that their version is above the position that the follower had.
//! When the cleaner moves a record, the copy keeps its version. So a record that was returned
//! before that position is not returned again, and one that was not is found at its new place. When
//! everything is read, the cursor is at the shard's position.
//!
//! The cursor returns a record if it is the latest one of its key. This includes records that were
//! evicted or expired before the follower had read them: without them, an older copy at the
//! follower would survive. If such a record leaves the log unread, [`Shard::forgotten`] rises above
//! the follower's position, and the follower needs a full copy.
//!
//! The tail is read first, because the log holds its evicted records only up to a limit. So a full
//! copy ends whenever its follower is faster than the writes. It ends with `stragglers`. A
//! cursor holds no reference into the shard; a clone is a snapshot from which reading can resume.
//! docs/decisions/0014-log-as-stream.md gives the reasons.

mod filter;
mod progress;
mod reading;
mod stragglers;

use std::mem;
use std::sync::Arc;

use crate::hash::{KeyHash, KeyHasher, SlotSpan};
use crate::home::Home;
use crate::large_record::LargeRecord;
use crate::log::filter::RecordFilter;
use crate::log::progress::{Backlog, OpenSlab, Tail};
use crate::log::reading::{ReadStep, SCANNED_PER_RETURNED};
use crate::log::stragglers::Stragglers;
use crate::record::{Draft, RecordView};
use crate::send_buffer::SendBuffer;
use crate::shard::{LogEnd, Shard, SlotClear, UsageCursor, UsageNotes};
use crate::time::Now;
use crate::version::Version;

/// How a step of a cursor ended.
pub enum LogStep {
    /// The requested number of bytes, or the limit of one step, was reached. More records follow.
    Full,
    /// A large record. Send it after all bytes that were appended so far, which may
    /// end with a touch of this record.
    Large(LargeRecord),
    /// The cursor has caught up: all changes up to this version were returned.
    CaughtUp(Version),
}

/// Reads a shard's log, starting at a position.
///
/// Call [`LogCursor::read`] until it returns [`LogStep::CaughtUp`], and again when the shard has
/// changed. If [`LogCursor::has_lost`] returns true, the follower needs a full copy.
#[derive(Clone, Debug)]
pub struct LogCursor {
    /// Its `above` is the follower's initial position, or the one at which it last caught up.
    filter: RecordFilter,
    has_announced_losses: bool,
    needs_only_deletes: bool,
    /// Number of the next request to clear slots.
    clears: u64,
    /// The last flush that was returned.
    flushed: Version,
    /// The request version of the last delayed flush that was returned.
    flush_requested: Version,
    /// Whether the end of the log at the start was recorded, which separates backlog and tail.
    has_started: bool,
    /// The unread records that were already in the log when the cursor started.
    backlog: Backlog,
    stragglers: Stragglers,
    usage: UsageCursor,
    tail: Tail,
    /// The most bytes of old records that a step may return, and those of the last step.
    past_bytes_max: usize,
    past_bytes: usize,
    /// Whether the last step has ended at that limit, or at a record that flash has to read.
    is_waiting: bool,
    /// Verify the checksum of the next large record before returning it.
    verifies_next_large: bool,
    /// Identifies a follower that confirms what it has read.
    confirming: Option<Arc<()>>,
    /// Bytes of the log that the last step has scanned.
    scanned: u64,
}

impl LogCursor {
    /// A cursor over everything newer than `position`. `Version::ZERO` requests a full copy.
    pub fn new(position: Version) -> Self {
        Self {
            filter: RecordFilter::after(position),
            has_announced_losses: false,
            needs_only_deletes: false,
            clears: 0,
            flushed: Version::ZERO,
            flush_requested: Version::ZERO,
            has_started: false,
            backlog: Backlog::default(),
            stragglers: Stragglers::default(),
            usage: UsageCursor::default(),
            tail: Tail::default(),
            past_bytes_max: usize::MAX,
            past_bytes: 0,
            is_waiting: false,
            verifies_next_large: false,
            confirming: None,
            scanned: 0,
        }
    }

    /// Returns only writes of certain nodes: bit N of `origins` represents node number N. If
    /// several nodes accept writes, each sends only its own.
    pub fn of_origins(self, origins: u64) -> Self {
        Self { filter: RecordFilter { origins, ..self.filter }, ..self }
    }

    /// Returns only records in these slots. The follower also has records of other slots, so it
    /// receives neither executed flushes nor clears: it must compare [`Shard::flushed`] itself.
    pub fn of_slots(self, slots: SlotSpan) -> Self {
        Self { filter: RecordFilter { slots, ..self.filter }, ..self }
    }

    /// Returns no locks. Only a follower that may take over from this node has a use for them.
    pub fn without_locks(self) -> Self {
        Self { filter: RecordFilter { has_locks: false, ..self.filter }, ..self }
    }

    /// Returns the touched record after each touch, if it still exists. This is for a follower that
    /// cannot apply a touch alone.
    pub fn with_touched_records(self) -> Self {
        Self { filter: RecordFilter { has_touched_records: true, ..self.filter }, ..self }
    }

    /// If the shard belongs to a site, also returns deletes that a newer record has replaced, in
    /// any order. [`Shard::install`] only logs them. A full copy then includes
    /// [`SourceLosses`](crate::SourceLosses).
    pub fn with_replaced_deletes(self) -> Self {
        Self { filter: RecordFilter { has_replaced_deletes: true, ..self.filter }, ..self }
    }

    /// Says that the follower needs only deletes, so that the loss of other changes causes no copy.
    pub fn needing_only_deletes(self) -> Self {
        Self { needs_only_deletes: true, ..self }
    }

    /// Returns a tombstone instead of an evicted value. A follower that evicts needs this: it may
    /// have received and forgotten a newer value, and would then accept the older one.
    pub fn without_evicted_values(self) -> Self {
        Self { filter: RecordFilter { has_evicted_values: false, ..self.filter }, ..self }
    }

    /// Says that this shard has issued the position, and no former primary. The cursor then passes
    /// over records with older versions that had arrived before it.
    pub fn at_own_position(self) -> Self {
        Self { filter: RecordFilter { is_own_position: true, ..self.filter }, ..self }
    }

    /// The next slots that a follower must clear before it installs further records from
    /// [`LogCursor::read`]. Call this before each read until it returns `None`. Cost if nothing was
    /// cleared: a comparison.
    pub fn next_clear(&mut self, shard: &mut Shard) -> Option<SlotClear> {
        self.begin(shard);
        let (number, clear) = shard.owner.storage.log.clears.next(self.clears)?;
        self.clears = number + 1;
        // A follower of a slot range is about to own those slots, and must not clear them.
        (self.filter.slots == SlotSpan::ALL).then_some(clear)
    }

    /// Call this after the follower has reported a corrupted record at this point. The next large
    /// record, which only its own checksum protects, is then verified, and skipped if it does not
    /// match. A transmission error is gone after a retry, but corrupted memory would be sent again
    /// every time.
    pub fn expect_corruption(&mut self) {
        self.verifies_next_large = true;
    }

    /// Whether the backlog is read: all records that the shard had when the cursor started.
    pub fn has_read_past(&self) -> bool {
        self.has_started && self.backlog.is_read() && self.stragglers.are_read()
    }

    /// Whether a full copy can continue only after [`Shard::take_flash_progress`] or a write.
    pub fn waits_for_flash(&self, shard: &Shard) -> bool {
        self.is_waiting && self.tail.is_read(shard)
    }

    /// Calls [`Shard::read_usage`] for this follower. Returns false if there was nothing to read.
    #[inline]
    pub fn read_usage(
        &mut self,
        shard: &Shard,
        hasher: &KeyHasher,
        notes: &mut UsageNotes,
    ) -> bool {
        let is_behind = self.usage != shard.usage_end();
        if is_behind {
            shard.read_usage(&mut self.usage, (hasher, self.filter.above), notes);
        }
        is_behind
    }

    /// Returns the record of a key again, after the new writes. The result is its length, or zero
    /// if it is not in memory.
    pub fn repeat(&mut self, shard: &Shard, hash: KeyHash) -> usize {
        let Some(place) = shard.owner.storage.records.find_hash(&shard.shared, hash) else {
            return 0;
        };
        self.stragglers.wanted.push(hash);
        RecordView::at(&shard.shared.arena, place.location).total()
    }

    /// Whether all writes since the start were returned.
    pub fn has_read_writes(&self, shard: &Shard) -> bool {
        self.tail.is_read(shard)
    }

    /// Lets each step return about `bytes` at most of the records that the shard had at the start.
    /// With zero, the cursor [waits](LogCursor::waits_for_flash) after the new writes.
    pub fn limit_past(&mut self, bytes: usize) {
        self.past_bytes_max = bytes;
    }

    /// The bytes of such records in the last step.
    pub fn past_bytes(&self) -> usize {
        self.past_bytes
    }

    /// The version up to which every live record was returned.
    pub fn position(&self) -> Version {
        self.filter.above
    }

    /// The version up to which the log may drop changes without affecting this follower; pass it to
    /// [`Shard::set_followed`]. After a broken link the follower resumes at its position, so this
    /// is the position. During a full copy it is higher, because the follower has no older copies
    /// of records that disappear before they are copied.
    pub fn followed(&self) -> Version {
        if self.filter.is_full_copy() { self.filter.reached } else { self.filter.above }
    }

    /// Whether the log has lost a change that this cursor has not returned, so that the follower
    /// needs a full copy. Always false for a full copy that has not started.
    pub fn has_lost(&self, shard: &Shard) -> bool {
        let is_new_copy = !self.has_started && self.filter.is_full_copy();
        !is_new_copy && self.forgotten(shard) > self.filter.reached
    }

    fn forgotten(&self, shard: &Shard) -> Version {
        if self.needs_only_deletes { shard.forgotten_delete() } else { shard.forgotten() }
    }

    /// Appends about `bytes` of whole records to `out`. A large record is returned separately, and
    /// ends the step. Cost: the copied bytes and one header read per
    /// record; tens of nanoseconds if nothing is new.
    pub fn read(
        &mut self,
        shard: &mut Shard,
        now: Now,
        bytes: usize,
        out: &mut Vec<u8>,
    ) -> LogStep {
        let mut buffer = SendBuffer::default();
        buffer.bytes = mem::take(out);
        let step = self.step(shard, now, (bytes, false), &mut buffer);
        *out = buffer.bytes;
        step
    }

    /// Like [`LogCursor::read`], but values of 6,000 bytes or more are pinned instead of copied.
    pub fn read_in_place(
        &mut self,
        shard: &mut Shard,
        now: Now,
        bytes: usize,
        out: &mut SendBuffer,
    ) -> LogStep {
        shard.owner.storage.records.heaps.allow_medium_pins();
        self.step(shard, now, (bytes, true), out)
    }

    /// The cost of scanning the log in the last read, as a number of returned bytes that would take
    /// as long. A read that passes over most records takes time although it returns little.
    pub fn scan_cost(&self) -> usize {
        (self.scanned / SCANNED_PER_RETURNED) as usize
    }

    fn step(
        &mut self,
        shard: &mut Shard,
        now: Now,
        (bytes, pins_values): (usize, bool),
        out: &mut SendBuffer,
    ) -> LogStep {
        self.begin(shard);
        let before = out.len();
        self.emit_flush(shard, &mut out.bytes);
        let is_full_copy = self.filter.is_full_copy();
        let is_for_site =
            self.filter.has_replaced_deletes && shard.owner.storage.log.writers.are_sites();
        if is_for_site && is_full_copy && !mem::replace(&mut self.has_announced_losses, true) {
            shard.owner.storage.log.append_losses(
                &shard.shared,
                self.needs_only_deletes,
                &mut out.bytes,
            );
        }
        let filter = RecordFilter { has_replaced_deletes: is_for_site, pins_values, ..self.filter };
        let mut reading = ReadStep::new(shard, filter, now, before, bytes, out);
        let step = self.tail.read(&mut reading);
        if reading.has_stragglers {
            self.stragglers.expect(filter.slots);
        }
        self.past_bytes = 0;
        let step = step.or_else(|| self.read_past(shard, &mut reading));
        self.is_waiting = reading.is_waiting;
        self.scanned = reading.scanned;
        let mut damaged = reading.corrupt_at();
        let step = match step {
            Some(LogStep::Large(large))
                if mem::take(&mut self.verifies_next_large)
                    && large.value.view().is_in(&shard.shared.arena)
                    && !large.is_intact() =>
            {
                let location = large.value.view().location();
                damaged = Some((
                    shard.owner.storage.records.home_of(&shard.shared, location),
                    location.offset(),
                ));
                Some(LogStep::Full)
            }
            step => step,
        };
        if let Some((home, offset)) = damaged {
            shard.owner.storage.mark_corrupt(&shard.shared, home, offset);
        }
        let is_backlog_read = self.backlog.is_read();
        if self.tail.is_read(shard) && (is_full_copy || is_backlog_read) {
            self.filter.reached = shard.position();
        }
        let Some(step) = step else {
            if is_for_site && is_full_copy {
                shard.owner.storage.log.append_losses(
                    &shard.shared,
                    self.needs_only_deletes,
                    &mut out.bytes,
                );
            }
            (self.filter.above, self.filter.is_own_position) = (self.filter.reached, true);
            return LogStep::CaughtUp(self.filter.above);
        };
        step
    }

    /// Continues with the records that the shard had at the start. Returns `None` at their end.
    #[inline]
    fn read_past<'a>(&mut self, shard: &'a Shard, reading: &mut ReadStep<'a>) -> Option<LogStep> {
        if self.has_read_past() {
            return None;
        }
        if self.past_bytes_max == 0 {
            reading.is_waiting = true;
            return Some(LogStep::Full);
        }
        let before = reading.limit(self.past_bytes_max);
        let step = self
            .backlog
            .read(reading)
            .or_else(|| self.stragglers.read(shard, &self.backlog.end, reading));
        self.past_bytes = reading.len() - before;
        if let Some(LogStep::Large(large)) = &step {
            self.past_bytes += large.head.len() + large.value.bytes().len();
        }
        step
    }

    /// Records the current end of the log, which starts the cursor. The first [`LogCursor::read`]
    /// does this if it was not called before. Don't resume from a clone that was made before this
    /// call once the cursor has been read, because it would start later.
    pub fn begin(&mut self, shard: &mut Shard) {
        if self.has_started {
            return;
        }
        let began = shard.position();
        shard.owner.storage.records.vacancies.close();
        self.clears = shard.owner.storage.log.clears.end();
        let slabs = &shard.owner.storage.records.slabs;
        let open = slabs.all_open().map(|(id, slab)| OpenSlab {
            home: Home::Slab(id),
            sequence: slab.sequence,
            read_to: slab.filled,
        });
        let mut open: Vec<OpenSlab> = open.collect();
        open.sort_unstable_by_key(|slab| slab.sequence);
        let frontier = slabs.next_sequence();
        self.backlog = Backlog { sequence: 0, read_to: 0, end: LogEnd::of(slabs) };
        self.tail = Tail { open, frontier, stopped_in: 0 };
        if self.filter.is_full_copy() {
            (self.filter.reached, self.filter.copies_until) = (began, began);
            self.usage = shard.usage_end();
            if shard.owner.storage.flash.is_some() {
                self.stragglers.expect(self.filter.slots);
            }
        }
        self.has_started = true;
    }

    /// Like [`LogCursor::begin`], for a follower that [confirms](LogCursor::confirm) its records.
    pub fn begin_confirming(&mut self, shard: &mut Shard) {
        if !self.has_started {
            self.begin(shard);
            let start = self.backlog.end.clone();
            self.confirming = Some(shard.owner.storage.log.confirmations.add(start));
            self.filter.confirms = true;
        }
    }

    /// Notes that the follower has every record that this cursor has read. It does not get those
    /// records again when the cleaner moves them. Don't resume from an earlier clone afterwards.
    pub fn confirm(&self, shard: &mut Shard) {
        let Some(id) = &self.confirming else { return };
        let backlog = (self.backlog.sequence, self.backlog.read_to);
        let open = self.tail.open.iter().map(|open| (open.sequence, open.read_to));
        let passed_over =
            if self.filter.is_full_copy() { self.filter.copies_until } else { Version::ZERO };
        shard.owner.storage.log.confirmations.update(
            id,
            backlog,
            (self.tail.frontier, passed_over),
            open,
        );
    }

    /// Appends new flushes and flush requests to `out`, ahead of the records that were written
    /// after them. Another shard may have executed the flush, so this shard's clock is advanced
    /// beyond it. Otherwise a follower that has the flush would be ahead of this shard's position.
    fn emit_flush(&mut self, shard: &mut Shard, out: &mut Vec<u8>) {
        let requested = shard.shared.pending_flush.requested();
        if requested != self.flush_requested {
            self.flush_requested = requested;
            if let Some((requested, at)) = shard.shared.pending_flush.get() {
                shard.rise_above(requested);
                Draft::append_delayed_flush(requested, at, out);
            }
        }
        let flushed = shard.flushed();
        if flushed == self.flushed || self.filter.slots != SlotSpan::ALL {
            return;
        }
        self.flushed = flushed;
        shard.rise_above(flushed);
        Draft::append_flush(flushed, out);
    }
}
