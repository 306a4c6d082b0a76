//! Nodes of a cluster (`--cluster`): they find each other, agree, and replace a failed primary.

use std::time::{Duration, Instant};

use ringcache_test_support::cluster::{CHANGE_TIMEOUT, Cluster, status};
use ringcache_test_support::process::Signal;
use ringcache_test_support::text;
use ringcache_test_support::writers::{WriterPlan, Writers};
use serde_json::Value;

use crate::server::{Connection, Server};
use crate::wait::{await_that, holds_within, poll};

#[test]
fn nodes_form_one_cluster_and_remember_it() {
    let mut nodes = Cluster::formed(3, &[]);
    let first = status(nodes.node(0));
    for node in nodes.running() {
        assert_eq!(status(node)["cluster"], first["cluster"]);
    }
    let slots = first["groups"]
        .as_array()
        .expect("a list")
        .iter()
        .filter_map(|group| group["slots"].as_u64());
    assert_eq!(slots.collect::<Vec<_>>(), [5461, 5461, 5462]);
    (0..3).for_each(|at| nodes.kill(at));
    (0..3).for_each(|at| nodes.start(at));
    nodes.await_that("the cluster has returned", |status| {
        status["cluster"] == first["cluster"] && status["slots_without_group"] == 0
    });
}

#[test]
fn a_node_with_another_list_is_named() {
    let mut nodes = Cluster::new(2, &[]);
    let [own, first] = [nodes.ports[1], nodes.ports[0]].map(|port| format!("127.0.0.1:{port}"));
    nodes.start(0);
    nodes.start_with(1, &own.replace(&own, &format!("{own},{first}")));
    let waits =
        |at: usize| status(nodes.node(at))["waits_for"].as_str().unwrap_or_default().to_owned();
    poll(
        CHANGE_TIMEOUT,
        || [0, 1].map(waits),
        |all| all.iter().all(|it| it.contains("was started with another --cluster")),
    )
    .unwrap();
}

#[test]
fn a_node_with_another_secret_is_named() {
    let mut nodes = Cluster::new(2, &[]);
    let folder = crate::server::Directory::create();
    let secret = folder.write("secret", "the secret of another cluster");
    nodes.start(0);
    nodes.flags.extend(["--replication-secret".to_owned(), secret.display().to_string()]);
    nodes.start(1);
    let waits_for = || status(nodes.node(0))["waits_for"].to_string();
    poll(CHANGE_TIMEOUT, waits_for, |text| text.contains("the handshake with")).unwrap();
}

/// Goal: for a client, three nodes are one cache, whichever it is connected to.
#[test]
fn any_node_serves_any_key() {
    let nodes = Cluster::formed(3, &["-t", "2", "-m", "64"]);
    let mut clients: Vec<Connection> = nodes.running().map(|node| node.connect()).collect();
    for key in 0..300 {
        let value = format!("value {key}");
        let set = format!("set key{key} {key} 0 {}\r\n{value}", value.len());
        assert_eq!(clients[key % 3].ask(&set), "STORED", "key{key}");
    }
    let keys =
        |range: std::ops::Range<usize>| range.map(|key| format!(" key{key}")).collect::<String>();
    for client in &mut clients {
        client.send(format!("get{} missing{}\r\n", keys(0..150), keys(150..300)));
        let all: String = (0..300)
            .map(|key| (key, format!("value {key}")))
            .map(|(key, value)| format!("VALUE key{key} {key} {}\r\n{value}\r\n", value.len()))
            .collect();
        assert_eq!(text(&client.receive_until(b"END\r\n")), all + "END\r\n");
    }
    // Many commands at once, in all protocols that a client can mix.
    for (at, client) in clients.iter_mut().enumerate() {
        let (mut send, mut expect) = (String::new(), String::new());
        for key in 0..100 {
            send += &format!(
                "set n{at}:{key} 0 0 1\r\n7\r\nincr n{at}:{key} {key}\r\nmg n{at}:{key} v k\r\n"
            );
            let number = (7 + key).to_string();
            expect +=
                &format!("STORED\r\n{number}\r\nVA {} kn{at}:{key}\r\n{number}\r\n", number.len());
            send += &format!("delete n{at}:{key}\r\nget n{at}:{key}\r\n");
            expect += "DELETED\r\nEND\r\n";
        }
        client.send(send);
        assert_eq!(text(&client.receive(expect.len())), expect);
    }
    let large = "x".repeat(900_000);
    for key in 0..6 {
        assert_eq!(
            clients[0].ask(&format!("set large{key} 0 0 {}\r\n{large}", large.len())),
            "STORED"
        );
        clients[1].send(format!("get large{key}\r\n"));
        assert_eq!(clients[1].receive_until(b"END\r\n").len(), large.len() + 30);
    }
    assert_eq!(clients[2].ask("flush_all"), "OK");
    for client in &mut clients {
        assert_eq!(client.ask(&format!("get{}", keys(0..300))), "END");
    }
}

/// Goal: in `stop` mode, a node that may have been replaced returns no records, because they could
/// be stale.
#[test]
fn a_node_without_a_majority_can_stop_to_serve() {
    let mut nodes = Cluster::formed(3, &["--without-majority", "stop"]);
    let key = nodes.key_of(0);
    assert_eq!(nodes.node(0).connect().ask(&format!("set {key} 0 0 1\r\nx")), "STORED");
    (1..3).for_each(|at| nodes.kill(at));
    let is_returned = || {
        let mut client = nodes.node(0).connect();
        client.send(format!("get {key}\r\n"));
        client.receive_until(b"\r\n").starts_with(b"VALUE")
    };
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    while is_returned() {
        assert!(Instant::now() < deadline, "it still serves");
    }
    assert!(!is_returned(), "it serves again");
}

#[test]
fn the_keys_of_a_silent_node_wait_for_as_long_as_the_setting_says() {
    let nodes = Cluster::formed(3, &["-t", "1"]);
    nodes.await_that("the format has risen", |status| status["format"] == 4);
    nodes.set("crash-wait", "600");
    let (key, mut client) = (nodes.key_of(2), nodes.node(0).connect());
    assert_eq!(client.ask(&format!("set {key} 0 0 1\r\nx")), "STORED");
    let mut answers = |command: &str, reply: &str, time| {
        holds_within(time, || client.ask(&command.replace("KEY", &key)) == reply)
    };
    nodes.node(2).signal("STOP");
    let is_given_up = answers("touch KEY 0", "NOT_FOUND", Duration::from_secs(7));
    assert!(!is_given_up, "the default would have given the group up");
    assert!(answers("get KEY", "END", CHANGE_TIMEOUT), "reads miss meanwhile");
    assert!(answers("mg KEY v Oab k", &format!("EN Oab k{key}"), CHANGE_TIMEOUT));
    nodes.node(2).signal("CONT");
    assert!(answers("mg KEY", "HD", CHANGE_TIMEOUT));
    nodes.node(2).signal("STOP");
    nodes.set("crash-wait", "0");
    assert!(answers("touch KEY 0", "NOT_FOUND", CHANGE_TIMEOUT));
}

/// Goal: `flush_all` does not succeed while an unreachable node could return with its records.
#[test]
fn a_flush_fails_while_a_node_is_suspended() {
    let nodes = Cluster::formed(3, &[]);
    let (key, mut client) = (nodes.key_of(2), nodes.node(0).connect());
    assert_eq!(client.ask(&format!("set {key} 0 0 1\r\nx")), "STORED");
    nodes.node(2).signal("STOP");
    // The first flush discovers that the node does not reply. The second one starts with that
    // knowledge.
    for _ in 0..2 {
        let reply = client.ask("flush_all");
        assert!(reply.starts_with("SERVER_ERROR"), "{reply}");
    }
    nodes.node(2).signal("CONT");
    assert!(holds_within(CHANGE_TIMEOUT, || client.ask("flush_all") == "OK"), "the node returns");
    assert_eq!(client.ask(&format!("get {key}")), "END");
}

/// Goal: `ringctl` reports the node that really has a key.
#[test]
fn a_key_is_where_the_cluster_says() {
    let nodes = Cluster::formed(3, &[]);
    let mut client = nodes.node(0).connect();
    for key in 0..20 {
        assert_eq!(client.ask(&format!("set key{key} 0 0 1\r\nx")), "STORED");
        let explained =
            nodes.node(1).ringctl(&["cluster", "explain", &format!("key{key}"), "--json"]);
        let explained: Value = serde_json::from_slice(&explained.stdout).expect("JSON");
        let address = explained["node"].as_str().expect("a node serves it").to_owned();
        let owner = nodes.ports.iter().position(|port| address == format!("127.0.0.1:{port}"));
        let before = nodes.node(owner.expect("one of the nodes")).stat_number("get_hits");
        assert_eq!(client.ask(&format!("get key{key}")), format!("VALUE key{key} 0 1"));
        assert_eq!(client.receive_until(b"END\r\n"), b"x\r\nEND\r\n");
        assert_eq!(nodes.node(owner.expect("checked above")).stat_number("get_hits"), before + 1);
    }
    let sum = |name| nodes.running().map(|node| node.stat_number(name)).sum::<u64>();
    let (forwarded, relayed) = (sum("ringcache_forwarded"), sum("ringcache_relayed"));
    assert_eq!(forwarded, relayed + sum("ringcache_forward_retries"));
    assert!(relayed > 0, "some of the keys belong to other nodes");
}

/// Goal: clients that distribute keys themselves can find the nodes.
#[test]
fn clients_find_the_primaries() {
    let nodes = Cluster::formed(3, &[]);
    let mut client = nodes.node(0).connect();
    client.send("config get cluster\r\n");
    let reply = text(&client.receive_until(b"END\r\n"));
    let list = reply.lines().nth(2).expect("the list of nodes").to_owned();
    let mut ports: Vec<String> = nodes.running().map(|node| node.port().to_string()).collect();
    let named =
        list.split(' ').map(|node| node.strip_prefix("127.0.0.1|127.0.0.1|").expect("an address"));
    let mut named: Vec<String> = named.map(str::to_owned).collect();
    ports.sort();
    named.sort();
    assert_eq!(named, ports, "{reply}");
}

/// Goal: acknowledged writes survive the failure of any node, and then of another one, even if that
/// node restarts before the others notice its failure.
#[test]
fn a_replica_takes_over_with_every_acknowledged_write() {
    let flags = ["-t", "2", "-m", "64", "--replicas", "1", "--replication-mode", "semi-sync"];
    let mut nodes = Cluster::formed(4, &flags);
    nodes.await_groups("replicas are in sync", None, true);
    let writers = Writers::at(&[nodes.node(0)]);
    for is_late in [true, false] {
        writers.await_changes(150);
        let primary = nodes.primary();
        nodes.kill(primary);
        if !is_late {
            nodes.start(primary);
        }
        nodes.await_groups("a replica takes over", Some(primary), false);
        writers.await_changes(150);
        writers.assert_intact(nodes.node(0));
        if is_late {
            nodes.start(primary);
        }
        nodes.await_groups("the node returns as a replica", None, true);
    }
    writers.finish(nodes.node(0));
}

#[test]
fn a_primary_that_stops_hands_its_records_over() {
    stops_without_failed_writes(|server| server.signal("TERM"));
}

#[test]
fn a_primary_that_a_client_stops_hands_its_records_over() {
    stops_without_failed_writes(|server| server.connect().send("shutdown\r\n"));
}

/// Goal: a planned stop loses nothing, even without waiting for replicas.
fn stops_without_failed_writes(stop: fn(&Server)) {
    let mut nodes = Cluster::formed(4, &["-A", "-t", "2", "-m", "64", "--replicas", "1"]);
    nodes.await_groups("replicas are in sync", None, true);
    let plan = WriterPlan { count: 8, pause: Duration::ZERO, ..WriterPlan::default() };
    let writers = Writers::start(plan, vec![nodes.node(0).address().clone()]);
    writers.await_changes(1_200);
    let primary = nodes.primary();
    stop(nodes.node(primary));
    assert!(nodes.nodes[primary].wait().success());
    writers.await_changes(1_200);
    let (_, failed) = writers.finish(nodes.node(0));
    assert_eq!(failed, 0);
}

/// Goal: a primary that stops waits a limited time for a node that may still forward to it.
#[test]
fn a_primary_that_stops_waits_for_a_node_with_old_routes() {
    let mut nodes = Cluster::formed(6, &["-t", "1", "-m", "64", "--replicas", "1"]);
    nodes.await_groups("replicas are in sync", None, true);
    let (groups, leader) = (nodes.groups().unwrap(), nodes.leader().unwrap());
    let others: Vec<_> = groups.iter().filter(|group| !group.contains(&leader)).collect();
    let (primary, late) = (others[0][0], others[1][1]);
    assert_eq!(nodes.node(late).ask(&format!("get {}", nodes.key_of(primary))), "END");
    nodes.node(late).signal("STOP");
    nodes.nodes[primary].stop_with(Signal::TERM).unwrap();
    assert!(nodes.node(primary).log().contains("another node may still forward commands"));
}

/// Goal: an operator can change a cluster and remove a node without losing a record.
#[test]
fn a_node_can_be_drained() {
    let mut nodes = Cluster::formed(4, &["-m", "64", "--replicas", "1"]);
    nodes.await_groups("replicas are in sync", None, true);
    nodes.await_that("a primary and its replica know the replication lag", |status| {
        let mut nodes = status["nodes"].as_array().expect("a list").iter();
        nodes.any(|node| node["is_in_sync"] == true && node["lag_ms"] == 0)
    });
    let set = nodes.node(0).ringctl(&["cluster", "set", "replication-mode", "semi-sync"]);
    assert!(set.status.success(), "{}", text(&set.stderr));
    nodes.await_that("all know the setting", |status| {
        status["settings"]["replication-mode"] == "semi-sync"
    });
    let writers = Writers::at(&[nodes.node(0)]);
    writers.await_changes(150);
    let primary = nodes.primary();
    let drained = nodes.node(primary).ringctl(&["cluster", "drain"]);
    assert!(drained.status.success(), "{}", text(&drained.stderr));
    nodes.kill(primary);
    writers.finish(nodes.node(0));
    for (command, reason) in [
        (&["promote"][..], "the cluster decides"),
        (&["restore", "/nonexistent"], "a node of a cluster cannot restore"),
    ] {
        let refused = nodes.node(0).ringctl(command);
        assert!(text(&refused.stderr).contains(reason), "{}", text(&refused.stderr));
    }
}

#[test]
fn a_waiting_write_is_in_doubt_when_the_group_falls_below_min_replicas() {
    let flags = "--replicas 2 --min-replicas 2 --replication-mode semi-sync --sync-timeout-ms 5000";
    let nodes = Cluster::formed(3, &Vec::from_iter(flags.split(' ')));
    let primary = nodes.primary();
    let write = || nodes.node(primary).ask("set k 0 0 1\r\nx");
    await_that("writes are acknowledged", || write() == "STORED");
    let replica = nodes.node((primary + 1) % 3);
    replica.signal("STOP");
    // On a busy machine, the replica may be out of sync already.
    let reply = write();
    assert!(reply.contains("in doubt") || reply.contains("not enough replicas"), "{reply}");
    replica.signal("CONT");
    await_that("writes are acknowledged again", || write() == "STORED");
}
