//! Rescues the records of corrupted slabs and extents.
//!
//! A corrupted length breaks every walk over a slab, and a record with a corrupted key cannot be
//! looked up. So nothing in such a slab is trusted: an incremental scan of the index finds the
//! slab's live records. An extent is treated like a slab with one record.
//!
//! ```text
//! Storage::mark_corrupt  the slab leaves its queue                  scrubber, walk or log cursor
//! Evacuation::step       intact records are copied, others removed  in the background
//!                        the empty slab is retired
//! ```
//!
//! docs/decisions/0021-scrubber.md has the reasons.

use std::ops::Range;

use crate::hash::KeyTrace;
use crate::home::Home;
use crate::index::scan::{IndexEntry, IndexScan};
use crate::limits::DAMAGED_SLABS_PER_PASS;
use crate::reader::{RecordState, state};
use crate::record::Location;
use crate::shard::RemovalReason;
use crate::shard::damage::LostRecord;
use crate::shard::storage::Storage;
use crate::shared::Shared;
use crate::time::Now;

/// A scan of the index for live records in these slabs.
pub(super) struct Evacuation {
    scan: IndexScan,
    slabs: Vec<(Home, Range<u64>)>,
}

impl Evacuation {
    /// Continues the `current` evacuation, or starts one. Returns true if there is more to do.
    /// Cost: a scan of 2,048 index buckets, and a copy of each record found there.
    pub(super) fn step(
        current: &mut Option<Self>,
        shared: &Shared,
        storage: &mut Storage,
        now: Now,
    ) -> bool {
        if current.is_none() && storage.damage.slabs.is_empty() {
            return false;
        }
        let Self { scan, slabs } = current.get_or_insert_with(|| Self::start(shared, storage));
        let is_inside =
            |location: Location| slabs.iter().any(|(_, bytes)| bytes.contains(&location.offset()));
        let (index, mut entries) = (&storage.part(shared).index, Vec::new());
        let is_done = storage.records.index().scan_step(index, scan, is_inside, &mut entries);
        for entry in entries {
            move_or_remove(shared, storage, &entry, now);
        }
        if !is_done {
            return true;
        }
        // Changes in these slabs that followers have not read are lost.
        for &(home, _) in slabs.iter() {
            storage.records.write_off(shared, home);
            storage.log.retire(shared, &mut storage.records, home);
        }
        *current = None;
        !storage.damage.slabs.is_empty()
    }

    /// Takes the slabs that were marked since the last evacuation started.
    fn start(shared: &Shared, Storage { records, damage, .. }: &mut Storage) -> Self {
        let count = damage.slabs.len().min(DAMAGED_SLABS_PER_PASS);
        let with_bytes = |home: Home| {
            let part = records.log_order().get(home);
            (home, part.start..part.start + part.filled)
        };
        let slabs = damage.slabs.drain(..count).map(with_bytes).collect();
        Self { scan: records.index().start_scan(&records.part(shared).index), slabs }
    }
}

/// Copies a live record out of a corrupted slab, or removes it.
fn move_or_remove(shared: &Shared, storage: &mut Storage, entry: &IndexEntry, now: Now) {
    // If a lookup of the record's key does not find this entry, the key is corrupted.
    let found = storage.records.plausible_record(shared, entry.location).and_then(|view| {
        Some((view, storage.records.place_of(shared, view.hash(), entry.location)?))
    });
    let Some((view, place)) = found else { return storage.remove_unreadable(shared, entry) };
    if !storage.values.is_sound(shared, view) {
        let lost = LostRecord { key: Some(view.key().into()), trace: KeyTrace::of(view.hash()) };
        storage.removals.note(view.hash(), RemovalReason::Corrupted, Some(now.wall));
        storage.drop_record(shared, place);
        return storage.report_lost(shared, entry.location, lost);
    }
    if matches!(
        state(view, storage.log.flushed(shared), now),
        RecordState::Expired | RecordState::Flushed
    ) {
        storage.removals.remember(storage.log.flushed(shared), view.hash(), view, now);
        return storage.remove_or_tombstone(shared, place, now);
    }
    // Append it again: readers of the log may have skipped it because of a corrupted length.
    if !storage.append_as_new(shared, place, now) {
        storage.evict_record(shared, view.hash(), place, now);
    }
}
