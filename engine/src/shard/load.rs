//! Loads the records that the previous process left in its memory file.
//!
//! Everything is verified: the checksum of each slab and the format of each record. The index is
//! rebuilt from the keys.

use std::num::NonZeroU8;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use crate::hash::KeyHash;
use crate::heap::{Heap, HeapKind};
use crate::home::Home;
use crate::limits::SLAB_RECORD_BYTES_MAX;
use crate::marks::Marks;
use crate::metadata::{LoadRefusal, LoadSummary, Metadata, ShardMetadata, SlabForm, SlabMetadata};
use crate::record::{
    CopiedAge, Draft, Location, ParsedRecord, RecordKind, RecordView, continue_lock, imported,
    parse_stored,
};
use crate::shard::install::{InstallMode, InstallOutcome};
use crate::shard::price::Prices;
use crate::shard::records::NewRecord;
use crate::shard::{Owner, Shard};
use crate::shared::Shared;
use crate::time::{Expiry, Now, Seconds};
use crate::version::Version;

/// Records whose index buckets are prefetched together.
const BATCH: usize = 32;
/// The interval at which an idle shard checks whether it has to evict for others.
const PAUSE: Duration = Duration::from_micros(100);

/// Maximum number of waits for memory while a shard installs a group of slabs: about one second.
/// After that, records without memory count as lost.
const WAITS_MAX: u32 = 10_000;

/// A verified record. It must not borrow the record's bytes, because loading writes marks into
/// them.
struct LoadedRecord {
    version: Version,
    kind: RecordKind,
    hash: KeyHash,
    location: Location,
    total: u64,
    is_alive: bool,
}

impl Shard {
    /// Loads the slabs in the metadata in place. After an error the shard must not be used. Cost:
    /// one pass over all bytes and an index insertion per live record.
    pub(crate) fn load(
        &mut self,
        saved: &ShardMetadata,
        now: Now,
    ) -> Result<LoadSummary, LoadRefusal> {
        let (owner, shared) = (&mut self.owner, &*self.shared);
        owner.log.clock.observe(saved.position.max(saved.flushed));
        owner.log.raise_flushed(shared, saved.flushed);
        owner.continue_flush(shared, saved.flush_at);
        owner.reclaimer.evictor.prices = Prices::from_word(saved.prices[0]);
        owner.begin_after(shared, saved.position);
        owner.part(shared).index.populate();
        let mut loaded = LoadSummary::default();
        HeapKind::ALL.into_iter().try_for_each(|kind| owner.load_heap(shared, saved, kind))?;
        for slab in &saved.slabs {
            match slab.is_extent() {
                true => owner.load_extent(shared, slab, (now, saved.has_ages()), &mut loaded)?,
                false => owner.load_slab(shared, slab, (now, saved.has_ages()), &mut loaded)?,
            }
        }
        owner.records.heaps.park(shared, 0);
        owner.log.flush_if_due(shared, now);
        owner.publish_sizes(shared);
        Ok(loaded)
    }
}

/// The versions and the delayed flush of a shard of the previous process.
pub(crate) struct SavedClock {
    pub(crate) position: Version,
    pub(crate) flushed: Version,
    pub(crate) flush_at: Option<Seconds>,
}

impl Shard {
    /// Continues the clocks and flushes of the previous shards, whatever their number was.
    pub(crate) fn continue_from(&mut self, metadata: &[ShardMetadata], now: Now) {
        let clock = |&ShardMetadata { position, flushed, flush_at, .. }| SavedClock {
            position,
            flushed,
            flush_at,
        };
        self.continue_clocks(&metadata.iter().map(clock).collect::<Vec<_>>(), now);
    }

    /// Like [`Shard::continue_from`], without the rest of the metadata.
    pub(crate) fn continue_clocks(&mut self, metadata: &[SavedClock], now: Now) {
        let (owner, shared) = (&mut self.owner, &*self.shared);
        metadata
            .iter()
            .for_each(|saved| owner.log.clock.observe(saved.position.max(saved.flushed)));
        // Use the lowest version: a later flush of another shard must not hide live records.
        let flushed = metadata.iter().map(|saved| saved.flushed).min();
        owner.log.raise_flushed(shared, flushed.unwrap_or(Version::ZERO));
        owner.continue_flush(shared, metadata.iter().filter_map(|saved| saved.flush_at).min());
        owner.begin_after(shared, owner.log.clock.latest());
        owner.log.flush_if_due(shared, now);
    }

    /// Moves the clock to the present and publishes it. A flush on another shard must cover the
    /// loaded records, and positions must pass the versions that a replica gave its touches.
    pub(crate) fn end_load(&mut self, now: Now) {
        self.owner.log.clock.next(now.unix_millis);
        self.owner.publish_latest(&self.shared);
    }

    /// Installs the live records of previous slabs that belong to this shard. The slabs must be
    /// verified.
    pub(crate) fn install_slabs(
        &mut self,
        slabs: &[&SlabMetadata],
        metadata: &Metadata,
        now: Now,
    ) -> Result<LoadSummary, LoadRefusal> {
        let shared = &*Arc::clone(&self.shared);
        let (mut loaded, mut waits_left) = (LoadSummary::default(), WAITS_MAX);
        let has_ages = metadata.shards.iter().all(ShardMetadata::has_ages);
        for slab in slabs {
            let bytes = slab.bytes(&shared.arena, metadata.slab_bytes);
            let (mut at, mut record) = (0, 0);
            while at < bytes.len() && record < slab.records {
                let received = parse_stored(&bytes[at..]);
                let mut received = received
                    .map_err(|reason| LoadRefusal::Record { slab: slab.number.0, reason })?;
                if slab.is_alive(record) {
                    received.draft.access = metadata.format.access(received.draft.access, now);
                    continue_lock(&mut received.draft, now);
                    received.draft.access = imported(received.draft.access, now.seconds);
                    received.draft.age = saved_age(received.draft.age, has_ages);
                    loaded =
                        loaded.plus(self.install_saved(shared, &received, &mut waits_left, now)?);
                }
                at += received.total;
                record += 1;
            }
        }
        self.owner.publish_sizes(shared);
        Ok(loaded)
    }

    /// Installs a live record. While memory is short, this shard and the others evict.
    fn install_saved(
        &mut self,
        shared: &Shared,
        received: &ParsedRecord<'_>,
        waits_left: &mut u32,
        now: Now,
    ) -> Result<LoadSummary, LoadRefusal> {
        if !matches!(received.draft.kind, RecordKind::Value | RecordKind::Tombstone) {
            return Err(LoadRefusal::Inconsistent("a live record of the wrong kind"));
        }
        self.owner.check_version(received.draft.version)?;
        let nothing = LoadSummary::default();
        loop {
            let installed =
                self.owner.install_value(shared, &received.draft, InstallMode::default(), now);
            return Ok(match installed {
                InstallOutcome::TryAgain if *waits_left > 0 => {
                    *waits_left -= 1;
                    self.maintain_or_pause(now);
                    continue;
                }
                InstallOutcome::Applied => {
                    LoadSummary { records: 1, bytes: received.total as u64, ..nothing }
                }
                InstallOutcome::Expired => LoadSummary { expired: 1, ..nothing },
                InstallOutcome::NoMemory | InstallOutcome::TryAgain => {
                    LoadSummary { lost: 1, ..nothing }
                }
                InstallOutcome::Older | InstallOutcome::WrongShard(_) => nothing,
            });
        }
    }
}

impl Shard {
    /// Evicts for other shards, or waits 100 us for them.
    pub(crate) fn maintain_or_pause(&mut self, now: Now) {
        if !self.maintain(now) {
            thread::sleep(PAUSE);
        }
    }
}

/// The age of a saved record. In a file without ages, all count as old.
fn saved_age(mark: CopiedAge, has_ages: bool) -> CopiedAge {
    mark.filter(|_| has_ages).or(Some(NonZeroU8::MAX))
}

impl Owner {
    fn continue_flush(&mut self, shared: &Shared, at: Option<Seconds>) {
        if let Some(at) = at {
            shared.pending_flush.request(self.log.clock.latest(), Expiry::at(at));
        }
    }

    /// Followers of a previous shard may have any position up to its last one, and it is unknown
    /// what its log had lost.
    fn begin_after(&mut self, shared: &Shared, position: Version) {
        shared.untracked_before.fetch_max(position.0, Ordering::Relaxed);
        self.log.issued = position;
        self.log.forget(position);
        self.marks = Marks::ALL;
    }

    /// Rejects a version above the saved clock of the previous process, which cannot have issued
    /// it.
    fn check_version(&self, version: Version) -> Result<(), LoadRefusal> {
        let is_later = version > self.log.clock.latest();
        if is_later {
            Err(LoadRefusal::Inconsistent("a record with a future version"))
        } else {
            Ok(())
        }
    }

    /// Builds a heap around its saved extents.
    fn load_heap(
        &mut self,
        shared: &Shared,
        saved: &ShardMetadata,
        kind: HeapKind,
    ) -> Result<(), LoadRefusal> {
        let extents = saved.extents().filter(|it| it.heap() == kind);
        let mut spans: Vec<_> = extents.map(|it| it.span(shared.slab_bytes)).collect();
        spans.sort_unstable_by_key(|span| span.offset);
        let Some(loaded) = Heap::around(&shared.arena, shared.slab_bytes, &spans) else {
            return Err(LoadRefusal::Mapping(spans.last().map_or(0, |span| span.end())));
        };
        shared.pool.add_table(loaded.usage().resident);
        self.records.heaps.with(shared, kind, |heap| *heap = loaded);
        Ok(())
    }

    fn load_extent(
        &mut self,
        shared: &Shared,
        saved: &SlabMetadata,
        (now, has_ages): (Now, bool),
        loaded: &mut LoadSummary,
    ) -> Result<(), LoadRefusal> {
        saved.verify(&shared.arena, shared.slab_bytes)?;
        let found = self.check_record(shared, saved, 0, 0)?;
        let is_misplaced =
            found.total > shared.medium_bytes_max && saved.heap() == HeapKind::Private;
        if found.total != saved.filled || found.total <= SLAB_RECORD_BYTES_MAX || is_misplaced {
            return Err(LoadRefusal::Inconsistent("the length of an extent"));
        }
        let place = ((saved.heap(), saved.span(shared.slab_bytes)), saved.filled);
        let order = self.records.slabs.take_sequence();
        let expiry = RecordView::at(&shared.arena, found.location).expiry();
        let home = Home::Extent(self.records.extents.add(
            &shared.arena,
            place,
            (order, saved.queue),
            expiry,
        ));
        self.records.heaps.adopt(shared, saved.filled);
        if !self.load_record(shared, home, &found, (now, has_ages), loaded)? {
            self.retire(shared, home);
        }
        Ok(())
    }

    fn load_slab(
        &mut self,
        shared: &Shared,
        saved: &SlabMetadata,
        (now, has_ages): (Now, bool),
        loaded: &mut LoadSummary,
    ) -> Result<(), LoadRefusal> {
        let offset = saved.start(shared.slab_bytes);
        let filled = saved.verify(&shared.arena, shared.slab_bytes)?.len();
        // An open slab needs its whole memory for further records, even in a copy of the file.
        if saved.form == SlabForm::Open && !shared.arena.commit(offset, shared.slab_bytes) {
            return Err(LoadRefusal::Mapping(offset + shared.slab_bytes));
        }
        let id = self.records.add_slab(shared, saved.number, saved.queue, saved.class);
        self.records.slabs.get_mut(id).filled = saved.filled;
        let (mut at, mut records) = (0, 0);
        while at < filled {
            let mut batch = [const { None }; BATCH];
            for found in &mut batch {
                if at == filled {
                    break;
                }
                *found = Some(self.check_record(shared, saved, at, records)?);
                at += found.as_ref().map_or(0, |found| found.total as usize);
                records += 1;
            }
            for found in batch.iter().flatten() {
                self.load_record(shared, Home::Slab(id), found, (now, has_ages), loaded)?;
            }
        }
        if records != saved.records {
            return Err(LoadRefusal::Inconsistent("the number of records in a slab"));
        }
        if saved.form == SlabForm::Sealed {
            self.records.slabs.seal(saved.queue, saved.class);
        }
        self.retire_if_dead(shared, id);
        Ok(())
    }

    /// Verifies the record at `at` in a slab and prefetches its index bucket.
    fn check_record(
        &self,
        shared: &Shared,
        saved: &SlabMetadata,
        at: usize,
        record: u32,
    ) -> Result<LoadedRecord, LoadRefusal> {
        if record >= saved.records {
            return Err(LoadRefusal::Inconsistent("the number of records in a slab"));
        }
        let received = parse_stored(&saved.bytes(&shared.arena, shared.slab_bytes)[at..])
            .map_err(|reason| LoadRefusal::Record { slab: saved.number.0, reason })?;
        // Readers would take its length for a corrupted one.
        if !saved.is_extent() && received.total as u64 > shared.in_slab_bytes_max {
            return Err(LoadRefusal::Inconsistent("a large record in a slab"));
        }
        self.check_version(received.draft.version)?;
        let hash = KeyHash::of(received.draft.key);
        self.part(shared).index.prefetch(hash);
        Ok(LoadedRecord {
            version: received.draft.version,
            kind: received.draft.kind,
            hash,
            location: Location::from_offset(saved.start(shared.slab_bytes) + at as u64),
            total: received.total as u64,
            is_alive: saved.is_alive(record),
        })
    }

    /// Returns whether the record is alive.
    fn load_record(
        &mut self,
        shared: &Shared,
        home: Home,
        found: &LoadedRecord,
        (now, has_ages): (Now, bool),
        loaded: &mut LoadSummary,
    ) -> Result<bool, LoadRefusal> {
        let LoadedRecord { version, kind, hash, location, total, is_alive } = found;
        let view = RecordView::at(&shared.arena, *location);
        if *is_alive && view.is_held_lock() {
            let mut lock = view.draft();
            continue_lock(&mut lock, now);
            view.set_expiry(lock.expiry);
            view.set_access(lock.access);
            self.records.count_lock(shared, &lock);
        }
        let expiry = view.expiry();
        if let Home::Slab(id) = home {
            let slab = self.records.slabs.get_mut(id);
            slab.version_max = slab.version_max.max(*version);
            slab.expiry.include(expiry);
        }
        self.records.packed.has_had_records |= view.is_packed();
        if !is_alive {
            view.set_dead();
            return Ok(false);
        }
        if !matches!(kind, RecordKind::Value | RecordKind::Tombstone)
            || hash.shard(shared.options.shards) != self.id
        {
            return Err(LoadRefusal::Inconsistent("a live record in the wrong place"));
        }
        if view.is_flushed(self.log.flushed(shared)) || expiry.is_past(now) {
            view.set_dead();
            loaded.expired += 1;
            return Ok(false);
        }
        if let Home::Slab(id) = home {
            let slab = self.records.slabs.get_mut(id);
            slab.records += 1;
            slab.live += total;
        }
        self.part(shared).counters.total_items.add(1);
        loaded.records += 1;
        loaded.bytes += total;
        let draft = Draft { age: saved_age(NonZeroU8::new(view.mark()), has_ages), ..view.draft() };
        view.set_access(self.count_write(
            shared,
            (*hash, &draft),
            None,
            imported(draft.access, now.seconds),
        ));
        view.set_mark(0);
        if draft.is_packed {
            self.records.count_packed(shared, &draft);
        }
        let new = NewRecord { location: *location, bytes: *total, kind: *kind };
        if !self.records.insert(shared, *hash, new) {
            // If no place is free and none can be freed, this record is lost and counted as
            // evicted.
            let _ = self.insert(shared, *hash, new, now);
        }
        Ok(true)
    }
}
