//! `ringbench upgrade`: takes a cluster with replicas from an earlier version to this one and back,
//! node by node, while clients write. No write may be lost, and no client may get an error.

mod clients;
mod earlier;
mod etcd;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::nodes::{ClusterNodes, ClusterPlan};
use super::{ClusterSetup, ringcached_or_own, version};
use crate::compare::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
use crate::compare::rows::{FormatArgs, choose, measure_in};
use crate::compare::setup::program;
use crate::error::BenchError;
use crate::progress::print_status;
use crate::random::Random;
use clients::{RollingClients, Tally};
use etcd::EtcdProcess;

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
        title: "6 nodes with voter files: upgraded and rolled back one by one, under writes",
        measure: |setup| measure(setup, "voters", None),
    },
    Row {
        name: "etcd",
        title: "6 nodes with etcd: upgraded and rolled back one by one, under writes",
        measure: |setup| measure(setup, "etcd", Some(&EtcdProcess::start(&program(&setup.etcd)?)?)),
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
    etcd: Option<&EtcdProcess>,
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

/// Forms a cluster of the earlier version, and restarts each node twice.
fn roll(setup: &UpgradeSetup, nodes: &mut ClusterNodes) -> Result<Tally, BenchError> {
    let (earlier, count) = (&setup.earlier, nodes.addresses.len());
    (0..count).try_for_each(|_| nodes.start_next(earlier))?;
    nodes.await_healthy()?;
    let format = nodes.topology()?["format"].as_u64().unwrap_or(FORMAT_WITHOUT_STATUS);
    let hold = ["--cluster-format".to_string(), format.to_string()];
    let clients = RollingClients::start(nodes.targets(), earlier.seed);
    let mut random = Random::new(earlier.seed);
    for (step, program) in [("upgrade", &setup.newer), ("rollback", &earlier.ringcached)] {
        let mut waiting: Vec<usize> = (0..count).collect();
        while !waiting.is_empty() {
            // One node is enough to hold the format, so the others run with default flags.
            let holds_format = step == "upgrade" && waiting.len() == count;
            let index = waiting.swap_remove(random.below(waiting.len() as u32) as usize);
            print_status(&format!("{step} of node{index}"));
            std::thread::sleep(STEP_PAUSE);
            clients.set_restarting(Some(index));
            let node = &mut nodes.nodes[index];
            node.terminate()?;
            node.restart_as(program, if holds_format { &hold } else { &[] })?;
            nodes.await_healthy()?;
            clients.set_restarting(None);
        }
    }
    std::thread::sleep(STEP_PAUSE);
    let mut tally = clients.finish();
    tally.errors.extend(nodes.failures()?);
    Ok(tally)
}

/// The format of the first release with clusters, whose status does not name it.
const FORMAT_WITHOUT_STATUS: u64 = 2;
/// How long clients use each mix of versions.
const STEP_PAUSE: Duration = Duration::from_millis(500);
