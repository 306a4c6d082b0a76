//! Rows for large values: server CPU per byte.

use super::requests::gets;
use super::rounds::{Contender, Figure, measure_alternately, ratios, table};
use super::row::{Goal, Row, RowOutcome, RowResult};
use super::setup::{Program, Setup};
use crate::driver::ReplyMode;
use crate::error::BenchError;
use crate::load::LoadPlan;
use crate::values::Sizes;

/// The rows that this module measures.
pub const ROWS: &[Row] = &[
    Row {
        name: "large100k",
        title: "GET 100 KB, 10 connections, depth 1, blind client",
        measure: |setup| measure(setup, 100_000),
    },
    Row {
        name: "large1m",
        title: "GET 1 MB, 10 connections, depth 1, blind client",
        measure: |setup| measure(setup, 1_000_000),
    },
];

fn measure(setup: &Setup, value_bytes: usize) -> Result<RowOutcome, BenchError> {
    let mut plan = LoadPlan { connections: 10, reply_mode: ReplyMode::Blind, ..gets(setup) };
    plan.workload.sizes = Sizes::fixed(value_bytes);
    plan.workload.keys =
        u32::try_from(ALL_VALUES_BYTES / value_bytes).expect("the number of keys fits 32 bits");
    let mut launch = setup.launch();
    launch.value_bytes = value_bytes;
    let start = |program| Contender::start(setup, program, &launch, &plan);
    let contenders =
        [start(Program::Ringcached)?, start(Program::Memcached)?, start(Program::Floor)?];
    let results = measure_alternately(&contenders, setup.rounds)?;
    let mut all_ratios =
        ratios(&results, Figure::CpuPerByte, &[(Program::Memcached, Goal::AtMost(0.9))]);
    all_ratios.extend(ratios(&results, Figure::Throughput, &[]));
    Ok(RowOutcome::Measured(RowResult {
        table: table(&results, COLUMNS),
        ratios: all_ratios,
        ..RowResult::default()
    }))
}

/// More than any CPU cache holds, and far below the servers' memory limit.
const ALL_VALUES_BYTES: usize = 200_000_000;
const COLUMNS: &[Figure] = &[
    Figure::Throughput,
    Figure::CpuPerByte,
    Figure::Cpu,
    Figure::UserCpu,
    Figure::SystemCpu,
    Figure::P50,
    Figure::P99,
];
