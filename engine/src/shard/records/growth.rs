//! Grows and shrinks a shard's index incrementally: a few buckets per insertion and per turn.

use super::Records;
use crate::index::growth::Growth;
use crate::index::scan::IndexEntry;
use crate::index::table_bytes;
use crate::limits::GROWTH_STRIDE;
use crate::record::{Location, RecordView};
use crate::shard::retired::RetiredBlock;
use crate::shared::Shared;

impl Records {
    /// Starts growing to the next larger table, if one is available.
    fn start_growth(&mut self, shared: &Shared) -> bool {
        let index = &self.part(shared).index;
        self.index.can_grow(index)
            && self.index.start_growth(index, shared.small_table_bytes()).is_ok()
    }

    /// Starts moving to a smaller table if the records need the memory of an index that has lost
    /// its keys, or if the limit falls: the index alone could exceed the new one.
    pub(crate) fn shrink_index(&mut self, shared: &Shared) {
        let index = &self.part(shared).index;
        let is_wasted = self.index.has_emptied(index) && shared.is_short();
        if (is_wasted || shared.pool.is_falling() && shared.options.evictions)
            && let Some(buckets) = self.index.shrink_target(index, shared.small_table_bytes())
        {
            // If no address space is left for a smaller table, the index stays as it is.
            let _ = self.index.start_growth_to(index, buckets);
        }
    }

    /// Moves `homes` home buckets to the new table, and starts growing the index if necessary.
    /// Keys without a place there are added to `lost`. Remove them, and call
    /// [`Records::end_growth_step`]. `None`: the index does not grow, or needs memory first.
    #[inline]
    pub(crate) fn grow_index(
        &mut self,
        shared: &Shared,
        homes: u64,
        lost: &mut Vec<IndexEntry>,
    ) -> Option<Growth> {
        let part = self.part(shared);
        shared.pool.add_table(self.index.take_uncharged());
        if self.index.wants_growth(&part.index) {
            self.start_growth(shared);
        } else if self.index.wants_compaction(&part.index) {
            // If no address space is left for another table, the spill tree stays as it is.
            let _ = self.index.start_growth_to(&part.index, self.index.buckets(&part.index));
        }
        if !self.index.is_growing(&part.index) || !self.grant_growth(shared) {
            return None;
        }
        let arena = &shared.arena;
        let note_lost = |entry: IndexEntry| {
            if lost.iter().all(|other| other.location != entry.location) {
                lost.push(entry);
            }
        };
        let prefetch = |location: Location| {
            // From the lengths in the header to the end of a key of 36 bytes.
            arena.prefetch(location.offset() + 16);
            arena.prefetch(location.offset() + 63);
        };
        let read = |location| RecordView::at(arena, location).hash();
        let must_keep_all = !shared.options.evictions;
        Some(self.index.grow(&part.index, homes, must_keep_all, prefetch, read, note_lost))
    }

    /// Frees the part of the older table whose keys have moved. Returns whether any could move.
    pub(crate) fn end_growth_step(&mut self, shared: &Shared, growth: Growth) -> bool {
        let part = self.part(shared);
        let released = self.index.release_moved(&part.index);
        if released > 0 {
            shared.pool.release_table(released);
        }
        if let Growth::Complete { table, bytes } = growth {
            shared.pool.retire(bytes);
            self.retired.push(shared, RetiredBlock::OlderTable { table, bytes });
        }
        growth != Growth::Blocked
    }

    /// Allocates the next part of a growing table if the present part is used up.
    fn grant_growth(&mut self, shared: &Shared) -> bool {
        let index = &self.part(shared).index;
        let Some(bytes) = self.index.bytes_to_grant(index) else { return true };
        let bytes_max = match shared.options.evictions {
            true => shared.limit_for_writes(),
            // Received records may be in the overdraft, and have left this much room.
            false => shared.pool.hard_limit_for_large(),
        };
        let is_granted = shared.pool.charge(bytes, bytes_max);
        if is_granted {
            self.index.grant(index);
        }
        is_granted
    }

    /// Starts to grow to this many buckets. Returns whether the index is growing.
    pub(crate) fn grow_to(&mut self, shared: &Shared, buckets: u64) -> bool {
        let index = &self.part(shared).index;
        self.index.is_growing(index)
            || self.index.buckets(index) < buckets
                && self.index.can_grow(index)
                && self.index.start_growth_to(index, buckets).is_ok()
    }

    /// Switches to a table of this many buckets, if the present one is small enough to be moved at
    /// once and there is memory.
    pub(crate) fn reserve_index(&mut self, shared: &Shared, buckets: u64) {
        let index = &self.part(shared).index;
        let (present, bytes) = (self.index.buckets(index), table_bytes(buckets));
        let is_worth_it =
            present < buckets && present <= GROWTH_STRIDE && self.index.can_grow(index);
        if !is_worth_it || !shared.pool.charge(bytes, shared.pool.used() + shared.pool.left() / 2) {
            return;
        }
        if self.index.start_growth_to(index, buckets).is_ok() {
            self.index.grant(index);
            index.populate();
        } else {
            shared.pool.release_table(bytes);
        }
    }
}
