//! Remembers the traffic of the last seconds in detail, and that of the last minutes as an average.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use super::traffic::Traffic;
use crate::ids::Time;

/// Shortest time between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// How long a sample is kept before it counts as usual traffic. This is longer than it takes to
/// notice a failure, so the usual traffic includes no time after one.
pub(super) const SAMPLE_LIFE: Duration = Duration::from_secs(4);
/// Traffic loses half of its weight in the usual rates after this time.
const HALF_LIFE: Duration = Duration::from_secs(60);
/// A share in the samples counts only if the other groups have got this many commands.
const RECENT_COMMANDS_MIN: f64 = 30.0;
/// Traffic above this multiple of the usual rate comes from another load, which may use other keys.
const NEW_LOAD_FACTOR: f64 = 10.0;

/// The traffic of the last minutes without an outage.
#[derive(Debug, Default)]
struct Usual {
    own: f64,
    others: f64,
    cached: f64,
    seconds: f64,
}

impl Usual {
    fn add(&mut self, traffic: &Traffic, time: Duration) {
        let weight = 0.5_f64.powf(time.div_duration_f64(HALF_LIFE));
        self.own = weight * self.own + traffic.own as f64;
        self.others = weight * self.others + traffic.of_others();
        self.cached = weight * self.cached + traffic.cached as f64;
        self.seconds = weight * self.seconds + time.as_secs_f64();
    }

    fn per_second(&self, commands: f64) -> f64 {
        commands / self.seconds.max(1.0)
    }
}

/// The past traffic of the watched group and of the others.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The traffic up to each time, since the previous one.
    samples: VecDeque<(Time, Traffic)>,
    usual: Usual,
}

impl History {
    pub fn is_sample_due(&self, now: Time) -> bool {
        self.samples.back().is_none_or(|(at, _)| now >= *at + SAMPLE_INTERVAL)
    }

    /// Adds the traffic since the last sample.
    pub fn add(&mut self, traffic: Traffic, now: Time) {
        self.samples.push_back((now, traffic));
    }

    /// Removes the old samples, and adds them to the usual traffic if `is_usual`.
    pub fn retire_samples(&mut self, is_usual: bool, now: Time) {
        while let Some((at, old)) = self.samples.pop_front_if(|(at, _)| now >= *at + SAMPLE_LIFE) {
            let next_at = self.samples.front().map_or(now, |(at, _)| *at);
            if is_usual {
                self.usual.add(&old, next_at - at);
            }
        }
    }

    pub fn clear_samples(&mut self) {
        self.samples.clear();
    }

    /// The traffic of the samples with these ages.
    pub fn sum(&self, ages: Range<Duration>, now: Time) -> Traffic {
        let mut traffic = Traffic::default();
        for (_, sample) in self.samples.iter().filter(|(at, _)| ages.contains(&(now - *at))) {
            traffic.add(sample);
        }
        traffic
    }

    /// The commands that the watched group usually gets per second.
    pub fn usual_rate(&self) -> f64 {
        self.usual.per_second(self.usual.own)
    }

    /// The lowest rate in each half of the two seconds that end a second before `now`: a failure
    /// is noticed only after most of that second.
    pub fn steady_rate(&self, now: Time) -> f64 {
        let part = Duration::from_millis(500);
        let rates = (2..6).map(|parts| {
            let traffic = self.sum(part * parts..part * (parts + 1), now);
            traffic.own as f64 / part.as_secs_f64()
        });
        rates.fold(f64::MAX, f64::min)
    }

    /// The ratio of the watched group's commands to those of the others, if these usually get any.
    /// A former hot key of another group lowers the usual ratio for minutes, so this returns the
    /// ratio in the samples if that is higher.
    pub fn share(&self, now: Time) -> Option<f64> {
        let ratio = |own: f64, others: f64, min: f64| (others >= min).then(|| own / others);
        let usual = ratio(self.usual.own, self.usual.others, 1.0)?;
        let samples = self.sum(Duration::ZERO..SAMPLE_LIFE, now);
        let recent = ratio(samples.own as f64, samples.of_others(), RECENT_COMMANDS_MIN);
        Some(usual.max(recent.unwrap_or(0.0)))
    }

    /// Whether the other groups have got far more commands than usual in `traffic`, which took
    /// `time`. The share of the watched group in such a load is unknown.
    pub fn is_new_load(&self, traffic: &Traffic, time: Duration) -> bool {
        let usual = self.usual.per_second(self.usual.others) * time.as_secs_f64();
        traffic.of_others() > (NEW_LOAD_FACTOR * usual).max(RECENT_COMMANDS_MIN)
    }

    /// The commands of the watched group in `traffic`. If clients skip its listed node, the hot-key
    /// caches of the other nodes answer some of them, so a rise of such reads counts too.
    pub fn arrived(&self, traffic: &Traffic) -> f64 {
        let usual_cached = traffic.of_others() * self.usual.cached / self.usual.others.max(1.0);
        traffic.own as f64 + (traffic.cached as f64 - usual_cached).max(0.0)
    }
}
