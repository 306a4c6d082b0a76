//! Where the nodes of a cluster run: zones, copied directories, blocked workers, and the addresses
//! that clients get.

mod names;

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use ringcache_test_support::cluster::{Cluster, status};
use ringcache_test_support::text;
use serde_json::Value;

use crate::server::{Connection, run_ringcached, skip};
use crate::wait::await_that;

const RECORDS: usize = 50;
/// Holds the thread whose id is the argument, until its input ends.
const HOLD: &str = "import ctypes, sys
ptrace, thread = ctypes.CDLL(None).ptrace, int(sys.argv[1])
SEIZE, INTERRUPT = 0x4206, 0x4207
print(ptrace(SEIZE, thread, None, None) == 0 == ptrace(INTERRUPT, thread, None, None), flush=True)
sys.stdin.read()";

fn fill(client: &mut Connection) {
    for key in 0..RECORDS {
        await_that("the key is served", || client.ask(&format!("ms {key} 1\r\nx")) == "HD");
    }
}

fn assert_filled(client: &mut Connection) {
    for key in 0..RECORDS {
        await_that("the record is there", || client.ask(&format!("mg {key}")) == "HD");
    }
}

/// The line of `config get cluster` that has the nodes.
fn discover(client: &mut Connection) -> String {
    client.send("config get cluster\r\n");
    text(&client.receive_until(b"END\r\n")).lines().nth(2).unwrap_or_default().to_owned()
}

/// Starts each node with its own flags.
fn formed_with(common: &[&str], own: &[&[&str]]) -> Cluster {
    let mut nodes = Cluster::new(own.len(), &[]);
    for (at, own) in own.iter().enumerate() {
        nodes.flags = [&["-t", "1"], common, own].concat().iter().map(|it| (*it).into()).collect();
        nodes.start(at);
    }
    nodes.await_that("the cluster is formed", |status| status["slots_without_group"] == 0);
    nodes
}

fn member<'s>(status: &'s Value, address: &Value) -> &'s Value {
    let mut nodes = status["nodes"].as_array().expect("a list").iter();
    nodes.find(|node| node["address"] == *address).expect("it is a member")
}

fn has_problem(status: &Value, kind: &str) -> bool {
    let problems = status["verdict"]["problems"].as_array();
    problems.is_some_and(|all| all.iter().any(|problem| problem["kind"] == kind))
}

#[test]
fn a_replica_is_in_another_zone_or_on_another_machine() {
    for flag in ["zone", "machine"] {
        let [a, b] = ["a", "b"].map(|name| format!("--{flag}={name}"));
        let nodes = formed_with(&["--replicas=1"], &[&[&a], &[&a], &[&b], &[&b]]);
        // The topology has the places only after its format has risen.
        nodes.await_that("the places are known", |status| {
            status["nodes"].as_array().expect("a list").iter().all(|node| node[flag].is_string())
        });
        let status = status(nodes.node(0));
        for group in status["groups"].as_array().expect("a list") {
            let places = [&group["primary"], &group["replicas"][0]];
            let [primary, replica] = places.map(|address| &member(&status, address)[flag]);
            assert!(primary.is_string() && replica.is_string() && primary != replica, "{status}");
        }
    }
}

#[test]
fn clients_get_the_advertised_address() {
    let nodes = formed_with(&[], &[&["--advertise-client=192.0.2.1:7"], &[]]);
    let mut client = nodes.node(1).connect();
    await_that("it is listed", || discover(&mut client).contains("192.0.2.1|192.0.2.1|7"));
}

#[test]
fn a_replica_takes_over_from_a_blocked_worker_until_it_runs_again() {
    let flags = ["-t", "2", "--replicas=1", "--replication-mode=semi-sync"];
    let nodes = formed_with(&flags, &[&[], &[], &["--witness"]]);
    let is_in_sync = |status: &Value| status["groups"][0]["in_sync"] == 1;
    nodes.await_that("the replica is in sync", is_in_sync);
    let mut client = nodes.node(2).connect();
    fill(&mut client);
    let primary = status(nodes.node(2))["groups"][0]["primary"].clone();
    let pid = nodes.node(usize::from(primary == nodes.address(1))).pid();
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).expect("it runs").flatten();
    let worker = threads.find(|thread| {
        fs::read_to_string(thread.path().join("comm")).is_ok_and(|it| it.starts_with("worker-1"))
    });
    let mut holder = Command::new("python3");
    holder.args(["-c", HOLD]).arg(worker.expect("it has two workers").file_name());
    let Ok(mut holder) = holder.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn() else {
        return skip("python3 is not installed");
    };
    let answer = BufReader::new(holder.stdout.take().expect("it is piped")).lines().next();
    let is_held = answer.is_some_and(|line| line.is_ok_and(|line| line == "True"));
    if is_held {
        await_that("the replica has taken over", || {
            status(nodes.node(2))["groups"][0]["primary"] != primary
        });
        assert_filled(&mut client);
    }
    // This closes its input.
    holder.wait().expect("it is a child process");
    if !is_held {
        return skip("ptrace is not allowed");
    }
    nodes.await_that("the node is a replica", is_in_sync);
}

#[test]
fn a_node_with_a_copied_directory_exits_and_changes_nothing() {
    let mut nodes = Cluster::new(5, &["-t", "1"]);
    nodes.form_first(4);
    let mut client = nodes.node(0).connect();
    fill(&mut client);
    for is_voter in [true, false] {
        let before = status(nodes.node(0));
        let votes = |at: &usize| member(&before, &nodes.address(*at).into())["is_voter"] == true;
        let original = (0..4).find(|at| votes(at) == is_voter).expect("three of four vote");
        let copy = nodes.voter_directory(4).with_extension(original.to_string());
        let mut command = Command::new("cp");
        command.arg("-a").arg(nodes.voter_directory(original)).arg(&copy);
        assert!(command.status().expect("cp is installed").success());
        let flags = format!(
            "-l 127.0.0.1 -p -1 --admin-socket off -t 1 --cluster {} --replication-port {} \
             --cluster-dir {}",
            nodes.list(4),
            nodes.ports[4],
            copy.display()
        );
        let output = run_ringcached(&flags.split(' ').collect::<Vec<_>>());
        let expected = format!("at {} have copies of the same", nodes.address(original));
        assert!(!output.status.success() && text(&output.stderr).contains(&expected), "{output:?}");
        nodes.await_that("the copy is forgotten", |it| !has_problem(it, "copied_directory"));
        assert_eq!(status(nodes.node(0))["nodes"].as_array().map(Vec::len), Some(4));
        assert_filled(&mut client);
    }
}
