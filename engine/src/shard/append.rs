//! Appending records (reserve memory, fill it, publish its location) and removing them.
//!
//! Only the thread that holds the shard runs this code. It changes the shard's slabs, index and
//! counters, and takes memory from the pool that all shards share. Other threads read without a
//! lock meanwhile, so a record is complete before the index points to it, and an empty slab is
//! retired instead of being reused at once.

use std::sync::atomic::Ordering;

use crate::expiry::ttl_class;
use crate::hash::KeyHash;
use crate::index::Place;
use crate::index::scan::IndexEntry;
use crate::limits::{GROW_HOMES_PER_INSERT, TOMBSTONE_PERCENT};
use crate::memory::{Reservation, whole_pages};
use crate::record::{
    CREDIT_OF_A_STORE, CREDIT_OF_AN_ACCESS, Draft, Location, RecordKind, RecordView, TOKEN_EVICTED,
    TOKEN_EXPIRED, TOKEN_LATE, TOKEN_LOCK, publish, with_credit,
};
use crate::shard::retired::RetiredBlock;
use crate::shard::{Owner, RemovalReason};
use crate::shared::{Shared, Shortage};
use crate::slab::{Queue, RUN_MARGIN, SlabId, SlabState};
use crate::time::{Expiry, Now};

/// Shards with fewer slabs than this use fewer time-to-live classes.
const SLABS_FOR_ALL_CLASSES: u64 = 512;
/// Insertions whose share of the index's growth is done at once, which costs less per key.
const INSERTS_PER_GROWTH_STEP: u64 = 8;
/// Records that one round of `make_room` reclaims.
const RECORDS_PER_ROUND: usize = 64;
/// Maximum number of `make_room` rounds in one turn. All clients of the worker wait for them, so
/// further writes exceed the limit or wait for the next turn.
const ROUNDS_PER_TURN: u64 = 32;
/// Rounds per slab after which even frequently read records are evicted: readers can raise credits
/// as fast as the queues lower them.
const ROUNDS_BEFORE_FORCE: u64 = 64;

/// Counts the rounds of reclamation that writes have run in `make_room`.
#[derive(Debug, Default)]
pub(super) struct ReclaimRounds {
    /// Rounds in the current turn.
    pub(super) in_turn: u64,
    /// Rounds since a write last found room.
    since_success: u64,
}

impl Owner {
    pub(super) fn class(&self, shared: &Shared, expiry: Expiry, now: Now) -> usize {
        let slabs_bytes =
            SLABS_FOR_ALL_CLASSES * shared.slab_bytes * u64::from(shared.options.shards);
        ttl_class(expiry, now, shared.pool.limit() < slabs_bytes)
    }

    /// Publishes `draft` as the record of its key, replacing any existing one. Call
    /// [`Owner::make_room`] first, and note that it may move or evict the existing record.
    pub(crate) fn put(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        draft: &Draft<'_>,
        now: Now,
    ) -> Result<Location, Shortage> {
        self.put_over(shared, hash, draft, self.find(shared, hash, draft.key), now)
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
        let (queue, access) = self.initial_queue(shared, hash, draft.access, present);
        let draft = &Draft { access, ..*draft };
        let location = self.append(shared, draft, queue, now, bytes_max);
        let location = location.ok_or_else(|| shared.shortage(draft.shape().total() as u64))?;
        self.log.changes += 1;
        let counters = &self.part(shared).counters;
        counters.total_items.add(1);
        counters.bytes.add(draft.shape().total() as u64);
        if draft.kind == RecordKind::Tombstone {
            counters.tombstones.add(1);
        }
        match present {
            Some(place) => {
                self.index.replace(&self.part(shared).index, place, location);
                self.mark_dead(shared, place.location);
            }
            None => self.insert(shared, hash, location, now)?,
        }
        Ok(location)
    }

    /// Returns the initial queue and access word of a record. An overwrite keeps the queue and half
    /// of the credit of its key. A key that was evicted recently belongs in the main queue
    /// (S3-FIFO, section 4.2), and its return counts as an access.
    fn initial_queue(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        access: u32,
        present: Option<Place>,
    ) -> (Queue, u32) {
        let ghost = || self.index.take_ghost(&self.part(shared).index, hash);
        match present {
            Some(place) => {
                let credit = RecordView::at(&shared.arena, place.location).credit() / 2;
                let queue = self.slabs.get(self.slab_of(shared, place.location)).queue.base();
                (queue, with_credit(access, credit.max(CREDIT_OF_A_STORE)))
            }
            None => match ghost() {
                Some(queue) => {
                    self.reclaimer.balance.count_return(queue);
                    (Queue::Main, with_credit(access, CREDIT_OF_A_STORE + CREDIT_OF_AN_ACCESS))
                }
                None => (Queue::Small, access),
            },
        }
    }

    /// Adds a key to the index. If too many keys have the same hash, evicts a record of their
    /// bucket, because no size of the index would separate them.
    ///
    /// Errors: too many keys have this hash, and evictions are off or all of them are locks.
    pub(super) fn insert(
        &mut self,
        shared: &Shared,
        hash: KeyHash,
        location: Location,
        now: Now,
    ) -> Result<(), Shortage> {
        if !self.try_insert(shared, hash, location) {
            self.part(shared).counters.crowded.add(1);
            if !shared.options.evictions || !self.evict_neighbour(shared, hash, now) {
                self.mark_dead(shared, location);
                return Err(Shortage::Permanent);
            }
            assert!(
                self.try_insert(shared, hash, location),
                "the eviction freed a place in the key's bucket"
            );
        }
        if self.index.insertions().is_multiple_of(INSERTS_PER_GROWTH_STEP) {
            self.grow_index(shared, INSERTS_PER_GROWTH_STEP * GROW_HOMES_PER_INSERT, now);
        }
        Ok(())
    }

    fn try_insert(&mut self, shared: &Shared, hash: KeyHash, location: Location) -> bool {
        let read = |location| RecordView::at(&shared.arena, location).hash();
        self.index.insert(&self.part(shared).index, hash, location, read).is_ok()
    }

    /// Evicts the least recently accessed record in the full bucket of `hash`. Returns false if the
    /// bucket has only locks.
    fn evict_neighbour(&mut self, shared: &Shared, hash: KeyHash, now: Now) -> bool {
        let record = |entry: &IndexEntry| RecordView::at(&shared.arena, entry.location);
        let neighbours = self.index.neighbours(&self.part(shared).index, hash);
        let evictable = neighbours.filter(|entry| !record(entry).is_held_lock());
        let Some(victim) = evictable.max_by_key(|it| record(it).idle_seconds(now.seconds)) else {
            return false;
        };
        let own_hash = record(&victim).hash();
        match self.index.find(&self.part(shared).index, own_hash, |it| it == victim.location) {
            None => self.remove_unreadable(shared, &victim),
            Some(place) => {
                let reason = RemovalReason::EqualHashes;
                self.note_eviction(shared, own_hash, victim.location, reason, now);
                self.remove_key(shared, place);
            }
        }
        true
    }

    /// Ensures that `bytes` can be appended. A shard that uses more than its share of the memory
    /// evicts immediately, as far as the length of a turn allows. Any other shard may exceed the
    /// limit, and the shards above their share evict in their next turns.
    pub(crate) fn make_room(
        &mut self,
        shared: &Shared,
        bytes: usize,
        expiry: Expiry,
        now: Now,
    ) -> Result<(), Shortage> {
        let bytes = bytes as u64;
        let class = self.class(shared, expiry, now);
        if bytes + shared.low_bytes > shared.pool.configured() {
            return Err(Shortage::Permanent);
        }
        self.reclaim_for_write(shared, now);
        let is_run = bytes > shared.run_bytes_min;
        if !is_run && self.has_open_slabs(shared, bytes, class) {
            return Ok(());
        }
        self.recycle(shared);
        let bytes = if is_run { whole_pages(bytes + RUN_MARGIN) } else { shared.slab_bytes };
        while !shared
            .pool
            .has(bytes, shared.pool.limit().saturating_sub(self.index_bytes_held(shared)))
        {
            shared.pool.add_demand(bytes);
            let is_forced = self.reclaimer.rounds.since_success
                > ROUNDS_BEFORE_FORCE * (self.slabs.used() + 16);
            let can_wait = shared.options.evictions && self.bytes_held() <= shared.share_bytes();
            let has_to_wait =
                self.reclaimer.rounds.in_turn >= ROUNDS_PER_TURN || self.is_eviction_blocked();
            // Evicted memory can be reused only in a later turn, so evicting helps only while other
            // memory is free.
            if can_wait
                || has_to_wait
                || shared.pool.writable() < bytes
                || !(self.reclaim(shared, now, RECORDS_PER_ROUND, is_forced)
                    || self.release_all(shared))
            {
                let may_exceed =
                    shared.options.evictions && shared.pool.has(bytes, shared.limit_for(is_run));
                if may_exceed && !shared.has_to_yield(bytes) {
                    break;
                }
                let is_temporary = may_exceed || has_to_wait;
                return Err(if is_temporary {
                    Shortage::Temporary
                } else {
                    shared.shortage(bytes)
                });
            }
            self.reclaimer.rounds.in_turn += 1;
            self.reclaimer.rounds.since_success += 1;
        }
        self.reclaimer.rounds.since_success = 0;
        Ok(())
    }

    /// Whether a record fits into the open slabs of both queues.
    #[inline]
    fn has_open_slabs(&self, shared: &Shared, bytes: u64, class: usize) -> bool {
        [Queue::Small, Queue::Main].into_iter().all(|queue| {
            let open = self.slabs.open(queue, class);
            open.is_some_and(|id| self.slabs.get(id).filled + bytes <= shared.slab_bytes)
        })
    }

    /// Bytes reserved for the growth of the index. Without evictions slabs could use all memory,
    /// and the index could never grow: so memory is reserved once the next table is close.
    fn index_bytes_held(&self, shared: &Shared) -> u64 {
        if shared.options.evictions {
            return 0;
        }
        self.index.upcoming_bytes(&self.part(shared).index, shared.small_table_bytes())
    }

    /// Appends a record to the open slab of its queue and class, or as a run. Returns `None` if the
    /// node would then use more than `bytes_max` bytes.
    pub(super) fn append(
        &mut self,
        shared: &Shared,
        draft: &Draft<'_>,
        queue: Queue,
        now: Now,
        bytes_max: u64,
    ) -> Option<Location> {
        let bytes = draft.shape().total();
        let class = self.class(shared, draft.expiry, now);
        let id = match self.slabs.open(queue, class) {
            _ if bytes as u64 > shared.run_bytes_min => {
                self.open_run(shared, draft, queue, class, bytes_max)?
            }
            Some(id) if self.slabs.get(id).filled + bytes as u64 <= shared.slab_bytes => id,
            _ => self.open_slab(shared, queue, class, bytes_max)?,
        };
        let slab = self.slabs.get_mut(id);
        let offset = slab.start(shared.slab_bytes) + slab.filled;
        slab.filled += bytes as u64;
        slab.records += 1;
        slab.live += bytes as u64;
        slab.expiry.include(draft.expiry);
        slab.version_max = slab.version_max.max(draft.version);
        if draft.kind == RecordKind::Tombstone {
            slab.tombstone_bytes += bytes as u64;
        }
        if draft.token & (TOKEN_LATE | TOKEN_LOCK) != 0 {
            slab.has_late |= draft.token & TOKEN_LATE != 0;
            if draft.token & TOKEN_LOCK != 0 {
                self.count_lock(shared, draft);
            }
        }
        shared.arena.prefetch_ahead(offset);
        Some(publish(&shared.arena, Reservation { offset, bytes }, draft))
    }

    fn open_slab(
        &mut self,
        shared: &Shared,
        queue: Queue,
        class: usize,
        bytes_max: u64,
    ) -> Option<SlabId> {
        if self.is_bulk_loading() || shared.pool.fill_rate.is_high() {
            shared.pool.warm_up(&shared.arena);
        }
        let number = shared.pool.take_slab(&shared.arena, bytes_max)?;
        if let Some(full) = self.slabs.open(queue, class) {
            self.slabs.seal(queue, class);
            self.retire_if_dead(shared, full);
        }
        let id = self.slabs.add(number, queue, class, 0);
        shared.ids.as_slice()[number.0 as usize].store(id.0, Ordering::Relaxed);
        Some(id)
    }

    fn open_run(
        &mut self,
        shared: &Shared,
        draft: &Draft<'_>,
        queue: Queue,
        class: usize,
        bytes_max: u64,
    ) -> Option<SlabId> {
        let bytes = draft.shape().total() as u64 + RUN_MARGIN;
        let number = match draft.received {
            Some(run) => run.number,
            None => shared.pool.take_run(&shared.arena, bytes, bytes_max)?,
        };
        let id = self.slabs.add(number, queue, class, bytes);
        shared.ids.as_slice()[number.0 as usize].store(id.0, Ordering::Relaxed);
        Some(id)
    }

    /// Removes an expired or evicted key. Leaves a tombstone of its version if an older record may
    /// still arrive from another node that accepts writes.
    pub(super) fn remove_or_tombstone(&mut self, shared: &Shared, place: Place, now: Now) {
        let view = RecordView::at(&shared.arena, place.location);
        if self.may_be_restored(view)
            && view.kind() == RecordKind::Value
            && !view.is_flushed(self.flushed(shared))
        {
            let token = if view.expiry().is_past(now) { TOKEN_EXPIRED } else { TOKEN_EVICTED };
            let tombstone = Draft { token, ..Draft::tombstone(view.version(), view.key(), now) };
            if self.has_room_for_tombstones(shared, tombstone.shape().total())
                && let Some(location) =
                    self.append(shared, &tombstone, Queue::Small, now, shared.pool.hard_limit())
            {
                let part = self.part(shared);
                part.counters.bytes.add(tombstone.shape().total() as u64);
                part.counters.tombstones.add(1);
                self.index.replace(&part.index, place, location);
                return self.mark_dead(shared, place.location);
            }
        }
        self.remove_key(shared, place);
    }

    /// Whether an older record of this key may still arrive from another node that accepts writes.
    pub(super) fn may_be_restored(&self, view: RecordView<'_>) -> bool {
        self.exchanged.is_some_and(|exchanged| view.version() > exchanged)
    }

    /// Whether tombstones of evicted records may use `bytes` more. While another node is
    /// disconnected, every removed record would leave one, until nothing else was left. `forgotten`
    /// covers those that are removed without a tombstone.
    fn has_room_for_tombstones(&self, shared: &Shared, bytes: usize) -> bool {
        let count = self.part(shared).counters.tombstones.value();
        count * bytes as u64 <= shared.share_bytes() * TOMBSTONE_PERCENT / 100
    }

    /// Whether a tombstone may still be needed to reject an older record from another node that
    /// accepts writes.
    pub(super) fn is_tombstone_needed(&self, shared: &Shared, view: RecordView<'_>) -> bool {
        view.kind() == RecordKind::Tombstone
            && self.may_be_restored(view)
            && self.has_room_for_tombstones(shared, view.total())
    }

    /// Removes a key without a tombstone and marks its record as dead.
    pub(crate) fn remove_key(&mut self, shared: &Shared, place: Place) {
        self.log_removal(shared, place.location);
        self.drop_record(shared, place);
    }

    /// Removes a key without logging the removal.
    pub(crate) fn drop_record(&mut self, shared: &Shared, place: Place) {
        self.index.remove(&self.part(shared).index, place);
        self.mark_dead(shared, place.location);
    }

    /// Marks a record as dead after its index entry is gone. Its length may be corrupted, so the
    /// last record of a slab releases all remaining bytes.
    pub(super) fn mark_dead(&mut self, shared: &Shared, location: Location) {
        let view = RecordView::at(&shared.arena, location);
        view.set_dead();
        if view.is_lock() {
            self.uncount_lock(shared, view);
        }
        let id = self.slab_of(shared, location);
        let slab = self.slabs.get_mut(id);
        assert!(slab.records > 0, "a record is marked dead only once");
        slab.records -= 1;
        let bytes = if slab.records == 0 { slab.live } else { slab.live.min(view.total() as u64) };
        slab.live -= bytes;
        let counters = &self.part(shared).counters;
        counters.bytes.sub(bytes);
        if view.kind() == RecordKind::Tombstone {
            counters.tombstones.lower(1);
        }
        self.retire_if_dead(shared, id);
    }

    /// Retires a sealed slab without live records, unless a job is walking it or followers need it.
    pub(super) fn retire_if_dead(&mut self, shared: &Shared, id: SlabId) {
        let slab = self.slabs.get(id);
        let in_job = self.reclaimer.job.as_ref().is_some_and(|job| job.id == id);
        if slab.state != SlabState::Sealed || slab.records != 0 || in_job {
            return;
        }
        if self.is_needed(id) { self.hold(shared, id) } else { self.retire(shared, id) }
    }

    pub(super) fn retire(&mut self, shared: &Shared, id: SlabId) {
        let slab = self.slabs.get(id);
        let (is_run, run_bytes, lost) = (slab.is_run(), slab.run_bytes, slab.lost_max);
        self.forget(lost);
        self.slabs.retire(id);
        if is_run {
            shared.pool.retire_run(run_bytes)
        } else {
            shared.pool.retire_slab()
        }
        self.retired.push(shared, RetiredBlock::Slab(id));
    }
}
