//! Chooses what is evicted next, and decides which of its records stay.
//!
//! It is the oldest slab or extent of the small queue if that exceeds its share (`balance`), and
//! otherwise that of the main queue, as in S3-FIFO. `price` decides which records stay.

use crate::extent::Extents;
use crate::home::Home;
use crate::record::{RecordView, with_credit};
use crate::shard::balance::QueueBalance;
use crate::shard::price::Prices;
use crate::shared::{ShardShared, Shared};
use crate::slab::{Queue, Slabs};

/// The newest large records that are passed over, as far as they take at most `1 / FRESH_SHARE` of
/// the shard. One of them can exceed the small queue, and would be evicted before its first read.
const FRESH_RECORDS: usize = 4;
const FRESH_SHARE: u64 = 4;
/// Extents that one choice passes over at most.
const PASSED_MAX: usize = 1024;

/// What a walk at the end of a queue has found, in bytes of records.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) bytes: u64,
    pub(super) kept: u64,
    /// The part of `kept` that was read repeatedly.
    pub(super) in_use: u64,
}

impl Tally {
    pub(super) fn add(&mut self, other: Tally) {
        self.bytes += other.bytes;
        self.kept += other.kept;
        self.in_use += other.in_use;
    }
}

/// The sequences and lengths of the latest large records, newest first.
#[derive(Debug, Default)]
struct FreshRecords([(u64, u64); FRESH_RECORDS]);

impl FreshRecords {
    fn contains(&self, sequence: u64, share: u64) -> bool {
        let Some(at) = self.0.iter().position(|it| it.0 == sequence && it.1 > 0) else {
            return false;
        };
        at == 0 || self.0[..=at].iter().map(|it| it.1).sum::<u64>() <= share / FRESH_SHARE
    }
}

/// The small and the main queue, which both contain slabs and extents.
pub(super) struct Queues<'a> {
    pub(super) slabs: &'a mut Slabs,
    pub(super) extents: &'a mut Extents,
}

impl Queues<'_> {
    /// The small queue's share of the bytes of both queues, from 0 to 1.
    fn small_share(&self) -> f64 {
        let (slabs, extents) = (self.slabs.queue_bytes(), self.extents.queue_bytes());
        let [small, main] = [0, 1].map(|queue| slabs[queue] + extents[queue]);
        small as f64 / (small + main).max(1) as f64
    }

    /// The oldest slab or extent of a queue that can be evicted and is not `spared`. Large values
    /// that are being sent move to the end of the queue.
    fn oldest(
        &mut self,
        shared: &Shared,
        queue: Queue,
        spared: Option<&FreshRecords>,
    ) -> Option<Home> {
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
            if extent.bytes() <= shared.medium_bytes_max {
                return Some(Home::Extent(id));
            }
            if spared.is_some_and(|it| it.contains(extent.sequence, shared.share_bytes())) {
                break;
            }
            if !shared.is_pinned(extent.location().offset()) {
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
    fresh: FreshRecords,
    /// What the eviction of extents has found since the end of its last walk, by queue.
    extent_walks: [Tally; 2],
}

impl Evictor {
    /// Protects a new large record from eviction until a few more have been written.
    pub(super) fn note_large(&mut self, sequence: u64, bytes: u64) {
        self.fresh.0.rotate_right(1);
        self.fresh.0[0] = (sequence, bytes);
    }

    /// The slab or extent to evict next, in a shard with this many `keys`.
    pub(super) fn choose(
        &mut self,
        (shared, part): (&Shared, &ShardShared),
        mut queues: Queues<'_>,
        keys: u64,
    ) -> Option<Home> {
        let first = self.balance.choose(&part.ghost_misses, keys, queues.small_share());
        let order = [first, if first == Queue::Small { Queue::Main } else { Queue::Small }];
        let oldest = |queues: &mut Queues<'_>, spared| {
            order.into_iter().find_map(|queue| queues.oldest(shared, queue, spared))
        };
        oldest(&mut queues, Some(&self.fresh))
            .or_else(|| queues.seal_fullest())
            .or_else(|| oldest(&mut queues, None))
    }

    /// Lets a record at the end of a queue pay a `price`. Returns its new access word, or `None` if
    /// its credit is too low.
    #[inline]
    pub(super) fn charge(&mut self, view: RecordView<'_>, price: u64, queue: Queue) -> Option<u32> {
        let factor = if queue == Queue::Small { self.balance.promotion_factor() } else { 1.0 };
        let left = self.prices.pay_if_covered(view.credit(), price, factor)?;
        Some(with_credit(view.access(), left))
    }

    /// Counts an extent that was evicted or kept. One record is too small a sample, so a walk lasts
    /// for the bytes of a slab.
    pub(super) fn count_extent(&mut self, queues: Queues<'_>, queue: Queue, tally: Tally) {
        let walk = &mut self.extent_walks[queue as usize];
        walk.add(tally);
        if walk.bytes >= queues.slabs.slab_bytes().max(16 * tally.bytes) {
            let walk = std::mem::take(walk);
            self.end_walk(queues, queue, walk);
        }
    }

    /// Adjusts the prices and the balance after a walk at the end of a queue.
    pub(super) fn end_walk(&mut self, queues: Queues<'_>, queue: Queue, tally: Tally) {
        self.prices.end_walk(tally.kept, tally.bytes);
        if queue == Queue::Main {
            self.balance.end_main_walk(tally.in_use, tally.bytes, queues.small_share());
        }
    }
}
