//! The row for evictions: sets at full rate into a full cache, compared with the same load before
//! it was full.

use std::time::{Duration, Instant};

use ringcache_test_support::server::Server;

use super::requests;
use super::rounds::{ContenderResult, Figure, table};
use super::row::{Goal, Row, RowOutcome, RowResult};
use super::setup::{Launch, Program, Setup};
use crate::client::BlockingClient;
use crate::error::BenchError;
use crate::load::{LoadPlan, measure};

/// The rows that this module measures.
pub const ROWS: &[Row] = &[Row {
    name: "storm",
    title: "SET 100 B of new keys, 50 connections, depth 16, -m 512: empty, then full",
    measure: storm,
}];

/// Each round starts new servers, because used ones are already full.
fn storm(setup: &Setup) -> Result<RowOutcome, BenchError> {
    let programs = [Program::Ringcached, Program::Memcached];
    let mut results = Vec::new();
    for program in programs {
        for state in ["empty", "full"] {
            results.push(ContenderResult::new(&format!("{} {state}", program.name())));
        }
    }
    for _ in 0..setup.rounds {
        for (program, pair) in programs.into_iter().zip(results.chunks_mut(2)) {
            let launch = Launch { memory_mib: MEMORY_MIB, ..setup.launch() };
            let server = setup.start(program, &launch)?;
            let mut plan = sets(setup);
            pair[0].runs.push(round(&server, &plan)?);
            fill(&server, &mut plan)?;
            pair[1].runs.push(round(&server, &plan)?);
        }
    }
    let goal = Goal::AtMost(2.0);
    Ok(RowOutcome::Measured(RowResult {
        table: table(
            &results,
            &[Figure::Throughput, Figure::P50, Figure::P99, Figure::P999, Figure::Cpu],
        ),
        ratios: vec![
            results[1].ratio(&results[0], Figure::P99, Some(goal)),
            results[3].ratio(&results[2], Figure::P99, None),
        ],
        curves: results.iter().map(ContenderResult::latency_curve).collect(),
        notes: Vec::new(),
    }))
}

/// Sets random keys out of 2^32, so that hardly any key repeats. The run is short enough to end
/// before the cache is full.
fn sets(setup: &Setup) -> LoadPlan {
    let duration = setup.duration.min(EMPTY_DURATION_MAX);
    let mut plan = LoadPlan { depth: 16, duration, ..requests::sets(setup) };
    plan.workload.keys = u32::MAX;
    plan
}

fn round(server: &Server, plan: &LoadPlan) -> Result<crate::figures::LoadResult, BenchError> {
    measure(server.address(), plan, Some(server.pid()))
}

/// Stores new keys until the server evicts records.
fn fill(server: &Server, plan: &mut LoadPlan) -> Result<(), BenchError> {
    let mut client = BlockingClient::connect(server.address())?;
    let start = Instant::now();
    if client.stat("evictions")? > 0 {
        return Err(BenchError::Usage(
            "the cache became full during the load on the empty cache".to_string(),
        ));
    }
    while client.stat("evictions")? == 0 {
        if start.elapsed() > FILL_TIME_MAX {
            return Err(BenchError::Usage(format!(
                "the server evicted nothing during {} s of sets",
                FILL_TIME_MAX.as_secs()
            )));
        }
        plan.workload.seed += 1;
        measure(server.address(), plan, None)?;
    }
    plan.workload.seed += 1;
    Ok(())
}

const MEMORY_MIB: usize = 512;
const EMPTY_DURATION_MAX: Duration = Duration::from_secs(1);
const FILL_TIME_MAX: Duration = Duration::from_secs(30);
