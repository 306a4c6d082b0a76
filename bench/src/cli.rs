//! The command line of `ringbench`. Each command has a module with its options and a `run`
//! function.

use std::process::ExitCode;

use clap::{Parser, Subcommand};

use crate::{
    attacks, backup, child, cluster, compare, faults, fill, floor, hits, idle, load, regress,
    remote, replicate, warm,
};

/// Measures servers that speak memcached's protocol. Exit codes: 0 measured, 1 wrong replies or
/// slower than allowed, 2 no result.
#[derive(Parser)]
#[command(name = "ringbench")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Load one server and report throughput and latency
    Load(load::LoadArgs),
    /// Start ringcached, memcached and the floor, and compare their CPU time per request
    Compare(compare::CompareArgs),
    /// Compare clusters with four memcached, behind a client that hashes
    Fleet(compare::fleet::FleetArgs),
    /// Attack ringcached and memcached, and compare their memory and the effect on other clients
    Attacks(attacks::AttacksArgs),
    /// Replay traces and compare miss ratios
    Hits(hits::HitsArgs),
    /// Fill servers and compare how many records they hold
    Fill(fill::FillArgs),
    /// Read keys that the connection's own worker stores, or keys of other workers, and report the
    /// server's CPU time
    Remote(remote::RemoteArgs),
    /// Hold idle connections, and report what they cost the server
    Idle(idle::IdleArgs),
    /// Compare with bench/baseline.json: instructions per operation, and CPU time relative to the
    /// floor and memcached
    Regress(regress::RegressArgs),
    /// Restart a server that keeps its memory in a file, and count lost records
    Warm(warm::WarmArgs),
    /// Back up a server under load, and start others with the backup
    Backup(backup::BackupArgs),
    /// Measure the cost of replication, the speed of full copies, and the amount of data sent
    Replicate(replicate::ReplicateArgs),
    /// Inject faults into nodes that replicate each other, and count lost and wrong records
    Faults(faults::FaultsArgs),
    /// Kill, suspend, disconnect, add and drain the nodes of a cluster; report how long clients
    /// waited, and whether the cluster kept its guarantees
    Cluster(cluster::ClusterArgs),
    /// Upgrade a cluster from an earlier commit and roll it back, node by node, under writes; count
    /// lost writes and errors
    Upgrade(cluster::upgrade::UpgradeArgs),
    /// Serve a fixed reply from a bare ring, as the floor for comparisons
    Floor(floor::FloorArgs),
    /// Replace this process with a program that is pinned to CPUs and ends with its parent
    #[command(hide = true)]
    Launch(child::LaunchArgs),
}

/// Parses the command line, runs the command, and returns the exit code of the process.
pub fn run() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Load(args) => load::run(&args),
        Command::Compare(args) => compare::run(&args),
        Command::Fleet(args) => compare::fleet::run(&args),
        Command::Attacks(args) => attacks::run(&args),
        Command::Hits(args) => hits::run(&args),
        Command::Fill(args) => fill::run(&args),
        Command::Remote(args) => remote::run(&args),
        Command::Idle(args) => idle::run(&args),
        Command::Regress(args) => regress::run(&args),
        Command::Warm(args) => warm::run(&args),
        Command::Backup(args) => backup::run(&args),
        Command::Replicate(args) => replicate::run(&args),
        Command::Faults(args) => faults::run(&args),
        Command::Cluster(args) => cluster::run(&args),
        Command::Upgrade(args) => cluster::upgrade::run(&args),
        Command::Floor(args) => floor::run(&args),
        Command::Launch(args) => child::launch(&args),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("ringbench: {error}");
            ExitCode::from(error.exit_code())
        }
    }
}
