//! Histograms of the time that a node needs for a request.

use ringcache_engine::Counter;

/// Upper bounds of the buckets, in microseconds. One more bucket has all longer times.
pub const BOUNDS_MICROS: [u64; 20] = [
    2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000, 5000, 10_000, 20_000, 50_000, 100_000, 200_000,
    500_000, 1_000_000, 2_000_000, 5_000_000,
];
/// Number of buckets.
pub const BUCKETS: usize = BOUNDS_MICROS.len() + 1;

/// A histogram that one thread writes and any thread reads.
#[derive(Debug, Default)]
pub struct LatencyHistogram {
    buckets: [Counter; BUCKETS],
    micros: Counter,
}

impl LatencyHistogram {
    /// Records a measurement that represents `weight` requests.
    pub fn record(&self, micros: u64, weight: u64) {
        self.buckets[BOUNDS_MICROS.partition_point(|bound| *bound < micros)].add(weight);
        self.micros.add(micros.wrapping_mul(weight));
    }
}

/// The sum of several [`LatencyHistogram`]s.
#[derive(Clone, Debug, Default)]
pub struct LatencySums {
    /// Requests in each bucket.
    pub buckets: [u64; BUCKETS],
    /// Total time of all requests.
    pub micros: u64,
}

impl LatencySums {
    /// Reads and adds the histograms.
    pub fn of<'h>(histograms: impl Iterator<Item = &'h LatencyHistogram>) -> Self {
        let mut sums = Self::default();
        for histogram in histograms {
            for (sum, bucket) in sums.buckets.iter_mut().zip(&histogram.buckets) {
                *sum += bucket.value();
            }
            sums.micros = sums.micros.wrapping_add(histogram.micros.value());
        }
        sums
    }
}

/// The quantile at `share` (0 to 1), in microseconds. Interpolates within a bucket, as Prometheus
/// does. `None` without requests.
pub(crate) fn quantile(buckets: &[f32; BUCKETS], share: f32) -> Option<f32> {
    let mut rank = buckets.iter().sum::<f32>() * share;
    if rank <= 0.0 {
        return None;
    }
    let mut lower = 0.0;
    for (count, upper) in buckets.iter().zip(BOUNDS_MICROS.map(|bound| bound as f32)) {
        if rank <= *count {
            return Some(lower + (upper - lower) * rank / count);
        }
        (rank, lower) = (rank - count, upper);
    }
    Some(lower)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_respect_weights_and_bounds() {
        let histogram = LatencyHistogram::default();
        histogram.record(20, 100);
        histogram.record(21, 99);
        histogram.record(60_000_000, 1);
        let buckets = LatencySums::of([&histogram].into_iter()).buckets.map(|count| count as f32);
        assert_eq!(
            [0.25, 0.5, 1.0].map(|share| quantile(&buckets, share)),
            [15.0, 20.0, 5e6].map(Some)
        );
        assert_eq!(quantile(&[0.0; BUCKETS], 0.5), None);
    }
}
