//! A cursor that reads live records by slot in bounded steps.
//!
//! Between steps it stores only a hash and no reference into the shard. So it stays valid while the
//! index grows and records are moved or evicted, however slowly its output is consumed.

mod batch;
mod tiers;

use std::sync::Arc;

pub(crate) use batch::VisitedRecord;
pub(crate) use tiers::scan_range;

use crate::SlotSet;
use crate::flash::{Segment, first_order};
use crate::hash::{HashRange, HashSeed, KeyHasher, Order, Slot};
use crate::large_record::LargeRecord;
use crate::limits::UNPACKED_BYTES_PER_TURN;
use crate::reader::{RecordRef, RecordState, state};
use crate::record::RecordView;
use crate::shard::Shard;
use crate::time::Now;
use batch::HomeBatch;
use tiers::FlashRecords;

/// Maximum number of home buckets per step of a cursor. It limits the step if few keys match.
const HOMES_PER_READ: usize = 4096;
/// Home buckets whose records are prefetched together.
const HOMES_PER_BATCH: u64 = 32;
/// A batch is read as a whole, so one with more bytes than this is divided.
const BATCH_BYTES_MAX: usize = 256 * 1024;

/// Reads the live records in a range of slots. It scans the whole index, 64 bytes per six keys, but
/// reads only matching records; so request many slots at once.
///
/// A record on flash costs a read from the disk. A step that needs one returns early, so the
/// shard's I/O has to run between the steps: see [`Shard::is_walk_waiting`].
#[derive(Clone, Debug)]
pub struct SlotCursor {
    next: Option<Order>,
    first: Slot,
    last: Slot,
    range: HashRange,
    only: Option<Arc<SlotSet>>,
    /// The hasher of the node that the slots and ranges refer to, if its seed differs from this
    /// node's.
    other: Option<KeyHasher>,
    has_flash: bool,
}

impl SlotCursor {
    /// A cursor over the slots from `first` to `last`, both included. Panics if the range is empty
    /// or extends beyond the last slot.
    pub fn new(first: Slot, last: Slot) -> Self {
        assert!(
            first <= last && usize::from(last.0) < crate::limits::SLOTS,
            "invalid range of slots"
        );
        let (next, range) = (Some(Order(0)), HashRange::WHOLE);
        Self { next, first, last, range, only: None, other: None, has_flash: true }
    }

    /// A cursor over the keys of a hash range in all slots. It scans only that part of the index.
    pub fn within(range: HashRange) -> Self {
        Self { next: Some(Order(range.first)), range, ..Self::all() }
    }

    /// Skips all slots that are not in `slots`, without reading their records.
    #[must_use]
    pub fn only(self, slots: Arc<SlotSet>) -> Self {
        Self { only: Some(slots), ..self }
    }

    /// Skips the records on flash.
    #[must_use]
    pub fn in_memory(self) -> Self {
        Self { has_flash: false, ..self }
    }

    /// Interprets slots and ranges by the hashes of a node with this seed. If this node's seed
    /// differs, so does the order of its index, and the cursor scans all keys.
    pub fn with_seed(self, seed: HashSeed) -> Self {
        if seed == HashSeed::own() {
            return self;
        }
        Self { next: Some(Order(0)), other: Some(KeyHasher::new(seed)), ..self }
    }

    /// Returns the hasher that the slots and ranges refer to.
    pub(crate) fn hasher(&self) -> KeyHasher {
        self.other.as_ref().unwrap_or(KeyHasher::own()).clone()
    }

    /// A cursor over all slots.
    pub fn all() -> Self {
        Self::new(Slot(0), Slot(crate::limits::SLOTS as u16 - 1))
    }

    /// A cursor that has reached its end.
    pub(crate) fn ended() -> Self {
        Self { next: None, ..Self::all() }
    }

    /// The position of the next step; `None` at the end.
    pub(crate) fn position(&self) -> Option<Order> {
        self.next
    }

    /// Whether the cursor includes this slot of its seed.
    pub(crate) fn has_slot(&self, slot: Slot) -> bool {
        // `&` instead of `&&`, because the slots in a bucket are random.
        (self.first <= slot)
            & (slot <= self.last)
            & self.only.as_ref().is_none_or(|it| it.has(slot))
    }

    /// Whether the cursor has reached its end.
    pub fn is_done(&self) -> bool {
        self.next.is_none()
    }

    /// Appends live records and tombstones to `out` until it contains `bytes`, the end is reached,
    /// or 4,096 buckets were scanned. If a key is written during the scan, the cursor may return
    /// the old or the new record, or leave the new one to the log. Locks are left out: a file
    /// could bring back a released one.
    pub fn read(&mut self, shard: &Shard, now: Now, bytes: usize, out: &mut Vec<u8>) {
        let flushed = shard.owner.storage.log.flushed(&shard.shared);
        self.walk(shard, |view| {
            if matches!(state(view, flushed, now), RecordState::Alive | RecordState::Deleted)
                && !view.is_lock()
            {
                shard.export(view, shard.shared.clocks_for(view, now), out);
            }
            out.len() < bytes
        });
    }

    /// Appends small live records to `out`, and adds large ones to `large` without copying their
    /// values. Stops when both contain `bytes` in total, and leaves locks out; otherwise like
    /// [`SlotCursor::visit`].
    pub fn read_pinned(
        &mut self,
        shard: &Shard,
        now: Now,
        bytes: usize,
        out: &mut Vec<u8>,
        large: &mut Vec<LargeRecord>,
    ) {
        let flushed = shard.owner.storage.log.flushed(&shard.shared);
        let mut pinned_bytes = 0;
        self.walk(shard, |view| {
            if state(view, flushed, now) == RecordState::Alive && !view.is_lock() {
                let (shared, clocks) = (&shard.shared, shard.shared.clocks_for(view, now));
                let record = match view.is_packed() {
                    true => {
                        shard.export_packed(view, clocks, shared.medium_bytes_max as usize, out)
                    }
                    false => {
                        LargeRecord::pin(RecordRef::new(shared, view), view, clocks).or_else(|| {
                            view.copy_to(clocks, out);
                            None
                        })
                    }
                };
                large.extend(record.inspect(|_| pinned_bytes += view.plain_total()));
            }
            out.len() + pinned_bytes < bytes
        });
    }

    /// Passes live records to `visit` without copying them, until `visit` returns false, the end is
    /// reached, or 4,096 buckets were scanned. The current bucket is always completed. Over all
    /// calls, a key is visited at most once; a key that exists throughout the scan is visited
    /// exactly once, even if it is overwritten.
    pub fn visit(&mut self, shard: &Shard, now: Now, mut visit: impl FnMut(RecordRef<'_>) -> bool) {
        let flushed = shard.owner.storage.log.flushed(&shard.shared);
        let mut unpacked_bytes = 0;
        self.walk(shard, |view| match state(view, flushed, now) {
            RecordState::Alive => {
                shard.owner.storage.values.with_value(&shard.shared, view, |value| {
                    unpacked_bytes += view.packed_head().map_or(0, |head| head.plain_len);
                    value.is_none_or(|value| {
                        visit(RecordRef::with_value(&shard.shared, view, value))
                    }) && unpacked_bytes < UNPACKED_BYTES_PER_TURN
                })
            }
            RecordState::Deleted | RecordState::Expired | RecordState::Flushed => true,
        });
    }

    /// Adds the bytes of the records in the next 4,096 buckets to `sizes`, which has an entry for
    /// each of the sorted `slots`. Includes expired records that still take memory. Records of
    /// other slots are not read.
    pub fn measure(&mut self, shard: &Shard, slots: &[Slot], sizes: &mut [u64]) {
        let (find, from) = (|slot| slots.binary_search(&slot).ok(), self.next);
        self.walk_tiers(shard, (|slot| find(slot).is_some(), |_| false), |view| {
            if let Some(at) = find(view.hash().slot()) {
                sizes[at] += view.total() as u64;
            }
            true
        });
        if let (Some(flash), Some(from), true) = (&shard.owner.storage.flash, from, self.has_flash)
        {
            scan_range(&flash.tier, (from, self.next), |entry, _| {
                if let Some(at) = find(entry.slot()) {
                    sizes[at] += u64::from(entry.bytes());
                }
            });
        }
    }

    /// Visits one home bucket after another until `visit` returns false.
    pub(crate) fn walk(&mut self, shard: &Shard, visit: impl FnMut(RecordView<'_>) -> bool) {
        self.walk_slots(shard, |_| true, visit);
    }

    /// Like [`SlotCursor::walk_tiers`], but overlaps the cache misses of about 100 records, and
    /// ends only after such a batch.
    pub(crate) fn walk_batches(
        &mut self,
        shard: &Shard,
        (accepts, reads): (impl Fn(Slot) -> bool, impl Fn(&Segment) -> bool),
        reads_values: bool,
        mut visit: impl FnMut(VisitedRecord<'_>) -> bool,
    ) {
        if self.other.is_some() || shard.owner.storage.flash.is_some() {
            let hasher = self.hasher();
            let visit = |view: RecordView<'_>| {
                visit(VisitedRecord { view, hash: hasher.hash(view.key()), upcoming: &[] })
            };
            return self.walk_tiers(shard, (accepts, reads), visit);
        }
        let Some(from) = self.next else { return };
        let accepts = |slot| self.has_slot(slot) & accepts(slot);
        let (mut batch, mut upcoming) = (HomeBatch::new(shard), HomeBatch::new(shard));
        let (mut next, mut homes, mut wants_more) = (self.next, HOMES_PER_BATCH, true);
        batch.collect(from, homes, accepts);
        for _ in 0..HOMES_PER_READ as u64 / HOMES_PER_BATCH {
            if reads_values && homes > 1 && batch.bytes() > BATCH_BYTES_MAX {
                homes = homes.div_ceil(4);
                batch.collect(batch.from, homes, accepts);
                continue;
            }
            next = batch.end.filter(|end| end.0 <= self.range.last);
            if let Some(from) = next {
                upcoming.collect(from, homes, accepts);
            }
            batch.visit(&upcoming, reads_values, |record| {
                wants_more &= !self.range.has(record.hash) || visit(record);
            });
            if next.is_none() || !wants_more {
                break;
            }
            std::mem::swap(&mut batch, &mut upcoming);
        }
        self.next = next;
    }

    /// Like [`SlotCursor::walk`], but skips the slots for which `accepts` returns false.
    pub(crate) fn walk_slots(
        &mut self,
        shard: &Shard,
        accepts: impl Fn(Slot) -> bool,
        visit: impl FnMut(RecordView<'_>) -> bool,
    ) {
        self.walk_tiers(shard, (accepts, |_| true), visit);
    }

    /// Like [`SlotCursor::walk_slots`], but skips the records on flash for whose segments `reads`
    /// returns false.
    pub(crate) fn walk_tiers(
        &mut self,
        shard: &Shard,
        (accepts, reads): (impl Fn(Slot) -> bool, impl Fn(&Segment) -> bool),
        mut visit: impl FnMut(RecordView<'_>) -> bool,
    ) {
        let Some(start) = self.next else { return };
        let (storage, shared) = (&shard.owner.storage, &*shard.shared);
        let (range, other) = (self.range, self.other.as_ref());
        let accepts = |slot| self.has_slot(slot) && accepts(slot);
        let is_wanted = |view: RecordView<'_>| match other {
            None => range.last == u64::MAX || range.has(view.hash()),
            Some(hasher) => {
                let hash = hasher.hash(view.key());
                range.has(hash) && accepts(hash.slot())
            }
        };
        let mut on_flash = storage.flash.as_ref().filter(|_| self.has_flash).map(|flash| {
            FlashRecords::collect(&flash.tier, start, |entry, segment| {
                let is_inside = first_order(entry.rank()).0 <= range.last && accepts(entry.slot());
                (other.is_some() || is_inside) && reads(segment)
            })
        });
        let (mut next, mut wants_more) = (Some(start), true);
        for _ in 0..HOMES_PER_READ {
            let is_allowed = |from: &Order| on_flash.as_ref().is_none_or(|it| it.allows(*from));
            let Some(from) = next.filter(|from| wants_more && is_allowed(from)) else { break };
            let stop = on_flash.as_ref().and_then(FlashRecords::next_stop);
            let after_home = storage.records.index().visit_home(
                &storage.part(shared).index,
                from,
                |slot| other.is_some() || accepts(slot),
                |location| RecordView::at(&shared.arena, location).hash(),
                |location| {
                    let view = RecordView::at(&shared.arena, location);
                    if shared.has_plausible_length(view)
                        && stop.is_none_or(|stop| view.hash().order() < stop)
                        && is_wanted(view)
                    {
                        wants_more &= visit(view);
                    }
                },
            );
            next = after_home.into_iter().chain(stop).min();
            while let Some(view) = on_flash.as_mut().and_then(|it| it.take_before(next)) {
                wants_more &= !is_wanted(view) || visit(view);
            }
            next = next.filter(|next| other.is_some() || next.0 <= range.last);
        }
        self.next = next;
    }
}
