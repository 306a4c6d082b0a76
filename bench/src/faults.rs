//! `ringbench faults`: kills, stops and disconnects a primary and its replicas, and compares their
//! records with the acknowledged writes. A seed determines the faults of each run.
//!
//! All nodes must be equal at the end. An `async` primary may lose only writes after the position
//! of the promoted replica.
//!
//! ```text
//! plan                       the nodes and faults that a seed determines
//! scenario                   one run: start, write, inject faults, repair, check
//! group, log                 the nodes, the links between them, and their logs
//! flips                      a separate mode: flips single bits, which nodes must detect
//! ```

mod flips;
mod group;
pub mod log;
mod plan;
mod scenario;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use ringcache_test_support::network::VirtualNetwork;
use ringcache_test_support::server::Directory;

use self::plan::{FaultKind, FaultPlan};
use self::scenario::ScenarioResult;
use crate::error::BenchError;
use crate::report;

/// Options of `ringbench faults`.
#[derive(Args, Debug)]
pub struct FaultsArgs {
    /// The ringcached to test; by default, the one next to this program
    #[arg(long)]
    ringcached: Option<PathBuf>,
    /// Number of runs; each needs a few seconds
    #[arg(long, default_value_t = 24, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    runs: u32,
    /// Seed of the first run, which increases by one for each further run
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Faults to inject, in turn; by default, all that this machine allows
    #[arg(long, value_delimiter = ',')]
    kind: Vec<FaultKind>,
    /// Instead of runs, flip this number of bits in the data between two nodes, half of them with
    /// compression
    #[arg(
        long,
        conflicts_with_all = ["runs", "kind"],
        value_parser = clap::value_parser!(u64).range(2..)
    )]
    flips: Option<u64>,
    /// Folder for the logs of failed runs
    #[arg(long, default_value = "fault-logs")]
    keep: PathBuf,
}

/// Runs the command; exit code 1 if records were lost or wrong.
pub fn run(args: &FaultsArgs) -> Result<(), BenchError> {
    let own = std::env::current_exe().map_err(BenchError::os_error("cannot find this program"))?;
    let ringcached = args.ringcached.clone().unwrap_or_else(|| own.with_file_name("ringcached"));
    if let Some(flips) = args.flips {
        return flips::run(flips, args.seed, &ringcached, &Directory::try_create()?);
    }
    let kinds = if args.kind.is_empty() { available_kinds() } else { args.kind.clone() };
    let mut lines = BTreeMap::<String, KindSummary>::new();
    for (kind, seed) in kinds.iter().cycle().zip(args.seed..).take(args.runs as usize) {
        let plan = FaultPlan::new(*kind, seed);
        let folder = Directory::try_create()?;
        let result = scenario::run(&plan, &ringcached, &folder);
        print_run(&plan, &result)?;
        if !result.violations.is_empty() {
            let details = format!(
                "{plan}\n{}\n{}\n",
                result.violations.join("\n"),
                result.statuses.join("\n")
            );
            folder.save_logs(&args.keep.join(format!("{}-{seed}", kind.name())), &details)?;
        }
        lines.entry(kind.name()).or_default().add(&result);
    }
    let failed: u64 = lines.values().map(|line| line.failed).sum();
    report::print(&table(&lines))?;
    if failed > 0 {
        return Err(BenchError::Violation(format!("{failed} of {} runs failed", args.runs)));
    }
    Ok(())
}

/// All faults that this process may inject. One of them requires root.
fn available_kinds() -> Vec<FaultKind> {
    let kinds = FaultKind::value_variants().iter().copied();
    kinds.filter(|kind| *kind != FaultKind::Namespace || VirtualNetwork::check().is_ok()).collect()
}

/// Prints the result of a run and, if it failed, the command that repeats it.
fn print_run(plan: &FaultPlan, result: &ScenarioResult) -> Result<(), BenchError> {
    let ScenarioResult { count, lost, .. } = result;
    let mut text =
        format!("{plan}: {} acked, {} in doubt, {lost} lost", count.acked, count.in_doubt);
    for violation in &result.violations {
        write!(text, "\n    WRONG: {violation}").expect("writing to a String can't fail");
    }
    if !result.violations.is_empty() {
        let again =
            format!("ringbench faults --runs 1 --kind {} --seed {}", plan.kind.name(), plan.seed);
        write!(text, "\n    repeat: {again}").expect("writing to a String can't fail");
    }
    report::print(&text)
}

/// The results of all runs with the same kind of fault.
#[derive(Default)]
struct KindSummary {
    runs: u64,
    failed: u64,
    faults: u64,
    acked: u64,
    in_doubt: u64,
    refused: u64,
    lost: u64,
    lost_millis: u64,
    lag_millis: u64,
    unequal: u64,
    disturbed: u64,
    resumes: u64,
    nacks: u64,
    full_copies: BTreeMap<String, u64>,
}

impl KindSummary {
    fn add(&mut self, result: &ScenarioResult) {
        self.runs += 1;
        self.failed += u64::from(!result.violations.is_empty());
        self.faults += result.faults;
        self.acked += result.count.acked;
        self.in_doubt += result.count.in_doubt;
        self.refused += result.count.refused + result.count.unanswered;
        self.lost += result.lost;
        self.lost_millis = self.lost_millis.max(result.lost_millis);
        self.lag_millis = self.lag_millis.max(result.lag_millis);
        self.unequal += result.unequal;
        self.disturbed += result.disturbed;
        self.resumes += result.resumes;
        self.nacks += result.nacks;
        for (cause, count) in &result.full_copies {
            *self.full_copies.entry(cause.clone()).or_default() += count;
        }
    }
}

fn table(lines: &BTreeMap<String, KindSummary>) -> String {
    let mut text = format!(
        "{:<13} {:>5} {:>6} {:>6} {:>9} {:>8} {:>8} {:>7} {:>7} {:>7} {:>7} {:>7} {:>6}  {}\n",
        "kind",
        "runs",
        "failed",
        "faults",
        "acked",
        "in doubt",
        "refused",
        "lost*",
        "of ms",
        "lag ms",
        "unequal",
        "resumes",
        "nacks",
        "full copies"
    );
    for (kind, line) in lines {
        let copies = line.full_copies.iter().map(|(cause, count)| format!("{cause} {count}"));
        writeln!(
            text,
            "{kind:<13} {:>5} {:>6} {:>6} {:>9} {:>8} {:>8} {:>7} {:>7} {:>7} {:>7} {:>7} {:>6}  \
             {}",
            line.runs,
            line.failed,
            line.faults,
            line.acked,
            line.in_doubt,
            line.refused,
            line.lost,
            line.lost_millis,
            line.lag_millis,
            line.unequal,
            line.resumes,
            line.nacks,
            copies.collect::<Vec<_>>().join(", ")
        )
        .expect("writing to a String can't fail");
    }
    text + "* writes lost with killed asynchronous primaries; `of ms`: \
            the age of the oldest one at the kill"
}
