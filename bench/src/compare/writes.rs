//! Rows for writes: large values, a few keys that are overwritten all the time, and writes that a
//! full cache refuses.

use super::requests::{COLUMNS, sets};
use super::rounds::{Contender, Figure, measure_alternately, ratios, table};
use super::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
use super::setup::{Launch, Program, Setup};
use crate::error::BenchError;
use crate::load::{LoadPlan, measure};
use crate::process::resident_bytes;
use crate::values::Sizes;

/// The rows that this module measures.
pub const ROWS: &[Row] = &[
    Row {
        name: "set100k",
        title: "SET 100 KB, 10 connections, depth 1",
        measure: |setup| large(setup, 100_000),
    },
    Row {
        name: "set1m",
        title: "SET 1 MB, 10 connections, depth 1",
        measure: |setup| large(setup, 1_000_000),
    },
    Row {
        name: "overwrite",
        title: "SET 100 B of 10,000 keys, 50 connections, depth 16, -m 256: \
                CPU and resident memory",
        measure: overwrite,
    },
    Row {
        name: "refused",
        title: "100,000 SETs of 130 KB to 1 MB into a full cache, 50 connections, by -t and -m",
        measure: refused,
    },
];

fn large(setup: &Setup, value_bytes: usize) -> Result<RowOutcome, BenchError> {
    let mut plan = LoadPlan { connections: 10, ..sets(setup) };
    plan.workload.sizes = Sizes::fixed(value_bytes);
    plan.workload.keys =
        u32::try_from(ALL_VALUES_BYTES / value_bytes).expect("the number of keys fits 32 bits");
    let launch = Launch { value_bytes, ..setup.launch() };
    let start = |program| Contender::start(setup, program, &launch, &plan);
    let results = measure_alternately(
        &[start(Program::Ringcached)?, start(Program::Memcached)?],
        setup.rounds,
    )?;
    Ok(RowOutcome::Measured(RowResult {
        table: table(&results, COLUMNS),
        ratios: ratios(&results, Figure::Cpu, &[(Program::Memcached, Goal::AtMost(1.0))]),
        ..RowResult::default()
    }))
}

fn overwrite(setup: &Setup) -> Result<RowOutcome, BenchError> {
    let mut plan = LoadPlan { depth: 16, ..sets(setup) };
    plan.workload.keys = 10_000;
    let launch = Launch { memory_mib: 256, ..setup.launch() };
    let start = |program| Contender::start(setup, program, &launch, &plan);
    let contenders = [start(Program::Ringcached)?, start(Program::Memcached)?];
    let results = measure_alternately(&contenders, setup.rounds)?;
    let mut found = ratios(&results, Figure::Cpu, &[(Program::Memcached, Goal::AtMost(0.6))]);
    for (contender, goal) in contenders.iter().zip([Some(Goal::AtMost(32.0)), None]) {
        let value = resident_bytes(contender.server.pid())? as f64 / f64::from(1 << 20);
        found.push(Ratio {
            name: format!("resident MiB, {}", contender.name),
            value,
            goal,
            interval: None,
        });
    }
    Ok(RowOutcome::Measured(RowResult {
        table: table(&results, COLUMNS),
        ratios: found,
        ..RowResult::default()
    }))
}

/// Each case runs once, because only refused writes are counted.
fn refused(setup: &Setup) -> Result<RowOutcome, BenchError> {
    let columns = vec!["sets", "refused", "p99 us"];
    let mut row_result =
        RowResult { table: Table { columns, lines: Vec::new() }, ..RowResult::default() };
    for threads in [1, 2, 4] {
        for memory_mib in [64, 256, 1024] {
            let launch = Launch { threads, memory_mib, cpus: Vec::new(), ..setup.launch() };
            let server = setup.start(Program::Ringcached, &launch)?;
            let mut plan = LoadPlan { pin: Vec::new(), ..sets(setup) };
            plan.workload.sizes = Sizes::between(130_000, 1_000_000);
            plan.workload.keys = u32::MAX;
            let (mut sets, mut refused, mut p99_us) = (0, 0, 0_f64);
            while sets < SETS {
                let measured = measure(server.address(), &plan, None)?;
                sets += measured.figures.requests;
                refused += measured.figures.errors;
                p99_us = p99_us.max(measured.percentile_us(99.0));
                plan.workload.seed += 1;
            }
            let name = format!("-t {threads} -m {memory_mib}");
            row_result.table.lines.push((name.clone(), vec![sets as f64, refused as f64, p99_us]));
            let goal = Some(Goal::AtMost(0.0));
            row_result.ratios.push(Ratio {
                name: format!("refused, {name}"),
                value: refused as f64,
                goal,
                interval: None,
            });
        }
    }
    Ok(RowOutcome::Measured(row_result))
}

/// More than any CPU cache holds, and far below the servers' memory limit.
const ALL_VALUES_BYTES: usize = 200_000_000;
const SETS: u64 = 100_000;
