//! Rows for latency: the tail at a fixed rate, and the median of a single connection.

use super::requests::gets;
use super::rounds::{Contender, ContenderResult, Figure, measure_alternately, ratios, table};
use super::row::{Finding, Goal, Outcome, Row};
use super::setup::{Program, Setup};
use crate::driver::Idle;
use crate::error::BenchError;
use crate::load::Plan;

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
fn tail(setup: &Setup) -> Result<Outcome, BenchError> {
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
    let mut ratios_found = ratios(&results, Figure::P99, &goals);
    ratios_found.extend(ratios(&results, Figure::P999, &goals));
    ratios_found.sort_by_key(|ratio| ratio.goal.is_none());
    let mut notes = vec![format!("rate: {rate:.0} requests/s; memcached's maximum: {maximum:.0}")];
    notes.extend(results.iter().filter_map(|result| missed_rate(result, rate)));
    Ok(Outcome::Found(Finding {
        table: table(&results, COLUMNS),
        ratios: ratios_found,
        curves: results.iter().map(ContenderResult::latency_curve).collect(),
        notes,
    }))
}

/// Measures Ringcached twice: with the busy polling (`--spin-us`) that docs/operating.md
/// recommends, and with the default, which does not spin.
fn latency(setup: &Setup) -> Result<Outcome, BenchError> {
    let plan = Plan { connections: 1, idle: Idle::Polls, ..gets(setup) };
    let mut launch = setup.launch();
    launch.ringcached_arguments = vec!["--spin-us".to_string(), SPIN_US.to_string()];
    let mut spinning = Contender::start(setup, Program::Ringcached, &launch, &plan)?;
    spinning.name = format!("ringcached spin {SPIN_US}");
    let mut all = vec![spinning];
    all.extend(contenders(setup, &plan)?);
    let results = measure_alternately(&all, setup.rounds)?;
    let goal = |most| [(Program::Memcached, Goal::AtMost(most))];
    let with_spin = [results[0].clone(), results[2].clone()];
    let mut ratios_found = ratios(&with_spin, Figure::P50, &goal(0.5));
    ratios_found.extend(ratios(&results[1..], Figure::P50, &goal(1.0)));
    Ok(Outcome::Found(Finding {
        table: table(&results, COLUMNS),
        ratios: ratios_found,
        curves: results.iter().map(ContenderResult::latency_curve).collect(),
        notes: Vec::new(),
    }))
}

fn contenders(setup: &Setup, plan: &Plan) -> Result<Vec<Contender>, BenchError> {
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
