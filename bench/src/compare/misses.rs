//! The row for misses: traces and generated requests of Twitter's clusters, replayed at equal `-m`.

use std::path::Path;

use super::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
use super::setup::{Program, Setup};
use crate::error::BenchError;
use crate::hits::{ReplayResult, server};
use crate::process::pin_thread;
use crate::trace::Replay;
use crate::twitter::TwitterCluster;

/// The rows that this module measures.
pub const ROWS: &[Row] = &[Row {
    name: "misses",
    title: "cache-aside replay of traces and generated clusters at -m 64 and 128, -t 2: misses",
    measure: misses,
}];

/// One round is enough, because the requests and their order are fixed.
fn misses(setup: &Setup) -> Result<RowOutcome, BenchError> {
    let Some(traces) = &setup.traces else {
        return Ok(RowOutcome::Skipped(
            "it needs --traces with the folder of the traces".to_string(),
        ));
    };
    let columns = vec!["misses/gets", "records", "bytes per record"];
    let mut row_result =
        RowResult { table: Table { columns, lines: Vec::new() }, ..RowResult::default() };
    for replay in replays(traces)? {
        for memory_mib in MEMORY_MIB {
            let mut ratio = 1.0;
            for program in [Program::Memcached, Program::Ringcached] {
                let result = measure(setup, program, memory_mib, &replay)?;
                let of_all = result.miss_ratio();
                let bytes_each = (memory_mib << 20) as f64 / result.records.max(1) as f64;
                let name = format!("{} -m {memory_mib} {}", replay.name, program.name());
                row_result
                    .table
                    .lines
                    .push((name, vec![of_all, result.records as f64, bytes_each]));
                ratio = of_all / ratio;
            }
            let name = format!("misses, ringcached/memcached, {} -m {memory_mib}", replay.name);
            row_result.ratios.push(Ratio {
                name,
                value: ratio,
                goal: Some(Goal::AtMost(1.0)),
                interval: None,
            });
        }
    }
    row_result.ratios.insert(0, average(&row_result.ratios));
    Ok(RowOutcome::Measured(row_result))
}

fn replays(traces: &Path) -> Result<Vec<Replay>, BenchError> {
    let read = |name: &&str| Replay::from_file(&traces.join(name), REQUESTS, FOOTPRINT_BYTES);
    let mut replays = TRACES.iter().map(read).collect::<Result<Vec<_>, _>>()?;
    for number in CLUSTERS {
        let cluster = TwitterCluster::find(number).map_err(BenchError::Usage)?;
        replays.push(Replay::from_cluster(cluster, CLUSTER_KEYS, CLUSTER_REQUESTS));
    }
    Ok(replays)
}

/// Runs the client on a separate thread, because a pinned thread also pins every server that it
/// starts later.
fn measure(
    setup: &Setup,
    program: Program,
    memory_mib: usize,
    replay: &Replay,
) -> Result<ReplayResult, BenchError> {
    let mut launch = setup.launch();
    (launch.threads, launch.memory_mib) = (2, memory_mib);
    let running = setup.start(program, &launch)?;
    std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            pin_thread(&[setup.client_cpu])?;
            server::replay(&running, replay, speed(replay))
        });
        client.join().expect("the replay does not panic")
    })
}

/// How many times faster than recorded a cluster is replayed. Traces have no timestamps.
fn speed(replay: &Replay) -> f64 {
    replay.rate.map_or(1.0, |rate| CLUSTER_RATE / rate)
}

fn average(ratios: &[Ratio]) -> Ratio {
    let value = ratios.iter().map(|ratio| ratio.value).sum::<f64>() / ratios.len() as f64;
    let name = "misses, ringcached/memcached, average".to_string();
    Ratio { name, value, goal: Some(Goal::AtMost(0.9)), interval: None }
}

const TRACES: [&str; 3] = ["orm-busy.u32.gz", "oltp.u32.gz", "cloudphysics.u32size.gz"];
/// Twitter clusters whose data exceeds the caches, with times to live of minutes, days and hours.
const CLUSTERS: [u32; 3] = [4, 53, 7];
const CLUSTER_KEYS: u32 = 1_000_000;
const REQUESTS: usize = 1_000_000;
const CLUSTER_REQUESTS: usize = 500_000;
const FOOTPRINT_BYTES: u64 = 512 << 20;
const MEMORY_MIB: [usize; 2] = [64, 128];
/// Requests per second of a replayed cluster. Both servers can sustain this rate on one connection.
const CLUSTER_RATE: f64 = 10_000.0;
