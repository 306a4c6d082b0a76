//! The verdict on a cluster, as operators see it: `ringctl`, the probes, the metrics and the log.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use ringcache_test_support::cluster::{Cluster, status};
use ringcache_test_support::http::get;
use ringcache_test_support::proxy::Proxy;
use ringcache_test_support::text;
use serde_json::Value;

use crate::server::{Directory, Server, ringctl_path};
use crate::wait::{await_that, await_value};

/// The exit code, stdout and stderr of `ringctl cluster`.
fn ringctl(node: &Server, words: &str) -> (i32, String, String) {
    let output = node.ringctl(&["cluster"].into_iter().chain(words.split(' ')).collect::<Vec<_>>());
    (output.status.code().expect("no signal"), text(&output.stdout), text(&output.stderr))
}

/// Goal: without a majority the topology has dead primaries as up, but nothing shows them so.
#[test]
fn all_views_agree_on_the_keys_that_fail() {
    let mut nodes = Cluster::formed(5, &["--http", "-1", "-t", "1"]);
    nodes.await_that("all is well", |status| status["verdict"]["health"] == "healthy");
    (2..5).for_each(|at| nodes.node(at).signal("STOP"));
    (2..5).for_each(|at| nodes.kill(at));
    nodes.await_that("the failures are known", |status| {
        status["verdict"]["summary"] == "Commands for 60 % of the keys fail."
    });
    let (node, slots) = (nodes.node(0), &status(nodes.node(0))["verdict"]["failing_slots"]);
    let (code, table, _) = ringctl(node, "status");
    assert!(code == 5 && table.starts_with("failing: Commands for 60 %"), "{table}");
    let row = table.lines().find(|line| line.starts_with(&nodes.address(4))).expect("a row");
    assert!(row.contains("down") && table.contains("ringctl cluster recover"), "{table}");
    assert_eq!(ringctl(node, "status --json").2, "");

    let unready = format!("commands for the keys of {slots} of 16384 slots fail at this node\n");
    assert_eq!(get(node, "/readyz", &[]), (503, unready));
    assert_eq!(get(node, "/readyz?scope=node", &[]).0, 200);
    assert_eq!(get(node, "/readyz?scope=nod", &[]).0, 400);
    let metrics = get(node, "/metrics", &[]).1;
    for series in ["health{state=\"failing\"} 1", "nodes{state=\"up\"} 2", "has_majority 0"] {
        assert!(metrics.contains(&format!("\nringcache_cluster_{series}\n")), "{series}");
    }
    assert!(metrics.contains(&format!("\nringcache_cluster_unserved_slots {slots}\n")));
    assert!(get(node, "/api/overview", &[]).1.contains("60 % of the keys fail"));
    await_value(|| node.stderr(), |log| log.contains("the cluster is failing"));

    let (code, _, reason) = ringctl(node, "wait --timeout 0");
    assert!(code == 1 && reason.contains("there is no quorum"), "{reason}");
    let (code, _, reasons) = ringctl(node, "drain");
    assert!(code == 1 && reasons.starts_with("waiting: there is no quorum"), "{reasons}");

    nodes.kill(1);
    await_value(|| get(nodes.node(0), "/readyz?scope=node", &[]).0, |code| *code == 503);
}

#[test]
fn wait_outlasts_the_start_of_a_node_and_of_its_cluster() {
    let (mut nodes, directory) =
        (Cluster::new(2, &["--replicas", "1", "-t", "1"]), Directory::create());
    let socket = directory.path().join("socket");
    let mut command = Command::new(ringctl_path());
    command.arg("--socket").arg(&socket).args(["cluster", "wait", "--timeout", "60"]);
    let mut wait = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("ringctl");
    let mut reasons =
        BufReader::new(wait.stderr.take().expect("a pipe")).lines().map_while(Result::ok);
    assert!(reasons.any(|reason| reason.starts_with("waiting: cannot connect")));
    nodes.start(0);
    std::os::unix::fs::symlink(nodes.node(0).admin.socket(), &socket).expect("a writable folder");
    assert!(reasons.any(|reason| reason.contains("no cluster yet")));
    let (code, table, _) = ringctl(nodes.node(0), "status");
    assert!(code == 5 && table.starts_with("failing: ") && table.contains("waits_for"), "{table}");
    nodes.start(1);
    assert!(wait.wait().expect("a child process").success());

    // Both nodes are on this machine.
    let (code, table, _) = ringctl(nodes.node(0), "repair");
    assert!(code == 0 && table.contains("one machine.\n\nexposed: All keys"), "{table}");
    assert_eq!(status(nodes.node(0))["groups"][0]["in_sync"], 1);
    nodes.kill(1 - nodes.primary());
    let primary = nodes.running().next().expect("it runs");
    await_value(|| ringctl(primary, "status"), |(code, ..)| *code == 4);
}

#[test]
fn wait_fails_at_once_without_a_cluster() {
    let (code, _, reason) = ringctl(&Server::ringcached(&[]), "wait");
    assert!(code == 1 && reason.contains("without --cluster"), "{reason}");
}

#[test]
fn a_voter_can_be_drained_while_another_node_is_down() {
    let mut nodes = Cluster::formed(4, &["-t", "1"]);
    nodes.kill(3);
    let (code, _, reasons) = ringctl(nodes.node(2), "drain");
    assert_eq!(code, 0, "{reasons}");
}

#[test]
fn repair_spreads_groups_over_machines_that_were_added() {
    let mut nodes = Cluster::new(4, &["--replicas", "1", "-t", "1", "--machine", "old"]);
    nodes.form_first(2);
    assert_eq!(ringctl(nodes.node(0), "set balance off").0, 0);
    assert_eq!(ringctl(nodes.node(0), "wait").0, 0);
    assert_eq!(status(nodes.node(0))["verdict"]["problems"][0]["kind"], "shared_machine");
    for (at, machine) in [(2, "second"), (3, "third")] {
        *nodes.flags.last_mut().expect("flags") = machine.to_owned();
        nodes.start_with(at, &nodes.list(2));
    }
    nodes.await_that("they have joined", |status| status["nodes"][3]["is_up"] == true);
    let (code, table, reasons) = ringctl(nodes.node(3), "repair");
    assert!(
        code == 0 && table.starts_with("The nodes of each group are spread"),
        "{table}{reasons}"
    );
    assert_eq!(status(nodes.node(3))["verdict"]["next_failures"][1]["lost_slots"], 0, "{table}");
}

/// The text of the problem of this kind, or none.
fn problem(status: &Value, kind: &str) -> String {
    let mut all = status["verdict"]["problems"].as_array().into_iter().flatten();
    all.find(|problem| problem["kind"] == kind).map_or(String::new(), |it| it["text"].to_string())
}

/// Goal: a firewall that spares open connections is named before it matters, and when it does.
#[test]
fn failures_that_heartbeats_miss_are_named() {
    let mut nodes = Cluster::new(2, &["-t", "1"]);
    nodes.proxies = nodes.ports.iter().copied().map(Proxy::start).collect();
    nodes.form();
    let is_healthy = |it: &Value| it["verdict"]["health"] == "healthy" && it["format"] == 4;
    nodes.await_that("all is well", is_healthy);
    let (key, link) = (nodes.key_of(1), format!("{} -> {}", nodes.address(0), nodes.address(1)));
    nodes.proxies[1].set_refusing(true);
    nodes.await_that("both warn", |status| problem(status, "connections_fail").contains(&link));
    assert_eq!(ringctl(nodes.node(0), "wait --timeout 0").0, 1);
    await_value(|| nodes.node(0).stderr(), |log| log.contains("only the open connections"));

    let mut client = nodes.node(0).connect();
    let mut write = || client.ask(&format!("set {key} 0 0 1\r\nx"));
    for (at, share) in [(0, "Commands for 50 % of the keys fail."), (1, "fail at other nodes")] {
        await_that("the failures count", || {
            assert!(write().starts_with("SERVER_ERROR"));
            let status = status(nodes.node(at));
            problem(&status, "commands_fail").contains(&link)
                && status["verdict"]["summary"].to_string().contains(share)
        });
    }
    nodes.proxies[1].set_refusing(false);
    await_that("the key is served", || write() == "STORED");
    nodes.await_that("all is well again", is_healthy);
}

#[test]
fn nodes_of_one_size_form_a_group_and_a_small_replica_is_named() {
    let formed = |sizes: &[&str]| {
        let mut nodes = Cluster::new(sizes.len(), &[]);
        for (at, size) in sizes.iter().enumerate() {
            let flags = format!("-t 1 --replicas 1 --balance off --machine m{at} -m {size}");
            nodes.flags = flags.split(' ').map(str::to_owned).collect();
            nodes.start(at);
        }
        nodes.await_formed();
        nodes
    };
    let mut groups = formed(&["64", "8", "64", "8"]).groups().unwrap();
    groups.iter_mut().for_each(|group| group.sort_unstable());
    assert_eq!(groups, [[0, 2], [1, 3]]);

    let nodes = formed(&["64", "8"]);
    let (mut client, value) = (nodes.node(0).connect(), "x".repeat(100_000));
    for key in 0..160 {
        let set = format!("set {key} 0 0 100000\r\n{value}");
        await_that("it is stored", || client.ask(&set) == "STORED");
    }
    nodes.await_that("the loss is known", |status| {
        let lost = status["verdict"]["next_failures"][0]["lost_slots"].as_u64();
        problem(status, "small_replica").contains(&nodes.address(1))
            && lost.is_some_and(|slots| (7000..10_000).contains(&slots))
    });
    let (code, answer, _) = ringctl(nodes.node(0), "wait");
    assert!(code == 0 && answer.contains("no room") && answer.contains("are lost"), "{answer}");
}
