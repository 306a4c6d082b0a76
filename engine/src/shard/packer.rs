//! Packs the records of a full shard in the background (docs/decisions/0074-compression.md).
//!
//! ```text
//! log   | passed ................ | ripe ...... | plain window |
//!                                 ^ cursor                     ^ new, hot and packed records
//! ```
//!
//! A record moves as in cleaning, so it keeps its version, its access word and its queue. Eviction
//! knows nothing of this: it sees shorter records, and frees whatever packing has not.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::Owner;
use super::backlog::{PackingBacklog, publish};
use crate::home::{Home, LogPart};
use crate::index::Place;
use crate::limits::PLAIN_SHARE;
use crate::packing::{Compressor, Encoder, FRAME_BYTES, PackStep, is_promising};
use crate::reader::{RecordState, state};
use crate::record::{CREDIT_MAX, CREDIT_OF_A_STORE, Draft, Location, RecordView};
use crate::shared::Shared;
use crate::slab::{Queue, SETTLED, Slab};
use crate::time::{Now, Seconds};
use crate::version::Version;

/// The work of one step in bytes that are packed.
const STEP_WORK: usize = 16 * 1024;
/// The work of looking at a record, and that of moving it.
const VISIT_WORK: usize = 16;
const MOVE_WORK: usize = 128;
/// After this many refused values in a row, only one in as many is tried.
const REFUSALS_MAX: u32 = 32;
/// After this many bytes without a gain, the packer works up to `SKIM_FACTOR` times less often, and
/// looks only at that part of each slab.
const FUTILE_BYTES_MAX: u64 = 1 << 20;
const SKIM_FACTOR: u64 = 8;
/// The search for the records of retired dictionaries takes this long, unless that is less than
/// `RETIRING_BYTES_MIN` per second.
const RETIRING_SECONDS: u64 = 2 * 3600;
const RETIRING_BYTES_MIN: u64 = 1 << 20;

/// The progress of packing in one shard.
#[derive(Default)]
pub(crate) struct Packer {
    /// The cursor: a sequence of the log, and an offset in its slab.
    sequence: u64,
    offset: u64,
    pub(super) backlog: PackingBacklog,
    /// The bytes of hot records that may stay plain. Each packed byte adds one.
    hot_allowance: u64,
    compressor: Compressor,
    /// The long record whose first frames are in `compressor`.
    unfinished: Option<(Location, Version)>,
    encoder: Option<Arc<Encoder>>,
    is_sampling: bool,
    /// The plain and the packed bytes since the dictionaries were last told.
    tally: (usize, usize),
    refusals: u32,
    /// The bytes of live plain records that were passed since one was last packed.
    futile_bytes: u64,
    reviewed: (Seconds, Version),
    /// The work that is left of this step.
    budget: usize,
}

impl Packer {
    /// The first class of the slabs to which a record of `slab` is copied.
    pub(super) fn first_class(&self, slab: &Slab, view: RecordView<'_>) -> usize {
        let is_passed = slab.sequence < self.sequence
            || slab.class >= SETTLED
            || self.sequence > 0 && view.is_packed();
        if is_passed { SETTLED } else { 0 }
    }

    fn skims(&self) -> bool {
        self.futile_bytes > FUTILE_BYTES_MAX
    }

    fn has_ripe(&self) -> bool {
        self.sequence < self.backlog.ripe_end
    }

    /// A training pauses the packer, because it would use an outdated dictionary or none.
    fn may_pack(&self, owner: &Owner, shared: &Shared) -> bool {
        (self.has_ripe() || owner.part(shared).packing.has_wanted())
            && (self.backlog.is_critical || !shared.dictionaries.is_training())
    }

    /// Publishes whether the shard has work for [`Packer::step`]. Returns whether it must check
    /// again soon.
    pub(super) fn observe(&mut self, owner: &Owner, shared: &Shared, now: Now) -> bool {
        if shared.plain_prefixes.get().is_some() {
            let idle_strides = if self.skims() { SKIM_FACTOR } else { 0 };
            self.backlog.observe((owner, shared), self.sequence, idle_strides, now.seconds);
        }
        let is_due = self.may_pack(owner, shared) || self.needs_review(owner, shared, now);
        publish(&owner.part(shared).packing.is_due, is_due);
        self.has_ripe()
    }

    fn needs_review(&self, owner: &Owner, shared: &Shared, now: Now) -> bool {
        now.seconds > self.reviewed.0 || owner.log.flushed(shared) != self.reviewed.1
    }

    /// Does up to about a millisecond of work.
    pub(super) fn step(&mut self, owner: &mut Owner, shared: &Shared, now: Now) {
        if self.needs_review(owner, shared, now) {
            self.review(owner, shared, now);
        }
        let status = &owner.part(shared).packing;
        if !self.may_pack(owner, shared) {
            return publish(&status.is_due, false);
        }
        self.unfinished = self.unfinished.filter(|_| self.has_ripe());
        if self.unfinished.is_none() {
            (self.encoder, self.is_sampling) =
                shared.dictionaries.begin_step(std::mem::take(&mut self.tally), now.seconds);
        }
        self.encoder.iter().for_each(|encoder| owner.records.packed.hold(&encoder.dictionary));
        // Unpacking gets less time than packing, so that reads cannot make the cache shrink.
        let is_busy = self.unfinished.is_some() || status.is_pressing.load(Relaxed);
        self.budget = if is_busy { 0 } else { STEP_WORK / 2 };
        while self.budget > 0
            && let Some(hash) = status.next_wanted()
        {
            self.spend(VISIT_WORK);
            if let Some(place) = owner.records.find_hash(shared, hash) {
                self.convert(owner, shared, place, now);
            }
        }
        self.budget = STEP_WORK;
        if self.has_ripe() {
            owner.records.vacancies.close();
            self.advance(owner, shared, now);
        }
    }

    fn spend(&mut self, work: usize) {
        self.budget = self.budget.saturating_sub(work);
    }

    /// Frees the dictionaries that are no longer needed.
    fn review(&mut self, owner: &mut Owner, shared: &Shared, now: Now) {
        self.reviewed = (now.seconds, owner.log.flushed(shared));
        (self.encoder, self.unfinished) = (None, None);
        shared.dictionaries.review(&shared.pool, self.reviewed.1, now.seconds);
        let on_flash = owner.flash.as_ref().map_or(0, |flash| flash.tier.dictionaries());
        owner.records.packed.review(shared, &mut owner.log, on_flash);
        if owner.records.packed.retired != 0 {
            let held = owner.bytes_held();
            owner
                .patrol
                .hurry((held / 8).min(RETIRING_BYTES_MIN).max(held / RETIRING_SECONDS), held);
        }
    }

    fn advance(&mut self, owner: &mut Owner, shared: &Shared, now: Now) {
        while self.budget > 0 {
            self.spend(VISIT_WORK);
            let Some(part) = owner
                .records
                .log_order()
                .first_from(self.sequence)
                .filter(|it| it.sequence < self.backlog.ripe_end)
            else {
                return (self.sequence, self.offset) = (self.backlog.ripe_end, 0);
            };
            if part.sequence != self.sequence {
                (self.sequence, self.offset) = (part.sequence, 0);
            }
            if part.is_damaged || self.pass_part(owner, shared, part, now) {
                (self.sequence, self.offset, self.unfinished) = (part.sequence + 1, 0, None);
            }
        }
    }

    /// Continues in a slab or an extent. Returns whether it has reached its end.
    fn pass_part(&mut self, owner: &mut Owner, shared: &Shared, part: LogPart, now: Now) -> bool {
        let Home::Slab(id) = part.home else { return self.pass_records(owner, shared, part, now) };
        let Slab { queue, class, .. } = *owner.records.slabs.get(id);
        if class >= SETTLED {
            return true;
        }
        if part.is_open {
            owner.records.slabs.seal(queue, class);
            owner.retire_if_dead(shared, id);
        }
        // Otherwise the cleaner would find it half dead, and move its plain rest to the window.
        owner.records.slabs.get_mut(id).live_min = 0;
        let is_done = self.pass_records(owner, shared, part, now);
        if is_done {
            owner.records.slabs.rerank(id);
        }
        is_done
    }

    /// A part that is retired meanwhile stays readable, because a step recycles no memory.
    fn pass_records(
        &mut self,
        owner: &mut Owner,
        shared: &Shared,
        part: LogPart,
        now: Now,
    ) -> bool {
        while self.offset < part.filled && self.budget > 0 {
            if self.skims() && self.offset > part.filled / SKIM_FACTOR {
                return true;
            }
            self.spend(VISIT_WORK);
            let view =
                RecordView::at(&shared.arena, Location::from_offset(part.start + self.offset));
            // The scrubber deals with corruption.
            let Some(shape) = view.plausible_shape(part.filled - self.offset) else { return true };
            let next = self.offset + shape.total() as u64;
            shared.arena.prefetch(part.start + next);
            let is_plain = !(view.is_dead() || view.is_packed());
            self.futile_bytes +=
                if is_plain && self.unfinished.is_none() { next - self.offset } else { 0 };
            if !is_plain
                || !is_candidate(owner, shared, view, now)
                || self.pack(owner, shared, view, now)
            {
                self.offset = next;
            }
        }
        self.offset >= part.filled
    }

    /// Returns false if the record needs another call.
    fn pack(&mut self, owner: &mut Owner, shared: &Shared, view: RecordView<'_>, now: Now) -> bool {
        let (value, identity) = (view.value(), Some((view.location(), view.version())));
        let is_new = self.unfinished.take() != identity;
        if is_new && self.is_sampling {
            shared.dictionaries.offer(value, view.version(), now.seconds);
        }
        if is_new && self.refusals > REFUSALS_MAX && !self.refusals.is_multiple_of(REFUSALS_MAX) {
            self.refusals = self.refusals.wrapping_add(1);
            return true;
        }
        let Some(place) = owner.records.place_of(shared, view.hash(), view.location()) else {
            return true;
        };
        if self.backlog.sheds && self.refusals == 0 && view.credit() <= CREDIT_OF_A_STORE {
            self.spend(VISIT_WORK);
            self.futile_bytes = 0;
            return owner.evict_or_demote(shared, view.hash(), place, now);
        }
        let is_hot = view.credit() == CREDIT_MAX && view.idle_seconds(now.seconds) <= 1;
        if is_hot && let Some(left) = self.hot_allowance.checked_sub(value.len() as u64) {
            self.hot_allowance = left;
            self.backlog.rewritten += view.total() as u64;
            self.spend(MOVE_WORK + value.len() / 16);
            return self.has_moved(shared, replace(owner, shared, place, view.exact_draft(), now));
        }
        if is_new {
            self.compressor.restart();
        }
        let (step, bytes) = self.compressor.step(value, self.encoder.as_deref());
        self.spend(bytes + MOVE_WORK);
        owner.part(shared).packing.input_bytes.add(bytes as u64);
        let packed = self.compressor.packed();
        match step {
            PackStep::Unfinished => (self.unfinished, self.futile_bytes) = (identity, 0),
            PackStep::Refused => {
                self.refusals = self.refusals.wrapping_add(1);
                self.tally = (self.tally.0 + bytes, self.tally.1 + bytes);
            }
            // The new checksum would hide corruption.
            PackStep::Packed if !view.is_intact() => {}
            PackStep::Packed => {
                (self.refusals, self.tally) =
                    (0, (self.tally.0 + value.len(), self.tally.1 + packed.len()));
                self.hot_allowance =
                    (self.hot_allowance + value.len() as u64).min(hot_bytes_max(shared));
                self.futile_bytes = 0;
                let draft = Draft { is_packed: true, value: [packed, &[]], ..view.draft() };
                let is_replaced = replace(owner, shared, place, draft, now);
                return self.has_moved(shared, is_replaced);
            }
        }
        step != PackStep::Unfinished
    }

    /// Whether the cursor may pass a record. Without memory the step ends, and the next one tries
    /// again if readers are about to release some.
    fn has_moved(&mut self, shared: &Shared, is_replaced: bool) -> bool {
        self.budget = if is_replaced { self.budget } else { 0 };
        is_replaced || !shared.pool.has_retired()
    }

    /// Gives a packed record the newest dictionary if its own is retired. Otherwise makes it plain,
    /// or reports it as corrupted.
    fn convert(&mut self, owner: &mut Owner, shared: &Shared, place: Place, now: Now) {
        let Some(view) = owner.plausible_record(shared, place.location) else {
            return owner.mark_corrupt_at(shared, place.location);
        };
        if !view.is_packed() || owner.remove_if_expired(shared, view.hash(), place, now) {
            return;
        }
        self.spend(MOVE_WORK + view.plain_len());
        let Some(value) = owner.plain_value(shared, view) else {
            return owner.mark_corrupt_at(shared, place.location);
        };
        let is_retired = owner.records.packed.is_retired(view);
        // A longer value needs several steps, which the cursor gives it.
        if is_retired
            && self.backlog.is_full
            && value.len() <= FRAME_BYTES
            && !shared.is_excepted(view.key())
        {
            if self.is_sampling {
                shared.dictionaries.offer(&value, view.version(), now.seconds);
            }
            owner.part(shared).packing.input_bytes.add(value.len() as u64);
            let bytes = self.compressor.measure(&value, self.encoder.as_deref());
            self.tally = (self.tally.0 + value.len(), self.tally.1 + bytes);
            if bytes < value.len() {
                let draft = Draft { value: [self.compressor.packed(), &[]], ..view.draft() };
                replace(owner, shared, place, draft, now);
                return;
            }
        }
        if is_retired || value.len() as u64 <= hot_bytes_max(shared) {
            self.backlog.rewritten += view.plain_total() as u64;
            let draft = Draft { is_packed: false, value: [&value, &[]], ..view.draft() };
            replace(owner, shared, place, draft, now);
        }
    }
}

/// Hot records may take half of the plain window.
fn hot_bytes_max(shared: &Shared) -> u64 {
    shared.share_bytes() / PLAIN_SHARE / 2
}

fn is_candidate(owner: &Owner, shared: &Shared, view: RecordView<'_>, now: Now) -> bool {
    !view.is_lock()
        && state(view, owner.log.flushed(shared), now) == RecordState::Alive
        && !shared.is_excepted(view.key())
        && is_promising(view.value())
}

/// Replaces a record with its other form. Returns false if there is no memory.
fn replace(owner: &mut Owner, shared: &Shared, place: Place, draft: Draft<'_>, now: Now) -> bool {
    let (records, view) = (&owner.records, RecordView::at(&shared.arena, place.location));
    let home = records.home_of(shared, place.location);
    let (queue, age) = match home {
        Home::Slab(id) => (records.slabs.get(id).queue, records.slabs.get(id).age),
        Home::Extent(id) => (
            records.extents.get(id).queue,
            records.extents.get(id).age(records.slabs.next_sequence()),
        ),
    };
    let (queue, first_class) =
        if draft.is_packed { (queue.when_cleaned(), SETTLED) } else { (queue.base(), 0) };
    let draft = Draft { token: owner.token_of_copy(home, view), ..draft };
    let is_replaced = owner.append_again(
        shared,
        place,
        &draft,
        (queue, first_class, shared.pool.hard_limit()),
        now,
    );
    if queue == Queue::Moved {
        let class = first_class + owner.class(shared, draft.expiry, now);
        owner.records.slabs.include_age(class, age);
    }
    is_replaced
}
