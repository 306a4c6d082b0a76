//! Divides the memory between the two queues, learning from misses
//! (docs/decisions/0005-eviction.md).
//!
//! The small queue holds records that wait for their first read. If it is too small, they are
//! evicted before that read. If it is too large, the main queue loses records that are read
//! repeatedly. Both errors cause a miss on a ghost, a key that was evicted recently. The small
//! queue grows with each miss on one of its ghosts and shrinks with each miss on a ghost of the
//! main queue. A miss has more weight if few records were evicted from that queue.
//!
//! A miss is *repaired* if the client stores the key again. Unrepaired misses have more weight,
//! because the value is lost for good.
//!
//! If nearly half of the records that leave the small queue are missed afterwards, most are evicted
//! shortly before their read. The small queue then keeps at least its present length, until only
//! few of them are missed again.

use crate::shared::GhostMisses;
use crate::slab::Queue;

/// Bounds of the small queue's share of the memory.
const SHARE_MIN: f64 = 0.05;
const SHARE_MAX: f64 = 0.9;
/// Change of the share if the number of ghost misses equals the number of records.
const RATE: f64 = 2.0;
/// Additional weight of a miss without a later store.
const UNREPAIRED_WEIGHT: f64 = 4.0;
/// Maximum weight of a miss if few records were evicted from its queue.
const RARITY_MAX: f64 = 8.0;
/// Fraction of ghost misses whose store may still be in flight.
const REPAIRS_IN_FLIGHT: f64 = 0.1;
/// The counts of misses and repairs are halved when their sum exceeds this fraction of the records.
const REPAIRS_WINDOW: f64 = 0.02;
/// The counts are never halved below this sum, so that stores in flight stay a small part of it.
const REPAIRS_MIN: f64 = 512.0;
/// Fraction by which a small queue that is too short grows at least.
const GROWTH: f64 = 0.02;
/// The small queue keeps its length if more than this fraction of its evicted records are missed.
const MISSED_MAX: f64 = 0.4;
/// The window in which [`MISSED_MAX`] is measured, in evictions per record: its minimum size, and
/// the size at which its counts are halved.
const MISSED_WINDOW: [f64; 2] = [0.05, 0.2];
/// Rates at which ghost misses lower `kept`: misses of the small queue while they are below
/// [`MISSED_MAX`], and misses of the main queue. Same unit as [`RATE`].
const KEPT_RATE: [f64; 2] = [10.0, 4.0];

/// The division of one shard's memory between its queues.
#[derive(Clone, Debug)]
pub(crate) struct QueueBalance {
    /// The small queue's share of the memory.
    share: f64,
    /// Recently evicted records, by queue.
    evicted: [f64; 2],
    /// Miss counts that `learn` has already processed.
    counted: [u32; 2],
    /// Recent misses on ghosts of the small queue, and how many of those keys were stored again.
    missed: f64,
    repaired: f64,
    /// Minimum share of the small queue while most of its records are evicted too early.
    kept: f64,
    /// Recent evictions from the small queue, and recent misses on its ghosts.
    recent: [f64; 2],
}

impl Default for QueueBalance {
    fn default() -> Self {
        Self {
            share: SHARE_MIN,
            evicted: [0.0; 2],
            counted: [0; 2],
            missed: 0.0,
            repaired: 0.0,
            kept: 0.0,
            recent: [0.0; 2],
        }
    }
}

impl QueueBalance {
    /// Chooses the queue to evict from. `small_share` is the present share of the small queue.
    pub(crate) fn choose(&mut self, misses: &GhostMisses, records: u64, small_share: f64) -> Queue {
        self.learn(misses.counts(), records.max(1) as f64, small_share);
        if small_share > self.share() { Queue::Small } else { Queue::Main }
    }

    /// The target share of the small queue.
    fn share(&self) -> f64 {
        self.share.max(self.kept)
    }

    /// Counts a record that is evicted from `queue` and leaves a ghost.
    pub(crate) fn count_eviction(&mut self, queue: Queue) {
        self.evicted[queue as usize] += 1.0;
        if queue == Queue::Small {
            self.recent[0] += 1.0;
        }
    }

    /// Counts the store of an evicted key, which repairs its miss.
    pub(crate) fn count_return(&mut self, queue: Queue) {
        if queue == Queue::Small {
            self.repaired += 1.0;
        }
    }

    fn learn(&mut self, counts: [u32; 2], records: f64, small_share: f64) {
        let new = |queue: Queue| {
            f64::from(counts[queue as usize].wrapping_sub(self.counted[queue as usize]))
        };
        let (small, main) = (new(Queue::Small), new(Queue::Main));
        self.counted = counts;
        self.keep_length(small, records, small_share);
        let unrepaired = self.count_unrepaired(small, records);
        let grow =
            (small + UNREPAIRED_WEIGHT * unrepaired) / records * self.weight(Queue::Small, records);
        let shrink = main / records * self.weight(Queue::Main, records);
        self.share = (self.share + RATE * (grow - shrink)).clamp(SHARE_MIN, SHARE_MAX);
        if unrepaired >= 1.0 {
            // The present length is already too short, whatever the target was.
            self.share = self.share.max((small_share * (1.0 + GROWTH)).min(SHARE_MAX));
        }
        self.kept = (self.kept - KEPT_RATE[1] * shrink).max(0.0);
        if self.evicted.iter().sum::<f64>() > records {
            self.evicted = self.evicted.map(|count| count / 2.0);
        }
    }

    /// Keeps the present length of the small queue while many of its records are missed soon after
    /// their eviction.
    fn keep_length(&mut self, missed: f64, records: f64, small_share: f64) {
        let [least, most] = MISSED_WINDOW.map(|fraction| fraction * records);
        self.recent[1] += missed;
        let [evicted, all_missed] = self.recent;
        if evicted > most {
            self.recent = self.recent.map(|count| count / 2.0);
        }
        if missed > 0.0 && evicted > least && all_missed > evicted * MISSED_MAX {
            self.kept = self.kept.max((small_share * (1.0 + GROWTH)).min(SHARE_MAX));
        } else {
            self.kept = (self.kept - KEPT_RATE[0] * missed / records).max(0.0);
        }
    }

    /// Estimates how many of `missed` new misses will have no later store, from the recent ones.
    fn count_unrepaired(&mut self, missed: f64, records: f64) -> f64 {
        self.missed += missed;
        let fraction = (self.missed - self.repaired) / (self.missed + 1.0) - REPAIRS_IN_FLIGHT;
        if self.missed + self.repaired > (records * REPAIRS_WINDOW).max(REPAIRS_MIN) {
            (self.missed, self.repaired) = (self.missed / 2.0, self.repaired / 2.0);
        }
        missed * fraction.max(0.0)
    }

    /// The weight of a miss: the fewer records were evicted from its queue, the more significant it
    /// is.
    fn weight(&self, queue: Queue, records: f64) -> f64 {
        let count = |queue: Queue| self.evicted[queue as usize] + records / 16.0;
        let mean = (count(Queue::Small) + count(Queue::Main)) / 2.0;
        (mean / count(queue)).min(RARITY_MAX)
    }
}
