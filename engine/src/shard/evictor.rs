//! Chooses what is evicted next, and decides which of its records stay.
//!
//! It is the oldest slab or extent of the queue that has more records beyond the [`Horizon`]. The
//! other records move to the end of the main queue, and keep their age.

use std::sync::atomic::Ordering;

use crate::extent::{Extent, ExtentId, Extents};
use crate::home::Home;
use crate::horizon::{DUE_SHARE, Horizon, SampledRecord, Standing};
use crate::marks::Replacements;
use crate::record::{AGE_MAX, RecordKind, RecordView, age_of, credit_of};
use crate::shard::census::Census;
use crate::shard::records::Records;
use crate::shared::{ShardShared, Shared};
use crate::slab::{Queue, SlabState, Slabs};
use crate::time::Seconds;

/// Slabs that are walked without gain before the other queue gets a turn.
const WASTED_SLABS_MAX: u64 = 8;
/// Rounds over all records that free nothing before the horizon is overruled.
const STALLED_ROUNDS_MAX: u64 = 4;
/// Ticks after which a horizon is outdated, even if the shard has evicted little.
const HORIZON_TICKS_MAX: u32 = 6;
/// Extents that one choice passes over at most.
const PASSED_MAX: usize = 1024;

/// What a walk at the end of a queue has found, in bytes of records.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) bytes: u64,
    pub(super) kept: u64,
}

/// The small and the main queue, which both contain slabs and extents.
struct Queues<'a> {
    slabs: &'a mut Slabs,
    extents: &'a mut Extents,
}

impl<'a> Queues<'a> {
    #[inline]
    fn of(records: &'a mut Records) -> Self {
        Self { slabs: &mut records.slabs, extents: &mut records.extents }
    }

    #[inline]
    fn bytes(&self) -> [u64; 2] {
        let (slabs, extents) = (self.slabs.queue_bytes(), self.extents.queue_bytes());
        [0, 1].map(|queue| slabs[queue] + extents[queue])
    }

    /// The oldest slab or extent of a queue that can be evicted. Large values that are being sent
    /// move to the end of the queue.
    fn oldest(&mut self, shared: &Shared, queue: Queue) -> Option<Home> {
        let (slab, end) = (self.slabs.oldest(queue), self.slabs.next_sequence());
        let mut first_passed = None;
        for _ in 0..PASSED_MAX {
            let Some(id) = self.extents.oldest(queue).filter(|id| first_passed != Some(*id)) else {
                break;
            };
            let extent = self.extents.get(id);
            if slab.is_some_and(|slab| self.slabs.get(slab).age <= extent.age(end)) {
                break;
            }
            if !is_being_sent(shared, extent) {
                return Some(Home::Extent(id));
            }
            first_passed = first_passed.or(Some(id));
            self.extents.requeue(id, queue, end);
        }
        slab.map(Home::Slab)
    }

    /// Seals the fullest slab, for the case that all slabs are open.
    fn seal_fullest(&mut self) -> Option<Home> {
        let open = self.slabs.all_open().filter(|(_, slab)| slab.filled > 0);
        let (id, slab) = open.max_by_key(|(_, slab)| slab.filled)?;
        let (queue, class) = (slab.queue, slab.class);
        self.slabs.seal(queue, class);
        Some(Home::Slab(id))
    }
}

#[inline]
fn is_being_sent(shared: &Shared, extent: &Extent) -> bool {
    extent.bytes() > shared.medium_bytes_max && shared.is_pinned(extent.location().offset())
}

/// The horizon of a shard, and the progress of its walks.
#[derive(Default)]
pub(super) struct Evictor {
    horizon: Horizon,
    /// The tick and the second of the horizon's sample. Ages count up to them.
    sampled_in: u32,
    sampled_at: Seconds,
    /// Whether other shards had older records then.
    was_spared: bool,
    /// Kept to save an allocation.
    sample: Vec<SampledRecord>,
    /// By queue: the bytes that walks have passed without gain, beyond the usual [`DUE_SHARE`].
    wasted: [u64; 2],
    /// The bytes that walks have passed since they last freed any.
    stalled: u64,
    is_desperate: bool,
}

impl Evictor {
    /// The slab or extent to evict next. `None`: there is none, or other shards must evict first.
    pub(super) fn choose(
        &mut self,
        shared: &Shared,
        records: &mut Records,
        census: &Census,
        now: Seconds,
    ) -> Option<Home> {
        if self.is_outdated(shared) {
            self.renew_horizon(shared, records, census, now);
        }
        if self.defers(shared, records.part(shared)) {
            return None;
        }
        let mut queues = Queues::of(records);
        let order = self.order(shared, queues.bytes());
        let oldest = order.into_iter().find_map(|queue| queues.oldest(shared, queue));
        oldest.or_else(|| queues.seal_fullest())
    }

    /// Similar records arrive together, so the richer queue may begin with a long run that stays.
    /// The other one frees memory meanwhile.
    #[inline]
    fn order(&self, shared: &Shared, bytes: [u64; 2]) -> [Queue; 2] {
        let richer = self.horizon.richer_queue(bytes);
        let other = if richer == Queue::Main { Queue::Small } else { Queue::Main };
        let wasted_max = self.wasted[other as usize] + WASTED_SLABS_MAX * shared.slab_bytes;
        match self.wasted[richer as usize] > wasted_max && self.horizon.has_due(other) {
            true => [other, richer],
            false => [richer, other],
        }
    }

    #[inline]
    pub(super) fn is_outdated(&self, shared: &Shared) -> bool {
        self.horizon.is_used_up()
            || shared.clock.tick().wrapping_sub(self.sampled_in) > HORIZON_TICKS_MAX
    }

    #[cold]
    #[inline(never)]
    fn renew_horizon(
        &mut self,
        shared: &Shared,
        records: &mut Records,
        census: &Census,
        now: Seconds,
    ) {
        self.sampled_in = shared.clock.tick();
        self.sampled_at = now;
        self.sample.clear();
        // Readers may outrun the walk, or the sealed slabs have only locks and tombstones.
        let bytes: u64 = Queues::of(records).bytes().iter().sum();
        self.is_desperate = self.stalled > STALLED_ROUNDS_MAX * bytes;
        if self.is_desperate {
            Queues::of(records).seal_fullest();
        } else {
            self.take_sample(shared, records, census);
        }
        (self.horizon, self.wasted) = (Horizon::of(&mut self.sample), [0; 2]);
        let (part, tick) =
            (records.part(shared), self.sampled_in.wrapping_sub(self.horizon.age().into()));
        part.horizon_tick.store(tick, Ordering::Relaxed);
        self.was_spared = shared.is_spared(part);
    }

    /// Collects the sampled records that a walk could evict.
    fn take_sample(&mut self, shared: &Shared, records: &Records, census: &Census) {
        for (view, weight) in census.sampled(shared, records) {
            let (queue, is_reached) = match records.home_of(shared, view.location()) {
                Home::Slab(id) => {
                    let slab = records.slabs.get(id);
                    (slab.queue.base(), slab.state == SlabState::Sealed)
                }
                Home::Extent(id) => {
                    let extent = records.extents.get(id);
                    (extent.queue, !is_being_sent(shared, extent))
                }
            };
            if is_reached && !view.is_lock() {
                self.sample.push(SampledRecord {
                    standing: self.standing(shared, &records.replacements, view),
                    idle_seconds: self.idle_seconds(view, self.sampled_at),
                    queue,
                    weight,
                });
            }
        }
    }

    /// Whether other shards must evict first.
    #[inline]
    pub(super) fn defers(&self, shared: &Shared, part: &ShardShared) -> bool {
        self.was_spared && shared.is_spared(part)
    }

    /// Whether walks have freed nothing for so long that only locks may stay.
    pub(super) fn is_desperate(&self) -> bool {
        self.is_desperate
    }

    /// During a full copy, the records that it has not confirmed go first, because its sweep would
    /// remove them. They can't be removed at its start: the replica may have to take over.
    pub(super) fn change_replacements(
        &mut self,
        records: &mut Records,
        change: impl FnOnce(&mut Replacements),
    ) {
        let had_none = records.replacements.is_empty();
        change(&mut records.replacements);
        if !(had_none && records.replacements.is_empty()) {
            self.horizon.use_up();
        }
    }

    #[inline(always)]
    pub(super) fn evicts(
        &self,
        shared: &Shared,
        replaced: &Replacements,
        view: RecordView<'_>,
        now: Seconds,
    ) -> bool {
        self.horizon.evicts(&self.standing(shared, replaced, view), || self.idle_seconds(view, now))
    }

    #[inline(always)]
    fn standing(&self, shared: &Shared, replaced: &Replacements, view: RecordView<'_>) -> Standing {
        let (access, tick) = (view.access(), shared.clock.tick());
        let age = match age_of(access, tick) {
            AGE_MAX => AGE_MAX,
            age => u32::from(age).saturating_sub(tick.wrapping_sub(self.sampled_in)) as u8,
        };
        let age = match view.kind() {
            RecordKind::Value if replaced.is_empty() => age,
            RecordKind::Value if !replaced.will_replace(view) => age.min(AGE_MAX - 1),
            _ => return Standing::WORTHLESS,
        };
        let lot = (view.version().0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8;
        Standing { lot, age, credit: credit_of(access), bytes: view.total() as u32 }
    }

    /// The idle time at the end of the second of the sample. A record that was used later has zero,
    /// and so is younger than all records of the sample.
    #[inline(always)]
    fn idle_seconds(&self, view: RecordView<'_>, now: Seconds) -> u32 {
        let since_sample = now.0.saturating_sub(self.sampled_at.0);
        (view.idle_seconds(now) + 1).saturating_sub(since_sample)
    }

    /// Keeps an extent and returns true, if its record is inside the horizon.
    #[inline]
    pub(super) fn pass_over(
        &mut self,
        shared: &Shared,
        records: &mut Records,
        id: ExtentId,
        now: Seconds,
    ) -> bool {
        let extent = records.extents.get(id);
        let (queue, bytes) = (extent.queue, extent.bytes());
        let stays = !self.evicts(
            shared,
            &records.replacements,
            RecordView::at(&shared.arena, extent.location()),
            now,
        );
        if stays {
            self.end_extent(shared, records, id, queue, Tally { bytes, kept: bytes });
        }
        stays
    }

    /// Counts an extent of `queue` that was evicted, or moves it to the end of the main queue.
    #[inline]
    pub(super) fn end_extent(
        &mut self,
        shared: &Shared,
        records: &mut Records,
        id: ExtentId,
        queue: Queue,
        tally: Tally,
    ) {
        if tally.kept > 0 {
            records.extents.requeue(id, Queue::Main, records.slabs.next_sequence());
        }
        records.extents.prefetch_oldest(&shared.arena, queue);
        // Passing it takes no longer if it is large.
        self.count_work(queue, tally, tally.bytes.min(shared.slab_bytes / 8));
    }

    /// Counts the walk over a slab. Returns whether it has freed enough to copy the other records.
    pub(super) fn count_slab(&mut self, shared: &Shared, queue: Queue, tally: Tally) -> bool {
        let is_worthwhile = (tally.bytes - tally.kept) * 3 * DUE_SHARE >= tally.bytes;
        let kept = if is_worthwhile { tally.kept } else { tally.bytes };
        self.count_work(queue, Tally { kept, ..tally }, shared.slab_bytes);
        is_worthwhile
    }

    #[inline]
    fn count_work(&mut self, queue: Queue, tally: Tally, work: u64) {
        let freed = tally.bytes - tally.kept;
        let [small, main] = &mut self.wasted;
        let (own, other) = if queue == Queue::Small { (small, main) } else { (main, small) };
        *own = (*own + work).saturating_sub(freed * DUE_SHARE);
        *other = other.saturating_sub(freed * DUE_SHARE);
        self.stalled = if freed > 0 { 0 } else { self.stalled + work.max(tally.bytes) };
        self.horizon.count_walk(queue, tally.bytes, freed);
    }
}
