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
//! Backlog and tail are read alternately, so that the tail does not wait for a long full copy. A
//! cursor holds no reference into the shard; a clone is a snapshot from which reading can resume.
//! docs/decisions/0014-log-as-stream.md gives the reasons.

mod flash;
mod progress;
mod reading;

use std::mem;
use std::sync::Arc;

use crate::hash::SlotSpan;
use crate::home::Home;
use crate::log::flash::FlashCopy;
use crate::log::progress::{Backlog, OpenSlab, Tail};
use crate::log::reading::{ReadStep, RecordFilter, SCANNED_PER_RETURNED};
use crate::reader::{PinnedValue, RecordRef};
use crate::record::{Draft, ExportClocks, RecordView, SourceLosses};
use crate::send_buffer::SendBuffer;
use crate::shard::{LogEnd, Shard, SlotClear};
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

/// A large record, whose value is not copied.
pub struct LargeRecord {
    /// The record's bytes before its value: header, optional fields, key.
    pub head: Vec<u8>,
    /// The value. Its memory is not reused until this is dropped.
    pub value: PinnedValue,
    /// Number of zero bytes after the value.
    pub padding: u8,
}

impl LargeRecord {
    /// The key.
    pub fn key(&self) -> &[u8] {
        self.value.view().key()
    }

    /// Whether the record matches its checksum. Cost: one pass over the value.
    pub fn is_intact(&self) -> bool {
        self.value.view().is_intact()
    }

    /// Pins the record, or copies it if it is on flash; `None` if it is not large.
    pub(crate) fn pin(
        record: RecordRef<'_>,
        view: RecordView<'_>,
        clocks: ExportClocks,
    ) -> Option<Self> {
        let value = record.pin_or_copy()?;
        let mut head = Vec::new();
        view.copy_head_to(clocks, &mut head);
        Some(Self { head, value, padding: view.padding() })
    }
}

/// Reads a shard's log, starting at a position.
///
/// Call [`LogCursor::read`] until it returns [`LogStep::CaughtUp`], and again when the shard has
/// changed. If [`LogCursor::has_lost`] returns true, the follower needs a full copy.
#[derive(Clone, Debug)]
pub struct LogCursor {
    /// The follower's initial position, or the one at which it last caught up.
    position: Version,
    /// Writes since the cursor started were returned up to this version.
    reached: Version,
    /// The position at which a full copy began; otherwise zero.
    copies_until: Version,
    /// Nodes whose writes are returned: one bit per node number.
    origins: u64,
    /// Slots whose records are returned.
    slots: SlotSpan,
    /// Whether locks are returned.
    has_locks: bool,
    /// Whether each touch is followed by its record.
    has_touched_records: bool,
    /// Whether the follower wants every delete of a site.
    has_replaced_deletes: bool,
    /// Whether this shard has issued `position`.
    is_own_position: bool,
    has_announced_losses: bool,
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
    /// The records on flash, during a full copy.
    flash: Option<FlashCopy>,
    tail: Tail,
    /// Whether the tail is read first in this step.
    reads_tail_first: bool,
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
            position,
            reached: position,
            copies_until: Version::ZERO,
            origins: u64::MAX,
            slots: SlotSpan::ALL,
            has_locks: true,
            has_touched_records: false,
            has_replaced_deletes: false,
            is_own_position: false,
            has_announced_losses: false,
            clears: 0,
            flushed: Version::ZERO,
            flush_requested: Version::ZERO,
            has_started: false,
            backlog: Backlog::default(),
            flash: None,
            tail: Tail::default(),
            reads_tail_first: false,
            verifies_next_large: false,
            confirming: None,
            scanned: 0,
        }
    }

    /// Returns only writes of certain nodes: bit N of `origins` represents node number N. If
    /// several nodes accept writes, each sends only its own.
    pub fn of_origins(self, origins: u64) -> Self {
        Self { origins, ..self }
    }

    /// Returns only records in these slots. The follower also has records of other slots, so it
    /// receives neither executed flushes nor clears: it must compare [`Shard::flushed`] itself.
    pub fn of_slots(self, slots: SlotSpan) -> Self {
        Self { slots, ..self }
    }

    /// Returns no locks. Only a follower that may take over from this node has a use for them.
    pub fn without_locks(self) -> Self {
        Self { has_locks: false, ..self }
    }

    /// Returns the touched record after each touch, if it still exists. This is for a follower that
    /// cannot apply a touch alone.
    pub fn with_touched_records(self) -> Self {
        Self { has_touched_records: true, ..self }
    }

    /// If the shard belongs to a site, also returns deletes that a newer record has replaced, in
    /// any order. [`Shard::install`] only logs them. A full copy then includes [`SourceLosses`].
    pub fn with_replaced_deletes(self) -> Self {
        Self { has_replaced_deletes: true, ..self }
    }

    /// Says that this shard has issued the position, and no former primary. The cursor then passes
    /// over records with older versions that had arrived before it.
    pub fn at_own_position(self) -> Self {
        Self { is_own_position: true, ..self }
    }

    /// The next slots that a follower must clear before it installs further records from
    /// [`LogCursor::read`]. Call this before each read until it returns `None`. Cost if nothing was
    /// cleared: a comparison.
    pub fn next_clear(&mut self, shard: &mut Shard) -> Option<SlotClear> {
        self.begin(shard);
        let (number, clear) = shard.owner.log.clears.next(self.clears)?;
        self.clears = number + 1;
        // A follower of a slot range is about to own those slots, and must not clear them.
        Some(clear).filter(|_| self.slots == SlotSpan::ALL)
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
        self.has_started && self.backlog.is_read() && self.flash.iter().all(FlashCopy::is_read)
    }

    /// Whether a full copy can continue only after [`Shard::take_flash_progress`] or a write.
    pub fn waits_for_flash(&self, shard: &Shard) -> bool {
        self.flash.as_ref().is_some_and(|flash| flash.is_waiting) && self.tail.is_read(shard)
    }

    /// The version up to which every live record was returned.
    pub fn position(&self) -> Version {
        self.position
    }

    /// The version up to which the log may drop changes without affecting this follower; pass it to
    /// [`Shard::set_followed`]. After a broken link the follower resumes at its position, so this
    /// is the position. During a full copy it is higher, because the follower has no older copies
    /// of records that disappear before they are copied.
    pub fn followed(&self) -> Version {
        if self.position == Version::ZERO { self.reached } else { self.position }
    }

    /// Whether the log has lost a change that this cursor has not returned, so that the follower
    /// needs a full copy. Always false for a full copy that has not started.
    pub fn has_lost(&self, shard: &Shard) -> bool {
        let is_new_copy = !self.has_started && self.position == Version::ZERO;
        !is_new_copy && shard.forgotten() > self.reached
    }

    /// Appends about `bytes` of whole records to `out`. A large record is returned separately, in a
    /// step that appends nothing else but its touch. Cost: the copied bytes and one header read per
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
        shard.owner.records.heaps.allow_medium_pins();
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
        let is_full_copy = self.position == Version::ZERO;
        let is_for_site = self.has_replaced_deletes && shard.owner.writers.are_sites();
        if is_for_site && is_full_copy && !mem::replace(&mut self.has_announced_losses, true) {
            losses_of(shard).append_to(&mut out.bytes);
        }
        let (above, origins, slots) = (self.position, self.origins, self.slots);
        let filter = RecordFilter {
            above,
            origins,
            slots,
            has_locks: self.has_locks,
            has_touched_records: self.has_touched_records,
            has_replaced_deletes: is_for_site,
            is_own_position: self.is_own_position,
            is_full_copy,
            copies_until: self.copies_until,
            confirms: self.confirming.is_some(),
            pins_values,
        };
        let mut reading = ReadStep::new(shard, filter, now, before, bytes, out);
        self.reads_tail_first = !self.reads_tail_first;
        let mut read_past = |reading: &mut ReadStep<'_>| {
            self.backlog.read(reading).or_else(|| self.flash.as_mut()?.read(slots, reading))
        };
        let step = if self.reads_tail_first {
            self.tail.read(&mut reading).or_else(|| read_past(&mut reading))
        } else {
            read_past(&mut reading).or_else(|| self.tail.read(&mut reading))
        };
        self.scanned = reading.scanned;
        let mut damaged = reading.corrupt_at();
        let step = match step {
            Some(LogStep::Large(large))
                if mem::take(&mut self.verifies_next_large)
                    && large.value.view().is_in(&shard.shared.arena)
                    && !large.is_intact() =>
            {
                let location = large.value.view().location();
                damaged =
                    Some((shard.owner.records.home_of(&shard.shared, location), location.offset()));
                Some(LogStep::Full)
            }
            step => step,
        };
        if let Some((home, offset)) = damaged {
            shard.owner.mark_corrupt(&shard.shared, home, offset);
        }
        let is_backlog_read = self.backlog.is_read();
        if self.tail.is_read(shard) && (is_full_copy || is_backlog_read) {
            self.reached = shard.position();
        }
        let Some(step) = step else {
            if is_for_site && is_full_copy {
                losses_of(shard).append_to(&mut out.bytes);
            }
            (self.position, self.flash, self.is_own_position) = (self.reached, None, true);
            return LogStep::CaughtUp(self.position);
        };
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
        self.clears = shard.owner.log.clears.end();
        let slabs = &shard.owner.records.slabs;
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
        if self.position == Version::ZERO {
            self.copies_until = began;
            (self.reached, self.flash) = (began, FlashCopy::begin(shard));
        }
        self.has_started = true;
    }

    /// Like [`LogCursor::begin`], for a follower that [confirms](LogCursor::confirm) its records.
    pub fn begin_confirming(&mut self, shard: &mut Shard) {
        if !self.has_started {
            self.begin(shard);
            self.confirming = Some(shard.owner.log.confirmations.add(self.backlog.end.clone()));
        }
    }

    /// Notes that the follower has every record that this cursor has read. It does not get those
    /// records again when the cleaner moves them. Don't resume from an earlier clone afterwards.
    pub fn confirm(&self, shard: &mut Shard) {
        let Some(id) = &self.confirming else { return };
        let backlog = (self.backlog.sequence, self.backlog.read_to);
        let open = self.tail.open.iter().map(|open| (open.sequence, open.read_to));
        shard.owner.log.confirmations.update(id, backlog, self.tail.frontier, open);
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
        if flushed == self.flushed || self.slots != SlotSpan::ALL {
            return;
        }
        self.flushed = flushed;
        shard.rise_above(flushed);
        Draft::append_flush(flushed, out);
    }
}

fn losses_of(shard: &Shard) -> SourceLosses {
    let untracked = shard.owner.untracked_with_sources(&shard.shared);
    SourceLosses { untracked, forgotten: shard.forgotten() }
}
