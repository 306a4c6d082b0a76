//! The allocator for records that have an extent of their own instead of a place in a slab.
//!
//! A heap consists of resident pages, which count towards the memory limit. Freed extents merge
//! into holes, which serve the next records without a copy, a page fault or a system call.
//!
//! ```text
//!  pool --zone--> cold --grow--> hole --allocate--> extent
//!       <-------       <-release-     <---free-----
//!
//!  extent   [tag][record . . . . . . . . . .][tag]
//! ```
//!
//! A *zone* is address space that the heap has taken from the pool, so that its pages are adjacent.
//! The first tag of an extent is its id. The last one is never written, so that a neighbour can
//! read it while the kernel receives a value. docs/decisions/0004-memory-budget.md has the reasons.

mod holes;

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};

use crate::free_space::FreeSpace;
use crate::memory::{Arena, HUGE_PAGE_BYTES, UnusedRange, inner_pages, page_bytes, whole_pages};
use crate::pool::Pool;
use holes::Holes;

/// Length of a tag.
pub(crate) const TAG_BYTES: u64 = 4;
/// A shorter rest of a hole is added to the extent, because it would cost more to describe it.
const REST_BYTES_MIN: u64 = 64;
/// Most bytes by which an extent is lengthened to match others.
pub(crate) const PADDING_BYTES_MAX: u64 = 128;
/// While memory is plentiful, a heap grows by an eighth, but by at most this many bytes.
const GROWTH_BYTES_MAX: u64 = 256 << 10;
/// Growth leaves no shorter gap between resident pages.
const GAP_BYTES_MIN: u64 = 32 << 10;
/// A heap of this size grows by huge pages.
const HUGE_HEAP_BYTES: u64 = 8 * HUGE_PAGE_BYTES;

/// Selects one of the two heaps of a shard (`shard/heaps.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeapKind {
    Private = 0,
    Shared = 1,
}

impl HeapKind {
    pub(crate) const ALL: [Self; 2] = [Self::Private, Self::Shared];
}

/// A range of the arena: a hole, or an extent with its tags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
}

impl Span {
    /// Bytes that the extent of a record needs.
    #[inline]
    pub(crate) fn bytes_for(record_bytes: u64) -> u64 {
        record_bytes + 2 * TAG_BYTES
    }

    pub(crate) fn between(start: u64, end: u64) -> Self {
        Self { offset: start, bytes: end - start }
    }

    #[inline]
    pub(crate) fn end(self) -> u64 {
        self.offset + self.bytes
    }

    /// Where the record of an extent starts.
    #[inline]
    pub(crate) fn record_offset(self) -> u64 {
        self.offset + TAG_BYTES
    }
}

/// The sizes of a heap in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HeapUsage {
    /// All resident pages.
    pub(crate) resident: u64,
    /// Extents without a record of the shard: values that are being received, and dead ones that
    /// are being sent.
    pub(crate) lent: u64,
    /// All holes.
    pub(crate) free: u64,
    /// The holes that are long enough for the largest recent record.
    pub(crate) useful: u64,
    /// One of the longest holes.
    pub(crate) longest: u64,
    /// All growth so far.
    pub(crate) grown: u64,
    /// Whether [`Heap::shrink_table`] has work.
    pub(crate) has_sparse_table: bool,
}

/// The extents and holes in some zones of the arena.
#[derive(Default)]
pub(crate) struct Heap {
    holes: Holes,
    /// The pages of the heap's zones that use memory, and those that don't.
    resident: FreeSpace,
    cold: FreeSpace,
    resident_bytes: u64,
    lent: u64,
    grown: u64,
}

fn page_of(offset: u64) -> u32 {
    (offset / page_bytes()) as u32
}

fn pages_of(bytes: &Range<u64>) -> Range<u32> {
    page_of(bytes.start)..page_of(bytes.end)
}

fn bytes_of(pages: Range<u32>) -> Range<u64> {
    u64::from(pages.start) * page_bytes()..u64::from(pages.end) * page_bytes()
}

impl Heap {
    #[inline]
    pub(crate) fn usage(&self) -> HeapUsage {
        HeapUsage {
            resident: self.resident_bytes,
            lent: self.lent,
            free: self.holes.bytes(),
            useful: self.holes.useful_bytes(),
            longest: self.holes.longest().map_or(0, |id| self.holes.span(id).bytes),
            grown: self.grown,
            has_sparse_table: self.holes.has_sparse_table(),
        }
    }

    /// Sets the length starting at which a hole is [useful](HeapUsage::useful).
    pub(crate) fn set_useful(&mut self, bytes: u64) {
        self.holes.set_useful(bytes);
    }

    /// Whether [`Heap::allocate`] would find a hole.
    #[inline]
    pub(crate) fn has_hole(&self, bytes: u64) -> bool {
        self.holes.fitting(self.padded(bytes)).is_some()
    }

    /// Values often have one size, and keys of several. All their extents get the same length, or
    /// the holes of those with short keys would be useless for the others.
    #[inline]
    fn padded(&self, bytes: u64) -> u64 {
        let useful = self.holes.useful_length();
        if useful > bytes && useful - bytes <= (bytes / 32).min(PADDING_BYTES_MAX) {
            useful
        } else {
            bytes
        }
    }

    /// Allocates at least `bytes`. If no hole fits, the heap grows, unless the node would then use
    /// more than `bytes_max` bytes.
    #[inline]
    pub(crate) fn allocate(
        &mut self,
        (arena, pool): (&Arena, &Pool),
        bytes: u64,
        bytes_max: u64,
    ) -> Option<Span> {
        let bytes = self.padded(bytes);
        let id = self.holes.fitting(bytes).or_else(|| {
            self.grow((arena, pool), bytes, bytes_max)?;
            self.holes.fitting(bytes)
        })?;
        let hole = self.holes.remove(id);
        if hole.bytes < bytes + REST_BYTES_MIN {
            return Some(hole);
        }
        self.holes.add(arena, Span::between(hole.offset + bytes, hole.end()));
        Some(Span { bytes, ..hole })
    }

    /// Frees memory that no reader can access, and merges it with the adjacent holes.
    #[inline]
    pub(crate) fn free(&mut self, arena: &Arena, span: Span) {
        let (mut start, mut end) = (span.offset, span.end());
        if self.continues(start, start - 1)
            && let Some(id) = self.holes.ending_at(arena, start)
        {
            start = self.holes.remove(id).offset;
        }
        if self.continues(end, end)
            && let Some(id) = self.holes.starting_at(arena, end)
        {
            end = self.holes.remove(id).end();
        }
        self.holes.add(arena, Span::between(start, end));
    }

    /// Whether the byte `beyond`, just outside an `edge` of one of the heap's spans, is in the
    /// heap.
    #[inline]
    pub(crate) fn continues(&self, edge: u64, beyond: u64) -> bool {
        edge & (page_bytes() - 1) != 0 || self.resident.contains(page_of(beyond))
    }

    /// Counts an extent as [lent](HeapUsage::lent), until [`Heap::take_back`].
    pub(crate) fn lend(&mut self, pool: &Pool, span: Span) {
        self.lent += span.bytes;
        pool.add_unowned(span.bytes);
    }

    pub(crate) fn take_back(&mut self, pool: &Pool, span: Span) {
        self.lent -= span.bytes;
        pool.subtract_unowned(span.bytes);
    }

    /// Frees a lent extent.
    pub(crate) fn cancel(&mut self, (arena, pool): (&Arena, &Pool), span: Span) {
        self.take_back(pool, span);
        self.free(arena, span);
    }

    /// Adds a hole of at least `bytes`.
    #[cold]
    fn grow(&mut self, (arena, pool): (&Arena, &Pool), bytes: u64, bytes_max: u64) -> Option<()> {
        let needed = whole_pages(bytes);
        if !pool.charge(needed, bytes_max) {
            return None;
        }
        let cold = self.find_cold((arena, pool), needed)?;
        let least = cold.start + needed;
        let ahead = match self.resident_bytes {
            bytes if bytes >= HUGE_HEAP_BYTES || pool.prefers_huge => arena.next_huge_page(least),
            bytes => cold.start + whole_pages((bytes / 8).min(GROWTH_BYTES_MAX)),
        };
        let more = ahead.clamp(least, cold.end) - least;
        let is_plentiful = pool.left() > 4 * more + pool.reserve_bytes();
        let more = if is_plentiful { more } else { 0 };
        // A short gap would keep the holes around it from merging for good.
        let more = if cold.end - least - more < needed.max(GAP_BYTES_MIN) {
            cold.end - least
        } else {
            more
        };
        let more = if pool.charge(more, bytes_max) { more } else { 0 };
        let new = cold.start..least + more;
        if !pool.commit_pages(arena, new.clone()) {
            return None;
        }
        arena.populate_start(new.clone());
        self.cold.take_range(pages_of(&new));
        self.resident.put(pages_of(&new));
        self.resident_bytes += needed + more;
        self.grown += needed + more;
        self.free(arena, Span::between(new.start, new.end));
        Some(())
    }

    /// Cold pages for `bytes` that are charged, from a new zone if necessary.
    fn find_cold(&mut self, (arena, pool): (&Arena, &Pool), bytes: u64) -> Option<Range<u64>> {
        if self.cold.shortest(page_of(bytes)).is_none() {
            self.cold.put(pages_of(&pool.take_zone(arena, bytes)?));
        }
        self.cold.shortest(page_of(bytes)).map(bytes_of)
    }

    /// Returns about `bytes` of one of the longest holes to the kernel. Returns the exact number,
    /// which is zero if that hole contains no whole page. Cost: a system call.
    pub(crate) fn release(&mut self, (arena, pool): (&Arena, &Pool), bytes: u64) -> u64 {
        let Some(id) = self.holes.longest() else { return 0 };
        let hole = self.holes.span(id);
        let mut pages = inner_pages(hole.offset, hole.bytes);
        if pages.is_empty() {
            return 0;
        }
        pages.start = pages.start.max(pages.end.saturating_sub(whole_pages(bytes.max(1))));
        self.holes.remove(id);
        self.holes.add(arena, Span::between(hole.offset, pages.start));
        self.holes.add(arena, Span::between(pages.end, hole.end()));
        self.resident.take_range(pages_of(&pages));
        self.resident_bytes -= pages.end - pages.start;
        pool.release_pages(arena, pages.clone());
        let cold = bytes_of(self.cold.put(pages_of(&pages)));
        if let Some(zone) = pool.return_zone(cold) {
            self.cold.take_range(pages_of(&zone));
        }
        pages.end - pages.start
    }

    /// Some hole, and another one in the next call.
    pub(crate) fn sample_hole(&mut self) -> Option<Span> {
        self.holes.sample().map(|id| self.holes.span(id))
    }

    /// The hole that starts at `offset`, which must be in the heap.
    pub(crate) fn hole_at(&self, arena: &Arena, offset: u64) -> Option<Span> {
        self.holes.starting_at(arena, offset).map(|id| self.holes.span(id))
    }

    /// Allocates a whole hole that [`Heap::hole_at`] has returned. Fails if its tag was corrupted
    /// since then.
    pub(crate) fn claim(&mut self, arena: &Arena, hole: Span) -> Option<Span> {
        self.holes.starting_at(arena, hole.offset).map(|id| self.holes.remove(id))
    }

    /// Shortens the table of holes by up to `entries`. Returns whether more is left to do.
    pub(crate) fn shrink_table(&mut self, arena: &Arena, entries: usize) -> bool {
        self.holes.shrink(arena, entries)
    }

    /// A heap with the extents of a previous process, in ascending order. It takes the slabs of
    /// address space that they touch. The caller charges its pages. `None`: the file system is
    /// full.
    pub(crate) fn around(arena: &Arena, slab_bytes: u64, extents: &[Span]) -> Option<Self> {
        let (mut heap, mut holes) = (Self::default(), Vec::new());
        let (mut end, mut zone_end) = (0, 0);
        for extent in extents {
            let first_page = u64::from(page_of(extent.offset)) * page_bytes();
            let first_slab = extent.offset / slab_bytes * slab_bytes;
            let zone = first_slab.max(zone_end)..extent.end().next_multiple_of(slab_bytes);
            let pages = first_page.max(whole_pages(end))..whole_pages(extent.end());
            if first_page > whole_pages(end) {
                holes.push(Span::between(end, whole_pages(end)));
                end = first_page;
            }
            holes.push(Span::between(end, extent.offset));
            (end, zone_end) = (extent.end(), zone.end);
            if !zone.is_empty() {
                heap.cold.put(pages_of(&zone));
            }
            if !pages.is_empty() {
                heap.cold.take_range(pages_of(&pages));
                heap.resident.put(pages_of(&pages));
                heap.resident_bytes += pages.end - pages.start;
            }
        }
        holes.push(Span::between(end, whole_pages(end)));
        let bytes = |(first, count)| bytes_of(first..first + count);
        for cold in heap.cold.ranges().map(bytes) {
            arena.decommit(UnusedRange { offset: cold.start, bytes: cold.end - cold.start });
        }
        // A copy of the file may lack pages that have only zeros.
        if !heap.resident.ranges().map(bytes).all(|it| arena.commit(it.start, it.end - it.start)) {
            return None;
        }
        holes.into_iter().for_each(|hole| heap.holes.add(arena, hole));
        Some(heap)
    }
}

/// A shard's heap for large records. It has a lock, because any worker can receive a value into it.
#[derive(Default)]
pub(crate) struct SharedHeap {
    heap: Mutex<Heap>,
    /// A reservation has changed the heap since its owner last looked.
    is_changed: AtomicBool,
}

impl SharedHeap {
    /// For the shard's owner.
    #[inline]
    pub(crate) fn lock(&self) -> MutexGuard<'_, Heap> {
        self.heap.lock().expect("a panic ends the process before another worker gets here")
    }

    /// For any thread. The owner learns of the change from [`SharedHeap::take_changed`].
    pub(crate) fn change<R>(&self, change: impl FnOnce(&mut Heap) -> R) -> R {
        let mut heap = self.lock();
        self.is_changed.store(true, Ordering::Relaxed);
        change(&mut heap)
    }

    /// The heap, if it has changed since the last call. The flag changes only under the lock.
    #[inline]
    pub(crate) fn take_changed(&self) -> Option<MutexGuard<'_, Heap>> {
        let heap = self.is_changed.load(Ordering::Relaxed).then(|| self.lock())?;
        self.is_changed.store(false, Ordering::Relaxed);
        Some(heap)
    }
}

#[cfg(test)]
mod tests;
