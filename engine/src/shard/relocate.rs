//! Moves a live record within a shard's memory, so that its slab can be freed.

use crate::home::Home;
use crate::index::Place;
use crate::limits::BEYOND_LIMIT;
use crate::record::{Draft, RecordView, TOKEN_LATE, TOKEN_SENT};
use crate::shard::Owner;
use crate::shard::records::NewRecord;
use crate::shared::Shared;
use crate::slab::{Queue, SlabId};
use crate::time::Now;

impl Owner {
    /// Copies a record of the slab `id` to the end of a queue. Returns false if the job cannot
    /// continue now. A full cache waits until readers have released memory, and evicts the record
    /// only if the system has none. Any other cache abandons the job.
    pub(super) fn relocate(
        &mut self,
        shared: &Shared,
        (id, place): (SlabId, Place),
        queue: Queue,
        now: Now,
    ) -> bool {
        let view = RecordView::at(&shared.arena, place.location);
        let draft = Draft { token: self.token_of_copy(Home::Slab(id), view), ..view.exact_draft() };
        let first_class = self
            .packer
            .as_ref()
            .map_or(0, |packer| packer.first_class(self.records.slabs.get(id), view));
        if !self.append_again(
            shared,
            place,
            &draft,
            (queue, first_class, shared.pool.hard_limit()),
            now,
        ) {
            if !shared.options.evictions || !shared.is_short() || view.is_held_lock() {
                self.reclaimer.abandon(Home::Slab(id));
                return false;
            }
            if shared.pool.has_retired() && !shared.pool.is_restricted() {
                return false;
            }
            if !self.append_again(shared, place, &draft, (queue, first_class, BEYOND_LIMIT), now) {
                return self.evict_or_demote(shared, view.hash(), place, now);
            }
        }
        self.part(shared).counters.records_moved.add(1);
        if queue == Queue::Moved {
            let class = first_class + self.class(shared, draft.expiry, now);
            self.records.slabs.include_age(class, self.records.slabs.get(id).age);
        }
        true
    }

    /// The token with which a record of `home` moves to the end of the log.
    #[inline(always)]
    pub(super) fn token_of_copy(&self, home: Home, view: RecordView<'_>) -> u8 {
        let confirmed = &self.log.confirmations;
        let is_sent =
            !confirmed.is_empty() && confirmed.include(self.records.log_order().get(home), view);
        view.token() & !TOKEN_LATE | if is_sent { TOKEN_SENT } else { 0 }
    }

    /// Replaces a record with a copy, which must have its checksum unless that was just verified.
    /// Returns false if there is no memory.
    pub(super) fn append_again(
        &mut self,
        shared: &Shared,
        place: Place,
        draft: &Draft<'_>,
        (queue, first_class, bytes_max): (Queue, usize, u64),
        now: Now,
    ) -> bool {
        let view = RecordView::at(&shared.arena, place.location);
        // With a lock in each slab, no slab could be freed once the overdraft is used up.
        let bytes_max = if view.is_held_lock() { BEYOND_LIMIT } else { bytes_max };
        let Some(location) = self.append_among(shared, draft, (queue, first_class), now, bytes_max)
        else {
            return false;
        };
        if view.token() & !draft.token & TOKEN_LATE != 0 {
            // Followers that were past the original are past the copy.
            let late_at = self.late_at(self.records.home_of(shared, place.location));
            RecordView::at(&shared.arena, location).add_token(TOKEN_LATE);
            let of_copy = match self.records.home_of(shared, location) {
                Home::Slab(id) => &mut self.records.slabs.get_mut(id).late_at,
                Home::Extent(id) => &mut self.records.extents.get_mut(id).late_at,
            };
            *of_copy = late_at.max(*of_copy);
        }
        let dead = self.records.relocate(shared, place, NewRecord::of(draft, location));
        self.bury(shared, dead);
        true
    }
}
