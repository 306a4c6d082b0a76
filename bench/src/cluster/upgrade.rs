//! `ringbench upgrade`: takes a cluster with replicas from an earlier version to this one, back,
//! and to this one again, node by node, while clients write. No write may be lost, no client may
//! get an error, and the format may rise only at the very end.

mod clients;
mod earlier;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde_json::Value;

use super::etcd::EtcdCluster;
use super::nodes::{ClusterNodes, ClusterPlan, await_condition};
use super::{ClusterSetup, ringcached_or_own, version};
use crate::compare::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
use crate::compare::rows::{FormatArgs, choose, measure_in};
use crate::compare::setup::program;
use crate::error::BenchError;
use crate::progress::print_status;
use crate::random::Random;
use clients::{RollingClients, Tally};

/// Options of `ringbench upgrade`.
#[derive(Args, Debug)]
pub struct UpgradeArgs {
    /// The earlier version: a folder with its ringcached, or a commit of the repository in the
    /// working directory, which is built once
    #[arg(long, value_name = "COMMIT|FOLDER")]
    from: String,
    /// The newer ringcached; by default, the one next to this program
    #[arg(long)]
    ringcached: Option<PathBuf>,
    /// Control planes to test: voters, etcd; by default, both
    #[arg(long, value_delimiter = ',')]
    rows: Vec<String>,
    /// The etcd for the row `etcd`
    #[arg(long, default_value = "etcd")]
    etcd: PathBuf,
    /// Seed that determines the order of the nodes, and the requests
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Folder for the logs of a run that has failed
    #[arg(long, default_value = "cluster-logs")]
    keep: PathBuf,
    #[command(flatten)]
    format: FormatArgs,
}

struct UpgradeSetup {
    /// Starts the earlier version.
    earlier: ClusterSetup,
    newer: PathBuf,
    etcd: PathBuf,
}

const ROWS: &[Row<UpgradeSetup>] = &[
    Row {
        name: "voters",
        title: "6 nodes with voter files: upgraded, rolled back and upgraded again, under writes",
        measure: |setup| measure(setup, "voters", None),
    },
    Row {
        name: "etcd",
        title: "6 nodes with etcd: upgraded, rolled back and upgraded again, under writes",
        measure: |setup| {
            let etcd = EtcdCluster::start(&program(&setup.etcd)?, 1, &std::env::temp_dir())?;
            measure(setup, "etcd", Some(&etcd))
        },
    },
];

/// Runs the command; exit code 1 if a write was lost or a client got an error.
pub fn run(args: &UpgradeArgs) -> Result<(), BenchError> {
    let rows = choose(&[ROWS], &args.rows)?;
    let newer = ringcached_or_own(args.ringcached.as_deref())?;
    if rows.iter().any(|row| row.name == "etcd") {
        // Before a build that takes minutes.
        program(&args.etcd)?;
    }
    let earlier = ClusterSetup::of(earlier::ringcached(&args.from)?, args.seed, args.keep.clone());
    let versions = vec![format!("from {} to {}", args.from, version(&newer)?)];
    let setup = UpgradeSetup { earlier, newer, etcd: args.etcd.clone() };
    let report = measure_in(&setup, rows, versions)?;
    args.format.print(&report)?;
    super::check_guarantees(&report)
}

fn measure(
    setup: &UpgradeSetup,
    row: &str,
    etcd: Option<&EtcdCluster>,
) -> Result<RowOutcome, BenchError> {
    let (mut lines, mut notes, mut lost, mut errors) = (vec![], vec![], 0, 0);
    for mode in ["async", "semi-sync"] {
        let plan = ClusterPlan::replicated(&format!("--replication-mode {mode}"));
        let plan = ClusterPlan { etcd: etcd.map(|etcd| etcd.cluster_url(mode)), ..plan };
        let mut nodes = ClusterNodes::new(plan)?;
        let outcome = roll(setup, &mut nodes);
        let problems =
            outcome.as_ref().map_or_else(|error| vec![error.to_string()], Tally::problems);
        if !problems.is_empty() {
            let logs = setup.earlier.log_folder.join(format!("upgrade-{row}-{mode}"));
            nodes.folder().save_logs(&logs, &problems.join("\n"))?;
            eprintln!("ringbench: the logs are in {}", logs.display());
            notes.push(format!("{mode}: {}", problems[0]));
        }
        let tally = outcome?;
        (lost, errors) = (lost + tally.lost.len(), errors + tally.errors.len());
        let counts = [tally.writes, tally.reconnections, tally.lost.len(), tally.errors.len()];
        let mut figures = counts.map(|count| count as f64).to_vec();
        figures.push(tally.longest_wait.as_secs_f64() * 1000.0);
        lines.push((mode.to_string(), figures));
    }
    let columns = vec!["writes", "reconnections", "lost writes", "errors", "longest wait ms"];
    let forbidden = |(name, count)| Ratio::from((name, count as f64, Some(Goal::AtMost(0.0))));
    Ok(RowOutcome::Measured(RowResult {
        table: Table { columns, lines },
        ratios: [("lost writes", lost), ("errors", errors)].map(forbidden).to_vec(),
        notes,
        ..RowResult::default()
    }))
}

/// Forms a cluster of the earlier version, upgrades it at its format, rolls it back, and upgrades
/// it for good.
fn roll(setup: &UpgradeSetup, nodes: &mut ClusterNodes) -> Result<Tally, BenchError> {
    let (earlier, count) = (&setup.earlier, nodes.addresses.len());
    (0..count).try_for_each(|_| nodes.start_next(earlier))?;
    nodes.await_healthy()?;
    let format = format_of(&nodes.topology()?);
    let hold = ["--cluster-format".to_string(), format.to_string()];
    let clients = RollingClients::start(nodes.targets(), earlier.seed);
    let mut random = Random::new(earlier.seed);
    let restart = |nodes: &mut ClusterNodes, index: usize, program, flags| {
        clients.set_restarting(Some(index));
        nodes.nodes[index].terminate()?;
        nodes.nodes[index].restart_as(program, flags)?;
        nodes.await_healthy()?;
        clients.set_restarting(None);
        std::thread::sleep(STEP_PAUSE);
        Ok::<(), BenchError>(())
    };
    std::thread::sleep(STEP_PAUSE);
    for (stage, program, flags, final_format) in [
        ("held upgrade", &setup.newer, &hold[..], format),
        ("rollback", &earlier.ringcached, &[], format),
        ("upgrade", &setup.newer, &[], NEWEST_FORMAT),
    ] {
        for (done, index) in random.shuffled(0..count).into_iter().enumerate() {
            let step = format!("{stage} of node{index}");
            print_status(&step);
            restart(nodes, index, program, flags)?;
            let expected = if done + 1 == count { final_format } else { format };
            await_format(nodes, expected, &step)?;
        }
    }
    // This node opens a voter file of the new format.
    restart(nodes, nodes.leader()?, &setup.newer, &[])?;
    await_format(nodes, NEWEST_FORMAT, "restart of the leader")?;
    let mut tally = clients.finish();
    tally.errors.extend(nodes.failures()?);
    Ok(tally)
}

/// Waits until all nodes have this format. A format never falls, so a higher one fails at once.
fn await_format(nodes: &ClusterNodes, expected: u64, step: &str) -> Result<(), BenchError> {
    let wrong = |format| format!("format {format} instead of {expected} after the {step}");
    let newest = format_of(&nodes.topology()?);
    if newest > expected {
        return Err(BenchError::Violation(wrong(newest)));
    }
    await_condition(|| {
        nodes.nodes.iter().find_map(|node| match node.admin.cluster() {
            Ok(status) => Some(format_of(&status)).filter(|format| *format != expected).map(wrong),
            Err(error) => Some(error.to_string()),
        })
    })
}

fn format_of(status: &Value) -> u64 {
    status["format"].as_u64().unwrap_or(FORMAT_WITHOUT_STATUS)
}

/// The format to which a cluster of this version rises.
const NEWEST_FORMAT: u64 = 3;
/// The format of the first release with clusters, whose status does not name it.
const FORMAT_WITHOUT_STATUS: u64 = 2;
/// How long clients use each mix of versions.
const STEP_PAUSE: Duration = Duration::from_millis(500);
