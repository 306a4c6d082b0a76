//! Carries out what the `Reclaimer` decides: removes records, copies them, or passes them to flash.

use crate::extent::ExtentId;
use crate::hash::KeyHash;
use crate::home::Home;
use crate::index::Place;
use crate::reader::{RecordState, state};
use crate::record::{Location, RecordView};
use crate::shard::evictor::Tally;
use crate::shard::flash::Demotion;
use crate::shard::reclaim::{CorruptSlab, JobBatch, RecordFate};
use crate::shard::{Owner, RemovalReason};
use crate::shared::Shared;
use crate::slab::{SlabId, SlabState};
use crate::time::Now;

/// Bytes that take as long to write to flash as a small record takes to evict. Work is counted in
/// small records: with a value of 1 MB, a record counts as 245.
const BYTES_PER_RECORD: u64 = 4096;

impl Owner {
    /// Removes expired records and cleans sparse slabs although memory is not short. Returns true
    /// if there is more to do now.
    pub(super) fn tidy(&mut self, shared: &Shared, now: Now, records: usize) -> bool {
        let mut swept = 0;
        while swept < records
            && let count @ 1.. = self.sweep_extents(shared, now)
        {
            swept += count;
        }
        self.reclaimer.tidy(shared, &mut self.records, self.log.flushed(shared), now);
        if let Some(id) = self.reclaimer.walked_slab() {
            self.continue_job(shared, id, now, records);
        }
        self.reclaimer.walked_slab().is_some() || swept >= records
    }

    /// Continues the current job for up to `records`, starts one, or reclaims an extent. Returns
    /// the work in small records, or `None` if nothing can be reclaimed.
    pub(super) fn reclaim(&mut self, shared: &Shared, now: Now, records: usize) -> Option<usize> {
        if self.reclaimer.walked_slab().is_none() {
            if let count @ 1.. = self.sweep_extents(shared, now) {
                return Some(count);
            }
            let mut passed = 0;
            while let Home::Extent(id) =
                self.reclaimer.choose(shared, &mut self.records, &self.log, &self.census, now)?
            {
                if !self.reclaimer.evictor.pass_over(shared, &mut self.records, id) {
                    return Some(self.reclaim_extent(shared, id, now).saturating_add(passed));
                }
                passed += 1;
                if passed >= records {
                    return Some(passed);
                }
            }
        }
        let cleaned = self.reclaimer.cleaned_slab();
        self.continue_job(shared, self.reclaimer.walked_slab()?, now, records);
        // If cleaning found no memory, it has left a slab with live records: nothing can be freed.
        let has_failed = |id| {
            let slab = self.records.slabs.get(id);
            self.reclaimer.walked_slab().is_none()
                && slab.state == SlabState::Sealed
                && slab.records > 0
        };
        (!cleaned.is_some_and(has_failed)).then_some(records)
    }

    /// Evicts or keeps the record of an extent, unless it has to wait for flash. Returns the work.
    fn reclaim_extent(&mut self, shared: &Shared, id: ExtentId, now: Now) -> usize {
        let (location, bytes) =
            (self.records.extents.get(id).location(), self.records.extents.get(id).bytes());
        if self.flash.is_some()
            && self.plausible_record(shared, location).is_some()
            && self.awaits_flash(shared, location, now)
        {
            return usize::MAX;
        }
        self.reclaimer.steps += 1;
        self.evict_extent(shared, id, now);
        1 + if self.flash.is_some() { (bytes / BYTES_PER_RECORD) as usize } else { 0 }
    }

    /// The record of a live extent and its index entry. If they do not match, marks it as
    /// corrupted.
    pub(super) fn find_extent<'s>(
        &mut self,
        shared: &'s Shared,
        id: ExtentId,
    ) -> Option<(RecordView<'s>, Place)> {
        let (location, bytes) =
            (self.records.extents.get(id).location(), self.records.extents.get(id).bytes());
        let view = RecordView::at(&shared.arena, location);
        let is_whole = |(total, _): &_| *total == bytes && view.draft().shape() == view.shape();
        let place = view
            .measure(bytes)
            .filter(is_whole)
            .and_then(|(_, hash)| self.records.place_of(shared, hash, location));
        if place.is_none() {
            self.mark_corrupt(shared, Home::Extent(id), location.offset());
        }
        Some((view, place?))
    }

    /// Removes some expired or flushed extents. Returns the number that it has checked.
    #[inline]
    fn sweep_extents(&mut self, shared: &Shared, now: Now) -> usize {
        let flushed = self.log.flushed(shared);
        let count = self.reclaimer.find_expired_extents(shared, &mut self.records, flushed, now);
        while let Some(id) = self.reclaimer.next_expired_extent() {
            if let Some((view, place)) = self.find_extent(shared, id)
                && !self.remove_if_expired(shared, view.hash(), place, now)
            {
                self.records.extents.set_expiry(id, view.expiry());
            }
        }
        count
    }

    /// Removes a record if it is expired or flushed.
    #[inline(always)]
    pub(super) fn remove_if_expired(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        place: Place,
        now: Now,
    ) -> bool {
        let view = RecordView::at(&shared.arena, place.location);
        let state = state(view, self.log.flushed(shared), now);
        let is_expired = matches!(state, RecordState::Expired | RecordState::Flushed);
        if is_expired {
            self.count_reclaimed(shared, view);
            self.remember_removal(shared, hash, view, now);
            self.remove_or_tombstone(shared, place, now);
        }
        is_expired
    }

    /// Walks over up to `records` records of the job's slab. After the last record, the same step
    /// ends the job.
    fn continue_job(&mut self, shared: &Shared, id: SlabId, now: Now, records: usize) {
        self.reclaimer.steps += 1;
        let mut left = records;
        while !self.reclaimer.is_at_end(&self.records.slabs) {
            if left == 0 || self.reclaimer.walked_slab().is_none() {
                return;
            }
            let mut batch = JobBatch::default();
            match self.reclaimer.next_batch(shared, &self.records, &mut batch) {
                Ok(bytes) => left = left.saturating_sub((bytes / BYTES_PER_RECORD) as usize),
                Err(CorruptSlab(at)) => return self.mark_corrupt(shared, Home::Slab(id), at),
            }
            for &(location, hash) in batch.iter().flatten() {
                if !self.reclaim_record(shared, location, hash, now) {
                    return self.reclaimer.repeat_from(shared, location);
                }
                left = left.saturating_sub(1);
            }
        }
        match self.reclaimer.end_job(shared, &mut self.records) {
            Ok(()) => self.retire_if_dead(shared, id),
            Err(CorruptSlab(at)) => self.mark_corrupt(shared, Home::Slab(id), at),
        }
    }

    /// Removes, moves or keeps one record of the job's slab. Returns false if that has to wait.
    #[inline(always)]
    fn reclaim_record(
        &mut self,
        shared: &Shared,
        location: Location,
        hash: KeyHash,
        now: Now,
    ) -> bool {
        let Some(id) = self.reclaimer.walked_slab() else { return false };
        if self.flash.is_some()
            && self.reclaimer.is_evicting()
            && self.awaits_flash(shared, location, now)
        {
            return false;
        }
        let view = RecordView::at(&shared.arena, location);
        let Some(place) = self.records.place_of(shared, hash, location) else { return true };
        if self.remove_if_expired(shared, hash, place, now) {
            return true;
        }
        match self.reclaimer.decide(shared, &self.records, &self.writers, view) {
            RecordFate::Purge => self.evict_record(shared, hash, place, now),
            RecordFate::Move(queue) => return self.relocate(shared, (id, place), queue, now),
            RecordFate::Evict if self.evict_or_demote(shared, hash, place, now) => {}
            RecordFate::Evict | RecordFate::Keep => self.reclaimer.note_kept(view),
        }
        true
    }

    /// Evicts the record of an extent, unless it is a lock or flash wants it to stay.
    pub(super) fn evict_extent(&mut self, shared: &Shared, id: ExtentId, now: Now) {
        let Some((view, place)) = self.find_extent(shared, id) else { return };
        let (hash, queue) = (view.hash(), self.records.extents.get(id).queue);
        if self.remove_if_expired(shared, hash, place, now) {
            return;
        }
        let bytes = view.total() as u64;
        let stays = view.is_held_lock() || !self.evict_or_demote(shared, hash, place, now);
        self.reclaimer.evictor.end_extent(
            shared,
            &mut self.records,
            id,
            queue,
            Tally { bytes, kept: if stays { bytes } else { 0 } },
        );
    }

    /// Removes a record from the memory. Returns false if flash wants it to stay.
    #[inline(always)]
    pub(super) fn evict_or_demote(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        place: Place,
        now: Now,
    ) -> bool {
        let bytes = RecordView::at(&shared.arena, place.location).total() as u64;
        match self.flash.is_some().then(|| self.demote(shared, hash, (place, true), now)) {
            Some(Demotion::Done) => {}
            Some(Demotion::Kept) => return false,
            Some(Demotion::Refused) | None => {
                self.records.index().remember_ghost(&self.part(shared).index, hash);
                self.evict_record(shared, hash, place, now);
            }
        }
        self.census.room.evicted += bytes;
        true
    }

    #[inline(always)]
    pub(super) fn evict_record(&mut self, shared: &Shared, hash: KeyHash, place: Place, now: Now) {
        self.note_eviction(shared, hash, place.location, RemovalReason::of_eviction(shared), now);
        self.remove_or_tombstone(shared, place, now);
    }
}
