//! Reclaims memory by expiry, cleaning and eviction. Each job walks one slab, in steps of a limited
//! number of records.
//!
//! Slabs are chosen in this order: one whose records have all expired; one that is mostly dead,
//! whose live records are copied; one with some expired records; the oldest one with tombstones, if
//! these exceed their share; the oldest slab of the small queue if that exceeds its share
//! (`balance`), otherwise the oldest of the main queue, as in S3-FIFO. `price` decides which
//! records stay. Runs, which contain one large record, move to another queue without being copied.

use std::sync::atomic::Ordering;

use crate::expiry::ExpirySpan;
use crate::hash::KeyHash;
use crate::index::Place;
use crate::limits::TOMBSTONE_PERCENT;
use crate::reader::{RecordState, state};
use crate::record::{CREDIT_OF_A_STORE, CREDIT_OF_AN_ACCESS, Location, RecordView, with_credit};
use crate::shard::append::ReclaimRounds;
use crate::shard::balance::QueueBalance;
use crate::shard::flash::Demotion;
use crate::shard::price::Prices;
use crate::shard::search::{SlabSearch, take_oldest_tombstones};
use crate::shard::{Owner, RemovalReason};
use crate::shared::Shared;
use crate::slab::{Queue, SlabId, SlabState};
use crate::time::{Expiry, Now};

/// Minimum percentage of a slab that cleaning it must free.
const CLEAN_PERCENT_MIN: u64 = 12;
/// The minimum percentage without evictions, when nearly every gain is worth the copy.
const CLEAN_PERCENT_MIN_NO_EVICTIONS: u64 = 2;
/// Bytes of a large record whose copy or release takes as long as the eviction of a small one. Work
/// is counted in small records: with a value of 1 MB, a record counts as 245.
const BYTES_PER_RECORD: u64 = 4096;
/// Records that each write reclaims while memory is short.
const RECORDS_PER_WRITE: usize = 16;
/// Records that one turn reclaims in the background.
const RECORDS_PER_TURN: usize = 256;
/// Records that one turn reclaims while the node exceeds its memory limit.
const RECORDS_PER_TURN_OVER_LIMIT: usize = 2048;
/// Records whose index buckets are prefetched together.
pub(super) const BATCH: usize = 16;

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
    /// Keep the live records whose credit covers their price.
    Evict,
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
    /// Bytes of records that an eviction kept.
    kept: u64,
    /// The part of `kept` that was read repeatedly.
    in_use: u64,
}

/// The state of expiry, cleaning and eviction.
#[derive(Default)]
pub(super) struct Reclaimer {
    /// The slab that is currently swept, cleaned or evicted.
    pub job: Option<Job>,
    pub search: SlabSearch,
    /// The prices that records pay from their credit to stay.
    pub prices: Prices,
    /// How memory is divided between the two eviction queues.
    pub balance: QueueBalance,
    pub rounds: ReclaimRounds,
    /// Number of calls to `step`. While it is unchanged, reclamation has not changed the index.
    pub steps: u64,
}

impl Owner {
    /// Reclaims some records for a write while memory is short. Only shards above their share of
    /// the memory do so: otherwise the shard with the most misses and writes would evict the most,
    /// and stay small.
    #[inline(always)]
    pub(super) fn reclaim_for_write(&mut self, shared: &Shared, now: Now) {
        if shared.is_short() && self.bytes_held() > shared.share_bytes() {
            self.reclaim(shared, now, RECORDS_PER_WRITE, false);
        }
    }

    pub(super) fn bytes_held(&self) -> u64 {
        self.slabs.committed() + self.index_bytes()
    }

    /// Reclaims memory in the background. Returns true if there is more work to do now.
    pub(super) fn reclaim_in_background(&mut self, shared: &Shared, now: Now) -> bool {
        if self.evict_in_background(shared, now) {
            return true;
        }
        if self.reclaimer.job.is_none() {
            self.reclaimer.job =
                self.find_expired(shared, now).or_else(|| self.find_sparse(shared));
        }
        if self.reclaimer.job.is_some() {
            self.step(shared, now, RECORDS_PER_TURN, false);
        }
        self.reclaimer.job.is_some()
    }

    /// Evicts if this shard has to. Shards above their share come first.
    fn evict_in_background(&mut self, shared: &Shared, now: Now) -> bool {
        let must_evict = shared.is_short()
            && (self.bytes_held() > shared.final_share_bytes() || shared.must_all_evict());
        let records =
            if shared.pool.left() == 0 { RECORDS_PER_TURN_OVER_LIMIT } else { RECORDS_PER_TURN };
        let evicts =
            must_evict && (self.reclaim(shared, now, records, false) || self.release_all(shared));
        self.part(shared).is_drained.store(must_evict && !evicts, Ordering::Relaxed);
        evicts
    }

    /// Continues the current job, or finds one. Returns false if nothing can be reclaimed. With
    /// `force` even frequently read records are evicted, but no locks.
    pub(super) fn reclaim(
        &mut self,
        shared: &Shared,
        now: Now,
        records: usize,
        force: bool,
    ) -> bool {
        if self.reclaimer.job.is_none() {
            self.reclaimer.job =
                self.find_expired(shared, now).or_else(|| self.choose(shared, now));
        }
        if self.reclaimer.job.is_none() {
            return false;
        }
        let cleaned = self
            .reclaimer
            .job
            .as_ref()
            .filter(|job| job.purpose == Purpose::Clean)
            .map(|job| job.id);
        self.step(shared, now, records, force);
        // If cleaning found no memory, it has left a slab with live records: nothing can be freed.
        let has_failed = |id| {
            let slab = self.slabs.get(id);
            self.reclaimer.job.is_none() && slab.state == SlabState::Sealed && slab.records > 0
        };
        !cleaned.is_some_and(has_failed)
    }

    fn find_expired(&mut self, shared: &Shared, now: Now) -> Option<Job> {
        let flushed = self.flushed(shared);
        let id = self.reclaimer.search.next_expired(&mut self.slabs, flushed, now)?;
        Some(Job::new(id, Purpose::Sweep))
    }

    fn find_sparse(&mut self, shared: &Shared) -> Option<Job> {
        let live_bytes = self.part(shared).counters.bytes.value();
        let id = self.reclaimer.search.next_sparse(&self.slabs, live_bytes)?;
        Some(Job::new(id, Purpose::Clean))
    }

    /// Chooses a slab to clean, to sweep or to evict from.
    fn choose(&mut self, shared: &Shared, now: Now) -> Option<Job> {
        let evictions = shared.options.evictions;
        let percent_min =
            if evictions { CLEAN_PERCENT_MIN } else { CLEAN_PERCENT_MIN_NO_EVICTIONS };
        if let Some((id, percent)) = self.slabs.sparsest(shared.run_bytes_min)
            && percent >= percent_min
        {
            self.reclaimer.search.resume_probes();
            return Some(Job::new(id, Purpose::Clean));
        }
        if let Some(id) = self.reclaimer.search.most_overdue(&self.slabs, now) {
            return Some(Job::new(id, Purpose::Sweep));
        }
        let tombstones_max = shared.share_bytes() * TOMBSTONE_PERCENT / 100;
        if self.part(shared).counters.tombstones.value() > 0
            && let Some(id) = take_oldest_tombstones(&mut self.slabs, tombstones_max)
        {
            return Some(Job::new(id, Purpose::Purge));
        }
        if !evictions {
            return None;
        }
        let misses = &self.part(shared).ghost_misses;
        let first =
            self.reclaimer.balance.choose(misses, self.index.keys(), self.slabs.small_share());
        let other = if first == Queue::Small { Queue::Main } else { Queue::Small };
        let id = self
            .oldest(shared, first)
            .or_else(|| self.oldest(shared, other))
            .or_else(|| self.seal_fullest())?;
        Some(Job::new(id, Purpose::Evict))
    }

    /// The oldest slab of a queue that can be evicted. Large values that are being sent move to the
    /// end of the queue.
    fn oldest(&mut self, shared: &Shared, queue: Queue) -> Option<SlabId> {
        for _ in 0..=self.slabs.used() {
            let id = self.slabs.oldest(queue)?;
            if !shared.is_pinned(self.slabs.get(id).number) {
                return Some(id);
            }
            self.slabs.requeue(id, queue);
        }
        None
    }

    /// Seals the fullest slab, for the case that all slabs are open.
    fn seal_fullest(&mut self) -> Option<SlabId> {
        let open =
            self.slabs.iter().filter(|(_, slab)| slab.state == SlabState::Open && slab.filled > 0);
        let (id, slab) = open.max_by_key(|(_, slab)| slab.filled)?;
        let (queue, class) = (slab.queue, slab.class);
        self.slabs.seal(queue, class);
        Some(id)
    }

    /// Walks over up to `records` records of the job's slab, or fewer large ones. After the last
    /// record, the same step ends the job, so that evicting a large value frees its memory.
    fn step(&mut self, shared: &Shared, now: Now, records: usize, force: bool) {
        self.reclaimer.steps += 1;
        let mut left = records;
        while let Some(job) = &self.reclaimer.job {
            let (id, from) = (job.id, job.offset);
            let slab = self.slabs.get(id);
            if from >= slab.filled || slab.records == 0 {
                return self.end_job(shared);
            }
            if left == 0 {
                return;
            }
            let start = slab.start(shared.slab_bytes);
            let mut batch = [None; BATCH];
            let Ok(to) = self.load_batch(shared, start, from, slab.filled, false, &mut batch)
            else {
                return self.mark_corrupt(shared, id, start + from);
            };
            for location in batch.into_iter().flatten() {
                if self.reclaimer.job.is_none()
                    || self.flash.is_some() && self.pauses_at(shared, location, start, now)
                {
                    return;
                }
                self.decide(shared, location, now, force);
                left = left.saturating_sub(1);
            }
            left = left.saturating_sub(((to - from) / BYTES_PER_RECORD) as usize);
            if let Some(job) = &mut self.reclaimer.job {
                job.offset = to;
            }
        }
    }

    /// Pauses the job at a record that it may have to demote, if flash has no room for it yet.
    /// `start` is the offset of its slab.
    fn pauses_at(&mut self, shared: &Shared, location: Location, start: u64, now: Now) -> bool {
        let may_evict = |job: &Job| match job.purpose {
            Purpose::Evict => true,
            Purpose::Clean => shared.is_short(),
            Purpose::Sweep | Purpose::Purge => false,
        };
        let pauses = self.reclaimer.job.as_ref().is_some_and(may_evict)
            && self.awaits_flash(shared, location, now);
        if let Some(job) = self.reclaimer.job.as_mut().filter(|_| pauses) {
            job.offset = location.offset() - start;
        }
        pauses
    }

    /// Collects the next records of a slab and prefetches their index buckets. Skips dead ones
    /// unless `with_dead`. Returns the offset of the next batch.
    ///
    /// Errors: the bytes there are not a valid record.
    pub(super) fn load_batch(
        &self,
        shared: &Shared,
        start: u64,
        from: u64,
        filled: u64,
        with_dead: bool,
        batch: &mut [Option<Location>; BATCH],
    ) -> Result<u64, CorruptSlab> {
        let (mut at, mut count) = (from, 0);
        while at < filled && count < BATCH {
            let location = Location::from_offset(start + at);
            let view = RecordView::at(&shared.arena, location);
            shared.arena.prefetch_ahead(start + at);
            if !with_dead && view.is_dead() {
                at += view.plausible_shape(filled - at).ok_or(CorruptSlab)?.total() as u64;
                continue;
            }
            let (total, hash) = view.measure(filled - at).ok_or(CorruptSlab)?;
            self.part(shared).index.prefetch(hash);
            at += total;
            batch[count] = Some(location);
            count += 1;
        }
        Ok(at)
    }

    /// Accounts for a record's new expiry in its slab, and in a sweep of that slab.
    pub(crate) fn widen_expiry(&mut self, id: SlabId, expiry: Expiry) {
        self.slabs.get_mut(id).expiry.include(expiry);
        if let Some(job) = self.reclaimer.job.as_mut().filter(|job| job.id == id) {
            job.remaining_expiry.include(expiry);
        }
    }

    /// Removes, moves or keeps one record of the job's slab.
    fn decide(&mut self, shared: &Shared, location: Location, now: Now, force: bool) {
        let view = RecordView::at(&shared.arena, location);
        let (index, hash) = (&self.part(shared).index, view.hash());
        let Some(place) = self.index.find(index, hash, |other| other == location) else {
            return;
        };
        let state = state(view, self.flushed(shared), now);
        let is_purgeable = state == RecordState::Deleted && !self.may_be_restored(view);
        let job = self.reclaimer.job.as_mut().expect("records are only checked during a job");
        match (state, job.purpose) {
            (RecordState::Expired | RecordState::Flushed, _) => {
                self.count_reclaimed(shared, view);
                self.remember_removal(shared, hash, view, now);
                self.remove_or_tombstone(shared, place, now);
            }
            (_, Purpose::Purge) if is_purgeable => self.evict_record(shared, hash, place, now),
            (_, Purpose::Sweep | Purpose::Purge) => job.remaining_expiry.include(view.expiry()),
            (_, Purpose::Clean) => {
                let queue = self.slabs.get(job.id).queue.when_cleaned();
                self.relocate(shared, place, queue, view.access(), now);
            }
            (_, Purpose::Evict) => self.evict_or_keep(shared, hash, place, now, force),
        }
    }

    /// Evicts a record at the end of a queue, or moves it to the main queue if its credit covers
    /// its price.
    fn evict_or_keep(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        place: Place,
        now: Now,
        force: bool,
    ) {
        let view = RecordView::at(&shared.arena, place.location);
        let queue = self.slabs.get(self.slab_of(shared, place.location)).queue.base();
        let price = self.reclaimer.prices.price(view.total() as u64);
        let factor =
            if queue == Queue::Small { self.reclaimer.balance.promotion_factor() } else { 1.0 };
        let kept_access = match force {
            _ if view.is_held_lock() => Some(view.access()),
            true => None,
            false if self.is_tombstone_needed(shared, view) => Some(view.access()),
            false => self
                .reclaimer
                .prices
                .pay_if_covered(view.credit(), price, factor)
                .map(|left| with_credit(view.access(), left)),
        };
        if let Some(access) = kept_access {
            let job = self.reclaimer.job.as_mut().expect("records are only checked during a job");
            job.kept += view.total() as u64;
            if view.credit() > CREDIT_OF_A_STORE + CREDIT_OF_AN_ACCESS {
                job.in_use += view.total() as u64;
            }
            return self.relocate(shared, place, Queue::Main, access, now);
        }
        match self.flash.is_some().then(|| self.demote(shared, hash, (place, true), now)) {
            Some(Demotion::Done) => return,
            Some(Demotion::Kept) => {
                // A run whose job has kept nothing counts as corrupted.
                self.reclaimer.job.iter_mut().for_each(|job| job.kept += 1);
                return self.relocate(shared, place, Queue::Main, view.access(), now);
            }
            Some(Demotion::Refused) | None => {}
        }
        self.reclaimer.balance.count_eviction(queue);
        self.index.remember_ghost(&self.part(shared).index, hash, queue);
        self.evict_record(shared, hash, place, now);
    }

    pub(super) fn evict_record(&mut self, shared: &Shared, hash: KeyHash, place: Place, now: Now) {
        self.note_eviction(shared, hash, place.location, RemovalReason::of_eviction(shared), now);
        self.remove_or_tombstone(shared, place, now);
    }

    fn end_job(&mut self, shared: &Shared) {
        let Some(job) = self.reclaimer.job.take() else { return };
        let slab = self.slabs.get_mut(job.id);
        let may_stay = match job.purpose {
            Purpose::Sweep | Purpose::Purge => !job.remaining_expiry.is_empty(),
            Purpose::Clean | Purpose::Evict => slab.is_run() && job.kept > 0,
        };
        if slab.records > 0 && !may_stay {
            // The index refers to a record that the walk did not find, or whose key has changed.
            let start = slab.start(shared.slab_bytes);
            return self.mark_corrupt(shared, job.id, start);
        }
        if matches!(job.purpose, Purpose::Sweep | Purpose::Purge) {
            slab.expiry = job.remaining_expiry;
        }
        // A run has only one record, so it is too small a sample to adjust the prices.
        let (is_dead, filled, queue) = (slab.records == 0, slab.filled, slab.queue);
        if job.purpose == Purpose::Evict && !slab.is_run() {
            self.reclaimer.prices.end_walk(job.kept, filled);
            if queue == Queue::Main {
                self.reclaimer.balance.end_main_walk(job.in_use, filled, self.slabs.small_share());
            }
        }
        if is_dead && job.purpose == Purpose::Clean {
            self.part(shared).counters.slabs_cleaned.add(1);
        }
        self.retire_if_dead(shared, job.id);
    }
}

impl Job {
    fn new(id: SlabId, purpose: Purpose) -> Self {
        Self { id, purpose, offset: 0, remaining_expiry: ExpirySpan::EMPTY, kept: 0, in_use: 0 }
    }
}
