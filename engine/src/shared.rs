//! The state that the owners of all shards share with each other and with all readers: memory, its
//! limit, and each shard's index and counters.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use crossbeam_utils::CachePadded;

use crate::aging::{TICKS_PER_TURNOVER, WriteClock};
use crate::flash::FlashShared;
use crate::hash::ShardId;
use crate::heap::{SharedHeap, Span};
use crate::index::{IndexShared, buckets_for};
use crate::limits::{PINNED_SHARE, packing_target, pinned_copies_max};
use crate::memory::{Arena, AtomicU32Array, page_bytes, whole_pages};
use crate::packing::{Dictionaries, PackingStatus};
use crate::pending_flush::PendingFlush;
use crate::pool::Pool;
use crate::record::{AGE_MAX, ExportClocks, HEADER_BYTES, RecordView};
use crate::stats::{ShardCounters, ShardStats};
use crate::time::Now;
use crate::turn::Turns;

/// A replica may need `1 / MARGIN_SHARE` more memory than its primary for the same records. That
/// exceeds what cleaning and compaction leave unused.
const MARGIN_SHARE: u64 = 32;
/// With evictions a smaller margin suffices, because a replica that exceeds it loses cold records.
const EVICTING_MARGIN_SHARE: u64 = 64;

/// Options of [`Engine::open`](crate::Engine::open).
#[derive(Clone, Debug)]
pub struct EngineOptions {
    /// Memory limit in bytes (`-m`), including the index.
    pub memory_bytes: u64,
    /// Number of shards, one per worker.
    pub shards: u16,
    /// `-I`: the largest item in bytes, with its key and the overhead that memcached counts.
    /// Larger writes fail with `Status::TooLarge`.
    pub item_bytes_max: u32,
    /// `false` is `-M`: writes to a full cache fail instead of evicting records.
    pub evictions: bool,
    /// `-L`: use huge pages.
    pub huge_pages: bool,
    /// Slab size in bytes, a power of two; `None` derives it from the memory per shard. It is
    /// raised to the kernel's page size.
    pub slab_bytes: Option<u32>,
    /// Node number, 0 to 63. It makes the versions of different nodes distinct.
    pub node: u8,
    /// Append tombstones, touches and flushes to the log. Replication and incremental backups need
    /// them.
    pub log_changes: bool,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            memory_bytes: 64 << 20,
            shards: 1,
            item_bytes_max: 1 << 20,
            evictions: true,
            huge_pages: false,
            slab_bytes: None,
            node: 0,
            log_changes: false,
        }
    }
}

/// The parts of a shard that every worker can read.
pub(crate) struct ShardShared {
    /// Every read begins here, so it shares no cache line with anything that writes change.
    pub(crate) index: CachePadded<IndexShared>,
    /// All versions up to this one are flushed. Every shard has the same value, in its own copy.
    pub(crate) flushed: CachePadded<AtomicU64>,
    /// The latest version that the owner has issued or observed. A flush on another shard reads it.
    pub(crate) latest: CachePadded<AtomicU64>,
    pub(crate) counters: ShardCounters,
    /// The shard has nothing left to evict or, without evictions, to free; or no thread runs it.
    pub(crate) is_drained: AtomicBool,
    /// The tick up to which the shard has last evicted records.
    pub(crate) horizon_tick: AtomicU32,
    /// The shard will free memory without evicting: it has retired extents or, without evictions,
    /// holes that it returns to the pool if that is short.
    pub(crate) has_surplus: AtomicBool,
    pub(crate) shared_heap: CachePadded<SharedHeap>,
    /// The flushed version up to which the shard has removed its records; `u64::MAX` while no
    /// thread runs the shard.
    pub(crate) swept: AtomicU64,
    pub(crate) packing: CachePadded<PackingStatus>,
}

/// Why no memory is available for a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shortage {
    /// Memory becomes available once other shards have evicted or all readers have ended their
    /// turns.
    Temporary,
    /// No memory in the node can be freed.
    Permanent,
}

/// State shared by the shards' owners and all readers.
pub(crate) struct Shared {
    pub(crate) arena: Arena,
    pub(crate) pool: Pool,
    pub(crate) turns: Turns,
    pub(crate) clock: WriteClock,
    /// The numbers of sends that read from extents: [`Shared::pins_at`] and
    /// [`Shared::medium_pins_at`], side by side.
    pub(crate) pins: AtomicU32Array,
    /// Total bytes of pinned records.
    pub(crate) pinned: AtomicU64,
    /// The part of them that is outside the arena.
    pub(crate) pinned_copies: AtomicU64,
    /// See [`Engine::set_slow_sends`](crate::Engine::set_slow_sends).
    pub(crate) slow_sends: AtomicU64,
    /// By slab number: one more than the slab's id in its owner's table; zero in a heap.
    pub(crate) slab_ids: AtomicU32Array,
    pub(crate) shards: Box<[ShardShared]>,
    pub(crate) pending_flush: PendingFlush,
    /// The bits of a version that make up a CAS unique.
    pub(crate) cas_mask: AtomicU64,
    /// The highest `Shard::untracked` of the nodes and processes that the records have come from.
    pub(crate) untracked_before: AtomicU64,
    /// The highest `SourceLosses::forgotten` of the copies that this node has received: for
    /// values, and for deletes.
    pub(crate) dropped_before: [AtomicU64; 2],
    /// Bytes of records whose values are still being received.
    pub(crate) incoming_bytes: AtomicU64,
    pub(crate) slab_bytes: u64,
    /// Longer records are large: they can be received in place, and pinned.
    pub(crate) medium_bytes_max: u64,
    /// The longest record in a slab. Only slabs from the memory file of an earlier release have
    /// records above [`SLAB_RECORD_BYTES_MAX`](crate::limits::SLAB_RECORD_BYTES_MAX).
    pub(crate) in_slab_bytes_max: u64,
    /// Four slabs per shard.
    pub(crate) low_bytes: u64,
    /// Shards evict while less than this is left in the budget: those slabs, and a margin while
    /// any shard is one of the `primaries`, whose evictions replicas follow.
    pub(crate) reserve_bytes: AtomicU64,
    pub(crate) primaries: Mutex<i32>,
    pub(crate) options: EngineOptions,
    pub(crate) flash: OnceLock<Arc<FlashShared>>,
    pub(crate) dictionaries: Arc<Dictionaries>,
    /// With compression: the prefixes of the keys that are never packed.
    pub(crate) plain_prefixes: OnceLock<Vec<Vec<u8>>>,
}

impl Shared {
    /// The CAS unique of a record.
    #[inline]
    pub(crate) fn cas_of(&self, view: RecordView<'_>) -> u64 {
        view.cas(|| self.cas_mask())
    }

    #[inline]
    pub(crate) fn cas_mask(&self) -> u64 {
        self.cas_mask.load(Ordering::Relaxed)
    }

    /// [`small_table_bytes`] for the current limit.
    pub(crate) fn small_table_bytes(&self) -> u64 {
        small_table_bytes(self.pool.limit(), self.options.shards)
    }

    /// Whether the record's length is plausible: only a record with its own extent can exceed
    /// `in_slab_bytes_max`. This check keeps a corrupted length from causing reads outside the
    /// mapping or far into other records. Cost: one comparison.
    #[inline]
    pub(crate) fn has_plausible_length(&self, view: RecordView<'_>) -> bool {
        self.is_plausible_length(view, view.stored_len())
    }

    #[inline(always)]
    pub(crate) fn is_plausible_length(&self, view: RecordView<'_>, value_bytes: u64) -> bool {
        value_bytes <= self.in_slab_bytes_max || self.may_be_large(view)
    }

    #[inline(never)]
    fn may_be_large(&self, view: RecordView<'_>) -> bool {
        let offset = view.location().offset();
        self.is_in_heap(offset) && offset + view.total() as u64 <= self.arena.bytes()
    }

    #[inline]
    pub(crate) fn memory(&self) -> (&Arena, &Pool) {
        (&self.arena, &self.pool)
    }

    /// The entry of [`Shared::slab_ids`] for an offset in the arena.
    #[inline]
    pub(crate) fn slab_id_at(&self, offset: u64) -> &AtomicU32 {
        // The size of a slab is a power of two, and a shift is faster than a division.
        &self.slab_ids.as_slice()[(offset >> self.slab_bytes.trailing_zeros()) as usize]
    }

    /// Whether the record at `offset` has an extent. The entry was written before the record was
    /// published, and changes only after its memory was recycled.
    #[inline]
    pub(crate) fn is_in_heap(&self, offset: u64) -> bool {
        self.slab_id_at(offset).load(Ordering::Relaxed) == 0
    }

    /// The count of pins for the large record at `offset`. No two of them start in the same part of
    /// the arena.
    #[inline]
    pub(crate) fn pins_at(&self, offset: u64) -> &AtomicU32 {
        &self.pins.as_slice()[2 * (offset >> self.medium_bytes_max.ilog2()) as usize]
    }

    /// The count of pins for all medium records that start in the same part as the one at `offset`.
    #[inline]
    pub(crate) fn medium_pins_at(&self, offset: u64) -> &AtomicU32 {
        &self.pins.as_slice()[2 * (offset >> self.medium_bytes_max.ilog2()) as usize + 1]
    }

    /// The shortest hole that is returned to the kernel while there is a choice. Shorter gaps would
    /// cost too many system calls, and keep holes from merging.
    #[inline]
    pub(crate) fn release_bytes_min(&self) -> u64 {
        (self.slab_bytes / 2).min(64 << 10).max(2 * page_bytes())
    }

    /// Free bytes to keep in the budget; shards evict while less is left.
    #[inline]
    pub(crate) fn wanted_bytes(&self) -> u64 {
        self.reserve_bytes.load(Ordering::Relaxed).max(self.pool.demand())
    }

    /// Adapts the reserve to the memory limit, and to a change in the number of primaries.
    pub(crate) fn update_reserve(&self, change: i32) {
        let mut primaries =
            self.primaries.lock().expect("no thread panics while it holds the lock");
        *primaries += change;
        let has_margin = *primaries > 0 && self.options.evictions;
        let margin = if has_margin { self.pool.configured() / EVICTING_MARGIN_SHARE } else { 0 };
        self.reserve_bytes.store(self.low_bytes + margin, Ordering::Relaxed);
    }

    /// Whether shards have to evict.
    #[inline(always)]
    pub(crate) fn is_short(&self) -> bool {
        self.pool.left() < self.wanted_bytes()
    }

    /// An equal share per shard of the memory available to shards. While less than
    /// [`Shared::wanted_bytes`] is left, at least one shard exceeds this share.
    pub(crate) fn share_bytes(&self) -> u64 {
        let others = self.wanted_bytes() + self.pool.unowned();
        self.pool.limit().saturating_sub(others) / u64::from(self.options.shards)
    }

    /// Like [`Shared::share_bytes`], but based on the configured limit while the effective one is
    /// still falling. All shards then evict at the same time.
    pub(crate) fn final_share_bytes(&self) -> u64 {
        self.share_bytes().min(self.pool.configured() / u64::from(self.options.shards))
    }

    /// Whether no shard above its share has anything left to evict, so that the other shards must
    /// evict.
    pub(crate) fn must_all_evict(&self) -> bool {
        let share = self.share_bytes();
        let mut over_share =
            self.shards.iter().filter(|shard| shard.counters.committed_bytes.value() > share);
        over_share.all(|shard| shard.is_drained.load(Ordering::Relaxed) || self.is_spared(shard))
    }

    /// Whether other shards must evict for this one, because it has only young records, and theirs
    /// are clearly older.
    pub(crate) fn is_spared(&self, shard: &ShardShared) -> bool {
        let tick = self.clock.tick();
        // It is negative if another thread has seen a later tick.
        let age =
            |it: &ShardShared| tick.wrapping_sub(it.horizon_tick.load(Ordering::Relaxed)) as i32;
        let own = age(shard).max(0);
        let has_older = |it| age(it) > own + own / 4 + 1 && !it.is_drained.load(Ordering::Relaxed);
        own < TICKS_PER_TURNOVER as i32 / 2 && self.shards.iter().any(has_older)
    }

    /// The clocks for a record that keeps its age when it is copied. One on flash is old: it is
    /// read with the tick 0.
    #[inline]
    pub(crate) fn clocks_for(&self, view: RecordView<'_>, now: Now) -> ExportClocks {
        let tick = if view.is_in(&self.arena) { self.clock.tick() } else { AGE_MAX.into() };
        ExportClocks { now: now.seconds, tick: Some(tick) }
    }

    /// After the memory limit was lowered, reduces the effective limit as shards free memory.
    /// Called in every turn. Without evictions the new limit applies at once, because only clients
    /// can free memory. With compression it forces no eviction until all shards have packed.
    #[inline]
    pub(crate) fn lower_limit(&self) {
        if self.pool.is_falling() && !self.options.evictions {
            self.pool.fall_from(0);
        } else if self.pool.is_falling() {
            let tables: u64 =
                self.shards.iter().map(|shard| shard.counters.index_bytes.value()).sum();
            let limit = self.pool.configured();
            let packs = self.plain_prefixes.get().is_some()
                && self.shards.iter().any(|it| it.packing.settled_limit.value() != limit);
            self.pool.lower_limit(match packs {
                true => self.pool.used() + self.wanted_bytes() + packing_target(limit),
                false => tables + self.pool.unowned() + 2 * self.low_bytes,
            });
        }
    }

    /// Memory limit in bytes that applies when a write allocates a slab or an index table.
    #[inline(always)]
    pub(crate) fn limit_for_writes(&self) -> u64 {
        self.limit_for(false)
    }

    /// Memory limit in bytes that applies to a new slab or extent. Without evictions no overdraft
    /// is allowed, because nothing would free it again.
    pub(crate) fn limit_for(&self, is_large: bool) -> u64 {
        match (self.options.evictions, is_large) {
            (false, _) => self.pool.limit() - self.margin_bytes(),
            (true, true) => self.pool.hard_limit_for_large(),
            (true, false) => self.pool.hard_limit(),
        }
    }

    /// Without evictions, the bytes that clients must leave free, so that a replica with the same
    /// limit has room for all records. Its layout differs, and may waste more.
    pub(crate) fn margin_bytes(&self) -> u64 {
        let wanted = if self.options.log_changes { self.pool.limit() / MARGIN_SHARE } else { 0 };
        wanted.saturating_sub(self.pool.overdraft() / 2)
    }

    /// Whether a node without evictions has used half of its overdraft, or is asked to. Shards then
    /// free all that they can, because received records may need the rest.
    pub(crate) fn is_overdrawn(&self) -> bool {
        let pool = &self.pool;
        !self.options.evictions && pool.used() + pool.demand() > pool.limit() + pool.overdraft() / 2
    }

    /// Whether `bytes` more would exceed the limit for pinned values. One value alone never does.
    pub(crate) fn lacks_pin_room(&self, bytes: u64) -> bool {
        let pinned = self.pinned.load(Ordering::Relaxed);
        let share = self.pool.configured() / PINNED_SHARE;
        pinned > 0 && pinned + bytes > share && pinned + bytes > share + self.slow_pins().min(share)
    }

    /// The bytes of the arena that slow sends may have pinned.
    #[cold]
    fn slow_pins(&self) -> u64 {
        let copies = self.pinned_copies.load(Ordering::Relaxed);
        let in_arena = self.pinned.load(Ordering::Relaxed).saturating_sub(copies);
        self.slow_sends.load(Ordering::Relaxed).min(in_arena)
    }

    /// Like [`Shared::lacks_pin_room`], for a value that is copied out of flash.
    pub(crate) fn lacks_copy_room(&self, bytes: u64) -> bool {
        let copies = self.pinned_copies.load(Ordering::Relaxed);
        copies > 0 && copies + bytes > pinned_copies_max(self.pool.configured())
            || self.lacks_pin_room(bytes)
    }

    /// Whether a send still reads from the large record at `offset`.
    pub(crate) fn is_pinned(&self, offset: u64) -> bool {
        self.pins_at(offset).load(Ordering::Acquire) != 0
    }

    /// Whether a send may still read from the record at `offset`, whatever its size.
    pub(crate) fn may_be_pinned(&self, offset: u64) -> bool {
        self.is_pinned(offset) || self.medium_pins_at(offset).load(Ordering::Acquire) != 0
    }

    /// Whether a shard has yet to free the memory of flushed records or of holes, or any memory at
    /// all while the node [is overdrawn](Shared::is_overdrawn).
    pub(crate) fn holds_unused(&self) -> bool {
        let load = |version: &AtomicU64| version.load(Ordering::Relaxed);
        let is_overdrawn = self.is_overdrawn();
        self.shards.iter().any(|shard| {
            load(&shard.swept) < load(&shard.flushed)
                || shard.has_surplus.load(Ordering::Relaxed)
                || is_overdrawn && !shard.is_drained.load(Ordering::Relaxed)
        })
    }

    pub(crate) fn node_stats(&self) -> ShardStats {
        let shards = self.shards.iter().map(|shard| shard.counters.snapshot());
        shards.fold(ShardStats::default(), |all, shard| all.merge(&shard))
    }

    /// Whether the key has one of the `plain_prefixes`.
    pub(crate) fn is_excepted(&self, key: &[u8]) -> bool {
        self.plain_prefixes.get().is_some_and(|all| all.iter().any(|it| key.starts_with(it)))
    }

    /// The memory limit in bytes of plain records. Values of zeros alone would make it almost
    /// endless.
    pub(crate) fn plain_limit(&self) -> u64 {
        let limit = self.pool.limit().max(1);
        if self.plain_prefixes.get().is_none() {
            return limit;
        }
        let saved: u64 = self.shards.iter().map(|shard| shard.packing.saved_bytes.value()).sum();
        limit + saved.min(15 * limit)
    }

    /// Whether other nodes may have records that a shard has lost without a delete. The losses of
    /// an earlier process are counted in shard 0, but may have been in any shard.
    pub(crate) fn has_lost_records(&self, shard: ShardId) -> bool {
        self.shards[usize::from(shard.0)].counters.snapshot().lost() > 0
            || self.shards[0].counters.lost_before_start.value() > 0
    }

    /// Whether a write that found no memory for `bytes` should be retried.
    pub(crate) fn shortage(&self, bytes: u64) -> Shortage {
        let can_free = |shard: &ShardShared| {
            !shard.is_drained.load(Ordering::Relaxed) || shard.has_surplus.load(Ordering::Relaxed)
        };
        let is_temporary = match self.options.evictions {
            true => self.pool.has_retired() || self.shards.iter().any(can_free),
            false => {
                self.pool.has_retired() && (self.pool.left() >= bytes || self.is_overdrawn())
                    || self.holds_unused()
            }
        };
        if is_temporary { Shortage::Temporary } else { Shortage::Permanent }
    }

    /// Reserves the extent for a large record of `bytes` that is received in parts. The
    /// reservation may exceed the memory limit by part of the overdraft; shards above their share
    /// evict in the meantime.
    ///
    /// Errors: after a temporary shortage the caller retries in its next turn; after a permanent
    /// one the write fails.
    pub(crate) fn reserve_extent(&self, shard: ShardId, bytes: u64) -> Result<Span, Shortage> {
        if bytes + self.low_bytes > self.pool.configured() {
            return Err(Shortage::Permanent);
        }
        let (bytes, pages) = (Span::bytes_for(bytes), whole_pages(Span::bytes_for(bytes)));
        self.shards[usize::from(shard.0)].shared_heap.change(|heap| {
            if self.options.evictions && !heap.has_hole(bytes) && self.has_to_yield(pages) {
                return Err(Shortage::Temporary);
            }
            let Some(span) = heap.allocate(self.memory(), bytes, self.limit_for(true)) else {
                self.pool.add_demand(pages);
                return Err(self.shortage(pages));
            };
            heap.lend(&self.pool, span);
            Ok(span)
        })
    }

    /// Whether an allocation of `bytes` must leave the memory to a larger one that is waiting. If
    /// nothing can be evicted for the larger one, its demand is dropped.
    pub(crate) fn has_to_yield(&self, bytes: u64) -> bool {
        if self.pool.leaves_room_for_demand(bytes, self.pool.hard_limit_for_large()) {
            return false;
        }
        let is_temporary = self.shortage(bytes) == Shortage::Temporary;
        if !is_temporary {
            self.pool.drop_demand();
        }
        is_temporary
    }

    /// Number of buckets of an index for `keys` keys, limited by what fits into memory, because
    /// `keys` may come from another node.
    pub(crate) fn buckets_for(&self, keys: u64) -> u64 {
        buckets_for(keys.min(self.pool.limit() / HEADER_BYTES as u64), self.small_table_bytes())
    }
}

/// Index tables below this size double when they grow, because their share of a shard's memory is
/// negligible.
pub(crate) fn small_table_bytes(memory_bytes: u64, shards: u16) -> u64 {
    memory_bytes / u64::from(shards) / 128
}
