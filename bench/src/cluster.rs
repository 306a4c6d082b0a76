//! `ringbench cluster`: starts the nodes of a cluster, disturbs them, and reports how long clients
//! had to wait, and whether the cluster kept its guarantees.
//!
//! ```text
//! cluster -> failover, start, false_failovers            rows that measure times and costs
//!    |----> warmth                                       hits of a full cache around each event
//!    |----> moves -> timed_clients                       waits and guarantees while slots move
//!    |----> growth, move_speed -> probes, slot_pairs     hit ratio and speed, also of Valkey
//!    |----> lost, histories                              rows that check guarantees
//!    |        |-> guarantees                             one cluster, many disturbances
//!    |        '-> registers                              checks histories for linearizability
//!    |----> operations, link, zone -> site               machines, zones, addresses and names
//!    |----> locks                                        locks under faults, and their speed
//!    |----> backups                                      backups and restores with the bridge
//!    |----> zero_copy -> faults                          zero-copy sends between namespaces
//!    |----> upgrade                                      the command `ringbench upgrade`
//!    '----> nodes                                        the shapes of clusters
//! ```

mod backups;
mod failover;
mod false_failovers;
mod growth;
mod guarantees;
mod histories;
mod link;
mod locks;
mod lost;
mod move_speed;
mod moves;
mod nodes;
mod operations;
mod probes;
mod registers;
mod site;
mod slot_pairs;
mod start;
mod timed_clients;
pub mod upgrade;
mod warmth;
mod zero_copy;
mod zone;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use ringcache_test_support::fault::Fault;
use ringcache_test_support::network::VirtualNetwork;

use crate::compare::report::RowReport;
use crate::compare::row::{Goal, Row, RowOutcome};
use crate::compare::rows::{FormatArgs, choose, measure_in};
use crate::compare::setup::{find_program, program};
use crate::error::BenchError;
use crate::load::checked_duration;
use crate::process::load_average;
use locks::LockArgs;
use operations::OperationsArgs;

/// Options of `ringbench cluster`.
#[derive(Args, Debug)]
pub struct ClusterArgs {
    /// Rows to measure, in this order; by default, all
    #[arg(long, value_delimiter = ',')]
    rows: Vec<String>,
    /// The ringcached to measure; by default, the one next to this program
    #[arg(long)]
    ringcached: Option<PathBuf>,
    /// Number of disturbances, starts, moves or drained nodes per row and mode; by default 12,
    /// but 100 for `operations`, 6 for `link`, 30 for `zone` and 28 for `locks`
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    runs: Option<u32>,
    /// Number of clusters that the rows `operations`, `zone` and `locks` run at the same time; by
    /// default 6, 3 and 8
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=64))]
    clusters: Option<u32>,
    #[command(flatten)]
    operations: OperationsArgs,
    #[command(flatten)]
    locks: LockArgs,
    /// Disturbances of the rows `lost` and `histories`, in turn; by default, all that this machine
    /// allows
    #[arg(long, value_delimiter = ',', value_parser = fault_parser(Fault::LOSSLESS))]
    disturb: Vec<Fault>,
    /// Move slots during these disturbances; without --rows, measure only these two rows
    #[arg(long)]
    moves: bool,
    /// The server of Valkey 9 or later, for the rows `move100` and `move1000`
    #[arg(long, default_value = "valkey-server")]
    valkey: PathBuf,
    /// Folder for the plots of the row `growth`
    #[arg(long)]
    plots: Option<PathBuf>,
    /// Duration of the row `false-failovers`, in minutes
    #[arg(long, default_value_t = 3.0)]
    minutes: f64,
    /// Size of the values in the row `backup-speed`, in MB; it also measures a tenth of this
    #[arg(long, default_value_t = 1000)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    backup_mb: u32,
    /// Seed that determines which nodes are disturbed, and for how long
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Folder for the logs of nodes that have violated a guarantee or missed a goal
    #[arg(long, default_value = "cluster-logs")]
    keep: PathBuf,
    #[command(flatten)]
    format: FormatArgs,
}

/// The settings that all cluster rows share.
pub struct ClusterSetup {
    /// The ringcached to measure.
    ringcached: PathBuf,
    /// Number of disturbances, starts, moves or drained nodes per row and mode.
    runs: u32,
    /// `--runs`, for the rows that have another default.
    chosen_runs: Option<u32>,
    /// Number of clusters at the same time.
    clusters: Option<u32>,
    operations: OperationsArgs,
    locks: LockArgs,
    /// Disturbances of the rows that check guarantees.
    disturbances: Vec<Fault>,
    /// Whether slots move during the disturbances.
    moves: bool,
    valkey: Option<PathBuf>,
    /// A note for the report if this machine cannot run all disturbances.
    untested_note: Option<String>,
    /// Duration of the row `false-failovers`.
    saturation_time: Duration,
    /// Size of the values in the row `backup-speed`.
    backup_mb: u32,
    seed: u64,
    /// Folder for logs.
    log_folder: PathBuf,
}

/// Runs the command; exit code 1 if the cluster has violated a guarantee.
pub fn run(args: &ClusterArgs) -> Result<(), BenchError> {
    let tables = if args.moves && args.rows.is_empty() {
        &[lost::ROWS, histories::ROWS]
    } else {
        ROW_TABLES
    };
    let rows = choose(tables, &args.rows)?;
    let setup = args.setup()?;
    let report = measure_in(&setup, rows, vec![version(&setup.ringcached)?, load_average()?])?;
    args.format.print(&report)?;
    args.plots.iter().try_for_each(|folder| report.draw(folder))?;
    check_guarantees(&report)?;
    if args.rows.is_empty() { Ok(()) } else { check_none_skipped(&report) }
}

/// A row that was requested by its name must run.
fn check_none_skipped(report: &RowReport) -> Result<(), BenchError> {
    report.rows.iter().try_for_each(|row| match &row.outcome {
        RowOutcome::Measured(_) => Ok(()),
        RowOutcome::Skipped(why) => {
            Err(BenchError::Failed(format!("{} did not run: {why}", row.name)))
        }
    })
}

/// Errors: a figure that must be 0 is not.
fn check_guarantees(report: &RowReport) -> Result<(), BenchError> {
    let guarantees = report.rows.iter().filter_map(|row| match &row.outcome {
        RowOutcome::Measured(row_result) => Some((row.name, row_result)),
        RowOutcome::Skipped(_) => None,
    });
    let violated = guarantees.flat_map(|(row, row_result)| {
        let missed =
            row_result.missed_goals().filter(|ratio| ratio.goal == Some(Goal::AtMost(0.0)));
        missed.map(move |ratio| format!("{row}: {} {}", ratio.value, ratio.name))
    });
    let violated: Vec<String> = violated.collect();
    if violated.is_empty() { Ok(()) } else { Err(BenchError::Violation(violated.join("; "))) }
}

/// Accepts the names of these faults.
fn fault_parser(faults: &'static [Fault]) -> impl TypedValueParser<Value = Fault> {
    let values = faults.iter().map(|it| PossibleValue::new(it.name()).help(it.description()));
    PossibleValuesParser::new(values)
        .map(|name| *faults.iter().find(|it| it.name() == name).expect("clap has checked it"))
}

impl ClusterArgs {
    fn setup(&self) -> Result<ClusterSetup, BenchError> {
        let (mut disturbances, mut untested_note) = (self.disturb.clone(), None);
        if disturbances.is_empty() {
            disturbances = Fault::LOSSLESS.to_vec();
        }
        if disturbances.iter().any(|disturbance| disturbance.needs_network())
            && let Err(error) = VirtualNetwork::check()
        {
            // A disturbance that was requested explicitly must not be skipped.
            if !self.disturb.is_empty() {
                return Err(error.into());
            }
            let text = format!("NOT TESTED: cut links and lost packets, because {error}");
            eprintln!("ringbench: {text}");
            untested_note = Some(text);
            disturbances.retain(|disturbance| !disturbance.needs_network());
        }
        Ok(ClusterSetup {
            ringcached: ringcached_or_own(self.ringcached.as_deref())?,
            runs: self.runs.unwrap_or(12),
            chosen_runs: self.runs,
            clusters: self.clusters,
            operations: self.operations.clone(),
            locks: self.locks.clone(),
            disturbances,
            untested_note,
            moves: self.moves,
            valkey: find_program(&self.valkey),
            saturation_time: checked_duration(self.minutes * 60.0)?,
            backup_mb: self.backup_mb,
            seed: self.seed,
            log_folder: self.keep.clone(),
        })
    }
}

impl ClusterSetup {
    /// A setup that only starts nodes.
    fn of(ringcached: PathBuf, seed: u64, log_folder: PathBuf) -> Self {
        Self {
            ringcached,
            runs: 1,
            chosen_runs: None,
            clusters: None,
            operations: OperationsArgs::default(),
            locks: LockArgs::default(),
            disturbances: Vec::new(),
            moves: false,
            valkey: None,
            untested_note: None,
            saturation_time: Duration::ZERO,
            backup_mb: 0,
            seed,
            log_folder,
        }
    }
}

/// The program at `path`; by default, the ringcached next to this program.
fn ringcached_or_own(path: Option<&Path>) -> Result<PathBuf, BenchError> {
    let own = std::env::current_exe().map_err(BenchError::os_error("cannot find this program"))?;
    program(path.unwrap_or(&own.with_file_name("ringcached")))
}

/// Name and version of the measured program.
fn version(ringcached: &Path) -> Result<String, BenchError> {
    let output = Command::new(ringcached).arg("-h").output();
    let output =
        output.map_err(|source| BenchError::Start { path: ringcached.to_owned(), source })?;
    Ok(String::from_utf8_lossy(&output.stdout).lines().nth(1).unwrap_or_default().to_string())
}

const ROW_TABLES: &[&[Row<ClusterSetup>]] = &[
    failover::ROWS,
    warmth::ROWS,
    lost::ROWS,
    histories::ROWS,
    operations::ROWS,
    link::ROWS,
    zone::ROWS,
    moves::ROWS,
    move_speed::ROWS,
    growth::ROWS,
    backups::ROWS,
    locks::ROWS,
    start::ROWS,
    false_failovers::ROWS,
    zero_copy::ROWS,
];

#[cfg(test)]
mod tests {
    #[test]
    fn every_row_is_found_by_its_name() {
        crate::compare::rows::assert_names(super::ROW_TABLES);
    }
}
