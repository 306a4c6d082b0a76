//! The price of keeping a record: eviction by size and use (docs/decisions/0005-eviction.md).
//!
//! A record earns credit with every access. At the end of a queue it stays if its credit covers its
//! price, and pays that price, which is its size relative to the mean record. So a record of mean
//! size stays for one round through the main queue per access, one of a tenth of that size for a
//! dozen rounds, and one of five times that size only if it was read five times in a round. This is
//! GreedyDual-Size (Cao and Irani, USITS'97) with a queue as its clock.

use crate::horizon::HORIZON_TICKS;
use crate::record::{CREDIT_MAX, CREDIT_OF_A_STORE, CREDIT_OF_AN_ACCESS};
use crate::slab::Queue;

/// Prices are fixed-point numbers of this many fractional bits.
const FRACTION_BITS: u32 = 4;
const ONE: u64 = 1 << FRACTION_BITS;
/// Price of a record of mean size: more than the credit of a store, less than that of an access.
const PRICE_OF_THE_MEAN: u64 = 5 * ONE / 2;
const _: () = assert!(CREDIT_OF_A_STORE as u64 * ONE < PRICE_OF_THE_MEAN);
const _: () = assert!(CREDIT_OF_AN_ACCESS as u64 * ONE > PRICE_OF_THE_MEAN);
/// To enter the main queue, a record needs this many quarters of its price: two reads at the mean
/// size. After a third of a turnover, one read is weak evidence.
const ENTRY_QUARTERS: u64 = 9;
/// Weight of the previous mean against one new record.
const MEAN_WEIGHT: u64 = 1024;
/// The mean is stored in fractions of a byte.
const MEAN_SCALE: u64 = 1024;
/// Values of [`Worth`] for each age.
const WORTH_PER_AGE: u16 = 16;

/// The order of eviction. Records outside the horizon come first, by the number of rounds that they
/// can pay for. The others follow, the least recently used first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Worth(pub(super) u16);

impl Worth {
    /// A record outside the horizon that cannot pay its price.
    pub(crate) const NONE: Self = Self(0);
    pub(super) const MAX: Self = Self((HORIZON_TICKS as u16 + 2) * WORTH_PER_AGE);

    /// The worth of a record of this `age` in ticks at the end of `queue`. Full credit pays every
    /// price.
    #[inline]
    pub(crate) fn of(age: u8, credit: u32, price: u64, queue: Queue) -> Self {
        let price = if queue == Queue::Main { price } else { price * ENTRY_QUARTERS / 4 };
        let (funds, price) = (u64::from(credit) * ONE, price.min(u64::from(CREDIT_MAX) * ONE));
        let rounds = if funds < price { 0 } else { 1 + funds.ilog2() - price.ilog2() };
        Self(u16::from((HORIZON_TICKS + 1).saturating_sub(age)) * WORTH_PER_AGE + rounds as u16)
    }

    #[inline]
    pub(crate) fn is_inside_horizon(self) -> bool {
        self.0 >= WORTH_PER_AGE
    }

    /// The queue for a record that stays.
    #[inline]
    pub(crate) fn queue(self) -> Queue {
        if self.is_inside_horizon() && self.0.is_multiple_of(WORTH_PER_AGE) {
            Queue::Spared
        } else {
            Queue::Main
        }
    }

    /// The lowest age of a record with at most this worth.
    #[inline]
    pub(crate) fn age_min(self) -> u8 {
        (HORIZON_TICKS + 1).saturating_sub((self.0 / WORTH_PER_AGE) as u8)
    }

    /// The highest worth of this age, or else that of the next younger one.
    pub(crate) fn raised(self) -> Self {
        Self((self.0 + 1) | (WORTH_PER_AGE - 1)).min(Self::MAX)
    }
}

/// The prices of one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Prices {
    /// Mean size of the records that reached the end of a queue, in bytes times the scale; zero
    /// before the first.
    mean: u64,
    /// Dither that changes with each payment, so that fractions of a credit are rounded up or down
    /// in the right proportion.
    dither: u64,
}

impl Prices {
    /// The state for the metadata of a memory file.
    pub(crate) fn to_word(&self) -> u64 {
        self.mean
    }

    pub(crate) fn from_word(mean: u64) -> Self {
        Self { mean: mean.min(u64::from(crate::limits::ITEM_BYTES_MAX) * MEAN_SCALE), dither: 0 }
    }

    /// Creates prices for records of this mean size.
    pub(crate) fn with_mean(bytes: u64) -> Self {
        Self { mean: bytes * MEAN_SCALE, ..Self::default() }
    }

    /// Returns the price of a record of `bytes`, and includes it in the mean.
    pub(crate) fn price(&mut self, bytes: u64) -> u64 {
        let scaled = bytes * MEAN_SCALE;
        self.mean = match self.mean {
            0 => scaled,
            mean => mean - mean / MEAN_WEIGHT + scaled / MEAN_WEIGHT,
        };
        self.quote(bytes)
    }

    /// Like [`Prices::price`], without changing the mean.
    #[inline]
    pub(crate) fn quote(&self, bytes: u64) -> u64 {
        let price = bytes * MEAN_SCALE * PRICE_OF_THE_MEAN / self.mean.max(1);
        price.clamp(1, u64::from(CREDIT_MAX) * ONE)
    }

    /// Returns the credit that is left after paying, or `None` if it is insufficient.
    pub(crate) fn pay(&mut self, credit: u32, price: u64) -> Option<u32> {
        if u64::from(credit) * ONE < price {
            return None;
        }
        self.dither = (self.dither + 11) % ONE;
        Some(credit - ((price + self.dither) / ONE).min(u64::from(credit)) as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rounds that a record of `bytes` survives without further reads when the mean is 1000.
    fn rounds(credit: u32, bytes: u64) -> u32 {
        let mut prices = Prices { mean: 1000 * MEAN_SCALE, ..Prices::default() };
        let (mut left, mut rounds) = (credit, 0);
        while rounds < 1000 {
            prices.mean = 1000 * MEAN_SCALE;
            let price = prices.price(bytes);
            let Some(after) = prices.pay(left, price) else { break };
            (left, rounds) = (after, rounds + 1);
        }
        rounds
    }

    #[test]
    fn small_records_stay_longer_for_the_same_use() {
        assert_eq!(rounds(CREDIT_OF_AN_ACCESS, 1000), 1);
        assert_eq!(rounds(CREDIT_OF_AN_ACCESS, 2000), 0);
        assert_eq!(rounds(2 * CREDIT_OF_AN_ACCESS, 2000), 1);
        assert!(
            (8..=12).contains(&rounds(CREDIT_OF_AN_ACCESS, 100)),
            "{}",
            rounds(CREDIT_OF_AN_ACCESS, 100)
        );
        assert_eq!(
            rounds(CREDIT_MAX, 100_000),
            1,
            "a record in constant use stays, whatever its size"
        );
    }

    /// A scan of records of the same size must not enter the main queue.
    #[test]
    fn a_record_of_mean_size_without_reads_is_evicted() {
        assert_eq!(rounds(crate::record::CREDIT_OF_A_STORE, 1000), 0);
    }

    #[test]
    fn the_mean_follows_the_records() {
        let mut prices = Prices::default();
        (0..100_000).for_each(|_| _ = prices.price(500));
        assert_eq!(prices.mean / MEAN_SCALE, 500);
        (0..100_000).for_each(|_| _ = prices.price(50_000));
        assert!(
            (49_000..=50_000).contains(&(prices.mean / MEAN_SCALE)),
            "{}",
            prices.mean / MEAN_SCALE
        );
    }
}
