//! Rows for small requests: server CPU per key, throughput at saturation, and throughput if server
//! and client share both cores.

use super::rounds::{Contender, Figure, measure_alternately, ratios, table};
use super::row::{Goal, Row, RowOutcome, RowResult};
use super::setup::{Program, Setup};
use crate::driver::ReplyMode;
use crate::error::BenchError;
use crate::keys::Distribution;
use crate::load::LoadPlan;
use crate::mix::{Mix, Operation};
use crate::protocol::Protocol;
use crate::workload::Workload;

/// The rows that this module measures.
pub const ROWS: &[Row] = &[
    Row {
        name: "depth1",
        title: "GET 100 B, 50 connections, depth 1",
        measure: |setup| cpu(setup, gets(setup), &[at_most(MEMCACHED, 0.85), at_most(FLOOR, 1.2)]),
    },
    Row {
        name: "depth16",
        title: "GET 100 B, 50 connections, depth 16",
        measure: |setup| {
            let plan = LoadPlan { depth: 16, ..gets(setup) };
            cpu(setup, plan, &[at_most(MEMCACHED, 0.45), at_most(FLOOR, 1.5)])
        },
    },
    Row {
        name: "multiget50",
        title: "GET of 50 keys, 100 B, 50 connections, depth 1",
        measure: |setup| {
            cpu(setup, multigets(setup), &[at_most(MEMCACHED, 0.45), at_most(FLOOR, 1.5)])
        },
    },
    Row {
        name: "saturation16",
        title: "GET 100 B, 50 connections, depth 16, blind client: throughput",
        measure: |setup| saturation(setup, LoadPlan { depth: 16, ..gets(setup) }),
    },
    Row {
        name: "saturation50",
        title: "GET of 50 keys, 100 B, 50 connections, depth 1, blind client: throughput",
        measure: |setup| saturation(setup, multigets(setup)),
    },
    Row {
        name: "set16",
        title: "SET 100 B, 50 connections, depth 16",
        measure: |setup| {
            let plan = LoadPlan { depth: 16, ..sets(setup) };
            cpu(setup, plan, &[at_most(MEMCACHED, 0.5)])
        },
    },
    Row {
        name: "shared",
        title: "90/10 GET/SET 100 B, Zipf 1.0 of 1 M keys, 50 connections, depth 8, -t 2, \
                two CPUs shared with a blind client",
        measure: shared,
    },
];

/// Single gets of 100,000 keys, with one request in flight on each of 50 connections.
pub fn gets(setup: &Setup) -> LoadPlan {
    LoadPlan {
        workload: Workload { mix: Mix::only(Operation::Get), ..Workload::default() },
        pin: vec![setup.client_cpu],
        duration: setup.duration,
        ..LoadPlan::default()
    }
}

/// Like [`gets`], but with sets.
pub fn sets(setup: &Setup) -> LoadPlan {
    let mut plan = gets(setup);
    plan.workload.mix = Mix::only(Operation::Set);
    plan
}

fn multigets(setup: &Setup) -> LoadPlan {
    let mut plan = gets(setup);
    plan.workload.multiget = 50;
    plan
}

fn cpu(setup: &Setup, plan: LoadPlan, goals: &[(Program, Goal)]) -> Result<RowOutcome, BenchError> {
    let results = measure_alternately(&contenders(setup, &plan)?, setup.rounds)?;
    let mut all_ratios = ratios(&results, Figure::Cpu, goals);
    all_ratios.extend(ratios(&results, Figure::Throughput, &[]));
    Ok(RowOutcome::Measured(RowResult {
        table: table(&results, COLUMNS),
        ratios: all_ratios,
        curves: results.iter().map(super::rounds::ContenderResult::latency_curve).collect(),
        notes: notes(setup),
    }))
}

fn saturation(setup: &Setup, plan: LoadPlan) -> Result<RowOutcome, BenchError> {
    let plan = LoadPlan { reply_mode: ReplyMode::Blind, ..plan };
    let results = measure_alternately(&contenders(setup, &plan)?, setup.rounds)?;
    Ok(RowOutcome::Measured(RowResult {
        table: table(&results, COLUMNS),
        ratios: ratios(&results, Figure::Throughput, &[(MEMCACHED, Goal::AtLeast(2.0))]),
        notes: notes(setup),
        ..RowResult::default()
    }))
}

/// Runs two client threads and two server threads on two CPUs, which measures the cost of a request
/// on both sides. Each client thread is pinned to one CPU. Otherwise, the scheduler's placement
/// changes the throughput by up to a third.
fn shared(setup: &Setup) -> Result<RowOutcome, BenchError> {
    let cpus = vec![setup.server_cpu, setup.client_cpu];
    let mut plan = LoadPlan {
        depth: 8,
        threads: 2,
        pin: cpus.clone(),
        reply_mode: ReplyMode::Blind,
        ..gets(setup)
    };
    plan.workload.mix = "get=90,set=10".parse().expect("a constant mix");
    plan.workload.keys = 1_000_000;
    plan.workload.distribution = Distribution::Zipf { exponent: 1.0 };
    let mut launch = setup.launch();
    launch.threads = 2;
    launch.cpus = cpus;
    let contenders = [
        Contender::start(setup, Program::Ringcached, &launch, &plan)?,
        Contender::start(setup, MEMCACHED, &launch, &plan)?,
    ];
    let results = measure_alternately(&contenders, setup.rounds)?;
    let mut all_ratios = ratios(&results, Figure::Throughput, &[(MEMCACHED, Goal::AtLeast(1.5))]);
    all_ratios.extend(ratios(&results, Figure::Cpu, &[]));
    Ok(RowOutcome::Measured(RowResult {
        table: table(&results, COLUMNS),
        ratios: all_ratios,
        ..RowResult::default()
    }))
}

/// Starts every program and stores the keys.
fn contenders(setup: &Setup, plan: &LoadPlan) -> Result<Vec<Contender>, BenchError> {
    let launch = setup.launch();
    let start = |program, plan: &LoadPlan| Contender::start(setup, program, &launch, plan);
    let mut contenders = vec![
        start(Program::Ringcached, plan)?,
        start(Program::Memcached, plan)?,
        start(Program::Floor, plan)?,
    ];
    if setup.redis.is_some() {
        let mut plan = plan.clone();
        plan.workload.protocol = Protocol::Resp;
        contenders.push(start(Program::Redis, &plan)?);
    }
    Ok(contenders)
}

fn notes(setup: &Setup) -> Vec<String> {
    let missing =
        setup.redis.is_none().then(|| "skipped: redis-server is not installed".to_string());
    missing.into_iter().collect()
}

fn at_most(program: Program, most: f64) -> (Program, Goal) {
    (program, Goal::AtMost(most))
}

/// The columns of most rows.
pub const COLUMNS: &[Figure] = &[
    Figure::Throughput,
    Figure::Cpu,
    Figure::UserCpu,
    Figure::SystemCpu,
    Figure::P50,
    Figure::P99,
];
const MEMCACHED: Program = Program::Memcached;
const FLOOR: Program = Program::Floor;
