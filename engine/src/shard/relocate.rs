//! Moves a live record within a shard's memory, so that its slab can be freed.

use crate::home::Home;
use crate::index::Place;
use crate::limits::BEYOND_LIMIT;
use crate::record::{Draft, RecordView, TOKEN_SENT};
use crate::shard::Owner;
use crate::shard::flash::Demotion;
use crate::shard::records::NewRecord;
use crate::shared::Shared;
use crate::slab::Queue;
use crate::time::Now;

impl Owner {
    /// Keeps a live record at the end of a queue. One in a slab is copied. Without memory for that,
    /// a full cache evicts the record. A cache that is not full abandons the job, because its free
    /// memory becomes usable when all readers have ended their turns.
    pub(super) fn relocate(
        &mut self,
        shared: &Shared,
        place: Place,
        queue: Queue,
        access: u32,
        now: Now,
    ) {
        let view = RecordView::at(&shared.arena, place.location);
        let id = match self.records.home_of(shared, place.location) {
            Home::Slab(id) => id,
            Home::Extent(id) => {
                view.set_access(access);
                return self.records.extents.requeue(id, queue, self.records.slabs.next_sequence());
            }
        };
        let mut draft = Draft { access, ..view.draft() };
        let confirmed = &self.log.confirmations;
        if !confirmed.is_empty()
            && confirmed.include(self.records.log_order().get(Home::Slab(id)), view)
        {
            draft.token |= TOKEN_SENT;
        }
        match self.append_again(shared, place, &draft, queue, now) {
            true => {
                self.part(shared).counters.records_moved.add(1);
                if queue == Queue::Moved {
                    let class = self.class(shared, draft.expiry, now);
                    self.records.slabs.include_age(class, self.records.slabs.get(id).age);
                }
            }
            false if shared.options.evictions && shared.is_short() && !view.is_held_lock() => {
                let hash = view.hash();
                match self.flash.is_some().then(|| self.demote(shared, hash, (place, false), now)) {
                    Some(Demotion::Done) => {}
                    Some(Demotion::Kept) => self.reclaimer.job = None,
                    Some(Demotion::Refused) | None => self.evict_record(shared, hash, place, now),
                }
            }
            false => self.reclaimer.job = None,
        }
    }

    /// Replaces a record with a copy with the same checksum: a new one would hide corruption.
    /// Returns false if there is no memory.
    pub(super) fn append_again(
        &mut self,
        shared: &Shared,
        place: Place,
        draft: &Draft<'_>,
        queue: Queue,
        now: Now,
    ) -> bool {
        let view = RecordView::at(&shared.arena, place.location);
        let draft = Draft { crc: Some(view.crc()), ..*draft };
        // With a lock in each slab, no slab could be freed once the overdraft is used up.
        let bytes_max = if view.is_held_lock() { BEYOND_LIMIT } else { shared.pool.hard_limit() };
        let Some(location) = self.append(shared, &draft, queue, now, bytes_max) else {
            return false;
        };
        let dead = self.records.relocate(shared, place, NewRecord::of(&draft, location));
        self.bury(shared, dead);
        if self.flash.is_some() {
            self.hold_for_copies(shared, location);
        }
        true
    }
}
