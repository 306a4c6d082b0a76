//! Reclaims records by expiry, cleaning and eviction. Each job walks one slab, in steps of a
//! limited number of records. An extent needs no job, because it has only one.
//!
//! They are chosen in this order: expired extents; a slab whose records have all expired; one that
//! is mostly dead, whose live records are copied; one with some expired records; the oldest one
//! with tombstones, if these exceed their share; the choice of `evictor`.

use crate::expiry::ExpirySpan;
use crate::extent::ExtentId;
use crate::hash::KeyHash;
use crate::home::Home;
use crate::index::Place;
use crate::limits::TOMBSTONE_PERCENT;
use crate::reader::{RecordState, state};
use crate::record::{Location, RecordKind, RecordView};
use crate::shard::compaction::Compactor;
use crate::shard::evictor::{Evictor, Tally};
use crate::shard::search::SlabSearch;
use crate::shard::{GroupRole, Owner};
use crate::shared::{ShardShared, Shared};
use crate::slab::{Queue, SlabId, SlabState, Slabs};
use crate::time::{Expiry, Now};
use crate::version::Version;

/// Minimum percentage of a slab that cleaning it must free.
const CLEAN_PERCENT_MIN: u64 = 12;
/// The minimum percentage on a replica, which must pack its records no worse than its primary.
const CLEAN_PERCENT_MIN_OF_REPLICA: u64 = 6;
/// The minimum percentage without evictions, when nearly every gain is worth the copy.
const CLEAN_PERCENT_MIN_NO_EVICTIONS: u64 = 2;
/// Bytes that take as long to write to flash as a small record takes to evict. Work is counted in
/// small records: with a value of 1 MB, a record counts as 245.
const BYTES_PER_RECORD: u64 = 4096;
/// Records whose index buckets are prefetched together.
const BATCH: usize = 16;

/// The records of a slab cannot be walked because a length is corrupted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CorruptSlab;

/// The purpose of a walk over a slab.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// Remove expired and flushed records.
    Sweep,
    /// Like a sweep, and also remove the tombstones that no peer needs.
    Purge,
    /// Copy the live records to another slab.
    Clean,
    /// Evict the records that are not worth keeping.
    Evict,
    /// Copy the records that an eviction has kept.
    Promote,
}

/// A walk over one slab.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) id: SlabId,
    purpose: Purpose,
    /// Offset of the next record.
    offset: u64,
    /// Expiry times of the remaining records, for a sweep.
    remaining_expiry: ExpirySpan,
    tally: Tally,
}

/// Chooses the jobs that free memory without an eviction, and keeps the progress of all jobs.
#[derive(Default)]
pub(super) struct Reclaimer {
    /// The slab that is currently swept, cleaned or evicted.
    pub job: Option<Job>,
    pub search: SlabSearch,
    pub evictor: Evictor,
    pub compactor: Compactor,
    /// The rounds that writes have run in `make_room` in this turn.
    pub rounds: u64,
    /// Extents that may have expired. Kept to save an allocation.
    expired: Vec<ExtentId>,
    /// Number of steps. While it is unchanged, reclamation has not changed the index.
    pub steps: u64,
}

impl Reclaimer {
    fn find_expired(&mut self, slabs: &mut Slabs, flushed: Version, now: Now) -> Option<Job> {
        Some(Job::new(self.search.next_expired(slabs, flushed, now)?, Purpose::Sweep))
    }

    fn find_sparse(slabs: &Slabs, live_bytes: u64) -> Option<Job> {
        Some(Job::new(SlabSearch::next_sparse(slabs, live_bytes)?, Purpose::Clean))
    }

    /// Chooses a slab that has memory to free without an eviction.
    fn find_dead(
        &mut self,
        (shared, part): (&Shared, &ShardShared),
        slabs: &mut Slabs,
        role: GroupRole,
        now: Now,
    ) -> Option<Job> {
        let percent_min = match role {
            _ if !shared.options.evictions => CLEAN_PERCENT_MIN_NO_EVICTIONS,
            GroupRole::Replica => CLEAN_PERCENT_MIN_OF_REPLICA,
            GroupRole::Alone | GroupRole::Primary => CLEAN_PERCENT_MIN,
        };
        if let Some((id, percent)) = slabs.sparsest()
            && percent >= percent_min
        {
            self.search.resume_probes();
            return Some(Job::new(id, Purpose::Clean));
        }
        if let Some(id) = self.search.most_overdue(slabs, now) {
            return Some(Job::new(id, Purpose::Sweep));
        }
        if part.counters.tombstones.value() == 0 {
            return None;
        }
        let percent = if shared.is_overdrawn() { 0 } else { TOMBSTONE_PERCENT };
        let id = slabs.take_oldest_tombstones(shared.share_bytes() * percent / 100)?;
        Some(Job::new(id, Purpose::Purge))
    }
}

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
        if self.reclaimer.job.is_none() {
            let flushed = self.log.flushed(shared);
            let expired = self.reclaimer.find_expired(&mut self.records.slabs, flushed, now);
            self.reclaimer.job = expired.or_else(|| {
                Reclaimer::find_sparse(&self.records.slabs, self.records.live_in_slabs(shared))
            });
        }
        if self.reclaimer.job.is_some() {
            self.step(shared, now, records);
        }
        self.reclaimer.job.is_some() || swept >= records
    }

    /// Continues the current job for up to `records`, starts one, or reclaims an extent. Returns
    /// the work in small records, or `None` if nothing can be reclaimed.
    pub(super) fn reclaim(&mut self, shared: &Shared, now: Now, records: usize) -> Option<usize> {
        if self.reclaimer.job.is_none() {
            if let count @ 1.. = self.sweep_extents(shared, now) {
                return Some(count);
            }
            let (part, flushed) = (self.part(shared), self.log.flushed(shared));
            let Self { reclaimer, records: all, .. } = self;
            let slabs = &mut all.slabs;
            let expired = reclaimer.find_expired(slabs, flushed, now);
            let job = expired.or_else(|| {
                reclaimer.find_dead((shared, part), slabs, self.log.followers.role, now)
            });
            self.reclaimer.job = match job {
                Some(job) => Some(job),
                None if !shared.options.evictions => return None,
                None => match reclaimer.evictor.choose(shared, all)? {
                    Home::Slab(id) => {
                        // It is freed or queued again, so its rank need not follow each eviction.
                        all.slabs.get_mut(id).live_min = 0;
                        Some(Job::new(id, Purpose::Evict))
                    }
                    Home::Extent(id) => return Some(self.reclaim_extent(shared, id, now)),
                },
            };
        }
        let cleaned = self
            .reclaimer
            .job
            .as_ref()
            .filter(|job| matches!(job.purpose, Purpose::Clean | Purpose::Promote))
            .map(|job| job.id);
        self.step(shared, now, records);
        // If cleaning found no memory, it has left a slab with live records: nothing can be freed.
        let has_failed = |id| {
            let slab = self.records.slabs.get(id);
            self.reclaimer.job.is_none() && slab.state == SlabState::Sealed && slab.records > 0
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
        self.evict_extent(shared, id, now, false);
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
        if self.records.extents.is_new_flush(self.log.flushed(shared)) {
            self.records.heaps.forget_writes(shared, now.seconds);
        }
        self.records.extents.find_expired(
            self.log.flushed(shared),
            now,
            &mut self.reclaimer.expired,
        );
        let count = self.reclaimer.expired.len();
        while let Some(id) = self.reclaimer.expired.pop() {
            self.reclaimer.steps += 1;
            if let Some((view, place)) = self.find_extent(shared, id)
                && !self.remove_if_expired(shared, view.hash(), place, now)
            {
                self.records.extents.set_expiry(id, view.expiry());
            }
        }
        count
    }

    /// Removes a record if it is expired or flushed.
    #[inline]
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
    fn step(&mut self, shared: &Shared, now: Now, records: usize) {
        self.reclaimer.steps += 1;
        let mut left = records;
        while let Some(job) = &self.reclaimer.job {
            let (id, from) = (job.id, job.offset);
            let slab = self.records.slabs.get(id);
            if from >= slab.filled || slab.records == 0 {
                return self.end_job(shared);
            }
            if left == 0 {
                return;
            }
            let start = slab.start(shared.slab_bytes);
            let mut batch = [None; BATCH];
            let Ok(to) = self.load_batch(shared, start, from, slab.filled, &mut batch) else {
                return self.mark_corrupt(shared, Home::Slab(id), start + from);
            };
            for &(location, hash) in batch.iter().flatten() {
                if self.reclaimer.job.is_none()
                    || self.flash.is_some() && self.waits_for_flash(shared, location, now)
                    || !self.decide(shared, (location, hash), now)
                {
                    return self
                        .reclaimer
                        .job
                        .iter_mut()
                        .for_each(|job| job.offset = location.offset() - start);
                }
                left = left.saturating_sub(1);
            }
            left = left.saturating_sub(((to - from) / BYTES_PER_RECORD) as usize);
            if let Some(job) = &mut self.reclaimer.job {
                job.offset = to;
            }
        }
    }

    /// Whether the job may have to demote a record for which flash has no room yet.
    fn waits_for_flash(&mut self, shared: &Shared, location: Location, now: Now) -> bool {
        self.reclaimer.job.as_ref().is_some_and(|job| job.purpose == Purpose::Evict)
            && self.awaits_flash(shared, location, now)
    }

    /// Collects the next records of a slab and prefetches their index buckets. Skips dead ones.
    /// Returns the offset of the next batch.
    ///
    /// Errors: the bytes there are not a valid record.
    fn load_batch(
        &self,
        shared: &Shared,
        start: u64,
        from: u64,
        filled: u64,
        batch: &mut [Option<(Location, KeyHash)>; BATCH],
    ) -> Result<u64, CorruptSlab> {
        let (mut at, mut count) = (from, 0);
        while at < filled && count < BATCH {
            let location = Location::from_offset(start + at);
            let view = RecordView::at(&shared.arena, location);
            shared.arena.prefetch_ahead(start + at);
            if view.is_dead() {
                at += view.plausible_shape(filled - at).ok_or(CorruptSlab)?.total() as u64;
                continue;
            }
            let (total, hash) = view.measure(filled - at).ok_or(CorruptSlab)?;
            self.part(shared).index.prefetch(hash);
            at += total;
            batch[count] = Some((location, hash));
            count += 1;
        }
        Ok(at)
    }

    /// Accounts for a record's new expiry in its slab or extent, and in a sweep of that slab.
    pub(crate) fn widen_expiry(&mut self, home: Home, expiry: Expiry) {
        let id = match home {
            Home::Slab(id) => id,
            Home::Extent(id) => return self.records.extents.set_expiry(id, expiry),
        };
        let span = &mut self.records.slabs.get_mut(id).expiry;
        let earliest = span.earliest();
        span.include(expiry);
        if span.earliest() != earliest {
            self.records.slabs.rerank(id);
        }
        if let Some(job) = self.reclaimer.job.as_mut().filter(|job| job.id == id) {
            job.remaining_expiry.include(expiry);
        }
    }

    /// Removes, moves or keeps one record of the job's slab. Returns false if that has to wait.
    fn decide(&mut self, shared: &Shared, (location, hash): (Location, KeyHash), now: Now) -> bool {
        let view = RecordView::at(&shared.arena, location);
        let Some(place) = self.records.place_of(shared, hash, location) else { return true };
        if self.remove_if_expired(shared, hash, place, now) {
            return true;
        }
        let is_purgeable = |owner: &Self| {
            view.kind() != RecordKind::Value
                && !(owner.writers.are_peers() && owner.writers.may_restore(view))
        };
        let job = self.reclaimer.job.as_ref().expect("records are only checked during a job");
        let queue = self.records.slabs.get(job.id).queue;
        match job.purpose {
            Purpose::Purge if is_purgeable(self) => self.evict_record(shared, hash, place, now),
            Purpose::Sweep | Purpose::Purge => {
                self.reclaimer
                    .job
                    .iter_mut()
                    .for_each(|it| it.remaining_expiry.include(view.expiry()));
            }
            Purpose::Clean => {
                return self.relocate(shared, (job.id, place), queue.when_cleaned(), now);
            }
            Purpose::Promote => {
                let next = self.reclaimer.evictor.appraise(shared, view, queue.base()).queue();
                return self.relocate(shared, (job.id, place), next, now);
            }
            Purpose::Evict => {
                let (bytes, queue) = (view.total() as u64, queue.base());
                if self.keeps(shared, (view, bytes), queue)
                    || !self.evict_or_demote(shared, (hash, place), queue, now)
                {
                    let next = self.reclaimer.evictor.appraise(shared, view, queue).queue();
                    self.reclaimer.job.iter_mut().for_each(|job| job.tally.keep(bytes, next));
                }
            }
        }
        true
    }

    fn end_job(&mut self, shared: &Shared) {
        let Some(job) = self.reclaimer.job.take() else { return };
        let slab = self.records.slabs.get_mut(job.id);
        let expects_records = job.tally.kept > 0 || !job.remaining_expiry.is_empty();
        if slab.records > 0 && !expects_records {
            // The index refers to a record that the walk did not find, or whose key has changed.
            let start = slab.start(shared.slab_bytes);
            return self.mark_corrupt(shared, Home::Slab(job.id), start);
        }
        let (filled, queue, is_empty) = (slab.filled, slab.queue.base(), slab.records == 0);
        match job.purpose {
            Purpose::Sweep | Purpose::Purge => {
                slab.expiry = job.remaining_expiry;
                self.records.slabs.rerank(job.id);
            }
            Purpose::Evict => {
                let tally = Tally { bytes: filled, ..job.tally };
                let next = if 2 * tally.spared > filled { Queue::Spared } else { Queue::Main };
                match self.reclaimer.evictor.count_slab(shared, queue, tally) {
                    _ if is_empty => {}
                    true => self.reclaimer.job = Some(Job::new(job.id, Purpose::Promote)),
                    false => self.records.slabs.requeue(job.id, next),
                }
            }
            Purpose::Promote => {}
            Purpose::Clean => self.part(shared).counters.slabs_cleaned.add(1),
        }
        self.retire_if_dead(shared, job.id);
    }
}

impl Job {
    fn new(id: SlabId, purpose: Purpose) -> Self {
        Self {
            id,
            purpose,
            offset: 0,
            remaining_expiry: ExpirySpan::EMPTY,
            tally: Tally::default(),
        }
    }
}
