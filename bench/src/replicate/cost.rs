//! Rows for the cost of a connected replica: the primary's CPU per SET, and the latency of a SET
//! that waits for the replica.

use ringcache_test_support::server::Server;

use super::nodes::{COPY_TIME_MAX, applied_records, start_empty, start_primary, start_replica};
use crate::client::BlockingClient;
use crate::compare::requests::sets;
use crate::compare::rounds::{Contender, ContenderResult, Figure, measure_alternately, table};
use crate::compare::row::{Goal, Ratio, Row, RowOutcome, RowResult};
use crate::compare::setup::{Program, Setup};
use crate::driver::IdleStrategy;
use crate::error::BenchError;
use crate::load::{LoadPlan, measure, preload};

/// The rows that this module measures.
pub const ROWS: &[Row] = &[
    Row {
        name: "async",
        title: "SET 100 B, 50 connections, depth 16: CPU of the primary alone, \
                with and without an async replica",
        measure: cpu,
    },
    Row {
        name: "semi-sync",
        title: "SET 100 B, 50 connections, 5,000/s, open loop: one replica, async and semi-sync",
        measure: latency,
    },
];

/// Measures the same process alternately with its replica and without, because two processes of the
/// same build differ by more than the effect. The replica runs at low priority. If it took the
/// client's CPU, the primary would receive fewer requests per turn, which affects the cost per
/// request more than replication does.
fn cpu(setup: &Setup) -> Result<RowOutcome, BenchError> {
    let plan = LoadPlan { depth: 16, ..sets(setup) };
    let plain = Contender::start(setup, Program::Ringcached, &setup.launch(), &plan)?;
    let primary = start_primary(setup, MEMORY_MIB, &[])?;
    preload(primary.address(), &plan)?;
    let address = primary.admin.replication_address()?;
    let replica = start_empty(setup, MEMORY_MIB, true)?;
    let load = |server: &Server| measure(server.address(), &plan, Some(server.pid()));
    let mut results = ["replica", "no replica", "replication off"].map(ContenderResult::new);
    let (mut applied, mut written) = (0, 0);
    for _ in 0..setup.rounds {
        replica.admin.replicate(&address)?;
        replica.admin.await_copy(COPY_TIME_MAX)?;
        let before = (applied_records(&replica)?, written_to(&primary)?);
        let followed = load(&primary)?;
        applied += applied_records(&replica)? - before.0;
        written += written_to(&primary)? - before.1;
        replica.admin.promote()?;
        let runs = [followed, load(&primary)?, load(&plain.server)?];
        results.iter_mut().zip(runs).for_each(|(result, run)| result.runs.push(run));
    }
    let ratios = vec![
        ratio(&results, Figure::Cpu, 1, Some(Goal::AtMost(1.15))),
        ratio(&results, Figure::Cpu, 2, None),
        ratio(&results, Figure::Throughput, 1, None),
    ];
    let notes = vec![format!("the replica applied {applied} records of {written} writes")];
    Ok(RowOutcome::Measured(RowResult {
        table: table(&results, COLUMNS),
        ratios,
        notes,
        ..RowResult::default()
    }))
}

fn latency(setup: &Setup) -> Result<RowOutcome, BenchError> {
    let plan = LoadPlan { rate: Some(RATE), idle: IdleStrategy::Sleep, ..sets(setup) };
    let pair = |name: &str, mode: &str| -> Result<(Contender, Server), BenchError> {
        let primary = start_primary(setup, MEMORY_MIB, &["--replication-mode", mode])?;
        let address = primary.admin.replication_address()?;
        let replica = start_replica(setup, &address, MEMORY_MIB, &[])?;
        preload(primary.address(), &plan)?;
        Ok((Contender { name: name.to_string(), server: primary, plan: plan.clone() }, replica))
    };
    let (sync, _its_replica) = pair("semi-sync", "semi-sync")?;
    let (asynchronous, _other_replica) = pair("async", "async")?;
    let results = measure_alternately(&[sync, asynchronous], setup.rounds)?;
    let ratios = vec![
        ratio(&results, Figure::P99, 1, Some(Goal::AtMost(3.0))),
        ratio(&results, Figure::P50, 1, None),
        ratio(&results, Figure::Cpu, 1, None),
    ];
    let curves = results.iter().map(ContenderResult::latency_curve).collect();
    Ok(RowOutcome::Measured(RowResult {
        table: table(&results, COLUMNS),
        ratios,
        curves,
        notes: Vec::new(),
    }))
}

/// Number of records that clients have stored, including the warm-up.
fn written_to(primary: &Server) -> Result<u64, BenchError> {
    BlockingClient::connect(primary.address())?.stat("cmd_set")
}

fn ratio(results: &[ContenderResult], figure: Figure, other: usize, goal: Option<Goal>) -> Ratio {
    let (first, other) = (&results[0], &results[other]);
    Ratio {
        name: format!("{}, {}/{}", figure.name(), first.name, other.name),
        value: first.ratio_to(other, figure),
        goal,
        interval: None,
    }
}

/// Large enough that no record is evicted.
const MEMORY_MIB: usize = 256;
/// A virtual machine needs tens of microseconds to wake up for a request. At 20,000/s, this
/// saturates the CPU that client and replica share, and replies have to wait for time slices.
const RATE: f64 = 5_000.0;
const COLUMNS: &[Figure] = &[
    Figure::Throughput,
    Figure::Cpu,
    Figure::UserCpu,
    Figure::SystemCpu,
    Figure::P50,
    Figure::P99,
    Figure::P999,
];
