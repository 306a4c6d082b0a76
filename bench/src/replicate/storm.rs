//! The row for full copies during writes at the primary's full speed: every copy must complete.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ringcache_test_support::admin::number;
use ringcache_test_support::server::Server;

use super::nodes::{start_primary, start_replica};
use crate::compare::requests::sets;
use crate::compare::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
use crate::compare::setup::Setup;
use crate::driver::ReplyMode;
use crate::error::BenchError;
use crate::load::{LoadPlan, measure, preload};

/// The rows that this module measures.
pub const ROWS: &[Row] = &[Row {
    name: "storm",
    title: "full copy of 1,000,000 records of 100 B under SETs of them, 50 connections, depth 64, \
            blind client",
    measure: storm,
}];

fn storm(setup: &Setup) -> Result<RowOutcome, BenchError> {
    let primary = start_primary(setup, MEMORY_MIB, &[])?;
    let mut plan = LoadPlan { depth: 64, reply_mode: ReplyMode::Blind, ..sets(setup) };
    plan.workload.keys = KEYS;
    preload(primary.address(), &plan)?;
    let address = primary.admin.replication_address()?;
    let mut lines = Vec::new();
    for round in 0..setup.rounds {
        let should_stop = AtomicBool::new(false);
        let figures = std::thread::scope(|scope| {
            let load = scope.spawn(|| load_until(&should_stop, &primary, &plan));
            std::thread::sleep(WARM_UP);
            let copied = copy(setup, &primary, &address);
            should_stop.store(true, Ordering::Relaxed);
            let rate = load.join().expect("the load does not panic")?;
            let (seconds, copies, sent_bytes) = copied?;
            Ok::<_, BenchError>(vec![rate, seconds, copies, sent_bytes])
        })?;
        lines.push((format!("round {}", round + 1), figures));
    }
    let completed = lines.iter().filter(|(_, figures)| figures[2] == 1.0).count();
    let ratios = vec![Ratio {
        name: format!("copies completed under the load, of {}", setup.rounds),
        value: completed as f64,
        goal: Some(Goal::AtLeast(f64::from(setup.rounds))),
        interval: None,
    }];
    let columns = vec!["SET/s", "seconds", "full copies", "bytes sent"];
    Ok(RowOutcome::Measured(RowResult {
        table: Table { columns, lines },
        ratios,
        ..RowResult::default()
    }))
}

/// Repeats the load until `should_stop` is set. Returns the lowest rate.
fn load_until(
    should_stop: &AtomicBool,
    primary: &Server,
    plan: &LoadPlan,
) -> Result<f64, BenchError> {
    let mut lowest = f64::INFINITY;
    while !should_stop.load(Ordering::Relaxed) {
        lowest = lowest.min(measure(primary.address(), plan, None)?.rate());
    }
    Ok(lowest)
}

/// Starts a replica and waits for its full copy. Returns the seconds, the number of copies, and the
/// bytes sent.
fn copy(setup: &Setup, primary: &Server, address: &str) -> Result<(f64, f64, f64), BenchError> {
    let started = Instant::now();
    let replica = start_replica(setup, address, MEMORY_MIB, &[])?;
    let seconds = started.elapsed().as_secs_f64();
    let link = primary.admin.link()?.unwrap_or_default();
    let copies = replica.admin.link()?.map_or(0, |link| number(&link, "copies"));
    Ok((seconds, copies as f64, number(&link, "sent_bytes") as f64))
}

const KEYS: u32 = 1_000_000;
const MEMORY_MIB: usize = 512;
const WARM_UP: Duration = Duration::from_millis(300);
