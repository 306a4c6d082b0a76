//! Decides about expiry, cleaning and eviction; `eviction` carries the decisions out. Each job
//! walks one slab, in steps of a limited number of records. An extent needs no job.
//!
//! They are chosen in this order: expired extents; a slab whose records have all expired; one that
//! is mostly dead, whose live records are copied; one with some expired records; the oldest one
//! with tombstones, if these exceed their share; the choice of `evictor`.

use crate::expiry::ExpirySpan;
use crate::extent::ExtentId;
use crate::hash::KeyHash;
use crate::home::Home;
use crate::limits::TOMBSTONE_PERCENT;
use crate::record::{Location, RecordKind, RecordView};
use crate::shard::GroupRole;
use crate::shard::census::Census;
use crate::shard::compaction::Compactor;
use crate::shard::evictor::{Evictor, Tally};
use crate::shard::records::Records;
use crate::shard::search::SlabSearch;
use crate::shard::shard_log::ShardLog;
use crate::shard::writers::Writers;
use crate::shared::{ShardShared, Shared};
use crate::slab::{Queue, SlabId, Slabs};
use crate::time::{Expiry, Now};
use crate::version::Version;

/// Minimum percentage of a slab that cleaning it must free.
const CLEAN_PERCENT_MIN: u64 = 12;
/// The minimum percentage on a replica, which must pack its records no worse than its primary.
const CLEAN_PERCENT_MIN_OF_REPLICA: u64 = 6;
/// The minimum percentage without evictions, when nearly every gain is worth the copy.
const CLEAN_PERCENT_MIN_NO_EVICTIONS: u64 = 2;
/// Records whose index buckets are prefetched together.
const BATCH: usize = 16;

/// The records of a slab cannot be walked, because the one at this offset is corrupted.
#[derive(Clone, Copy, Debug)]
pub(super) struct CorruptSlab(pub u64);

/// The next live records of a slab.
pub(super) type JobBatch = [Option<(Location, KeyHash)>; BATCH];

/// What happens to a live record that a job has reached.
pub(super) enum RecordFate {
    Keep,
    /// It is a tombstone that is no longer needed.
    Purge,
    Evict,
    /// It is copied to the end of this queue.
    Move(Queue),
}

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
struct Job {
    id: SlabId,
    purpose: Purpose,
    /// Offset of the next record.
    offset: u64,
    /// Expiry times of the remaining records, for a sweep.
    remaining_expiry: ExpirySpan,
    /// Bytes of the records that an eviction has kept.
    kept: u64,
}

/// Chooses the jobs that free memory, walks their slabs, and decides about each record. It changes
/// the queues, but neither the index nor the log.
#[derive(Default)]
pub(super) struct Reclaimer {
    /// The slab that is currently swept, cleaned or evicted.
    job: Option<Job>,
    search: SlabSearch,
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
    /// The slab of the present job.
    #[inline]
    pub fn walked_slab(&self) -> Option<SlabId> {
        self.job.as_ref().map(|job| job.id)
    }

    /// That slab, if the job copies its records.
    pub fn cleaned_slab(&self) -> Option<SlabId> {
        let job = self.job.as_ref()?;
        matches!(job.purpose, Purpose::Clean | Purpose::Promote).then_some(job.id)
    }

    pub fn is_evicting(&self) -> bool {
        self.job.as_ref().is_some_and(|job| job.purpose == Purpose::Evict)
    }

    /// Ends the job if it walks this slab.
    pub fn abandon(&mut self, home: Home) {
        self.job.take_if(|job| Home::Slab(job.id) == home);
    }

    /// The latest flushed version whose records have all been found.
    #[inline]
    pub fn swept(&self, records: &Records) -> Version {
        self.search.swept().min(records.extents.swept())
    }

    /// Without a job, starts one that is worthwhile although memory is not short.
    #[inline]
    pub fn tidy(&mut self, shared: &Shared, records: &mut Records, flushed: Version, now: Now) {
        if self.job.is_none() {
            self.job = self.find_expired(&mut records.slabs, flushed, now).or_else(|| {
                let id = SlabSearch::next_sparse(&records.slabs, records.live_in_slabs(shared))?;
                Some(Job::new(id, Purpose::Clean))
            });
        }
    }

    /// Chooses what frees memory next. For a slab, it starts a job.
    #[inline]
    pub fn choose(
        &mut self,
        shared: &Shared,
        records: &mut Records,
        log: &ShardLog,
        census: &Census,
        now: Now,
    ) -> Option<Home> {
        let (part, slabs) = (records.part(shared), &mut records.slabs);
        let expired = self.find_expired(slabs, log.flushed(shared), now);
        self.job =
            expired.or_else(|| self.find_dead((shared, part), slabs, log.followers.role, now));
        if self.job.is_some() || !shared.options.evictions {
            return self.walked_slab().map(Home::Slab);
        }
        let home = self.evictor.choose(shared, records, census)?;
        if let Home::Slab(id) = home {
            // It is freed or queued again, so its rank need not follow each eviction.
            records.slabs.get_mut(id).live_min = 0;
            self.job = Some(Job::new(id, Purpose::Evict));
        }
        Some(home)
    }

    fn find_expired(&mut self, slabs: &mut Slabs, flushed: Version, now: Now) -> Option<Job> {
        Some(Job::new(self.search.next_expired(slabs, flushed, now)?, Purpose::Sweep))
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

    /// Continues the search for extents that may be expired or flushed. Returns how many
    /// [`Reclaimer::next_expired_extent`] has.
    #[inline]
    pub fn find_expired_extents(
        &mut self,
        shared: &Shared,
        records: &mut Records,
        flushed: Version,
        now: Now,
    ) -> usize {
        if records.extents.is_new_flush(flushed) {
            records.heaps.forget_writes(shared, now.seconds);
        }
        records.extents.find_expired(flushed, now, &mut self.expired);
        self.expired.len()
    }

    #[inline]
    pub fn next_expired_extent(&mut self) -> Option<ExtentId> {
        self.expired.pop().inspect(|_| self.steps += 1)
    }

    /// Whether the job has passed all live records of its slab.
    #[inline]
    pub fn is_at_end(&self, slabs: &Slabs) -> bool {
        self.job.as_ref().is_some_and(|job| {
            let slab = slabs.get(job.id);
            job.offset >= slab.filled || slab.records == 0
        })
    }

    /// Collects the job's next live records, and prefetches their index buckets. Returns the bytes
    /// that it has passed.
    #[inline]
    pub fn next_batch(
        &mut self,
        shared: &Shared,
        records: &Records,
        batch: &mut JobBatch,
    ) -> Result<u64, CorruptSlab> {
        let job = self.job.as_mut().expect("records are only walked during a job");
        let (slab, index) = (records.slabs.get(job.id), &records.part(shared).index);
        let (start, filled) = (slab.start(shared.slab_bytes), slab.filled);
        let (mut at, mut count, corrupt) = (job.offset, 0, CorruptSlab(start + job.offset));
        while at < filled && count < BATCH {
            let location = Location::from_offset(start + at);
            let view = RecordView::at(&shared.arena, location);
            shared.arena.prefetch_ahead(start + at);
            if view.is_dead() {
                at += view.plausible_shape(filled - at).ok_or(corrupt)?.total() as u64;
                continue;
            }
            let (total, hash) = view.measure(filled - at).ok_or(corrupt)?;
            index.prefetch(hash);
            at += total;
            batch[count] = Some((location, hash));
            count += 1;
        }
        Ok(at - std::mem::replace(&mut job.offset, at))
    }

    /// Lets the next batch begin with this record of the last one.
    pub fn repeat_from(&mut self, shared: &Shared, location: Location) {
        if let Some(job) = &mut self.job {
            job.offset = location.offset() % shared.slab_bytes;
        }
    }

    /// Accounts for a record's new expiry in its slab or extent, and in a sweep of that slab.
    pub fn widen_expiry(&mut self, records: &mut Records, home: Home, expiry: Expiry) {
        let id = match home {
            Home::Slab(id) => id,
            Home::Extent(id) => return records.extents.set_expiry(id, expiry),
        };
        let span = &mut records.slabs.get_mut(id).expiry;
        let earliest = span.earliest();
        span.include(expiry);
        if span.earliest() != earliest {
            records.slabs.rerank(id);
        }
        if let Some(job) = self.job.as_mut().filter(|job| job.id == id) {
            job.remaining_expiry.include(expiry);
        }
    }

    /// Decides about a record of the job's slab. If it stays there, call [`Reclaimer::note_kept`].
    #[inline(always)]
    pub fn decide(
        &self,
        shared: &Shared,
        records: &Records,
        writers: &Writers,
        view: RecordView<'_>,
    ) -> RecordFate {
        let job = self.job.as_ref().expect("records are only checked during a job");
        let is_purgeable = || {
            view.kind() != RecordKind::Value && !(writers.are_peers() && writers.may_restore(view))
        };
        match job.purpose {
            Purpose::Purge if is_purgeable() => RecordFate::Purge,
            Purpose::Sweep | Purpose::Purge => RecordFate::Keep,
            Purpose::Clean => RecordFate::Move(records.slabs.get(job.id).queue.when_cleaned()),
            Purpose::Promote => RecordFate::Move(Queue::Main),
            Purpose::Evict if self.keeps(shared, records, writers, view) => RecordFate::Keep,
            Purpose::Evict => RecordFate::Evict,
        }
    }

    /// Whether a record at the end of a queue stays. A tombstone may still have to reject an older
    /// record from another node that accepts writes.
    #[inline(always)]
    fn keeps(
        &self,
        shared: &Shared,
        records: &Records,
        writers: &Writers,
        view: RecordView<'_>,
    ) -> bool {
        let is_needed = view.kind() == RecordKind::Tombstone
            && writers.may_restore(view)
            && records.has_room_for_tombstones(shared, view.total())
            && !self.evictor.is_desperate();
        view.is_held_lock() || is_needed || !self.evictor.evicts(shared, view)
    }

    #[inline]
    pub fn note_kept(&mut self, view: RecordView<'_>) {
        match &mut self.job {
            Some(job) if job.purpose == Purpose::Evict => job.kept += view.total() as u64,
            Some(job) => job.remaining_expiry.include(view.expiry()),
            None => {}
        }
    }

    /// Ends the job. The records that an eviction has kept may need another one.
    pub fn end_job(&mut self, shared: &Shared, records: &mut Records) -> Result<(), CorruptSlab> {
        let Some(job) = self.job.take() else { return Ok(()) };
        let slab = records.slabs.get_mut(job.id);
        let expects_records = job.kept > 0 || !job.remaining_expiry.is_empty();
        if slab.records > 0 && !expects_records {
            // The index refers to a record that the walk did not find, or whose key has changed.
            return Err(CorruptSlab(slab.start(shared.slab_bytes)));
        }
        let (filled, queue, is_empty) = (slab.filled, slab.queue.base(), slab.records == 0);
        match job.purpose {
            Purpose::Sweep | Purpose::Purge => {
                slab.expiry = job.remaining_expiry;
                records.slabs.rerank(job.id);
            }
            Purpose::Evict => {
                let tally = Tally { bytes: filled, kept: job.kept };
                match self.evictor.count_slab(shared, queue, tally) {
                    _ if is_empty => {}
                    true => self.job = Some(Job::new(job.id, Purpose::Promote)),
                    false => records.slabs.requeue(job.id, Queue::Main),
                }
            }
            Purpose::Promote => {}
            Purpose::Clean => records.part(shared).counters.slabs_cleaned.add(1),
        }
        Ok(())
    }
}

impl Job {
    fn new(id: SlabId, purpose: Purpose) -> Self {
        Self { id, purpose, offset: 0, remaining_expiry: ExpirySpan::EMPTY, kept: 0 }
    }
}
