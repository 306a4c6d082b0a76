//! The recent reads of a node, with the misses that other amounts of memory would add or save.

use super::{SizeEstimate, SizingReport};

/// A read counts half after this time.
const HALF_LIFE_SECONDS: f64 = 1800.0;
/// With fewer recent reads, there is no estimate.
const READS_MIN: f64 = 1000.0;

/// Sums in which old reads fade.
pub struct RecentReads {
    /// The amounts of memory relative to the node's, in ascending order.
    factors: &'static [f64],
    /// Hits and misses since the start of the node, at the last call.
    counted: (u64, u64),
    hits: f64,
    misses: f64,
    extra_misses: Vec<f64>,
}

impl RecentReads {
    /// Creates empty sums for these amounts of memory, which are relative to the node's and ascend.
    pub fn new(factors: &'static [f64]) -> Self {
        let extra_misses = vec![0.0; factors.len()];
        Self { factors, counted: (0, 0), hits: 0.0, misses: 0.0, extra_misses }
    }

    /// Adds a period of `seconds`. `hits` and `misses` count since the start of the node, and
    /// `extra_misses` has the estimate of this period for each factor.
    pub fn add(&mut self, seconds: u32, hits: u64, misses: u64, extra_misses: &[f64]) {
        let kept = (-f64::from(seconds) / HALF_LIFE_SECONDS).exp2();
        // These are differences of counters that were not read at the same moment.
        let (hits, misses) = (hits.max(self.counted.0), misses.max(self.counted.1));
        let (hits_before, misses_before) = std::mem::replace(&mut self.counted, (hits, misses));
        self.hits = self.hits * kept + hits.saturating_sub(hits_before) as f64;
        self.misses = self.misses * kept + misses.saturating_sub(misses_before) as f64;
        for (sum, extra) in self.extra_misses.iter_mut().zip(extra_misses) {
            *sum = *sum * kept + extra;
        }
    }

    /// The hit ratios; `None` while there are too few reads. More memory never has a lower one:
    /// such an estimate is noise.
    pub fn report(&self, sampled_keys: u64) -> Option<SizingReport> {
        let reads = self.hits + self.misses;
        if reads < READS_MIN {
            return None;
        }
        let estimate = |(&factor, extra): (&f64, &f64)| {
            let hit_ratio = ((self.hits - extra) / reads).clamp(0.0, 1.0);
            SizeEstimate { factor, limit_bytes: 0, hit_ratio }
        };
        let mut sizes: Vec<_> = self.factors.iter().zip(&self.extra_misses).map(estimate).collect();
        let own = sizes.partition_point(|size| size.factor < 1.0);
        for at in (0..own).rev() {
            sizes[at].hit_ratio = sizes[at].hit_ratio.min(sizes[at + 1].hit_ratio);
        }
        for at in own + 1..sizes.len() {
            sizes[at].hit_ratio = sizes[at].hit_ratio.max(sizes[at - 1].hit_ratio);
        }
        Some(SizingReport { reads: reads as u64, sampled_keys, sizes })
    }
}
