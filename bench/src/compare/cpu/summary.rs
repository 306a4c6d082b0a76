//! Turns the rounds of a CPU row into medians, ratios and goals. A missing figure is NaN, which
//! meets no goal.

use super::loads::CpuLoad;
use super::peers::{PeerKind, RequestCounts};
use crate::compare::rounds::median;
use crate::compare::row::{Goal, Ratio, RowResult, Table};
use crate::error::BenchError;

/// A valid round of one server.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CpuSample {
    ns_per_request: f64,
    requests_per_second: f64,
    resident_mib: f64,
}

/// The rounds of one server. In a list of them, ringcached is the first and memcached the second.
pub struct CpuSeries {
    kind: PeerKind,
    /// One entry per round; `None` if no attempt was valid.
    pub rounds: Vec<Option<CpuSample>>,
    /// Why the server can't run the row, or why its first invalid attempt was discarded.
    pub reason: Option<String>,
    discarded: usize,
}

impl CpuSample {
    /// Fails unless there were requests, and all of them succeeded.
    pub fn checked(
        counts: RequestCounts,
        cpu_ns: u64,
        seconds: f64,
        resident_bytes: u64,
    ) -> Result<Self, BenchError> {
        let RequestCounts { requests, misses, refused } = counts;
        if requests == 0 || misses > 0 || refused > 0 {
            let text = format!("{requests} requests had {misses} misses and {refused} errors");
            return Err(BenchError::InvalidRound(text));
        }
        Ok(CpuSample {
            ns_per_request: cpu_ns as f64 / requests as f64,
            requests_per_second: requests as f64 / seconds,
            resident_mib: resident_bytes as f64 / f64::from(1 << 20),
        })
    }
}

impl CpuSeries {
    /// A series without rounds.
    pub fn new(kind: PeerKind) -> CpuSeries {
        CpuSeries { kind, rounds: Vec::new(), reason: None, discarded: 0 }
    }

    /// Records an invalid attempt.
    pub fn discard(&mut self, error: &BenchError) {
        self.discarded += 1;
        self.reason.get_or_insert_with(|| error.to_string());
    }

    /// Whether there were attempts, but no valid one.
    pub fn has_only_failed(&self) -> bool {
        self.discarded > 0 && self.rounds.iter().all(Option::is_none)
    }

    fn median_of(&self, figure: fn(&CpuSample) -> f64) -> f64 {
        median_or_nan(self.rounds.iter().flatten().map(figure).collect())
    }

    fn ns_per_request(&self) -> f64 {
        self.median_of(|sample| sample.ns_per_request)
    }

    /// Median, minimum and maximum of the ratios in the rounds that are valid for both servers.
    fn ratios_to(&self, other: &CpuSeries) -> [f64; 3] {
        let pairs =
            self.rounds.iter().zip(&other.rounds).filter_map(|(own, other)| own.zip(*other));
        let ratios: Vec<f64> =
            pairs.map(|(own, other)| own.ns_per_request / other.ns_per_request).collect();
        let [least, most] = [f64::min, f64::max].map(|f| ratios.iter().copied().fold(f64::NAN, f));
        [median_or_nan(ratios), least, most]
    }

    fn note(&self) -> Option<String> {
        let (name, reason) = (self.kind.name(), self.reason.as_ref()?);
        Some(match self.discarded {
            0 => format!("{name}: {reason}"),
            count => format!("{name}: discarded attempts: {count}; the first: {reason}"),
        })
    }
}

/// The row for the report.
pub fn result(load: &CpuLoad, all: &[CpuSeries]) -> RowResult {
    let (ours, memcached) = (&all[0], &all[1]);
    let columns = vec![
        "CPU ns/request",
        "requests/s",
        "to memcached",
        "min",
        "max",
        "rounds",
        "resident MiB",
    ];
    let lines = all.iter().map(|series| {
        let rate = series.median_of(|sample| sample.requests_per_second);
        let mut figures = vec![series.ns_per_request(), rate];
        figures.extend(series.ratios_to(memcached));
        figures.push(series.rounds.iter().flatten().count() as f64);
        figures.push(series.median_of(|sample| sample.resident_mib));
        (series.kind.name().to_string(), figures)
    });
    let ratio = |series: &CpuSeries, other: &CpuSeries, goal| Ratio {
        name: format!("CPU per request, {}/{}", series.kind.name(), other.kind.name()),
        value: series.ratios_to(other)[0],
        goal: Some(Goal::AtMost(goal)),
    };
    let ratios = all.iter().filter_map(|series| match goal(load, series.kind) {
        Some(goal) => Some(ratio(series, memcached, goal)),
        None => (series.kind.is_optional() && !series.ns_per_request().is_nan())
            .then(|| ratio(ours, series, 1.0)),
    });
    RowResult {
        table: Table { columns, lines: lines.collect() },
        ratios: ratios.collect(),
        curves: Vec::new(),
        notes: all.iter().filter_map(CpuSeries::note).collect(),
    }
}

/// Ringcached's CPU per request with ten times the records, relative to the row `smaller`.
pub fn growth(smaller: &[CpuSeries], larger: &[CpuSeries]) -> Ratio {
    Ratio {
        name: "CPU per request, ringcached, 10 million/1 million records".to_string(),
        value: larger[0].ns_per_request() / smaller[0].ns_per_request(),
        goal: Some(Goal::AtMost(GROWTH_MAX)),
    }
}

/// The row in one line, followed by its notes.
pub fn line(load: &CpuLoad, all: &[CpuSeries]) -> String {
    let mut line = format!("{:<13} memcached {:>7.0} ns", load.name, all[1].ns_per_request());
    for series in all.iter().filter(|series| series.kind != PeerKind::Memcached) {
        let [ratio, least, most] = series.ratios_to(&all[1]);
        let figure = if ratio.is_nan() { "-".to_string() } else { format!("{ratio:.2}") };
        line.push_str(&format!("  {} {figure}", series.kind.name()));
        if let Some(goal) = goal(load, series.kind) {
            let verdict = if Goal::AtMost(goal).is_met(ratio) { "met" } else { "LOST" };
            line.push_str(&format!(" ({least:.2}-{most:.2}, goal {goal:.2} {verdict})"));
        }
    }
    line.extend(all.iter().filter_map(CpuSeries::note).map(|note| format!("\n  {note}")));
    line
}

/// The highest allowed ratio to memcached.
fn goal(load: &CpuLoad, kind: PeerKind) -> Option<f64> {
    match kind {
        PeerKind::Ringcached => Some(load.goal),
        PeerKind::RingcachedEpoll => Some(if load.depth == 1 { 1.0 } else { EPOLL_PIPELINED_MAX }),
        _ => None,
    }
}

fn median_or_nan(figures: Vec<f64>) -> f64 {
    if figures.is_empty() { f64::NAN } else { median(figures) }
}

const GROWTH_MAX: f64 = 1.3;
const EPOLL_PIPELINED_MAX: f64 = 0.6;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::cpu::loads::choose;

    /// A cost of 0 is an invalid round.
    fn series(kind: PeerKind, costs_ns: &[u64]) -> CpuSeries {
        let sample = |ns: &u64| {
            let counts = RequestCounts { requests: 10, misses: u64::from(*ns == 0), refused: 0 };
            CpuSample::checked(counts, ns * 10, 1.0, 0).ok()
        };
        CpuSeries { rounds: costs_ns.iter().map(sample).collect(), ..CpuSeries::new(kind) }
    }

    #[test]
    fn ratios_pair_the_valid_rounds() {
        let load = choose(&["get1".to_string()]).unwrap()[0];
        let all = [
            series(PeerKind::Ringcached, &[50, 180, 1, 400]),
            series(PeerKind::Memcached, &[100, 200, 0, 400]),
            series(PeerKind::Valkey, &[]),
        ];
        assert_eq!(all[0].ratios_to(&all[1]), [0.9, 0.5, 1.0]);
        let expected = "200 ns  ringcached 0.90 (0.50-1.00, goal 0.80 LOST)  valkey -";
        assert!(line(load, &all).ends_with(expected), "{}", line(load, &all));
        assert_eq!(result(load, &all).ratios.len(), 1);
        assert_eq!(growth(&all[1..], &all).value, 115.0 / 200.0);
    }

    #[test]
    fn a_row_without_valid_rounds_is_lost() {
        let load = choose(&["get1".to_string()]).unwrap()[0];
        let all = [series(PeerKind::Ringcached, &[0]), series(PeerKind::Memcached, &[100])];
        assert_eq!(result(load, &all).missed_goals().count(), 1);
        assert!(CpuSample::checked(RequestCounts::default(), 1, 1.0, 0).is_err());
    }
}
