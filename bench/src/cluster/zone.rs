//! The row for the loss of a zone: no acknowledged write may be lost, and all keys must soon be
//! served again.

use std::time::{Duration, Instant};

use ringcache_test_support::network::VirtualNetwork;

use super::ClusterSetup;
use super::failover::figures;
use super::site::ClusterSite;
use super::site::healing::SiteRoles;
use super::site::parallel::run_all;
use super::site::plan::SitePlan;
use super::site::recovery::{key_of_each_group, time_until_writable};
use super::site::timed_rounds::TimedRounds;
use crate::compare::row::{Row, RowOutcome};
use crate::error::BenchError;

/// The rows that this module measures.
pub const ROWS: &[Row<ClusterSetup>] = &[Row {
    name: "zone",
    title: "6 machines in 3 zones, semi-sync: one zone is killed under writes",
    measure,
}];

const PLAN: SitePlan =
    SitePlan { machines: 6, nodes_per_machine: 1, zones: 3, ..SitePlan::THREE_MACHINES };

fn measure(setup: &ClusterSetup) -> Result<RowOutcome, BenchError> {
    if let Err(error) = VirtualNetwork::check() {
        return Ok(RowOutcome::Skipped(error.to_string()));
    }
    let runs = setup.chosen_runs.unwrap_or(30) as usize;
    let count = (setup.clusters.unwrap_or(3) as usize).min(runs);
    let clusters = run_all(&Vec::from_iter(0..count), count, |cluster| {
        let mut site = ClusterSite::new(setup, &format!("zone-{cluster}"), PLAN)?;
        let rounds = cluster * runs / count..(cluster + 1) * runs / count;
        TimedRounds::run(&mut site, rounds, GOAL, kill_zone)
    })?;
    let all = clusters.into_iter().fold(TimedRounds::default(), TimedRounds::merge);
    let mut row_result = all.row_result(&["all keys are served"], GOAL);
    row_result.table.columns = vec!["runs", "min ms", "median ms", "max ms", "acknowledged"];
    if !all.times(0).is_empty() {
        let figures = [figures(all.times(0)), vec![all.acknowledged as f64]].concat();
        row_result.table.lines.push(("served".to_string(), figures));
    }
    Ok(RowOutcome::Measured(row_result))
}

fn kill_zone(
    site: &mut ClusterSite,
    roles: &SiteRoles,
    round: usize,
) -> Result<Vec<Duration>, BenchError> {
    let (lost, others): (Vec<usize>, Vec<usize>) =
        PLAN.nodes().partition(|node| PLAN.domain_of(*node) == round % PLAN.zones);
    let (keys, targets) = (key_of_each_group(site, roles)?, site.targets());
    let pairs = others.iter().flat_map(|node| keys.iter().map(move |key| (*node, *key)));
    let pairs: Vec<_> = pairs.map(|(node, key)| (targets[node].clone(), key)).collect();
    let fault = Instant::now();
    let time = site.kill_and(&lost, || time_until_writable(&pairs, fault, OUTAGE))?;
    lost.iter().try_for_each(|node| site.start(*node))?;
    Ok(vec![time])
}

const GOAL: Duration = Duration::from_millis(1500);
/// The zone stays away for at least this time.
const OUTAGE: Duration = Duration::from_secs(2);
