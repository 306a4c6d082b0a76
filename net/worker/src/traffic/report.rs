//! Ranks keys, prefixes and slots by their sampled traffic.

use std::collections::HashMap;
use std::time::Duration;

use ringcache_engine::Slot;
use ringcache_monitor::admin::{HotEntry, HotRanking, HotReport};
use ringcache_monitor::key_text::escape;
use ringcache_monitor::prefixes::PrefixRule;
use ringcache_protocol::sampler::RequestSample;

use super::Window;

/// Entries with a larger relative error are not listed. Among many cold keys, some are sampled a
/// few times by chance, and would look far hotter than they are.
const ERROR_MAX: f64 = 0.4;
/// Samples that decide where prefixes end.
const PREFIX_SAMPLES_MAX: usize = 8000;

/// Sums of samples, per second.
#[derive(Default)]
struct Rates {
    requests: f64,
    writes: f64,
    bytes: f64,
    /// The variance of `requests`.
    variance: f64,
}

impl Rates {
    fn add(&mut self, sample: &RequestSample, seconds: f64) {
        let requests = sample.volume.requests as f64 / seconds;
        self.requests += requests;
        self.writes += if sample.is_write { requests } else { 0.0 };
        self.bytes += sample.volume.bytes as f64 / seconds;
        self.variance += requests * (sample.volume.requests - 1) as f64 / seconds;
    }

    fn relative_error(&self) -> f64 {
        self.variance.sqrt() / self.requests
    }
}

/// A key, a prefix or a slot.
#[derive(PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Subject<'k> {
    Key(&'k [u8], Slot),
    Prefix(&'k [u8]),
    Slot(Slot),
}

type RatesBySubject<'k> = HashMap<Subject<'k>, Rates>;

pub(super) fn rank_all(
    windows: &[Window],
    delimiter: u8,
    depth: Option<u8>,
    limit: usize,
) -> HotReport {
    let [mut keys, mut prefixes, mut slots]: [RatesBySubject<'_>; 3] = Default::default();
    let (mut total, mut longest) = (Rates::default(), 0.0);
    let rule = match depth {
        Some(depth) => PrefixRule::fixed(delimiter, depth),
        None => fitted_rule(windows, delimiter),
    };
    for window in windows {
        let seconds = window.iter().map(|period| period.duration).sum::<Duration>().as_secs_f64();
        longest = seconds.max(longest);
        for (key, sample) in window.iter().flat_map(|period| period.samples.iter()) {
            total.add(sample, seconds);
            keys.entry(Subject::Key(key, sample.slot)).or_default().add(sample, seconds);
            slots.entry(Subject::Slot(sample.slot)).or_default().add(sample, seconds);
            if let prefix @ [_, ..] = rule.prefix_of(key) {
                prefixes.entry(Subject::Prefix(prefix)).or_default().add(sample, seconds);
            }
        }
    }
    HotReport {
        seconds: longest,
        requests_per_second: total.requests,
        bytes_per_second: total.bytes,
        keys: rank(keys, limit),
        prefixes: rank(prefixes, limit),
        slots: rank(slots, limit),
        reads: None,
    }
}

fn fitted_rule(windows: &[Window], delimiter: u8) -> PrefixRule {
    let samples = || windows.iter().flatten().flat_map(|period| period.samples.iter());
    let mut requests = HashMap::new();
    for (key, sample) in samples().step_by(1 + samples().count() / PREFIX_SAMPLES_MAX) {
        *requests.entry(key).or_default() += sample.volume.requests;
    }
    PrefixRule::fitted(delimiter, &Vec::from_iter(requests))
}

/// Selects the hottest entries.
fn rank(all: RatesBySubject<'_>, limit: usize) -> HotRanking {
    let mut reliable: Vec<_> =
        all.into_iter().filter(|(_, rates)| rates.relative_error() <= ERROR_MAX).collect();
    let entry = |(subject, rates): &(Subject<'_>, Rates)| {
        let (name, slot) = match subject {
            Subject::Key(key, slot) => (escape(key), Some(slot.0)),
            Subject::Prefix(prefix) => (escape(prefix), None),
            Subject::Slot(slot) => (slot.0.to_string(), Some(slot.0)),
        };
        HotEntry {
            name,
            slot,
            requests_per_second: rates.requests,
            writes_per_second: rates.writes,
            bytes_per_second: rates.bytes,
            relative_error: rates.relative_error(),
            memory_bytes: None,
        }
    };
    let mut top = |measure: fn(&Rates) -> f64| {
        reliable.sort_unstable_by(|one, other| {
            measure(&other.1).total_cmp(&measure(&one.1)).then_with(|| one.0.cmp(&other.0))
        });
        reliable.iter().take(limit).map(entry).collect()
    };
    HotRanking { by_requests: top(|rates| rates.requests), by_bytes: top(|rates| rates.bytes) }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::{HotEntry, rank_all};
    use crate::traffic::{Period, Traffic, Window};

    /// Five seconds of a worker with 100,000 requests per second, most of them for unique keys.
    fn window(seed: u64) -> Window {
        let mut sampler = Traffic::new(2, b':').sampler(seed);
        let period = |second| {
            for number in 0..100_000 {
                match number % 100 {
                    0..10 => sampler.count(b"user:famous", 10, false),
                    10 => sampler.count(b"video", 100_000, true),
                    _ => sampler.count(format!("cold:{second}:{number}").as_bytes(), 10, false),
                }
            }
            Arc::new(Period { samples: sampler.end_period(), duration: Duration::from_secs(1) })
        };
        (0..5).map(period).collect()
    }

    fn names(entries: &[HotEntry]) -> Vec<&str> {
        entries.iter().map(|entry| entry.name.as_str()).collect()
    }

    #[test]
    fn hot_keys_of_all_workers_are_ranked_and_chance_samples_are_not() {
        let report = rank_all(&[window(1), window(2)], b':', None, 3);
        assert_eq!(names(&report.keys.by_requests)[..2], ["user:famous", "video"]);
        assert_eq!(names(&report.keys.by_bytes)[..2], ["video", "user:famous"]);
        assert_eq!(names(&report.prefixes.by_requests), ["cold:", "user:"]);
        let [famous, video, cold] = &report.keys.by_requests[..] else { panic!("{report:?}") };
        assert!(cold.requests_per_second < 1.0, "{cold:?}");
        assert_eq!(report.slots.by_requests[0].slot, famous.slot);
        assert!(famous.relative_error < 0.06, "{famous:?}");
        assert!((famous.requests_per_second / 20_000.0 - 1.0).abs() < 3.0 * famous.relative_error);
        assert_eq!(famous.writes_per_second, 0.0);
        assert_eq!(video.writes_per_second, video.requests_per_second);
    }
}
