//! Decides when memory is reclaimed: before a write, and in the background of each turn.
//!
//! A freed slab returns to the pool, but a freed extent becomes a hole in its heap. So there are
//! two kinds of shortage:
//!
//! | short of | remedy, in this order |
//! |---|---|
//! | memory in the pool | return long holes to the kernel, join short ones, reclaim records |
//! | useful holes, in a full cache | join short holes, reclaim records |
//!
//! Under a steady load only the second occurs, which needs no system call and no page fault.

use std::sync::atomic::Ordering;

use crate::heap::{HeapKind, Span};
use crate::limits::SLAB_RECORD_BYTES_MAX;
use crate::memory::whole_pages;
use crate::shard::GroupRole;
use crate::shard::compaction::Compactor;
use crate::shard::hole_policy::{HolePolicy, Trim};
use crate::shard::reclaim::Reclaimer;
use crate::shard::storage::{Storage, slab_class};
use crate::shared::{Shared, Shortage};
use crate::slab::Queue;
use crate::time::{Expiry, Now};

/// Records that each write reclaims while memory is short.
const RECORDS_PER_WRITE: usize = 16;
/// The write of an extent may reclaim one more record per this many bytes.
const BYTES_PER_RECLAIMED: u64 = 64;
/// Records that one turn reclaims in the background.
const RECORDS_PER_TURN: usize = 256;
/// Records that one turn reclaims while the node exceeds its memory limit.
const RECORDS_PER_TURN_OVER_LIMIT: usize = 2048;
/// Records that one round of `make_room` reclaims.
const RECORDS_PER_ROUND: usize = 64;
/// Maximum number of `make_room` rounds in one turn. All clients of the worker wait for them, so
/// further writes exceed the limit or wait for the next turn.
const ROUNDS_PER_TURN: u64 = 32;
/// The work of one compaction, or of returning one hole, in records.
const RECORDS_PER_WINDOW: usize = 64;
/// While evictions can still provide holes, moving a byte counts as this many.
const EARLY_PRICE: i64 = 8;

/// The result of an attempt to free memory for the pool.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Relief {
    Progress,
    /// Enough extents are retired and wait for readers, or other shards evict.
    Pending,
    Impossible,
}

impl Relief {
    pub(super) fn is_progress(self) -> bool {
        self == Self::Progress
    }
}

/// Decides when the shard reclaims memory, and by which means.
#[derive(Default)]
pub(super) struct ReclaimPacer {
    pub(super) reclaimer: Reclaimer,
    compactor: Compactor,
    /// The rounds that writes have run in `make_room` in this turn.
    rounds: u64,
}

impl ReclaimPacer {
    pub(super) fn begin_turn(&mut self) {
        self.rounds = 0;
    }

    /// Whether writes have used a part of the turn's rounds.
    pub(super) fn has_made_room(&self) -> bool {
        self.rounds > 0
    }

    /// Ensures that `bytes` can be appended. A shard that uses more than its share of the memory
    /// evicts immediately, as far as the length of a turn allows. Any other shard may exceed the
    /// limit, and the shards above their share evict in their next turns.
    #[inline(always)]
    pub(crate) fn make_room(
        &mut self,
        shared: &Shared,
        storage: &mut Storage,
        bytes: usize,
        expiry: Expiry,
        now: Now,
    ) -> Result<(), Shortage> {
        let bytes = bytes as u64;
        if bytes + shared.low_bytes > shared.pool.configured() {
            return Err(Shortage::Permanent);
        }
        if bytes > SLAB_RECORD_BYTES_MAX {
            self.reclaim_for_extent(shared, storage, bytes, false, now);
            return self.reclaim_until_free(shared, storage, Some(bytes), now);
        }
        self.reclaim_for_write(shared, storage, now);
        let slabs = &storage.records.slabs;
        let open = slabs.open(Queue::Small, slab_class(shared, expiry, now));
        let fits = matches!(open, Some(id) if slabs.get(id).filled + bytes <= shared.slab_bytes);
        if fits && shared.options.evictions {
            Ok(())
        } else {
            self.reclaim_until_free(shared, storage, None, now)
        }
    }

    /// Reclaims memory until there is enough for a slab, or for an extent with these
    /// `record_bytes`.
    #[inline(never)]
    fn reclaim_until_free(
        &mut self,
        shared: &Shared,
        storage: &mut Storage,
        record_bytes: Option<u64>,
        now: Now,
    ) -> Result<(), Shortage> {
        let bytes = record_bytes.map_or(shared.slab_bytes, |it| whole_pages(Span::bytes_for(it)));
        let is_large = record_bytes.is_some_and(|it| it > shared.medium_bytes_max);
        let has_hole = |storage: &mut Storage| {
            record_bytes.is_some_and(|it| storage.records.heaps.with_hole(shared, it).is_some())
        };
        while !has_hole(storage) {
            storage.records.recycle(shared);
            let reserved = match shared.options.evictions {
                true => 0,
                false => storage.records.index_bytes_held(shared) + shared.margin_bytes(),
            };
            let limit = shared.pool.limit().saturating_sub(reserved);
            if shared.pool.has(bytes, limit) || has_hole(storage) {
                break;
            }
            shared.pool.add_demand(bytes + reserved);
            let can_wait = shared.options.evictions && storage.bytes_held() <= shared.share_bytes();
            let has_to_wait = self.rounds >= ROUNDS_PER_TURN || storage.is_eviction_blocked();
            // Evicted memory can be reused only in a later turn, so evicting helps only while other
            // memory is free.
            let relief = match can_wait || has_to_wait || shared.pool.writable() < bytes {
                true => Relief::Impossible,
                false => self.relieve_or_release(shared, storage, now, RECORDS_PER_ROUND),
            };
            if !relief.is_progress() {
                let may_exceed =
                    shared.options.evictions && shared.pool.has(bytes, shared.limit_for(is_large));
                if may_exceed && !shared.has_to_yield(bytes) {
                    break;
                }
                self.publish_surplus(shared, storage);
                let is_temporary = may_exceed || has_to_wait || relief == Relief::Pending;
                return Err(if is_temporary {
                    Shortage::Temporary
                } else {
                    shared.shortage(bytes)
                });
            }
            self.rounds += 1;
        }
        Ok(())
    }

    /// Reclaims some records for a write while memory is short. Only shards above their share of
    /// the memory do so: otherwise the shard with the most misses and writes would evict the most,
    /// and stay small.
    #[inline(always)]
    fn reclaim_for_write(&mut self, shared: &Shared, storage: &mut Storage, now: Now) {
        if shared.is_short() && storage.bytes_held() > shared.share_bytes() {
            self.relieve(shared, storage, now, RECORDS_PER_WRITE);
        }
    }

    /// Like [`ReclaimPacer::reclaim_for_write`], for a record of `bytes` that has an extent. In a
    /// full cache, it also reclaims the memory for the next ones.
    #[inline(never)]
    pub(super) fn reclaim_for_extent(
        &mut self,
        shared: &Shared,
        storage: &mut Storage,
        bytes: u64,
        is_allocated: bool,
        now: Now,
    ) {
        storage.records.heaps.recycle(shared);
        // In a long turn, records in parked holes would use up the margin that replicas need.
        if storage.log.followers.role == GroupRole::Primary {
            storage.records.heaps.park(shared, 0);
        }
        let share = shared.share_bytes();
        storage.records.heaps.note_write(shared, bytes, share, now.seconds);
        self.reclaim_for_write(shared, storage, now);
        if !shared.options.evictions {
            return;
        }
        self.compactor.earn(bytes, storage.records.heaps.take_regrown(), share);
        let wanted = storage.records.heaps.total_headroom(shared, share)
            + if is_allocated { 0 } else { bytes };
        let mut left = (RECORDS_PER_WRITE + (bytes / BYTES_PER_RECLAIMED) as usize)
            .min(RECORDS_PER_TURN_OVER_LIMIT);
        let is_large = bytes > shared.medium_bytes_max;
        while left > 0
            && HolePolicy::new(&storage.records.heaps, shared, share)
                .lacks((wanted, is_large), storage.bytes_held())
        {
            let work = self.provide_holes(shared, storage, (wanted, is_large), share, now);
            left = work.map_or(0, |work| left.saturating_sub(work));
        }
    }

    /// One step towards `wanted` bytes of useful holes. Returns its work in small records.
    fn provide_holes(
        &mut self,
        shared: &Shared,
        storage: &mut Storage,
        (wanted, is_large): (u64, bool),
        share: u64,
        now: Now,
    ) -> Option<usize> {
        let holes = HolePolicy::new(&storage.records.heaps, shared, share);
        let is_passed_on = match is_large.then(|| holes.for_large_records()).flatten() {
            Some(Trim::Release(bytes)) => {
                storage.records.heaps.release(shared, HeapKind::Private, bytes)
            }
            Some(Trim::Join) => self.compactor.compact_at(
                1,
                shared,
                storage,
                &mut self.reclaimer,
                HeapKind::Private,
                now,
            ),
            None => false,
        };
        if is_passed_on {
            return Some(RECORDS_PER_WINDOW);
        }
        let holes = HolePolicy::new(&storage.records.heaps, shared, share);
        let is_urgent = holes.has_too_many(wanted);
        let price = if is_urgent { 1 } else { EARLY_PRICE };
        if holes.most_wasteful().is_some_and(|kind| {
            self.compactor.compact_at(price, shared, storage, &mut self.reclaimer, kind, now)
        }) {
            return Some(RECORDS_PER_WINDOW);
        }
        if is_urgent {
            None
        } else {
            self.reclaimer.reclaim(shared, storage, now, RECORDS_PER_WRITE)
        }
    }

    /// Reclaims memory in the background. Returns true if there is more work to do now.
    pub(super) fn reclaim_in_background(
        &mut self,
        shared: &Shared,
        storage: &mut Storage,
        now: Now,
    ) -> bool {
        let has_work = self.evict_in_background(shared, storage, now)
            || self.reclaimer.tidy(shared, storage, now, RECORDS_PER_TURN)
                | (!storage.records.heaps.is_empty() && self.trim_heaps(shared, storage, now));
        self.publish_surplus(shared, storage);
        has_work
    }

    /// Evicts if this shard has to. Shards above their share come first.
    fn evict_in_background(&mut self, shared: &Shared, storage: &mut Storage, now: Now) -> bool {
        let must_evict = shared.is_short()
            && (storage.bytes_held() > shared.final_share_bytes()
                || !shared.options.evictions
                || shared.must_all_evict());
        let records =
            if shared.pool.left() == 0 { RECORDS_PER_TURN_OVER_LIMIT } else { RECORDS_PER_TURN };
        let evicts = must_evict
            && self.relieve_or_release(shared, storage, now, records) != Relief::Impossible;
        let is_drained =
            must_evict && !evicts && (shared.options.evictions || shared.is_overdrawn());
        storage.part(shared).is_drained.store(is_drained, Ordering::Relaxed);
        evicts
    }

    /// Like [`ReclaimPacer::relieve`]. The last resort is the memory that is held for followers.
    fn relieve_or_release(
        &mut self,
        shared: &Shared,
        storage: &mut Storage,
        now: Now,
        records: usize,
    ) -> Relief {
        // In a full node without evictions, every write runs out of memory. Releasing all held
        // records each time would force followers into full copies, so half the overdraft is kept.
        let for_log = shared.pool.overdraft() / 2 / u64::from(shared.options.shards);
        let bytes_kept = if shared.options.evictions { 0 } else { for_log };
        match self.relieve(shared, storage, now, records) {
            Relief::Impossible if self.reclaimer.evictor.defers(shared, storage.part(shared)) => {
                Relief::Pending
            }
            Relief::Impossible
                if storage.log.release_beyond(shared, &mut storage.records, bytes_kept) =>
            {
                Relief::Progress
            }
            relief => relief,
        }
    }

    /// Frees memory for the pool, with about the work of reclaiming this many small `records`.
    pub(super) fn relieve(
        &mut self,
        shared: &Shared,
        storage: &mut Storage,
        now: Now,
        records: usize,
    ) -> Relief {
        if storage.records.heaps.is_empty() {
            let work = self.reclaimer.reclaim(shared, storage, now, records);
            return work.map_or(Relief::Impossible, |_| Relief::Progress);
        }
        let (mut left, mut relief) = (records, Relief::Impossible);
        while left > 0 && (left == records || shared.is_short()) {
            let missing = self.missing_bytes(shared, storage);
            let work = if self.release_surplus(shared, storage, missing, true) {
                RECORDS_PER_WINDOW
            } else if storage.records.heaps.pending_bytes() >= missing {
                return if left == records { Relief::Pending } else { relief };
            } else if self.join_surplus(shared, storage, now) {
                RECORDS_PER_WINDOW
            } else if let Some(work) = self.reclaimer.reclaim(shared, storage, now, left) {
                work
            } else if HeapKind::ALL
                .into_iter()
                .any(|it| storage.records.heaps.release(shared, it, missing))
            {
                RECORDS_PER_WINDOW
            } else {
                let is_pending = left == records && storage.records.heaps.retired_bytes() > 0;
                return if is_pending { Relief::Pending } else { relief };
            };
            (left, relief) = (left.saturating_sub(work), Relief::Progress);
        }
        relief
    }

    /// The bytes that this shard should free for the pool.
    fn missing_bytes(&self, shared: &Shared, storage: &mut Storage) -> u64 {
        let pool = &shared.pool;
        let missing = (pool.used() + shared.wanted_bytes()).saturating_sub(pool.limit());
        match storage.bytes_held().saturating_sub(shared.final_share_bytes()) {
            excess if pool.is_falling() => excess.max(missing),
            0 => missing,
            excess => excess.min(missing),
        }
        .max(1)
    }

    /// Returns up to about `bytes` of unneeded holes to the kernel.
    fn release_surplus(
        &mut self,
        shared: &Shared,
        storage: &mut Storage,
        bytes: u64,
        must_evict: bool,
    ) -> bool {
        let holes = HolePolicy::new(&storage.records.heaps, shared, shared.share_bytes());
        let surplus = holes.to_release(bytes, must_evict);
        surplus.is_some_and(|(kind, bytes)| storage.records.heaps.release(shared, kind, bytes))
    }

    /// Joins short holes if there are too many, so that they can be returned to the kernel.
    fn join_surplus(&mut self, shared: &Shared, storage: &mut Storage, now: Now) -> bool {
        let surplus =
            HolePolicy::new(&storage.records.heaps, shared, shared.share_bytes()).to_join();
        surplus.is_some_and(|(kind, bytes)| {
            self.compactor.compact(shared, storage, &mut self.reclaimer, kind, now)
                || storage.records.heaps.release(shared, kind, bytes)
        })
    }

    /// Returns holes to the kernel although this shard need not evict, so that resident memory
    /// follows the data. Returns true if there is more to do.
    #[inline]
    fn trim_heaps(&mut self, shared: &Shared, storage: &mut Storage, now: Now) -> bool {
        let has_holes =
            HeapKind::ALL.iter().any(|kind| storage.records.heaps.usage(*kind).free > 0);
        if has_holes && shared.is_short() {
            let missing = self.missing_bytes(shared, storage);
            return self.release_surplus(shared, storage, missing, false)
                || storage.records.heaps.retired_bytes() < missing
                    && self.join_surplus(shared, storage, now);
        }
        HeapKind::ALL.into_iter().any(|kind| {
            match HolePolicy::to_trim(&storage.records.heaps, shared, kind) {
                Some(Trim::Release(bytes)) => storage.records.heaps.release(shared, kind, bytes),
                Some(Trim::Join) => {
                    self.compactor.compact(shared, storage, &mut self.reclaimer, kind, now)
                }
                None => false,
            }
        })
    }

    /// Tells the other shards whether this one will free memory for them without evicting.
    #[inline]
    pub(super) fn publish_surplus(&self, shared: &Shared, storage: &mut Storage) {
        let has_long_hole =
            || HeapKind::ALL.into_iter().any(|it| storage.records.heaps.has_long_hole(shared, it));
        let has_surplus = storage.records.heaps.retired_bytes() > 0
            || !shared.options.evictions && has_long_hole();
        storage.part(shared).has_surplus.store(has_surplus, Ordering::Relaxed);
    }
}
