//! The row `locks`. Several clusters run at the same time, each in one mode. A run is one fault,
//! and ends when every lock was granted again and the cluster is healthy. The clients continue from
//! run to run, so tokens are compared over the whole life of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::fault::{Fault, Incident};
use ringcache_test_support::network::VirtualNetwork;
use ringcache_test_support::wait::await_condition;
use ringcache_test_support::writers::client::unix_millis;

use super::contenders::{Contender, LEAD, LockContest, TTL_MAX};
use super::history::{BreachKind, find_breaches};
use crate::cluster::ClusterSetup;
use crate::cluster::nodes::{ClusterPlan, start_cluster};
use crate::cluster::site::parallel::run_all;
use crate::compare::row::{Goal, RowOutcome, RowResult, Table};
use crate::error::BenchError;
use crate::progress::print_status;
use crate::random::Random;

/// The values of `--replication-mode` and `--without-majority`.
const MODES: [(&str, &str); 4] =
    [("async", "serve"), ("semi-sync", "serve"), ("async", "stop"), ("semi-sync", "stop")];
/// The columns that are sums. Those from `FIRST_FORBIDDEN` on must be 0.
const SUMS: [&str; 9] = [
    "runs",
    "grants",
    "renewals",
    "refused late",
    "in doubt",
    "two owners",
    "low tokens",
    "stale tokens",
    "other failures",
];
const FIRST_FORBIDDEN: usize = 5;
/// The number of violations that the report describes. The logs have all.
const NOTES_MAX: usize = 12;

/// The results of one run.
struct LockRun {
    fault: Fault,
    /// The figures of [`SUMS`].
    sums: [u64; SUMS.len()],
    /// The time from the repair until every lock was granted again.
    recovery: Duration,
    violations: Vec<String>,
}

pub fn measure(setup: &ClusterSetup) -> Result<RowOutcome, BenchError> {
    if let Err(error) = VirtualNetwork::check() {
        return Ok(RowOutcome::Skipped(error.to_string()));
    }
    let runs = setup.chosen_runs.unwrap_or(28) as usize;
    let count = (setup.clusters.unwrap_or(8) as usize).min(runs);
    let clusters = run_all(&Vec::from_iter(0..count), count, |cluster| {
        run_cluster(setup, *cluster, cluster * runs / count..(cluster + 1) * runs / count)
    })?;
    let mut row_result = row_result(&Vec::from_iter(clusters.into_iter().flatten()));
    if !row_result.notes.is_empty() {
        let (seed, logs) = (setup.seed, setup.log_folder.display());
        row_result.notes.push(format!(
            "--seed {seed} --runs {runs} --clusters {count} repeats the faults; logs are in {logs}"
        ));
    }
    Ok(RowOutcome::Measured(row_result))
}

/// The fault of a run. Consecutive runs have all faults, in an order that depends on the seed.
fn fault_of(setup: &ClusterSetup, run: usize) -> Fault {
    let chosen = setup.locks.lock_faults.as_slice();
    let faults = if chosen.is_empty() { Fault::OF_LOCKS } else { chosen };
    let mut random = Random::new(Random::new(setup.seed).bits() ^ (run / faults.len()) as u64);
    *random.shuffled(faults)[run % faults.len()]
}

fn run_cluster(
    setup: &ClusterSetup,
    cluster: usize,
    runs: Range<usize>,
) -> Result<Vec<LockRun>, BenchError> {
    let (replication, majority) = MODES[cluster % MODES.len()];
    let plan = ClusterPlan::replicated(&format!(
        "--replication-mode {replication} --without-majority {majority} -m 8 \
         -e {{node}}.memory -o relaxed_privileges --lock-prefix lock: --lock-ttl-max {TTL_MAX}"
    ));
    let nodes = start_cluster(setup, ClusterPlan { count: 4, has_network: true, ..plan })?;
    let contest = &LockContest::new(setup.locks.plain_keys);
    let mut campaign = LockCampaign {
        nodes,
        contest,
        random: Random::new(Random::new(setup.seed << 8 | cluster as u64).bits()),
        reported: BTreeSet::new(),
        events: format!("the clients' clock starts at {} ms of Unix time\n", unix_millis()),
    };
    let mut results = Vec::new();
    std::thread::scope(|scope| {
        for node in campaign.nodes.targets().into_iter().enumerate() {
            for lock in &contest.locks {
                let contender = Contender::new(contest, lock, node.clone(), campaign.random.bits());
                scope.spawn(|| contender.run());
            }
        }
        for run in runs {
            let fault = fault_of(setup, run);
            let (seed, kind) = (setup.seed, fault.name());
            let name = format!("seed {seed}, run {run}, {replication}, {majority}, {kind}");
            let (result, can_continue) = campaign.run(&name, fault);
            let (seconds, violations) = (result.recovery.as_secs_f64(), result.violations.len());
            print_status(&format!("{name}: granted after {seconds:.1} s, {violations} violations"));
            results.push(result);
            if !can_continue {
                break;
            }
        }
        contest.should_stop.store(true, Ordering::Relaxed);
    });
    if results.iter().any(|result| !result.violations.is_empty()) {
        let folder = setup.log_folder.join(format!("locks-{cluster}"));
        campaign.nodes.directory().save_logs(&folder, &campaign.events)?;
    }
    Ok(results)
}

/// The runs of one cluster.
struct LockCampaign<'a> {
    nodes: Cluster,
    contest: &'a LockContest,
    random: Random,
    /// The violations of earlier runs: lock, kind and grant.
    reported: BTreeSet<(usize, BreachKind, usize)>,
    /// The faults and violations so far, for the logs.
    events: String,
}

impl LockCampaign<'_> {
    /// Also returns whether the cluster is fit for another run.
    fn run(&mut self, name: &str, fault: Fault) -> (LockRun, bool) {
        self.note(name);
        let outcome = self.disturb(fault);
        let mut failures = self.contest.take_unexpected_replies();
        failures.extend(outcome.as_ref().err().map(ToString::to_string));
        for (index, node) in self.nodes.nodes.iter_mut().enumerate() {
            failures.extend(node.panic().map(|panic| format!("node{index}: {panic}")));
            failures.extend(node.has_failed().then(|| format!("node{index} has exited")));
        }
        let (mut sums, mut violations) = ([0; SUMS.len()], Vec::new());
        sums[0] = 1;
        sums[1..FIRST_FORBIDDEN].copy_from_slice(&self.contest.take_counts());
        sums[SUMS.len() - 1] = failures.len() as u64;
        for (index, lock) in self.contest.locks.iter().enumerate() {
            let history = lock.history();
            for breach in find_breaches(&history) {
                if self.reported.insert((index, breach.kind, breach.grant)) {
                    sums[FIRST_FORBIDDEN + breach.kind as usize] += 1;
                    violations.push(format!("{name}: {}: {}", lock.key, breach.describe(&history)));
                }
            }
        }
        violations.extend(failures.iter().map(|failure| format!("{name}: {failure}")));
        violations.iter().for_each(|violation| self.note(violation));
        let recovery = outcome.unwrap_or_default();
        (LockRun { fault, sums, recovery, violations }, failures.is_empty())
    }

    /// Returns the time from the repair until every lock was granted again.
    fn disturb(&mut self, fault: Fault) -> Result<Duration, BenchError> {
        let contest = self.contest;
        let key = &self.random.pick(&Vec::from_iter(&contest.locks)).key;
        std::thread::sleep(LEAD);
        let owner = self.nodes.index_of(&self.nodes.node(0).admin.owner(key)?);
        let has_key = |group: &[usize]| owner.is_some_and(|it| group.contains(&it));
        let incident = Incident::new(&mut self.nodes, fault, self.random.bits(), has_key)?;
        contest.plan_pauses(&mut self.random);
        std::thread::sleep(LEAD);
        incident.cause()?;
        self.note("repaired");
        let repaired = contest.now();
        await_condition(|| {
            let mut locks = contest.locks.iter();
            let idle = locks.find(|it| it.history().last().is_none_or(|it| it.asked < repaired));
            idle.map(|lock| format!("{} is not granted again", lock.key))
        })?;
        let recovery = contest.now() - repaired;
        self.nodes.await_healthy()?;
        Ok(recovery)
    }

    fn note(&mut self, event: &str) {
        writeln!(self.events, "{:.3} s: {event}", self.contest.now().as_secs_f64())
            .expect("writing to a String can't fail");
    }
}

fn row_result(runs: &[LockRun]) -> RowResult {
    let figures = |runs: &[&LockRun]| {
        let sum = |column: usize| runs.iter().map(|run| run.sums[column]).sum::<u64>() as f64;
        let longest = runs.iter().map(|run| run.recovery).max().unwrap_or_default();
        (0..SUMS.len()).map(sum).chain([longest.as_secs_f64()]).collect::<Vec<_>>()
    };
    let mut by_fault = BTreeMap::<String, Vec<&LockRun>>::new();
    runs.iter().for_each(|run| by_fault.entry(run.fault.name().to_owned()).or_default().push(run));
    let mut lines = Vec::from_iter(by_fault.into_iter().map(|(name, runs)| (name, figures(&runs))));
    let totals = figures(&Vec::from_iter(runs));
    let forbidden = SUMS.iter().zip(&totals).skip(FIRST_FORBIDDEN);
    let ratios = forbidden.map(|(name, sum)| (*name, *sum, Some(Goal::AtMost(0.0))).into());
    let ratios = ratios.collect();
    lines.push(("all".to_string(), totals));
    RowResult {
        table: Table { columns: [&SUMS[..], &["regranted, max s"]].concat(), lines },
        ratios,
        notes: runs
            .iter()
            .filter_map(|run| run.violations.first())
            .take(NOTES_MAX)
            .cloned()
            .collect(),
        ..RowResult::default()
    }
}
