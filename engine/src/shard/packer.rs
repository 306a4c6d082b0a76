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

use super::Storage;
use super::backlog::PackingBacklog;
use crate::home::{Home, LogPart};
use crate::index::Place;
use crate::limits::PLAIN_SHARE;
use crate::packing::{Compressor, Encoder, FRAME_BYTES, PackStep, is_promising};
use crate::reader::{RecordState, state};
use crate::record::{CREDIT_MAX, CREDIT_OF_A_STORE, Draft, Location, RecordView};
use crate::shard::patrol::Patrol;
use crate::shard::storage::slab_class;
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
    fn skims(&self) -> bool {
        self.futile_bytes > FUTILE_BYTES_MAX
    }

    fn has_ripe(&self) -> bool {
        self.sequence < self.backlog.ripe_end
    }

    /// A training pauses the packer, because it would use an outdated dictionary or none.
    fn may_pack(&self, storage: &Storage, shared: &Shared) -> bool {
        (self.has_ripe() || storage.part(shared).packing.has_wanted())
            && (self.backlog.is_critical || !shared.dictionaries.is_training())
    }

    /// Publishes whether the shard has work for [`Packer::step`]. Returns whether it must check
    /// again soon.
    #[inline(never)]
    pub(super) fn end_turn(&mut self, storage: &mut Storage, shared: &Shared, now: Now) -> bool {
        storage.values.end_turn();
        if shared.plain_prefixes.get().is_some() {
            let idle_strides = if self.skims() { SKIM_FACTOR } else { 0 };
            self.backlog.observe((storage, shared), self.sequence, idle_strides, now.seconds);
        }
        let is_due = self.may_pack(storage, shared) || self.needs_review(storage, shared, now);
        storage.part(shared).packing.set_due(is_due);
        self.has_ripe()
    }

    fn needs_review(&self, storage: &Storage, shared: &Shared, now: Now) -> bool {
        now.seconds > self.reviewed.0 || storage.log.flushed(shared) != self.reviewed.1
    }

    /// Does up to about a millisecond of work.
    pub(super) fn step(
        &mut self,
        storage: &mut Storage,
        patrol: &mut Patrol,
        shared: &Shared,
        now: Now,
    ) {
        if self.needs_review(storage, shared, now) {
            self.review(storage, patrol, shared, now);
        }
        let status = &storage.part(shared).packing;
        if !self.may_pack(storage, shared) {
            return status.set_due(false);
        }
        self.unfinished = self.unfinished.filter(|_| self.has_ripe());
        if self.unfinished.is_none() {
            (self.encoder, self.is_sampling) =
                shared.dictionaries.begin_step(std::mem::take(&mut self.tally), now.seconds);
        }
        self.encoder.iter().for_each(|encoder| storage.records.packed.hold(&encoder.dictionary));
        // Unpacking gets less time than packing, so that reads cannot make the cache shrink.
        let is_busy = self.unfinished.is_some() || status.is_pressing.load(Relaxed);
        self.budget = if is_busy { 0 } else { STEP_WORK / 2 };
        while self.budget > 0
            && let Some(hash) = status.next_wanted()
        {
            self.spend(VISIT_WORK);
            if let Some(place) = storage.records.find_hash(shared, hash) {
                self.convert(storage, shared, place, now);
            }
        }
        self.budget = STEP_WORK;
        if self.has_ripe() {
            storage.records.vacancies.close();
            self.advance(storage, shared, now);
            storage.records.packed.passed = self.sequence;
        }
    }

    fn spend(&mut self, work: usize) {
        self.budget = self.budget.saturating_sub(work);
    }

    /// Frees the dictionaries that are no longer needed.
    fn review(&mut self, storage: &mut Storage, patrol: &mut Patrol, shared: &Shared, now: Now) {
        self.reviewed = (now.seconds, storage.log.flushed(shared));
        (self.encoder, self.unfinished) = (None, None);
        shared.dictionaries.review(&shared.pool, self.reviewed.1, now.seconds);
        let on_flash = storage.flash.as_ref().map_or(0, |flash| flash.tier.dictionaries());
        let log = &mut storage.log;
        let is_followed =
            |lost| !log.followers.have_read(lost) && lost > log.forgotten.max(log.flushed(shared));
        let lost = storage.records.packed.review(shared, is_followed, on_flash);
        log.forget_both(lost, Version::ZERO);
        if storage.records.packed.retired != 0 {
            let held = storage.bytes_held();
            patrol.hurry((held / 8).min(RETIRING_BYTES_MIN).max(held / RETIRING_SECONDS), held);
        }
    }

    fn advance(&mut self, storage: &mut Storage, shared: &Shared, now: Now) {
        while self.budget > 0 {
            self.spend(VISIT_WORK);
            let Some(part) = storage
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
            if part.is_damaged || self.pass_part(storage, shared, part, now) {
                (self.sequence, self.offset, self.unfinished) = (part.sequence + 1, 0, None);
            }
        }
    }

    /// Continues in a slab or an extent. Returns whether it has reached its end.
    fn pass_part(
        &mut self,
        storage: &mut Storage,
        shared: &Shared,
        part: LogPart,
        now: Now,
    ) -> bool {
        let Home::Slab(id) = part.home else {
            return self.pass_records(storage, shared, part, now);
        };
        let Slab { queue, class, .. } = *storage.records.slabs.get(id);
        if class >= SETTLED {
            return true;
        }
        if part.is_open {
            storage.records.slabs.seal(queue, class);
            storage.retire_if_dead(shared, id);
        }
        // Otherwise the cleaner would find it half dead, and move its plain rest to the window.
        storage.records.slabs.get_mut(id).live_min = 0;
        let is_done = self.pass_records(storage, shared, part, now);
        if is_done {
            storage.records.slabs.rerank(id);
        }
        is_done
    }

    /// A part that is retired meanwhile stays readable, because a step recycles no memory.
    fn pass_records(
        &mut self,
        storage: &mut Storage,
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
                || !is_candidate(storage, shared, view, now)
                || self.pack(storage, shared, view, now)
            {
                self.offset = next;
            }
        }
        self.offset >= part.filled
    }

    /// Returns false if the record needs another call.
    fn pack(
        &mut self,
        storage: &mut Storage,
        shared: &Shared,
        view: RecordView<'_>,
        now: Now,
    ) -> bool {
        let (value, identity) = (view.value(), Some((view.location(), view.version())));
        let is_new = self.unfinished.take() != identity;
        if is_new && self.is_sampling {
            shared.dictionaries.offer(value, view.version(), now.seconds);
        }
        if is_new && self.refusals > REFUSALS_MAX && !self.refusals.is_multiple_of(REFUSALS_MAX) {
            self.refusals = self.refusals.wrapping_add(1);
            return true;
        }
        let Some(place) = storage.records.place_of(shared, view.hash(), view.location()) else {
            return true;
        };
        if self.backlog.sheds && self.refusals == 0 && view.credit() <= CREDIT_OF_A_STORE {
            self.spend(VISIT_WORK);
            self.futile_bytes = 0;
            return storage.evict_or_demote(shared, view.hash(), place, now);
        }
        let is_hot = view.credit() == CREDIT_MAX && view.idle_seconds(now.seconds) <= 1;
        if is_hot && let Some(left) = self.hot_allowance.checked_sub(value.len() as u64) {
            self.hot_allowance = left;
            self.backlog.rewritten += view.total() as u64;
            self.spend(MOVE_WORK + value.len() / 16);
            return self
                .has_moved(shared, replace(storage, shared, place, view.exact_draft(), now));
        }
        if is_new {
            self.compressor.restart();
        }
        let (step, bytes) = self.compressor.step(value, self.encoder.as_deref());
        self.spend(bytes + MOVE_WORK);
        storage.part(shared).packing.input_bytes.add(bytes as u64);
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
                let is_replaced = replace(storage, shared, place, draft, now);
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
    fn convert(&mut self, storage: &mut Storage, shared: &Shared, place: Place, now: Now) {
        let Some(view) = storage.records.plausible_record(shared, place.location) else {
            return storage.mark_corrupt_at(shared, place.location);
        };
        if !view.is_packed() || storage.remove_if_expired(shared, view.hash(), place, now) {
            return;
        }
        self.spend(MOVE_WORK + view.plain_len());
        let Some(value) = storage.values.plain_value(shared, view) else {
            return storage.mark_corrupt_at(shared, place.location);
        };
        let is_retired = storage.records.packed.is_retired(view);
        // A longer value needs several steps, which the cursor gives it.
        if is_retired
            && self.backlog.is_full
            && value.len() <= FRAME_BYTES
            && !shared.is_excepted(view.key())
        {
            if self.is_sampling {
                shared.dictionaries.offer(&value, view.version(), now.seconds);
            }
            storage.part(shared).packing.input_bytes.add(value.len() as u64);
            let bytes = self.compressor.measure(&value, self.encoder.as_deref());
            self.tally = (self.tally.0 + value.len(), self.tally.1 + bytes);
            if bytes < value.len() {
                let draft = Draft { value: [self.compressor.packed(), &[]], ..view.draft() };
                replace(storage, shared, place, draft, now);
                return;
            }
        }
        if is_retired || value.len() as u64 <= hot_bytes_max(shared) {
            self.backlog.rewritten += view.plain_total() as u64;
            let draft = Draft { is_packed: false, value: [&value, &[]], ..view.draft() };
            replace(storage, shared, place, draft, now);
        }
    }
}

/// Hot records may take half of the plain window.
fn hot_bytes_max(shared: &Shared) -> u64 {
    shared.share_bytes() / PLAIN_SHARE / 2
}

fn is_candidate(storage: &Storage, shared: &Shared, view: RecordView<'_>, now: Now) -> bool {
    !view.is_lock()
        && state(view, storage.log.flushed(shared), now) == RecordState::Alive
        && !shared.is_excepted(view.key())
        && is_promising(view.value())
}

/// Replaces a record with its other form. Returns false if there is no memory.
fn replace(
    storage: &mut Storage,
    shared: &Shared,
    place: Place,
    draft: Draft<'_>,
    now: Now,
) -> bool {
    let (records, view) = (&storage.records, RecordView::at(&shared.arena, place.location));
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
    let draft = Draft { token: storage.log.token_of_copy(&storage.records, home, view), ..draft };
    let is_replaced = storage.append_again(
        shared,
        place,
        &draft,
        (queue, first_class, shared.pool.hard_limit()),
        now,
    );
    if queue == Queue::Moved {
        let class = first_class + slab_class(shared, draft.expiry, now);
        storage.records.slabs.include_age(class, age);
    }
    is_replaced
}
