//! Appending records (reserve memory, fill it, publish its location) and removing them.
//!
//! Only the thread that holds the shard runs this code. It changes the shard's slabs, extents,
//! index and counters, and takes memory from the pool that all shards share. Other threads read
//! without a lock meanwhile, so a record is complete before the index points to it, and free memory
//! is retired instead of being reused at once.

use crate::catalog::{Field, TORN_SHIFT};
use crate::expiry::ttl_class;
use crate::hash::KeyHash;
use crate::heap::HeapKind;
use crate::home::Home;
use crate::index::Place;
use crate::index::scan::IndexEntry;
use crate::limits::{GROW_HOMES_PER_INSERT, SLAB_RECORD_BYTES_MAX};
use crate::memory::Reservation;
use crate::record::{
    CREDIT_OF_ONE_READ, Draft, Location, RecordKind, RecordView, TOKEN_EVICTED, TOKEN_EXPIRED,
    TOKEN_LATE, TOKEN_LOCK, credit_of, publish, with_age, with_credit, with_tick,
};
use crate::shard::records::{DeadRecord, NewRecord};
use crate::shard::{Owner, RemovalReason};
use crate::shared::{Shared, Shortage};
use crate::slab::{Queue, SlabId, SlabState};
use crate::time::{Expiry, Now};

/// Shards with fewer slabs than this use fewer time-to-live classes.
const SLABS_FOR_ALL_CLASSES: u64 = 512;
/// Insertions whose share of the index's growth is done at once, which costs less per key.
const INSERTS_PER_GROWTH_STEP: u64 = 8;

impl Owner {
    /// Publishes `draft` as the record of its key, replacing any existing one. Call
    /// [`Owner::make_room`] first, and note that it may move or evict the existing record.
    pub(crate) fn put(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        draft: &Draft<'_>,
        now: Now,
    ) -> Result<Location, Shortage> {
        self.put_over(shared, hash, draft, self.records.find(shared, hash, draft.key), now)
    }

    /// Like [`Owner::put`], without the search: `present` is the key's place, if it has one.
    #[inline]
    pub(super) fn put_over(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        draft: &Draft<'_>,
        present: Option<Place>,
        now: Now,
    ) -> Result<Location, Shortage> {
        self.put_within(shared, hash, draft, present, shared.limit_for_writes(), now)
    }

    /// Retries a store in the overdraft, if `shortage` is permanent and the node does not evict.
    #[cold]
    pub(super) fn overdraw(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        draft: &Draft<'_>,
        shortage: Shortage,
        now: Now,
    ) -> Result<Location, Shortage> {
        if shared.options.evictions || matches!(shortage, Shortage::Temporary) {
            return Err(shortage);
        }
        let reserved = self.index_bytes_held(shared);
        let bytes_max = shared.pool.hard_limit_for_large().saturating_sub(reserved);
        self.put_within(
            shared,
            hash,
            draft,
            self.records.find(shared, hash, draft.key),
            bytes_max,
            now,
        )
    }

    /// Like [`Owner::put_over`], unless the node would then use more than `bytes_max` bytes.
    #[inline(always)]
    pub(super) fn put_within(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        draft: &Draft<'_>,
        present: Option<Place>,
        bytes_max: u64,
        now: Now,
    ) -> Result<Location, Shortage> {
        let bytes = draft.shape().total();
        if let Some(place) = present
            && bytes as u64 > SLAB_RECORD_BYTES_MAX
            && let Home::Extent(id) = self.records.home_of(shared, place.location)
        {
            self.records.extents.prefetch_neighbours(&shared.arena, id);
        }
        let reuses = present.is_some()
            && self.records.vacancies.is_active()
            && bytes as u64 <= SLAB_RECORD_BYTES_MAX;
        let reused = if reuses { self.fill_vacancy(shared, draft, bytes, now) } else { None };
        let location = match reused {
            None => self.append_among(shared, draft, (Queue::Small, 0), now, bytes_max),
            reused => reused,
        };
        let location = location.ok_or_else(|| shared.shortage(bytes as u64))?;
        self.log.changes += 1;
        self.part(shared).counters.total_items.add(1);
        let new = NewRecord { location, bytes: bytes as u64, kind: draft.kind };
        // If a key returns soon after its eviction, the miss was its first read.
        let returns =
            present.is_none() && self.records.index().take_ghost(&self.part(shared).index, hash);
        let access = match returns {
            true => with_credit(draft.access, credit_of(draft.access).max(CREDIT_OF_ONE_READ)),
            false => draft.access,
        };
        let access = self.count_write(shared, (hash, draft), present.is_some(), access);
        RecordView::at(&shared.arena, location).set_access(access);
        match present {
            Some(place) => {
                let dead = self.records.replace(shared, place, new);
                if reuses && let Home::Slab(id) = self.records.home_of(shared, place.location) {
                    let old = RecordView::at(&shared.arena, place.location);
                    self.records.vacancies.add((&self.records.slabs, id), old, new.bytes);
                }
                self.bury(shared, dead);
            }
            None => self.insert(shared, hash, new, now)?,
        }
        Ok(location)
    }

    /// Counts a record that enters the memory, and returns `access` with its tick.
    #[inline(always)]
    pub(super) fn count_write(
        &mut self,
        shared: &Shared,
        (hash, draft): (KeyHash, &Draft<'_>),
        replaces: bool,
        access: u32,
    ) -> u32 {
        if draft.kind != RecordKind::Value {
            return access;
        }
        let bytes = draft.shape().total() as u64;
        self.census.count((shared, &self.records), (hash, draft.version), bytes);
        let Some(age) = draft.age else { return with_tick(access, shared.clock.tick()) };
        // A copy has its age already, and makes no other record older.
        self.census.room.counted += if replaces { 0 } else { bytes };
        self.census.copied_until = self.records.slabs.next_sequence() + 1;
        with_age(access, age.get() - 1, shared.clock.tick())
    }

    /// Adds a key to the index. If too many keys have the same hash, evicts a record of their
    /// bucket, because no size of the index would separate them.
    ///
    /// Errors: too many keys have this hash, and evictions are off or all of them are locks.
    #[inline(always)]
    pub(super) fn insert(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        new: NewRecord,
        now: Now,
    ) -> Result<(), Shortage> {
        if !self.records.insert(shared, hash, new) {
            self.part(shared).counters.crowded.add(1);
            if !shared.options.evictions || !self.evict_neighbour(shared, hash, now) {
                let dead = self.records.abandon(shared, new);
                self.bury(shared, dead);
                return Err(Shortage::Permanent);
            }
            assert!(
                self.records.insert(shared, hash, new),
                "the eviction freed a place in the key's bucket"
            );
        }
        if self.records.index().insertions().is_multiple_of(INSERTS_PER_GROWTH_STEP) {
            self.grow_index(shared, INSERTS_PER_GROWTH_STEP * GROW_HOMES_PER_INSERT, now);
        }
        Ok(())
    }

    /// Moves `homes` home buckets of a growing index. Returns false if none can move.
    pub(super) fn grow_index(&mut self, shared: &Shared, homes: u64, now: Now) -> bool {
        let mut lost = Vec::new();
        let Some(growth) = self.records.grow_index(shared, homes, &mut lost) else { return false };
        for entry in lost {
            let hash = RecordView::at(&shared.arena, entry.location).hash();
            if hash.tag() != entry.tag {
                self.remove_unreadable(shared, &entry);
                continue;
            }
            self.part(shared).counters.crowded.add(1);
            self.note_eviction(shared, hash, entry.location, RemovalReason::EqualHashes, now);
            self.log_removal(shared, entry.location);
            let dead = self.records.mark_dead(shared, entry.location);
            self.bury(shared, dead);
        }
        self.records.end_growth_step(shared, growth)
    }

    /// Evicts the least recently accessed record in the full bucket of `hash`. Returns false if the
    /// bucket has only locks.
    #[inline(never)]
    fn evict_neighbour(&mut self, shared: &Shared, hash: KeyHash, now: Now) -> bool {
        let record = |entry: &IndexEntry| RecordView::at(&shared.arena, entry.location);
        let neighbours = self.records.index().neighbours(&self.part(shared).index, hash);
        let evictable = neighbours.filter(|entry| !record(entry).is_held_lock());
        let Some(victim) = evictable.max_by_key(|it| record(it).idle_seconds(now.seconds)) else {
            return false;
        };
        let own_hash = record(&victim).hash();
        match self.records.place_of(shared, own_hash, victim.location) {
            None => self.remove_unreadable(shared, &victim),
            Some(place) => {
                let reason = RemovalReason::EqualHashes;
                self.note_eviction(shared, own_hash, victim.location, reason, now);
                self.remove_key(shared, place);
            }
        }
        true
    }

    #[inline(always)]
    pub(super) fn class(&self, shared: &Shared, expiry: Expiry, now: Now) -> usize {
        let slabs_bytes =
            SLABS_FOR_ALL_CLASSES * shared.slab_bytes * u64::from(shared.options.shards);
        ttl_class(expiry, now, shared.pool.limit() < slabs_bytes)
    }

    /// Appends a record to the open slab of its queue and class, or as an extent. Returns `None` if
    /// the node would then use more than `bytes_max` bytes.
    pub(super) fn append(
        &mut self,
        shared: &Shared,
        draft: &Draft<'_>,
        queue: Queue,
        now: Now,
        bytes_max: u64,
    ) -> Option<Location> {
        self.append_among(shared, draft, (queue, 0), now, bytes_max)
    }

    /// Like [`Owner::append`]. `first_class` is zero or `SETTLED`.
    #[inline(always)]
    pub(super) fn append_among(
        &mut self,
        shared: &Shared,
        draft: &Draft<'_>,
        (queue, first_class): (Queue, usize),
        now: Now,
        bytes_max: u64,
    ) -> Option<Location> {
        let bytes = draft.shape().total();
        if bytes as u64 > SLAB_RECORD_BYTES_MAX {
            return self.append_extent(shared, draft, queue.base(), bytes_max);
        }
        let class = first_class + self.class(shared, draft.expiry, now);
        let id = match self.records.slabs.open(queue, class) {
            Some(id) if self.records.slabs.get(id).filled + bytes as u64 <= shared.slab_bytes => id,
            _ => self.open_slab(shared, queue, class, bytes_max)?,
        };
        let slab = self.records.slabs.get_mut(id);
        let offset = slab.start(shared.slab_bytes) + slab.filled;
        slab.filled += bytes as u64;
        shared.arena.prefetch_record_ahead(offset, bytes as u64);
        Some(self.publish_in_slab(shared, id, Reservation { offset, bytes }, draft))
    }

    /// Stores a record in the place of an overwritten one, if there is one of its length.
    #[inline(always)]
    fn fill_vacancy(
        &mut self,
        shared: &Shared,
        draft: &Draft<'_>,
        bytes: usize,
        now: Now,
    ) -> Option<Location> {
        let avoided = (self.reclaimer.walked_slab(), self.log.flushed(shared));
        let wanted = (self.class(shared, draft.expiry, now), bytes);
        let (id, at) =
            self.records.vacancies.take(&shared.arena, &self.records.slabs, wanted, avoided)?;
        let slab = self.records.slabs.get(id);
        let offset = slab.start(shared.slab_bytes) + at;
        let changes_rank =
            slab.live + bytes as u64 > slab.live_max || slab.expiry.begins_after(draft.expiry);
        if let Some(catalog) = &self.records.slabs.catalog {
            catalog.set(Field::Newest, offset | (bytes as u64) << TORN_SHIFT);
        }
        let location = self.publish_in_slab(shared, id, Reservation { offset, bytes }, draft);
        if changes_rank {
            self.records.slabs.rerank(id);
        }
        Some(location)
    }

    #[inline(always)]
    fn publish_in_slab(
        &mut self,
        shared: &Shared,
        id: SlabId,
        room: Reservation,
        draft: &Draft<'_>,
    ) -> Location {
        let (slab, bytes) = (self.records.slabs.get_mut(id), room.bytes);
        slab.records += 1;
        slab.live += bytes as u64;
        slab.expiry.include(draft.expiry);
        let logged_at = self.log.clock.logged_at(draft.version, draft.explicit_cas);
        slab.version_max = slab.version_max.max(logged_at);
        if draft.kind == RecordKind::Tombstone {
            slab.tombstone_bytes += bytes as u64;
        }
        if draft.token & (TOKEN_LATE | TOKEN_LOCK) | u8::from(draft.is_packed) != 0 {
            if draft.token & TOKEN_LATE != 0 {
                slab.late_at = self.log.clock.latest();
            }
            if draft.token & TOKEN_LOCK != 0 {
                self.records.count_lock(shared, draft);
            } else if draft.is_packed {
                self.records.count_packed(shared, draft);
            }
        }
        let location = publish(&shared.arena, room, draft);
        if let Some(catalog) = &self.records.slabs.catalog {
            let slab = self.records.slabs.get(id);
            catalog.extend(slab.entry, location.offset(), slab.filled);
        }
        location
    }

    #[inline(never)]
    fn open_slab(
        &mut self,
        shared: &Shared,
        queue: Queue,
        class: usize,
        bytes_max: u64,
    ) -> Option<SlabId> {
        if self.is_bulk_loading() || shared.pool.prefers_huge || shared.pool.fill_rate.is_high() {
            shared.pool.warm_up(&shared.arena);
        }
        let number = shared.pool.take_slab(&shared.arena, bytes_max)?;
        if let Some(full) = self.records.slabs.open(queue, class) {
            self.records.slabs.seal(queue, class);
            self.retire_if_dead(shared, full);
        }
        Some(self.records.add_slab(shared, number, queue, class))
    }

    #[inline(never)]
    fn append_extent(
        &mut self,
        shared: &Shared,
        draft: &Draft<'_>,
        queue: Queue,
        bytes_max: u64,
    ) -> Option<Location> {
        let bytes = draft.shape().total() as u64;
        let (heap, span) = match draft.received {
            Some(received) => {
                self.records.heaps.take_received(shared, received.span);
                (HeapKind::Shared, received.span)
            }
            None => self.records.heaps.allocate(shared, bytes, bytes_max)?,
        };
        let reservation = Reservation { offset: span.record_offset(), bytes: bytes as usize };
        let location = publish(&shared.arena, reservation, draft);
        let sequence = self.records.slabs.take_sequence();
        self.log.extent_bytes += bytes;
        let place = ((heap, span), bytes);
        let id = self.records.extents.add(&shared.arena, place, (sequence, queue), draft.expiry);
        if draft.token & TOKEN_LATE != 0 {
            self.records.extents.get_mut(id).late_at = self.log.clock.latest();
        }
        if draft.token & TOKEN_LOCK != 0 {
            self.records.count_lock(shared, draft);
        } else if draft.is_packed {
            self.records.count_packed(shared, draft);
        }
        Some(location)
    }

    /// Removes an expired or evicted key. Leaves a tombstone of its version if an older record may
    /// still arrive from another node that accepts writes, or if the log is abridged.
    pub(super) fn remove_or_tombstone(&mut self, shared: &Shared, place: Place, now: Now) {
        let view = RecordView::at(&shared.arena, place.location);
        let is_abridged = self.log.abridges(shared, view);
        if (is_abridged || self.writers.may_restore(view))
            && view.kind() == RecordKind::Value
            && !view.is_flushed(self.log.flushed(shared))
        {
            let token = if view.expiry().is_past(now) { TOKEN_EXPIRED } else { TOKEN_EVICTED };
            if is_abridged {
                return self.remove_abridged(shared, place, token, now);
            }
            // It is new to the same followers as the record.
            let tombstone = Draft {
                token: token | view.token() & TOKEN_LATE,
                explicit_cas: self.log.clock.stamp_of(view.version(), view.explicit_cas()),
                ..Draft::tombstone(view.version(), view.key(), now)
            };
            if self.records.has_room_for_tombstones(shared, tombstone.shape().total())
                && let Some(location) =
                    self.append(shared, &tombstone, Queue::Small, now, shared.pool.hard_limit())
            {
                let dead = self.records.replace(shared, place, NewRecord::of(&tombstone, location));
                return self.bury(shared, dead);
            }
        }
        self.remove_key(shared, place);
    }

    /// Removes a key without a tombstone and marks its record as dead.
    pub(crate) fn remove_key(&mut self, shared: &Shared, place: Place) {
        self.log_removal(shared, place.location);
        self.drop_record(shared, place);
    }

    /// Removes a key without logging the removal.
    pub(crate) fn drop_record(&mut self, shared: &Shared, place: Place) {
        let dead = self.records.remove(shared, place);
        self.bury(shared, dead);
    }

    /// Frees the memory of a dead record, unless followers need it.
    #[inline(always)]
    pub(super) fn bury(&mut self, shared: &Shared, dead: DeadRecord) {
        if let Some(tombstone) = dead.tombstone.filter(|_| self.writers.are_sites()) {
            self.keep_delete(shared, RecordView::at(&shared.arena, tombstone));
        }
        match dead.emptied {
            Some(Home::Slab(id)) => self.retire_if_dead(shared, id),
            Some(extent) => self.hold_or_retire(shared, extent),
            None => {}
        }
    }

    /// Retires a sealed slab without live records, unless a job is walking it or followers need it.
    #[inline]
    pub(super) fn retire_if_dead(&mut self, shared: &Shared, id: SlabId) {
        let slab = self.records.slabs.get(id);
        let in_job = self.reclaimer.walked_slab() == Some(id);
        if slab.state != SlabState::Sealed || slab.records != 0 || in_job {
            return;
        }
        self.hold_or_retire(shared, Home::Slab(id));
    }

    /// Takes a slab or an extent without live records out of the log.
    pub(super) fn retire(&mut self, shared: &Shared, home: Home) {
        self.log.forget_both(self.lost(home), self.lost_delete(home));
        self.records.retire(shared, home);
    }
}
