//! Lets a group evict as one (docs/decisions/0073-group-eviction.md).
//!
//! A primary tells its replicas which records it has evicted, and which were read. A replica tells
//! its primary which were read there. Only the patrol finds reads, so a hit costs nothing more.

use crate::flash::Purpose;
use crate::hash::{KeyHash, KeyHasher};
use crate::reader::Reader;
use crate::record::{
    ACCESS_FETCHED, ACCESS_UNREPORTED, AGE_MAX, CREDIT_OF_ONE_READ, RecordKind, RecordView, age_of,
    credit_of, with_age, with_credit, with_idle_seconds,
};
use crate::shard::followers::GroupRole;
use crate::shard::journal::KeyEvent;
use crate::shard::patrol::Patrol;
use crate::shard::storage::Storage;
use crate::shard::{RemovalReason, Shard};
use crate::shared::Shared;
use crate::time::Now;
use crate::version::Version;

/// Passes of the patrol in one turnover, so that a read is reported within the horizon.
const PASSES_PER_TURNOVER: u64 = 4;
/// One read is reported for this many written bytes at most, which adds 4.5 % to a link.
const WRITTEN_PER_READ: u64 = 200;
/// Records that the patrol may pass and report in a second without writes.
const IDLE_RECORDS: u64 = 2048;
/// Entries of the journal that one call reads.
const NOTES_MAX: usize = 1024;
/// A note has this for all higher values too.
const HALF_AGE_MAX: u8 = 0xf;

/// A record that was read on another node of the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadNote {
    /// The hash of its key, with the seed of the receiver.
    pub hash: KeyHash,
    /// Its credit in the upper four bits, and half of its age in the lower ones.
    pub worth: u8,
}

impl ReadNote {
    /// Up to 15. It grows with the number of reads.
    pub fn credit(self) -> u32 {
        u32::from(self.worth >> 4)
    }

    /// Whether the record was read more than once.
    pub fn is_popular(self) -> bool {
        self.credit() > CREDIT_OF_ONE_READ
    }

    fn apply(self, shared: &Shared, view: RecordView<'_>, flags: u32, now: Now) {
        let (before, tick) = (view.access(), shared.clock.tick());
        let noted = Some(self.worth & HALF_AGE_MAX).filter(|half| *half < HALF_AGE_MAX);
        let age = age_of(before, tick).min(noted.map_or(AGE_MAX, |half| 2 * half));
        let after =
            with_credit(before | ACCESS_FETCHED | flags, self.credit().max(credit_of(before)));
        view.update_access(before, with_idle_seconds(with_age(after, age, tick), 0, now.seconds));
    }
}

/// The output of [`Shard::read_usage`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UsageNotes {
    /// The keys that were evicted and are still absent. They have no versions, so they must be
    /// applied before all records that are read from the log later.
    pub evicted: Vec<KeyHash>,
    /// The records that were read.
    pub read: Vec<ReadNote>,
}

impl UsageNotes {
    /// Whether both lists are empty.
    pub fn is_empty(&self) -> bool {
        self.evicted.is_empty() && self.read.is_empty()
    }
}

/// A position among the evictions and reads of a shard. The default is the oldest that it knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UsageCursor(u64);

/// Runs the patrol, which finds the reads that the shard has to tell its group.
#[derive(Default)]
pub(super) struct Usage {
    pub(super) patrol: Patrol,
    /// The written bytes for which the patrol has been paced, and those that no report has used.
    written: u64,
    allowance: u64,
}

impl Usage {
    /// Continues the patrol. Returns whether it is behind.
    #[inline]
    pub(super) fn patrol(&mut self, shared: &Shared, storage: &mut Storage, now: Now) -> bool {
        let counters = &storage.part(shared).counters;
        let held = || counters.committed_bytes.value();
        let (patrol, Storage { records, journal, census, log, .. }) = (&mut self.patrol, storage);
        let is_new_second = patrol.keep_pace(now.seconds, held);
        if is_new_second {
            census.publish_short(shared, records);
        }
        let reports = log.followers.role != GroupRole::Alone;
        let written = census.written;
        if reports && (is_new_second || written != self.written) {
            let new = written - std::mem::replace(&mut self.written, written);
            let idle = if is_new_second { IDLE_RECORDS } else { 0 };
            let idle_bytes = idle * held() / records.index().keys().max(1);
            let stored = new as f64 * shared.pool.limit() as f64 / shared.plain_limit() as f64;
            patrol.hurry(stored as u64 * PASSES_PER_TURNOVER + idle_bytes, held());
            let earned = (self.allowance + new).min(held() / PASSES_PER_TURNOVER);
            self.allowance = earned.max(idle * WRITTEN_PER_READ);
        }
        let may_continue = |allowance: u64| !reports || allowance >= WRITTEN_PER_READ;
        if !patrol.is_due() || !may_continue(self.allowance) {
            return false;
        }
        patrol.step((shared, records), now.seconds, |view, access| {
            if records.packed.is_retired(view)
                && !records.part(shared).packing.want_plain(view.hash())
            {
                return None;
            }
            if !reports || access & ACCESS_UNREPORTED == 0 {
                return Some(access);
            }
            self.allowance = self.allowance.checked_sub(WRITTEN_PER_READ)?;
            journal.push(KeyEvent::Read, view.key(), || shared.share_bytes());
            Some(access & !ACCESS_UNREPORTED)
        });
        patrol.is_due() && may_continue(self.allowance)
    }
}

impl Shard {
    /// The position after all evictions and reads so far.
    #[inline]
    pub fn usage_end(&self) -> UsageCursor {
        UsageCursor(self.owner.storage.journal.end())
    }

    /// Appends up to 1,024 notes for a node that hashes with `hasher`, and that has been sent the
    /// records up to `sent`. A shard collects them only while it has a [`GroupRole`].
    pub fn read_usage(
        &self,
        cursor: &mut UsageCursor,
        (hasher, sent): (&KeyHasher, Version),
        notes: &mut UsageNotes,
    ) {
        let (storage, shared) = (&self.owner.storage, &*self.shared);
        let entries = std::iter::from_fn(|| storage.journal.next(&mut cursor.0));
        for (event, key) in entries.take(NOTES_MAX) {
            let own_hash = KeyHash::of(key);
            let place = storage.records.find(shared, own_hash, key);
            let view = place.map(|place| RecordView::at(&shared.arena, place.location));
            match (event, view.filter(|view| view.kind() == RecordKind::Value)) {
                (KeyEvent::Evicted, None) if storage.on_flash(own_hash).is_none() => {
                    notes.evicted.push(hasher.hash(key))
                }
                (KeyEvent::Read, Some(view)) if view.version() <= sent => {
                    let age = age_of(view.access(), shared.clock.tick());
                    let worth = (view.credit() as u8) << 4 | (age / 2).min(HALF_AGE_MAX);
                    notes.read.push(ReadNote { hash: hasher.hash(key), worth });
                }
                _ => {}
            }
        }
    }

    /// Applies the primary's notes about keys of this shard. Passes each of its reads to `on_read`,
    /// with whether this node has the record.
    pub fn apply_usage(
        &mut self,
        notes: &UsageNotes,
        now: Now,
        mut on_read: impl FnMut(ReadNote, bool),
    ) {
        let (storage, shared) = (&mut self.owner.storage, &*self.shared);
        let hashes = notes.evicted.iter().copied().chain(notes.read.iter().map(|note| note.hash));
        hashes.for_each(|hash| storage.part(shared).index.prefetch(hash));
        notes.evicted.iter().for_each(|hash| follow_eviction(storage, shared, *hash, now));
        notes.read.iter().for_each(|note| on_read(*note, follow_read(storage, shared, *note, now)));
        storage.publish_items(shared);
    }
}

impl Reader {
    /// Counts a read that a replica has answered.
    pub fn count_replica_read(&self, note: ReadNote, now: Now) {
        let shared = &*self.shared;
        let same_hash =
            |at| Some(RecordView::at(&shared.arena, at)).filter(|it| it.hash() == note.hash);
        if let Some(view) = self.shard(note.hash).index.find(note.hash, same_hash) {
            note.apply(shared, view, ACCESS_UNREPORTED, now);
        }
    }
}

fn follow_eviction(storage: &mut Storage, shared: &Shared, hash: KeyHash, now: Now) {
    let Some(place) = storage.records.find_hash(shared, hash) else { return };
    let view = RecordView::at(&shared.arena, place.location);
    if view.kind() == RecordKind::Value && !view.is_lock() {
        let part = storage.part(shared);
        part.counters.evicted_by_peers.add(1);
        storage.census.room.evicted += view.total() as u64;
        storage.records.index().remember_ghost(&part.index, hash);
        storage.removals.note(hash, RemovalReason::EvictedSomewhere, Some(now.wall));
        storage.remove_or_tombstone(shared, place, now);
    }
}

fn follow_read(storage: &mut Storage, shared: &Shared, note: ReadNote, now: Now) -> bool {
    if let Some(place) = storage.records.find_hash(shared, note.hash) {
        note.apply(shared, RecordView::at(&shared.arena, place.location), 0, now);
        return true;
    }
    // Flash drops its oldest records, however often they are read.
    storage.on_flash(note.hash).inspect(|place| storage.load(*place, Purpose::Recache)).is_some()
}
