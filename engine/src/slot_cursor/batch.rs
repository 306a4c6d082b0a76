//! Reads the records of consecutive home buckets, with overlapping cache misses.
//!
//! The records of the next batch are prefetched while those of the present one are visited. A burst
//! of prefetches is slower: on Zen 3, many of its records still miss the cache.

use std::ops::Range;

use crate::hash::{KeyHash, Order, Slot};
use crate::memory::LINE_BYTES;
use crate::record::{Location, RecordView};
use crate::shard::Shard;

/// Records whose first lines are prefetched together, so that their TLB misses overlap.
const HEADS_AT_ONCE: usize = 4;
/// Values are prefetched this number of records ahead.
const VALUES_AHEAD: usize = 4;
/// The prefetched part of a value. Earlier bytes usually arrive with the header, and the processor
/// prefetches later ones by itself.
const PREFETCHED: Range<usize> = 128..2048;

/// A record that a walk visits.
#[derive(Clone, Copy)]
pub(crate) struct VisitedRecord<'a> {
    pub(crate) view: RecordView<'a>,
    /// The hash of its key under the cursor's seed.
    pub(crate) hash: KeyHash,
    /// A part of a later value, to be prefetched while this one is read.
    pub(crate) upcoming: &'a [u8],
}

/// The records of some home buckets.
pub(super) struct HomeBatch<'s> {
    shard: &'s Shard,
    /// The first position, and that of the next batch; `None` at the end of the index.
    pub(super) from: Order,
    pub(super) end: Option<Order>,
    /// Can include records of other homes. They are skipped after their keys are hashed.
    locations: Vec<Location>,
}

impl<'s> HomeBatch<'s> {
    pub(super) fn new(shard: &'s Shard) -> Self {
        Self { shard, from: Order(0), end: None, locations: Vec::new() }
    }

    /// Replaces the batch with the accepted slots of up to `homes` homes. Reads no record.
    pub(super) fn collect(&mut self, from: Order, homes: u64, accepts: impl Fn(Slot) -> bool) {
        let storage = &self.shard.owner.storage;
        let index = &storage.part(&self.shard.shared).index;
        self.from = from;
        self.end = storage.records.index().collect_homes(
            index,
            (from, homes),
            accepts,
            &mut self.locations,
        );
    }

    /// The length of all records.
    pub(super) fn bytes(&self) -> usize {
        self.locations.iter().map(|location| self.view(*location).plain_total()).sum()
    }

    /// Visits all records whose length is plausible, and prefetches those of the `next` batch.
    pub(super) fn visit(
        &self,
        next: &Self,
        reads_values: bool,
        mut visit: impl FnMut(VisitedRecord<'_>),
    ) {
        let head_lines = if reads_values { 3 } else { 2 };
        let prefetch_head = |location: &Location| {
            let lines = (0..head_lines).map(|line| location.offset() + line * LINE_BYTES);
            lines.for_each(|line| self.shard.shared.arena.prefetch(line));
        };
        let mut values = self.locations.iter().chain(&next.locations).skip(VALUES_AHEAD);
        let mut heads = next.locations.iter();
        for (at, location) in self.locations.iter().enumerate() {
            if at % HEADS_AT_ONCE == 0 {
                heads.by_ref().take(HEADS_AT_ONCE).for_each(prefetch_head);
            }
            let ahead = values.next().filter(|_| reads_values);
            let upcoming = ahead.and_then(|it| self.prefetched_part(*it)).unwrap_or_default();
            let view = self.view(*location);
            let hash = view.hash();
            if self.has(hash.order()) && self.shard.shared.has_plausible_length(view) {
                visit(VisitedRecord { view, hash, upcoming });
            }
        }
        heads.for_each(prefetch_head);
    }

    fn has(&self, position: Order) -> bool {
        self.from <= position && self.end.is_none_or(|end| position < end)
    }

    fn view(&self, location: Location) -> RecordView<'s> {
        RecordView::at(&self.shard.shared.arena, location)
    }

    fn prefetched_part(&self, location: Location) -> Option<&'s [u8]> {
        let view = self.view(location);
        let value = self.shard.shared.has_plausible_length(view).then(|| view.stored_value())?;
        value.get(PREFETCHED.start..value.len().min(PREFETCHED.end))
    }
}
