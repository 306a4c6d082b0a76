//! Ranks keys, prefixes and slots by their sampled traffic.

use std::collections::HashMap;

use memchr::memchr;
use ringcache_engine::Slot;
use ringcache_protocol::sampler::RequestSample;
use serde::{Deserialize, Serialize};

use super::Window;
use crate::key_text::escape;

/// Entries with a larger relative error are not listed. Among many cold keys, some are sampled a
/// few times by chance, and would look far hotter than they are.
const ERROR_MAX: f64 = 0.4;

/// The hottest keys, prefixes and slots: the result of the admin command `hot`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HotReport {
    /// The time that the report covers.
    pub seconds: f64,
    /// All requests, including those of keys that are not listed.
    pub requests_per_second: f64,
    /// The bytes of their keys and values.
    pub bytes_per_second: f64,
    /// Single keys.
    pub keys: HotRanking,
    /// Keys by their start, up to and including the first delimiter (`-D`).
    pub prefixes: HotRanking,
    /// Keys by their slot.
    pub slots: HotRanking,
}

/// The hottest entries by two measures, each in descending order.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HotRanking {
    /// By requests per second.
    pub by_requests: Vec<HotEntry>,
    /// By bytes per second.
    pub by_bytes: Vec<HotEntry>,
}

/// The estimated traffic of a key, a prefix or a slot.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HotEntry {
    /// The key or prefix as [`escape`] returns it, or the number of the slot.
    pub name: String,
    /// `None` for a prefix.
    pub slot: Option<u16>,
    /// Reads and writes.
    pub requests_per_second: f64,
    /// The writes among the requests.
    pub writes_per_second: f64,
    /// Bytes of keys and values.
    pub bytes_per_second: f64,
    /// Standard error of the requests, as a fraction of them. 0 if every request was sampled.
    pub relative_error: f64,
    /// For a slot, if it was measured: the size of its records.
    pub memory_bytes: Option<u64>,
}

/// Sums of samples, per second.
#[derive(Default)]
struct Rates {
    requests: f64,
    writes: f64,
    bytes: f64,
    /// Of `requests`.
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

impl HotReport {
    pub(super) fn of(windows: &[Window], delimiter: u8, limit: usize) -> Self {
        let mut keys: HashMap<(&[u8], Slot), Rates> = HashMap::new();
        let mut prefixes: HashMap<&[u8], Rates> = HashMap::new();
        let mut slots: HashMap<Slot, Rates> = HashMap::new();
        let (mut total, mut longest) = (Rates::default(), 0.0);
        for window in windows {
            let seconds: f64 = window.iter().map(|period| period.duration.as_secs_f64()).sum();
            longest = seconds.max(longest);
            for (key, sample) in window.iter().flat_map(|period| period.samples.iter()) {
                total.add(sample, seconds);
                keys.entry((key, sample.slot)).or_default().add(sample, seconds);
                slots.entry(sample.slot).or_default().add(sample, seconds);
                if let Some(end) = memchr(delimiter, key) {
                    prefixes.entry(&key[..=end]).or_default().add(sample, seconds);
                }
            }
        }
        Self {
            seconds: longest,
            requests_per_second: total.requests,
            bytes_per_second: total.bytes,
            keys: rank(keys, limit, |(key, slot)| (escape(key), Some(slot.0))),
            prefixes: rank(prefixes, limit, |prefix| (escape(prefix), None)),
            slots: rank(slots, limit, |slot| (slot.0.to_string(), Some(slot.0))),
        }
    }
}

/// Selects the hottest entries. `describe` returns the name and the slot of one.
fn rank<K: Ord>(
    all: HashMap<K, Rates>,
    limit: usize,
    describe: impl Fn(&K) -> (String, Option<u16>),
) -> HotRanking {
    let mut reliable: Vec<_> =
        all.into_iter().filter(|(_, rates)| rates.relative_error() <= ERROR_MAX).collect();
    let entry = |(id, rates): &(K, Rates)| {
        let (name, slot) = describe(id);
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

    use super::{HotEntry, HotReport};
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
        let report = HotReport::of(&[window(1), window(2)], b':', 3);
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
