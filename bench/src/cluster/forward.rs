//! The row for the cost of forwarding: the CPU time of all nodes for a `get` of another node's key,
//! compared with a `get` of the node's own key.

use std::rc::Rc;
use std::time::Duration;

use ringcache_test_support::server::ServerAddress;

use super::ClusterSetup;
use super::nodes::{ClusterPlan, start_cluster};
use crate::client::{BlockingClient, unexpected_reply};
use crate::compare::rounds::median;
use crate::compare::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
use crate::error::BenchError;
use crate::process::pin_thread;
use crate::remote::{RemotePlan, RemoteRun, measure_gets, store};
use crate::reply::ReplyPart;

/// The rows that this module measures.
pub const ROWS: &[Row<ClusterSetup>] = &[Row {
    name: "forward",
    title: "GET 100 B over one of 2 nodes, 50 connections: CPU time of both nodes, \
            other node's keys/own keys",
    measure,
}];

/// Requests in flight on each connection, and the highest allowed ratio.
const DEPTHS: [(u32, f64); 2] = [(1, 3.0), (16, 2.0)];

/// Both nodes share a CPU and the client has another one, so the ratio does not depend on how the
/// scheduler places them.
fn measure(setup: &ClusterSetup) -> Result<RowOutcome, BenchError> {
    if std::thread::available_parallelism().map_or(1, usize::from) < 2 {
        return Ok(RowOutcome::Skipped("it needs two CPUs".to_string()));
    }
    let plan =
        ClusterPlan { count: 2, has_ports: true, cpus: vec![NODES_CPU], ..ClusterPlan::default() };
    let nodes = start_cluster(setup, plan)?;
    let targets = nodes.targets();
    store(&targets[0])?;
    // Index 0 has the keys of the node that the client connects to.
    let gets = [gets_of(&targets[0])?, gets_of(&targets[1])?];
    let servers: Vec<u32> = nodes.nodes.iter().map(|node| node.pid()).collect();
    let run = || measure_depths(&targets[0], &servers, gets);
    // The thread that has started the nodes must not be pinned.
    std::thread::scope(|scope| {
        scope.spawn(run).join().expect("the client does not panic").map(RowOutcome::Measured)
    })
}

fn measure_depths(
    target: &ServerAddress,
    servers: &[u32],
    gets: [Vec<String>; 2],
) -> Result<RowResult, BenchError> {
    pin_thread(&[CLIENT_CPU])?;
    let gets = gets.map(Rc::<[String]>::from);
    let columns = vec!["requests/s", "CPU us/get", "user us", "system us"];
    let mut row_result =
        RowResult { table: Table { columns, lines: Vec::new() }, ..RowResult::default() };
    for (depth, goal) in DEPTHS {
        let plan = RemotePlan { connections: CONNECTIONS, depth, duration: ROUND_TIME };
        let mut runs = [Vec::new(), Vec::new()];
        for _ in 0..ROUNDS {
            for (runs, gets) in runs.iter_mut().zip(&gets) {
                let choose = |_: &[_]| Ok(vec![Rc::clone(gets); CONNECTIONS as usize]);
                runs.push(measure_gets(target, servers, plan, choose)?);
            }
        }
        // The rounds of a pair follow each other, so a slower machine affects both.
        let pairs = runs[0].iter().zip(&runs[1]);
        let ratios = pairs.map(|(own, other)| other.cpu.total_us / own.cpu.total_us).collect();
        row_result.ratios.push(Ratio {
            name: format!("CPU per get, other/own keys, depth {depth}"),
            value: median(ratios),
            goal: Some(Goal::AtMost(goal)),
            interval: None,
        });
        let lines = ["own", "other"].iter().zip(&runs);
        let lines = lines.map(|(keys, runs)| (format!("{keys}, depth {depth}"), figures(runs)));
        row_result.table.lines.extend(lines);
    }
    Ok(row_result)
}

fn figures(runs: &[RemoteRun]) -> Vec<f64> {
    let of = |figure: fn(&RemoteRun) -> f64| median(runs.iter().map(figure).collect());
    vec![
        of(|run| run.requests as f64 / run.seconds),
        of(|run| run.cpu.total_us),
        of(|run| run.cpu.user_us),
        of(|run| run.cpu.system_us),
    ]
}

/// A `get` request for each key that the node at `target` stores.
fn gets_of(target: &ServerAddress) -> Result<Vec<String>, BenchError> {
    let mut gets = Vec::new();
    BlockingClient::connect(target)?.exchange(b"lru_crawler mgdump hash\r\n", 1, |part| {
        let ReplyPart::Line(line) = part else { return Err(unexpected_reply("mgdump", part)) };
        let line = String::from_utf8_lossy(line);
        gets.extend(line.strip_prefix("mg ").map(|key| format!("get {}\r\n", key.trim_end())));
        Ok(line == "EN")
    })?;
    Ok(gets)
}

const NODES_CPU: usize = 0;
const CLIENT_CPU: usize = 1;
const CONNECTIONS: u32 = 50;
const ROUNDS: u32 = 5;
const ROUND_TIME: Duration = Duration::from_secs(1);
