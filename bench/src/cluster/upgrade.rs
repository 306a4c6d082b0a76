//! `ringbench upgrade`: takes a cluster with replicas from an earlier version to this one, back,
//! and to this one again, node by node, while clients write. No write may be lost, no client may
//! get an error, and the format may rise only at the very end. `files` has the rows without
//! replicas.

mod earlier;
mod files;
mod traffic;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use ringcache_test_support::application::Application;
use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::etcd::EtcdCluster;
use ringcache_test_support::process::Signal;
use ringcache_test_support::wait::await_condition;
use ringcache_test_support::writers::records::ValueSizes;
use ringcache_test_support::writers::{OutcomeCounts, WriterPlan, WriterReport, Writers};
use serde_json::Value;

use super::nodes::{ClusterPlan, start_etcd};
use super::{ClusterSetup, ringcached_or_own, version};
use crate::compare::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
use crate::compare::rows::{FormatArgs, choose, measure_in};
use crate::compare::setup::program;
use crate::error::BenchError;
use crate::progress::print_status;
use crate::random::Random;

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
    /// Setups to test: voters, etcd, full (from 0.5.0 on), files, unreplicated (from 0.3.0 on); by
    /// default, the first two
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

/// What the clients have observed.
#[derive(Default)]
struct Tally {
    writes: usize,
    /// Connections that a stopping node has closed.
    reconnections: usize,
    /// Replies that contradict an acknowledged write.
    lost: Vec<String>,
    /// Error replies, and connections that have failed without a restart.
    errors: Vec<String>,
    longest_wait: Duration,
    /// For each stage, the share of a full cache's hits that has remained.
    kept_hits: Vec<(&'static str, f64)>,
}

impl Tally {
    /// Adds a report from a time in which only the node `restarted` may have closed connections.
    fn add(&mut self, report: WriterReport, restarted: Option<usize>, step: &str) {
        let OutcomeCounts { in_doubt, refused, no_memory, .. } = report.count;
        let replies = (0..in_doubt + refused + no_memory).map(|_| format!("{:?}", report.count));
        let others = report.failed_targets.iter().filter(|node| Some(**node) != restarted);
        let errors = replies.chain(others.map(|node| format!("node{node} closed a connection")));
        self.errors.extend(errors.map(|error| format!("{step}: {error}")));
        self.lost.extend(report.violations);
        self.reconnections += report.reconnections as usize;
        self.longest_wait = self.longest_wait.max(report.longest_wait);
    }

    fn problems(&self) -> Vec<String> {
        [&self.lost[..], &self.errors].concat()
    }

    fn add_kept_hits(&mut self, stage: &'static str, share: f64) {
        if share < KEPT_HITS_MIN {
            self.errors.push(format!("the {stage} has kept {share:.3} of the hits"));
        }
        self.kept_hits.push((stage, share));
    }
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
            let etcd = start_etcd(&program(&setup.etcd)?, 1, &std::env::temp_dir())?;
            measure(setup, "etcd", Some(&etcd))
        },
    },
    Row {
        name: FULL_ROW,
        title: "6 full nodes with --compress and --keep always: the same, and their hits",
        measure: |setup| measure(setup, FULL_ROW, None),
    },
    Row {
        name: "files",
        title: "used single nodes with a memory file: upgraded after a stop, and after a kill",
        measure: files::single_nodes,
    },
    Row {
        name: "unreplicated",
        title: "3 used nodes with memory files and no replicas: upgraded one after the other",
        measure: files::cluster_without_replicas,
    },
];

/// Runs the command; exit code 1 if a write was lost or a client got an error.
pub fn run(args: &UpgradeArgs) -> Result<(), BenchError> {
    let mut rows = choose(&[ROWS], &args.rows)?;
    if args.rows.is_empty() {
        rows.truncate(DEFAULT_ROWS);
    }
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
    let (is_full, mut kept_hits) = (row == FULL_ROW, Vec::new());
    let small = format!("-t 2 -m {FULL_MIB} --compress --keep always -e {{node}}.memory");
    for mode in ["async", "semi-sync"] {
        let flags = if is_full { small.as_str() } else { "" };
        let plan = ClusterPlan::replicated(&format!("--replication-mode {mode} {flags}"));
        let plan = ClusterPlan { etcd: etcd.map(|etcd| etcd.cluster_url(mode)), ..plan };
        let mut nodes = plan.prepare(&setup.earlier)?;
        let application = is_full.then(|| Application::new((3 * FULL_MIB) << 20, &[1_000, 4_000]));
        let outcome = roll(setup, &mut nodes, application);
        let problems =
            outcome.as_ref().map_or_else(|error| vec![error.to_string()], Tally::problems);
        if !problems.is_empty() {
            let logs = setup.earlier.log_folder.join(format!("upgrade-{row}-{mode}"));
            nodes.directory().save_logs(&logs, &problems.join("\n"))?;
            eprintln!("ringbench: the logs are in {}", logs.display());
            notes.push(format!("{mode}: {}", problems[0]));
        }
        let tally = outcome?;
        (lost, errors) = (lost + tally.lost.len(), errors + tally.errors.len());
        let counts = [tally.writes, tally.reconnections, tally.lost.len(), tally.errors.len()];
        let mut figures = counts.map(|count| count as f64).to_vec();
        figures.push(tally.longest_wait.as_secs_f64() * 1000.0);
        lines.push((mode.to_string(), figures));
        kept_hits.extend(tally.kept_hits.iter().map(|&(stage, value)| Ratio {
            name: format!("hits kept, {mode}, {stage}"),
            value,
            goal: Some(Goal::AtLeast(KEPT_HITS_MIN)),
            interval: None,
        }));
    }
    let columns = vec!["writes", "reconnections", "lost writes", "errors", "longest wait ms"];
    let forbidden = |(name, count)| Ratio::from((name, count as f64, Some(Goal::AtMost(0.0))));
    let mut ratios = Vec::from([("lost writes", lost), ("errors", errors)].map(forbidden));
    ratios.extend(kept_hits);
    Ok(RowOutcome::Measured(RowResult {
        table: Table { columns, lines },
        ratios,
        notes,
        ..RowResult::default()
    }))
}

/// Forms a cluster of the earlier version, upgrades it at its format, rolls it back, and upgrades
/// it for good. An `application` fills it before each stage, so evictions are no failure then.
fn roll(
    setup: &UpgradeSetup,
    nodes: &mut Cluster,
    mut application: Option<Application>,
) -> Result<Tally, BenchError> {
    let (earlier, count) = (&setup.earlier, nodes.nodes.len());
    (0..count).try_for_each(|at| nodes.try_start(at, &nodes.list(count)))?;
    nodes.await_healthy()?;
    let format = await_own_format(nodes)?;
    let hold = [format!("--cluster-format={format}")];
    let plan = WriterPlan {
        sizes: ValueSizes::Small,
        batch_max: 1,
        // Nothing may be undone, although nodes replace each other.
        may_fail_over: false,
        may_evict: application.is_some(),
        ..WriterPlan::busy(count as u32, earlier.seed)
    };
    let (mut writers, mut tally) = (Writers::start(plan, nodes.targets()), Tally::default());
    let mut random = Random::new(earlier.seed);
    let restart = |nodes: &mut Cluster, index: usize, program: &PathBuf, flags: &[String]| {
        let node = &mut nodes.nodes[index];
        node.stop_with(Signal::TERM)?;
        node.launch.program.clone_from(program);
        node.launch.flags.retain(|flag| !hold.contains(flag));
        node.launch.flags.extend_from_slice(flags);
        node.try_restart()?;
        nodes.await_healthy()?;
        let mut paused = writers.pause();
        let report = paused.take();
        // Each node has a client again.
        paused.redirect(nodes.targets());
        drop(paused);
        std::thread::sleep(STEP_PAUSE);
        Ok::<_, BenchError>(report)
    };
    std::thread::sleep(STEP_PAUSE);
    for (stage, program, flags, final_format) in [
        ("held upgrade", &setup.newer, &hold[..], format),
        ("rollback", &earlier.ringcached, &[], format),
        ("upgrade", &setup.newer, &[], NEWEST_FORMAT),
    ] {
        let runs_earlier = nodes.node(0).launch.program == earlier.ringcached;
        let before = application.as_mut().map(|it| fill(it, nodes, runs_earlier)).transpose()?;
        for (done, index) in random.shuffled(0..count).into_iter().enumerate() {
            let step = format!("{stage} of node{index}");
            print_status(&step);
            tally.add(restart(nodes, index, program, flags)?, Some(index), &step);
            let expected = if done + 1 == count { final_format } else { format };
            if expected != format {
                await_condition(|| nodes.command("upgrade").err())?;
            }
            await_format(nodes, expected, &step)?;
        }
        if let Some((application, before)) = application.as_ref().zip(before) {
            tally.add_kept_hits(stage, application.hits(nodes.node(0)) / before);
        }
    }
    // This node opens a voter file of the new format.
    let (leader, step) = (nodes.leader()?, "restart of the leader");
    tally.add(restart(nodes, leader, &setup.newer, &[])?, Some(leader), step);
    await_format(nodes, NEWEST_FORMAT, step)?;
    writers.stop();
    let (discrepancies, report) = writers.check(nodes.node(0))?;
    tally.add(report, None, "the end");
    tally.lost.extend(discrepancies.problems());
    tally.writes = writers.changes() as usize;
    tally.errors.extend(if application.is_some() { nodes.crashes() } else { nodes.failures()? });
    Ok(tally)
}

/// Returns the share of hits, once the cache compresses and evicts.
fn fill(
    application: &mut Application,
    nodes: &Cluster,
    runs_earlier: bool,
) -> Result<f64, BenchError> {
    let mode = nodes.topology()?["settings"]["replication-mode"].take();
    // A replica of 0.5.0 evicts if its link or its compression falls behind. It would then lack
    // records before the upgrade begins.
    if runs_earlier {
        nodes.set("replication-mode", "semi-sync");
        for _ in 0..FILL_STEPS {
            application.run(nodes.node(0), FILL_TURNOVERS / f64::from(FILL_STEPS));
            std::thread::sleep(FILL_PAUSE);
        }
    } else {
        application.run(nodes.node(0), FILL_TURNOVERS);
    }
    nodes.set("replication-mode", mode.as_str().unwrap_or_default());
    nodes.await_healthy()?;
    for name in ["evictions", "ringcache_compressed_records"] {
        if nodes.running().all(|node| node.stat_number(name) == 0) {
            return Err(BenchError::Violation(format!("no node has {name}")));
        }
    }
    Ok(application.hits(nodes.node(0)))
}

/// Waits until a new cluster uses the newest format that its nodes support. Returns that format.
fn await_own_format(nodes: &Cluster) -> Result<u64, BenchError> {
    let mut format = FORMAT_WITHOUT_STATUS;
    for node in &nodes.nodes {
        let status = node.admin.cluster()?;
        let known = status["node_formats"].as_object().into_iter().flat_map(|all| all.values());
        format = known.filter_map(Value::as_u64).fold(format.max(format_of(&status)), u64::max);
    }
    await_format(nodes, format, "start")?;
    Ok(format)
}

/// Waits until all nodes have this format. A format never falls, so a higher one fails at once.
fn await_format(nodes: &Cluster, expected: u64, step: &str) -> Result<(), BenchError> {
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
    })?;
    Ok(())
}

fn format_of(status: &Value) -> u64 {
    status["format"].as_u64().unwrap_or(FORMAT_WITHOUT_STATUS)
}

/// The first rows work with every release that has clusters.
const DEFAULT_ROWS: usize = 2;
const FULL_ROW: &str = "full";
/// The `-m` of that row.
const FULL_MIB: u64 = 12;
const KEPT_HITS_MIN: f64 = 0.97;
const FILL_TURNOVERS: f64 = 5.0;
const FILL_STEPS: u32 = 100;
const FILL_PAUSE: Duration = Duration::from_millis(50);
/// The format to which a cluster of this version rises.
const NEWEST_FORMAT: u64 = 4;
/// The format of the first release with clusters, whose status does not name it.
const FORMAT_WITHOUT_STATUS: u64 = 2;
/// How long clients use each mix of versions.
const STEP_PAUSE: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_restarted_node_may_fail_its_clients() {
        let mut tally = Tally::default();
        let closed = WriterReport { failed_targets: [2].into(), ..WriterReport::default() };
        tally.add(closed.clone(), Some(2), "");
        assert!(tally.problems().is_empty());
        tally.add(closed, Some(1), "");
        let count = OutcomeCounts { in_doubt: 1, refused: 1, ..OutcomeCounts::default() };
        let violations = vec!["an old value".to_owned()];
        tally.add(WriterReport { count, violations, ..WriterReport::default() }, Some(2), "");
        assert_eq!((tally.lost.len(), tally.errors.len()), (1, 3));
    }
}
