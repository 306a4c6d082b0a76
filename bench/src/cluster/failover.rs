//! The row for failovers: how long a client waits when a primary is killed.

use std::time::{Duration, Instant};

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::error::KitError;
use ringcache_test_support::fault::restart_all;
use ringcache_test_support::writers::client::OperationClient;
use ringcache_test_support::writers::ledger::{ClientOperation, StoredValue};

use super::ClusterSetup;
use super::nodes::{ClusterPlan, key_number_of, start_cluster};
use crate::compare::rounds::median;
use crate::compare::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
use crate::error::BenchError;
use crate::progress::print_status;
use crate::random::Random;

/// The rows that this module measures.
pub const ROWS: &[Row<ClusterSetup>] = &[Row {
    name: "failover",
    title: "6 nodes: time from the last reply of a primary that is killed to the first reply of \
            its replica",
    measure,
}];

/// The values of `--without-majority`, and the longest time in seconds that a client may wait.
const MODES: [(&str, f64); 2] = [("serve", 1.0), ("stop", 1.5)];

fn measure(setup: &ClusterSetup) -> Result<RowOutcome, BenchError> {
    let columns = vec!["runs", "min ms", "median ms", "max ms"];
    let mut row_result =
        RowResult { table: Table { columns, lines: Vec::new() }, ..RowResult::default() };
    for (mode, goal) in MODES {
        let plan = ClusterPlan::replicated(&format!("--without-majority {mode}"));
        let mut nodes = start_cluster(setup, plan)?;
        let mut random = Random::new(setup.seed);
        // Index 1 has the runs in which the leader is killed too.
        let mut waits = [Vec::new(), Vec::new()];
        for run in 1..=setup.runs {
            let has_leader = run % 3 == 0;
            let wait = kill_primary(&mut nodes, has_leader, &mut random)?;
            print_status(&format!("{run} of {}, {mode}: {} ms", setup.runs, wait.as_millis()));
            waits[usize::from(has_leader)].push(wait.as_secs_f64() * 1000.0);
        }
        let longest = waits.iter().flatten().copied().fold(0.0, f64::max);
        if longest > goal * 1000.0 {
            let log_folder = setup.log_folder.join(mode);
            nodes
                .directory()
                .save_logs(&log_folder, &format!("a failover took {longest:.0} ms"))?;
            row_result.notes.push(format!("the logs of the nodes are in {}", log_folder.display()));
        }
        row_result.ratios.push(Ratio {
            name: format!("longest wait in seconds, {mode}"),
            value: longest / 1000.0,
            goal: Some(Goal::AtMost(goal)),
            interval: None,
        });
        let lines = waits.into_iter().zip(["", "+leader"]).filter(|(waits, _)| !waits.is_empty());
        let lines = lines.map(|(waits, also)| (format!("{mode}{also}"), figures(waits)));
        row_result.table.lines.extend(lines);
    }
    Ok(RowOutcome::Measured(row_result))
}

/// The number of waits, and the shortest, median and longest one. There must be at least one.
pub fn figures(waits: Vec<f64>) -> Vec<f64> {
    let shortest = waits.iter().copied().fold(f64::INFINITY, f64::min);
    let longest = waits.iter().copied().fold(0.0, f64::max);
    vec![waits.len() as f64, shortest, median(waits), longest]
}

/// Kills a random primary, and with `also_leader` also the leader, which is a different node. A
/// client at a third node reads and writes one key of this primary. Returns the time between the
/// client's last reply before the failover and its first reply afterwards. Restarts the killed
/// nodes before it returns.
fn kill_primary(
    nodes: &mut Cluster,
    also_leader: bool,
    random: &mut Random,
) -> Result<Duration, BenchError> {
    let leader = nodes.leader()?;
    let groups = nodes.groups()?;
    // A group must not lose both of its nodes.
    let others: Vec<&Vec<usize>> = groups.iter().filter(|group| !group.contains(&leader)).collect();
    let primary = others[random.below(others.len() as u32) as usize][0];
    let killed = if also_leader { vec![primary, leader] } else { vec![primary] };
    let survivor = (0..nodes.nodes.len()).find(|index| !killed.contains(index));
    let survivor = survivor.expect("at least one node survives");
    let number = key_number_of(nodes, primary)?;
    let target = nodes.nodes[survivor].address();
    let mut client = OperationClient::connect(target)?;
    // A node closes the connection if its own lease expires, which only adds to the wait.
    let mut is_served = || match client.execute(number, &WRITE_AND_READ) {
        Err(KitError::Failed(_)) => {
            client = OperationClient::connect(target)?;
            Ok(false)
        }
        result => result,
    };
    // The time since the last heartbeat should be random.
    let started = Instant::now();
    let warm_up = Duration::from_millis(u64::from(50 + random.below(200)));
    while !is_served()? || started.elapsed() < warm_up {
        check_deadline(started)?;
    }
    let last_reply = Instant::now();
    killed.iter().for_each(|index| nodes.nodes[*index].signal("KILL"));
    while !is_served()? {
        check_deadline(last_reply)?;
        std::thread::sleep(RETRY_PAUSE);
    }
    let wait = last_reply.elapsed();
    restart_all(nodes, &killed)?;
    nodes.await_healthy()?;
    Ok(wait)
}

fn check_deadline(since: Instant) -> Result<(), BenchError> {
    if since.elapsed() < WAIT_MAX {
        return Ok(());
    }
    Err(BenchError::Violation(format!("no failover within {} s", WAIT_MAX.as_secs())))
}

const WRITE_AND_READ: [ClientOperation; 2] =
    [ClientOperation::Set(StoredValue::Value(1), 0), ClientOperation::Read];
/// Far longer than any failover.
const WAIT_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(1);
