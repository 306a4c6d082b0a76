//! Full copies: a node replaces its records with those of an authority, such as its primary, while
//! it continues to serve requests.
//!
//! ```text
//! begin_copy(mark)   install_in_mode ... install_in_mode   sweep_unmarked
//!                    each record gets the mark             records without it are removed
//! ```
//!
//! Between two records with the copy's mark, the newer version wins. A copied record replaces one
//! without the mark whatever the versions are. So the authority wins even over later writes to this
//! node.

use std::sync::atomic::Ordering;

use crate::catalog::Field;
use crate::flash::Segment;
use crate::hash::Order;
use crate::limits::{MARKS_PER_STEP, SWEEP_KEYS};
use crate::marks::{CopyMark, Marks, SourceShard};
use crate::record::{Location, RecordView};
use crate::shard::storage::Storage;
use crate::shard::{RemovalReason, Shard};
use crate::shared::Shared;
use crate::slot_cursor::{SlotCursor, VisitedRecord, scan_range};
use crate::version::Version;

/// The node whose records and flushes replace those of this node in a full copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Authority {
    /// Identifies the authority's flush history. All shards of a node use the same number. It
    /// changes when another node becomes the authority, and when the same node becomes it again
    /// after this node has executed a flush itself. Never zero.
    pub number: u64,
    /// The authority's [`Shard::flushed`].
    pub flushed: Version,
    /// The authority's [`Shard::lost`]: other nodes may still have these records.
    pub lost: u64,
}

/// Progress of [`Shard::sweep_unmarked`] or [`Shard::free_mark`].
#[derive(Clone, Debug)]
pub struct SweepCursor(SlotCursor);

impl Default for SweepCursor {
    fn default() -> Self {
        Self(SlotCursor::all())
    }
}

impl Shard {
    /// Starts a full copy. Call this on every shard of the node before the first record is
    /// installed.
    ///
    /// The flushes of a new authority replace those of this node, even if they are older. Within
    /// one authority the latest flush wins. A delayed flush from another authority is cancelled.
    /// Followers of this node also need a full copy; [`Shard::forgotten`] reports this.
    ///
    /// Cost: none if [`Shard::free_mark`] has completed before; otherwise its remaining work.
    pub fn begin_copy(&mut self, mark: CopyMark, authority: Authority) {
        let mut cursor = SweepCursor::default();
        while !self.free_mark(&mut cursor, mark) {}
        let (storage, shared) = (&mut self.owner.storage, &*self.shared);
        self.marks.add(mark);
        storage.log.clock.observe(authority.flushed);
        let lost = &storage.part(shared).counters.lost_before_start;
        lost.set(lost.value().max(authority.lost));
        // Flushed segments must be gone before a lower flush version could show them again.
        let before = storage.log.flushed(shared);
        storage.flash.iter_mut().for_each(|flash| flash.tier.check_segments(before, flash.polled));
        let (flushed, catalog) =
            (&storage.part(shared).flushed, storage.records.slabs.catalog.iter());
        if self.authority == authority.number {
            catalog
                .for_each(|it| it.raise(storage.id.0.into(), Field::Flushed, authority.flushed.0));
            flushed.fetch_max(authority.flushed.0, Ordering::AcqRel);
            shared.pending_flush.cancel(authority.flushed);
        } else {
            catalog.for_each(|it| it.set(Field::Flushed, authority.flushed.0));
            flushed.store(authority.flushed.0, Ordering::Release);
            shared.pending_flush.forget();
        }
        self.authority = authority.number;
        storage.log.note_full_copy();
    }

    /// Removes a mark from the records that still have it, so that it can be reused. This is needed
    /// only after a restart, or if no copy has completed since the mark was last used, 254 copies
    /// ago. Processes about 2,000 records per call. Returns true when no record has the mark.
    pub fn free_mark(&mut self, cursor: &mut SweepCursor, mark: CopyMark) -> bool {
        if !self.marks.has(mark) {
            return true;
        }
        // In each step, because records with the mark move between the tiers meanwhile.
        self.owner
            .storage
            .flash
            .iter_mut()
            .for_each(|flash| flash.tier.void_mark(mark, flash.polled));
        let mut records = 0;
        cursor.0.walk_tiers(self, (|_| true, |_| false), |view| {
            if view.mark() == mark.0 {
                view.set_mark(0);
            }
            records += 1;
            records < MARKS_PER_STEP
        });
        if cursor.0.is_done() {
            self.marks.remove(mark);
        }
        cursor.0.is_done()
    }

    /// Removes the records of `part` that lack the mark, and makes followers of this node start
    /// over. Each call removes about 256 keys, or scans up to 4,096 buckets. Returns true when no
    /// such record is left. Records written after the sweep began may be removed or kept.
    pub fn sweep_unmarked(
        &mut self,
        cursor: &mut SweepCursor,
        mark: CopyMark,
        part: SourceShard,
    ) -> bool {
        if self.owner.storage.bulk_load.has_only(part, mark, self.changes()) {
            cursor.0 = SlotCursor::ended();
        }
        let belongs = part.filter();
        let is_unwanted = |view: RecordView<'_>| view.mark() != mark.0 && belongs(view.key());
        let is_covered = part.covers(self.id(), self.shards());
        let of_segment = |segment: &Segment| match is_covered {
            _ if segment.marks == Marks::only(mark) => Some(false),
            Some(true) if segment.marks.has(mark) => None,
            _ => is_covered,
        };
        self.remove_matching(&mut cursor.0, RemovalReason::NotInCopy, is_unwanted, of_segment);
        let storage = &mut self.owner.storage;
        if cursor.0.is_done() && part.shards == 1 {
            self.marks = Marks::only(mark);
        }
        if cursor.0.is_done() {
            storage.log.note_full_copy();
            self.end_bulk_copy(mark);
        }
        cursor.0.is_done()
    }

    /// Removes the records for which `is_unwanted` returns true, without logging the removals. Each
    /// call removes about 256 keys from memory, or scans up to 4,096 buckets. `of_segment` is the
    /// answer for all records of a segment on flash, or `None` if each one has to be read.
    pub(crate) fn remove_matching(
        &mut self,
        cursor: &mut SlotCursor,
        reason: RemovalReason,
        is_unwanted: impl Fn(RecordView<'_>) -> bool,
        of_segment: impl Fn(&Segment) -> Option<bool>,
    ) {
        let (mut in_memory, mut on_flash, from) = (Vec::new(), Vec::new(), cursor.position());
        let reads = |segment: &Segment| of_segment(segment).is_none();
        cursor.walk_batches(self, (|_| true, reads), false, |VisitedRecord { view, .. }| {
            match view.is_in(&self.shared.arena) {
                _ if !is_unwanted(view) => {}
                true => in_memory.push(view.location()),
                false => {
                    on_flash.extend(self.owner.storage.on_flash(view.hash()).map(|it| it.entry))
                }
            }
            in_memory.len() < SWEEP_KEYS
        });
        let (storage, shared) = (&mut self.owner.storage, &*self.shared);
        if let (Some(flash), Some(from)) = (&storage.flash, from) {
            // The whole last rank, because its records can move to memory before the next step.
            let to = cursor.position().and_then(|to| to.0.checked_add(1 << 32)).map(Order);
            scan_range(&flash.tier, (from, to), |entry, segment| {
                if cursor.has_slot(entry.slot()) && of_segment(segment) == Some(true) {
                    on_flash.push(entry);
                }
            });
        }
        in_memory.into_iter().for_each(|location| remove_at(shared, storage, location, reason));
        for entry in on_flash {
            storage.removals.note(entry.partial_hash(), reason, None);
            storage.flash.iter_mut().for_each(|flash| flash.tier.remove(entry, &shared.turns));
        }
        storage.publish_items(shared);
    }
}

fn remove_at(shared: &Shared, storage: &mut Storage, location: Location, reason: RemovalReason) {
    let view = RecordView::at(&shared.arena, location);
    let hash = view.hash();
    if let Some(place) = storage.records.place_of(shared, hash, location) {
        let reason = RemovalReason::of_tombstone(view.kind(), view.token()).unwrap_or(reason);
        storage.removals.note(hash, reason, None);
        // Not logged: followers start over, and must not receive records that the authority
        // lacks.
        storage.drop_record(shared, place);
    }
}
