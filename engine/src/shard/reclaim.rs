//! Frees memory by expiry, cleaning and eviction. A slab is walked in steps, and an extent is freed
//! at once.
//!
//! They are chosen in this order: expired extents; a slab whose records have all expired; one that
//! is mostly dead, whose live records are copied; one with some expired records; the oldest one
//! with tombstones, if these exceed their share; the choice of `evictor`.

use crate::extent::ExtentId;
use crate::hash::KeyHash;
use crate::home::Home;
use crate::index::Place;
use crate::limits::{BEYOND_LIMIT, TOMBSTONE_PERCENT};
use crate::record::{Draft, Location, RecordKind, RecordView};
use crate::shard::GroupRole;
use crate::shard::evictor::{Evictor, Tally};
use crate::shard::records::Records;
use crate::shard::search::SlabSearch;
use crate::shard::storage::{Storage, slab_class};
use crate::shard::walk::{CorruptSlab, Purpose, SlabWalk, WalkBatch};
use crate::shard::writers::Writers;
use crate::shared::{ShardShared, Shared};
use crate::slab::{Queue, SlabId, SlabState, Slabs};
use crate::time::Now;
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

/// What happens to a live record that a walk has reached.
enum RecordFate {
    Keep,
    /// It is a tombstone that is no longer needed.
    Purge,
    Evict,
    /// It is copied to the end of this queue.
    Move(Queue),
}

/// Chooses the slabs and extents that free memory, and removes, moves or keeps their records.
#[derive(Default)]
pub(super) struct Reclaimer {
    search: SlabSearch,
    pub evictor: Evictor,
    /// Extents that may have expired. Kept to save an allocation.
    expired: Vec<ExtentId>,
    /// Number of steps. While it is unchanged, reclamation has not changed the index.
    pub steps: u64,
}

impl Reclaimer {
    /// The latest flushed version whose records have all been found.
    #[inline]
    pub fn swept(&self, records: &Records) -> Version {
        self.search.swept().min(records.extents.swept())
    }

    /// Chooses what frees memory next. For a slab, it starts a walk.
    #[inline]
    fn choose(
        &mut self,
        shared: &Shared,
        Storage { records, log, census, walk, .. }: &mut Storage,
        now: Now,
    ) -> Option<Home> {
        let (part, slabs) = (records.part(shared), &mut records.slabs);
        let expired = self.find_expired(slabs, log.flushed(shared), now);
        *walk = expired.or_else(|| self.find_dead((shared, part), slabs, log.followers.role, now));
        if walk.is_some() || !shared.options.evictions {
            return walk.as_ref().map(|walk| Home::Slab(walk.id));
        }
        let home = self.evictor.choose(shared, records, census, now.seconds)?;
        if let Home::Slab(id) = home {
            // It is freed or queued again, so its rank need not follow each eviction.
            records.slabs.get_mut(id).live_min = 0;
            *walk = Some(SlabWalk::new(id, Purpose::Evict));
        }
        Some(home)
    }

    fn find_expired(&mut self, slabs: &mut Slabs, flushed: Version, now: Now) -> Option<SlabWalk> {
        Some(SlabWalk::new(self.search.next_expired(slabs, flushed, now)?, Purpose::Sweep))
    }

    /// Chooses a slab that has memory to free without an eviction.
    fn find_dead(
        &mut self,
        (shared, part): (&Shared, &ShardShared),
        slabs: &mut Slabs,
        role: GroupRole,
        now: Now,
    ) -> Option<SlabWalk> {
        let percent_min = match role {
            _ if !shared.options.evictions => CLEAN_PERCENT_MIN_NO_EVICTIONS,
            GroupRole::Replica => CLEAN_PERCENT_MIN_OF_REPLICA,
            GroupRole::Alone | GroupRole::Primary => CLEAN_PERCENT_MIN,
        };
        if let Some((id, percent)) = slabs.sparsest()
            && percent >= percent_min
        {
            self.search.resume_probes();
            return Some(SlabWalk::new(id, Purpose::Clean));
        }
        if let Some(id) = self.search.most_overdue(slabs, now) {
            return Some(SlabWalk::new(id, Purpose::Sweep));
        }
        if part.counters.tombstones.value() == 0 {
            return None;
        }
        let percent = if shared.is_overdrawn() { 0 } else { TOMBSTONE_PERCENT };
        let id = slabs.take_oldest_tombstones(shared.share_bytes() * percent / 100)?;
        Some(SlabWalk::new(id, Purpose::Purge))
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
        now: Now,
    ) -> bool {
        let is_needed = view.kind() == RecordKind::Tombstone
            && writers.may_restore(view)
            && records.has_room_for_tombstones(shared, view.total())
            && !self.evictor.is_desperate();
        view.is_held_lock()
            || is_needed
            || !self.evictor.evicts(shared, &records.replacements, view, now.seconds)
    }

    /// Ends the walk. The records that an eviction has kept may need another one.
    fn end_walk(&mut self, shared: &Shared, storage: &mut Storage) -> Result<(), CorruptSlab> {
        let Some(walk) = storage.walk.take() else { return Ok(()) };
        let records = &mut storage.records;
        let slab = records.slabs.get_mut(walk.id);
        let expects_records = walk.kept > 0 || !walk.remaining_expiry.is_empty();
        if slab.records > 0 && !expects_records {
            // The index refers to a record that the walk did not find, or whose key has changed.
            return Err(CorruptSlab(slab.start(shared.slab_bytes)));
        }
        let (filled, queue, is_empty) = (slab.filled, slab.queue.base(), slab.records == 0);
        match walk.purpose {
            Purpose::Sweep | Purpose::Purge => {
                slab.expiry = walk.remaining_expiry;
                records.slabs.rerank(walk.id);
            }
            Purpose::Evict => {
                let tally = Tally { bytes: filled, kept: walk.kept };
                match self.evictor.count_slab(shared, queue, tally) {
                    _ if is_empty => {}
                    true => storage.walk = Some(SlabWalk::new(walk.id, Purpose::Promote)),
                    false => records.slabs.requeue(walk.id, Queue::Main),
                }
            }
            Purpose::Promote => {}
            Purpose::Clean => records.part(shared).counters.slabs_cleaned.add(1),
        }
        Ok(())
    }

    /// Decides about a record of the walk's slab.
    #[inline(always)]
    fn decide(
        &self,
        shared: &Shared,
        storage: &Storage,
        (id, purpose): (SlabId, Purpose),
        view: RecordView<'_>,
        now: Now,
    ) -> RecordFate {
        let (records, writers) = (&storage.records, &storage.log.writers);
        let is_purgeable = || {
            view.kind() != RecordKind::Value && !(writers.are_peers() && writers.may_restore(view))
        };
        match purpose {
            Purpose::Purge if is_purgeable() => RecordFate::Purge,
            Purpose::Sweep | Purpose::Purge => RecordFate::Keep,
            Purpose::Clean => RecordFate::Move(records.slabs.get(id).queue.when_cleaned()),
            Purpose::Promote => RecordFate::Move(Queue::Main),
            Purpose::Evict if self.keeps(shared, records, writers, view, now) => RecordFate::Keep,
            Purpose::Evict => RecordFate::Evict,
        }
    }

    /// Removes expired records and cleans sparse slabs although memory is not short. Returns true
    /// if there is more to do now.
    pub(super) fn tidy(
        &mut self,
        shared: &Shared,
        storage: &mut Storage,
        now: Now,
        records: usize,
    ) -> bool {
        let mut swept = 0;
        while swept < records
            && let count @ 1.. = self.sweep_extents(shared, storage, now)
        {
            swept += count;
        }
        if storage.walk.is_none() {
            let (records, flushed) = (&mut storage.records, storage.log.flushed(shared));
            storage.walk = self.find_expired(&mut records.slabs, flushed, now).or_else(|| {
                let id = SlabSearch::next_sparse(&records.slabs, records.live_in_slabs(shared))?;
                Some(SlabWalk::new(id, Purpose::Clean))
            });
        }
        if let Some(id) = storage.walked_slab() {
            self.continue_walk(shared, storage, id, now, records);
        }
        storage.walked_slab().is_some() || swept >= records
    }

    /// Continues the current walk for up to `records`, starts one, or reclaims an extent. Returns
    /// the work in small records, or `None` if nothing can be reclaimed.
    pub(super) fn reclaim(
        &mut self,
        shared: &Shared,
        storage: &mut Storage,
        now: Now,
        records: usize,
    ) -> Option<usize> {
        if storage.walked_slab().is_none() {
            if let count @ 1.. = self.sweep_extents(shared, storage, now) {
                return Some(count);
            }
            let mut passed = 0;
            while let Home::Extent(id) = self.choose(shared, storage, now)? {
                if !self.evictor.pass_over(shared, &mut storage.records, id, now.seconds) {
                    return Some(
                        self.reclaim_extent(shared, storage, id, now).saturating_add(passed),
                    );
                }
                passed += 1;
                if passed >= records {
                    return Some(passed);
                }
            }
        }
        let cleaned = storage.walk.as_ref().filter(|walk| walk.copies()).map(|walk| walk.id);
        self.continue_walk(shared, storage, storage.walked_slab()?, now, records);
        // If cleaning found no memory, it has left a slab with live records: nothing can be freed.
        let has_failed = |id| {
            let slab = storage.records.slabs.get(id);
            storage.walked_slab().is_none() && slab.state == SlabState::Sealed && slab.records > 0
        };
        (!cleaned.is_some_and(has_failed)).then_some(records)
    }

    /// Evicts or keeps the record of an extent, unless it has to wait for flash. Returns the work.
    fn reclaim_extent(
        &mut self,
        shared: &Shared,
        storage: &mut Storage,
        id: ExtentId,
        now: Now,
    ) -> usize {
        let (location, bytes) =
            (storage.records.extents.get(id).location(), storage.records.extents.get(id).bytes());
        if let Some(flash) = &mut storage.flash
            && storage.records.plausible_record(shared, location).is_some()
            && flash.delays_eviction(shared, &storage.log, location, now)
        {
            return usize::MAX;
        }
        self.steps += 1;
        self.evict_extent(shared, storage, id, now);
        1 + if storage.flash.is_some() { (bytes / BYTES_PER_RECORD) as usize } else { 0 }
    }

    /// Removes some expired or flushed extents. Returns the number that it has checked.
    #[inline]
    fn sweep_extents(&mut self, shared: &Shared, storage: &mut Storage, now: Now) -> usize {
        let flushed = storage.log.flushed(shared);
        if storage.records.extents.is_new_flush(flushed) {
            storage.records.heaps.forget_writes(shared, now.seconds);
        }
        storage.records.extents.find_expired(flushed, now, &mut self.expired);
        let count = self.expired.len();
        while let Some(id) = self.expired.pop() {
            self.steps += 1;
            if let Some((view, place)) = storage.find_extent(shared, id)
                && !storage.remove_if_expired(shared, view.hash(), place, now)
            {
                storage.records.extents.set_expiry(id, view.expiry());
            }
        }
        count
    }

    /// Walks over up to `records` records of the walk's slab. After the last record, the same step
    /// ends the walk.
    fn continue_walk(
        &mut self,
        shared: &Shared,
        storage: &mut Storage,
        id: SlabId,
        now: Now,
        records: usize,
    ) {
        self.steps += 1;
        let mut left = records;
        loop {
            let Some(walk) = &mut storage.walk else { return };
            if walk.is_at_end(&storage.records.slabs) {
                break;
            }
            if left == 0 {
                return;
            }
            let mut batch = WalkBatch::default();
            match walk.next_batch(shared, &storage.records, &mut batch) {
                Ok(bytes) => left = left.saturating_sub((bytes / BYTES_PER_RECORD) as usize),
                Err(CorruptSlab(at)) => return storage.mark_corrupt(shared, Home::Slab(id), at),
            }
            for &(location, hash) in batch.iter().flatten() {
                if !self.reclaim_record(shared, storage, location, hash, now) {
                    if let Some(walk) = &mut storage.walk {
                        walk.repeat_from(shared, location);
                    }
                    return;
                }
                left = left.saturating_sub(1);
            }
        }
        match self.end_walk(shared, storage) {
            Ok(()) => storage.retire_if_dead(shared, id),
            Err(CorruptSlab(at)) => storage.mark_corrupt(shared, Home::Slab(id), at),
        }
    }

    /// Removes, moves or keeps one record of the walk's slab. Returns false if that has to wait.
    #[inline(always)]
    fn reclaim_record(
        &mut self,
        shared: &Shared,
        storage: &mut Storage,
        location: Location,
        hash: KeyHash,
        now: Now,
    ) -> bool {
        let Some(&SlabWalk { id, purpose, .. }) = storage.walk.as_ref() else { return false };
        if let Some(flash) = &mut storage.flash
            && purpose == Purpose::Evict
            && flash.delays_eviction(shared, &storage.log, location, now)
        {
            return false;
        }
        let view = RecordView::at(&shared.arena, location);
        let Some(place) = storage.records.place_of(shared, hash, location) else { return true };
        if storage.remove_if_expired(shared, hash, place, now) {
            return true;
        }
        match self.decide(shared, storage, (id, purpose), view, now) {
            RecordFate::Purge => storage.evict_record(shared, hash, place, now),
            RecordFate::Move(queue) => {
                return self.relocate(shared, storage, (id, place), queue, now);
            }
            RecordFate::Evict if storage.evict_or_demote(shared, hash, place, now) => {}
            RecordFate::Evict | RecordFate::Keep => {
                if let Some(walk) = &mut storage.walk {
                    walk.note_kept(view);
                }
            }
        }
        true
    }

    /// Evicts the record of an extent, unless it is a lock or flash wants it to stay.
    pub(super) fn evict_extent(
        &mut self,
        shared: &Shared,
        storage: &mut Storage,
        id: ExtentId,
        now: Now,
    ) {
        let Some((view, place)) = storage.find_extent(shared, id) else { return };
        let (hash, queue) = (view.hash(), storage.records.extents.get(id).queue);
        if storage.remove_if_expired(shared, hash, place, now) {
            return;
        }
        let bytes = view.total() as u64;
        let stays = view.is_held_lock() || !storage.evict_or_demote(shared, hash, place, now);
        self.evictor.end_extent(
            shared,
            &mut storage.records,
            id,
            queue,
            Tally { bytes, kept: if stays { bytes } else { 0 } },
        );
    }

    /// Copies a record of the slab `id` to the end of a queue. Returns false if the walk cannot
    /// continue now. A full cache waits until readers have released memory, and evicts the record
    /// only if the system has none. Any other cache abandons the walk.
    fn relocate(
        &mut self,
        shared: &Shared,
        storage: &mut Storage,
        (id, place): (SlabId, Place),
        queue: Queue,
        now: Now,
    ) -> bool {
        let view = RecordView::at(&shared.arena, place.location);
        let draft = Draft {
            token: storage.log.token_of_copy(&storage.records, Home::Slab(id), view),
            ..view.exact_draft()
        };
        let first_class = storage.records.packed.first_class(storage.records.slabs.get(id), view);
        if !storage.append_again(
            shared,
            place,
            &draft,
            (queue, first_class, shared.pool.hard_limit()),
            now,
        ) {
            if !shared.options.evictions || !shared.is_short() || view.is_held_lock() {
                storage.walk = None;
                return false;
            }
            if shared.pool.has_retired() && !shared.pool.is_restricted() {
                return false;
            }
            if !storage.append_again(shared, place, &draft, (queue, first_class, BEYOND_LIMIT), now)
            {
                return storage.evict_or_demote(shared, view.hash(), place, now);
            }
        }
        storage.part(shared).counters.records_moved.add(1);
        if queue == Queue::Moved {
            let class = first_class + slab_class(shared, draft.expiry, now);
            storage.records.slabs.include_age(class, storage.records.slabs.get(id).age);
        }
        true
    }
}
