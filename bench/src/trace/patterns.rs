//! Access patterns that are difficult for eviction: records that are read once, some time after
//! they were stored, or never, and caches that rest below their limit before they overflow.
//!
//! A turnover is the number of records that fill the cache. Lengths and delays are in percent of
//! it. Except for the hot set, a record of a pattern is not stored again after a miss.

use crate::random::{Random, standard_normal};
use crate::trace::{TraceAction, TraceRequest};

/// One access pattern.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Pattern {
    /// Name on the command line and in reports.
    pub name: &'static str,
    /// The phases in the order in which they are replayed.
    phases: &'static [Phase],
}

/// A stream of new records, and gets of a hot set.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Phase {
    /// New records, in percent of a turnover.
    length: u32,
    /// Distance between the store of a new record and its read, in percent of a turnover; 0: never
    /// read.
    delay: u32,
    after_read: AfterRead,
    /// Keys of the hot set, in percent of a turnover.
    hot: u32,
    /// Gets of the hot set for each new record; a miss stores the key again.
    hot_gets: u32,
    /// After this many new records, the next key of the hot set is overwritten; 0: never.
    rewrite_every: u32,
    /// Records get times to live from minutes to a day.
    has_ttls: bool,
    /// Cache-aside: new records are stored after a get that missed them, and again when their read
    /// misses.
    is_aside: bool,
    /// Value lengths are log-normal instead of equal.
    is_mixed: bool,
    /// The values of new records and of the hot set, in multiples of the mean length.
    sizes: [u32; 2],
    /// Records that a neighbour stores and deletes at once, for each new one.
    jobs: u32,
    /// Touches of each new record directly after its store.
    touches: u32,
    /// The request for a key of the hot set.
    hot_action: TraceAction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AfterRead {
    Nothing,
    Delete,
    /// The record is stored and read again after the same delay, until it was read three times.
    Refresh,
    /// Like `Refresh`, with a touch instead of a store.
    Touch,
    /// The record is deleted instead of read.
    Abandon,
}

const ONCE: Phase = Phase {
    length: 400,
    delay: 0,
    after_read: AfterRead::Nothing,
    hot: 0,
    hot_gets: 0,
    rewrite_every: 0,
    has_ttls: false,
    is_aside: false,
    is_mixed: false,
    sizes: [1, 1],
    jobs: 0,
    touches: 0,
    hot_action: TraceAction::Get,
};
const HOT: Phase = Phase { hot: 20, hot_gets: 4, ..ONCE };
/// Only the hot set takes room.
const REST: Phase = Phase { length: 100, delay: 1, after_read: AfterRead::Abandon, ..HOT };
/// It is shorter than the pause of a user of the hot set.
const PEAK: Phase = Phase { length: 40, ..ONCE };
/// The users return, and their reads count the keys that the peak has evicted.
const RETURN: Phase = Phase { length: 1, hot_gets: 50, hot_action: TraceAction::Read, ..HOT };

/// All patterns.
pub const PATTERNS: &[Pattern] = &[
    Pattern { name: "once-10", phases: &[Phase { delay: 10, ..ONCE }] },
    Pattern { name: "once-20", phases: &[Phase { delay: 20, ..ONCE }] },
    Pattern { name: "once-40", phases: &[Phase { delay: 40, ..ONCE }] },
    Pattern { name: "once-60", phases: &[Phase { delay: 60, ..ONCE }] },
    Pattern { name: "once-80", phases: &[Phase { delay: 80, ..ONCE }] },
    Pattern { name: "once-20-hot", phases: &[Phase { delay: 20, ..HOT }] },
    Pattern { name: "once-40-hot", phases: &[Phase { delay: 40, ..HOT }] },
    Pattern { name: "once-60-hot", phases: &[Phase { delay: 60, ..HOT }] },
    Pattern { name: "once-40-hot45", phases: &[Phase { delay: 40, hot: 45, ..HOT }] },
    Pattern {
        name: "neighbour",
        phases: &[Phase { length: 200, delay: 8, hot: 200, hot_gets: 8, jobs: 12, ..ONCE }],
    },
    Pattern {
        name: "import",
        phases: &[
            Phase { length: 50, hot: 100, hot_gets: 16, ..ONCE },
            Phase { length: 100, delay: 55, ..ONCE },
        ],
    },
    Pattern {
        name: "burst",
        phases: &[
            Phase { length: 1, hot: 6, hot_gets: 20, ..ONCE },
            Phase { length: 4, sizes: [50, 1], ..ONCE },
            Phase { length: 1, hot: 6, hot_gets: 20, ..ONCE },
        ],
    },
    Pattern { name: "once-60-ttl", phases: &[Phase { delay: 60, has_ttls: true, ..ONCE }] },
    Pattern { name: "once-60-mixed", phases: &[Phase { delay: 60, is_mixed: true, ..ONCE }] },
    Pattern { name: "aside-20", phases: &[Phase { delay: 20, is_aside: true, ..ONCE }] },
    Pattern { name: "aside-60", phases: &[Phase { delay: 60, is_aside: true, ..ONCE }] },
    Pattern { name: "aside-60-hot", phases: &[Phase { delay: 60, is_aside: true, ..HOT }] },
    Pattern {
        name: "sessions-set",
        phases: &[Phase { delay: 20, after_read: AfterRead::Refresh, ..HOT }],
    },
    Pattern {
        name: "sessions-touch",
        phases: &[Phase { delay: 20, after_read: AfterRead::Touch, has_ttls: true, ..HOT }],
    },
    Pattern {
        name: "sessions-ttl",
        phases: &[Phase { delay: 20, after_read: AfterRead::Refresh, has_ttls: true, ..HOT }],
    },
    Pattern {
        name: "large-sessions",
        phases: &[Phase {
            length: 60,
            delay: 1,
            after_read: AfterRead::Refresh,
            sizes: [4, 1],
            hot: 300,
            hot_gets: 20,
            ..ONCE
        }],
    },
    Pattern {
        name: "large-pages",
        phases: &[Phase { hot: 1, hot_gets: 1, sizes: [1, 50], ..ONCE }],
    },
    Pattern {
        name: "warming",
        phases: &[
            Phase { length: 150, hot: 300, hot_gets: 4, ..ONCE },
            Phase { length: 50, delay: 25, ..ONCE },
        ],
    },
    Pattern { name: "jobs", phases: &[Phase { delay: 70, after_read: AfterRead::Delete, ..HOT }] },
    Pattern {
        name: "jobs-10",
        phases: &[Phase { delay: 10, after_read: AfterRead::Delete, ..HOT }],
    },
    Pattern { name: "pages", phases: &[Phase { hot: 50, hot_gets: 2, rewrite_every: 2, ..ONCE }] },
    Pattern { name: "pages-once-30", phases: &[Phase { delay: 30, rewrite_every: 1, ..HOT }] },
    Pattern { name: "crawl", phases: &[Phase { hot: 60, hot_gets: 4, is_aside: true, ..ONCE }] },
    Pattern { name: "never-read", phases: &[Phase { hot: 60, hot_gets: 4, ..ONCE }] },
    Pattern { name: "scan", phases: &[Phase { hot: 80, hot_gets: 2, ..ONCE }] },
    Pattern {
        name: "change",
        phases: &[
            Phase { length: 150, hot: 120, hot_gets: 4, ..ONCE },
            Phase { length: 200, delay: 50, ..HOT },
            Phase { length: 100, hot: 60, hot_gets: 4, ..ONCE },
        ],
    },
    Pattern {
        name: "peak-sessions",
        phases: &[
            Phase { length: 250, delay: 70, touches: 2, hot: 10, ..REST },
            PEAK,
            Phase { hot: 10, ..RETURN },
        ],
    },
    Pattern {
        name: "peak-read-only",
        phases: &[Phase { hot: 85, hot_gets: 8, ..REST }, REST, PEAK, RETURN],
    },
    Pattern {
        name: "peak-hot45",
        phases: &[
            Phase { length: 300, delay: 40, touches: 2, hot: 45, hot_gets: 16, ..REST },
            Phase { length: 25, ..PEAK },
            Phase { hot: 45, ..RETURN },
        ],
    },
];

impl Pattern {
    /// The pattern of this name.
    pub fn find(name: &str) -> Option<Pattern> {
        PATTERNS.iter().copied().find(|pattern| pattern.name == name)
    }

    /// The duration of a pattern in which the cache rests. The others run at full speed.
    pub fn seconds(&self) -> Option<f64> {
        let rests = self.phases.iter().any(|phase| phase.after_read == AfterRead::Abandon);
        rests.then_some(RESTING_SECONDS)
    }

    /// The pattern's requests for a cache of `memory_bytes` and values of `value_bytes` on average.
    pub fn requests(&self, memory_bytes: u64, value_bytes: u32) -> Vec<TraceRequest> {
        let turnover = (memory_bytes / u64::from(value_bytes + RECORD_OVERHEAD_BYTES)) as u32;
        let mut sequence = Sequence {
            turnover,
            value_bytes,
            random: Random::new(1),
            next_key: HOT_KEYS_MAX,
            requests: Vec::new(),
        };
        self.phases.iter().for_each(|phase| sequence.append(phase));
        sequence.requests
    }
}

struct Sequence {
    /// Number of records that fill the cache.
    turnover: u32,
    value_bytes: u32,
    random: Random,
    next_key: u32,
    requests: Vec<TraceRequest>,
}

impl Sequence {
    fn append(&mut self, phase: &Phase) {
        let of_turnover =
            |percent: u32| (u64::from(self.turnover) * u64::from(percent) / 100) as u32;
        let (steps, delay, hot) =
            (of_turnover(phase.length), of_turnover(phase.delay), of_turnover(phase.hot));
        let first = self.next_key;
        self.next_key += steps;
        for step in 0..steps {
            self.push(
                phase,
                if phase.is_aside { TraceAction::Get } else { TraceAction::Set },
                first + step,
            );
            for _ in 0..phase.touches {
                self.push(phase, TraceAction::Touch, first + step);
            }
            let reads = if matches!(phase.after_read, AfterRead::Refresh | AfterRead::Touch) {
                3
            } else {
                1
            };
            for read in 1..=reads {
                if phase.delay > 0 && step >= delay * read {
                    self.read(phase, first + step - delay * read, read < reads);
                }
            }
            if phase.rewrite_every > 0 && step.is_multiple_of(phase.rewrite_every) {
                self.push(phase, TraceAction::Set, step / phase.rewrite_every % hot);
            }
            for _ in 0..phase.jobs {
                self.push(phase, TraceAction::Set, HOT_KEYS_MAX - 1);
                self.push(phase, TraceAction::Delete, HOT_KEYS_MAX - 1);
            }
            for _ in 0..phase.hot_gets {
                // The lower of two random numbers, so that some keys are requested far more often.
                let key = self.random.below(hot).min(self.random.below(hot));
                self.push(phase, phase.hot_action, key);
            }
        }
    }

    fn read(&mut self, phase: &Phase, key: u32, is_read_again: bool) {
        if phase.after_read != AfterRead::Abandon {
            let action = if phase.is_aside { TraceAction::Get } else { TraceAction::Read };
            self.push(phase, action, key);
        }
        match phase.after_read {
            AfterRead::Delete | AfterRead::Abandon => self.push(phase, TraceAction::Delete, key),
            AfterRead::Refresh if is_read_again => self.push(phase, TraceAction::Set, key),
            AfterRead::Touch if is_read_again => self.push(phase, TraceAction::Touch, key),
            AfterRead::Nothing | AfterRead::Refresh | AfterRead::Touch => {}
        }
    }

    fn push(&mut self, phase: &Phase, action: TraceAction, key: u32) {
        let mean_bytes = self.value_bytes * phase.sizes[usize::from(key < HOT_KEYS_MAX)];
        let factor =
            if phase.is_mixed { (standard_normal(u64::from(key)) - 0.5).exp() } else { 1.0 };
        let value_bytes = (f64::from(mean_bytes) * factor).clamp(1.0, 500_000.0) as u32;
        let ttl_seconds = if phase.has_ttls { TTLS[key as usize % TTLS.len()] } else { 0 };
        self.requests.push(TraceRequest { key, value_bytes, ttl_seconds, action });
    }
}

/// A server gets 20 s of it at the default speed.
const RESTING_SECONDS: f64 = 400.0;
/// Key numbers below this belong to hot sets.
const HOT_KEYS_MAX: u32 = 10_000_000;
/// Key, header and index entry of a record.
const RECORD_OVERHEAD_BYTES: u32 = 70;
/// Times to live, all longer than a replay.
const TTLS: [u32; 4] = [600, 1800, 7200, 86_400];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_record_is_read_once_after_its_delay() {
        let requests = Pattern::find("once-20").unwrap().requests(1 << 20, 1000);
        let turnover = (1 << 20) / (1000 + RECORD_OVERHEAD_BYTES);
        let stored: Vec<u32> = requests
            .iter()
            .filter(|request| request.action == TraceAction::Set)
            .map(|request| request.key)
            .collect();
        let read: Vec<u32> = requests
            .iter()
            .filter(|request| request.action == TraceAction::Read)
            .map(|request| request.key)
            .collect();
        assert_eq!(stored.len() as u32, 4 * turnover);
        assert_eq!(read, stored[..stored.len() - (turnover / 5) as usize]);
        let first =
            requests.iter().position(|request| request.action == TraceAction::Read).unwrap();
        assert_eq!(first as u32, turnover / 5 + 1, "the delay is a fifth of a turnover");
    }
}
