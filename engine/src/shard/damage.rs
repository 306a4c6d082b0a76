//! Handles corrupted slabs and extents, and rescues their records.
//!
//! A corrupted length breaks every walk over a slab, and a record with a corrupted key cannot be
//! looked up. So nothing in such a slab is trusted: an incremental scan of the index finds the
//! slab's live records. An extent is treated like a slab with one record.
//!
//! ```text
//! mark_corrupt      the slab leaves its queue                  scrubber, job or log cursor
//! evacuate          intact records are copied, others removed  in the background
//! retire_evacuated  the empty slab is retired
//! ```
//!
//! docs/decisions/0021-scrubber.md has the reasons.

use std::ops::Range;

use crate::extent::ExtentState;
use crate::hash::KeyTrace;
use crate::home::Home;
use crate::index::Place;
use crate::index::scan::{IndexEntry, IndexScan};
use crate::limits::{DAMAGED_MAX, DAMAGED_SLABS_PER_PASS};
use crate::reader::{RecordState, state};
use crate::record::{Location, RecordView};
use crate::shard::{Owner, RemovalReason, Shard};
use crate::shared::Shared;
use crate::slab::SlabState;
use crate::time::Now;
use crate::write::Write;

/// A report of corrupted memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorruptionReport {
    /// Byte offset in the node's memory, and in its memory file if there is one.
    pub offset: u64,
    /// The live record that was lost; `None`: the record was dead, or is not known yet.
    pub lost: Option<LostRecord>,
}

/// A live record that was lost to corruption.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostRecord {
    /// The key, unless it is corrupted too.
    pub key: Option<Box<[u8]>>,
    /// The part of the key's hash that the index stores.
    pub trace: KeyTrace,
}

/// Corrupted slabs, and the reports about them.
#[derive(Default)]
pub(super) struct Damage {
    /// Slabs that wait for an evacuation.
    slabs: Vec<Home>,
    /// The current evacuation.
    evacuation: Option<Evacuation>,
    /// Reports that [`Shard::take_damaged`] has not returned yet.
    found: Vec<CorruptionReport>,
}

/// A scan of the index for live records in these slabs.
struct Evacuation {
    scan: IndexScan,
    slabs: Vec<(Home, Range<u64>)>,
}

impl Shard {
    /// Returns the reports of corruption since the last call, at most [`DAMAGED_MAX`];
    /// [`ShardStats`](crate::ShardStats) counts all of them. Reads of the lost records miss.
    /// Followers of a primary may have an older record of the key, or none: a delete makes them
    /// consistent. A replica can ask its primary to [repeat](Shard::repeat) the record.
    pub fn take_damaged(&mut self) -> Vec<CorruptionReport> {
        std::mem::take(&mut self.owner.damage.found)
    }
}

impl Owner {
    /// Marks a slab or an extent as corrupted; `offset` is where the corruption was found. Its
    /// records stay readable until they are copied.
    #[cold]
    pub(crate) fn mark_corrupt(&mut self, shared: &Shared, home: Home, offset: u64) {
        let is_held = match home {
            Home::Slab(id) => match self.records.slabs.get(id).state {
                SlabState::Damaged | SlabState::Retired => return,
                state => state == SlabState::Held,
            },
            Home::Extent(id) => match self.records.extents.get(id).state {
                ExtentState::Damaged | ExtentState::Evacuated => return,
                state => state == ExtentState::Held,
            },
        };
        self.reclaimer.abandon(home);
        self.part(shared).counters.damaged_slabs.add(1);
        self.note_damage(CorruptionReport { offset, lost: None });
        match home {
            // Its records are no longer reliable for followers, and retiring it invalidates their
            // positions.
            _ if is_held => return self.force_retire(shared, home),
            Home::Slab(id) => self.records.slabs.discard(id),
            Home::Extent(id) => self.records.extents.set_aside(id, ExtentState::Damaged),
        }
        self.damage.slabs.push(home);
    }

    /// Like [`Owner::mark_corrupt`], for the home of a record.
    #[cold]
    pub(crate) fn mark_corrupt_at(&mut self, shared: &Shared, location: Location) {
        self.mark_corrupt(shared, self.records.home_of(shared, location), location.offset());
    }

    /// The record at a location, unless its lengths are impossible there.
    pub(crate) fn plausible_record<'s>(
        &self,
        shared: &'s Shared,
        location: Location,
    ) -> Option<RecordView<'s>> {
        let home = self.records.log_order().get(self.records.home_of(shared, location));
        let end = home.start + home.filled;
        let view = RecordView::at(&shared.arena, location);
        view.is_plausible(end - location.offset()).then_some(view)
    }

    /// Like [`Owner::find_live`], for a record that is copied into another one: a new checksum
    /// would hide corruption permanently. A corrupted record counts as missing. Cost: one pass over
    /// the record.
    pub(super) fn find_intact(
        &mut self,
        shared: &Shared,
        write: &Write<'_>,
        now: Now,
    ) -> Option<Place> {
        let place = self.find_live(shared, write, now)?;
        self.is_intact_at(shared, place.location).then_some(place)
    }

    /// Whether the record at a location matches its checksum. If not, marks its slab as corrupted.
    pub(super) fn is_intact_at(&mut self, shared: &Shared, location: Location) -> bool {
        let is_intact =
            self.plausible_record(shared, location).is_some_and(|view| self.is_sound(shared, view));
        if !is_intact {
            self.mark_corrupt_at(shared, location);
        }
        is_intact
    }

    fn note_damage(&mut self, damaged: CorruptionReport) {
        if self.damage.found.len() < DAMAGED_MAX {
            self.damage.found.push(damaged);
        }
    }

    /// Continues to empty corrupted slabs. Returns true if there is more to do. Cost: a scan of
    /// 2,048 index buckets, and a copy of each record found there.
    pub(super) fn evacuate(&mut self, shared: &Shared, now: Now) -> bool {
        let index = &self.part(shared).index;
        let Some(mut evacuation) =
            self.damage.evacuation.take().or_else(|| self.next_evacuation(shared))
        else {
            return false;
        };
        let Evacuation { scan, slabs } = &mut evacuation;
        let is_inside =
            |location: Location| slabs.iter().any(|(_, bytes)| bytes.contains(&location.offset()));
        let mut entries = Vec::new();
        let is_done = self.records.index().scan_step(index, scan, is_inside, &mut entries);
        for entry in entries {
            self.move_or_remove(shared, &entry, now);
        }
        if !is_done {
            self.damage.evacuation = Some(evacuation);
            return true;
        }
        evacuation.slabs.into_iter().for_each(|(home, _)| self.retire_evacuated(shared, home));
        !self.damage.slabs.is_empty()
    }

    /// Starts the evacuation of slabs that were marked since the last one started.
    fn next_evacuation(&mut self, shared: &Shared) -> Option<Evacuation> {
        if self.damage.slabs.is_empty() {
            return None;
        }
        let count = self.damage.slabs.len().min(DAMAGED_SLABS_PER_PASS);
        let with_bytes = |home: Home| {
            let part = self.records.log_order().get(home);
            (home, part.start..part.start + part.filled)
        };
        let slabs = self.damage.slabs.iter().take(count).copied().map(with_bytes).collect();
        self.damage.slabs.drain(..count);
        Some(Evacuation { scan: self.records.index().start_scan(&self.part(shared).index), slabs })
    }

    /// Copies a live record out of a corrupted slab, or removes it.
    fn move_or_remove(&mut self, shared: &Shared, entry: &IndexEntry, now: Now) {
        // If a lookup of the record's key does not find this entry, the key is corrupted.
        let found = self.plausible_record(shared, entry.location).and_then(|view| {
            Some((view, self.records.place_of(shared, view.hash(), entry.location)?))
        });
        let Some((view, place)) = found else { return self.remove_unreadable(shared, entry) };
        if !self.is_sound(shared, view) {
            let lost =
                LostRecord { key: Some(view.key().into()), trace: KeyTrace::of(view.hash()) };
            self.note_removal(view.hash(), RemovalReason::Corrupted, Some(now.wall));
            self.drop_record(shared, place);
            return self.report_lost(shared, entry.location, lost);
        }
        if matches!(
            state(view, self.log.flushed(shared), now),
            RecordState::Expired | RecordState::Flushed
        ) {
            self.remember_removal(shared, view.hash(), view, now);
            return self.remove_or_tombstone(shared, place, now);
        }
        // Append it again: readers of the log may have skipped it because of a corrupted length.
        if !self.append_as_new(shared, place, now) {
            self.evict_record(shared, view.hash(), place, now);
        }
    }

    /// Removes an index entry whose record has a corrupted key.
    pub(super) fn remove_unreadable(&mut self, shared: &Shared, entry: &IndexEntry) {
        let index = &self.part(shared).index;
        let trace = self.records.index().trace(index, entry);
        let dead = self.records.remove_entry(shared, entry);
        self.bury(shared, dead);
        // Followers with an older record of that key would not learn of the loss otherwise.
        self.log.invalidate_positions();
        self.removals.note_unknown_key();
        self.report_lost(shared, entry.location, LostRecord { key: None, trace });
    }

    fn report_lost(&mut self, shared: &Shared, location: Location, lost: LostRecord) {
        self.part(shared).counters.damaged.add(1);
        if self.damage.found.len() >= DAMAGED_MAX {
            // This loss will not be reported, so followers would not learn of it.
            self.log.invalidate_positions();
        }
        self.note_damage(CorruptionReport { offset: location.offset(), lost: Some(lost) });
    }

    /// Retires an emptied slab. Changes in it that followers have not read are lost.
    fn retire_evacuated(&mut self, shared: &Shared, home: Home) {
        self.records.write_off(shared, home);
        self.retire(shared, home);
    }
}
