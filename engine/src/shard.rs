//! The single writer of one part of the data.
//!
//! [`Shard`] consists of the shared state, which readers also use, and the [`Owner`], whose state
//! only the writer accesses. Methods of the owner receive the shared state as an argument.
//!
//! ```text
//! apply -> store | delete | arithmetic | touch | flush   one operation per write
//!            \--> append                                 reserve -> fill -> publish
//!                   \--> room                            when memory is reclaimed
//!                          \--> eviction | compaction    expiry, cleaning and eviction, in steps
//! ```
//!
//! `reclaim` chooses what is freed, and `hole_policy` how many holes the heaps keep.

mod append;
mod arithmetic;
mod backlog;
mod bulk_load;
mod census;
mod clears;
mod compaction;
mod confirmed;
mod damage;
mod delete;
mod eviction;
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
mod relocate;
mod removals;
mod retention;
mod retired;
mod room;
mod save;
mod scrub;
mod search;
mod shard_log;
mod site;
mod store;
mod touch;
mod usage;
mod vacancies;
mod window;
mod writers;

use std::cell::{Cell, OnceCell};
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
pub use usage::{ReadNote, UsageCursor, UsageNotes};

use crate::flash::FlashPlace;
use crate::hash::{KeyHash, ShardId};
use crate::incoming::SpareRecords;
use crate::index::Place;
use crate::marks::Marks;
use crate::packing::Unpacker;
use crate::reader::{RecordState, state};
use crate::record::RecordView;
use crate::shard::bulk_load::BulkLoad;
use crate::shard::census::Census;
use crate::shard::damage::Damage;
use crate::shard::heaps::SHRINK_ENTRIES;
use crate::shard::patrol::Patrol;
use crate::shard::reclaim::Reclaimer;
use crate::shard::records::Records;
use crate::shard::removals::Removals;
use crate::shard::shard_log::ShardLog;
use crate::shard::usage::Usage;
use crate::shard::writers::Writers;
use crate::shared::{ShardShared, Shared};
use crate::time::Now;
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
    spare_records: SpareRecords,
    _not_sync: PhantomData<Cell<()>>,
}

/// The state of a shard that only its owner accesses. All operations use `records` and
/// `log`. Every other field belongs to the module that defines its type.
pub(crate) struct Owner {
    id: ShardId,
    pub(crate) records: Records,
    pub(crate) log: ShardLog,
    reclaimer: Reclaimer,
    census: Census,
    patrol: Patrol,
    usage: Usage,
    removals: Removals,
    pub(crate) writers: Writers,
    /// Marks of full copies that records may have.
    pub(crate) marks: Marks,
    /// Source of the last full copy: [`Authority::number`](crate::Authority); zero if there was
    /// none.
    pub(crate) authority: u64,
    damage: Damage,
    /// The full copies that this shard has received since it was empty.
    bulk_load: BulkLoad,
    pub(crate) flash: Option<Box<ShardFlash>>,
    pub(crate) packer: Option<Box<Packer>>,
    unpacker: OnceCell<Box<Unpacker>>,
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
        let owner = Owner {
            id,
            records: Records::new(&shared, id),
            log: ShardLog::new(&shared, id),
            reclaimer: Reclaimer::default(),
            census: Census::default(),
            patrol: Patrol::default(),
            usage: Usage::default(),
            removals: Removals::new(&shared.options),
            writers: Writers::One,
            marks: Marks::default(),
            authority: 0,
            damage: Damage::default(),
            bulk_load: BulkLoad::default(),
            flash: None,
            packer: None,
            unpacker: OnceCell::new(),
        };
        let shard =
            Self { shared, owner, spare_records: SpareRecords::default(), _not_sync: PhantomData };
        shard.owner.publish_sizes(&shard.shared);
        shard
    }

    /// The shard's number.
    #[inline]
    pub fn id(&self) -> ShardId {
        self.owner.id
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
        self.owner.log.observe_flush(&self.shared, now);
        let changed = self.change(
            || Some(write.hash),
            |owner, shared, place| owner.needs_record(shared, place, &write.op, now),
            #[inline(always)]
            |owner, shared| owner.apply(shared, write, now),
            |outcome| !matches!(outcome.status, Status::TryAgain | Status::Flushed),
        );
        match changed {
            Changed::InMemory(outcome) => outcome,
            Changed::OnFlash(outcome) => self.owner.end_write_on_flash(write, outcome, now),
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
        needs_record: impl FnOnce(&Owner, &Shared, FlashPlace) -> bool,
        change: impl FnOnce(&mut Owner, &Shared) -> T,
        replaces: impl FnOnce(&T) -> bool,
    ) -> Changed<T> {
        let (owner, shared) = (&mut self.owner, &*self.shared);
        if owner.flash.is_some()
            && let Some(hash) = key()
            && let Err(place) =
                owner.begin_change(hash, |it, place| needs_record(it, shared, place))
        {
            return Changed::Unread(place);
        }
        let result = change(owner, shared);
        let was_on_flash = owner.flash.is_some() && owner.end_change(shared, replaces(&result));
        owner.publish_items(shared);
        owner.publish_latest(shared);
        if was_on_flash { Changed::OnFlash(result) } else { Changed::InMemory(result) }
    }

    /// Does a bounded amount of background work: index growth, expiry, cleaning and reclamation.
    /// Call this once per turn, and about once per second when idle. Returns true if work is left,
    /// so that the worker should not sleep long.
    pub fn maintain(&mut self, now: Now) -> bool {
        let (owner, shared) = (&mut self.owner, &*self.shared);
        owner.log.flush_if_due(shared, now);
        owner.records.expire_locks(shared, now);
        owner.reclaimer.rounds = 0;
        owner.records.recycle_blocks(shared);
        let (all, live) = (owner.records.slabs.committed(), owner.records.live_in_slabs(shared));
        owner.records.vacancies.maintain(shared, all, live);
        let is_shrinking = owner.records.heaps.maintain(shared, now.seconds)
            | owner.records.extents.shrink(&shared.arena, SHRINK_ENTRIES);
        shared.lower_limit();
        shared.pool.tick(&shared.arena, now.seconds);
        owner.records.shrink_index(shared);
        let homes =
            if shared.pool.is_falling() { GROW_HOMES_WHILE_SHRINKING } else { GROW_HOMES_PER_TURN };
        let is_growing = owner.grow_index(shared, homes, now);
        let is_reclaiming = owner.reclaim_in_background(shared, now);
        let is_walking = owner.evacuate(shared, now)
            | owner.patrol(shared, now)
            | (owner.packer.is_some() && owner.maintain_packer(shared, now));
        owner.records.heaps.stamp(shared);
        if let Some(catalog) = &owner.records.slabs.catalog {
            owner.note_turn(shared, catalog, now);
        }
        owner.publish_sizes(shared);
        let swept = owner.reclaimer.swept(&owner.records);
        owner.part(shared).swept.store(swept.0, Ordering::Relaxed);
        let is_sweeping = swept < owner.log.flushed(shared);
        // A few retired extents are no reason to wake up: the next write recycles them.
        let is_recycling = !owner.records.retired.is_empty()
            || owner.records.heaps.retired_bytes() > IDLE_RETIRED_BYTES;
        is_growing || is_reclaiming || is_walking || is_sweeping || is_shrinking || is_recycling
    }

    /// Announces that no thread will run this shard until its next write or [`Shard::maintain`], so
    /// that other shards don't wait for it to evict.
    pub fn mark_idle(&mut self) {
        let part = self.owner.part(&self.shared);
        part.is_drained.store(true, Ordering::Relaxed);
        part.has_surplus.store(false, Ordering::Relaxed);
        part.packing.is_behind.store(false, Ordering::Relaxed);
        part.packing.is_pressing.store(false, Ordering::Relaxed);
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
            && !self.owner.is_eviction_blocked()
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
        if !self.owner.writers.are_sites() {
            self.owner.writers =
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
            Op::Flush { at } => self.log.flush(shared, *at, now),
        };
        if matches!(outcome.status, Status::NotFound | Status::NotStored) {
            self.log_miss(shared, write, now);
        }
        outcome
    }

    /// The part of this shard that other threads can read.
    pub(crate) fn part<'s>(&self, shared: &'s Shared) -> &'s ShardShared {
        &shared.shards[usize::from(self.id.0)]
    }

    pub(crate) fn shard_id(&self) -> ShardId {
        self.id
    }

    /// Finds the live record of a key. Removes the record if it is expired or flushed, but keeps a
    /// tombstone.
    fn find_live(&mut self, shared: &Shared, write: &Write<'_>, now: Now) -> Option<Place> {
        let place = self.records.find(shared, write.hash, write.key)?;
        self.keep_if_live(shared, write, place, now)
    }

    /// The second half of [`Owner::find_live`].
    #[inline(always)]
    fn keep_if_live(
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
                self.remember_removal(shared, write.hash, view, now);
                self.remove_or_tombstone(shared, place, now);
                None
            }
        }
    }

    fn count_reclaimed(&self, shared: &Shared, view: RecordView<'_>) {
        let counters = &self.part(shared).counters;
        counters.reclaimed.add(1);
        if !view.fetched() {
            counters.expired_unfetched.add(1);
        }
    }

    /// Must be called before the result of a write is returned: see [`ShardLog::flush`].
    #[inline]
    pub(crate) fn publish_latest(&self, shared: &Shared) {
        self.part(shared).latest.store(self.log.clock.latest().0, Ordering::Release);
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
    fn publish_sizes(&self, shared: &Shared) {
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
}
