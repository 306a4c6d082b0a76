//! The row `lock-speed`. One Go program, `bench/lockload`, is the client of both systems. Servers
//! and client share all CPUs, and the systems take turns in each round.

use std::path::{Path, PathBuf};
use std::process::Command;

use ringcache_test_support::server::ServerAddress;
use serde_json::Value;

use crate::cluster::ClusterSetup;
use crate::cluster::nodes::{ClusterPlan, start_cluster, start_etcd};
use crate::compare::rounds::median;
use crate::compare::row::{Goal, Ratio, RowOutcome, RowResult, Table};
use crate::compare::setup::find_program;
use crate::error::BenchError;
use crate::progress::print_status;

/// The name of each load, its clients and its locks.
const LOADS: [(&str, u32, u32); 3] =
    [("1 client", 1, 1), ("64 clients", 64, 64), ("8 clients, 1 lock", 8, 1)];
/// The columns, and their names in the output of `lockload`.
const FIGURES: [(&str, &str); 4] = [
    ("cycles/s", "cycles_per_second"),
    ("p50 ms", "p50_ms"),
    ("p99 ms", "p99_ms"),
    ("max ms", "max_ms"),
];
const RATE: usize = 0;
const P99: usize = 2;
const ROUNDS: usize = 3;
const ROUND_TIME: &str = "1.5s";
/// Unlike `/tmp`, this is on a disk on all usual systems.
const DISK: &str = "/var/tmp";
const TMPFS: &str = "/dev/shm";

/// A cluster, and the protocol in which its locks are used.
struct LockService {
    name: &'static str,
    protocol: &'static str,
    servers: Vec<ServerAddress>,
}

pub fn measure(setup: &ClusterSetup) -> Result<RowOutcome, BenchError> {
    let [lockload, etcd] = match find_programs(setup) {
        Ok(programs) => programs,
        Err(reason) => return Ok(RowOutcome::Skipped(reason)),
    };
    // The node's default, which the other rows replace with 1.
    let workers = std::thread::available_parallelism().map_or(1, usize::from).min(4);
    let flags =
        format!("--replicas 2 --replication-mode semi-sync --lock-prefix lock: -t {workers}");
    let plan = ClusterPlan { flags, has_ports: true, ..ClusterPlan::default() };
    let nodes = start_cluster(setup, plan)?;
    let primary_first = nodes.groups()?.concat().into_iter().map(|it| nodes.nodes[it].address());
    let targets: Vec<ServerAddress> = primary_first.cloned().collect();
    let on_disk = start_etcd(&etcd, 3, Path::new(DISK))?;
    let on_tmpfs = start_etcd(&etcd, 3, Path::new(TMPFS))?;
    let services = [
        LockService { name: "meta", protocol: "meta", servers: targets.clone() },
        LockService { name: "classic", protocol: "classic", servers: targets },
        LockService { name: "etcd on disk", protocol: "etcd", servers: on_disk.targets() },
        LockService { name: "etcd on tmpfs", protocol: "etcd", servers: on_tmpfs.targets() },
    ];
    let mut row_result = compare(&lockload, &services)?;
    row_result.notes = vec![
        format!("etcd has its data in {DISK} (disk) or {TMPFS} (tmpfs), and one lease per client"),
        "a cycle is 2 requests, but 3 with classic commands, whose clients poll every 5 ms".into(),
        "clients use the servers in turn, the first one the primary or leader".into(),
        "etcd grants a contended lock in order, and Ringcache does not: see max ms".into(),
        "a waiter of etcd can miss a release until its watch catches up, every 100 ms".into(),
    ];
    Ok(RowOutcome::Measured(row_result))
}

/// `lockload` and etcd, or the reason to skip the row.
fn find_programs(setup: &ClusterSetup) -> Result<[PathBuf; 2], String> {
    let own = setup.ringcached.with_file_name("lockload");
    let lockload = setup.locks.lockload.as_deref().unwrap_or(&own);
    let etcd = setup.locks.etcd.as_deref().unwrap_or(Path::new("etcd"));
    let unbuilt = || format!("{} is not built: see bench/lockload/main.go", lockload.display());
    Ok([
        find_program(lockload).ok_or_else(unbuilt)?,
        find_program(etcd).ok_or_else(|| format!("there is no program {}", etcd.display()))?,
    ])
}

/// The first two services are Ringcache.
fn compare(lockload: &Path, services: &[LockService; 4]) -> Result<RowResult, BenchError> {
    let columns = FIGURES.map(|(column, _)| column).to_vec();
    let (mut lines, mut ratios) = (Vec::new(), Vec::new());
    for (load, clients, locks) in LOADS {
        let mut rounds = [const { Vec::new() }; 4];
        for round in 1..=ROUNDS {
            print_status(&format!("{load}, round {round} of {ROUNDS}"));
            for (service, rounds) in services.iter().zip(&mut rounds) {
                rounds.push(service.measure(lockload, clients, locks)?);
            }
        }
        let medians = rounds.map(|rounds| {
            let of = |column: usize| median(rounds.iter().map(|round| round[column]).collect());
            Vec::from_iter((0..FIGURES.len()).map(of))
        });
        for (own, other) in [(0, 2), (1, 2), (0, 3), (1, 3)] {
            let goals = [("rate", RATE, Goal::AtLeast(5.0)), ("p99", P99, Goal::AtMost(1.0))];
            ratios.extend(goals.map(|(figure, column, goal)| Ratio {
                name: format!("{figure}, {load}, {}/{}", services[own].name, services[other].name),
                value: medians[own][column] / medians[other][column],
                goal: Some(goal),
                interval: None,
            }));
        }
        let names = services.iter().map(|service| format!("{load}, {}", service.name));
        lines.extend(names.zip(medians));
    }
    Ok(RowResult { table: Table { columns, lines }, ratios, ..RowResult::default() })
}

impl LockService {
    /// One round. Returns the figures of [`FIGURES`].
    fn measure(&self, lockload: &Path, clients: u32, locks: u32) -> Result<Vec<f64>, BenchError> {
        let servers: Vec<String> = self.servers.iter().map(ToString::to_string).collect();
        let output = Command::new(lockload)
            .args(["-protocol", self.protocol, "-servers", &servers.join(",")])
            .args(["-clients", &clients.to_string(), "-locks", &locks.to_string()])
            .args(["-duration", ROUND_TIME])
            .output()
            .map_err(|source| BenchError::Start { path: lockload.to_owned(), source })?;
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let figures = FIGURES.iter().map(|(_, name)| report[name].as_f64());
        figures.collect::<Option<_>>().ok_or_else(|| {
            let reason = String::from_utf8_lossy(&output.stderr);
            BenchError::InvalidRound(format!("{}: {}", self.name, reason.trim()))
        })
    }
}
