//! Nodes of a cluster with a wrong secret, voter file or clock. Goal: the records of the others are
//! never touched.

use std::fs;
use std::path::Path;

use ringcache_test_support::cluster::{Cluster, status};
use ringcache_test_support::records::{fill, read_filled};
use ringcache_test_support::text;

use crate::server::{Directory, run};
use crate::wait::await_that;

const KEYS: u64 = 300;

/// Forms a cluster of the first three of `count` nodes, and stores all records on the first one.
/// Also returns the records.
fn filled(count: usize, flags: &[&str]) -> (Cluster, Vec<String>) {
    let mut nodes = Cluster::new(count, &[&["-t", "1"], flags].concat());
    nodes.form_first(3);
    move_all(&nodes, 0);
    fill(&mut nodes.node(0).connect(), KEYS);
    let records = records(&nodes);
    (nodes, records)
}

fn move_all(nodes: &Cluster, to: usize) {
    let moved = nodes.node(0).ringctl(&["cluster", "move", "0-16383", &nodes.address(to)]);
    assert!(moved.status.success(), "{moved:?}");
}

fn records(nodes: &Cluster) -> Vec<String> {
    read_filled(&mut nodes.node(0).connect(), KEYS)
}

fn replace_files(from: &Path, to: &Path) {
    fs::remove_dir_all(to).and_then(|()| fs::create_dir(to)).expect("it is a folder of this test");
    for file in fs::read_dir(from).expect("it is a folder of this test").flatten() {
        fs::copy(file.path(), to.join(file.file_name())).expect("the folder was just created");
    }
}

/// Runs a node that must exit with an error, possibly before it has answered any request.
fn log_of_failed_start(nodes: &Cluster, at: usize) -> String {
    let output = run(&mut nodes.command_of(at, &["-t", "1"]));
    assert!(!output.status.success());
    text(&output.stderr)
}

#[test]
fn a_node_with_another_secret_stays_outside() {
    let directory = Directory::create();
    let secret = directory.path().join("secret");
    fs::write(&secret, "the secret of the cluster").expect("the folder was just created");
    let (mut nodes, before) = filled(4, &["--replication-secret", secret.to_str().expect("UTF-8")]);
    fs::write(&secret, "another secret altogether").expect("the file was just created");
    nodes.start_with(3, &nodes.list(3));
    let names_reason = |line: &str| line.contains(&nodes.address(0)) && line.contains("secret");
    await_that("the node names the reason", || nodes.node(3).stderr().lines().any(names_reason));
    assert!(status(nodes.node(3))["cluster"].is_null());
    assert_eq!(records(&nodes), before);
}

#[test]
fn a_node_with_an_old_voter_file_or_without_one_joins_again() {
    let (mut nodes, before) = filled(3, &[]);
    let (old, empty) = (Directory::create(), Directory::create());
    replace_files(&nodes.voter_directory(2), old.path());
    for (files, rate) in [(old, 7), (empty, 8)] {
        nodes.set("move-rate", &rate.to_string());
        nodes.kill(2);
        replace_files(files.path(), &nodes.voter_directory(2));
        nodes.start(2);
        nodes.await_that("it has joined", |status| {
            status["this_node"].is_string() && status["settings"]["move-rate"] == rate
        });
        assert_eq!(records(&nodes), before);
    }
}

#[test]
fn a_node_with_the_voter_file_of_another_cluster_names_both() {
    let (mut nodes, before) = filled(3, &[]);
    let mut other = Cluster::formed(3, &["-t", "1"]);
    let ids = [&nodes, &other].map(|nodes| status(nodes.node(0))["cluster"].clone());
    (0..3).for_each(|at| other.kill(at));
    nodes.kill(2);
    replace_files(&other.voter_directory(0), &nodes.voter_directory(2));
    let log = log_of_failed_start(&nodes, 2);
    assert!(ids.iter().all(|id| log.contains(id.as_str().expect("an id"))), "{ids:?}: {log}");
    assert_eq!(records(&nodes), before);
}

#[test]
fn records_pass_through_nodes_whose_clocks_are_a_day_off() {
    let (nodes, before) = filled(3, &["-o", "relaxed_privileges"]);
    let mut client = nodes.node(0).connect();
    for (at, seconds) in [(1, 86_400), (2, -86_400), (0, 0)] {
        assert_eq!(nodes.node(at).connect().ask(&format!("debugtime w{seconds}")), "OK");
        assert_eq!(client.ask(&format!("set latest {at} 600 1\r\nx")), "STORED");
        move_all(&nodes, at);
        assert_eq!(records(&nodes), before);
        assert_eq!(client.ask("mg latest f"), format!("HD f{at}"));
    }
}

/// Goal: a list with nodes of two clusters does not merge them, because that would lose keys.
#[test]
fn two_clusters_stay_apart() {
    let mut nodes = Cluster::new(3, &[]);
    let addresses: Vec<String> =
        nodes.ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    (0..2).for_each(|at| nodes.start_with(at, &addresses[at]));
    nodes.await_that("each node forms its own cluster", |status| status["cluster"].is_string());
    let names =
        [0, 1].map(|at| status(nodes.node(at))["cluster"].as_str().expect("an id").to_owned());
    let log = log_of_failed_start(&nodes, 2);
    assert!(names.iter().all(|name| log.contains(name)), "{names:?}: {log}");
}
