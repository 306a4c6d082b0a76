//! The row for false failovers: clients saturate all CPUs, and the cluster must not mistake a node
//! that waits for a CPU for a failed one.

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::server::ServerAddress;

use super::ClusterSetup;
use super::nodes::{ClusterPlan, start_cluster};
use crate::compare::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
use crate::error::BenchError;
use crate::faults::log::NodeLog;
use crate::figures::LoadResult;
use crate::load::{LoadPlan, measure as measure_load, preload};
use crate::process::MachineTime;

/// The rows that this module measures.
pub const ROWS: &[Row<ClusterSetup>] = &[Row {
    name: "false-failovers",
    title: "6 nodes, 300 connections that send without a pause: \
            nodes that were replaced without a failure",
    measure,
}];

fn measure(setup: &ClusterSetup) -> Result<RowOutcome, BenchError> {
    let nodes = start_cluster(setup, ClusterPlan::replicated(""))?;
    // Each node is loaded by its own client thread.
    let plan = LoadPlan { depth: DEPTH, duration: setup.saturation_time, ..LoadPlan::default() };
    preload(nodes.nodes[0].address(), &plan)?;
    let (before, started) = (nodes.topology()?, MachineTime::now()?);
    let load = |target: ServerAddress| measure_load(&target, &plan, None);
    let load = &load;
    let runs: Vec<LoadResult> = std::thread::scope(|scope| {
        let clients = nodes.targets().into_iter().map(|target| scope.spawn(move || load(target)));
        let clients: Vec<_> = clients.collect();
        let runs =
            clients.into_iter().map(|client| client.join().expect("a client does not panic"));
        runs.collect::<Result<_, _>>()
    })?;
    let busy = MachineTime::now()?.busy_since(&started);
    let epoch = |topology: &serde_json::Value| topology["epoch"].as_u64().unwrap_or(0);
    let (before, after) = (epoch(&before), epoch(&nodes.topology()?));
    let sum = |figure: fn(&LoadResult) -> f64| runs.iter().map(figure).sum::<f64>();
    let replaced = replaced(&nodes, before);
    let figures = vec![
        setup.saturation_time.as_secs_f64() / 60.0,
        busy * 100.0,
        sum(LoadResult::rate),
        sum(|run| run.figures.errors as f64),
        (after - before) as f64,
        replaced,
    ];
    Ok(RowOutcome::Measured(RowResult {
        table: Table { columns: COLUMNS.to_vec(), lines: vec![("6 nodes".to_string(), figures)] },
        ratios: vec![Ratio {
            name: "false failovers".to_string(),
            value: replaced,
            goal: Some(Goal::AtMost(0.0)),
            interval: None,
        }],
        ..RowResult::default()
    }))
}

/// How often a node was marked as down after this epoch.
fn replaced(nodes: &Cluster, epoch: u64) -> f64 {
    let mut known = std::collections::BTreeMap::new();
    nodes.nodes.iter().for_each(|node| known.extend(NodeLog::of(node).nodes_down()));
    let down: Vec<u64> = known.range(epoch..).map(|(_, down)| *down).collect();
    down.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).sum::<u64>() as f64
}

const COLUMNS: [&str; 6] =
    ["minutes", "CPU busy %", "requests/s", "errors", "changes", "false failovers"];
const DEPTH: usize = 16;
