//! Loads the records that the previous process left in its memory file.
//!
//! Everything is verified: the checksum and the format of each record. The index is
//! rebuilt from the keys.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use crate::hash::KeyHash;
use crate::heap::{Heap, HeapKind};
use crate::home::Home;
use crate::limits::SLAB_RECORD_BYTES_MAX;
use crate::marks::Marks;
use crate::metadata::{
    LoadRefusal, LoadSummary, Metadata, RecordWalk, ShardMetadata, SlabForm, SlabMetadata,
    SortedSlab,
};
use crate::record::{
    CopiedAge, Draft, Location, ParsedRecord, RecordKind, RecordView, continue_lock, imported,
};
use crate::shard::Shard;
use crate::shard::install::{InstallMode, InstallOutcome};
use crate::shard::records::NewRecord;
use crate::shard::save::note_turn;
use crate::shard::storage::Storage;
use crate::shared::Shared;
use crate::time::{Expiry, Now, Seconds};
use crate::version::Version;

/// Records whose index buckets are prefetched together.
const BATCH: usize = 32;
/// Slabs and extents after which their descriptions are freed.
const SHRINK_PARTS: usize = 16 << 10;
/// The interval at which an idle shard checks whether it has to evict for others.
const PAUSE: Duration = Duration::from_micros(100);

/// Maximum number of waits for memory while a shard installs a group of slabs: about one second.
/// After that, records without memory count as lost.
const WAITS_MAX: u32 = 10_000;

/// More than the counter of a clock that is ahead carries over in one turn.
const TURN_MILLIS: u64 = 16;

/// A verified record. It must not borrow the record's bytes, because loading writes marks into
/// them.
struct LoadedRecord {
    version: Version,
    kind: RecordKind,
    hash: KeyHash,
    location: Location,
    total: u64,
    is_alive: bool,
    access: u32,
    age: CopiedAge,
}

impl Shard {
    /// Loads the slabs in the metadata in place. After an error the shard must not be used. Cost:
    /// one pass over all bytes and an index insertion per live record.
    pub(crate) fn load(
        &mut self,
        mut saved: ShardMetadata,
        on_loaded: impl Fn(u64),
        now: Now,
    ) -> Result<LoadSummary, LoadRefusal> {
        let log = &mut self.owner.storage.log;
        log.clock.observe(saved.position.max(saved.flushed));
        log.raise_flushed(&self.shared, saved.flushed);
        self.continue_flush(saved.flush_at);
        let (storage, shared) = (&mut self.owner.storage, &*self.shared);
        storage.part(shared).index.populate();
        let (expected, loaded) = (saved.keys(), LoadSummary::default());
        let mut loader = Loader { shared, storage, now, expected, loaded, has_packed: false };
        HeapKind::ALL.into_iter().try_for_each(|kind| loader.load_heap(&saved, kind))?;
        let mut slabs = std::mem::take(&mut saved.slabs);
        slabs.reverse();
        while let Some(slab) = slabs.pop() {
            let walk =
                RecordWalk::new(&shared.arena, (&saved, &slab), shared.slab_bytes).verified()?;
            match slab.is_extent() {
                true => loader.load_extent((&slab, walk))?,
                false => loader.load_slab((&slab, walk))?,
            }
            on_loaded(slab.filled);
            // The shard's tables need this memory in a container that is just large enough.
            if slabs.len().is_multiple_of(SHRINK_PARTS) {
                slabs.shrink_to_fit();
            }
        }
        loader.storage.records.heaps.park(shared, 0);
        loader.storage.publish_sizes(shared);
        if loader.has_packed {
            self.packer.get_or_insert_default();
        }
        Ok(loader.loaded)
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
    pub(crate) fn continue_from(&mut self, metadata: &[ShardMetadata]) {
        let clock = |&ShardMetadata { position, flushed, flush_at, .. }| SavedClock {
            position,
            flushed,
            flush_at,
        };
        self.continue_clocks(&metadata.iter().map(clock).collect::<Vec<_>>());
    }

    /// Like [`Shard::continue_from`], without the rest of the metadata.
    pub(crate) fn continue_clocks(&mut self, metadata: &[SavedClock]) {
        let (storage, shared) = (&mut self.owner.storage, &*self.shared);
        metadata
            .iter()
            .for_each(|saved| storage.log.clock.observe(saved.position.max(saved.flushed)));
        // Use the lowest version: a later flush of another shard must not hide live records.
        let flushed = metadata.iter().map(|saved| saved.flushed).min();
        storage.log.raise_flushed(shared, flushed.unwrap_or(Version::ZERO));
        self.continue_flush(metadata.iter().filter_map(|saved| saved.flush_at).min());
        self.begin_after(self.latest());
    }

    /// Starts the log after the loaded records. After a crash, the versions of the last turn's
    /// deleted records are unknown, so the clock skips ahead.
    pub(crate) fn begin_log(&mut self, has_crashed: bool) {
        let clock = &mut self.owner.storage.log.clock;
        if has_crashed {
            clock.observe(Version::last_of(clock.latest().unix_millis() + TURN_MILLIS));
        }
        self.begin_after(self.latest());
    }

    /// Moves the clock to the present and publishes it. A flush on another shard must cover the
    /// loaded records, and positions must pass the versions that a replica gave its touches.
    pub(crate) fn end_load(&mut self, now: Now) {
        self.owner.storage.log.clock.next(now.unix_millis);
        self.owner.storage.log.publish_latest(&self.shared);
        note_turn(&self.shared, &self.owner.storage, self.packer.is_some(), now);
    }

    /// Executes a delayed flush that became due during the restart. All shards must have ended
    /// their load.
    pub(crate) fn flush_if_due(&mut self, now: Now) {
        self.owner.storage.log.flush_if_due(&self.shared, now);
    }

    /// Installs the live records of previous slabs that belong to this shard.
    pub(crate) fn install_slabs<'s>(
        &mut self,
        slabs: impl Iterator<Item = &'s SortedSlab<'s>>,
        metadata: &Metadata,
        now: Now,
    ) -> Result<LoadSummary, LoadRefusal> {
        let shared = &*Arc::clone(&self.shared);
        let (mut loaded, mut waits_left) = (LoadSummary::default(), WAITS_MAX);
        for slab in slabs {
            for record in slab.records_of(self.id(), &shared.arena, metadata.slab_bytes) {
                let mut parsed = record?.parsed;
                let draft = &mut parsed.draft;
                if draft.is_packed {
                    self.packer.get_or_insert_default();
                }
                draft.access = metadata.format.access(draft.access, now);
                continue_lock(draft, now);
                draft.access = imported(draft.access, now.seconds);
                loaded = loaded.plus(self.install_saved(shared, &parsed, &mut waits_left, now)?);
            }
            loaded.lost += u64::from(slab.is_cut_short && self.id().0 == 0);
        }
        self.owner.storage.publish_sizes(shared);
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

    /// Evicts for other shards, or waits 100 us for them.
    pub(crate) fn maintain_or_pause(&mut self, now: Now) {
        if !self.maintain(now) {
            thread::sleep(PAUSE);
        }
    }

    fn continue_flush(&mut self, at: Option<Seconds>) {
        if let Some(at) = at {
            self.shared
                .pending_flush
                .request(self.owner.storage.log.clock.latest(), Expiry::at(at));
        }
    }

    /// Followers of a previous shard may have any position up to its last one, and it is unknown
    /// what its log had lost.
    fn begin_after(&mut self, position: Version) {
        self.shared.untracked_before.fetch_max(position.0, Ordering::Relaxed);
        self.owner.storage.log.issued = position;
        self.owner.storage.log.forget(position);
        self.marks = Marks::ALL;
    }
}

/// Adds the slabs and extents of a memory file to a shard, in place.
struct Loader<'a> {
    shared: &'a Shared,
    storage: &'a mut Storage,
    now: Now,
    /// The index grows only beyond this number of keys.
    expected: u64,
    loaded: LoadSummary,
    has_packed: bool,
}

impl Loader<'_> {
    /// Builds a heap around its saved extents.
    fn load_heap(&mut self, saved: &ShardMetadata, kind: HeapKind) -> Result<(), LoadRefusal> {
        let shared = self.shared;
        let extents = saved.extents().filter(|it| it.heap() == kind);
        let mut spans: Vec<_> = extents.map(|it| it.span(shared.slab_bytes)).collect();
        spans.sort_unstable_by_key(|span| span.offset);
        let Some(loaded) = Heap::around(&shared.arena, shared.slab_bytes, &spans) else {
            return Err(LoadRefusal::Mapping(spans.last().map_or(0, |span| span.end())));
        };
        shared.pool.add_table(loaded.usage().resident);
        self.storage.records.heaps.with(shared, kind, |heap| *heap = loaded);
        Ok(())
    }

    fn load_extent(
        &mut self,
        (saved, mut walk): (&SlabMetadata, RecordWalk<'_>),
    ) -> Result<(), LoadRefusal> {
        let shared = self.shared;
        let Some(found) = self.next_record(&mut walk)? else {
            self.storage.records.heaps.retire_span(saved.heap(), saved.span(shared.slab_bytes));
            self.loaded.lost += 1;
            return Ok(());
        };
        let is_misplaced =
            found.total > shared.medium_bytes_max && saved.heap() == HeapKind::Private;
        if found.total != saved.filled || found.total <= SLAB_RECORD_BYTES_MAX || is_misplaced {
            return Err(LoadRefusal::Inconsistent("the length of an extent"));
        }
        let place = ((saved.heap(), saved.span(shared.slab_bytes)), saved.filled);
        let order = self.storage.records.slabs.take_sequence();
        let expiry = RecordView::at(&shared.arena, found.location).expiry();
        let home = Home::Extent(self.storage.records.extents.add(
            &shared.arena,
            place,
            (order, saved.queue),
            expiry,
        ));
        self.storage.records.heaps.adopt(shared, saved.filled);
        if !self.load_record(home, &found)? {
            self.storage.log.retire(shared, &mut self.storage.records, home);
        }
        Ok(())
    }

    fn load_slab(
        &mut self,
        (saved, mut walk): (&SlabMetadata, RecordWalk<'_>),
    ) -> Result<(), LoadRefusal> {
        let shared = self.shared;
        let offset = saved.start(shared.slab_bytes);
        // An open slab needs its whole memory for further records, even in a copy of the file.
        if saved.form == SlabForm::Open && !shared.arena.commit(offset, shared.slab_bytes) {
            return Err(LoadRefusal::Mapping(offset + shared.slab_bytes));
        }
        let id =
            self.storage.records.add_slab(shared, saved.number, saved.queue, saved.class.into());
        self.storage.records.slabs.get_mut(id).filled = saved.filled;
        let mut batch = Vec::with_capacity(BATCH);
        loop {
            while batch.len() < BATCH
                && let Some(found) = self.next_record(&mut walk)?
            {
                // Readers would take its length for a corrupted one.
                if found.total > shared.in_slab_bytes_max {
                    return Err(LoadRefusal::Inconsistent("a large record in a slab"));
                }
                batch.push(found);
            }
            if batch.is_empty() {
                break;
            }
            for found in batch.drain(..) {
                self.load_record(Home::Slab(id), &found)?;
            }
        }
        self.loaded.lost += u64::from(walk.bytes < saved.filled);
        self.storage.records.slabs.get_mut(id).filled = walk.bytes;
        self.storage.records.slabs.list(id);
        if saved.form == SlabForm::Sealed {
            self.storage.records.slabs.seal(saved.queue, saved.class.into());
        }
        self.storage.retire_if_dead(shared, id);
        Ok(())
    }

    /// Verifies the next record and prefetches its index bucket.
    #[inline(always)]
    fn next_record(&self, walk: &mut RecordWalk<'_>) -> Result<Option<LoadedRecord>, LoadRefusal> {
        let shared = self.shared;
        let Some(record) = walk.next()? else { return Ok(None) };
        let Draft { version, kind, access, age, key, .. } = record.parsed.draft;
        let (hash, total) = (KeyHash::of(key), record.parsed.total as u64);
        self.storage.part(shared).index.prefetch(hash);
        Ok(Some(LoadedRecord {
            version,
            kind,
            hash,
            location: record.location,
            total,
            is_alive: record.is_alive,
            access,
            age,
        }))
    }

    /// Returns whether the record is alive.
    fn load_record(&mut self, home: Home, found: &LoadedRecord) -> Result<bool, LoadRefusal> {
        let shared = self.shared;
        let LoadedRecord { version, kind, hash, location, total, is_alive, age, .. } = found;
        let mut access = found.access;
        self.storage.log.clock.observe(*version);
        let view = RecordView::at(&shared.arena, *location);
        if *is_alive && view.is_held_lock() {
            let mut lock = Draft { access, ..view.draft() };
            continue_lock(&mut lock, self.now);
            view.set_expiry(lock.expiry);
            access = lock.access;
            self.storage.records.count_lock(shared, &lock);
        }
        let expiry = view.expiry();
        if let Home::Slab(id) = home {
            let slab = self.storage.records.slabs.get_mut(id);
            slab.version_max = slab.version_max.max(*version);
            slab.expiry.include(expiry);
        }
        if !is_alive {
            view.set_dead();
            return Ok(false);
        }
        if !matches!(kind, RecordKind::Value | RecordKind::Tombstone)
            || hash.shard(shared.options.shards) != self.storage.id
        {
            return Err(LoadRefusal::Inconsistent("a live record in the wrong place"));
        }
        if view.is_flushed(self.storage.log.flushed(shared)) || expiry.is_past(self.now) {
            view.set_dead();
            self.loaded.expired += 1;
            return Ok(false);
        }
        if let Home::Slab(id) = home {
            let slab = self.storage.records.slabs.get_mut(id);
            slab.records += 1;
            slab.live += total;
        }
        self.storage.part(shared).counters.total_items.add(1);
        self.loaded.records += 1;
        self.loaded.bytes += total;
        let draft = Draft { age: *age, ..view.draft() };
        view.set_access(self.storage.count_write(
            shared,
            (*hash, &draft),
            false,
            imported(access, self.now.seconds),
        ));
        view.set_mark(0);
        if draft.is_packed {
            self.has_packed = true;
            self.storage.records.count_packed(shared, &draft);
        }
        let new = NewRecord { location: *location, bytes: *total, kind: *kind };
        if self.loaded.records > self.expected || !self.storage.records.insert(shared, *hash, new) {
            // If no place is free and none can be freed, this record is lost and counted as
            // evicted.
            let _ = self.storage.insert(shared, *hash, new, self.now);
        }
        Ok(true)
    }
}
