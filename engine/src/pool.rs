//! The node's memory budget: allocates parts of the mapping and enforces the memory limit `-m`.
//!
//! The mapping is many times larger than `-m`, because address space is free and contiguous
//! ranges must always be available. The limit applies to the memory in use: slabs, the pages of
//! heaps, and tables. Three kinds of memory can exceed it, together by at most [`Pool::overdraft`]:
//!
//! - Memory allocated before other shards have evicted as much, and retired memory that readers may
//!   use until their current turns end.
//! - *Parked* memory: the first holes of each shard's heaps, which would otherwise take the place
//!   of records. At most half of the overdraft.
//! - *Warm* memory: free slabs that were not returned to the kernel, because a page fault costs
//!   more than filling the page. At most [`WARM_BYTES_MAX`], and less each second while it is not
//!   needed.
//!
//! ```text
//!      slab  free --take--> used --retire--> retired --recycle--> warm --take--> used
//!             ^                                                    |
//!             +---------------- returned to the kernel ------------+
//! ```
//!
//! The pool has one lock. It is taken once per slab (up to 1 MiB of records) and when a heap grows
//! or shrinks, never per request.

mod fill_rate;
mod limit;
mod lists;

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use crate::catalog::Catalog;
use crate::free_space::FreeSpace;
use crate::limits::{self, OVERDRAFT_SHARE, WARM_BYTES_MAX};
use crate::memory::{Arena, HUGE_PAGE_BYTES, UnusedRange};
use crate::time::Seconds;
use fill_rate::FillRate;
use limit::Limit;
use lists::FreeLists;

/// Most slabs of address space that a heap takes at once, unless a record needs more.
const ZONE_SLABS_MAX: u64 = 512;

/// Number of a slab in the mapping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SlabNumber(pub(crate) u32);

/// The memory budget of all shards.
pub(crate) struct Pool {
    slab_bytes: u64,
    /// Slabs of address space that a heap takes at once.
    zone_slabs: u32,
    limit: Limit,
    /// The lowest limit with which every shard can work.
    pub(crate) bytes_min: u64,
    /// Maximum bytes by which used, retired, parked and warm memory may exceed the limit.
    overdraft: AtomicU64,
    used: AtomicU64,
    retired: AtomicU64,
    parked: AtomicU64,
    /// The part of `used` that belongs to no shard: values that are being received, and dead ones
    /// that are still being sent.
    unowned: AtomicU64,
    /// The largest reservation that is waiting for memory.
    demand: AtomicU64,
    lists: Mutex<FreeLists>,
    /// Allocate the pages of a slab at once instead of one by one when they are written.
    populates: AtomicBool,
    /// While it is high, [`Pool::warm_up`] pays off.
    pub(crate) fill_rate: FillRate,
    /// `-L`: all new memory is taken in huge pages, however slowly it is filled.
    pub(crate) prefers_huge: bool,
    pub(crate) catalog: Option<Catalog>,
    /// The second of the last [`Pool::tick`].
    last_tick: AtomicU32,
}

impl Pool {
    /// Creates a pool with a limit of `limit` bytes and the slabs in `free`. `used` is the number
    /// of bytes that tables, slabs and heaps already use.
    pub(crate) fn new(
        slab_bytes: u64,
        shards: u16,
        limit: u64,
        free: FreeSpace,
        used: u64,
    ) -> Self {
        // The unused parts of all zones must leave most of the address space to slabs.
        let slabs: u64 = free.ranges().map(|(_, count)| u64::from(count)).sum();
        let pool = Self {
            slab_bytes,
            zone_slabs: ((slabs / 16).min(limit / slab_bytes / 4) / u64::from(shards))
                .clamp(1, ZONE_SLABS_MAX) as u32,
            limit: Limit::new(limit, used),
            bytes_min: 16 * u64::from(shards) * slab_bytes,
            overdraft: AtomicU64::new(0),
            used: AtomicU64::new(used),
            retired: AtomicU64::new(0),
            parked: AtomicU64::new(0),
            unowned: AtomicU64::new(0),
            demand: AtomicU64::new(0),
            lists: Mutex::new(FreeLists::new(slab_bytes, free)),
            populates: AtomicBool::new(false),
            fill_rate: FillRate::default(),
            prefers_huge: false,
            catalog: None,
            last_tick: AtomicU32::new(0),
        };
        pool.update_overdraft();
        pool
    }

    /// Makes a range writable, with its entries in the catalog.
    fn commit(&self, arena: &Arena, offset: u64, bytes: u64) -> bool {
        self.catalog.iter().all(|it| it.make_room(offset..offset + bytes))
            && arena.commit(offset, bytes)
    }

    /// Adds free slabs.
    pub(crate) fn add_free(&self, slabs: Range<u32>) {
        self.lists().free.put(slabs);
    }

    fn lists(&self) -> MutexGuard<'_, FreeLists> {
        self.lists.lock().expect("a panic ends the process before another worker gets here")
    }

    /// The limit set by `-m` or `cache_memlimit`.
    pub(crate) fn configured(&self) -> u64 {
        self.limit.configured()
    }

    /// The limit that currently applies.
    pub(crate) fn limit(&self) -> u64 {
        self.limit.current()
    }

    /// Sets the limit. Returns false if it is lower than the shards need.
    pub(crate) fn set_limit(&self, bytes: u64) -> bool {
        if bytes >= self.bytes_min {
            self.limit.set(bytes);
            self.update_overdraft();
        }
        bytes >= self.bytes_min
    }

    /// Whether the limit was lowered and shards still evict down to it.
    #[inline]
    pub(crate) fn is_falling(&self) -> bool {
        self.limit.is_falling()
    }

    /// Whether a lack of address space or disk space keeps the limit below the configured one.
    #[inline]
    pub(crate) fn is_restricted(&self) -> bool {
        self.limit.is_restricted()
    }

    /// Lets the limit fall from `bytes`. With zero, a lowered limit applies immediately.
    pub(crate) fn fall_from(&self, bytes: u64) {
        self.limit.fall_from(bytes);
        self.update_overdraft();
    }

    /// Reduces a falling limit further, but not below `bytes_min`, the bytes that cannot be
    /// evicted.
    pub(crate) fn lower_limit(&self, bytes_min: u64) {
        self.limit.fall(self.used() + self.retired.load(Ordering::Relaxed), bytes_min);
        self.update_overdraft();
    }

    /// Bytes in use by slabs, heaps and tables.
    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// Bytes of `used` that no shard can evict.
    pub(crate) fn unowned(&self) -> u64 {
        self.unowned.load(Ordering::Relaxed)
    }

    pub(crate) fn add_unowned(&self, bytes: u64) {
        self.unowned.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn subtract_unowned(&self, bytes: u64) {
        subtract(&self.unowned, bytes);
    }

    /// Bytes that shards keep free by evicting: four slabs per shard.
    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.bytes_min / 4
    }

    /// Free bytes below the limit; zero if the limit is exceeded.
    #[inline]
    pub(crate) fn left(&self) -> u64 {
        self.limit().saturating_sub(self.used())
    }

    /// Adapts the overdraft to a changed limit.
    fn update_overdraft(&self) {
        let bytes =
            limits::overdraft(self.limit().max(self.configured())).max(self.reserve_bytes());
        self.overdraft.store(bytes, Ordering::Relaxed);
    }

    /// Bytes by which the limit may be exceeded.
    pub(crate) fn overdraft(&self) -> u64 {
        self.overdraft.load(Ordering::Relaxed)
    }

    /// Maximum number of bytes in use, including the overdraft.
    pub(crate) fn hard_limit(&self) -> u64 {
        self.limit() + self.overdraft()
    }

    /// Like [`Pool::hard_limit`], without the quarter of the overdraft that small records keep.
    pub(crate) fn hard_limit_for_large(&self) -> u64 {
        self.limit() + self.overdraft() / 4 * 3
    }

    /// Bytes that can be allocated before retired memory must be recycled.
    pub(crate) fn writable(&self) -> u64 {
        self.used_max().saturating_sub(self.used())
    }

    /// Whether memory will become free once all readers have ended their turns.
    pub(crate) fn has_retired(&self) -> bool {
        self.retired.load(Ordering::Relaxed) != 0
    }

    /// Records that a reservation of `bytes` is waiting. Shards above their share evict until this
    /// much is free.
    pub(crate) fn add_demand(&self, bytes: u64) {
        self.demand.fetch_max(bytes, Ordering::Relaxed);
    }

    /// The largest waiting reservation in bytes.
    pub(crate) fn demand(&self) -> u64 {
        let demand = self.demand.load(Ordering::Relaxed);
        if demand != 0 && self.left() >= demand {
            self.demand.store(0, Ordering::Relaxed);
        }
        demand
    }

    /// Whether a reservation of `bytes` leaves enough memory for a larger one that is waiting.
    /// Otherwise small reservations could repeatedly take the memory that is evicted for the large
    /// one.
    pub(crate) fn leaves_room_for_demand(&self, bytes: u64, bytes_max: u64) -> bool {
        let demand = self.demand();
        bytes >= demand || self.has(bytes + demand, bytes_max)
    }

    /// Drops the waiting reservation, because nothing can be evicted for it.
    pub(crate) fn drop_demand(&self) {
        self.demand.store(0, Ordering::Relaxed);
    }

    /// Whether `bytes` can be allocated without exceeding `bytes_max` bytes in use.
    pub(crate) fn has(&self, bytes: u64, bytes_max: u64) -> bool {
        self.used() + bytes <= self.ceiling(bytes_max)
    }

    /// The highest value of `used` that `bytes_max` and the retired memory allow.
    fn ceiling(&self, bytes_max: u64) -> u64 {
        if bytes_max == limits::BEYOND_LIMIT { bytes_max } else { self.used_max().min(bytes_max) }
    }

    fn used_max(&self) -> u64 {
        let unused = self.retired.load(Ordering::Relaxed) + self.parked.load(Ordering::Relaxed);
        self.hard_limit().saturating_sub(unused)
    }

    /// Bytes that all shards together may park.
    pub(crate) fn parked_max(&self) -> u64 {
        (self.overdraft() / 2).min(self.limit() / OVERDRAFT_SHARE)
    }

    /// Changes the bytes that a shard has parked. They must be resident in its heaps.
    pub(crate) fn park(&self, before: u64, bytes: u64) {
        self.parked.fetch_add(bytes, Ordering::Relaxed);
        match bytes.checked_sub(before) {
            Some(more) => self.refund(more),
            None => self.add_table(before - bytes),
        }
        subtract(&self.parked, before);
    }

    /// Charges `bytes` to the budget, unless more than `bytes_max` bytes would be in use.
    pub(crate) fn charge(&self, bytes: u64, bytes_max: u64) -> bool {
        let ceiling = self.ceiling(bytes_max);
        let charged = self.used.try_update(Ordering::Relaxed, Ordering::Relaxed, |used| {
            Some(used + bytes).filter(|after| *after <= ceiling)
        });
        if charged.is_ok() && bytes >= self.demand.load(Ordering::Relaxed) {
            self.demand.store(0, Ordering::Relaxed);
        }
        charged.is_ok()
    }

    fn refund(&self, bytes: u64) {
        subtract(&self.used, bytes);
    }

    /// Moves `bytes` from used to retired memory, which readers may still use.
    pub(crate) fn retire(&self, bytes: u64) {
        self.retired.fetch_add(bytes, Ordering::Relaxed);
        self.refund(bytes);
    }

    /// Allocates a slab, unless more than `bytes_max` bytes would be in use.
    pub(crate) fn take_slab(&self, arena: &Arena, bytes_max: u64) -> Option<SlabNumber> {
        if !self.charge(self.slab_bytes, bytes_max) {
            return None;
        }
        let mut lists = self.lists();
        if let Some(number) = lists.take_warm() {
            return Some(SlabNumber(number));
        }
        lists.trim(arena, self.writable());
        let first = lists.free.take(1);
        // A file needs long for new pages, and other shards must not wait for that.
        drop(lists);
        let commit = |number: &u32| self.commit(arena, self.offset(*number), self.slab_bytes);
        let number = first.filter(commit).or_else(|| {
            let mut lists = self.lists();
            if let Some(refused) = first {
                lists.free.put(refused..refused + 1);
            }
            self.retry_without_warm(&mut lists, arena, self.slab_bytes, |free| {
                let number = free.take(1)?;
                if !commit(&number) {
                    free.put(number..number + 1);
                    return None;
                }
                Some(number)
            })
        })?;
        self.fill_rate.add(self.slab_bytes);
        if self.populates.load(Ordering::Relaxed) || arena.commits_pages() {
            arena.populate(self.offset(number), self.slab_bytes);
        }
        Some(SlabNumber(number))
    }

    /// Calls `attempt`, which needs address space or disk space for `bytes` that are already
    /// charged. While it fails, releases warm memory. If that is not enough, [gives
    /// up](Pool::give_up).
    fn retry_without_warm<T>(
        &self,
        lists: &mut FreeLists,
        arena: &Arena,
        bytes: u64,
        attempt: impl Fn(&mut FreeSpace) -> Option<T>,
    ) -> Option<T> {
        lists.trim(arena, self.writable());
        loop {
            if let Some(result) = attempt(&mut lists.free) {
                return Some(result);
            }
            if !lists.release_one_warm(arena) {
                self.give_up(bytes);
                return None;
            }
        }
    }

    /// Refunds `bytes` for which there is no address space or disk space, and lowers the limit to
    /// the memory in use.
    fn give_up(&self, bytes: u64) {
        self.refund(bytes);
        // Retired memory counts because it can soon be reused. With a higher limit no shard would
        // evict, and writes would wait indefinitely.
        self.limit.restrict(self.used() + self.retired.load(Ordering::Relaxed));
    }

    /// Sets whether the pages of a slab are allocated at once. This pays off while whole slabs are
    /// filled quickly.
    pub(crate) fn set_populates(&self, on: bool) {
        self.populates.store(on, Ordering::Relaxed);
    }

    /// If no slab is warm, allocates a huge page and divides it into slabs, for a shard that will
    /// soon fill them all. This takes the kernel a fifth of the time that single pages take.
    pub(crate) fn warm_up(&self, arena: &Arena) {
        let mut lists = self.lists();
        if !lists.slabs.is_empty() || self.left() < HUGE_PAGE_BYTES {
            return;
        }
        let slabs = (HUGE_PAGE_BYTES / self.slab_bytes) as u32;
        let fits = |at| arena.can_be_huge(at) && arena.commit(at, HUGE_PAGE_BYTES);
        let Some(first) = lists.free.take_where(slabs, |it| fits(self.offset(it))) else { return };
        lists.slabs.extend((first..first + slabs).rev());
        drop(lists);
        self.fill_rate.add(HUGE_PAGE_BYTES);
        arena.populate_huge(self.offset(first));
    }

    /// Retires a slab without live records. Its bytes are available to others immediately.
    pub(crate) fn retire_slab(&self) {
        self.retire(self.slab_bytes);
    }

    /// Recycles a retired slab that no reader uses any more.
    pub(crate) fn recycle_slab(&self, arena: &Arena, number: SlabNumber) {
        self.recycle(self.slab_bytes);
        let mut lists = self.lists();
        lists.slabs.push(number.0);
        lists.trim(arena, self.warm_bytes_max());
    }

    /// Takes address space for a heap that has charged `bytes` for its growth. After a failure the
    /// bytes are refunded.
    pub(crate) fn take_zone(&self, arena: &Arena, bytes: u64) -> Option<Range<u64>> {
        let least = bytes.div_ceil(self.slab_bytes) as u32;
        self.retry_without_warm(&mut self.lists(), arena, bytes, |free| {
            let mut counts = [self.zone_slabs.max(least), least].into_iter();
            let (first, count) = counts.find_map(|count| Some((free.take(count)?, count)))?;
            arena.prepare(self.offset(first + count));
            Some(self.offset(first)..self.offset(first + count))
        })
    }

    /// Takes back the whole slabs in a heap's cold address space, if they are as long as a zone or
    /// the pool is short of space. Returns them.
    pub(crate) fn return_zone(&self, cold: Range<u64>) -> Option<Range<u64>> {
        let slabs =
            cold.start.div_ceil(self.slab_bytes) as u32..(cold.end / self.slab_bytes) as u32;
        let least = if self.is_restricted() { 1 } else { self.zone_slabs as usize };
        (slabs.len() >= least).then(|| {
            self.add_free(slabs.clone());
            self.offset(slabs.start)..self.offset(slabs.end)
        })
    }

    /// Makes charged pages of a heap writable. After a failure they are refunded.
    pub(crate) fn commit_pages(&self, arena: &Arena, pages: Range<u64>) -> bool {
        let bytes = pages.end - pages.start;
        let commit = |_: &mut FreeSpace| self.commit(arena, pages.start, bytes).then_some(());
        self.retry_without_warm(&mut self.lists(), arena, bytes, commit).is_some()
    }

    /// Returns pages of a hole to the kernel. No reader uses a hole.
    pub(crate) fn release_pages(&self, arena: &Arena, pages: Range<u64>) {
        let bytes = pages.end - pages.start;
        arena.decommit(UnusedRange { offset: pages.start, bytes });
        self.retire(bytes);
        self.recycle(bytes);
    }

    /// Charges memory that an index already uses, even beyond the limit.
    #[inline]
    pub(crate) fn add_table(&self, bytes: u64) {
        if bytes != 0 {
            self.used.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Refunds a table that no reader uses, after its memory was returned to the kernel.
    pub(crate) fn release_table(&self, bytes: u64) {
        self.retire(bytes);
        self.recycle(bytes);
    }

    /// Removes retired memory from the budget after it was returned to the kernel or became warm.
    pub(crate) fn recycle(&self, bytes: u64) {
        subtract(&self.retired, bytes);
        if self.is_falling() {
            // Writes that are about to use up the overdraft slow the fall, but never stop it.
            let is_pressed = self.writable() < self.overdraft.load(Ordering::Relaxed) / 2;
            self.limit.note_freed(if is_pressed { bytes / 4 } else { bytes });
        }
    }

    /// Runs once per second, on the first shard that calls it. Returns memory to the kernel that
    /// was free during the whole second, and raises a limit that a shortage of address space or
    /// disk space had lowered.
    pub(crate) fn tick(&self, arena: &Arena, now: Seconds) {
        let is_due = self.last_tick.load(Ordering::Relaxed) != now.0;
        if !is_due || self.last_tick.swap(now.0, Ordering::Relaxed) == now.0 {
            return;
        }
        self.limit.recover();
        self.fill_rate.tick();
        self.lists().release_idle(arena, if self.prefers_huge { HUGE_PAGE_BYTES } else { 0 });
    }

    fn warm_bytes_max(&self) -> u64 {
        self.writable().min(WARM_BYTES_MAX)
    }

    fn offset(&self, number: u32) -> u64 {
        u64::from(number) * self.slab_bytes
    }
}

fn subtract(count: &AtomicU64, bytes: u64) {
    let before = count.fetch_sub(bytes, Ordering::Relaxed);
    assert!(before >= bytes, "returned more than was taken: {before} < {bytes}");
}

#[cfg(test)]
mod tests;
