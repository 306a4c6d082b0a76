//! The row for the start of a cluster: the time until three new nodes accept writes of all keys.

use std::time::{Duration, Instant};

use ringcache_test_support::writers::client::OperationClient;
use ringcache_test_support::writers::ledger::{ClientOperation, StoredValue};
use ringcache_test_support::writers::records::is_counter;

use super::ClusterSetup;
use super::nodes::ClusterPlan;
use crate::compare::rounds::median;
use crate::compare::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
use crate::error::BenchError;
use crate::progress::print_status;

/// The rows that this module measures.
pub const ROWS: &[Row<ClusterSetup>] = &[Row {
    name: "start",
    title: "3 new nodes: \
            time from the start of the last process until each node accepts writes of all keys",
    measure,
}];

fn measure(setup: &ClusterSetup) -> Result<RowOutcome, BenchError> {
    let mut times = Vec::new();
    for run in 1..=setup.runs {
        let time = start_once(setup)?;
        print_status(&format!("{run} of {}: {} ms", setup.runs, time.as_millis()));
        times.push(time.as_secs_f64() * 1000.0);
    }
    let longest = times.iter().copied().fold(0.0, f64::max);
    let figures = vec![times.len() as f64, median(times), longest];
    let columns = vec!["runs", "median ms", "max ms"];
    Ok(RowOutcome::Measured(RowResult {
        table: Table { columns, lines: vec![("3 nodes".to_string(), figures)] },
        ratios: vec![Ratio {
            name: "longest start in seconds".to_string(),
            value: longest / 1000.0,
            goal: Some(Goal::AtMost(2.0)),
            interval: None,
        }],
        ..RowResult::default()
    }))
}

fn start_once(setup: &ClusterSetup) -> Result<Duration, BenchError> {
    let plan = ClusterPlan::default();
    let count = plan.count;
    let mut nodes = plan.prepare(setup)?;
    let list = nodes.list(count);
    (0..count - 1).try_for_each(|at| nodes.try_start(at, &list))?;
    let started = Instant::now();
    nodes.try_start(count - 1, &list)?;
    for target in nodes.targets() {
        let mut client = OperationClient::connect(&target)?;
        // Each node owns at least one of these keys.
        for number in (0..KEYS).filter(|number| !is_counter(*number)) {
            while !client.execute(number, &[ClientOperation::Set(StoredValue::Value(1), 0)])? {
                if started.elapsed() > START_TIME_MAX {
                    return Err(BenchError::Violation(
                        "the nodes did not form a cluster".to_string(),
                    ));
                }
                std::thread::sleep(RETRY_PAUSE);
            }
        }
    }
    Ok(started.elapsed())
}

const KEYS: u32 = 32;
const START_TIME_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(1);
