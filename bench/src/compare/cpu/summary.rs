//! Turns the slices of a CPU row into medians, ratios and goals. A missing figure is NaN, which
//! meets no goal.

use super::loads::CpuLoad;
use super::peers::{PeerKind, RequestCounts};
use crate::compare::rounds::median;
use crate::compare::row::{Goal, Ratio, RowResult, Table};
use crate::compare::slices::estimate;
use crate::error::BenchError;

/// A valid slice of one server.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CpuSample {
    ns_per_request: f64,
    requests_per_second: f64,
    resident_mib: f64,
    miss_percent: f64,
}

/// The slices of one server. In a list of them, ringcached is the first and memcached the second.
pub struct CpuSeries {
    kind: PeerKind,
    /// One entry per slice; `None` if it was invalid.
    pub slices: Vec<Option<CpuSample>>,
    /// Why the server can't run the row, or why its first invalid attempt was discarded.
    reason: Option<String>,
    discarded: usize,
}

impl CpuSample {
    /// Fails unless there were requests, and all of them succeeded.
    pub fn checked(
        counts: RequestCounts,
        may_miss: bool,
        (cpu_ns, seconds): (u64, f64),
        resident_bytes: u64,
    ) -> Result<Self, BenchError> {
        let RequestCounts { requests, misses, refused } = counts;
        if requests == 0 || misses > 0 && !may_miss || refused > 0 {
            let text = format!("{requests} requests had {misses} misses and {refused} errors");
            return Err(BenchError::InvalidRound(text));
        }
        Ok(CpuSample {
            ns_per_request: cpu_ns as f64 / requests as f64,
            miss_percent: 100.0 * misses as f64 / requests as f64,
            requests_per_second: requests as f64 / seconds,
            resident_mib: resident_bytes as f64 / f64::from(1 << 20),
        })
    }
}

impl CpuSeries {
    /// A series without slices.
    pub fn new(kind: PeerKind) -> CpuSeries {
        CpuSeries { kind, slices: Vec::new(), reason: None, discarded: 0 }
    }

    /// Records an error after which the comparison continues, and returns any other.
    pub fn tolerate<T>(&mut self, result: Result<T, BenchError>) -> Result<Option<T>, BenchError> {
        match result {
            Err(error)
                if matches!(error, BenchError::InvalidRound(_)) || self.kind.is_optional() =>
            {
                self.discarded += 1;
                self.reason.get_or_insert_with(|| error.to_string());
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    fn median_of(&self, figure: fn(&CpuSample) -> f64) -> f64 {
        median_or_nan(self.slices.iter().flatten().map(figure).collect())
    }

    fn ns_per_request(&self) -> f64 {
        self.median_of(|sample| sample.ns_per_request)
    }

    /// The ratio of CPU per request, from the slices that are valid for both servers.
    fn ratio_to(&self, other: &CpuSeries, goal: Option<f64>) -> Ratio {
        let pairs =
            self.slices.iter().zip(&other.slices).filter_map(|(own, other)| own.zip(*other));
        let ratios = pairs.map(|(own, other)| own.ns_per_request / other.ns_per_request).collect();
        estimate(
            format!("{RATIO_NAME}{}/{}", self.kind.name(), other.kind.name()),
            ratios,
            goal.map(Goal::AtMost),
        )
    }

    fn note(&self) -> Option<String> {
        let (name, reason) = (self.kind.name(), self.reason.as_ref()?);
        Some(format!("{name}: discarded attempts: {}; the first: {reason}", self.discarded))
    }
}

/// Names the discarded attempts, and the servers that do other work than memcached.
fn notes(load: &CpuLoad, all: &[CpuSeries]) -> impl Iterator<Item = String> {
    let misses = |series: &CpuSeries| series.median_of(|sample| sample.miss_percent);
    all.iter().flat_map(move |series| {
        let (name, limit) = (series.kind.name(), load.memory_mib as f64);
        let (resident, own, usual) =
            (series.median_of(|it| it.resident_mib), misses(series), misses(&all[1]));
        let memory = (resident > limit * MEMORY_EXCESS_MAX + PROGRAM_MIB).then(|| {
            format!("{name} does other work: it has {resident:.0} MiB with a limit of {limit}")
        });
        let hits = ((own - usual).abs() > MISS_POINTS_MAX).then(|| {
            format!("{name} does other work: {own:.0} % misses, and memcached {usual:.0} %")
        });
        [series.note(), memory, hits].into_iter().flatten()
    })
}

/// The row for the report.
pub fn result(load: &CpuLoad, all: &[CpuSeries]) -> RowResult {
    let columns = vec![
        "CPU ns/request",
        "requests/s",
        "to memcached",
        "from",
        "to",
        "slices",
        "resident MiB",
        "misses %",
    ];
    let lines = all.iter().map(|series| {
        let rate = series.median_of(|sample| sample.requests_per_second);
        let mut figures = vec![series.ns_per_request(), rate];
        let ratio = series.ratio_to(&all[1], None);
        figures.push(ratio.value);
        figures.extend(ratio.interval.unwrap_or([f64::NAN; 2]));
        figures.push(series.slices.iter().flatten().count() as f64);
        figures.push(series.median_of(|sample| sample.resident_mib));
        figures.push(series.median_of(|sample| sample.miss_percent));
        (series.kind.name().to_string(), figures)
    });
    RowResult {
        table: Table { columns, lines: lines.collect() },
        ratios: ratios(load, all),
        curves: Vec::new(),
        notes: notes(load, all).collect(),
    }
}

/// Ringcached's CPU per request with ten times the records, relative to the row `smaller`.
pub fn growth(smaller: &[CpuSeries], larger: &[CpuSeries]) -> Ratio {
    Ratio {
        name: "CPU per request, ringcached, 10 million/1 million records".to_string(),
        value: larger[0].ns_per_request() / smaller[0].ns_per_request(),
        goal: Some(Goal::AtMost(GROWTH_MAX)),
        interval: None,
    }
}

/// The ratios of the row and its notes, each in a line.
pub fn line(load: &CpuLoad, all: &[CpuSeries]) -> String {
    let head = format!("{}: memcached {:.0} ns", load.name, all[1].ns_per_request());
    let ratios = ratios(load, all)
        .into_iter()
        .map(|it| format!("{} {}", &it.name[RATIO_NAME.len()..], it.figure()));
    ratios.chain(notes(load, all)).fold(head, |text, line| text + "\n  " + &line)
}

/// The ratios to memcached, and those of ringcached to the servers that do the same work.
fn ratios(load: &CpuLoad, all: &[CpuSeries]) -> Vec<Ratio> {
    use PeerKind::*;
    let by_depth = |single, pipelined| Some(if load.depth == 1 { single } else { pipelined });
    let goal = |kind| match kind {
        Ringcached => Some(load.goal),
        RingcachedEpoll => by_depth(1.0, 0.6),
        _ => None,
    };
    let others = [
        (Ringcached, Twin, None),
        (Ringcached, Valkey, Some(1.0)),
        (Ringcached, Pelikan, Some(1.0)),
        (Ringcached, Pogocache, Some(1.0)),
        (RingcachedPrimary, ValkeyPrimary, Some(1.0)),
        (RingcachedProxy, Twemproxy, by_depth(0.7, 0.4)),
    ];
    let pairs =
        all.iter().filter(|it| it.kind != Memcached).map(|it| (it.kind, Memcached, goal(it.kind)));
    let find = |kind| {
        all.iter()
            .find(|it| it.kind == kind && !(it.kind.is_optional() && it.ns_per_request().is_nan()))
    };
    pairs
        .chain(others)
        .filter_map(|(own, other, goal)| Some(find(own)?.ratio_to(find(other)?, goal)))
        .collect()
}

fn median_or_nan(figures: Vec<f64>) -> f64 {
    if figures.is_empty() { f64::NAN } else { median(figures) }
}

/// A server keeps its limit if it takes at most this multiple, and the memory for its program.
const MEMORY_EXCESS_MAX: f64 = 1.1;
const PROGRAM_MIB: f64 = 16.0;
const MISS_POINTS_MAX: f64 = 2.0;
const GROWTH_MAX: f64 = 1.3;
const RATIO_NAME: &str = "CPU per request, ";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::cpu::loads::choose;

    /// A cost of 0 is an invalid slice.
    fn series(kind: PeerKind, costs_ns: &[u64]) -> CpuSeries {
        let sample = |ns: &u64| {
            let counts = RequestCounts { requests: 10, misses: u64::from(*ns == 0), refused: 0 };
            CpuSample::checked(counts, false, (ns * 10, 1.0), 0).ok()
        };
        CpuSeries { slices: costs_ns.iter().map(sample).collect(), ..CpuSeries::new(kind) }
    }

    #[test]
    fn ratios_pair_the_valid_rounds() {
        let load = choose(&["get1".to_string()]).unwrap()[0];
        let all = [
            series(PeerKind::Ringcached, &[50, 180, 1, 400]),
            series(PeerKind::Memcached, &[100, 200, 0, 400]),
            series(PeerKind::Valkey, &[]),
        ];
        assert_eq!(all[0].ratio_to(&all[1], None).value, 0.9);
        let expected = "200 ns\n  ringcached/memcached 0.90 [0.00, inf] too noisy";
        assert!(line(load, &all).ends_with(expected), "{}", line(load, &all));
        assert_eq!(result(load, &all).ratios.len(), 1);
        assert_eq!(growth(&all[1..], &all).value, 115.0 / 200.0);
    }

    #[test]
    fn a_peer_with_more_memory_or_other_hits_is_named() {
        let load = choose(&["chunks-full".to_string()]).unwrap()[0];
        let mut all = [PeerKind::Ringcached, PeerKind::Memcached, PeerKind::Pogocache]
            .map(|it| series(it, &[9]));
        all[0].slices[0].as_mut().unwrap().miss_percent = 5.0;
        all[2].slices[0].as_mut().unwrap().resident_mib = 390.0;
        let expected = [
            "ringcached does other work: 5 % misses, and memcached 0 %",
            "pogocache does other work: it has 390 MiB with a limit of 256",
        ];
        assert_eq!(result(load, &all).notes, expected);
    }

    #[test]
    fn a_row_without_valid_rounds_is_lost() {
        let load = choose(&["get1".to_string()]).unwrap()[0];
        let all = [series(PeerKind::Ringcached, &[0]), series(PeerKind::Memcached, &[100])];
        assert_eq!(result(load, &all).missed_goals().count(), 1);
        assert!(CpuSample::checked(RequestCounts::default(), false, (1, 1.0), 0).is_err());
    }
}
