//! Chooses what is evicted next, and decides which of its records stay.
//!
//! It is the oldest slab or extent of the small queue if that exceeds its share (`balance`) and has
//! waited for the length of the horizon, and otherwise that of the main queue. A record stays if it
//! has any [`Worth`]. If nearly all records of the shard do, the least valuable are evicted too.
//! Records that only the horizon has saved wait in a third queue, which is checked first.

use std::sync::atomic::Ordering;

use crate::extent::Extents;
use crate::home::Home;
use crate::horizon::{HORIZON_TICKS, TICKS_PER_TURNOVER};
use crate::marks::CopyMark;
use crate::record::{AGE_MAX, RecordKind, RecordView, age_of, credit_of, with_age, with_credit};
use crate::shard::balance::QueueBalance;
use crate::shard::census::Census;
use crate::shard::price::{Prices, Worth};
use crate::shard::records::Records;
use crate::shared::{ShardShared, Shared};
use crate::slab::{Queue, Slabs};

/// Walks pass about this many bytes at most for each that they free.
const WALKED_PER_FREED: u64 = 12;
/// Slabs that are walked without gain before the census is asked.
const WASTED_SLABS_MAX: u64 = 8;
/// Rounds over all records that free nothing before the census is overruled.
const STALLED_ROUNDS_MAX: u64 = 4;
/// A longer small queue has records outside the horizon, even if they have just been copied here.
const WAITING_SHARE_MAX: f64 = 0.42;
/// How often a spared record is checked until it has left the horizon.
const SPARED_CHECKS: u8 = 4;
/// Extents that one choice passes over at most.
const PASSED_MAX: usize = 1024;

/// What a walk at the end of a queue has found, in bytes of records.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) bytes: u64,
    pub(super) kept: u64,
    /// The part of `kept` that only the horizon has saved.
    pub(super) spared: u64,
}

impl Tally {
    /// Counts a record that stays, and belongs in the queue `next`.
    pub(super) fn keep(&mut self, bytes: u64, next: Queue) {
        self.kept += bytes;
        self.spared += if next == Queue::Spared { bytes } else { 0 };
    }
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

    /// The end of the log when the oldest part of a queue has entered it.
    fn head(&self, queue: Queue) -> Option<u64> {
        let slab = self.slabs.oldest(queue).map(|id| self.slabs.get(id).age);
        let end = self.slabs.next_sequence();
        let extent = self.extents.oldest(queue).map(|id| self.extents.get(id).age(end));
        slab.into_iter().chain(extent).min()
    }

    /// The small queue's share of the bytes of both queues, from 0 to 1.
    fn small_share(&self) -> f64 {
        let [small, main] = self.bytes();
        small as f64 / (small + main).max(1) as f64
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
            if extent.bytes() <= shared.medium_bytes_max
                || !shared.is_pinned(extent.location().offset())
            {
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

/// The eviction policy of a shard, and what it has learned from the load.
#[derive(Default)]
pub(super) struct Evictor {
    /// The prices that records pay from their credit to stay.
    pub(super) prices: Prices,
    /// How memory is divided between the two queues.
    pub(super) balance: QueueBalance,
    pub(super) census: Census,
    /// The mark of a full copy that is replacing the records of this replica.
    pub(super) replacement: Option<CopyMark>,
    /// Records up to this worth are evicted.
    cutoff: Worth,
    /// The tick in which the cutoff was raised, and the bytes that were freed since.
    raised: (u32, u64),
    /// By queue: the bytes that walks have passed without gain, beyond the usual
    /// [`WALKED_PER_FREED`].
    wasted: [u64; 2],
    /// The bytes that walks have passed since they last freed any.
    stalled: u64,
}

impl Evictor {
    /// The slab or extent to evict next. `None`: there is none, or other shards must evict first.
    pub(super) fn choose(&mut self, shared: &Shared, records: &mut Records) -> Option<Home> {
        let (part, tick) = (records.part(shared), shared.clock.tick());
        self.census.observe(tick, records.slabs.next_sequence());
        if self.cutoff != Worth::NONE
            && (self.raised.0 != tick
                || self.raised.1
                    > (shared.share_bytes() / TICKS_PER_TURNOVER).max(shared.slab_bytes))
        {
            self.set_cutoff(shared, part, self.estimate(shared, records));
        }
        let mut queue = self.next_queue(shared, records);
        if self.is_exhausted(shared, queue) || self.is_stalled(records) {
            queue = self.review(shared, records);
        }
        if self.defers(shared, part) {
            return None;
        }
        let mut queues = Queues::of(records);
        let order = [queue, Queue::Main, Queue::Spared, Queue::Small];
        let oldest = order.into_iter().find_map(|queue| queues.oldest(shared, queue));
        oldest.or_else(|| queues.seal_fullest()).or_else(|| {
            part.saturated_in.store(tick.into(), Ordering::Relaxed);
            None
        })
    }

    #[inline(always)]
    fn next_queue(&mut self, shared: &Shared, records: &mut Records) -> Queue {
        let (misses, keys) = (&records.part(shared).ghost_misses, records.index().keys());
        let queues = Queues::of(records);
        let small_share = queues.small_share();
        let is_wanted = self.balance.choose(misses, keys, small_share) == Queue::Small
            || self.is_exhausted(shared, Queue::Main);
        let has_waited =
            |queue, age| queues.head(queue).is_some_and(|at| self.census.is_older(at, age));
        let age = self.cutoff.age_min();
        let is_small_ripe = || {
            small_share > WAITING_SHARE_MAX
                || queues.head(Queue::Small).is_some_and(|at| {
                    self.census.is_older(at, age) || at < self.census.copied_until
                })
        };
        if self.cutoff.is_inside_horizon() || self.stalled > queues.bytes()[Queue::Main as usize] {
            let all = [Queue::Small, Queue::Main, Queue::Spared].into_iter();
            all.min_by_key(|queue| queues.head(*queue).unwrap_or(u64::MAX)).unwrap_or(Queue::Main)
        } else if has_waited(Queue::Spared, age / SPARED_CHECKS) {
            Queue::Spared
        } else if is_wanted && is_small_ripe() {
            Queue::Small
        } else {
            Queue::Main
        }
    }

    fn is_stalled(&self, records: &mut Records) -> bool {
        self.stalled > 0
            && self.stalled > STALLED_ROUNDS_MAX * Queues::of(records).bytes().iter().sum::<u64>()
    }

    fn is_exhausted(&self, shared: &Shared, queue: Queue) -> bool {
        self.wasted[queue.side() as usize] > WASTED_SLABS_MAX * shared.slab_bytes
    }

    /// Raises the cutoff if the whole shard has too little to evict, and not just the end of a
    /// queue. Returns the queue to continue with.
    #[cold]
    fn review(&mut self, shared: &Shared, records: &mut Records) -> Queue {
        let mut cutoff = self.estimate(shared, records);
        // The records of the sample may be pinned or in open slabs, or readers may outrun the walk.
        if self.is_stalled(records) {
            self.stalled = 0;
            Queues::of(records).seal_fullest();
            cutoff = cutoff.max(self.cutoff.raised());
        }
        self.set_cutoff(shared, records.part(shared), cutoff.max(self.cutoff));
        self.wasted = [0; 2];
        self.next_queue(shared, records)
    }

    /// The cutoff with which walks would free enough.
    #[cold]
    fn estimate(&self, shared: &Shared, records: &Records) -> Worth {
        let worth_of = |view: RecordView<'_>| self.appraise(shared, view, Queue::Main);
        self.census.quantile((shared, records), WALKED_PER_FREED, worth_of)
    }

    fn set_cutoff(&mut self, shared: &Shared, part: &ShardShared, cutoff: Worth) {
        let tick = shared.clock.tick();
        (self.cutoff, self.raised) = (cutoff, (tick, 0));
        let saturated_in = if cutoff.is_inside_horizon() { tick.into() } else { u64::MAX };
        part.saturated_in.store(saturated_in, Ordering::Relaxed);
    }

    /// Whether other shards must evict first.
    #[inline]
    pub(super) fn defers(&self, shared: &Shared, part: &ShardShared) -> bool {
        self.cutoff.is_inside_horizon() && shared.is_spared(part)
    }

    /// Whether walks have freed nothing for so long that only locks may stay.
    pub(super) fn is_desperate(&self) -> bool {
        self.cutoff == Worth::MAX
    }

    /// The worth of a record at the end of `queue`.
    #[inline]
    pub(super) fn appraise(&self, shared: &Shared, view: RecordView<'_>, queue: Queue) -> Worth {
        let price = self.prices.quote(view.total() as u64);
        let age = self.ranked_age(view, age(shared, view, view.access()));
        Worth::of(age, view.credit(), price, queue)
    }

    /// During a full copy, the records that it has not confirmed go first, because its sweep would
    /// remove them. They can't be removed at its start: the replica may have to take over.
    #[inline(always)]
    fn ranked_age(&self, view: RecordView<'_>, age: u8) -> u8 {
        match self.replacement {
            None => age,
            Some(mark) if view.mark() == mark.0 && view.kind() == RecordKind::Value => {
                age.min(HORIZON_TICKS)
            }
            Some(_) => AGE_MAX,
        }
    }

    /// Decides whether a record of `bytes` at the end of a queue stays, and lets it pay for that.
    /// Inside the horizon it stays for free.
    #[inline(always)]
    pub(super) fn keeps(
        &mut self,
        shared: &Shared,
        (view, bytes): (RecordView<'_>, u64),
        queue: Queue,
    ) -> bool {
        let (access, price) = (view.access(), self.prices.price(bytes));
        let age = age(shared, view, access);
        let worth = Worth::of(self.ranked_age(view, age), credit_of(access), price, queue);
        if worth <= self.cutoff {
            return false;
        }
        if !worth.is_inside_horizon() {
            let left = self.prices.pay(credit_of(access), price).unwrap_or(0);
            view.update_access(
                access,
                with_age(with_credit(access, left), age, shared.clock.tick()),
            );
        }
        true
    }

    /// Counts an extent that was evicted or kept. Passing it takes no longer if it is large.
    pub(super) fn count_extent(&mut self, shared: &Shared, queue: Queue, tally: Tally) {
        self.count_work(queue, tally, tally.bytes.min(shared.slab_bytes / 8));
    }

    /// Counts the walk over a slab. Returns whether it has freed enough to copy the other records.
    pub(super) fn count_slab(&mut self, shared: &Shared, queue: Queue, tally: Tally) -> bool {
        let is_worthwhile = (tally.bytes - tally.kept) * 2 * WALKED_PER_FREED >= tally.bytes;
        let kept = if is_worthwhile { tally.kept } else { tally.bytes };
        self.count_work(queue, Tally { kept, ..tally }, shared.slab_bytes);
        is_worthwhile
    }

    #[inline]
    fn count_work(&mut self, queue: Queue, tally: Tally, work: u64) {
        let freed = tally.bytes - tally.kept;
        let [small, main] = &mut self.wasted;
        let (own, other) = if queue == Queue::Small { (small, main) } else { (main, small) };
        *own = (*own + work).saturating_sub(freed * WALKED_PER_FREED);
        *other = other.saturating_sub(freed);
        self.stalled = if freed > 0 { 0 } else { self.stalled + work.max(tally.bytes) };
        self.raised.1 += freed;
    }
}

/// The age of a record with this access word. The horizon does not protect tombstones.
#[inline(always)]
fn age(shared: &Shared, view: RecordView<'_>, access: u32) -> u8 {
    match age_of(access, shared.clock.tick()) {
        ..=HORIZON_TICKS if view.kind() != RecordKind::Value => AGE_MAX,
        age => age,
    }
}
