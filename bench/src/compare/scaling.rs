//! Rows for scaling: throughput by pipeline depth, and by number of workers.

use super::requests::gets;
use super::rounds::{Contender, ContenderResult, Figure, measure_alternately, ratios, table};
use super::row::{Goal, Ratio, Row, RowOutcome, RowResult};
use super::setup::{Program, Setup};
use crate::driver::ReplyMode;
use crate::error::BenchError;
use crate::load::LoadPlan;
use crate::plot::{Curve, PlotKind};

/// The rows that this module measures.
pub const ROWS: &[Row] = &[
    Row {
        name: "depths",
        title: "GET 100 B, 50 connections, blind client: throughput against depth",
        measure: depths,
    },
    Row {
        name: "workers",
        title: "GET 100 B, depth 16, blind client: throughput against the number of workers",
        measure: workers,
    },
];

fn depths(setup: &Setup) -> Result<RowOutcome, BenchError> {
    let plan = LoadPlan { reply_mode: ReplyMode::Blind, ..gets(setup) };
    let start = |program| Contender::start(setup, program, &setup.launch(), &plan);
    let mut contenders =
        [start(Program::Ringcached)?, start(Program::Memcached)?, start(Program::Floor)?];
    let mut row_result = RowResult::default();
    let mut points = vec![Vec::new(); contenders.len()];
    for depth in [1, 2, 4, 8, 16, 32, 64, 128] {
        for contender in &mut contenders {
            contender.plan.depth = depth;
        }
        let results = measure_alternately(&contenders, setup.rounds)?;
        for (points, result) in points.iter_mut().zip(&results) {
            points.push((depth as f64, result.figure(Figure::Throughput)));
        }
        let found = table(&results, &[Figure::Throughput, Figure::Cpu, Figure::P50, Figure::P99]);
        row_result.table.columns = found.columns;
        let named = |(name, figures)| (format!("{name} {depth}"), figures);
        row_result.table.lines.extend(found.lines.into_iter().map(named));
    }
    let curve = |(contender, points): (&Contender, Vec<(f64, f64)>)| Curve {
        plot: PlotKind::ThroughputByDepth,
        name: contender.name.clone(),
        points,
    };
    row_result.curves = contenders.iter().zip(points).map(curve).collect();
    Ok(RowOutcome::Measured(row_result))
}

/// Runs each number of workers on as many CPUs, and the client on all others.
fn workers(setup: &Setup) -> Result<RowOutcome, BenchError> {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let counts: Vec<usize> = WORKERS.into_iter().filter(|workers| workers * 2 <= cpus).collect();
    if counts.len() < 2 {
        return Ok(RowOutcome::Skipped(format!(
            "two workers and as many client threads need 4 CPUs, and this process may use {cpus}"
        )));
    }
    let mut all = Vec::new();
    for workers in &counts {
        all.extend(measure_workers(setup, *workers, cpus)?);
    }
    Ok(RowOutcome::Measured(RowResult {
        table: table(&all, &[Figure::Throughput, Figure::Cpu, Figure::P50, Figure::P99]),
        ratios: scaling_ratios(&all, &counts),
        ..RowResult::default()
    }))
}

fn measure_workers(
    setup: &Setup,
    workers: usize,
    cpus: usize,
) -> Result<Vec<ContenderResult>, BenchError> {
    let plan = LoadPlan {
        depth: 16,
        connections: 50 * workers,
        threads: cpus - workers,
        pin: (workers..cpus).collect(),
        reply_mode: ReplyMode::Blind,
        ..gets(setup)
    };
    let mut launch = setup.launch();
    launch.threads = workers;
    launch.cpus = (0..workers).collect();
    let start = |program| Contender::start(setup, program, &launch, &plan);
    let contenders = [start(Program::Ringcached)?, start(Program::Memcached)?];
    let mut results = measure_alternately(&contenders, setup.rounds)?;
    for result in &mut results {
        result.name = format!("{} -t {workers}", result.name);
    }
    Ok(results)
}

/// Ratios of Ringcached with several workers to Ringcached with one worker, and to memcached with
/// as many threads.
fn scaling_ratios(results: &[ContenderResult], counts: &[usize]) -> Vec<Ratio> {
    let mut found = Vec::new();
    for (pair, workers) in results.chunks(2).zip(counts) {
        if *workers > 1 {
            // Only eight workers have a goal: seven eighths of linear scaling.
            let goal = (*workers == 8).then_some(Goal::AtLeast(7.0));
            found.push(pair[0].ratio(&results[0], Figure::Throughput, goal));
        }
        found.extend(ratios(pair, Figure::Throughput, &[]));
    }
    found.sort_by_key(|ratio| ratio.goal.is_none());
    found
}

const WORKERS: [usize; 4] = [1, 2, 4, 8];
