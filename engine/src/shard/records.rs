//! The records of a shard in memory: their slabs and extents, the index, and their counters.
//!
//! Other threads read without a lock, so a record is complete before the index points to it.

mod growth;

use super::packed::PackedLedger;
use crate::marks::Replacements;
use crate::version::Version;
use std::sync::atomic::Ordering;

use crate::extent::{ExtentId, ExtentState, Extents};
use crate::hash::{KeyHash, ShardId};
use crate::home::{Home, LogOrder};
use crate::index::scan::IndexEntry;
use crate::index::{Index, Place};
use crate::limits::TOMBSTONE_PERCENT;
use crate::lock::LockLedger;
use crate::memory::Reservation;
use crate::pool::SlabNumber;
use crate::record::{Draft, Location, RecordKind, RecordView, publish};
use crate::shard::heaps::ShardHeaps;
use crate::shard::retired::{RetiredBlock, RetiredMemory};
use crate::shard::vacancies::Vacancies;
use crate::shared::{ShardShared, Shared};
use crate::slab::{Queue, SlabId, Slabs};
use crate::time::Now;

/// The only writer of a shard's index. Each change marks the record that it displaces, and returns
/// it as a [`DeadRecord`].
pub(crate) struct Records {
    id: ShardId,
    index: Index,
    pub(crate) slabs: Slabs,
    pub(crate) extents: Extents,
    pub(crate) heaps: ShardHeaps,
    pub(crate) vacancies: Vacancies,
    pub(super) retired: RetiredMemory,
    pub(super) locks: LockLedger,
    pub(crate) packed: PackedLedger,
    /// The records that running full copies will send again, or remove.
    pub(super) replacements: Replacements,
}

/// A record that is in the log, but not yet in the index.
#[derive(Clone, Copy)]
pub(super) struct NewRecord {
    pub(super) location: Location,
    pub(super) bytes: u64,
    pub(super) kind: RecordKind,
}

impl NewRecord {
    #[inline(always)]
    pub(super) fn of(draft: &Draft<'_>, location: Location) -> Self {
        Self { location, bytes: draft.shape().total() as u64, kind: draft.kind }
    }
}

/// A record that has left the index.
#[must_use = "its memory must be retired, or held for followers"]
pub(super) struct DeadRecord {
    /// Its slab or extent, if that has no live record left.
    pub(super) emptied: Option<Home>,
    /// Set for a tombstone of which the log has no copy.
    pub(super) tombstone: Option<Location>,
}

impl Records {
    pub(super) fn new(shared: &Shared, id: ShardId) -> Self {
        let catalog = shared.pool.catalog.as_ref().map(|it| it.of_shard(id.0));
        Self {
            id,
            index: Index::new(&shared.shards[usize::from(id.0)].index),
            slabs: Slabs::new(shared.slab_bytes, catalog.clone()),
            extents: Extents::new(catalog),
            heaps: ShardHeaps::new(id),
            vacancies: Vacancies::default(),
            retired: RetiredMemory::default(),
            locks: LockLedger::default(),
            packed: PackedLedger::default(),
            replacements: Replacements::default(),
        }
    }

    #[inline]
    pub(crate) fn part<'s>(&self, shared: &'s Shared) -> &'s ShardShared {
        &shared.shards[usize::from(self.id.0)]
    }

    #[inline]
    pub(crate) fn index(&self) -> &Index {
        &self.index
    }

    /// Bytes of the live records that have no extent.
    #[inline]
    pub(super) fn live_in_slabs(&self, shared: &Shared) -> u64 {
        self.part(shared)
            .counters
            .bytes
            .value()
            .saturating_sub(self.extents.queue_bytes().iter().sum())
    }

    /// Whether tombstones of evicted records may use `bytes` more. While another node is
    /// disconnected, every removed record would leave one, until nothing else was left. `forgotten`
    /// covers those that are removed without a tombstone.
    pub(super) fn has_room_for_tombstones(&self, shared: &Shared, bytes: usize) -> bool {
        let count = self.part(shared).counters.tombstones.value();
        count * bytes as u64 <= shared.share_bytes() * TOMBSTONE_PERCENT / 100
    }

    /// Finds the record of a key, whatever its state.
    #[inline(always)]
    pub(crate) fn find(&self, shared: &Shared, hash: KeyHash, key: &[u8]) -> Option<Place> {
        let same_key = |location| RecordView::at(&shared.arena, location).has_key(key);
        self.index.find(&self.part(shared).index, hash, same_key)
    }

    /// Like [`Records::find`], for the key with this hash.
    pub(crate) fn find_hash(&self, shared: &Shared, hash: KeyHash) -> Option<Place> {
        let is_same = |location| RecordView::at(&shared.arena, location).hash() == hash;
        self.index.find(&self.part(shared).index, hash, is_same)
    }

    /// The index entry that refers to the record at `location`.
    #[inline(always)]
    pub(crate) fn place_of(
        &self,
        shared: &Shared,
        hash: KeyHash,
        location: Location,
    ) -> Option<Place> {
        self.index.find(&self.part(shared).index, hash, |other| other == location)
    }

    /// The slab or extent of a record in the log.
    #[inline(always)]
    pub(crate) fn home_of(&self, shared: &Shared, location: Location) -> Home {
        match shared.slab_id_at(location.offset()).load(Ordering::Relaxed).checked_sub(1) {
            Some(id) => Home::Slab(SlabId(id)),
            None => Home::Extent(self.extents.of(&shared.arena, location)),
        }
    }

    /// The small or the main queue: the one that a record is in.
    #[inline(always)]
    pub(super) fn queue_of(&self, shared: &Shared, location: Location) -> Queue {
        match self.home_of(shared, location) {
            Home::Slab(id) => self.slabs.get(id).queue.base(),
            Home::Extent(id) => self.extents.get(id).queue,
        }
    }

    #[inline]
    pub(crate) fn log_order(&self) -> LogOrder<'_> {
        LogOrder { slabs: &self.slabs, extents: &self.extents }
    }

    /// Adds a new key. Returns false if too many keys have its hash: make room, or call
    /// [`Records::abandon`].
    #[inline(always)]
    pub(super) fn insert(&mut self, shared: &Shared, hash: KeyHash, new: NewRecord) -> bool {
        let read = |location| RecordView::at(&shared.arena, location).hash();
        let inserted = self.index.insert(&self.part(shared).index, hash, new.location, read);
        if inserted.is_ok() {
            self.count(shared, new);
        }
        inserted.is_ok()
    }

    /// Gives up a record that has found no place in the index.
    pub(super) fn abandon(&mut self, shared: &Shared, new: NewRecord) -> DeadRecord {
        self.count(shared, new);
        self.mark_dead(shared, new.location)
    }

    #[inline(always)]
    pub(super) fn replace(&mut self, shared: &Shared, place: Place, new: NewRecord) -> DeadRecord {
        self.count(shared, new);
        self.index.replace(&self.part(shared).index, place, new.location);
        self.mark_dead(shared, place.location)
    }

    /// Replaces a record with its copy.
    #[inline]
    pub(super) fn relocate(
        &mut self,
        shared: &Shared,
        place: Place,
        copy: NewRecord,
    ) -> DeadRecord {
        DeadRecord { tombstone: None, ..self.replace(shared, place, copy) }
    }

    /// Copies a record to another extent. It keeps its place in the log and in its queue, and its
    /// checksum: a new one would hide corruption. Returns false if there is no memory.
    pub(super) fn relocate_extent(&mut self, shared: &Shared, id: ExtentId, place: Place) -> bool {
        let (old, bytes) = (self.extents.get(id).memory(), self.extents.get(id).bytes());
        let Some(new) = self.heaps.allocate(shared, bytes, shared.pool.hard_limit()) else {
            return false;
        };
        let view = RecordView::at(&shared.arena, place.location);
        let reservation = Reservation { offset: new.1.record_offset(), bytes: bytes as usize };
        let location = publish(&shared.arena, reservation, &view.exact_draft());
        self.extents.move_to(&shared.arena, id, new);
        self.index.replace(&self.part(shared).index, place, location);
        view.set_dead();
        self.heaps.retire(shared, old, bytes);
        true
    }

    #[inline(always)]
    pub(super) fn remove(&mut self, shared: &Shared, place: Place) -> DeadRecord {
        // In this order, so that no crash brings back a key that a reader has missed.
        let dead = self.mark_dead(shared, place.location);
        self.index.remove(&self.part(shared).index, place);
        dead
    }

    /// Like [`Records::remove`], for a record whose key is corrupted.
    pub(super) fn remove_entry(&mut self, shared: &Shared, entry: &IndexEntry) -> DeadRecord {
        self.index.remove_entry(&self.part(shared).index, entry);
        self.mark_dead(shared, entry.location)
    }

    /// Stops counting the records of a corrupted slab or extent that no scan has found.
    pub(super) fn write_off(&mut self, shared: &Shared, home: Home) {
        let (keys, bytes) = match home {
            Home::Slab(id) => {
                let slab = self.slabs.get_mut(id);
                (std::mem::take(&mut slab.records), std::mem::take(&mut slab.live))
            }
            Home::Extent(id) if self.extents.get(id).state == ExtentState::Damaged => {
                (1, self.extents.get(id).bytes())
            }
            Home::Extent(_) => (0, 0),
        };
        self.index.subtract_keys(u64::from(keys));
        self.part(shared).counters.bytes.sub(bytes);
    }

    #[inline(always)]
    fn count(&self, shared: &Shared, new: NewRecord) {
        let counters = &self.part(shared).counters;
        counters.bytes.add(new.bytes);
        if new.kind == RecordKind::Tombstone {
            counters.tombstones.add(1);
        }
    }

    /// Marks a record as dead. Its length may be corrupted, so the
    /// last record of a slab releases all remaining bytes.
    #[inline(always)]
    pub(super) fn mark_dead(&mut self, shared: &Shared, location: Location) -> DeadRecord {
        let view = RecordView::at(&shared.arena, location);
        if view.is_lock() {
            self.uncount_lock(shared, view);
        } else if view.is_packed() {
            self.packed.remove(&self.part(shared).packing, view);
        }
        let counters = &self.part(shared).counters;
        let tombstone = (view.kind() == RecordKind::Tombstone).then_some(location);
        if tombstone.is_some() {
            counters.tombstones.lower(1);
        }
        view.set_dead();
        let id = match self.home_of(shared, location) {
            Home::Slab(id) => id,
            Home::Extent(id) => {
                return DeadRecord { emptied: self.mark_extent_dead(shared, id), tombstone };
            }
        };
        let slab = self.slabs.get_mut(id);
        assert!(slab.records > 0, "a record is marked dead only once");
        slab.records -= 1;
        let is_empty = slab.records == 0;
        let bytes = if is_empty { slab.live } else { slab.live.min(view.total() as u64) };
        slab.live -= bytes;
        counters.bytes.sub(bytes);
        if slab.live < slab.live_min {
            self.slabs.rerank(id);
        }
        DeadRecord { emptied: is_empty.then_some(Home::Slab(id)), tombstone }
    }

    #[inline(never)]
    fn mark_extent_dead(&mut self, shared: &Shared, id: ExtentId) -> Option<Home> {
        let extent = self.extents.get(id);
        self.part(shared).counters.bytes.sub(extent.bytes());
        match extent.state {
            ExtentState::Live => return Some(Home::Extent(id)),
            ExtentState::Damaged => self.extents.set_aside(id, ExtentState::Evacuated),
            ExtentState::Evacuated | ExtentState::Held => panic!("a record is marked dead twice"),
        }
        None
    }

    pub(super) fn add_slab(
        &mut self,
        shared: &Shared,
        number: SlabNumber,
        queue: Queue,
        class: usize,
    ) -> SlabId {
        let id = self.slabs.add(number, queue, class);
        shared.slab_ids.as_slice()[number.0 as usize].store(id.0 + 1, Ordering::Relaxed);
        id
    }

    /// Takes a slab or an extent without live records out of the log.
    pub(super) fn retire(&mut self, shared: &Shared, home: Home) {
        match home {
            Home::Slab(id) => {
                self.slabs.retire(id);
                shared.pool.retire_slab();
                self.retired.push(shared, RetiredBlock::Slab(id));
            }
            Home::Extent(id) => {
                let extent = self.extents.remove(id);
                self.heaps.retire(shared, extent.memory(), extent.bytes());
            }
        }
    }

    /// Releases retired memory that no reader can access any more.
    pub(super) fn recycle(&mut self, shared: &Shared) {
        self.recycle_blocks(shared);
        self.heaps.stamp(shared);
        self.heaps.recycle(shared);
    }

    /// Like [`Records::recycle`], without extents.
    pub(super) fn recycle_blocks(&mut self, shared: &Shared) {
        while let Some(block) = self.retired.take_passed(shared) {
            match block {
                RetiredBlock::Slab(id) => self.recycle_slab(shared, id),
                RetiredBlock::OlderTable { table, bytes } => {
                    self.index.release(&self.part(shared).index, table);
                    shared.pool.recycle(bytes);
                }
            }
        }
    }

    fn recycle_slab(&mut self, shared: &Shared, id: SlabId) {
        let slab = self.slabs.remove(id);
        shared.slab_ids.as_slice()[slab.number.0 as usize].store(0, Ordering::Relaxed);
        shared.pool.recycle_slab(&shared.arena, slab.number);
    }

    /// Counts a record with the mark of a lock, which the index is about to refer to.
    #[cold]
    pub(super) fn count_lock(&mut self, shared: &Shared, lock: &Draft<'_>) {
        if lock.kind == RecordKind::Value {
            self.locks.add(lock.expiry, lock.shape().total() as u64);
            self.publish_locks(shared);
        }
    }

    /// Counts a packed record, which the index is about to refer to.
    #[cold]
    pub(super) fn count_packed(&mut self, shared: &Shared, draft: &Draft<'_>) {
        self.packed.add(&self.part(shared).packing, draft);
    }

    #[cold]
    pub(super) fn uncount_lock(&mut self, shared: &Shared, lock: RecordView<'_>) {
        if lock.kind() == RecordKind::Value {
            self.locks.remove(lock.expiry(), lock.total() as u64);
            self.publish_locks(shared);
        }
    }

    #[inline]
    pub(super) fn expire_locks(&mut self, shared: &Shared, now: Now) {
        if self.locks.expire(now) {
            self.publish_locks(shared);
        }
    }

    fn publish_locks(&self, shared: &Shared) {
        let (counters, usage) = (&self.part(shared).counters, self.locks.total());
        counters.locks.set(usage.count);
        counters.lock_bytes.set(usage.bytes);
    }

    /// The latest version when a late record was last added to `home`. A follower has that record
    /// if it has a higher position of this shard.
    pub(crate) fn late_at(&self, home: Home) -> Version {
        match home {
            Home::Slab(id) => self.slabs.get(id).late_at,
            Home::Extent(id) => self.extents.get(id).late_at,
        }
    }

    /// The version up to which followers need a slab or an extent, even when its records are dead.
    pub(super) fn lost(&self, home: Home) -> Version {
        match home {
            Home::Slab(id) => self.slabs.get(id).lost_max,
            Home::Extent(id) => self.extents.get(id).lost,
        }
    }

    /// The version up to which followers need the deletes in a slab. Extents hold no deletes.
    pub(super) fn lost_delete(&self, home: Home) -> Version {
        match home {
            Home::Slab(id) => self.slabs.get(id).lost_delete_max,
            Home::Extent(_) => Version::ZERO,
        }
    }

    /// Notes that followers below `needed` lack a dead record.
    #[inline]
    pub(super) fn keep_until(&mut self, shared: &Shared, view: RecordView<'_>, needed: Version) {
        let lost = match self.home_of(shared, view.location()) {
            Home::Slab(id) => {
                let slab = self.slabs.get_mut(id);
                if view.is_delete() {
                    slab.lost_delete_max = slab.lost_delete_max.max(needed);
                }
                &mut slab.lost_max
            }
            Home::Extent(id) => &mut self.extents.get_mut(id).lost,
        };
        *lost = needed.max(*lost);
    }

    /// Counts a record that was just appended as dead. Followers below `needed` lack it.
    pub(super) fn hand_to_followers(
        &mut self,
        shared: &Shared,
        location: Location,
        needed: Version,
    ) {
        let Home::Slab(id) = self.home_of(shared, location) else {
            unreachable!("touches and tombstones are small")
        };
        let slab = self.slabs.get_mut(id);
        slab.records -= 1;
        slab.live -= RecordView::at(&shared.arena, location).total() as u64;
        self.keep_until(shared, RecordView::at(&shared.arena, location), needed);
    }

    /// The record at a location, unless its lengths are impossible there.
    pub(crate) fn plausible_record<'s>(
        &self,
        shared: &'s Shared,
        location: Location,
    ) -> Option<RecordView<'s>> {
        let home = self.log_order().get(self.home_of(shared, location));
        let end = home.start + home.filled;
        let view = RecordView::at(&shared.arena, location);
        view.is_plausible(end - location.offset()).then_some(view)
    }

    /// The record of a key in any state, unless its length is corrupted.
    pub(super) fn record_of<'s>(
        &self,
        shared: &'s Shared,
        hash: KeyHash,
        key: &[u8],
    ) -> Option<RecordView<'s>> {
        let view = RecordView::at(&shared.arena, self.find(shared, hash, key)?.location);
        shared.has_plausible_length(view).then_some(view)
    }

    /// Bytes reserved for the growth of the index. Without evictions slabs could use all memory,
    /// and the index could never grow: so memory is reserved once the next table is close.
    pub(super) fn index_bytes_held(&self, shared: &Shared) -> u64 {
        self.index().upcoming_bytes(&self.part(shared).index, shared.small_table_bytes())
    }
}
