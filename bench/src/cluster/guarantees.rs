//! Disturbs a cluster repeatedly while clients use it, and counts the violations of its guarantees
//! that these clients observe.

use std::time::Duration;

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::fault::{Fault, Incident, move_during};

use super::ClusterSetup;
use super::moves::failed_attempts;
use super::nodes::{ClusterPlan, start_cluster};
use crate::compare::row::{Goal, Ratio, RowOutcome, RowResult, Table};
use crate::error::BenchError;
use crate::faults::log::NodeLog;
use crate::progress::print_status;
use crate::random::Random;

/// Clients that use a cluster and check its replies.
pub trait CheckedClients: Sized {
    /// Names of the figures.
    const FIGURES: &'static [&'static str];
    /// Names of the figures that must be zero.
    const FORBIDDEN: &'static [&'static str];

    /// Starts the clients.
    fn start(nodes: &Cluster, seed: u64) -> Result<Self, BenchError>;

    /// Checks the operations since the last call. Call this only while the cluster is healthy.
    fn check(&mut self, nodes: &Cluster) -> Result<CheckResult, BenchError>;
}

/// The results of the clients for one disturbance.
pub struct CheckResult {
    /// The value of each figure.
    pub figures: Vec<f64>,
    /// A description of each violation.
    pub violations: Vec<String>,
}

/// The figures of all runs with one disturbance.
struct DisturbanceTotals {
    name: String,
    figures: Vec<f64>,
}

/// Starts a cluster with `--replication-mode semi-sync` and `flags`, and disturbs it `setup.runs`
/// times, with each of `disturbances` in turn.
pub fn check<C: CheckedClients>(
    setup: &ClusterSetup,
    disturbances: &[Fault],
    flags: &str,
) -> Result<RowResult, BenchError> {
    let balance = if setup.moves { "off" } else { "on" };
    let mut plan = ClusterPlan::replicated(&format!(
        "--replication-mode semi-sync -o relaxed_privileges --balance {balance} {flags}"
    ));
    plan.has_network = disturbances.iter().any(|disturbance| disturbance.needs_network());
    let mut nodes = start_cluster(setup, plan)?;
    let mut random = Random::new(setup.seed);
    let mut clients = C::start(&nodes, setup.seed)?;
    let mut lines: Vec<DisturbanceTotals> = Vec::new();
    let mut violations = Vec::new();
    for (run, disturbance) in (1..=setup.runs).zip(disturbances.iter().cycle()) {
        let name = disturbance.name();
        std::thread::sleep(Duration::from_millis(100 + u64::from(random.below(300))));
        // On a busy machine, a replica may just have fallen behind. Then its primary is allowed to
        // lose writes.
        nodes.await_healthy()?;
        let seed = random.bits();
        let cause =
            |nodes: &mut Cluster| Incident::new(nodes, *disturbance, seed, |_| true)?.cause();
        let disturbed = match setup.moves {
            true => move_during(&mut nodes, random.bits(), cause),
            false => cause(&mut nodes),
        };
        let checked = disturbed
            .and_then(|()| nodes.await_healthy())
            .map_err(BenchError::from)
            .and_then(|()| clients.check(&nodes));
        let checked = checked.unwrap_or_else(|error| CheckResult {
            figures: vec![0.0; C::FIGURES.len()],
            violations: vec![error.to_string()],
        });
        print_status(&format!("{run} of {}, {name}: {}", setup.runs, describe::<C>(&checked)));
        let is_broken = !checked.violations.is_empty();
        let with_run = |violation| format!("run {run}, {name}: {violation}");
        violations.extend(checked.violations.into_iter().map(with_run));
        add(&mut lines, name, &checked.figures);
        if is_broken {
            break;
        }
    }
    violations.extend(nodes.failures()?);
    // The first failure ends the run.
    let failed = if violations.is_empty() { 0.0 } else { 1.0 };
    if !violations.is_empty() {
        nodes.directory().save_logs(&setup.log_folder, &violations.join("\n"))?;
        violations.push(format!("the logs of the nodes are in {}", setup.log_folder.display()));
    }
    let mut row_result = row_result::<C>(&lines, failed, violations);
    let moves: usize =
        nodes.nodes.iter().map(|node| NodeLog::of(node).received_slots().len()).sum();
    row_result.ratios.push(("completed moves", moves as f64, None).into());
    row_result.notes.extend(failed_attempts(&nodes));
    Ok(row_result)
}

fn describe<C: CheckedClients>(checked: &CheckResult) -> String {
    let figures = C::FIGURES.iter().zip(&checked.figures);
    figures.map(|(name, figure)| format!("{figure} {name}")).collect::<Vec<_>>().join(", ")
}

fn add(lines: &mut Vec<DisturbanceTotals>, name: &str, figures: &[f64]) {
    let known = lines.iter().position(|line| line.name == name).unwrap_or_else(|| {
        lines.push(DisturbanceTotals {
            name: name.to_string(),
            figures: vec![0.0; figures.len() + 1],
        });
        lines.len() - 1
    });
    let sums = lines[known].figures.iter_mut();
    sums.zip([1.0].iter().chain(figures)).for_each(|(sum, figure)| *sum += figure);
}

fn row_result<C: CheckedClients>(
    lines: &[DisturbanceTotals],
    failed: f64,
    violations: Vec<String>,
) -> RowResult {
    let forbidden = C::FORBIDDEN.iter().map(|name| {
        let column = C::FIGURES
            .iter()
            .position(|figure| figure == name)
            .expect("each forbidden name is one of the figures");
        let value = lines.iter().map(|line| line.figures[column + 1]).sum();
        Ratio { name: (*name).to_string(), value, goal: Some(Goal::AtMost(0.0)), interval: None }
    });
    let failed = Ratio {
        name: "failed runs".to_string(),
        value: failed,
        goal: Some(Goal::AtMost(0.0)),
        interval: None,
    };
    RowResult {
        table: Table {
            columns: std::iter::once("runs").chain(C::FIGURES.iter().copied()).collect(),
            lines: lines.iter().map(|line| (line.name.clone(), line.figures.clone())).collect(),
        },
        ratios: forbidden.chain([failed]).collect(),
        notes: violations,
        ..RowResult::default()
    }
}

/// Merges the results of several clusters into the outcome of one row.
pub fn merge_results(setup: &ClusterSetup, row_results: Vec<RowResult>) -> RowOutcome {
    let mut row_results = row_results.into_iter();
    let Some(mut all) = row_results.next() else {
        return RowOutcome::Skipped("no disturbance can be tested".to_string());
    };
    for row_result in row_results {
        all.table.lines.extend(row_result.table.lines);
        all.ratios
            .iter_mut()
            .zip(&row_result.ratios)
            .for_each(|(sum, ratio)| sum.value += ratio.value);
        all.notes.extend(row_result.notes);
    }
    all.notes.extend(setup.untested_note.clone());
    RowOutcome::Measured(all)
}
