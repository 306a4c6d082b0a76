//! The rule of eviction (docs/decisions/0005-eviction.md): the oldest records go first, with two
//! exceptions. The youngest popular records age more slowly, and a reserve keeps the old records
//! that cost far less per read than the others.
//!
//! A sample of the records turns this rule into a [`Horizon`]. A walk over a queue can then decide
//! about each record alone, in any order.

mod quantile;

use std::cmp::Ordering;

use crate::record::{AGE_MAX, CREDIT_OF_ONE_READ};
use crate::slab::Queue;
use quantile::{SortKey, Weights, highest, lowest};

/// One part in this many of the bytes is beyond the horizon. So a walk passes about this many bytes
/// at most for each that it frees.
pub(crate) const DUE_SHARE: u64 = 8;
/// The horizon does not divide a tick that has at most one part in this many of the bytes.
const WHOLE_TICK_SHARE: u64 = 64;
/// The records that age slowly, in percent of all bytes. memcached's warm segment has 40.
const WARM_PERCENT: u64 = 34;
/// They stay this many times as long as others, but only up to [`AGE_MAX`].
const WARM_FACTOR: u8 = 5;
/// The reserve in percent of all bytes: about what memcached's chunks waste on average.
const RESERVE_PERCENT: u64 = 10;
/// Steps of [`Standing::cost`] from the typical old record down to the reserve: a factor of 3.4.
const RESERVE_DISCOUNT: u8 = 14;

/// What eviction knows about a record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Standing {
    /// In ticks of the node's clock.
    pub age: u8,
    pub credit: u32,
    pub bytes: u32,
    /// A fixed random number. Reads take no room, so very many records can have the same age.
    pub lot: u8,
}

impl Standing {
    /// Of a record that goes before all others.
    pub const WORTHLESS: Self = Self { age: AGE_MAX, credit: 0, bytes: u32::MAX, lot: 0 };

    #[inline]
    fn is_popular(&self) -> bool {
        self.credit > CREDIT_OF_ONE_READ && self.age < AGE_MAX
    }

    /// Lower for a record that was used later.
    #[inline]
    fn recency(&self, idle_seconds: u32) -> SortKey {
        SortKey::new(self.age, idle_seconds, self.lot)
    }

    /// The order of eviction: by ticks, and within a tick by seconds. If both are equal, popular
    /// records that are not warm go first: a whole cache can be read in one tick, but only a small
    /// part of it can be stored.
    #[inline]
    fn rank(&self, idle_seconds: u32, warm_below: SortKey) -> SortKey {
        let half_ticks = if !self.is_popular() {
            2 * self.age
        } else if self.recency(idle_seconds) < warm_below {
            2 * self.age / WARM_FACTOR
        } else {
            2 * self.age + 1
        };
        SortKey::new(half_ticks / 2, idle_seconds, half_ticks % 2)
    }

    /// Bytes times age per credit, on a logarithmic scale with eight steps for a factor of two.
    #[inline]
    fn cost(&self) -> u8 {
        let cost = self.bytes as f32 * f32::from(self.age + 1) / self.credit as f32;
        // The exponent, and three bits of the mantissa.
        let steps = cost.to_bits().saturating_sub(1_f32.to_bits()) >> 20;
        steps.min(u8::MAX.into()) as u8
    }
}

/// A record that represents `weight` bytes of the small or the main queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SampledRecord {
    pub standing: Standing,
    /// Since its last use. It orders the records of one tick, which can last for days in a cache
    /// that does not grow.
    pub idle_seconds: u32,
    pub queue: Queue,
    pub weight: u64,
}

/// Separates the records that may be evicted from those that stay. The default keeps none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Horizon {
    /// Popular records below this [`Standing::recency`] are warm.
    warm_below: SortKey,
    /// A record is evicted if it reaches both.
    rank_min: SortKey,
    cost_min: u8,
    /// By queue: the bytes beyond the horizon that are still there.
    due: [u64; 2],
    /// The bytes that walks may pass until a new sample is needed.
    walk_left: u64,
}

impl Horizon {
    /// Leaves only the records beyond the horizon in `sample`.
    pub fn of(sample: &mut Vec<SampledRecord>) -> Self {
        let all: u64 = sample.iter().map(|it| it.weight).sum();
        let (due, reserve) = (all / DUE_SHARE, all * RESERVE_PERCENT / 100);
        let warm = all * WARM_PERCENT / 100;
        let tolerance = all / WHOLE_TICK_SHARE;
        let recency = |record: &SampledRecord| {
            record.standing.is_popular().then(|| record.standing.recency(record.idle_seconds))
        };
        let warm_below = lowest(sample, warm, 0, recency).unwrap_or(SortKey::MAX);
        let mut new = Self { warm_below, walk_left: due * 3 / 4, ..Self::default() };
        let rank = |record: &SampledRecord| record.standing.rank(record.idle_seconds, warm_below);

        let old = highest(sample, due + reserve, tolerance, rank);
        sample.retain(|record| rank(record) >= old);
        let costs = Weights::by(sample, |record| Some(record.standing.cost()));
        let typical = costs.highest(due / 2);
        new.cost_min = costs.lowest(reserve).min(typical.saturating_sub(RESERVE_DISCOUNT));

        sample.retain(|it| it.standing.cost() >= new.cost_min);
        new.rank_min = highest(sample, due, tolerance, rank).max(old);
        sample.retain(|record| rank(record) >= new.rank_min);
        for record in sample {
            new.due[record.queue as usize] += record.weight;
        }
        new
    }

    /// The ticks alone decide about most records, so their idle time is computed on demand.
    #[inline(always)]
    pub fn evicts(&self, record: &Standing, idle_seconds: impl FnOnce() -> u32) -> bool {
        let is_old = match record.age.cmp(&self.age()) {
            Ordering::Less => false,
            Ordering::Greater if !record.is_popular() => true,
            _ => record.rank(idle_seconds(), self.warm_below) >= self.rank_min,
        };
        is_old && record.cost() >= self.cost_min
    }

    /// All younger records stay.
    pub fn age(&self) -> u8 {
        self.rank_min.major()
    }

    /// The queue in which a walk frees more, given the `bytes` of both.
    #[inline]
    pub fn richer_queue(&self, [small, main]: [u64; 2]) -> Queue {
        let [due_small, due_main] = self.due.map(u128::from);
        match small == 0 || main > 0 && due_main * u128::from(small) > due_small * u128::from(main)
        {
            true => Queue::Main,
            false => Queue::Small,
        }
    }

    pub fn has_due(&self, queue: Queue) -> bool {
        self.due[queue as usize] > 0
    }

    #[inline]
    pub fn count_walk(&mut self, queue: Queue, passed: u64, freed: u64) {
        self.due[queue as usize] = self.due[queue as usize].saturating_sub(freed);
        self.walk_left = self.walk_left.saturating_sub(passed);
    }

    pub fn use_up(&mut self) {
        self.walk_left = 0;
    }

    #[inline]
    pub fn is_used_up(&self) -> bool {
        self.walk_left == 0
    }
}
