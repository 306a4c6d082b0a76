//! The row for full caches: their hits before and after each event.

use ringcache_test_support::application::Application;
use ringcache_test_support::cluster::{Cluster, health::imbalance};
use ringcache_test_support::process::Signal;

use super::ClusterSetup;
use super::nodes::{ClusterPlan, start_cluster};
use crate::compare::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
use crate::error::BenchError;
use crate::progress::print_status;

/// The rows that this module measures.
pub const ROWS: &[Row<ClusterSetup>] = &[Row {
    name: "warmth",
    title: "2 full groups: hits before and right after each event",
    measure,
}];

const MEMORY_MIB: u64 = 16;
/// The bytes of a value, and the MiB of flash on each node.
const LOADS: [(usize, u64); 5] = [(100, 0), (4000, 0), (100_000, 0), (4000, 64), (100_000, 64)];

type Event = fn(&mut Cluster) -> Result<(), BenchError>;

const EVENTS: [(&str, Event); 6] = [
    ("crash", |nodes| restart(nodes, nodes.primary(), Signal::KILL)),
    ("stop", |nodes| restart(nodes, nodes.primary(), Signal::TERM)),
    ("rolling, primaries first", |nodes| roll(nodes, [0, 1], Signal::TERM)),
    ("rolling, replicas first", |nodes| roll(nodes, [1, 0], Signal::TERM)),
    ("warm restart", |nodes| roll(nodes, [0, 1], Signal::USR1)),
    ("growth", |nodes| {
        (0..2).try_for_each(|_| nodes.add())?;
        nodes.await_that("three groups have equal shares", |status| imbalance(status, 3).is_none());
        Ok(())
    }),
];

fn measure(setup: &ClusterSetup) -> Result<RowOutcome, BenchError> {
    let mut table = Table { columns: vec!["% before", "% after"], lines: Vec::new() };
    let mut ratios = Vec::new();
    for (value_bytes, flash_mib) in LOADS {
        let (mut flags, mut load) =
            (format!("-m {MEMORY_MIB} -e {{node}}.memory"), format!("{value_bytes} B"));
        if flash_mib > 0 {
            flags += &format!(" -o ext_path={{node}}.flash:{flash_mib}m");
            load += ", flash";
        }
        let mut nodes =
            start_cluster(setup, ClusterPlan { count: 4, ..ClusterPlan::replicated(&flags) })?;
        let mut application =
            Application::new((2 * (MEMORY_MIB + flash_mib)) << 20, &[value_bytes]);
        application.run(nodes.node(0), 4.0);
        let mut lowest = f64::INFINITY;
        for (name, event) in EVENTS {
            application.run(nodes.node(0), 1.0);
            nodes.await_healthy()?;
            let before = application.hits(nodes.node(0));
            event(&mut nodes)?;
            let after = application.hits(nodes.node(0));
            print_status(&format!("{load}, {name}: {before:.3} to {after:.3}"));
            table.lines.push((format!("{load}, {name}"), vec![100.0 * before, 100.0 * after]));
            lowest = lowest.min(after / before);
        }
        let name = format!("lowest share of the hits that was kept, {load}");
        ratios.push(Ratio { name, value: lowest, goal: Some(Goal::AtLeast(0.97)), interval: None });
    }
    Ok(RowOutcome::Measured(RowResult { table, ratios, ..RowResult::default() }))
}

fn restart(nodes: &mut Cluster, at: usize, signal: Signal) -> Result<(), BenchError> {
    if signal == Signal::KILL {
        nodes.kill(at)
    } else {
        nodes.nodes[at].stop_with(signal)?
    }
    nodes.try_start(at, &nodes.list(nodes.nodes.len()))?;
    Ok(nodes.await_healthy()?)
}

/// Restarts the members of all groups. The `order` has 0 for the primary.
fn roll(nodes: &mut Cluster, order: [usize; 2], signal: Signal) -> Result<(), BenchError> {
    let groups = nodes.groups()?;
    let mut members = order.iter().flat_map(|member| groups.iter().map(|group| group[*member]));
    members.try_for_each(|at| restart(nodes, at, signal))
}
