//! Compares servers in short slices of time, and says how certain the result is.
//!
//! The speed of a shared machine changes within seconds. So the servers stay warm, take turns every
//! 100 ms, and each slice is compared only with the other servers' slices of the same turn.

use std::time::Duration;

use super::row::{Goal, Ratio};

/// How long one server gets the load at a time.
pub const SLICE_TIME: Duration = Duration::from_millis(100);

/// The order of `servers` in each turn, so that each gets the load for `time`. It is reversed in
/// every second turn, so a steady drift favours none.
pub fn turns(servers: usize, time: Duration) -> impl Iterator<Item = usize> {
    let turns = 0..time.as_millis().div_ceil(SLICE_TIME.as_millis()).max(1);
    turns.flat_map(move |turn| {
        (0..servers).map(move |at| if turn % 2 == 0 { at } else { servers - 1 - at })
    })
}

/// The median of the ratios of slices, with its 95 % confidence interval. The ends of that are two
/// of the ratios, chosen by the sign test, which assumes nothing about their distribution.
pub fn estimate(name: String, mut ratios: Vec<f64>, goal: Option<Goal>) -> Ratio {
    ratios.sort_by(f64::total_cmp);
    let count = ratios.len();
    if count == 0 {
        return Ratio { name, value: f64::NAN, goal, interval: None };
    }
    let rank = ((count as f64 + 1.0 - 1.96 * (count as f64).sqrt()) / 2.0) as usize;
    let interval = match rank {
        0 => [0.0, f64::INFINITY],
        _ => [ratios[rank - 1], ratios[count - rank]],
    };
    Ratio {
        name,
        value: ratios[(count - 1) / 2].midpoint(ratios[count / 2]),
        goal,
        interval: Some(interval),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    #[test]
    fn the_interval_holds_the_true_median_in_95_of_100_runs() {
        let mut random = Random::new(1);
        let holds = |_: &u32| {
            let ratios = (0..45).map(|_| (random.unit() * 2.0).powi(3)).collect();
            estimate(String::new(), ratios, None)
                .interval
                .is_some_and(|[low, high]| low <= 1.0 && 1.0 <= high)
        };
        assert!((1900..1970).contains(&(0..2000).filter(holds).count()));
    }

    #[test]
    fn there_is_no_verdict_within_the_interval_or_on_a_noisy_host() {
        let verdict = |count: u32, spread: f64, goal| {
            let ratios = (0..count).map(|at| 0.8 + spread * f64::from(at) / f64::from(count));
            estimate(String::new(), ratios.collect(), Some(Goal::AtMost(goal))).is_met()
        };
        assert_eq!(
            [0.8, 0.85, 0.9].map(|goal| verdict(40, 0.1, goal)),
            [Some(false), None, Some(true)]
        );
        assert_eq!([verdict(40, 1.0, 9.0), verdict(5, 0.0, 9.0)], [None; 2]);
    }
}
