//! Evicts the records that `evictor` has chosen, or keeps them. Those of a slab are copied to the
//! main queue; an extent changes its queue without a copy.

use crate::extent::ExtentId;
use crate::hash::KeyHash;
use crate::index::Place;
use crate::record::{CREDIT_OF_A_STORE, CREDIT_OF_AN_ACCESS, RecordView};
use crate::shard::evictor::{Queues, Tally};
use crate::shard::flash::Demotion;
use crate::shard::{Owner, RemovalReason};
use crate::shared::Shared;
use crate::slab::Queue;
use crate::time::Now;

impl Owner {
    /// Evicts the record of an extent, or moves it to the main queue. With `force`, its credit
    /// does not count.
    pub(super) fn evict_extent(&mut self, shared: &Shared, id: ExtentId, now: Now, force: bool) {
        let Some((view, place)) = self.find_extent(shared, id) else { return };
        let (hash, queue) = (view.hash(), self.records.extents.get(id).queue);
        if self.remove_if_expired(shared, hash, place, now) {
            return;
        }
        let tally = self.evict_or_keep(shared, (hash, place), queue, now, force);
        self.records.extents.prefetch_oldest(&shared.arena, queue);
        let queues = Queues { slabs: &mut self.records.slabs, extents: &mut self.records.extents };
        self.reclaimer.evictor.count_extent(queues, queue, tally);
    }

    /// Evicts a record at the end of the small or the main queue, or moves it to the main queue if
    /// its credit covers its price.
    #[inline]
    pub(super) fn evict_or_keep(
        &mut self,
        shared: &Shared,
        (hash, place): (KeyHash, Place),
        queue: Queue,
        now: Now,
        force: bool,
    ) -> Tally {
        let view = RecordView::at(&shared.arena, place.location);
        let bytes = view.total() as u64;
        let price = self.reclaimer.evictor.prices.price(bytes);
        let kept_access = match force {
            _ if view.is_held_lock() => Some(view.access()),
            true => None,
            false if self.is_tombstone_needed(shared, view) => Some(view.access()),
            false => self.reclaimer.evictor.charge(view, price, queue),
        };
        if let Some(access) = kept_access {
            let is_in_use = view.credit() > CREDIT_OF_A_STORE + CREDIT_OF_AN_ACCESS;
            self.relocate(shared, place, Queue::Main, access, now);
            return Tally { bytes, kept: bytes, in_use: if is_in_use { bytes } else { 0 } };
        }
        match self.flash.is_some().then(|| self.demote(shared, hash, (place, true), now)) {
            Some(Demotion::Done) => {}
            Some(Demotion::Kept) => self.relocate(shared, place, Queue::Main, view.access(), now),
            Some(Demotion::Refused) | None => {
                self.reclaimer.evictor.balance.count_eviction(queue);
                self.records.index().remember_ghost(&self.part(shared).index, hash, queue);
                self.evict_record(shared, hash, place, now);
            }
        }
        Tally { bytes, ..Tally::default() }
    }

    pub(super) fn evict_record(&mut self, shared: &Shared, hash: KeyHash, place: Place, now: Now) {
        self.note_eviction(shared, hash, place.location, RemovalReason::of_eviction(shared), now);
        self.remove_or_tombstone(shared, place, now);
    }
}
