//! One real voter among many imitated nodes. `bench/large` runs clusters of real ones.

mod imitations;

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use std::{fs, thread};

use imitations::Imitations;
use ringcache_cluster::ClusterId;
use ringcache_test_support::cluster::{Cluster, status};
use ringcache_test_support::etcd::EtcdCluster;
use ringcache_test_support::text;
use serde_json::Value;

use crate::server::run_limited;
use crate::wait::await_value;

fn count_up(status: &Value) -> u64 {
    let nodes = status["nodes"].as_array().into_iter().flatten();
    nodes.filter(|node| node["is_up"] == true).count() as u64
}

/// Node 0 is the voter, and node 1 has not started.
fn with_imitations(count: u64, flags: &[&str], etcd: Option<String>) -> (Cluster, Imitations) {
    let mut nodes = Cluster::new(2, &[&["-t", "1"], flags].concat());
    nodes.etcd = etcd;
    nodes.start_with(0, &nodes.list(1));
    let formed = await_value(|| status(nodes.node(0)), |status| status["format"] == 4);
    let id = u64::from_str_radix(formed["cluster"].as_str().expect("an id"), 16).expect("digits");
    let imitations = Imitations::start(count, ClusterId(id), &nodes.address(0));
    await_value(|| count_up(&status(nodes.node(0))), |up| *up == count + 1);
    (nodes, imitations)
}

#[test]
fn tools_summarize_a_large_cluster_and_a_node_without_descriptors_stays_out() {
    let (nodes, imitations) = with_imitations(69, &["--balance", "off"], None);
    let voter = nodes.node(0);
    let shown = |command: &[&str]| text(&voter.ringctl(command).stdout);
    let has_row = |table: &str, row: &str| {
        table.lines().any(|line| line.split_whitespace().take(3).eq(row.split(' ')))
    };
    let is_calm = |table: &String| table.contains("No node needs attention");
    let table = await_value(|| shown(&["cluster", "status"]), is_calm);
    assert!(has_row(&table, "zone1 23 23") && table.lines().count() < 25, "{table}");
    imitations.shared.dead.store(40, Relaxed);
    let has_noticed = |table: &String| table.contains("39 nodes need attention");
    let table = await_value(|| shown(&["cluster", "status"]), has_noticed);
    assert!(has_row(&table, "zone1 23 10") && table.matches("  down").count() == 32, "{table}");
    await_value(|| shown(&["top"]), |top| top.contains("Zone zone1: 10 of 23 nodes are up"));
    imitations.shared.dead.store(0, Relaxed);
    await_value(|| count_up(&status(voter)), |up| *up == 70);

    let flags = nodes.member_flags(1, &nodes.list(1));
    let flags: Vec<&str> = flags
        .iter()
        .map(String::as_str)
        .chain(["-t", "1", "-l", "127.0.0.1", "-p", "-1"])
        .collect();
    let refused = run_limited(200, &flags);
    let log = text(&refused.stderr);
    assert!(!refused.status.success() && log.contains("raise the limit (ulimit -n"), "{log}");
    voter.connect().set("key", "value");
}

#[test]
#[ignore = "it needs a quiet machine"]
fn etcd_carries_256_nodes() {
    let Some(mut etcd) = EtcdCluster::installed() else { return };
    etcd.start().expect("it is installed");
    let flags = ["--balance", "off", "-l", "127.0.0.1"];
    let (mut nodes, imitations) = with_imitations(255, &flags, Some(etcd.cluster_url("large")));
    nodes.start(1);
    let is_refused = |it: &Value| it["rejected"].as_str().is_some_and(|it| it.contains("of 256"));
    await_value(|| status(nodes.node(1)), is_refused);
    imitations.shared.dead.store(101, Relaxed);
    await_value(|| count_up(&status(nodes.node(1))), |up| *up == 157);
}

/// Prints the figure of docs/large-clusters.md, which has the command.
#[test]
#[ignore = "it measures"]
fn a_voter_of_a_thousand_nodes() {
    let (nodes, imitations) = with_imitations(1023, &["--replicas", "1"], None);
    let groups = || status(nodes.node(0))["groups"].as_array().map_or(0, Vec::len);
    await_value(groups, |count| *count >= 511);
    let read = || {
        let stat = fs::read_to_string(format!("/proc/{}/stat", nodes.node(0).pid())).expect("runs");
        let ticks = stat.split(' ').skip(13).take(2).filter_map(|it| it.parse::<f64>().ok());
        (Instant::now(), ticks.sum::<f64>(), imitations.shared.messages.load(Relaxed))
    };
    let before = read();
    thread::sleep(Duration::from_secs(20));
    let after = read();
    let seconds = (after.0 - before.0).as_secs_f64();
    let (percent, rate) = ((after.1 - before.1) / seconds, (after.2 - before.2) as f64 / seconds);
    println!("{rate:.0} messages/s take {percent:.0} % of a core");
    assert_eq!(count_up(&status(nodes.node(0))), 1024);
}
