//! What moves, failovers, restarts and settings do to locks.

use std::fs;
use std::process::Command;

use ringcache_cluster::locks::floor_at;
use ringcache_test_support::cluster::{Cluster, status};
use ringcache_test_support::process::Signal;
use ringcache_test_support::text;
use serde_json::Value;

use super::{acquire, await_granted, formed, keys, look, renew};
use crate::server::{Connection, run};
use crate::wait::{await_that, await_value};

fn is_in_sync(status: &Value) -> bool {
    status["groups"].as_array().is_some_and(|all| all.iter().all(|group| group["in_sync"] == 1))
}

/// The index of the primary that has the key.
fn primary_of(nodes: &Cluster, key: &str) -> usize {
    let primary = nodes.json(&format!("explain {key}"))["node"].take();
    (0..nodes.ports.len()).find(|at| primary == nodes.address(*at)).expect("it has one")
}

/// Repeats a renewal until no error of a failover answers it.
fn renew_patiently(client: &mut Connection, key: &str, token: u64) -> String {
    await_value(|| renew(client, key, token), |reply| !reply.starts_with("SERVER_ERROR"))
}

#[test]
fn moves_and_a_semi_sync_failover_keep_locks() {
    let flags = ["--replicas", "1", "--replication-mode", "semi-sync", "--balance", "off"];
    let mut nodes = formed(4, &flags);
    nodes.await_that("the replicas are in sync", is_in_sync);
    let (mut client, keys) = (nodes.node(0).connect(), keys("job"));
    let tokens: Vec<u64> = keys.iter().map(|key| await_granted(&mut client, key, 30)).collect();
    let target = keys.iter().map(|key| primary_of(&nodes, key)).find(|at| *at != 0).expect("two");
    nodes.command(&format!("move 0-16383 {}", nodes.address(target))).expect("it has a group");
    nodes.await_that("the slots have moved", |status| {
        let groups = status["groups"].as_array().expect("a list");
        groups.iter().any(|group| group["slots"] == 16384) && is_in_sync(status)
    });
    let verified = nodes.node(target).ringctl(&["verify", "--with", &replica_of(&nodes, &keys[0])]);
    assert!(verified.status.success(), "{}", text(&verified.stdout));
    nodes.kill(target);
    for (key, token) in keys.iter().zip(tokens) {
        assert_eq!(renew_patiently(&mut client, key, token), "HD", "{key}");
        assert_eq!(client.ask(&format!("md {key} C{token}")), "HD");
        assert!(acquire(&mut client, key, 30).expect("it is free, and not quiet") > token);
    }
}

fn replica_of(nodes: &Cluster, key: &str) -> String {
    nodes.json(&format!("explain {key}"))["replicas"][0].as_str().expect("it has one").to_owned()
}

#[test]
fn an_async_failover_and_a_missing_majority_grant_nothing() {
    let mut nodes = formed(3, &["--replicas", "1", "--lock-ttl-max", "3600"]);
    nodes.await_that("the replica is in sync", is_in_sync);
    let (key, primary) = ("lock:job", primary_of(&nodes, "lock:job"));
    let heir = (0..3).find(|at| nodes.address(*at) == replica_of(&nodes, key)).expect("a node");
    let mut client = nodes.node(heir).connect();
    let [token, brief] = [key, "lock:brief"].map(|key| await_granted(&mut client, key, 3600));
    await_that("the replica has both", || nodes.node(heir).stat_number("curr_items") == 2);
    nodes.kill(primary);
    nodes.await_that("all slots are quiet", |status| status["locks"]["quiet_slots"] == 16384);
    assert_eq!(renew_patiently(&mut client, key, token), "NF");
    assert_eq!(acquire(&mut client, "lock:other", 5), Err("NS c0".to_owned()));
    let release = client.ask(&format!("md lock:brief C{brief}"));
    assert_eq!(release, "NF", "the former primary may have granted it again");
    assert_eq!(client.ask("mg lock:brief"), "EN");
    let problems = status(nodes.node(heir))["verdict"]["problems"].to_string();
    assert!(problems.contains("quiet_locks"), "{problems}");

    nodes.kill(3 - primary - heir);
    let (held, fails) = (look(&mut client, key), |reply: &String| reply.contains("no majority"));
    await_value(|| acquire(&mut client, "lock:other", 5).expect_err("nothing is granted"), fails);
    assert!(fails(&client.ask(&format!("delete {key}"))) && look(&mut client, key) == held);
    assert_eq!(client.ask("set value 0 0 1\r\nx"), "STORED", "other keys are served");
}

/// Goal: one node is enough. The floor is what a clock that is 36 hours ahead would have given.
#[test]
fn a_single_node_is_quiet_after_a_crash_and_its_tokens_grow() {
    let mut nodes = formed(1, &["--lock-ttl-max", "1"]);
    let mut client = nodes.node(0).connect();
    let floor = await_granted(&mut client, "lock:job", 1) + (1 << 40);
    nodes.set("lock-floor", &floor.to_string());
    let first = await_granted(&mut client, "lock:job", 1);
    assert!(first > floor);
    nodes.set("lock-floor", "0");
    nodes.kill(0);
    nodes.start(0);
    assert!(await_granted(&mut nodes.node(0).connect(), "lock:job", 1) > first);
    assert!(nodes.node(0).stat_number("ringcache_lock_quiet_refusals") > 0);
}

#[test]
fn owners_keep_their_locks_through_a_restart_with_a_memory_file() {
    let mut nodes = formed(1, &["-e", "{node}.memory", "--lock-ttl-max", "3600"]);
    let token = await_granted(&mut nodes.node(0).connect(), "lock:job", 3600);
    nodes.nodes[0].stop_with(Signal::USR1).unwrap();
    nodes.start(0);
    let mut client = nodes.node(0).connect();
    assert_eq!(renew_patiently(&mut client, "lock:job", token), "HD");
    assert!(acquire(&mut client, "lock:job", 5).is_err());
    assert!(acquire(&mut client, "lock:other", 5).expect("nothing is quiet") > token);
}

#[test]
fn a_running_cluster_gets_locks_when_no_node_holds_its_format_back() {
    let mut nodes = Cluster::new(3, &["--cluster-format", "2", "-t", "1"]);
    nodes.form();
    let refusal = nodes.command("set lock-prefix lock:").expect_err("the format is too old");
    assert!(refusal.contains("format 3") && refusal.contains(&nodes.address(1)), "{refusal}");
    let mut client = nodes.node(0).connect();
    assert_eq!(client.ask("set lock:job 0 0 1\r\nx"), "STORED", "it is an ordinary key");
    nodes.flags.drain(..2);
    (0..3).for_each(|at| nodes.kill(at));
    (0..3).for_each(|at| nodes.start(at));
    nodes.await_that("it announces the rise", |it| it.to_string().contains("2 to 4 in about 24 h"));
    await_that("all nodes accept the format", || nodes.command("set read-lag 100ms").is_ok());
    nodes.await_that("the format has risen", |it| {
        it["format"] == 4 && it["slots_without_group"] == 0
    });
    let mut client = nodes.node(0).connect();
    await_that("a value is stored", || client.ask("set lock:job 0 0 1\r\nx") == "STORED");
    nodes.set("lock-ttl-max", "1");
    nodes.set("lock-prefix", "lock:");
    assert!(await_granted(&mut client, "lock:job", 1) < 1 << 53, "the old value is no lock");
    nodes.set("lock-prefix", "off");
    await_that("it is ordinary again", || client.ask("set lock:job 0 0 1\r\nx") == "STORED");
}

/// Goal: a restored copy of the voter's files or of etcd repeats no token.
#[test]
fn tokens_grow_after_the_state_is_restored_from_a_copy() {
    let mut nodes = formed(1, &["--lock-ttl-max", "1"]);
    let (state, copy) = (nodes.voter_directory(0), nodes.directory().path().join("copy"));
    assert!(run(Command::new("cp").arg("-a").arg(&state).arg(&copy)).status.success());
    for seconds in ["2", "1", "2", "1"] {
        nodes.set("lock-ttl-max", seconds);
    }
    let before = await_granted(&mut nodes.node(0).connect(), "lock:job", 1);
    await_that("the clock has passed these generations", || {
        floor_at(nodes.node(0).stat_number("time")) > before
    });
    nodes.kill(0);
    fs::remove_dir_all(&state).and_then(|()| fs::rename(&copy, &state)).expect("they exist");
    nodes.start(0);
    assert!(await_granted(&mut nodes.node(0).connect(), "lock:job", 1) > before);
}
