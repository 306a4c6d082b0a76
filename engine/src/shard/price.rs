//! The price of keeping a record: eviction by size and use (docs/decisions/0005-eviction.md).
//!
//! A record earns credit with every access. At the end of a queue it stays if its credit covers its
//! price, and pays that price, which is its size relative to the mean record. So a record of mean
//! size stays for one round through the main queue per access, one of a tenth of that size for a
//! dozen rounds, and one of five times that size only if it was read five times in a round. This is
//! GreedyDual-Size (Cao and Irani, USITS'97) with a queue as its clock.

use crate::record::{CREDIT_MAX, CREDIT_OF_A_STORE, CREDIT_OF_AN_ACCESS};

/// Prices are fixed-point numbers of this many fractional bits.
const FRACTION_BITS: u32 = 4;
const ONE: u64 = 1 << FRACTION_BITS;
/// Price of a record of mean size: more than the credit of a store, less than that of an access.
const PRICE_OF_THE_MEAN: u64 = 5 * ONE / 2;
const _: () = assert!(CREDIT_OF_A_STORE as u64 * ONE < PRICE_OF_THE_MEAN);
const _: () = assert!(CREDIT_OF_AN_ACCESS as u64 * ONE > PRICE_OF_THE_MEAN);
/// Weight of the previous mean against one new record.
const MEAN_WEIGHT: u64 = 1024;
/// The mean is stored in fractions of a byte.
const MEAN_SCALE: u64 = 1024;
/// Maximum number of times that prices double while evictions free too little.
const PRESSURE_MAX: u32 = 8;

/// The prices of one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Prices {
    /// Mean size of the records that reached the end of a queue, in bytes times the scale; zero
    /// before the first.
    mean: u64,
    /// Number of times that all prices are doubled. Each walk that frees too little raises it, so
    /// that eviction always ends.
    pressure: u32,
    /// Dither that changes with each payment, so that fractions of a credit are rounded up or down
    /// in the right proportion.
    dither: u64,
}

impl Prices {
    /// The state as three numbers, for the metadata of a memory file.
    pub(crate) fn to_words(&self) -> [u64; 3] {
        [self.mean, u64::from(self.pressure), self.dither]
    }

    /// Restores the state from the metadata of a memory file. Clamps each number to its range.
    pub(crate) fn from_words([mean, pressure, dither]: [u64; 3]) -> Self {
        let mean = mean.min(u64::from(crate::limits::ITEM_BYTES_MAX) * MEAN_SCALE);
        Self { mean, pressure: pressure.min(u64::from(PRESSURE_MAX)) as u32, dither: dither % ONE }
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
        let price = scaled * PRICE_OF_THE_MEAN / self.mean.max(1);
        // Full credit pays every price, unless evictions free too little.
        price.clamp(1, u64::from(CREDIT_MAX) * ONE) << self.pressure
    }

    /// Like [`Prices::pay`], if `credit` covers `factor` times the price. Full credit always does.
    pub(crate) fn pay_if_covered(&mut self, credit: u32, price: u64, factor: f64) -> Option<u32> {
        let is_covered =
            credit == CREDIT_MAX || f64::from(credit) * ONE as f64 >= price as f64 * factor;
        if is_covered { self.pay(credit, price) } else { None }
    }

    /// Returns the credit that is left after paying, or `None` if it is insufficient.
    pub(crate) fn pay(&mut self, credit: u32, price: u64) -> Option<u32> {
        if u64::from(credit) * ONE < price {
            return None;
        }
        self.dither = (self.dither + 11) % ONE;
        Some(credit - ((price + self.dither) / ONE).min(u64::from(credit)) as u32)
    }

    /// Adjusts the prices after a walk over a slab that kept `kept` of its `filled` bytes.
    pub(crate) fn end_walk(&mut self, kept: u64, filled: u64) {
        self.pressure = if kept * 4 > filled * 3 {
            (self.pressure + 1).min(PRESSURE_MAX)
        } else {
            self.pressure.saturating_sub(1)
        };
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

    #[test]
    fn walks_that_free_too_little_raise_all_prices() {
        let mut prices = Prices::default();
        let before = prices.price(1000);
        assert!(prices.pay(CREDIT_MAX - 1, before).is_some());
        (0..20).for_each(|_| prices.end_walk(100, 100));
        let raised = prices.price(1000);
        assert!(raised > before && prices.pay(CREDIT_MAX - 1, raised).is_none());
        (0..20).for_each(|_| prices.end_walk(10, 100));
        assert_eq!(prices.price(1000), before);
    }
}
