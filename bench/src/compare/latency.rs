//! Rows for latency: the tail at a fixed rate, and the median of a single connection.

use super::requests::gets;
use super::rounds::{Contender, ContenderResult, Figure, measure_alternately, ratios, table};
use super::row::{Goal, Row, RowOutcome, RowResult};
use super::setup::{Program, Setup};
use crate::driver::IdleStrategy;
use crate::error::BenchError;
use crate::load::LoadPlan;

/// The rows that this module measures.
pub const ROWS: &[Row] = &[
    Row {
        name: "tail",
        title: "GET 100 B, 50 connections, depth 1, open loop at 70 % of memcached's maximum",
        measure: tail,
    },
    Row {
        name: "latency",
        title: "GET 100 B, one connection, depth 1, client polls",
        measure: latency,
    },
];

/// First measures memcached's maximum, with the same server process.
fn tail(setup: &Setup) -> Result<RowOutcome, BenchError> {
    let closed = gets(setup);
    let mut contenders = contenders(setup, &closed)?;
    let maximum =
        measure_alternately(&contenders[1..2], setup.rounds)?[0].figure(Figure::Throughput);
    let rate = maximum * SHARE_OF_MAXIMUM;
    for contender in &mut contenders {
        contender.plan.rate = Some(rate);
    }
    let results = measure_alternately(&contenders, setup.rounds)?;
    let goals = [(Program::Memcached, Goal::AtMost(1.0))];
    let mut all_ratios = ratios(&results, Figure::P50, &goals);
    all_ratios.extend(ratios(&results, Figure::P99, &goals));
    all_ratios.extend(ratios(&results, Figure::P999, &goals));
    all_ratios.sort_by_key(|ratio| ratio.goal.is_none());
    let mut notes = vec![format!("rate: {rate:.0} requests/s; memcached's maximum: {maximum:.0}")];
    notes.extend(results.iter().filter_map(|result| missed_rate(result, rate)));
    Ok(RowOutcome::Measured(RowResult {
        table: table(&results, COLUMNS),
        ratios: all_ratios,
        curves: results.iter().map(ContenderResult::latency_curve).collect(),
        notes,
    }))
}

/// Measures Ringcached twice: with the busy polling (`--spin-us`) that docs/operating.md
/// recommends, and with the default, which does not spin.
fn latency(setup: &Setup) -> Result<RowOutcome, BenchError> {
    let plan = LoadPlan { connections: 1, idle: IdleStrategy::Poll, ..gets(setup) };
    let mut launch = setup.launch();
    launch.ringcached_arguments = vec!["--spin-us".to_string(), SPIN_US.to_string()];
    let mut spinning = Contender::start(setup, Program::Ringcached, &launch, &plan)?;
    spinning.name = format!("ringcached spin {SPIN_US}");
    let mut all = vec![spinning];
    all.extend(contenders(setup, &plan)?);
    let results = measure_alternately(&all, setup.rounds)?;
    let goal = |most| [(Program::Memcached, Goal::AtMost(most))];
    let with_spin = [results[0].clone(), results[2].clone()];
    let mut all_ratios = ratios(&with_spin, Figure::P50, &goal(0.5));
    all_ratios.extend(ratios(&results[1..], Figure::P50, &goal(1.0)));
    all_ratios.extend(ratios(&results[1..], Figure::P99, &goal(1.0)));
    Ok(RowOutcome::Measured(RowResult {
        table: table(&results, COLUMNS),
        ratios: all_ratios,
        curves: results.iter().map(ContenderResult::latency_curve).collect(),
        notes: Vec::new(),
    }))
}

fn contenders(setup: &Setup, plan: &LoadPlan) -> Result<Vec<Contender>, BenchError> {
    let start = |program| Contender::start(setup, program, &setup.launch(), plan);
    Ok(vec![start(Program::Ringcached)?, start(Program::Memcached)?, start(Program::Floor)?])
}

fn missed_rate(result: &ContenderResult, rate: f64) -> Option<String> {
    let reached = result.figure(Figure::Throughput);
    (reached < rate * 0.99)
        .then(|| format!("{} answered only {reached:.0} requests/s", result.name))
}

const SHARE_OF_MAXIMUM: f64 = 0.7;
/// The value that docs/operating.md recommends.
const SPIN_US: u32 = 50;
const COLUMNS: &[Figure] = &[
    Figure::Throughput,
    Figure::P50,
    Figure::P99,
    Figure::P999,
    Figure::Cpu,
    Figure::UserCpu,
    Figure::SystemCpu,
];
