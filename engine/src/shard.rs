//! The single writer of one part of the data.
//! Each part uses only those below it, and gets the shared state, which readers also use, as an
//! argument.
//!
//! ```text
//! Shard                                the public interface, and the order of a turn's work
//! Owner                                store, delete, touch, install: one method per operation
//! ReclaimPacer -> Compactor, Reclaimer when memory is reclaimed, and what is freed
//! Packer, Usage, Evacuation, Loader    other work on many records, in steps
//! Storage                              one change: reserve, fill, publish, remove, log
//! ShardFlash -> ShardLog -> Records    flash; versions and followers; slabs, extents and index
//! ```

mod arithmetic;
mod backlog;
mod bulk_load;
mod census;
mod clears;
mod compaction;
mod confirmed;
mod damage;
mod delete;
mod evacuation;
mod evictor;
mod flash;
mod flash_writes;
mod flush;
mod followers;
mod heaps;
mod held;
mod hole_policy;
mod install;
mod journal;
mod load;
mod locks;
mod packed;
mod packer;
mod packing;
mod patrol;
mod receive;
mod reclaim;
mod records;
mod removals;
mod retention;
mod retired;
mod rewind;
mod room;
mod save;
mod scrub;
mod search;
mod shard_log;
mod site;
pub(crate) mod storage;
mod store;
mod touch;
mod upkeep;
mod usage;
mod vacancies;
mod values;
mod walk;
mod window;
mod writers;

use std::cell::Cell;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub(crate) use clears::LogEnd;
pub use clears::SlotClear;
pub use damage::{CorruptionReport, LostRecord};
pub(crate) use flash::ShardFlash;
pub use followers::{FollowerNeeds, GroupRole};
pub use install::{BackupTimes, ClockGap, InstallMode, InstallOutcome};
pub(crate) use load::SavedClock;
use packer::Packer;
pub(crate) use packing::load_dictionaries;
pub use receive::Receive;
pub use removals::{EvictedRecord, KeyHistory, RemovalCause, RemovalReason};
pub use scrub::{ScrubCursor, ScrubProgress};
pub use site::SiteOrigin;
pub(crate) use storage::Storage;
pub use usage::{ReadNote, UsageCursor, UsageNotes};

use crate::flash::FlashPlace;
use crate::hash::{KeyHash, ShardId};
use crate::incoming::SpareRecords;
use crate::marks::Marks;
use crate::shard::evacuation::Evacuation;
use crate::shard::heaps::SHRINK_ENTRIES;
use crate::shard::room::ReclaimPacer;
use crate::shard::save::note_turn;
use crate::shard::upkeep::Upkeep;
use crate::shard::usage::Usage;
use crate::shard::writers::Writers;
use crate::shared::{Shared, Shortage};
use crate::time::{Expiry, Now};
use crate::version::Version;
use crate::write::{Op, Outcome, Status, Write};

/// Home buckets that each turn moves while the index grows.
const GROW_HOMES_PER_TURN: u64 = 64;
/// Home buckets per turn while the memory limit falls, so that a smaller index soon replaces the
/// present one.
const GROW_HOMES_WHILE_SHRINKING: u64 = 512;
/// Bytes of retired extents that may wait until the shard is used again.
const IDLE_RETIRED_BYTES: u64 = 4 << 20;

/// The single writer of one part of the data. One thread uses it at a time, and it can change
/// threads. The time of a call may be slightly earlier than that of the previous one.
///
/// Call [`Shard::apply`] for each write and [`Shard::maintain`] once per turn.
///
/// ```
/// use ringcache_engine::{Delete, Engine, EngineOptions, Expiry, KeyHash, Now};
/// use ringcache_engine::{Op, Status, Store, Write};
///
/// let (_engine, mut shards) = Engine::open(&EngineOptions::default(), 1)?;
/// let now = Now::from_unix_millis(1_800_000_000_000);
/// let (key, hash) = (b"greeting", KeyHash::of(b"greeting"));
///
/// let store = Op::Store(Store::set(b"hello", 0, Expiry::NEVER));
/// assert_eq!(shards[0].apply(&Write { hash, key, op: store }, now).status, Status::Stored);
/// let delete = Op::Delete(Delete::default());
/// assert_eq!(shards[0].apply(&Write { hash, key, op: delete }, now).status, Status::Deleted);
/// shards[0].maintain(now);
/// # Ok::<(), ringcache_engine::OpenError>(())
/// ```
pub struct Shard {
    pub(crate) shared: Arc<Shared>,
    pub(crate) owner: Owner,
    pub(crate) packer: Option<Box<Packer>>,
    usage: Usage,
    upkeep: Upkeep,
    evacuation: Option<Evacuation>,
    /// Marks of full copies that records may have.
    pub(crate) marks: Marks,
    /// Source of the last full copy: [`Authority::number`](crate::Authority); zero if there was
    /// none.
    pub(crate) authority: u64,
    spare_records: SpareRecords,
    _not_sync: PhantomData<Cell<()>>,
}

/// Executes writes and installs: it makes room in the storage, and then changes it.
pub(crate) struct Owner {
    pub(crate) storage: Storage,
    pacer: ReclaimPacer,
}

/// The result of [`Shard::change`].
enum Changed<T> {
    InMemory(T),
    /// The change has replaced a record on flash.
    OnFlash(T),
    /// Nothing has changed, because this record must be loaded first.
    Unread(FlashPlace),
}

impl Shard {
    pub(crate) fn new(shared: Arc<Shared>, id: ShardId) -> Self {
        let shard = Self {
            owner: Owner { storage: Storage::new(&shared, id), pacer: ReclaimPacer::default() },
            shared,
            packer: None,
            usage: Usage::default(),
            upkeep: Upkeep::default(),
            evacuation: None,
            marks: Marks::default(),
            authority: 0,
            spare_records: SpareRecords::default(),
            _not_sync: PhantomData,
        };
        shard.owner.storage.publish_sizes(&shard.shared);
        shard
    }

    /// The shard's number.
    #[inline]
    pub fn id(&self) -> ShardId {
        self.owner.storage.id
    }

    /// Number of shards in the node.
    pub fn shards(&self) -> u16 {
        self.shared.options.shards
    }

    /// The same as [`Engine::memory_limit`](crate::Engine::memory_limit).
    pub fn memory_limit(&self) -> u64 {
        self.shared.pool.configured()
    }

    /// The bytes that each shard has if all are equally full.
    pub fn memory_share(&self) -> u64 {
        self.shared.share_bytes()
    }

    /// Executes one write. The key must be 1 to 250 bytes long, except for a flush.
    pub fn apply(&mut self, write: &Write<'_>, now: Now) -> Outcome {
        debug_assert!(write.key.len() <= crate::limits::KEY_BYTES_MAX);
        debug_assert!(
            matches!(write.op, Op::Flush { .. }) || write.hash.shard(self.shards()) == self.id()
        );
        self.owner.storage.log.observe_flush(&self.shared, now);
        let changed = self.change(
            || Some(write.hash),
            |flash, flushed, place| flash.needs_record(flushed, place, &write.op, now),
            #[inline(always)]
            |owner, shared| owner.apply(shared, write, now),
            |outcome| !matches!(outcome.status, Status::TryAgain | Status::Flushed),
        );
        match changed {
            Changed::InMemory(outcome) => outcome,
            Changed::OnFlash(outcome) => self.end_write_on_flash(write, outcome, now),
            Changed::Unread(place) => self.wait_for_record(write, place, now),
        }
    }

    /// Runs `change`, which sees only the memory, and publishes its effects. Every write and
    /// install passes through here. If the record of `key` is on flash, nothing runs if the change
    /// `needs_record`. Otherwise that record is removed if the result `replaces` it.
    #[inline(always)]
    fn change<T>(
        &mut self,
        key: impl FnOnce() -> Option<KeyHash>,
        needs_record: impl FnOnce(&ShardFlash, Version, FlashPlace) -> bool,
        change: impl FnOnce(&mut Owner, &Shared) -> T,
        replaces: impl FnOnce(&T) -> bool,
    ) -> Changed<T> {
        let (owner, shared) = (&mut self.owner, &*self.shared);
        let Storage { flash, log, .. } = &mut owner.storage;
        if let Some(flash) = flash
            && let Some(hash) = key()
            && let Err(place) =
                flash.begin_change(hash, |it, place| needs_record(it, log.flushed(shared), place))
        {
            return Changed::Unread(place);
        }
        self.upkeep.writes = self.upkeep.writes.wrapping_add(1);
        let result = change(owner, shared);
        let was_on_flash =
            owner.storage.flash.as_mut().is_some_and(|it| it.end_change(shared, replaces(&result)));
        owner.storage.publish_items(shared);
        owner.storage.log.publish_latest(shared);
        if was_on_flash { Changed::OnFlash(result) } else { Changed::InMemory(result) }
    }

    /// Does a bounded amount of background work: index growth, expiry, cleaning and reclamation.
    /// Call this once per turn, and about once per second when idle. Returns true if work is left,
    /// so that the worker should not sleep long.
    pub fn maintain(&mut self, now: Now) -> bool {
        let (Owner { storage, pacer }, shared) = (&mut self.owner, &*self.shared);
        storage.log.flush_if_due(shared, now);
        let flushed = storage.log.flushed(shared);
        storage.records.expire_locks(shared, now);
        pacer.begin_turn();
        storage.records.recycle_blocks(shared);
        let (all, live) =
            (storage.records.slabs.committed(), storage.records.live_in_slabs(shared));
        storage.records.vacancies.maintain(shared, all, live);
        let is_shrinking = storage.records.heaps.maintain(shared, now.seconds)
            | storage.records.extents.shrink(&shared.arena, SHRINK_ENTRIES);
        shared.lower_limit();
        shared.pool.tick(&shared.arena, now.seconds);
        storage.records.shrink_index(shared);
        let homes =
            if shared.pool.is_falling() { GROW_HOMES_WHILE_SHRINKING } else { GROW_HOMES_PER_TURN };
        let is_growing = storage.grow_index(shared, homes, now);
        let is_reclaiming = pacer.reclaim_in_background(shared, storage, now);
        let is_walking = Evacuation::step(&mut self.evacuation, shared, storage, now)
            | self.usage.patrol(shared, storage, now)
            | self.packer.as_mut().is_some_and(|packer| packer.end_turn(storage, shared, now));
        storage.records.heaps.stamp(shared);
        if storage.records.slabs.catalog.is_some() {
            note_turn(shared, storage, self.packer.is_some(), now);
        }
        storage.publish_sizes(shared);
        let swept = pacer.reclaimer.swept(&storage.records);
        storage.part(shared).swept.store(swept.0, Ordering::Relaxed);
        let is_sweeping = swept < storage.log.flushed(shared);
        // A few retired extents are no reason to wake up: the next write recycles them.
        let is_recycling = !storage.records.retired.is_empty()
            || storage.records.heaps.retired_bytes() > IDLE_RETIRED_BYTES;
        let has_work = is_growing
            || is_reclaiming
            || is_walking
            || is_sweeping
            || is_shrinking
            || is_recycling;
        self.upkeep = Upkeep {
            is_done: !has_work,
            second: now.seconds,
            flushed,
            bytes_held: storage.bytes_held(),
            writes: 0,
            noted: (0, storage.log.clock.latest()),
        };
        has_work
    }

    /// Announces that no thread will run this shard until its next write or [`Shard::maintain`], so
    /// that other shards don't wait for it to evict.
    pub fn mark_idle(&mut self) {
        let part = self.owner.storage.part(&self.shared);
        part.is_drained.store(true, Ordering::Relaxed);
        part.has_surplus.store(false, Ordering::Relaxed);
        part.packing.is_behind.store(false, Ordering::Relaxed);
        part.packing.set_pressing(false);
        self.upkeep.is_done = false;
        part.swept.store(u64::MAX, Ordering::Relaxed);
    }

    /// Bytes that the node can still allocate without waiting for readers to end their turns or for
    /// shards to evict. When it approaches zero, writes that can wait should be left for the next
    /// turn.
    #[inline]
    pub fn turn_budget(&self) -> u64 {
        self.shared.pool.writable()
    }

    /// Whether the memory limit is exceeded or writes wait for memory. In that case no worker
    /// should sleep, because its shard may be the one that has to evict. Without evictions,
    /// this applies only while flushed records or holes hold memory.
    #[inline]
    pub fn is_memory_short(&self) -> bool {
        let pool = &self.shared.pool;
        (pool.left() == 0 || pool.demand() != 0)
            && (self.shared.options.evictions || self.shared.holds_unused())
            && !self.owner.storage.is_eviction_blocked()
    }

    /// Configures the shard for multi-primary replication, where versions must resolve all
    /// conflicts. `exchanged` is the version up to which writes have been exchanged in both
    /// directions. `None`, the initial value, means that no other node accepts writes.
    ///
    /// With a version set, a touch rewrites its record with a new version and the same CAS, because
    /// versions can't order two touches in place. Deletes write a tombstone even if the key does
    /// not exist, and records that expire or are evicted leave a tombstone if they are newer than
    /// `exchanged`. These tombstones prevent older writes that arrive later from restoring the key.
    /// The shard of a [site](Shard::set_site) ignores this call.
    pub fn set_exchanged(&mut self, exchanged: Option<Version>) {
        if !self.owner.storage.log.writers.are_sites() {
            self.owner.storage.log.writers =
                exchanged.map_or(Writers::One, |exchanged| Writers::Peers { exchanged });
        }
    }
}

impl Owner {
    #[inline(always)]
    fn apply(&mut self, shared: &Shared, write: &Write<'_>, now: Now) -> Outcome {
        let outcome = match &write.op {
            Op::Store(store) => self.store(shared, write, store, now),
            Op::Delete(delete) => self.delete(shared, write, delete, now),
            Op::Arithmetic(arithmetic) => self.arithmetic(shared, write, arithmetic, now),
            Op::Touch { expiry, fetches } => self.touch(shared, write, *expiry, *fetches, now),
            Op::Vivify { expiry, explicit_cas } => {
                self.vivify(shared, write, *expiry, *explicit_cas, now)
            }
            Op::Flush { at } => self.storage.log.flush(shared, *at, now),
        };
        if matches!(outcome.status, Status::NotFound | Status::NotStored) {
            self.log_miss(shared, write, now);
        }
        outcome
    }

    /// See [`ReclaimPacer::make_room`]. It may move or remove any record.
    #[inline(always)]
    pub(crate) fn make_room(
        &mut self,
        shared: &Shared,
        bytes: usize,
        expiry: Expiry,
        now: Now,
    ) -> Result<(), Shortage> {
        self.pacer.make_room(shared, &mut self.storage, bytes, expiry, now)
    }
}
