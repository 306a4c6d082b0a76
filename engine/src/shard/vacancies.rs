//! The places in slabs that overwritten records have left. Later overwrites of the same length take
//! them, so that memory follows the live data without the copies of cleaning.
//!
//! ```text
//! overwritten --> fresh --stamp--> waiting --readers have ended their turns--> ready --> taken
//! ```
//!
//! Such a record is not at the end of the log, so a shard whose log can have followers reuses no
//! place. Neither does a full cache, in which the order of slabs is the order of eviction.

use crate::expiry::TTL_CLASSES;
use crate::limits::SLAB_RECORD_BYTES_MAX;
use crate::memory::Arena;
use crate::record::{RECORD_ALIGN, RecordView};
use crate::shared::Shared;
use crate::slab::{SlabId, SlabState, Slabs};
use crate::version::Version;

/// The number of different lengths.
const LENGTHS: usize = SLAB_RECORD_BYTES_MAX as usize / RECORD_ALIGN + 1;
/// Most places in each stage. Further ones are left to the cleaner.
const PLACES_MAX: usize = 16 * 1024;
/// Minimum number of places per stamp, because checking a stamp reads a cache line of every reader.
const BATCH: usize = 64;
/// A cache counts as full if less than `1 / FREE_SHARE` of its memory is free.
const FREE_SHARE: u64 = 8;
/// Appending costs less, so places are reused only once dead records add `1 / DEAD_SHARE` to the
/// live ones.
const DEAD_SHARE: u64 = 10;

#[derive(Clone, Copy)]
struct Vacancy {
    /// With `slab`, it shows whether the slab was freed in the meantime.
    sequence: u64,
    slab: SlabId,
    offset: u32,
}

/// The vacant places of one shard.
#[derive(Default)]
pub(crate) struct Vacancies {
    /// Whether a cursor or a clear depends on the order of the log.
    is_closed: bool,
    is_active: bool,
    /// Places, each with the index of its list in `ready`.
    fresh: Vec<(usize, Vacancy)>,
    waiting: Vec<(usize, Vacancy)>,
    stamp: u64,
    /// By class of time to live and by length.
    ready: Vec<Vec<Vacancy>>,
    /// The capacity of all these lists.
    capacity: usize,
}

impl Vacancies {
    /// From now on, every record is appended.
    pub(crate) fn close(&mut self) {
        *self = Self { is_closed: true, ..Self::default() };
    }

    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.is_active
    }

    /// Notes the place of a record in the slab `id` that a short one of `new_bytes` has replaced.
    #[inline(always)]
    pub(super) fn add(
        &mut self,
        (slabs, id): (&Slabs, SlabId),
        old: RecordView<'_>,
        new_bytes: u64,
    ) {
        let (slab, bytes) = (slabs.get(id), old.total() as u64);
        let offset = old.location().offset() - slab.start(slabs.slab_bytes());
        // With a corrupted length, the next record here would overwrite its neighbour.
        if self.fresh.len() < PLACES_MAX
            && (bytes == new_bytes
                || bytes <= SLAB_RECORD_BYTES_MAX.min(slab.filled - offset) && old.is_intact())
        {
            let vacancy = Vacancy { sequence: slab.sequence, slab: id, offset: offset as u32 };
            self.fresh.push((list(slab.class, bytes as usize), vacancy));
        }
    }

    /// Takes a place for a record of this class and length, as a slab and an offset in it. A job
    /// would miss a new record in the `walked` slab, and a `flushed` one is about to be freed.
    #[inline(always)]
    pub(super) fn take(
        &mut self,
        arena: &Arena,
        slabs: &Slabs,
        (class, bytes): (usize, usize),
        (walked, flushed): (Option<SlabId>, Version),
    ) -> Option<(SlabId, u64)> {
        let places = self.ready.get_mut(list(class, bytes))?;
        let Vacancy { sequence, slab: id, offset } = places.pop()?;
        // The checksum reads a new record back, and would wait for each of its cache lines.
        if let Some(next) = places.last()
            && let Some(slab) = slabs.in_log(next.slab, next.sequence)
        {
            arena.prefetch_range(
                slab.start(slabs.slab_bytes()) + u64::from(next.offset),
                bytes as u64,
            );
        }
        let slab = slabs.in_log(id, sequence)?;
        let is_usable = matches!(slab.state, SlabState::Open | SlabState::Sealed)
            && slab.live + bytes as u64 <= slab.filled
            && slab.version_max > flushed
            && walked != Some(id);
        is_usable.then_some((id, offset.into()))
    }

    /// Moves places to their next stage. Call it once per turn, with the bytes of all slabs and of
    /// their live records.
    #[inline]
    pub(super) fn maintain(&mut self, shared: &Shared, slab_bytes: u64, live_bytes: u64) {
        self.is_active = !self.is_closed
            && !shared.options.log_changes
            && slab_bytes > live_bytes + live_bytes / DEAD_SHARE
            && shared.pool.left() > shared.pool.limit() / FREE_SHARE;
        if self.fresh.len() >= BATCH && shared.turns.passed(self.stamp) {
            self.release_waiting();
            std::mem::swap(&mut self.fresh, &mut self.waiting);
            self.stamp = shared.turns.retire();
        }
    }

    fn release_waiting(&mut self) {
        // Places pile up if clients no longer write records of their length.
        if self.capacity > 4 * PLACES_MAX {
            (self.ready, self.capacity) = (Vec::new(), 0);
        }
        self.ready.resize_with(TTL_CLASSES * LENGTHS, Vec::new);
        for (list, vacancy) in self.waiting.drain(..) {
            let list = &mut self.ready[list];
            self.capacity -= list.capacity();
            list.push(vacancy);
            self.capacity += list.capacity();
        }
    }
}

#[inline]
fn list(class: usize, bytes: usize) -> usize {
    class * LENGTHS + bytes / RECORD_ALIGN
}
