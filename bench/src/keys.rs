//! Selects the key of each request: uniformly, by Zipf's law, in order, or from a trace.

use std::str::FromStr;
use std::sync::Arc;

use crate::random::Random;

/// The distribution of the requested keys, as given on the command line.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Distribution {
    /// All keys are equally likely.
    Uniform,
    /// The key with rank r (starting at 1) is drawn in proportion to `1 / r^exponent`.
    Zipf {
        /// Above 0; 1.0 is the usual model of cache traffic.
        exponent: f64,
    },
}

impl FromStr for Distribution {
    type Err = String;

    fn from_str(text: &str) -> Result<Distribution, String> {
        if text == "uniform" {
            return Ok(Distribution::Uniform);
        }
        let exponent = text.strip_prefix("zipf:").ok_or("use uniform or zipf:EXPONENT")?;
        let exponent: f64 = exponent.parse().map_err(|_| format!("{exponent} is not a number"))?;
        if !(exponent > 0.0 && exponent <= 10.0) {
            return Err("the exponent of zipf must be above 0 and at most 10".to_string());
        }
        Ok(Distribution::Zipf { exponent })
    }
}

/// Draws key numbers, which start at 0.
#[derive(Clone, Debug)]
pub enum KeyChooser {
    /// Uniform over all keys below the bound.
    Uniform(u32),
    /// By Zipf's law.
    Zipf(Zipf),
    /// One after the other, to store each key once.
    InOrder(u32),
    /// In the order of a trace, which is repeated.
    Trace {
        /// All keys of the trace; not empty.
        keys: Arc<[u32]>,
        /// Position of the next key.
        next: usize,
        /// Distance to this thread's next key: the number of threads that share the trace.
        step: usize,
    },
}

impl KeyChooser {
    /// Creates a chooser for the key numbers below `keys`.
    pub fn new(distribution: Distribution, keys: u32) -> KeyChooser {
        match distribution {
            Distribution::Uniform => KeyChooser::Uniform(keys),
            Distribution::Zipf { exponent } => KeyChooser::Zipf(Zipf::new(keys, exponent)),
        }
    }

    /// The next key number.
    pub fn next(&mut self, random: &mut Random) -> u32 {
        match self {
            KeyChooser::Uniform(keys) => random.below(*keys),
            KeyChooser::Zipf(zipf) => zipf.draw(random) - 1,
            KeyChooser::InOrder(next) => {
                *next += 1;
                *next - 1
            }
            KeyChooser::Trace { keys, next, step } => {
                let key = keys[*next];
                *next = (*next + *step) % keys.len();
                key
            }
        }
    }
}

/// Zipf's law by rejection-inversion (Hörmann and Derflinger, 1996): constant time and memory for
/// any number of ranks.
#[derive(Clone, Debug)]
pub struct Zipf {
    ranks: f64,
    exponent: f64,
    /// Integral of the density at the left edge of rank 1 and at the right edge of the last rank.
    area_first: f64,
    area_last: f64,
    /// Distance within which a rank is accepted without another check.
    squeeze: f64,
}

impl Zipf {
    /// Creates a distribution over the ranks 1 to `ranks`. Panics if `ranks` is zero.
    pub fn new(ranks: u32, exponent: f64) -> Zipf {
        assert!(ranks > 0, "the command line refuses zero keys");
        let mut zipf = Zipf {
            ranks: f64::from(ranks),
            exponent,
            area_first: 0.0,
            area_last: 0.0,
            squeeze: 0.0,
        };
        zipf.area_first = zipf.area(1.5) - 1.0;
        zipf.area_last = zipf.area(zipf.ranks + 0.5);
        zipf.squeeze = 2.0 - zipf.area_inverse(zipf.area(2.5) - zipf.density(2.0));
        zipf
    }

    /// The next rank.
    pub fn draw(&self, random: &mut Random) -> u32 {
        loop {
            let area = self.area_last + random.unit() * (self.area_first - self.area_last);
            let x = self.area_inverse(area);
            let rank = x.round().clamp(1.0, self.ranks);
            if rank - x <= self.squeeze || area >= self.area(rank + 0.5) - self.density(rank) {
                return rank as u32;
            }
        }
    }

    fn density(&self, x: f64) -> f64 {
        (-self.exponent * x.ln()).exp()
    }

    /// An integral of the density: `(x^(1-s) - 1) / (1-s)`, in a form that is exact where s is 1.
    fn area(&self, x: f64) -> f64 {
        let log = x.ln();
        expm1_ratio((1.0 - self.exponent) * log) * log
    }

    fn area_inverse(&self, area: f64) -> f64 {
        let t = (area * (1.0 - self.exponent)).max(-1.0);
        (ln1p_ratio(t) * area).exp()
    }
}

/// `(e^x - 1) / x`, continued at 0.
fn expm1_ratio(x: f64) -> f64 {
    if x.abs() > 1e-8 { x.exp_m1() / x } else { 1.0 + x / 2.0 }
}

/// `ln(1 + x) / x`, continued at 0.
fn ln1p_ratio(x: f64) -> f64 {
    if x.abs() > 1e-8 { x.ln_1p() / x } else { 1.0 - x / 2.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: frequencies follow the law. Method: compare counts with expectations, within 5
    /// standard deviations.
    #[test]
    fn zipf_follows_its_law() {
        for exponent in [0.5, 0.99, 1.0, 1.4] {
            let (ranks, draws) = (1000, 400_000);
            let zipf = Zipf::new(ranks, exponent);
            let mut random = Random::new(7);
            let mut counts = vec![0u32; ranks as usize + 1];
            for _ in 0..draws {
                counts[zipf.draw(&mut random) as usize] += 1;
            }
            assert_eq!(counts[0], 0, "rank 0 does not exist");
            let norm: f64 = (1..=ranks).map(|r| f64::from(r).powf(-exponent)).sum();
            for rank in [1, 2, 3, 10, 100, 1000] {
                let expected = f64::from(draws) * f64::from(rank).powf(-exponent) / norm;
                let off = (f64::from(counts[rank as usize]) - expected).abs();
                assert!(
                    off < 5.0 * expected.sqrt() + 1.0,
                    "s={exponent} rank={rank}: off by {off} of {expected}"
                );
            }
        }
    }

    #[test]
    fn one_rank_is_always_drawn() {
        let zipf = Zipf::new(1, 1.0);
        let mut random = Random::new(1);
        assert!((0..100).all(|_| zipf.draw(&mut random) == 1));
    }

    #[test]
    fn uniform_reaches_every_key() {
        let mut random = Random::new(3);
        let mut chooser = KeyChooser::new(Distribution::Uniform, 64);
        let mut seen = [false; 64];
        for _ in 0..2000 {
            seen[chooser.next(&mut random) as usize] = true;
        }
        assert!(seen.iter().all(|seen| *seen));
    }

    #[test]
    fn distributions_are_read() {
        assert_eq!("uniform".parse(), Ok(Distribution::Uniform));
        assert_eq!("zipf:1.0".parse(), Ok(Distribution::Zipf { exponent: 1.0 }));
        for wrong in ["zipf", "zipf:", "zipf:0", "zipf:-1", "zipf:nan", "zipf:inf", "normal"] {
            assert!(wrong.parse::<Distribution>().is_err(), "{wrong}");
        }
    }
}
