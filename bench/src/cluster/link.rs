//! The row for one broken link between two of three machines: every node must name it, and writes
//! must succeed again wherever the primary can be reached.

use std::time::{Duration, Instant};

use ringcache_test_support::admin::Admin;
use ringcache_test_support::network::VirtualNetwork;

use super::ClusterSetup;
use super::failover::figures;
use super::site::ClusterSite;
use super::site::healing::{SiteRoles, items};
use super::site::plan::SitePlan;
use super::site::recovery::{RECOVERY_TIME_MAX, key_of_each_group, time_until_writable};
use super::site::timed_rounds::TimedRounds;
use crate::compare::row::{Row, RowOutcome, Table};
use crate::error::BenchError;

/// The rows that this module measures.
pub const ROWS: &[Row<ClusterSetup>] = &[Row {
    name: "link",
    title: "6 nodes on 3 machines: the link between two machines breaks under writes",
    measure,
}];

fn measure(setup: &ClusterSetup) -> Result<RowOutcome, BenchError> {
    if let Err(error) = VirtualNetwork::check() {
        return Ok(RowOutcome::Skipped(error.to_string()));
    }
    let (mut all, mut lines) = (TimedRounds::default(), Vec::new());
    for is_semi_sync in [true, false] {
        let plan = SitePlan { is_semi_sync, ..SitePlan::THREE_MACHINES };
        let mut site = ClusterSite::new(setup, &format!("link-{}", plan.mode()), plan)?;
        let rounds = 0..setup.chosen_runs.unwrap_or(6) as usize;
        let rounds = TimedRounds::run(&mut site, rounds, GOAL, break_link)?;
        for (index, name) in ["named", "writable"].into_iter().enumerate() {
            let times = Some(rounds.times(index)).filter(|times| !times.is_empty());
            lines.extend(times.map(|times| (format!("{} {name}", plan.mode()), figures(times))));
        }
        all = all.merge(rounds);
    }
    let mut row_result = all.row_result(&["every node names the link", "writes succeed"], GOAL);
    row_result.table = Table { columns: vec!["runs", "min ms", "median ms", "max ms"], lines };
    Ok(RowOutcome::Measured(row_result))
}

fn break_link(
    site: &mut ClusterSite,
    roles: &SiteRoles,
    round: usize,
) -> Result<Vec<Duration>, BenchError> {
    let (plan, targets) = (site.plan, site.targets());
    let [first, second] = [round % plan.machines, (round + 1) % plan.machines];
    let mut pairs = Vec::new();
    for (group, key) in roles.groups.iter().zip(key_of_each_group(site, roles)?) {
        let reaches_primary = |node: &usize| {
            let ends = [*node, group.members[0]].map(|node| plan.machine_of(node));
            ends != [first, second] && ends != [second, first]
        };
        pairs.extend(plan.nodes().filter(reaches_primary).map(|node| (targets[node].clone(), key)));
    }
    let admins: Vec<Admin> = site.nodes.iter().map(|node| node.admin.clone()).collect();
    let fault = Instant::now();
    site.set_link([first, second], false)?;
    let times = std::thread::scope(|scope| {
        let writable = scope.spawn(|| time_until_writable(&pairs, fault, OUTAGE));
        let named = time_until_named(&admins, fault)?;
        Ok::<_, BenchError>(vec![named, writable.join().expect("a client does not panic")?])
    })?;
    site.set_link([first, second], true)?;
    Ok(times)
}

/// The time from `fault` until all nodes name a broken link at once.
fn time_until_named(admins: &[Admin], fault: Instant) -> Result<Duration, BenchError> {
    let names_link = |admin: &Admin| {
        let status = admin.cluster().unwrap_or_default();
        items(&status["verdict"]["problems"]).any(|problem| problem["kind"] == "broken_link")
    };
    while let Some(node) = admins.iter().position(|admin| !names_link(admin)) {
        if fault.elapsed() > RECOVERY_TIME_MAX {
            return Err(BenchError::Violation(format!("node{node} does not name the broken link")));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(fault.elapsed())
}

const GOAL: Duration = Duration::from_secs(2);
/// The link stays broken for at least this time.
const OUTAGE: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
