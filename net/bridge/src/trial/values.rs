//! How well the servers' values compress, and substitutes for those that could not be read.

use ringcache_engine::{CompressionTrial, TrialOutcome};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The sample is evaluated again when the number of values has grown by this factor.
const GROWTH: u64 = 4;
/// Bounds the memory for a size that a server has reported.
const SUBSTITUTE_BYTES_MAX: usize = 16 << 20;

#[derive(Default)]
pub(super) struct ValueModel {
    sample: CompressionTrial,
    count: u64,
    bytes: u64,
    /// The part of the memory that compression saves, and the count at which that was measured.
    savable: f64,
    measured_at: u64,
}

impl ValueModel {
    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        self.sample.add(key, value, 1);
        self.count += 1;
        self.bytes += value.len() as u64;
    }

    /// Cost: tens of milliseconds.
    pub fn evaluate(&self) -> TrialOutcome {
        CompressionTrial::evaluate(&[(&self.sample, 1)])
    }

    /// Noise that takes as much memory as a usual value of `bytes` does after compression. The
    /// further a replay lags, the more values are gone, so smaller ones would raise the forecast.
    /// Without `bytes`, the value has the mean size.
    pub fn substitute(&mut self, key: &[u8], bytes: Option<usize>) -> Vec<u8> {
        if self.count > GROWTH * self.measured_at {
            self.savable = self.evaluate().savable;
            self.measured_at = self.count;
        }
        let bytes = bytes.unwrap_or((self.bytes / self.count.max(1)) as usize);
        let packed_bytes = (bytes as f64 * (1.0 - self.savable)) as usize;
        let noise = (0..).flat_map(|seed| xxh3_64_with_seed(key, seed).to_le_bytes());
        noise.take(packed_bytes.min(SUBSTITUTE_BYTES_MAX)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_substitute_is_as_large_as_the_values_after_compression() {
        for (noise_bytes, expected) in [(8_000, 7_900..=8_000), (2_000, 1_900..=2_400)] {
            let mut model = ValueModel::default();
            for key in (0..200_u64).map(u64::to_le_bytes) {
                let mut value = ValueModel::default().substitute(&key, Some(noise_bytes));
                value.resize(8_000, b' ');
                model.add(&key, &value);
            }
            let bytes = model.substitute(b"gone", Some(8_000)).len();
            assert_eq!(model.substitute(b"gone", None).len(), bytes);
            assert!(expected.contains(&bytes), "{bytes} bytes for {noise_bytes}");
        }
    }
}
