//! The row for ordinary operations: clusters of several shapes are disturbed under light writes.
//! They must keep the records that they could keep, never bring a deleted key back, and heal.
//!
//! Each machine is a network namespace, and each key is written at most once between checks, so no
//! write hides a loss. Records may be missing only if all nodes of their group were stopped or had
//! missed writes. In `async` mode, a write within 0.5 s of a fault may be undone. The cluster has
//! healed when all nodes agree on the topology, all replicas are in sync and spread, all voters
//! exist, and no client gets an error.

mod incident;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use ringcache_test_support::network::VirtualNetwork;

use super::ClusterSetup;
use super::site::ClusterSite;
use super::site::healing::{HEALING_TIME_MAX, await_whole};
use super::site::holds::TRACER;
use super::site::key_ledger::{KeyFindings, KeyLedger};
use super::site::parallel::run_all;
use super::site::plan::{Naming, SitePlan};
use crate::compare::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
use crate::compare::setup::{find_program, program};
use crate::error::BenchError;
use crate::progress::print_status;
use crate::random::Random;
use incident::{Incident, IncidentKind};

/// The rows that this module measures.
pub const ROWS: &[Row<ClusterSetup>] = &[Row {
    name: "operations",
    title: "clusters of 2, 3 and 5 machines under light writes: \
            all records are checked when a cluster has healed from a disturbance",
    measure,
}];

/// Options of the row `operations`.
#[derive(Args, Clone, Debug, Default)]
pub struct OperationsArgs {
    /// Disturbances of the row `operations`; by default, all
    #[arg(long, value_delimiter = ',')]
    operate: Vec<IncidentKind>,
    /// Run only these clusters of the row `operations`, by the numbers in its report
    #[arg(long, value_delimiter = ',')]
    only_cluster: Vec<usize>,
}

/// One cluster and its disturbances.
struct Campaign {
    number: usize,
    plan: SitePlan,
    kinds: Vec<IncidentKind>,
    seed: u64,
}

/// A disturbance from which the cluster has healed.
struct HealedIncident {
    kind: IncidentKind,
    healing_time: Duration,
    findings: KeyFindings,
}

fn measure(setup: &ClusterSetup) -> Result<RowOutcome, BenchError> {
    if let Err(error) = VirtualNetwork::check() {
        return Ok(RowOutcome::Skipped(error.to_string()));
    }
    let OperationsArgs { operate: mut kinds, only_cluster } = setup.operations.clone();
    let mut untested_note = None;
    if kinds.is_empty() {
        kinds = IncidentKind::value_variants().to_vec();
        if find_program(Path::new(TRACER)).is_none() {
            kinds.retain(|kind| !kind.needs_tracer());
            let text = "NOT TESTED: blocked workers and hanging disks, because strace is missing";
            untested_note = Some(text.to_string());
        }
    } else if kinds.iter().any(|kind| kind.needs_tracer()) {
        program(Path::new(TRACER))?;
    }
    let mut campaigns = campaigns(&kinds, setup.chosen_runs.unwrap_or(100) as usize, setup.seed);
    if let Some(number) = only_cluster.iter().find(|number| **number >= campaigns.len()) {
        return Err(BenchError::Usage(format!("there is no cluster {number} with these --runs")));
    }
    campaigns.retain(|it| only_cluster.is_empty() || only_cluster.contains(&it.number));
    let results = run_all(&campaigns, setup.clusters.unwrap_or(6) as usize, |it| it.run(setup))?;
    let (healed, violations): (Vec<_>, Vec<_>) = results.into_iter().unzip();
    let healed: Vec<HealedIncident> = healed.into_iter().flatten().collect();
    let mut row_result = row_result(&healed, violations.into_iter().flatten().collect());
    row_result.notes.extend(untested_note);
    Ok(RowOutcome::Measured(row_result))
}

/// Divides `runs` disturbances among clusters. All kinds are equally frequent, and so are all
/// shapes.
fn campaigns(kinds: &[IncidentKind], runs: usize, seed: u64) -> Vec<Campaign> {
    let mut random = Random::new(seed);
    let mut plans = Vec::new();
    for (machines, nodes_per_machine) in [(3, 2), (2, 1), (5, 1)] {
        let last = if nodes_per_machine == 1 { Naming::SharedName } else { Naming::Names };
        for naming in [Naming::Addresses, Naming::Names, last] {
            let plan = SitePlan { machines, nodes_per_machine, naming, ..SitePlan::THREE_MACHINES };
            plans.extend([true, false].map(|is_semi_sync| SitePlan { is_semi_sync, ..plan }));
        }
    }
    let plans = random.shuffled(plans);
    let decks = (0..).flat_map(|_| random.shuffled(kinds.iter().copied()));
    let all: Vec<IncidentKind> = decks.take(runs).collect();
    let campaigns = all.chunks(RUNS_PER_CLUSTER).zip(plans.into_iter().cycle()).enumerate();
    let campaign = |(number, (kinds, plan)): (usize, (&[IncidentKind], SitePlan))| {
        let kinds = kinds.iter().map(|kind| kind.possible_in(plan)).collect();
        Campaign { number, plan, kinds, seed: Random::new(seed << 20 ^ number as u64).bits() }
    };
    campaigns.map(campaign).collect()
}

impl Campaign {
    /// Returns the results of the disturbances, and the violation that has ended them.
    fn run(
        &self,
        setup: &ClusterSetup,
    ) -> Result<(Vec<HealedIncident>, Option<String>), BenchError> {
        let name = format!("operations-{}-{}", setup.seed, self.number);
        let mut site = ClusterSite::new(setup, &name, self.plan)?;
        let (mut healed, mut step) = (Vec::new(), "the start".to_string());
        let mut random = Random::new(self.seed);
        let outcome = site.form().and_then(|()| {
            let mut ledger = KeyLedger::fill(&site)?;
            for (index, kind) in self.kinds.iter().enumerate() {
                step = format!("disturbance {}, {}", index + 1, kind.name());
                site.note(&step);
                let result = disturb(&mut site, &mut ledger, *kind, &mut random)?;
                let time = result.healing_time;
                print_status(&format!("cluster {}, {step}: healed in {time:.1?}", self.number));
                let problem = result.findings.problem();
                healed.push(result);
                problem.map_or(Ok(()), |problem| Err(BenchError::Violation(problem)))?;
            }
            Ok(())
        });
        let violation = outcome.err().map(|error| {
            let (seed, number) = (setup.seed, self.number);
            let text = site.save_logs(&format!("seed {seed}, cluster {number}, {step}: {error}"));
            eprintln!("ringbench: {text}");
            text
        });
        Ok((healed, violation))
    }
}

fn disturb(
    site: &mut ClusterSite,
    ledger: &mut KeyLedger,
    kind: IncidentKind,
    random: &mut Random,
) -> Result<HealedIncident, BenchError> {
    ledger.refill(site)?;
    let targets = site.targets();
    let (outcome, writes) = ledger.write_during(&targets, WRITE_PAUSE, || {
        std::thread::sleep(LEAD_TIME);
        let roles = await_whole(site)?;
        site.note(&format!("{roles:?}"));
        let allowed = Incident::new(site, roles, random).cause(kind)?;
        let last_fault = Instant::now();
        await_whole(site)?;
        Ok::<_, BenchError>((allowed, last_fault.elapsed()))
    });
    let (allowed, healing_time) = outcome?;
    let target = &targets[random.below(targets.len() as u32) as usize];
    Ok(HealedIncident { kind, healing_time, findings: ledger.check(target, &writes, &allowed)? })
}

fn row_result(healed: &[HealedIncident], violations: Vec<String>) -> RowResult {
    let mut lines: BTreeMap<String, Vec<f64>> = BTreeMap::new();
    for HealedIncident { kind, healing_time, findings } in healed {
        let KeyFindings { acknowledged, allowed, lost, returned } = findings;
        let line = lines.entry(kind.name()).or_insert_with(|| vec![0.0; COLUMNS.len()]);
        let counts = [1, *acknowledged, *allowed, lost.len(), returned.len()];
        line.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count as f64);
        line[counts.len()] = line[counts.len()].max(healing_time.as_secs_f64());
    }
    let column = |index: usize| lines.values().map(move |line| line[index]);
    let zero = Some(Goal::AtMost(0.0));
    let in_time = Some(Goal::AtMost(HEALING_TIME_MAX.as_secs_f64()));
    let ratios = [
        ("needless losses", column(3).fold(0.0, |sum, it| sum + it), zero),
        ("deleted keys that returned", column(4).fold(0.0, |sum, it| sum + it), zero),
        ("failed runs", violations.len() as f64, zero),
        ("longest healing in seconds", column(5).fold(0.0, f64::max), in_time),
        ("disturbances", healed.len() as f64, None),
    ];
    RowResult {
        table: Table { columns: COLUMNS.to_vec(), lines: lines.into_iter().collect() },
        ratios: ratios.map(Ratio::from).to_vec(),
        notes: violations,
        ..RowResult::default()
    }
}

const COLUMNS: [&str; 6] =
    ["runs", "acknowledged", "allowed losses", "needless losses", "returned", "max healing s"];
const RUNS_PER_CLUSTER: usize = 5;
/// Between two writes of the client at each node.
const WRITE_PAUSE: Duration = Duration::from_millis(80);
/// How long clients write before the first fault. It is longer than an `async` replica may lag.
const LEAD_TIME: Duration = Duration::from_millis(700);
