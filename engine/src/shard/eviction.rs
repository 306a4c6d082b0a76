//! Evicts the records that `evictor` has chosen, or keeps them. An extent that stays changes its
//! queue without a copy.

use crate::extent::ExtentId;
use crate::hash::KeyHash;
use crate::index::Place;
use crate::record::RecordView;
use crate::shard::evictor::Tally;
use crate::shard::flash::Demotion;
use crate::shard::{Owner, RemovalReason};
use crate::shared::Shared;
use crate::slab::Queue;
use crate::time::Now;

impl Owner {
    /// Evicts the record of an extent, or moves it to the end of a queue. With `force`, its credit
    /// does not count.
    pub(super) fn evict_extent(&mut self, shared: &Shared, id: ExtentId, now: Now, force: bool) {
        let Some((view, place)) = self.find_extent(shared, id) else { return };
        let (hash, queue) = (view.hash(), self.records.extents.get(id).queue);
        if self.remove_if_expired(shared, hash, place, now) {
            return;
        }
        let bytes = view.total() as u64;
        let stays =
            if force { view.is_held_lock() } else { self.keeps(shared, (view, bytes), queue) };
        let mut tally = Tally { bytes, ..Tally::default() };
        if stays || !self.evict_or_demote(shared, (hash, place), queue, now) {
            let next = self.reclaimer.evictor.appraise(shared, view, queue).queue();
            self.records.extents.requeue(id, next, self.records.slabs.next_sequence());
            tally.keep(bytes, next);
        }
        self.records.extents.prefetch_oldest(&shared.arena, queue);
        self.reclaimer.evictor.count_extent(shared, queue, tally);
    }

    /// Whether a record of `bytes` at the end of a queue stays.
    #[inline(always)]
    pub(super) fn keeps(
        &mut self,
        shared: &Shared,
        (view, bytes): (RecordView<'_>, u64),
        queue: Queue,
    ) -> bool {
        view.is_held_lock()
            || self.is_tombstone_needed(shared, view) && !self.reclaimer.evictor.is_desperate()
            || self.reclaimer.evictor.keeps(shared, (view, bytes), queue)
    }

    /// Removes a record of `queue` from the memory. Returns false if flash wants it to stay.
    #[inline]
    pub(super) fn evict_or_demote(
        &mut self,
        shared: &Shared,
        (hash, place): (KeyHash, Place),
        queue: Queue,
        now: Now,
    ) -> bool {
        match self.flash.is_some().then(|| self.demote(shared, hash, (place, true), now)) {
            Some(Demotion::Done) => {}
            Some(Demotion::Kept) => return false,
            Some(Demotion::Refused) | None => {
                self.reclaimer.evictor.balance.count_eviction(queue.side());
                self.records.index().remember_ghost(&self.part(shared).index, hash, queue.side());
                self.evict_record(shared, hash, place, now);
            }
        }
        true
    }

    pub(super) fn evict_record(&mut self, shared: &Shared, hash: KeyHash, place: Place, now: Now) {
        self.note_eviction(shared, hash, place.location, RemovalReason::of_eviction(shared), now);
        self.remove_or_tombstone(shared, place, now);
    }
}
