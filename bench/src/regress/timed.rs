//! Ratios of ringcached to the floor and to memcached in a few short rows of `ringbench compare`.
//!
//! If a row is worse than its baseline allows, it is measured again, and the better result counts.
//! Noise rarely repeats, but a real regression does.

use std::collections::BTreeMap;
use std::time::Duration;

use super::baseline::{BaselineFile, GateVerdict, Measurement, Section};
use crate::compare;
use crate::compare::row::{Row, RowOutcome};
use crate::compare::setup::{Program, ProgramArgs, Setup};
use crate::error::BenchError;

/// The figures of both sections.
pub struct Ratios {
    /// Ratios of ringcached to the floor.
    pub floor: Measurement,
    /// Ratios of ringcached to memcached.
    pub memcached: Measurement,
}

/// The setup for this gate, with its short rounds.
pub fn setup(programs: &ProgramArgs) -> Result<Setup, BenchError> {
    programs.setup(ROUND_TIME, ROUNDS)
}

/// Measures every row, and those that are worse than `baseline` allows a second time.
pub fn measure(setup: &Setup, baseline: &BaselineFile) -> Result<Ratios, BenchError> {
    let memcached = version(&setup.versions()?, Program::Memcached);
    let mut ratios = Ratios {
        floor: Measurement { made_with: named("processor", processor()), rows: Vec::new() },
        memcached: Measurement { made_with: named("memcached", memcached), rows: Vec::new() },
    };
    for row in
        compare::chosen(&ROWS.map(str::to_string))?.into_iter().chain(&compare::fleet::ROWS[..1])
    {
        let mut found = measure_row(row, setup)?;
        if is_worse(&found, &ratios, baseline) {
            found = better_of(&found, &measure_row(row, setup)?);
        }
        for figure in found {
            ratios.measurement(figure.to).rows.push((figure.name, figure.value));
        }
    }
    Ok(ratios)
}

/// One ratio of a row.
#[derive(Clone, Debug, PartialEq)]
struct TimedRatio {
    name: String,
    to: Program,
    value: f64,
}

fn measure_row(row: &Row, setup: &Setup) -> Result<Vec<TimedRatio>, BenchError> {
    match (row.measure)(setup)? {
        RowOutcome::Skipped(reason) => Err(BenchError::Usage(format!("{}: {reason}", row.name))),
        RowOutcome::Measured(row_result) => {
            let ratios = row_result
                .ratios
                .iter()
                .filter_map(|ratio| figure(row.name, &ratio.name, ratio.value));
            Ok(ratios.collect())
        }
    }
}

/// Parses a ratio's name. Returns `None` unless the gate compares it. The gate compares CPU time,
/// which a busy machine affects least, and the median latency.
fn figure(row: &str, ratio: &str, value: f64) -> Option<TimedRatio> {
    let (name, servers) = ratio.split_once(", ")?;
    if !COMPARED.contains(&name) {
        return None;
    }
    let other = servers.strip_prefix(Program::Ringcached.name())?.strip_prefix('/')?;
    let to =
        [Program::Floor, Program::Memcached].into_iter().find(|program| program.name() == other)?;
    Some(TimedRatio { name: format!("{row} {name}"), to, value })
}

fn is_worse(found: &[TimedRatio], ratios: &Ratios, baseline: &BaselineFile) -> bool {
    found.iter().any(|figure| {
        let (section, made_with): (&Section, _) = match figure.to {
            Program::Floor => (&baseline.floor, &ratios.floor.made_with),
            _ => (&baseline.memcached, &ratios.memcached.made_with),
        };
        section.verdict(made_with, &figure.name, figure.value) == Some(GateVerdict::Worse)
    })
}

fn better_of(first: &[TimedRatio], second: &[TimedRatio]) -> Vec<TimedRatio> {
    let better = |(first, second): (&TimedRatio, &TimedRatio)| TimedRatio {
        value: first.value.min(second.value),
        ..first.clone()
    };
    first.iter().zip(second).map(better).collect()
}

impl Ratios {
    fn measurement(&mut self, to: Program) -> &mut Measurement {
        match to {
            Program::Floor => &mut self.floor,
            _ => &mut self.memcached,
        }
    }
}

fn version(versions: &[String], program: Program) -> String {
    let found = versions.iter().find_map(|version| version.strip_prefix(program.name()));
    found.unwrap_or_default().trim().to_string()
}

fn named(name: &str, value: String) -> BTreeMap<String, String> {
    [(name.to_string(), value)].into()
}

/// The processor's name. Ratios to the floor depend on the cost of system calls and cache misses,
/// which differs between processors.
fn processor() -> String {
    let text = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = text.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    model.map_or("unknown", |(_, model)| model).to_string()
}

/// The rows of this gate. All have 50 connections and 100-byte values, except `latency`: one
/// connection and a client that polls. The gate also has the first row of `ringbench fleet`.
const ROWS: [&str; 5] = ["depth1", "depth16", "multiget50", "set16", "latency"];
const COMPARED: [&str; 2] = ["CPU per key", "p50"];
/// About three minutes in all.
const ROUND_TIME: Duration = Duration::from_millis(600);
const ROUNDS: u32 = 7;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_rows_and_ratios_are_parsed() {
        assert_eq!(compare::chosen(&ROWS.map(str::to_string)).unwrap().len(), ROWS.len());
        let found = figure("depth1", "CPU per key, ringcached/floor", 1.5);
        let expected =
            TimedRatio { name: "depth1 CPU per key".to_string(), to: Program::Floor, value: 1.5 };
        assert_eq!(found, Some(expected));
        let found = figure("latency", "p50, ringcached/memcached", 1.0).unwrap();
        assert_eq!((found.name.as_str(), found.to), ("latency p50", Program::Memcached));
        for other in
            ["throughput, ringcached/floor", "p50, ringcached/redis", "p50, floor/memcached", "p50"]
        {
            assert_eq!(figure("depth1", other, 1.0), None, "{other}");
        }
    }

    #[test]
    fn the_better_of_two_measurements_counts() {
        let figures = |cpu, p50| {
            let figure = |name: &str, value| TimedRatio {
                name: name.to_string(),
                to: Program::Floor,
                value,
            };
            vec![figure("cpu", cpu), figure("p50", p50)]
        };
        assert_eq!(better_of(&figures(1.0, 4.0), &figures(2.0, 3.0)), figures(1.0, 3.0));
    }

    #[test]
    fn the_version_of_a_program_is_found() {
        let versions =
            ["ringcached 1.6.45".to_string(), "memcached 1.6.18".to_string(), "floor".to_string()];
        assert_eq!(version(&versions, Program::Memcached), "1.6.18");
        assert_eq!(version(&versions, Program::Floor), "");
        assert_eq!(version(&versions, Program::Redis), "");
    }
}
