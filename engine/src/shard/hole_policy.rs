//! Decides whether the heaps of a shard have too few holes or too many, and which heap must change.

use std::sync::atomic::Ordering;

use crate::heap::HeapKind;
use crate::shard::heaps::ShardHeaps;
use crate::shared::Shared;

/// In a full shard, holes may take this percentage together with the descriptors of extents and
/// the pool's reserve, but always the headroom and [`WASTE_PERCENT`].
const UNUSED_PERCENT: u64 = 7;
/// Short holes are joined from time to time if they take this percentage.
const WASTE_PERCENT: u64 = 2;
/// While memory is not short, a heap keeps `1 / IDLE_SHARE` of its pages as holes, in addition to
/// the headroom. It joins short holes if the others are `1 / SPARSE_SHARE` of it.
const IDLE_SHARE: u64 = 8;
const SPARSE_SHARE: u64 = 4;

/// What a heap does about holes that it does not need.
#[derive(Clone, Copy)]
pub(super) enum Trim {
    /// Return about this many bytes to the kernel.
    Release(u64),
    /// Join short holes, so that they can be returned or used.
    Join,
}

/// The holes of a shard, judged by its present share of the memory.
#[derive(Clone, Copy)]
pub(super) struct HolePolicy<'a> {
    heaps: &'a ShardHeaps,
    shared: &'a Shared,
    share: u64,
}

impl<'a> HolePolicy<'a> {
    #[inline]
    pub(super) fn new(heaps: &'a ShardHeaps, shared: &'a Shared, share: u64) -> Self {
        Self { heaps, shared, share }
    }

    /// Whether less than `wanted` bytes are ready for new extents, and a shard that holds
    /// `bytes_held` can't grow by them.
    #[inline]
    pub(super) fn lacks(self, (wanted, is_large): (u64, bool), bytes_held: u64) -> bool {
        let Self { heaps, shared, share } = self;
        let spare = heaps.spare_bytes(shared, is_large, share);
        let free = shared.pool.left().saturating_sub(shared.reserve_bytes.load(Ordering::Relaxed));
        spare + free / u64::from(shared.options.shards) < wanted
            && bytes_held + wanted > share + spare
    }

    /// Whether further evictions would leave too much memory unused. `wanted` is the headroom.
    pub(super) fn has_too_many(self, wanted: u64) -> bool {
        let Self { heaps, shared, share } = self;
        let reserve = shared.low_bytes / u64::from(shared.options.shards);
        let usual =
            (share * UNUSED_PERCENT / 100).saturating_sub(reserve + heaps.descriptor_bytes());
        let usual = if wanted > 0 { usual } else { 0 };
        let parked = heaps.parked_max(shared);
        heaps.unused_bytes() > (usual + parked).max(wanted.max(parked) + self.waste_max())
    }

    fn waste_max(self) -> u64 {
        self.share * WASTE_PERCENT / 100
    }

    fn headroom(self, kind: HeapKind) -> u64 {
        self.heaps.headroom(self.shared, kind, self.share)
    }

    /// The holes of a heap beyond its headroom, in bytes. A shard that `must_evict` keeps only half
    /// of it, and evicts for the other half later. Any other keeps one more record, or it would
    /// return the pages by which it has just grown towards its share.
    fn surplus(self, kind: HeapKind, must_evict: bool) -> u64 {
        let kept = match self.headroom(kind) {
            0 => 0,
            headroom if must_evict => headroom / 2,
            headroom => headroom + self.heaps.useful_bytes(kind),
        };
        let usage = self.heaps.usage(kind);
        if must_evict { usage.free } else { usage.useful }.saturating_sub(kept)
    }

    /// Large records can use the holes of the private heap only through the kernel. Returns how to
    /// pass them on, if there are enough of them.
    pub(super) fn for_large_records(self) -> Option<Trim> {
        let unused = self.surplus(HeapKind::Private, true);
        let has_long_hole = self.heaps.has_long_hole(self.shared, HeapKind::Private);
        (unused > self.waste_max() / 2 + self.headroom(HeapKind::Private) / 2)
            .then_some(if has_long_hole { Trim::Release(unused) } else { Trim::Join })
    }

    /// The heap with the most bytes in short holes, if those of both heaps are worth joining.
    pub(super) fn most_wasteful(self) -> Option<HeapKind> {
        let (kind, bytes) = sum(|kind| self.heaps.usage(kind).free - self.heaps.usage(kind).useful);
        (bytes > self.waste_max()).then_some(kind)
    }

    /// The heap with the largest [surplus](Self::surplus), and how many of the `missing` bytes it
    /// can return to the kernel.
    pub(super) fn to_release(self, missing: u64, must_evict: bool) -> Option<(HeapKind, u64)> {
        let Self { heaps, shared, .. } = self;
        // Returning parked holes would free nothing.
        let bytes = missing.min(heaps.unused_bytes().saturating_sub(heaps.parked_max(shared)));
        if bytes == 0 {
            return None;
        }
        let kinds = HeapKind::ALL.into_iter().filter(|kind| heaps.has_long_hole(shared, *kind));
        let surpluses = kinds.map(|kind| (kind, self.surplus(kind, must_evict)));
        let (kind, surplus) = surpluses.max_by_key(|it| it.1)?;
        (surplus.min(bytes) > 0).then_some((kind, surplus.min(bytes)))
    }

    /// If there are too many holes: the heap with the larger surplus, and the surplus of both.
    pub(super) fn to_join(self) -> Option<(HeapKind, u64)> {
        let wanted = self.heaps.total_headroom(self.shared, self.share);
        let surplus = self.has_too_many(wanted).then(|| sum(|kind| self.surplus(kind, true)));
        surplus.filter(|(_, bytes)| *bytes > 0)
    }

    /// How a heap should shrink while memory is not short; `None` if it has few holes.
    #[inline]
    pub(super) fn to_trim(heaps: &ShardHeaps, shared: &Shared, kind: HeapKind) -> Option<Trim> {
        let usage = heaps.usage(kind);
        // Without records, all holes are whole pages.
        let is_empty = usage.free == usage.resident;
        let kept =
            if is_empty { 0 } else { usage.resident / IDLE_SHARE + shared.release_bytes_min() };
        if usage.free <= kept {
            return None;
        }
        let headroom = heaps.headroom(shared, kind, shared.share_bytes());
        match usage.free.saturating_sub(kept + headroom + heaps.useful_bytes(kind)) {
            0 => None,
            surplus if is_empty || heaps.has_long_hole(shared, kind) => {
                Some(Trim::Release(surplus))
            }
            surplus => (surplus > usage.resident / SPARSE_SHARE).then_some(Trim::Join),
        }
    }
}

/// Evaluates `bytes` for both heaps. Returns the heap with the larger result, and the total.
fn sum(bytes: impl Fn(HeapKind) -> u64) -> (HeapKind, u64) {
    let [private, common] = HeapKind::ALL.map(bytes);
    (if private > common { HeapKind::Private } else { HeapKind::Shared }, private + common)
}
