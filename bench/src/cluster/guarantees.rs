//! Disturbs a cluster repeatedly while clients use it, and counts the violations of its guarantees
//! that these clients observe.

use std::time::Duration;

use super::ClusterSetup;
use super::disturbance::Disturbance;
use super::moves::failed_attempts;
use super::nodes::{ClusterNodes, ClusterPlan};
use super::random_moves::move_during;
use crate::compare::row::{Finding, Goal, Outcome, Ratio, Table};
use crate::error::BenchError;
use crate::progress::announce;
use crate::random::Random;

/// Clients that use a cluster and check its replies.
pub trait CheckedClients: Sized {
    /// Names of the figures.
    const FIGURES: &'static [&'static str];
    /// Names of the figures that must be zero.
    const FORBIDDEN: &'static [&'static str];

    /// Starts the clients.
    fn start(nodes: &ClusterNodes, seed: u64) -> Result<Self, BenchError>;

    /// Checks the operations since the last call. Call this only while the cluster is healthy.
    fn check(&mut self, nodes: &ClusterNodes) -> Result<CheckResult, BenchError>;
}

/// The results of the clients for one disturbance.
pub struct CheckResult {
    /// The value of each figure.
    pub figures: Vec<f64>,
    /// A description of each violation.
    pub wrong: Vec<String>,
}

/// The figures of all runs with one disturbance.
struct Line {
    name: String,
    figures: Vec<f64>,
}

/// Starts a cluster with `--replication-mode semi-sync` and `flags`, and disturbs it `setup.runs`
/// times, with each of `disturbances` in turn.
pub fn check<W: CheckedClients>(
    setup: &ClusterSetup,
    disturbances: &[Disturbance],
    flags: &str,
) -> Result<Finding, BenchError> {
    let balance = if setup.moves { "off" } else { "on" };
    let mut plan = ClusterPlan::replicated(&format!(
        "--replication-mode semi-sync -o relaxed_privileges --balance {balance} {flags}"
    ));
    plan.has_network = disturbances.iter().any(|disturbance| disturbance.needs_network());
    let mut nodes = ClusterNodes::start(setup, plan)?;
    let mut random = Random::new(setup.seed);
    let mut clients = W::start(&nodes, setup.seed)?;
    let mut lines: Vec<Line> = Vec::new();
    let mut wrong = Vec::new();
    for (run, disturbance) in (1..=setup.runs).zip(disturbances.iter().cycle()) {
        let name = disturbance.name();
        std::thread::sleep(Duration::from_millis(100 + u64::from(random.below(300))));
        // On a busy machine, a replica may just have fallen behind. Then its primary is allowed to
        // lose writes.
        nodes.await_whole()?;
        let disturbed = match setup.moves {
            true => move_during(&mut nodes, random.bits(), |nodes| {
                disturbance.apply(nodes, &mut random)
            }),
            false => disturbance.apply(&mut nodes, &mut random),
        };
        let found =
            disturbed.and_then(|()| nodes.await_whole()).and_then(|()| clients.check(&nodes));
        let found = found.unwrap_or_else(|error| CheckResult {
            figures: vec![0.0; W::FIGURES.len()],
            wrong: vec![error.to_string()],
        });
        announce(&format!("{run} of {}, {name}: {}", setup.runs, describe::<W>(&found)));
        let is_broken = !found.wrong.is_empty();
        wrong.extend(found.wrong.into_iter().map(|wrong| format!("run {run}, {name}: {wrong}")));
        add(&mut lines, &name, &found.figures);
        if is_broken {
            break;
        }
    }
    wrong.extend(nodes.failures()?);
    // The first failure ends the run.
    let failed = if wrong.is_empty() { 0.0 } else { 1.0 };
    if !wrong.is_empty() {
        nodes.folder().keep_logs(&setup.keep, &wrong.join("\n"))?;
        wrong.push(format!("the logs of the nodes are in {}", setup.keep.display()));
    }
    let mut finding = finding::<W>(&lines, failed, wrong);
    let moves: usize = nodes.nodes.iter().map(|node| node.log().received_slots().len()).sum();
    finding.ratios.push(("completed moves", moves as f64, None).into());
    finding.notes.extend(failed_attempts(&nodes));
    Ok(finding)
}

fn describe<W: CheckedClients>(found: &CheckResult) -> String {
    let figures = W::FIGURES.iter().zip(&found.figures);
    figures.map(|(name, figure)| format!("{figure} {name}")).collect::<Vec<_>>().join(", ")
}

fn add(lines: &mut Vec<Line>, name: &str, figures: &[f64]) {
    let known = lines.iter().position(|line| line.name == name).unwrap_or_else(|| {
        lines.push(Line { name: name.to_string(), figures: vec![0.0; figures.len() + 1] });
        lines.len() - 1
    });
    let sums = lines[known].figures.iter_mut();
    sums.zip([1.0].iter().chain(figures)).for_each(|(sum, figure)| *sum += figure);
}

fn finding<W: CheckedClients>(lines: &[Line], failed: f64, wrong: Vec<String>) -> Finding {
    let forbidden = W::FORBIDDEN.iter().map(|name| {
        let column = W::FIGURES
            .iter()
            .position(|figure| figure == name)
            .expect("each forbidden name is one of the figures");
        let value = lines.iter().map(|line| line.figures[column + 1]).sum();
        Ratio { name: (*name).to_string(), value, goal: Some(Goal::AtMost(0.0)) }
    });
    let failed =
        Ratio { name: "failed runs".to_string(), value: failed, goal: Some(Goal::AtMost(0.0)) };
    Finding {
        table: Table {
            columns: std::iter::once("runs").chain(W::FIGURES.iter().copied()).collect(),
            lines: lines.iter().map(|line| (line.name.clone(), line.figures.clone())).collect(),
        },
        ratios: forbidden.chain([failed]).collect(),
        notes: wrong,
        ..Finding::default()
    }
}

/// Merges the results of several clusters into the outcome of one row.
pub fn join(setup: &ClusterSetup, findings: Vec<Finding>) -> Outcome {
    let mut findings = findings.into_iter();
    let Some(mut all) = findings.next() else {
        return Outcome::Skipped("no disturbance can be tested".to_string());
    };
    for finding in findings {
        all.table.lines.extend(finding.table.lines);
        all.ratios
            .iter_mut()
            .zip(&finding.ratios)
            .for_each(|(sum, ratio)| sum.value += ratio.value);
        all.notes.extend(finding.notes);
    }
    all.notes.extend(setup.missing.clone());
    Outcome::Found(all)
}
