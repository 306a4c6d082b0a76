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
use crate::shard::Owner;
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
/// Rounds per slab after which even frequently read records are evicted: readers can raise credits
/// as fast as the queues lower them.
const ROUNDS_BEFORE_FORCE: u64 = 64;
/// The work of one compaction, or of returning one hole, in records.
const RECORDS_PER_WINDOW: usize = 64;
/// In a full shard, holes may take this percentage together with the descriptors of extents and
/// the pool's reserve, but always the headroom and [`WASTE_PERCENT`].
const UNUSED_PERCENT: u64 = 7;
/// Short holes are joined from time to time if they take this percentage.
const WASTE_PERCENT: u64 = 2;
/// Compaction may move `1 / MOVED_SHARE` of the written bytes to avoid page faults.
const MOVED_SHARE: u64 = 4;
/// It may also move this multiple of the bytes that have had page faults, which cost about as much.
const MOVED_PER_REGROWN: u64 = 8;
/// While evictions can still provide holes, moving a byte counts as this many.
const EARLY_PRICE: i64 = 8;
/// While memory is not short, a heap keeps `1 / IDLE_SHARE` of its pages as holes, in addition to
/// the headroom. It joins short holes if the others are `1 / SPARSE_SHARE` of it.
const IDLE_SHARE: u64 = 8;
const SPARSE_SHARE: u64 = 4;

/// Counts the rounds of reclamation that writes have run in `make_room`.
#[derive(Debug, Default)]
pub(super) struct ReclaimRounds {
    /// Rounds in the current turn.
    pub(super) in_turn: u64,
    /// Rounds since a write last found room.
    since_success: u64,
}

/// The result of an attempt to free memory for the pool.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Relief {
    Progress,
    /// Enough extents are retired. They can be released when all readers have ended their turns.
    Pending,
    Impossible,
}

impl Owner {
    #[inline]
    pub(crate) fn bytes_held(&self) -> u64 {
        self.slabs.committed() + self.heaps.bytes_held() + self.index_bytes()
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
        if bytes + shared.low_bytes > shared.pool.configured() {
            return Err(Shortage::Permanent);
        }
        if bytes > SLAB_RECORD_BYTES_MAX {
            self.reclaim_for_extent(shared, bytes, false, now);
            return self.reclaim_until_free(shared, Some(bytes), now);
        }
        self.reclaim_for_write(shared, now);
        let has_slab = || shared.pool.has(shared.slab_bytes, shared.pool.limit());
        match self.fits_open_slabs(shared, bytes, self.class(shared, expiry, now)) {
            [true, true] => Ok(()),
            // Until the cache is full, only one queue has open slabs.
            [true, _] | [_, true] if shared.options.evictions && has_slab() => Ok(()),
            _ => self.reclaim_until_free(shared, None, now),
        }
    }

    /// Reclaims memory until there is enough for a slab, or for an extent with these
    /// `record_bytes`.
    #[inline(never)]
    fn reclaim_until_free(
        &mut self,
        shared: &Shared,
        record_bytes: Option<u64>,
        now: Now,
    ) -> Result<(), Shortage> {
        let bytes = record_bytes.map_or(shared.slab_bytes, |it| whole_pages(Span::bytes_for(it)));
        let is_large = record_bytes.is_some_and(|it| it > shared.medium_bytes_max);
        let has_hole = |owner: &mut Self| {
            record_bytes.is_some_and(|it| owner.heaps.with_hole(shared, it).is_some())
        };
        while !has_hole(self) {
            self.recycle(shared);
            let reserved = match shared.options.evictions {
                true => 0,
                false => self.index_bytes_held(shared) + shared.margin_bytes(),
            };
            let limit = shared.pool.limit().saturating_sub(reserved);
            if shared.pool.has(bytes, limit) || has_hole(self) {
                break;
            }
            shared.pool.add_demand(bytes + reserved);
            let parts = self.slabs.used() + self.extents.count().div_ceil(RECORDS_PER_ROUND as u64);
            let is_forced =
                self.reclaimer.rounds.since_success > ROUNDS_BEFORE_FORCE * (parts + 16);
            let can_wait = shared.options.evictions && self.bytes_held() <= shared.share_bytes();
            let has_to_wait =
                self.reclaimer.rounds.in_turn >= ROUNDS_PER_TURN || self.is_eviction_blocked();
            // Evicted memory can be reused only in a later turn, so evicting helps only while other
            // memory is free.
            let relief = match can_wait || has_to_wait || shared.pool.writable() < bytes {
                true => Relief::Impossible,
                false => self.relieve_or_release(shared, now, RECORDS_PER_ROUND, is_forced),
            };
            if relief != Relief::Progress {
                let may_exceed =
                    shared.options.evictions && shared.pool.has(bytes, shared.limit_for(is_large));
                if may_exceed && !shared.has_to_yield(bytes) {
                    break;
                }
                self.publish_surplus(shared);
                let is_temporary = may_exceed || has_to_wait || relief == Relief::Pending;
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

    /// Whether a record fits into the open slab of each queue.
    #[inline]
    fn fits_open_slabs(&self, shared: &Shared, bytes: u64, class: usize) -> [bool; 2] {
        [Queue::Small, Queue::Main].map(|queue| {
            let open = self.slabs.open(queue, class);
            open.is_some_and(|id| self.slabs.get(id).filled + bytes <= shared.slab_bytes)
        })
    }

    /// Bytes reserved for the growth of the index. Without evictions slabs could use all memory,
    /// and the index could never grow: so memory is reserved once the next table is close.
    pub(super) fn index_bytes_held(&self, shared: &Shared) -> u64 {
        self.index.upcoming_bytes(&self.part(shared).index, shared.small_table_bytes())
    }

    /// Reclaims some records for a write while memory is short. Only shards above their share of
    /// the memory do so: otherwise the shard with the most misses and writes would evict the most,
    /// and stay small.
    #[inline(always)]
    fn reclaim_for_write(&mut self, shared: &Shared, now: Now) {
        if shared.is_short() && self.bytes_held() > shared.share_bytes() {
            self.relieve(shared, now, RECORDS_PER_WRITE, false);
        }
    }

    /// Like [`Owner::reclaim_for_write`], for a record of `bytes` that has an extent. In a full
    /// cache, it also reclaims the memory for the next ones.
    #[inline(never)]
    pub(super) fn reclaim_for_extent(
        &mut self,
        shared: &Shared,
        bytes: u64,
        is_allocated: bool,
        now: Now,
    ) {
        self.heaps.recycle(shared);
        let share = shared.share_bytes();
        self.heaps.note_write(shared, bytes, share, now.seconds);
        self.reclaim_for_write(shared, now);
        if !shared.options.evictions {
            return;
        }
        self.compactor.allowance =
            (self.compactor.allowance + (bytes / MOVED_SHARE) as i64).min(share as i64 / 8);
        self.compactor.allowance += (MOVED_PER_REGROWN * self.heaps.take_regrown()) as i64;
        let wanted =
            self.heaps.total_headroom(shared, share) + if is_allocated { 0 } else { bytes };
        let mut left = (RECORDS_PER_WRITE + (bytes / BYTES_PER_RECLAIMED) as usize)
            .min(RECORDS_PER_TURN_OVER_LIMIT);
        let is_large = bytes > shared.medium_bytes_max;
        while left > 0 && self.lacks_holes(shared, (wanted, is_large), share) {
            let work = self.provide_holes(shared, (wanted, is_large), share, now);
            left = work.map_or(0, |work| left.saturating_sub(work));
        }
    }

    /// One step towards `wanted` bytes of useful holes. Returns its work in small records.
    fn provide_holes(
        &mut self,
        shared: &Shared,
        (wanted, is_large): (u64, bool),
        share: u64,
        now: Now,
    ) -> Option<usize> {
        let waste_max = share * WASTE_PERCENT / 100;
        // Large records can use the holes of the private heap only through the kernel.
        let unused = self.surplus(shared, HeapKind::Private, true);
        if is_large
            && unused > waste_max / 2 + self.heaps.headroom(shared, HeapKind::Private, share) / 2
        {
            let is_freed = match self.has_long_hole(shared, HeapKind::Private) {
                true => self.heaps.release(shared, HeapKind::Private, unused),
                false => self.compact_at(1, shared, HeapKind::Private, now),
            };
            if is_freed {
                return Some(RECORDS_PER_WINDOW);
            }
        }
        let waste = |kind| self.heaps.usage(kind).free - self.heaps.usage(kind).useful;
        let [private, common] = HeapKind::ALL.map(waste);
        let kind = if private > common { HeapKind::Private } else { HeapKind::Shared };
        let is_urgent = self.has_too_many_holes(shared, wanted);
        let price = if is_urgent { 1 } else { EARLY_PRICE };
        if private + common > waste_max && self.compact_at(price, shared, kind, now) {
            return Some(RECORDS_PER_WINDOW);
        }
        if is_urgent { None } else { self.reclaim(shared, now, RECORDS_PER_WRITE, false) }
    }

    /// Joins short holes if any allowance is left, and pays `price` times the work from it.
    fn compact_at(&mut self, price: i64, shared: &Shared, kind: HeapKind, now: Now) -> bool {
        let before = self.compactor.work;
        let is_joined = self.compactor.allowance > 0 && self.compact(shared, kind, now);
        self.compactor.allowance -= price * (self.compactor.work - before) as i64;
        is_joined
    }

    /// Whether further evictions would leave too much memory unused. `wanted` is the headroom.
    fn has_too_many_holes(&self, shared: &Shared, wanted: u64) -> bool {
        let (share, reserve) =
            (shared.share_bytes(), shared.low_bytes / u64::from(shared.options.shards));
        let usual =
            (share * UNUSED_PERCENT / 100).saturating_sub(reserve + self.heaps.descriptor_bytes());
        let usual = if wanted > 0 { usual } else { 0 };
        let parked = self.heaps.parked_max(shared);
        self.heaps.unused_bytes()
            > (usual + parked).max(wanted.max(parked) + share * WASTE_PERCENT / 100)
    }

    /// Whether less than `wanted` bytes are ready for new extents, and the shard can't grow by
    /// them.
    #[inline]
    fn lacks_holes(&self, shared: &Shared, (wanted, is_large): (u64, bool), share: u64) -> bool {
        let spare = self.heaps.spare_bytes(shared, is_large, share);
        let free = shared.pool.left().saturating_sub(shared.low_bytes);
        spare + free / u64::from(shared.options.shards) < wanted
            && self.bytes_held() + wanted > share + spare
    }

    /// Reclaims memory in the background. Returns true if there is more work to do now.
    pub(super) fn reclaim_in_background(&mut self, shared: &Shared, now: Now) -> bool {
        let has_work = self.evict_in_background(shared, now)
            || self.tidy(shared, now, RECORDS_PER_TURN)
                | (!self.heaps.is_empty() && self.trim_heaps(shared, now));
        self.publish_surplus(shared);
        has_work
    }

    /// Evicts if this shard has to. Shards above their share come first.
    fn evict_in_background(&mut self, shared: &Shared, now: Now) -> bool {
        let must_evict = shared.is_short()
            && (self.bytes_held() > shared.final_share_bytes()
                || !shared.options.evictions
                || shared.must_all_evict());
        let records =
            if shared.pool.left() == 0 { RECORDS_PER_TURN_OVER_LIMIT } else { RECORDS_PER_TURN };
        let evicts = must_evict
            && self.relieve_or_release(shared, now, records, false) != Relief::Impossible;
        let is_drained =
            must_evict && !evicts && (shared.options.evictions || shared.is_overdrawn());
        self.part(shared).is_drained.store(is_drained, Ordering::Relaxed);
        evicts
    }

    /// Like [`Owner::relieve`]. The last resort is the memory that is held for followers.
    fn relieve_or_release(
        &mut self,
        shared: &Shared,
        now: Now,
        records: usize,
        force: bool,
    ) -> Relief {
        // In a full node without evictions, every write runs out of memory. Releasing all held
        // records each time would force followers into full copies, so half the overdraft is kept.
        let for_log = shared.pool.overdraft() / 2 / u64::from(shared.options.shards);
        let bytes_kept = if shared.options.evictions { 0 } else { for_log };
        match self.relieve(shared, now, records, force) {
            Relief::Impossible if self.release_beyond(shared, bytes_kept) => Relief::Progress,
            relief => relief,
        }
    }

    /// Frees memory for the pool, with about the work of reclaiming this many small `records`.
    pub(super) fn relieve(
        &mut self,
        shared: &Shared,
        now: Now,
        records: usize,
        force: bool,
    ) -> Relief {
        if self.heaps.is_empty() {
            let work = self.reclaim(shared, now, records, force);
            return work.map_or(Relief::Impossible, |_| Relief::Progress);
        }
        let (mut left, mut relief) = (records, Relief::Impossible);
        while left > 0 && (left == records || shared.is_short()) {
            let missing = self.missing_bytes(shared);
            let work = if self.release_surplus(shared, missing, true) {
                RECORDS_PER_WINDOW
            } else if self.heaps.pending_bytes() >= missing {
                return if left == records { Relief::Pending } else { relief };
            } else if self.join_surplus(shared, now) {
                RECORDS_PER_WINDOW
            } else if let Some(work) = self.reclaim(shared, now, left, force) {
                work
            } else if HeapKind::ALL.into_iter().any(|it| self.heaps.release(shared, it, missing)) {
                RECORDS_PER_WINDOW
            } else {
                let is_pending = left == records && self.heaps.retired_bytes() > 0;
                return if is_pending { Relief::Pending } else { relief };
            };
            (left, relief) = (left.saturating_sub(work), Relief::Progress);
        }
        relief
    }

    /// The bytes that this shard should free for the pool.
    fn missing_bytes(&self, shared: &Shared) -> u64 {
        let pool = &shared.pool;
        let missing = (pool.used() + shared.wanted_bytes()).saturating_sub(pool.limit());
        match self.bytes_held().saturating_sub(shared.final_share_bytes()) {
            excess if pool.is_falling() => excess.max(missing),
            0 => missing,
            excess => excess.min(missing),
        }
        .max(1)
    }

    /// The holes of a heap beyond its headroom, in bytes. A shard that `must_evict` keeps only half
    /// of it, and evicts for the other half later. Any other keeps one more record, or it would
    /// return the pages by which it has just grown towards its share.
    fn surplus(&self, shared: &Shared, kind: HeapKind, must_evict: bool) -> u64 {
        let kept = match self.heaps.headroom(shared, kind, shared.share_bytes()) {
            0 => 0,
            headroom if must_evict => headroom / 2,
            headroom => headroom + self.heaps.useful_bytes(kind),
        };
        let usage = self.heaps.usage(kind);
        if must_evict { usage.free } else { usage.useful }.saturating_sub(kept)
    }

    /// Whether a heap has a hole that is worth a system call.
    fn has_long_hole(&self, shared: &Shared, kind: HeapKind) -> bool {
        self.heaps.usage(kind).longest >= shared.release_bytes_min()
    }

    /// Returns up to about `bytes` to the kernel, from the heap with the largest
    /// [surplus](Owner::surplus).
    fn release_surplus(&mut self, shared: &Shared, bytes: u64, must_evict: bool) -> bool {
        // Returning parked holes would free nothing.
        let bytes =
            bytes.min(self.heaps.unused_bytes().saturating_sub(self.heaps.parked_max(shared)));
        let kinds = HeapKind::ALL.into_iter().filter(|kind| self.has_long_hole(shared, *kind));
        let most = kinds.map(|it| (it, self.surplus(shared, it, must_evict))).max_by_key(|it| it.1);
        most.is_some_and(|(kind, surplus)| {
            surplus.min(bytes) > 0 && self.heaps.release(shared, kind, bytes.min(surplus))
        })
    }

    /// Joins short holes if there are too many, so that they can be returned to the kernel.
    fn join_surplus(&mut self, shared: &Shared, now: Now) -> bool {
        let [private, common] = HeapKind::ALL.map(|kind| self.surplus(shared, kind, true));
        let kind = if private > common { HeapKind::Private } else { HeapKind::Shared };
        let wanted = self.heaps.total_headroom(shared, shared.share_bytes());
        private + common > 0
            && self.has_too_many_holes(shared, wanted)
            && (self.compact(shared, kind, now)
                || self.heaps.release(shared, kind, private + common))
    }

    /// Returns holes to the kernel although this shard need not evict, so that resident memory
    /// follows the data. Returns true if there is more to do.
    #[inline]
    fn trim_heaps(&mut self, shared: &Shared, now: Now) -> bool {
        let has_holes = HeapKind::ALL.iter().any(|kind| self.heaps.usage(*kind).free > 0);
        if has_holes && shared.is_short() {
            let missing = self.missing_bytes(shared);
            return self.release_surplus(shared, missing, false)
                || self.heaps.retired_bytes() < missing && self.join_surplus(shared, now);
        }
        HeapKind::ALL.into_iter().any(|kind| {
            let usage = *self.heaps.usage(kind);
            // Without records, all holes are whole pages.
            let is_empty = usage.free == usage.resident;
            let kept =
                if is_empty { 0 } else { usage.resident / IDLE_SHARE + shared.release_bytes_min() };
            if usage.free <= kept {
                return false;
            }
            let headroom = self.heaps.headroom(shared, kind, shared.share_bytes());
            let surplus =
                usage.free.saturating_sub(kept + headroom + self.heaps.useful_bytes(kind));
            match is_empty || self.has_long_hole(shared, kind) {
                _ if surplus == 0 => false,
                true => self.heaps.release(shared, kind, surplus),
                false => surplus > usage.resident / SPARSE_SHARE && self.compact(shared, kind, now),
            }
        })
    }

    /// Tells the other shards whether this one will free memory for them without evicting.
    #[inline]
    pub(super) fn publish_surplus(&self, shared: &Shared) {
        let has_long_hole = || HeapKind::ALL.into_iter().any(|it| self.has_long_hole(shared, it));
        let has_surplus =
            self.heaps.retired_bytes() > 0 || !shared.options.evictions && has_long_hole();
        self.part(shared).has_surplus.store(has_surplus, Ordering::Relaxed);
    }
}
