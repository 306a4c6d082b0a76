//! Rows for TLS: its cost per request, and how much other clients' handshakes slow down established
//! connections. Every server uses TLS 1.3, AES-256-GCM and a P-256 key.

use std::process::Command;

use super::requests::{COLUMNS, gets};
use super::rounds::{Contender, ContenderResult, Figure, measure_alternately, ratios, table};
use super::row::{Goal, Row, RowOutcome, RowResult};
use super::setup::{Launch, Program, Setup};
use crate::error::BenchError;
use crate::load::{LoadPlan, measure};
use crate::tls::{Certificate, client_config};

/// The rows that this module measures.
pub const ROWS: &[Row] = &[
    Row { name: "tls16", title: "GET 100 B over TLS, 50 connections, depth 16", measure: tls16 },
    Row {
        name: "handshakes",
        title: "GET 100 B over TLS, 50 connections, depth 1, 20,000 requests/s: alone, \
                then with 500 handshakes/s",
        measure: handshakes,
    },
];

fn tls16(setup: &Setup) -> Result<RowOutcome, BenchError> {
    if let Some(skipped) = skipped(setup) {
        return Ok(skipped);
    }
    let certificate = Certificate::create()?;
    let plan = LoadPlan { depth: 16, tls: Some(client_config()), ..gets(setup) };
    let contenders = contenders(setup, &certificate, &plan)?;
    let results = measure_alternately(&contenders, setup.rounds)?;
    let mut all_ratios = ratios(&results, Figure::Cpu, &[(Program::Memcached, Goal::AtMost(0.8))]);
    all_ratios.extend(ratios(&results, Figure::Throughput, &[]));
    Ok(RowOutcome::Measured(RowResult {
        table: table(&results, COLUMNS),
        ratios: all_ratios,
        curves: results.iter().map(ContenderResult::latency_curve).collect(),
        notes: Vec::new(),
    }))
}

/// Each round measures a server without handshakes, and immediately afterwards with them, so that
/// the conditions are the same.
fn handshakes(setup: &Setup) -> Result<RowOutcome, BenchError> {
    if let Some(skipped) = skipped(setup) {
        return Ok(skipped);
    }
    let certificate = Certificate::create()?;
    let alone = LoadPlan { rate: Some(REQUESTS), tls: Some(client_config()), ..gets(setup) };
    let with_handshakes = LoadPlan { handshakes: HANDSHAKES, ..alone.clone() };
    let contenders = contenders(setup, &certificate, &alone)?;
    let mut results = Vec::new();
    for contender in &contenders {
        for state in ["alone", "flooded"] {
            results.push(ContenderResult::new(&format!("{} {state}", contender.name)));
        }
    }
    for _ in 0..setup.rounds {
        for (contender, pair) in contenders.iter().zip(results.chunks_mut(2)) {
            for (plan, result) in [&alone, &with_handshakes].into_iter().zip(pair) {
                result.runs.push(measure(
                    contender.server.address(),
                    plan,
                    Some(contender.server.pid()),
                )?);
            }
        }
    }
    let notes = results.iter().skip(1).step_by(2).map(|flooded| {
        let rates: Vec<String> =
            flooded.runs.iter().map(|run| format!("{:.0}", run.handshakes)).collect();
        format!("{}: {} handshakes/s", flooded.name, rates.join(", "))
    });
    Ok(RowOutcome::Measured(RowResult {
        table: table(
            &results,
            &[Figure::Throughput, Figure::P50, Figure::P99, Figure::P999, Figure::Cpu],
        ),
        ratios: vec![
            results[1].ratio(&results[0], Figure::P99, Some(Goal::AtMost(2.0))),
            results[3].ratio(&results[2], Figure::P99, None),
        ],
        curves: results.iter().map(ContenderResult::latency_curve).collect(),
        notes: notes.collect(),
    }))
}

fn contenders(
    setup: &Setup,
    certificate: &Certificate,
    plan: &LoadPlan,
) -> Result<Vec<Contender>, BenchError> {
    let launch = Launch { server_arguments: certificate.arguments().to_vec(), ..setup.launch() };
    let start = |program| Contender::start(setup, program, &launch, plan);
    Ok(vec![start(Program::Ringcached)?, start(Program::Memcached)?])
}

/// Skips the row if this memcached is built without TLS.
fn skipped(setup: &Setup) -> Option<RowOutcome> {
    let help = Command::new(&setup.memcached).arg("-h").output().ok()?;
    let has_tls = String::from_utf8_lossy(&help.stdout).contains("--enable-ssl");
    let reason = format!("{} is built without TLS", setup.memcached.display());
    (!has_tls).then_some(RowOutcome::Skipped(reason))
}

/// A rate that keeps both CPUs awake. Otherwise, most of the latency would be their wake-up time.
const REQUESTS: f64 = 20_000.0;
const HANDSHAKES: u32 = 500;
