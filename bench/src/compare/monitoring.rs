//! Rows for the cost of `--http`: one process under full load, alternately with and without HTTP
//! requests. All threads of the server share one CPU, which is the worst case.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use ringcache_test_support::ports::free_port;

use super::requests::gets;
use super::rounds::{Contender, ContenderResult, Figure, table};
use super::row::{Goal, Ratio, Row, RowOutcome, RowResult};
use super::setup::{Program, Setup};
use crate::error::BenchError;
use crate::load::measure;

/// The rows that this module measures.
pub const ROWS: &[Row] = &[
    Row {
        name: "scrape",
        title: "GET 100 B, 50 connections, depth 1: \
                with and without a scrape of /metrics every second",
        measure: |setup| cost(setup, "/metrics", Duration::from_secs(1), Some(Goal::AtMost(1.05))),
    },
    Row {
        name: "browsers",
        title: "GET 100 B, 50 connections, depth 1: with and without the requests of 20 open pages",
        measure: |setup| {
            cost(setup, "/api/overview?after=4000000000", Duration::from_millis(10), None)
        },
    },
    Row {
        name: "http-flood",
        title: "GET 100 B, 50 connections, depth 1: with and without scrapes at the highest rate",
        measure: |setup| cost(setup, "/metrics", Duration::ZERO, None),
    },
];

const COLUMNS: [Figure; 4] = [Figure::Cpu, Figure::P99, Figure::P999, Figure::Throughput];

fn cost(
    setup: &Setup,
    path: &str,
    pause: Duration,
    goal: Option<Goal>,
) -> Result<RowOutcome, BenchError> {
    let (port, mut launch) = (free_port(), setup.launch());
    launch.ringcached_arguments.push(format!("--http={port}"));
    let Contender { server, plan, .. } =
        Contender::start(setup, Program::Ringcached, &launch, &gets(setup))?;
    let load = || measure(server.address(), &plan, Some(server.pid()));
    let (mut results, mut responses) = (["with", "without"].map(ContenderResult::new), 0);
    for _ in 0..setup.rounds {
        let is_done = AtomicBool::new(false);
        let (run, count) = thread::scope(|scope| {
            let client = scope.spawn(|| request_until(&is_done, port, path, pause));
            let run = load();
            is_done.store(true, Ordering::Relaxed);
            client.thread().unpark();
            (run, client.join().expect("the thread does not panic"))
        });
        responses += count.map_err(BenchError::os_error("an HTTP request has failed"))?;
        results[0].runs.push(run?);
        results[1].runs.push(load()?);
    }
    let ratios = COLUMNS.into_iter().zip([goal, goal, None, None]).map(|(figure, goal)| Ratio {
        value: results[0].ratio_to(&results[1], figure),
        ..results[0].ratio(&results[1], figure, goal)
    });
    Ok(RowOutcome::Measured(RowResult {
        table: table(&results, &COLUMNS),
        ratios: ratios.collect(),
        notes: vec![format!("{responses} HTTP responses")],
        ..RowResult::default()
    }))
}

/// Requests `path` repeatedly until `is_done` is set. Returns the number of responses.
fn request_until(is_done: &AtomicBool, port: u16, path: &str, pause: Duration) -> io::Result<u32> {
    let mut responses = 0;
    while !is_done.load(Ordering::Relaxed) {
        let (mut socket, mut response) = (TcpStream::connect(("127.0.0.1", port))?, String::new());
        socket.set_read_timeout(Some(Duration::from_secs(30)))?;
        socket.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        socket.read_to_string(&mut response)?;
        if !response.starts_with("HTTP/1.0 200") {
            return Err(io::Error::other(response));
        }
        responses += 1;
        thread::park_timeout(pause);
    }
    Ok(responses)
}
