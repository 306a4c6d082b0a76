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
        let mut draft = Draft { token: view.token() & !TOKEN_LATE, ..view.draft() };
        let confirmed = &self.log.confirmations;
        if !confirmed.is_empty()
            && confirmed.include(self.records.log_order().get(Home::Slab(id)), view)
        {
            draft.token |= TOKEN_SENT;
        }
        if !self.append_again(shared, place, &draft, (queue, shared.pool.hard_limit()), now) {
            if !shared.options.evictions || !shared.is_short() || view.is_held_lock() {
                self.reclaimer.job = None;
                return false;
            }
            if shared.pool.has_retired() && !shared.pool.is_restricted() {
                return false;
            }
            if !self.append_again(shared, place, &draft, (queue, BEYOND_LIMIT), now) {
                return self.evict_or_demote(shared, (view.hash(), place), queue.base(), now);
            }
        }
        self.part(shared).counters.records_moved.add(1);
        if queue == Queue::Moved {
            let class = self.class(shared, draft.expiry, now);
            self.records.slabs.include_age(class, self.records.slabs.get(id).age);
        }
        true
    }

    /// Replaces a record with a copy with the same checksum: a new one would hide corruption.
    /// Returns false if there is no memory.
    pub(super) fn append_again(
        &mut self,
        shared: &Shared,
        place: Place,
        draft: &Draft<'_>,
        (queue, bytes_max): (Queue, u64),
        now: Now,
    ) -> bool {
        let view = RecordView::at(&shared.arena, place.location);
        let draft = Draft { crc: Some(view.crc()), ..*draft };
        // With a lock in each slab, no slab could be freed once the overdraft is used up.
        let bytes_max = if view.is_held_lock() { BEYOND_LIMIT } else { bytes_max };
        let Some(location) = self.append(shared, &draft, queue, now, bytes_max) else {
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
        let dead = self.records.relocate(shared, place, NewRecord::of(&draft, location));
        self.bury(shared, dead);
        true
    }
}
