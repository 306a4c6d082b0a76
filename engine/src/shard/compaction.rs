//! Joins short holes of a heap, by clearing the records between them.
//!
//! ```text
//! before   ####..####...##.####..####      a window begins at a hole
//! after    ####..................####      its records are moved to other holes, or evicted
//! ```
//!
//! The best of a few windows is chosen, so the cost does not depend on the size of the heap. In a
//! full cache, records beyond the horizon are evicted instead of moved. Otherwise one freed
//! byte could cost fifty copied ones.

use crate::extent::{ExtentId, ExtentState, Extents};
use crate::heap::{Heap, HeapKind, Span, TAG_BYTES};
use crate::marks::Replacements;
use crate::memory::page_bytes;
use crate::record::RecordView;
use crate::shard::evictor::Evictor;
use crate::shard::reclaim::Reclaimer;
use crate::shard::storage::Storage;
use crate::shared::Shared;
use crate::time::Now;

/// Windows that are compared.
const CANDIDATES: usize = 4;
/// Visiting a record takes as long as moving this many bytes.
const VISIT_BYTES: u64 = 1024;
/// A window is extended to this multiple of its length until it reaches a second hole.
const STRETCH_MAX: u64 = 4;
/// A longer record is never moved, because other clients would wait too long.
const MOVED_BYTES_MAX: u64 = 2 << 20;
/// A window must free at least `1 / GAIN_SHARE` of its bytes.
const GAIN_SHARE: u64 = 128;
/// A cache counts as full while its holes are less than `1 / FULL_SHARE` of its memory.
const FULL_SHARE: u64 = 10;
/// Compaction may move `1 / MOVED_SHARE` of the written bytes to avoid page faults.
const MOVED_SHARE: u64 = 4;
/// It may also move this multiple of the bytes that have had page faults, which cost about as much.
const MOVED_PER_REGROWN: u64 = 8;

/// A part of a window.
#[derive(Clone, Copy)]
enum Piece {
    Hole(Span),
    Moved(ExtentId),
    Evicted(ExtentId),
}

/// The state of compaction.
#[derive(Default)]
pub(super) struct Compactor {
    /// The pieces of the current window. Kept to save an allocation.
    pieces: Vec<Piece>,
    /// Bytes that may be moved only to avoid page faults. Writes add to it.
    allowance: i64,
    /// All work so far, in moved bytes.
    work: u64,
}

impl Compactor {
    /// Raises the allowance for a write of `bytes`, and for the pages that a shard with `share`
    /// bytes has `regrown`.
    #[inline]
    pub(super) fn earn(&mut self, bytes: u64, regrown: u64, share: u64) {
        self.allowance = (self.allowance + (bytes / MOVED_SHARE) as i64).min(share as i64 / 8);
        self.allowance += (MOVED_PER_REGROWN * regrown) as i64;
    }

    /// Joins short holes if any allowance is left, and pays `price` times the work from it.
    pub(super) fn compact_at(
        &mut self,
        price: i64,
        shared: &Shared,
        storage: &mut Storage,
        reclaimer: &mut Reclaimer,
        kind: HeapKind,
        now: Now,
    ) -> bool {
        let before = self.work;
        let is_joined = self.allowance > 0 && self.compact(shared, storage, reclaimer, kind, now);
        self.allowance -= price * (self.work - before) as i64;
        is_joined
    }

    /// Clears a window of a heap, which becomes one hole when all readers have ended their turns.
    /// Returns false if none was found, or if there is no memory for its records.
    pub(super) fn compact(
        &mut self,
        shared: &Shared,
        storage: &mut Storage,
        reclaimer: &mut Reclaimer,
        kind: HeapKind,
        now: Now,
    ) -> bool {
        let is_full = shared.pool.left() + storage.records.heaps.usage(kind).free
            < shared.wanted_bytes() + storage.bytes_held() / FULL_SHARE;
        // Flash must get the chance to keep a record, which may mean waiting for the disk.
        let may_evict = is_full
            && shared.options.evictions
            && storage.flash.is_none()
            && !reclaimer.evictor.defers(shared, storage.part(shared));
        let search = WindowSearch {
            shared,
            extents: &storage.records.extents,
            replacements: &storage.records.replacements,
            bytes: storage
                .records
                .heaps
                .useful_bytes(kind)
                .min(MOVED_BYTES_MAX)
                .max(shared.release_bytes_min()),
            evictor: Some(&reclaimer.evictor).filter(|it| may_evict && !it.is_outdated(shared)),
            now,
        };
        let mut pieces = std::mem::take(&mut self.pieces);
        // The holes are claimed first, so that no record is moved into the window.
        storage.records.heaps.with(shared, kind, |heap| {
            let Some(first) = search.best(heap) else { return };
            search.walk(heap, first, |piece, _| pieces.push(piece));
            pieces.retain(|piece| match piece {
                Piece::Hole(hole) => heap.claim(&shared.arena, *hole).is_some(),
                Piece::Moved(_) | Piece::Evicted(_) => true,
            });
        });
        reclaimer.steps += 1;
        self.work += (CANDIDATES * pieces.len().max(1)) as u64 * VISIT_BYTES;
        let mut is_cleared = !pieces.is_empty();
        for piece in pieces.drain(..) {
            match piece {
                Piece::Hole(hole) => storage.records.heaps.retire_span(kind, hole),
                Piece::Moved(id) => {
                    is_cleared = is_cleared && self.move_extent(shared, storage, id)
                }
                Piece::Evicted(id) => reclaimer.evict_extent(shared, storage, id, now),
            }
        }
        self.pieces = pieces;
        is_cleared
    }

    fn move_extent(&mut self, shared: &Shared, storage: &mut Storage, id: ExtentId) -> bool {
        let Some((view, place)) = storage.find_extent(shared, id) else { return false };
        if !storage.records.relocate_extent(shared, id, place) {
            return false;
        }
        self.work += view.total() as u64;
        storage.part(shared).counters.records_moved.add(1);
        true
    }
}

/// Finds the window of a heap that frees the most memory per moved byte.
struct WindowSearch<'a> {
    shared: &'a Shared,
    extents: &'a Extents,
    replacements: &'a Replacements,
    /// The length of a complete window.
    bytes: u64,
    /// `None` if all records must be moved.
    evictor: Option<&'a Evictor>,
    now: Now,
}

impl WindowSearch<'_> {
    /// Calls `visit` with each piece of the window that begins at a hole, and with its length.
    fn walk(&self, heap: &Heap, first: Span, mut visit: impl FnMut(Piece, u64)) {
        let (arena, mut at, mut has_gain) = (&self.shared.arena, first.offset, false);
        while heap.continues(at, at) {
            let (piece, span) = match heap.hole_at(arena, at) {
                Some(hole) => (Piece::Hole(hole), hole),
                None if at - first.offset
                    >= self.bytes * if has_gain { 1 } else { STRETCH_MAX } =>
                {
                    return;
                }
                None => match self.record_at(at) {
                    Some(record) => record,
                    None => return,
                },
            };
            has_gain |= at != first.offset && !matches!(piece, Piece::Moved(_));
            visit(piece, span.bytes);
            at = span.end();
        }
    }

    /// `None` if the extent is not that of a live record, or if clearing it would not help.
    fn record_at(&self, at: u64) -> Option<(Piece, Span)> {
        let id = self.extents.at(&self.shared.arena, at + TAG_BYTES)?;
        let extent = self.extents.get(id);
        if extent.state != ExtentState::Live || self.shared.may_be_pinned(at + TAG_BYTES) {
            return None;
        }
        let view = RecordView::at(&self.shared.arena, extent.location());
        let is_due = self.evictor.is_some_and(|evictor| {
            evictor.evicts(self.shared, self.replacements, view, self.now.seconds)
        });
        if is_due && !view.is_lock() {
            return Some((Piece::Evicted(id), extent.span()));
        }
        (extent.bytes() <= MOVED_BYTES_MAX).then(|| (Piece::Moved(id), extent.span()))
    }

    /// The first hole of the best window.
    fn best(&self, heap: &mut Heap) -> Option<Span> {
        let candidates = [(); CANDIDATES].map(|()| heap.sample_hole());
        let scored = candidates.into_iter().flatten().filter_map(|first| {
            let (mut bytes, mut moved) = (0, 0);
            self.walk(heap, first, |piece, length| {
                bytes += length;
                moved += if matches!(piece, Piece::Moved(_)) { length } else { 0 };
            });
            let is_worthwhile = bytes - moved > first.bytes
                && bytes >= 2 * page_bytes()
                && (bytes - moved) * GAIN_SHARE >= bytes;
            let score = (bytes >= self.bytes, (bytes - moved) * 1024 / bytes.max(1));
            is_worthwhile.then_some((score, first))
        });
        scored.max_by_key(|(score, _)| *score).map(|(_, first)| first)
    }
}
