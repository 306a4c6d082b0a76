//! Value sizes by key: constant for each key, with the requested distribution over all keys.

use std::f64::consts::TAU;

use crate::keys::Random;

/// A number from the standard normal distribution, determined by `seed` (Box-Muller transform).
pub fn standard_normal(seed: u64) -> f64 {
    // Similar seeds start similar sequences, which one more round separates.
    let mut random = Random::new(Random::new(seed).bits());
    let (radius, angle) = (1.0 - random.unit(), random.unit());
    (-2.0 * radius.ln()).sqrt() * (angle * TAU).cos()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normal_numbers_have_mean_0_and_deviation_1() {
        let count = 100_000;
        let numbers: Vec<f64> = (0..count).map(standard_normal).collect();
        let mean = numbers.iter().sum::<f64>() / count as f64;
        let variance =
            numbers.iter().map(|number| (number - mean).powi(2)).sum::<f64>() / count as f64;
        assert!(mean.abs() < 0.02 && (variance - 1.0).abs() < 0.03, "{mean} {variance}");
        assert!(numbers.iter().all(|number| number.is_finite()));
        assert_eq!(standard_normal(5), standard_normal(5));
    }
}
