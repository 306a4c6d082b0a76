//! Moves records between a shard's memory and its flash tier, and runs the tier's I/O.

use std::io;
use std::sync::Arc;

use crate::flash::{
    Admission, FlashIo, FlashRequest, FlashShared, FlashTier, Loss, Purpose, Returning,
};
use crate::hash::{KeyHash, Order, ShardId};
use crate::limits::TOMBSTONE_SECONDS;
use crate::reader::{RecordState, state};
use crate::record::{
    CREDIT_OF_A_STORE, CREDIT_OF_ONE_READ, Draft, Location, RecordKind, RecordView, TOKEN_LATE,
    TOKEN_LOADED, with_credit, with_tick,
};
use crate::shard::records::NewRecord;
use crate::shard::removals::Removals;
use crate::shard::shard_log::ShardLog;
use crate::shard::writers::Writers;
use crate::shard::{Owner, RemovalReason, Shard};
use crate::shared::{Shared, Shortage};
use crate::slab::Queue;
use crate::time::Now;

/// A record above this share of the memory is not demoted: it and its successor might not fit.
const RECORD_SHARE_MAX: u64 = 4;
/// Keys of a list whose records are read together.
const KEYS_AHEAD: usize = 16;

/// A shard's flash tier, and the state that connects it to the shard's memory.
pub(crate) struct ShardFlash {
    pub(crate) tier: FlashTier,
    /// The key of the write that is being executed. Its record must not leave memory meanwhile.
    pub(super) writing: Option<KeyHash>,
    /// Bytes of small records that eviction may keep. Each demoted byte adds one.
    small_credit: u64,
    /// Bytes of the tier's index that the memory limit includes.
    pub(super) charged: u64,
    /// The time of the latest poll, for calls that have none.
    pub(crate) polled: Now,
    /// The time of the first poll in Unix milliseconds; 0 before it.
    started_millis: u64,
}

impl ShardFlash {
    pub(crate) fn new(flash: Arc<FlashShared>, shard: ShardId, shared: &Shared) -> Box<Self> {
        Box::new(Self {
            tier: FlashTier::new(flash, shard),
            writing: None,
            small_credit: half_share(shared),
            charged: 0,
            polled: Now::from_unix_millis(0),
            started_millis: 0,
        })
    }

    /// The record on flash of the first key, if it has been read. Otherwise asks for it, and for
    /// those of the next keys.
    pub(crate) fn read_for_walk(&self, hashes: &[KeyHash]) -> Option<RecordView<'_>> {
        let tier = &self.tier;
        let mut entries = hashes.iter().take(KEYS_AHEAD).filter_map(|hash| tier.find(*hash));
        let Some(walked) = tier.walked(entries.next()?.entry, true) else {
            entries.for_each(|place| _ = tier.walked(place.entry, false));
            return None;
        };
        walked.consume();
        Some(walked.view)
    }

    /// `None` for records that stay in memory or are evicted anyway.
    fn admission(
        &mut self,
        shared: &Shared,
        writers: &Writers,
        view: RecordView<'_>,
        hash: KeyHash,
        now: Now,
    ) -> Option<Admission> {
        if view.kind() != RecordKind::Value || view.is_lock() {
            return None;
        }
        if writers.are_peers()
            && writers.may_restore(view)
            && self.needs_tombstone(shared, view, now)
        {
            return (!self.tier.is_too_small(view)).then_some(Admission::Skipped);
        }
        if view.total() as u64 > shared.pool.configured() / RECORD_SHARE_MAX {
            return Some(Admission::TooLarge);
        }
        Some(self.tier.admit(view, hash, half_share(shared), now))
    }

    /// Whether a record that peers may lack must stay off flash, because a dropped segment leaves
    /// no tombstones. A write of this node's clients needs one to remove older values at the peers.
    /// A record that expires soon needs one to reject older values here. For all other records,
    /// see [`ShardFlash::may_have_dropped_newer`].
    fn needs_tombstone(&self, shared: &Shared, view: RecordView<'_>, now: Now) -> bool {
        let version = view.version();
        // Clients may write shortly before the first poll.
        let is_recent = version.unix_millis() + 1000 >= self.started_millis;
        version.node() == shared.options.node && is_recent
            || view.expiry().left(now).is_some_and(|left| left < TOMBSTONE_SECONDS)
    }

    /// Whether a peer's record may be outdated, because flash may have dropped a newer one of its
    /// key. Call this only if the key has no record in memory.
    pub(super) fn may_have_dropped_newer(
        &self,
        writers: &Writers,
        hash: KeyHash,
        draft: &Draft<'_>,
    ) -> bool {
        let Writers::Peers { exchanged } = *writers else {
            return false;
        };
        self.tier.evicted_version() > exchanged.max(draft.version)
            && draft.kind == RecordKind::Value
            && self.tier.find(hash).is_none()
    }

    /// Whether the eviction of a record has to wait until the disk has caught up.
    #[inline(never)]
    pub(super) fn delays_eviction(
        &mut self,
        shared: &Shared,
        log: &ShardLog,
        location: Location,
        now: Now,
    ) -> bool {
        let view = RecordView::at(&shared.arena, location);
        !view.is_dead()
            && state(view, log.flushed(shared), now) == RecordState::Alive
            && self.admission(shared, &log.writers, view, view.hash(), now)
                == Some(Admission::Later)
    }

    /// Offers flash a live record that would be evicted. With `may_copy`, small records are kept
    /// as long as that copies less than is demoted, because each of them frees little memory.
    #[inline(never)]
    pub(super) fn demote(
        &mut self,
        shared: &Shared,
        writers: &Writers,
        (hash, view): (KeyHash, RecordView<'_>),
        may_copy: bool,
        now: Now,
    ) -> Demotion {
        let (admission, bytes) =
            (self.admission(shared, writers, view, hash, now), view.total() as u64);
        match admission {
            Some(Admission::Ready | Admission::Later) if self.writing == Some(hash) => {
                return Demotion::Kept;
            }
            Some(Admission::Ready) => self.tier.demote(view, hash, &shared.turns, now),
            Some(Admission::Later) => return Demotion::Kept,
            Some(Admission::TooSmall) if may_copy && self.small_credit >= bytes => {
                self.small_credit -= bytes;
                // As the oldest records, the small ones would soon be the only ones to evict.
                view.set_access(with_tick(view.access(), shared.clock.tick()));
                return Demotion::Kept;
            }
            Some(Admission::Skipped) => {
                self.tier.count_skipped();
                return Demotion::Refused;
            }
            Some(Admission::TooSmall | Admission::TooLarge) | None => return Demotion::Refused,
        }
        self.small_credit = (self.small_credit + bytes).min(half_share(shared));
        Demotion::Done
    }

    /// Counts the records that flash has lost, and charges its index to the memory limit.
    fn settle(&mut self, shared: &Shared, log: &mut ShardLog, removals: &mut Removals, now: Now) {
        for (entry, loss) in self.tier.take_removed() {
            let (reason, at) = match loss {
                Loss::Expired => (RemovalReason::Expired, None),
                Loss::Flushed => (RemovalReason::Flushed, None),
                Loss::Evicted => (RemovalReason::FlashFull, Some(now.wall)),
                Loss::Failed => (RemovalReason::FlashFailed, Some(now.wall)),
            };
            removals.note(entry.partial_hash(), reason, at);
        }
        let (losses, counters) =
            (self.tier.take_losses(), &shared.shards[usize::from(log.id.0)].counters);
        counters.lost_on_flash.add(losses.evicted);
        counters.reclaimed.add(losses.reclaimed);
        log.untrack(losses.version);
        let bytes = self.tier.index_bytes();
        let before = std::mem::replace(&mut self.charged, bytes);
        shared.pool.add_table(bytes.saturating_sub(before));
        if before > bytes {
            shared.pool.release_table(before - bytes);
        }
    }
}

/// Half of a shard's memory: the limit for the index of its flash.
fn half_share(shared: &Shared) -> u64 {
    shared.pool.configured() / u64::from(shared.options.shards) / 2
}

/// What flash does with a record at the end of an eviction queue.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Demotion {
    Done,
    /// The record stays in memory.
    Kept,
    Refused,
}

impl Shard {
    /// Starts the reads that writes and cursors have asked for, puts the records that were read
    /// into memory, and frees segments. Call this after [`Shard::finish_flash_io`], and at the end
    /// of each turn. Returns whether work is left that does not wait for the disk.
    pub fn poll_flash(&mut self, now: Now) -> bool {
        let (owner, shared) = (&mut self.owner, &*self.shared);
        let flushed = owner.storage.log.flushed(shared);
        let Some(flash) = &mut owner.storage.flash else { return false };
        let last_poll = std::mem::replace(&mut flash.polled, now);
        if flash.started_millis == 0 {
            flash.started_millis = now.unix_millis;
        }
        flash.tier.review_wait(last_poll, now);
        let has_work = flash.tier.poll(flushed, half_share(shared), &shared.turns, now);
        let is_postponed = !owner.store_loaded(shared, now);
        let storage = &mut owner.storage;
        if let Some(flash) = &mut storage.flash {
            flash.settle(shared, &mut storage.log, &mut storage.removals, now);
        }
        storage.publish_sizes(shared);
        has_work || is_postponed
    }

    /// Whether something has happened since the last call that a write, a request or a cursor may
    /// have waited for. Repeat them then.
    pub fn take_flash_progress(&mut self) -> bool {
        self.owner.storage.flash.as_mut().is_some_and(|flash| flash.tier.take_advanced())
    }

    /// Whether repeating a write that was told to try again is useless until
    /// [`Shard::take_flash_progress`] returns true.
    #[inline]
    pub fn waits_for_flash(&self) -> bool {
        self.owner.storage.flash.as_ref().is_some_and(|flash| flash.tier.is_waiting())
    }

    /// Whether a cursor waits for a record on flash. Its steps then return nothing.
    pub fn is_walk_waiting(&self) -> bool {
        self.owner.storage.flash.as_ref().is_some_and(|flash| flash.tier.is_walk_waiting())
    }

    /// The next read or write that this shard needs.
    pub fn next_flash_io(&mut self) -> Option<FlashIo> {
        self.owner.storage.flash.as_mut()?.tier.next_io()
    }

    /// Accepts an I/O of [`Shard::next_flash_io`] with the number of bytes that it has transferred.
    pub fn finish_flash_io(&mut self, io: FlashIo, result: &io::Result<usize>, now: Now) {
        let flash = self.owner.storage.flash.as_mut().expect("only a flash tier has I/O");
        flash.tier.finish_io(io, result.as_ref().ok().copied(), &self.shared.turns, now);
    }

    /// Works on a reader's request for a record of this shard. Call it again after each
    /// [`Shard::take_flash_progress`] until it returns true.
    pub fn serve_flash_request(&mut self, request: &mut FlashRequest, now: Now) -> bool {
        let flash = self.owner.storage.flash.as_mut().expect("only a flash tier has requests");
        flash.tier.serve(request, &self.shared.turns, now)
    }

    /// Starts to write the write buffers, however full they are. Do this before
    /// [`Engine::save_flash`](crate::Engine::save_flash).
    pub fn write_flash_buffers(&mut self, now: Now) {
        self.owner.storage.flash.iter_mut().for_each(|flash| flash.tier.write_buffers(now));
    }

    /// The number of this shard's records that were read from flash with a wrong checksum.
    pub fn corrupted_on_flash(&self) -> u64 {
        self.owner.storage.flash.as_ref().map_or(0, |flash| flash.tier.corrupted())
    }

    /// Like [`Shard::corrupted_on_flash`], with the records whose read has failed.
    pub fn unreadable_on_flash(&self) -> u64 {
        self.owner.storage.flash.as_ref().map_or(0, |flash| flash.tier.unreadable())
    }

    /// Whether a write to flash has not completed.
    /// [`Engine::save_flash`](crate::Engine::save_flash) leaves its records out.
    pub fn is_writing_flash(&self) -> bool {
        self.owner.storage.flash.as_ref().is_some_and(|flash| flash.tier.is_writing())
    }

    /// The length of the key's record if it is on flash, rounded up by at most an eighth. It may
    /// have expired.
    pub fn bytes_on_flash(&self, key: &[u8]) -> Option<u32> {
        Some(self.owner.storage.on_flash(KeyHash::of(key))?.entry.bytes())
    }

    /// Moves the records to flash that it accepts at the moment, although memory is free. For
    /// tests. Cost: a pass over all records in memory.
    pub fn demote_all(&mut self, now: Now) {
        let (storage, shared) = (&mut self.owner.storage, &*self.shared);
        let (index, view) = (&storage.part(shared).index, |at| RecordView::at(&shared.arena, at));
        let (mut next, mut found) = (Some(Order(0)), Vec::new());
        while let Some(from) = next {
            let hash = |at| view(at).hash();
            next = storage.records.index().visit_home(
                index,
                from,
                |_| true,
                hash,
                |at| found.push(at),
            );
        }
        for location in found {
            let hash = view(location).hash();
            if state(view(location), storage.log.flushed(shared), now) == RecordState::Alive
                && let Some(flash) = &mut storage.flash
                && flash.admission(shared, &storage.log.writers, view(location), hash, now)
                    == Some(Admission::Ready)
                && let Some(place) = storage.records.place_of(shared, hash, location)
            {
                storage.demote(shared, hash, (place, false), now);
            }
        }
        storage.publish_items(shared);
    }
}

impl Owner {
    /// Puts the records that were read into memory. Returns false if one has to wait for memory.
    fn store_loaded(&mut self, shared: &Shared, now: Now) -> bool {
        while let Some(returning) =
            self.storage.flash.as_mut().and_then(|it| it.tier.next_returning())
        {
            self.storage.flash.iter().for_each(|it| it.tier.doubt(Some(returning.view().hash())));
            let stored = self.store_returning(shared, &returning, now);
            let tier = &mut self.storage.flash.as_mut().expect("it had a record").tier;
            if stored == Err(Shortage::Temporary) && returning.purpose() != Purpose::Recache {
                tier.postpone_load(returning);
                tier.doubt(None);
                return false;
            }
            tier.end_load(returning, stored == Ok(true), &shared.turns);
            tier.doubt(None);
        }
        true
    }

    /// Stores a record with its version and checksum. Returns false if its entry has changed.
    fn store_returning(
        &mut self,
        shared: &Shared,
        returning: &Returning,
        now: Now,
    ) -> Result<bool, Shortage> {
        let (view, place) = (returning.view(), returning.place());
        let is_current =
            |owner: &Self| owner.storage.flash.iter().any(|it| it.tier.is_current(place));
        if !is_current(self) {
            return Ok(false);
        }
        self.make_room(shared, view.total(), view.expiry(), now)?;
        // Making room may have dropped its segment.
        if !is_current(self) {
            return Ok(false);
        }
        // A read in the turn that began the load has marked the entry since.
        if self.storage.on_flash(view.hash()).unwrap_or(place).entry.is_fetched() {
            view.set_fetched();
        }
        let (credit, late) = match returning.purpose() {
            Purpose::Recache => (CREDIT_OF_ONE_READ, 0),
            Purpose::Command => (CREDIT_OF_A_STORE, 0),
            Purpose::Repeat => (CREDIT_OF_A_STORE, TOKEN_LATE),
        };
        let draft = Draft {
            access: self.storage.count_write(
                shared,
                (view.hash(), &view.draft()),
                false,
                with_credit(view.access(), credit),
            ),
            token: view.token() | if shared.options.log_changes { TOKEN_LOADED | late } else { 0 },
            ..view.exact_draft()
        };
        let bytes = draft.shape().total() as u64;
        let location =
            self.storage.append(shared, &draft, Queue::Small, now, shared.limit_for_writes());
        let location = location.ok_or_else(|| shared.shortage(bytes))?;
        self.storage
            .insert(shared, view.hash(), NewRecord::of(&draft, location), now)
            .map(|()| true)
    }
}
