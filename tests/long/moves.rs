//! Slots that move between the nodes of a cluster while clients read and write their keys.

use ringcache_test_support::cluster::health::is_balanced;
use ringcache_test_support::cluster::{CHANGE_TIMEOUT, Cluster, status};
use ringcache_test_support::error::or_panic;
use ringcache_test_support::records::{await_records, fill, read_filled};
use ringcache_test_support::text;
use ringcache_test_support::writers::Writers;
use serde_json::Value;

use crate::server::Directory;
use crate::wait::{await_some, holds_within};

/// Goal: a cluster grows while clients use it. They see no error, and no record is lost or returns.
#[test]
fn a_node_that_joins_receives_slots_with_their_records() {
    const FIXED_KEYS: u64 = 5_000;
    let mut nodes = Cluster::new(4, &["-t", "2", "-m", "64"]);
    nodes.form_first(3);
    let mut connection = nodes.node(0).connect();
    fill(&mut connection, FIXED_KEYS);
    let before = read_filled(&mut connection, FIXED_KEYS);
    let writers = Writers::at(&Vec::from_iter(nodes.running()));
    let list = nodes.list(3);
    nodes.start_with(3, &list);
    nodes.await_that("the new node has its share", |status| is_balanced(status, 4));
    let (records, failed) = writers.finish(nodes.node(3));
    assert_eq!(failed, 0);
    let mut connection = nodes.node(3).connect();
    assert_eq!(read_filled(&mut connection, FIXED_KEYS), before);
    await_records(&nodes.running().collect::<Vec<_>>(), FIXED_KEYS + records);
    assert!(nodes.node(3).stat_number("curr_items") > FIXED_KEYS / 5);
}

/// Goal: a node without replicas can be removed without losing a record.
#[test]
fn a_drained_node_hands_its_records_over() {
    const FIXED_KEYS: u64 = 3_000;
    let mut nodes = Cluster::formed(3, &["-t", "2", "-m", "64"]);
    let mut connection = nodes.node(0).connect();
    fill(&mut connection, FIXED_KEYS);
    let before = read_filled(&mut connection, FIXED_KEYS);
    let writers = Writers::at(&[nodes.node(0)]);
    writers.await_changes(100);
    let drained = nodes.node(2).ringctl(&["cluster", "drain"]);
    assert!(drained.status.success(), "{}", text(&drained.stderr));
    await_records(&[nodes.node(2)], 0);
    nodes.kill(2);
    let (_, failed) = writers.finish(nodes.node(0));
    assert_eq!(failed, 0);
    assert_eq!(read_filled(&mut connection, FIXED_KEYS), before);
    let status = status(nodes.node(0));
    assert_eq!(status["slots_without_group"], 0, "{status}");
}

/// Waits until slots with records move, and returns the current primary of one of the two groups:
/// `from_group` or `to_group`.
pub fn await_move(nodes: &Cluster, end: &str) -> usize {
    await_some("slots move", || {
        let status = status(nodes.running().next().expect("a node is running"));
        let mut handovers = status["handovers"].as_array().expect("a list").iter();
        let transfer = handovers.find(|handover| handover["from_group"].is_u64())?;
        let mut groups = status["groups"].as_array().expect("a list").iter();
        nodes.index_of(groups.find(|group| group["group"] == transfer[end])?["primary"].as_str()?)
    })
}

/// Kills one of the two primaries while slots move between them.
fn fail_during_move(end: &str) {
    let flags = ["-t", "1", "-m", "64", "--replicas", "1", "--replication-mode", "semi-sync"];
    let mut nodes = Cluster::new(6, &flags);
    nodes.form_first(4);
    nodes.await_that("replicas are in sync", |status| {
        status["groups"].as_array().is_some_and(|groups| {
            groups.len() == 2 && groups.iter().all(|group| group["is_degraded"] == false)
        })
    });
    let replica = or_panic(nodes.groups())[0][1];
    let writers = Writers::at(&[nodes.node(replica)]);
    let mut connection = nodes.node(replica).connect();
    fill(&mut connection, 5_000);
    let before = read_filled(&mut connection, 5_000);
    // Each move then takes about a second, so that the kill comes in the middle of one.
    let large = "x".repeat(50_000);
    for key in 0..150 {
        assert_eq!(connection.ask(&format!("set large{key} 0 0 50000\r\n{large}")), "STORED");
    }
    nodes.set("move-rate", "1");
    let list = nodes.list(4);
    (4..6).for_each(|at| nodes.start_with(at, &list));
    let victim = await_move(&nodes, end);
    nodes.kill(victim);
    nodes.await_that("all groups have their share", |status| is_balanced(status, 3));
    writers.finish(nodes.node(replica));
    assert_eq!(read_filled(&mut connection, 5_000), before);
}

/// Goal: no acknowledged write is lost, and no deleted key returns, if the source of a move fails.
#[test]
fn slots_move_although_their_node_fails() {
    fail_during_move("from_group");
}

/// Goal: no acknowledged write is lost, and no deleted key returns, if the target of a move fails.
#[test]
fn slots_move_although_the_new_node_fails() {
    fail_during_move("to_group");
}

/// Goal: imported records do not go to flash before they are sent to the target's slow replica.
/// That would cost it a full copy.
#[test]
fn an_import_waits_for_the_replica_of_its_target() {
    const KEYS: u64 = 6_000;
    let flags = ["-t", "1", "-m", "32", "--replicas", "1", "--balance", "off"];
    let (directory, mut nodes) = (Directory::create(), Cluster::new(4, &flags));
    for at in 0..4 {
        let file = format!("ext_path={}:256m", directory.path().join(at.to_string()).display());
        let flash = ["--flash-wait-ms", "10000", "-o", &file];
        nodes.flags = flags.iter().chain(&flash).map(|flag| flag.to_string()).collect();
        nodes.start(at);
    }
    nodes.await_formed();
    or_panic(nodes.await_healthy());
    let (mut connection, value) = (nodes.node(0).connect(), "x".repeat(20_000));
    (0..KEYS).for_each(|key| connection.set(&format!("k{key}"), &value));
    or_panic(nodes.await_healthy());
    let group = &or_panic(nodes.groups())[1];
    let (address, target, replica) =
        (nodes.address(group[0]), nodes.node(group[0]), nodes.node(group[1]));
    let copies = || target.log().matches("starting a full copy cause=\"forgotten\"").count();
    let before = copies();
    // Under QEMU, copying and verifying 60 MB can take longer than `CHANGE_TIMEOUT`.
    let timeout = 4 * CHANGE_TIMEOUT;
    or_panic(replica.while_slowed(|| target.admin.move_slots(0..=16383, &address, timeout)));
    assert_eq!(copies(), before, "{}", target.log());
    await_records(&[replica], KEYS);
}

/// Goal: a flush deletes records that are in transit to another node.
#[test]
fn a_flush_misses_no_record_that_moves() {
    let mut nodes = Cluster::new(4, &["-t", "2", "-m", "64"]);
    nodes.form_first(3);
    let mut connection = nodes.node(0).connect();
    fill(&mut connection, 5_000);
    let list = nodes.list(3);
    nodes.start_with(3, &list);
    await_move(&nodes, "to_group");
    for round in 0..20 {
        assert!(
            holds_within(CHANGE_TIMEOUT, || connection.ask("flush_all") == "OK"),
            "the flush succeeds"
        );
        for key in (0..5_000).step_by(if round == 0 { 1 } else { 100 }) {
            assert_eq!(connection.ask(&format!("get fixed{key}")), "END", "round {round}");
        }
        fill(&mut connection, 1_000);
    }
    nodes.await_that("the new node has its share", |status| is_balanced(status, 4));
    assert_eq!(read_filled(&mut connection, 1_000).len(), 1_000);
}

/// Goal: an operator can limit, watch, cancel and resume moves, and no record is lost.
#[test]
fn an_operator_controls_moves() {
    let mut nodes = Cluster::new(4, &["-t", "2", "-m", "64"]);
    nodes.form_first(3);
    let mut connection = nodes.node(0).connect();
    fill(&mut connection, 20_000);
    nodes.set("move-rate", "1");
    let list = nodes.list(3);
    nodes.start_with(3, &list);
    await_move(&nodes, "to_group");
    let table = text(&nodes.node(0).ringctl(&["cluster", "status"]).stdout);
    nodes.set("balance", "off");
    nodes.await_that("the move is cancelled", |status| {
        status["handovers"].as_array().is_some_and(Vec::is_empty)
    });
    assert!(!is_balanced(&status(nodes.node(0)), 4), "it was not cancelled: {table}");
    nodes.set("move-rate", "0");
    nodes.set("balance", "on");
    nodes.await_that("the new node has its share", |status| is_balanced(status, 4));
    read_filled(&mut connection, 20_000);
    await_records(&nodes.running().collect::<Vec<_>>(), 20_000);
}

/// Goal: a node whose slots were taken over does not keep and count their old records.
#[test]
fn a_node_that_was_away_for_too_long_forgets_its_records() {
    let nodes = Cluster::formed(3, &[]);
    let mut client = nodes.node(0).connect();
    (0..300).for_each(|key| assert_eq!(client.ask(&format!("set k{key} 0 0 1\r\nx")), "STORED"));
    nodes.node(2).signal("STOP");
    let is_replaced = |status: Value| {
        status["slots_without_group"] == 0
            && status["groups"].as_array().is_some_and(|groups| groups.len() == 2)
    };
    assert!(
        holds_within(CHANGE_TIMEOUT, || is_replaced(status(nodes.node(0)))),
        "another node takes over its slots"
    );
    nodes.node(2).signal("CONT");
    let keys: String = (0..300).map(|key| format!(" k{key}")).collect();
    client.send(format!("get{keys}\r\n"));
    let found = text(&client.receive_until(b"END\r\n")).matches("VALUE").count();
    await_records(&nodes.running().collect::<Vec<_>>(), found as u64);
}
