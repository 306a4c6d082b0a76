//! Appending records (reserve memory, fill it, publish its location) and removing them.
//!
//! Only the thread that holds the shard runs this code. It changes the shard's slabs, extents,
//! index and counters, and takes memory from the pool that all shards share. Other threads read
//! without a lock meanwhile, so a record is complete before the index points to it, and free memory
//! is retired instead of being reused at once.

use crate::CorruptionReport;
use crate::catalog::{Field, TORN_SHIFT};
use crate::expiry::ttl_class;
use crate::extent::{ExtentId, ExtentState};
use crate::flash::{FlashPlace, Purpose};
use crate::hash::{KeyHash, ShardId};
use crate::heap::HeapKind;
use crate::home::Home;
use crate::index::Place;
use crate::index::scan::IndexEntry;
use crate::limits::{BEYOND_LIMIT, GROW_HOMES_PER_INSERT, SLAB_RECORD_BYTES_MAX};
use crate::memory::Reservation;
use crate::reader::{RecordState, state};
use crate::record::{
    CREDIT_OF_ONE_READ, DEAD_MARK, Draft, Location, RecordKind, RecordView, TOKEN_EVICTED,
    TOKEN_EXPIRED, TOKEN_LATE, TOKEN_LOCK, TOKEN_LOST, credit_of, publish, with_age, with_credit,
    with_tick,
};
use crate::shard::bulk_load::BulkLoad;
use crate::shard::census::Census;
use crate::shard::damage::{Damage, LostRecord};
use crate::shard::flash::Demotion;
use crate::shard::journal::{Journal, KeyEvent};
use crate::shard::records::{DeadRecord, NewRecord, Records};
use crate::shard::removals::Removals;
use crate::shard::shard_log::ShardLog;
use crate::shard::values::PlainValues;
use crate::shard::walk::SlabWalk;
use crate::shard::{GroupRole, RemovalReason, ShardFlash};
use crate::shared::{ShardShared, Shared, Shortage};
use crate::slab::{Queue, SlabId, SlabState};
use crate::time::{Expiry, Now};
use crate::write::Write;

/// Shards with fewer slabs than this use fewer time-to-live classes.
const SLABS_FOR_ALL_CLASSES: u64 = 512;
/// Insertions whose share of the index's growth is done at once, which costs less per key.
const INSERTS_PER_GROWTH_STEP: u64 = 8;

/// The records of a shard in both tiers, with the log and the histories that each change must
/// update. It never reclaims memory by itself: a change that finds none fails.
pub(crate) struct Storage {
    pub(crate) id: ShardId,
    pub(crate) records: Records,
    pub(crate) log: ShardLog,
    pub(crate) flash: Option<Box<ShardFlash>>,
    pub(crate) values: PlainValues,
    pub(super) census: Census,
    pub(crate) removals: Removals,
    pub(super) journal: Journal,
    pub(super) damage: Damage,
    /// The full copies that this shard has received since it was empty.
    pub(crate) bulk_load: BulkLoad,
    /// The slab that is being swept, cleaned or evicted. It is neither refilled nor retired.
    pub(super) walk: Option<SlabWalk>,
}

#[inline(always)]
pub(super) fn slab_class(shared: &Shared, expiry: Expiry, now: Now) -> usize {
    let slabs_bytes = SLABS_FOR_ALL_CLASSES * shared.slab_bytes * u64::from(shared.options.shards);
    ttl_class(expiry, now, shared.pool.limit() < slabs_bytes)
}

impl Storage {
    pub(super) fn new(shared: &Shared, id: ShardId) -> Self {
        Self {
            id,
            records: Records::new(shared, id),
            log: ShardLog::new(shared, id),
            flash: None,
            values: PlainValues::new(id),
            census: Census::default(),
            removals: Removals::new(&shared.options),
            journal: Journal::default(),
            damage: Damage::default(),
            bulk_load: BulkLoad::default(),
            walk: None,
        }
    }

    #[inline]
    pub(super) fn walked_slab(&self) -> Option<SlabId> {
        self.walk.as_ref().map(|walk| walk.id)
    }

    /// The part of this shard that other threads can read.
    pub(crate) fn part<'s>(&self, shared: &'s Shared) -> &'s ShardShared {
        &shared.shards[usize::from(self.id.0)]
    }

    /// Finds the live record of a key. Removes the record if it is expired or flushed, but keeps a
    /// tombstone.
    pub(super) fn find_live(
        &mut self,
        shared: &Shared,
        write: &Write<'_>,
        now: Now,
    ) -> Option<Place> {
        let place = self.records.find(shared, write.hash, write.key)?;
        self.keep_if_live(shared, write, place, now)
    }

    /// The second half of [`Storage::find_live`].
    #[inline(always)]
    pub(super) fn keep_if_live(
        &mut self,
        shared: &Shared,
        write: &Write<'_>,
        place: Place,
        now: Now,
    ) -> Option<Place> {
        let view = RecordView::at(&shared.arena, place.location);
        match state(view, self.log.flushed(shared), now) {
            RecordState::Alive if shared.has_plausible_length(view) => Some(place),
            RecordState::Alive => {
                self.mark_corrupt_at(shared, place.location);
                None
            }
            RecordState::Deleted => None,
            RecordState::Expired | RecordState::Flushed => {
                self.count_reclaimed(shared, view);
                self.removals.remember(self.log.flushed(shared), write.hash, view, now);
                self.remove_or_tombstone(shared, place, now);
                None
            }
        }
    }

    #[inline]
    pub(crate) fn publish_items(&self, shared: &Shared) {
        let counters = &self.part(shared).counters;
        counters.items.set(self.keys().saturating_sub(counters.tombstones.value()));
    }

    /// Number of keys in both tiers.
    #[inline]
    pub(crate) fn keys(&self) -> u64 {
        self.records.index().keys() + self.flash.as_ref().map_or(0, |flash| flash.tier.records())
    }

    /// Bytes of the indexes of both tiers.
    #[inline]
    fn index_bytes(&self) -> u64 {
        self.records.index().bytes() + self.flash.as_ref().map_or(0, |flash| flash.charged)
    }

    /// Updates the size counters.
    pub(super) fn publish_sizes(&self, shared: &Shared) {
        self.publish_items(shared);
        let ShardShared { index, counters, .. } = self.part(shared);
        counters.slabs_used.set(
            self.records.slabs.used() + self.records.heaps.bytes_held().div_ceil(shared.slab_bytes),
        );
        counters.committed_bytes.set(self.bytes_held());
        counters.index_bytes.set(self.index_bytes());
        counters.index_buckets.set(self.records.index().buckets(index));
        counters.index_growing.set(u64::from(self.records.index().is_growing(index)));
    }

    #[inline]
    pub(crate) fn bytes_held(&self) -> u64 {
        self.records.slabs.committed() + self.records.heaps.bytes_held() + self.index_bytes()
    }

    /// Publishes `draft` as the record of its key, replacing any existing one. Make room
    /// first, and note that this may move or evict the existing record.
    pub(crate) fn put(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        draft: &Draft<'_>,
        now: Now,
    ) -> Result<Location, Shortage> {
        self.put_over(shared, hash, draft, self.records.find(shared, hash, draft.key), now)
    }

    /// Like [`Storage::put`], without the search: `present` is the key's place, if it has one.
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
        let reserved = self.records.index_bytes_held(shared);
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

    /// Like [`Storage::put_over`], unless the node would then use more than `bytes_max` bytes.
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
            self.log.log_removal(shared, &mut self.records, entry.location);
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

    /// Like [`Storage::append`]. `first_class` is zero or `SETTLED`.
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
        let class = first_class + slab_class(shared, draft.expiry, now);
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
        let avoided = (self.walked_slab(), self.log.flushed(shared));
        let wanted = (slab_class(shared, draft.expiry, now), bytes);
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
        if self.bulk_load.is_running()
            || shared.pool.prefers_huge
            || shared.pool.fill_rate.is_high()
        {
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
        if (is_abridged || self.log.writers.may_restore(view))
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
        self.log.log_removal(shared, &mut self.records, place.location);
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
        if let Some(tombstone) = dead.tombstone.filter(|_| self.log.writers.are_sites()) {
            self.log.keep_delete(
                shared,
                &mut self.records,
                RecordView::at(&shared.arena, tombstone),
            );
        }
        match dead.emptied {
            Some(Home::Slab(id)) => self.retire_if_dead(shared, id),
            Some(extent) => self.log.hold_or_retire(shared, &mut self.records, extent),
            None => {}
        }
    }

    /// Retires a sealed slab without live records, unless a job is walking it or followers need it.
    #[inline]
    pub(super) fn retire_if_dead(&mut self, shared: &Shared, id: SlabId) {
        let slab = self.records.slabs.get(id);
        let in_job = self.walked_slab() == Some(id);
        if slab.state != SlabState::Sealed || slab.records != 0 || in_job {
            return;
        }
        self.log.hold_or_retire(shared, &mut self.records, Home::Slab(id));
    }

    /// Replaces a record with a copy, which must have its checksum unless that was just verified.
    /// Returns false if there is no memory.
    pub(super) fn append_again(
        &mut self,
        shared: &Shared,
        place: Place,
        draft: &Draft<'_>,
        (queue, first_class, bytes_max): (Queue, usize, u64),
        now: Now,
    ) -> bool {
        let view = RecordView::at(&shared.arena, place.location);
        // With a lock in each slab, no slab could be freed once the overdraft is used up.
        let bytes_max = if view.is_held_lock() { BEYOND_LIMIT } else { bytes_max };
        let Some(location) = self.append_among(shared, draft, (queue, first_class), now, bytes_max)
        else {
            return false;
        };
        if view.token() & !draft.token & TOKEN_LATE != 0 {
            // Followers that were past the original are past the copy.
            let late_at = self.records.late_at(self.records.home_of(shared, place.location));
            RecordView::at(&shared.arena, location).add_token(TOKEN_LATE);
            let of_copy = match self.records.home_of(shared, location) {
                Home::Slab(id) => &mut self.records.slabs.get_mut(id).late_at,
                Home::Extent(id) => &mut self.records.extents.get_mut(id).late_at,
            };
            *of_copy = late_at.max(*of_copy);
        }
        let dead = self.records.relocate(shared, place, NewRecord::of(draft, location));
        self.bury(shared, dead);
        true
    }

    /// Replaces a record with a copy that is new to all followers of the log. Returns false if
    /// there is no memory.
    pub(crate) fn append_as_new(&mut self, shared: &Shared, place: Place, now: Now) -> bool {
        let view = RecordView::at(&shared.arena, place.location);
        let queue = self.records.queue_of(shared, place.location);
        let token = view.token() | if shared.options.log_changes { TOKEN_LATE } else { 0 };
        let draft = Draft { token, ..view.exact_draft() };
        self.append_again(shared, place, &draft, (queue, 0, shared.pool.hard_limit()), now)
    }

    /// Removes a key, and logs a tombstone of its version instead of holding its value.
    #[inline(never)]
    pub(super) fn remove_abridged(&mut self, shared: &Shared, place: Place, cause: u8, now: Now) {
        let view = RecordView::at(&shared.arena, place.location);
        let version = view.version();
        let tombstone = Draft {
            token: cause | TOKEN_LOST,
            mark: DEAD_MARK,
            ..Draft::tombstone(version, view.key(), now)
        };
        let bytes_max = shared.pool.hard_limit();
        // The tombstone gets a new checksum, which would hide a corrupted version.
        if view.is_intact()
            && let Some(location) = self.append(shared, &tombstone, Queue::Small, now, bytes_max)
        {
            self.records.hand_to_followers(shared, location, version);
            // Of an expired value, every follower gets only a tombstone anyway.
            if cause == TOKEN_EVICTED {
                self.log.abridged = self.log.abridged.max(version);
            }
            self.log.untrack(version);
            self.drop_record(shared, place);
        } else {
            self.remove_key(shared, place);
        }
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
            self.removals.remember(self.log.flushed(shared), hash, view, now);
            self.remove_or_tombstone(shared, place, now);
        }
        is_expired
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

    fn count_reclaimed(&self, shared: &Shared, view: RecordView<'_>) {
        let counters = &self.part(shared).counters;
        counters.reclaimed.add(1);
        if !view.fetched() {
            counters.expired_unfetched.add(1);
        }
    }

    /// Counts the eviction of a live record and reports it to observers. Tombstones do not count.
    #[inline(always)]
    pub(super) fn note_eviction(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        location: Location,
        reason: RemovalReason,
        now: Now,
    ) {
        let view = RecordView::at(&shared.arena, location);
        if view.kind() == RecordKind::Tombstone {
            return self.removals.remember(self.log.flushed(shared), hash, view, now);
        }
        self.removals.note(hash, reason, Some(now.wall));
        self.log.has_evicted = true;
        if self.log.followers.role == GroupRole::Primary {
            self.journal.push(KeyEvent::Evicted, view.key(), || shared.share_bytes());
        }
        let counters = &self.part(shared).counters;
        // It stays absent only if the primary lacks it too, so this node has no less room.
        if !self.records.replacements.is_empty() && self.records.replacements.will_replace(view) {
            return counters.evicted_by_peers.add(1);
        }
        counters.evictions.add(1);
        self.part(shared).packing.note_eviction(view);
        let age = view.idle_seconds(now.seconds);
        counters.evicted_idle_seconds.set(age.into());
        counters.eviction_ages.record(age);
        if !view.fetched() {
            counters.evicted_unfetched.add(1);
        }
        self.removals.collect(view, now);
    }

    /// Marks a slab or an extent as corrupted; `offset` is where the corruption was found. Its
    /// records stay readable until they are copied.
    #[cold]
    pub(crate) fn mark_corrupt(&mut self, shared: &Shared, home: Home, offset: u64) {
        let is_held = match home {
            Home::Slab(id) => match self.records.slabs.get(id).state {
                SlabState::Damaged | SlabState::Retired => return,
                state => state == SlabState::Held,
            },
            Home::Extent(id) => match self.records.extents.get(id).state {
                ExtentState::Damaged | ExtentState::Evacuated => return,
                state => state == ExtentState::Held,
            },
        };
        self.walk.take_if(|walk| Home::Slab(walk.id) == home);
        self.part(shared).counters.damaged_slabs.add(1);
        self.damage.report(CorruptionReport { offset, lost: None });
        match home {
            // Its records are no longer reliable for followers, and retiring it invalidates their
            // positions.
            _ if is_held => return self.log.force_retire(shared, &mut self.records, home),
            Home::Slab(id) => self.records.slabs.discard(id),
            Home::Extent(id) => self.records.extents.set_aside(id, ExtentState::Damaged),
        }
        self.damage.slabs.push(home);
    }

    /// Like [`Storage::mark_corrupt`], for the home of a record.
    #[cold]
    pub(crate) fn mark_corrupt_at(&mut self, shared: &Shared, location: Location) {
        self.mark_corrupt(shared, self.records.home_of(shared, location), location.offset());
    }

    /// Like [`Storage::find_live`], for a record that is copied into another one: a new checksum
    /// would hide corruption permanently. A corrupted record counts as missing. Cost: one pass over
    /// the record.
    pub(super) fn find_intact(
        &mut self,
        shared: &Shared,
        write: &Write<'_>,
        now: Now,
    ) -> Option<Place> {
        let place = self.find_live(shared, write, now)?;
        self.is_intact_at(shared, place.location).then_some(place)
    }

    /// Whether the record at a location matches its checksum. If not, marks its slab as corrupted.
    pub(super) fn is_intact_at(&mut self, shared: &Shared, location: Location) -> bool {
        let is_intact = self
            .records
            .plausible_record(shared, location)
            .is_some_and(|view| self.values.is_sound(shared, view));
        if !is_intact {
            self.mark_corrupt_at(shared, location);
        }
        is_intact
    }

    /// Removes an index entry whose record has a corrupted key.
    pub(super) fn remove_unreadable(&mut self, shared: &Shared, entry: &IndexEntry) {
        let index = &self.part(shared).index;
        let trace = self.records.index().trace(index, entry);
        let dead = self.records.remove_entry(shared, entry);
        self.bury(shared, dead);
        // Followers with an older record of that key would not learn of the loss otherwise.
        self.log.invalidate_positions();
        self.removals.note_unknown_key();
        self.report_lost(shared, entry.location, LostRecord { key: None, trace });
    }

    pub(super) fn report_lost(&mut self, shared: &Shared, location: Location, lost: LostRecord) {
        self.part(shared).counters.damaged.add(1);
        if !self.damage.report(CorruptionReport { offset: location.offset(), lost: Some(lost) }) {
            // This loss will not be reported, so followers would not learn of it.
            self.log.invalidate_positions();
        }
    }

    pub(crate) fn on_flash(&self, hash: KeyHash) -> Option<FlashPlace> {
        self.flash.as_ref()?.tier.find(hash)
    }

    /// Whether eviction waits until the disk has caught up.
    #[inline]
    pub(super) fn is_eviction_blocked(&self) -> bool {
        self.flash.as_ref().is_some_and(|flash| flash.tier.is_blocked())
    }

    pub(super) fn is_flash_stalled(&self) -> bool {
        self.flash.as_ref().is_some_and(|flash| flash.tier.is_stalled())
    }

    /// Starts to load a record from flash.
    pub(crate) fn load(&mut self, place: FlashPlace, purpose: Purpose) {
        if let Some(flash) = &mut self.flash {
            flash.tier.load(place, purpose);
        }
    }

    /// Offers a live record to flash, and removes it from the memory if flash takes it.
    #[inline(never)]
    pub(super) fn demote(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        (place, may_copy): (Place, bool),
        now: Now,
    ) -> Demotion {
        let Some(flash) = &mut self.flash else { return Demotion::Refused };
        let view = RecordView::at(&shared.arena, place.location);
        match flash.demote(shared, &self.log.writers, (hash, view), may_copy, now) {
            Demotion::Done => {}
            other => return other,
        }
        self.log.keep_for_followers(shared, &mut self.records, place.location);
        // The dead record needs no access word. Cursors see by it whether flash still has this
        // value.
        if shared.options.log_changes
            && let Some(on_flash) = self.on_flash(hash)
        {
            view.set_access(on_flash.tag());
        }
        self.drop_record(shared, place);
        Demotion::Done
    }

    /// Changes a record's expiry, also for its slab or extent, and for a sweep of that slab.
    pub(super) fn set_expiry(&mut self, shared: &Shared, view: RecordView<'_>, expiry: Expiry) {
        view.set_expiry(expiry);
        let records = &mut self.records;
        let id = match records.home_of(shared, view.location()) {
            Home::Slab(id) => id,
            Home::Extent(id) => return records.extents.set_expiry(id, expiry),
        };
        let span = &mut records.slabs.get_mut(id).expiry;
        let earliest = span.earliest();
        span.include(expiry);
        if span.earliest() != earliest {
            records.slabs.rerank(id);
        }
        if let Some(walk) = self.walk.as_mut().filter(|walk| walk.id == id) {
            walk.remaining_expiry.include(expiry);
        }
    }
}
