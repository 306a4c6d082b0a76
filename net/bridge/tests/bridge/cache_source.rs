//! The cache as a source: single nodes, replicas and clusters.

use std::collections::BTreeMap;

use ringcache_test_support::server::Directory;
use rustix::process::Signal;
use serde_json::Value;

use crate::harness::rounds::{self, SemiSyncCluster};
use crate::harness::{Bridge, Node, wait_for};

const SECRET: &str = ", secret_file = 'secret'";

fn to_file(from: &str) -> String {
    format!("[pipeline.p]\n{from}\nto = {{ type = 'file', path = 'out.jsonl', append = true }}")
}

fn events(folder: &Directory) -> Vec<Value> {
    let text = std::fs::read_to_string(folder.path().join("out.jsonl")).unwrap_or_default();
    text.lines().map_while(|line| serde_json::from_str(line).ok()).collect()
}

#[track_caller]
fn wait_for_event(folder: &Directory, event: &str, key: &str) -> Value {
    let mut found = None;
    wait_for(&format!("{event} {key}"), || {
        found =
            events(folder).into_iter().find(|line| line["event"] == event && line["key"] == key);
        found.is_some()
    });
    found.unwrap()
}

pub fn wait_for_position(folder: &Directory) {
    wait_for("a position of each shard", || {
        let saved = std::fs::read(folder.path().join("state/p.json")).unwrap_or_default();
        let saved: Value = serde_json::from_slice(&saved).unwrap_or_default();
        let shards = saved["source"]["0"]["current"]["shards"].as_array();
        shards.is_some_and(|shards| shards.len() == 2 && !shards.contains(&0.into()))
    });
}

/// The state after all events. Panics if a key goes back to an older version.
fn replay(folder: &Directory) -> BTreeMap<String, Option<u64>> {
    let (mut state, mut versions) = (BTreeMap::new(), BTreeMap::new());
    for event in events(folder).iter().filter(|event| event["key"].as_str().unwrap().contains(':'))
    {
        let number = |name: &str| event[name].as_str().map(|text| text.parse::<u64>().unwrap());
        let key = event["key"].as_str().unwrap().to_owned();
        let earlier = versions.insert(key.clone(), number("version")).flatten();
        assert!(earlier <= number("version"), "{event} follows a newer version");
        state.insert(key, number("value"));
    }
    state
}

#[test]
fn changes_arrive_with_version_and_cause() {
    let folder = Directory::create();
    let node = Node::start(&folder, &["--replication-compress"]);
    let mut client = node.connect();
    client.set("other", "x");
    client.set("a:large", "x".repeat(900_000));
    let unique = client.ask("ms a:1 1 F7 T4000000000 c\r\nx");
    let _bridge = Bridge::start(&folder, &to_file(&node.as_source(", prefixes = ['a:']")));
    let set = wait_for_event(&folder, "set", "a:1");
    assert_eq!(unique.strip_prefix("HD c"), set["version"].as_str());
    assert!(set["flags"] == 7 && set["expires"] == 4_000_000_000_u32, "{set}");
    assert!(wait_for_event(&folder, "set", "a:large")["value"] == "x".repeat(900_000));
    wait_for_position(&folder);
    client.ask("md a:1");
    assert_eq!(wait_for_event(&folder, "delete", "a:1")["cause"], "deleted");
    client.ask("ms a:large 1 T-1\r\nx");
    assert_eq!(wait_for_event(&folder, "delete", "a:large")["cause"], "expired");
    client.ask("flush_all");
    client.set("a:2", "x");
    wait_for_event(&folder, "set", "a:2");
    let keys: Vec<_> = events(&folder).iter().skip(2).map(|event| event["key"].clone()).collect();
    assert_eq!(keys, ["a:1", "a:large", "a:", "a:2"]);
}

/// Covers keys of the client's worker, of other workers and of other nodes.
#[test]
fn a_failed_set_is_not_reported_as_deleted() {
    let folder = Directory::create();
    let nodes = Node::cluster(&folder, &["-I", "512k"]);
    let _bridge = Bridge::start(&folder, &to_file(&nodes[0].as_source(SECRET)));
    let mut client = nodes[0].connect();
    for key in (0..24).map(|key| format!("k{key}")) {
        client.set(&key, "old");
        let reply = client.ask(&format!("set {key} 0 0 600000\r\n{}", "x".repeat(600_000)));
        assert_eq!(reply, "SERVER_ERROR object too large for cache");
        assert_eq!(client.get(&key), None);
        assert_eq!(wait_for_event(&folder, "delete", &key)["cause"], "discarded");
    }
}

#[test]
fn a_restart_resumes_and_a_gap_is_reported() {
    let folder = Directory::create();
    let mut node = Node::start(&folder, &[]);
    node.connect().set("before:0", "0");
    let from = node.as_source(", copy = false, on_gap = 'stop'");
    let mut bridge = Bridge::start(&folder, &to_file(&from));
    wait_for_position(&folder);
    bridge.process.kill();
    rounds::write(node.port(), 1, rounds::command).join().unwrap();
    bridge.process.start();
    wait_for("only the new changes", || replay(&folder) == rounds::expected_state(1..2));
    node.restart();
    bridge.fails_with("no longer has all changes");
}

/// A replica that lags gets only the keys of evicted values.
#[test]
fn evicted_values_are_a_gap_also_beside_a_replica() {
    let folder = Directory::create();
    let primary = Node::start(&folder, &["-m", "16", "--replication-timeout-ms", "600000"]);
    let _replica = Node::start(&folder, &["--replica-of", &primary.link_address()]);
    let bridge = Bridge::start(&folder, &to_file(&primary.as_source(", on_gap = 'stop'")));
    wait_for_position(&folder);
    bridge.process.signal(Signal::STOP);
    let (mut client, value) = (primary.connect(), "x".repeat(100_000));
    (0..600).for_each(|key| client.set(&format!("key:{key}"), &value));
    bridge.process.signal(Signal::CONT);
    bridge.fails_with("no longer has all changes");
}

#[test]
fn a_subscriber_is_no_replica() {
    let folder = Directory::create();
    let flags = ["--replication-mode", "semi-sync", "--replication-timeout-ms", "600000"];
    let primary = Node::start(&folder, &flags);
    let _bridge = Bridge::start(&folder, &to_file(&primary.as_source("")));
    wait_for_position(&folder);
    let mut client = primary.connect();
    assert!(client.ask("ms a 1\r\nx").contains("not enough replicas"));
    let mut replica = Node::start(&folder, &["--replica-of", &primary.link_address()]);
    wait_for("the replica", || client.ask("ms a 1\r\nx") == "HD");
    replica.kill();
    assert_ne!(client.ask("ms b 1\r\nx"), "HD");
}

#[test]
fn no_write_waits_for_a_subscriber() {
    let folder = Directory::create();
    let flags = ["--replication-mode", "all", "--sync-timeout-ms", "20000"];
    let primary =
        Node::start(&folder, &[&flags[..], &["--replication-timeout-ms", "600000"]].concat());
    let _replica = Node::start(&folder, &["--replica-of", &primary.link_address()]);
    let mut client = primary.connect();
    wait_for("the replica", || (0..20).all(|key| client.ask(&format!("md {key}")) == "NF"));
    let mut bridge = Bridge::start(&folder, &to_file(&primary.as_source("")));
    wait_for_position(&folder);
    bridge.process.signal(Signal::STOP);
    (0..20).for_each(|key| client.set(&key.to_string(), "suspended"));
    bridge.process.kill();
    (0..20).for_each(|key| client.set(&key.to_string(), "killed"));
}

#[test]
fn an_export_by_slots_needs_the_secret_and_a_certificate() {
    let folder = Directory::create();
    crate::harness::write_certificate(&folder);
    folder.write_secret("secret", "a secret that only these tests use\n");
    let flags = "--replication-secret secret --replication-tls-cert cert.pem \
        --replication-tls-key key.pem --replication-tls-ca cert.pem";
    let node = Node::start(&folder, &flags.split(' ').collect::<Vec<_>>());
    rounds::write(node.port(), 1, rounds::command).join().unwrap();
    let tls = ", follow = false, tls = { ca = 'cert.pem', cert = 'cert.pem', key = 'key.pem' }";
    let check = |more| Bridge::start_with(&folder, &to_file(&node.as_source(more)), &["check"]);
    check(tls).fails_with("`secret_file` must match");
    check(SECRET).fails_with("check `tls`");
    for slots in ["0-99,8000-16383", "100-7999"] {
        let from = node.as_source(&format!("{SECRET}{tls}, slots = '{slots}'"));
        Bridge::start(&folder, &to_file(&from)).succeeds();
    }
    assert_eq!(replay(&folder), rounds::expected_state(1..2));
    assert_eq!(events(&folder).len(), replay(&folder).len());
}

#[test]
fn changes_stay_in_order_while_slots_move() {
    let folder = Directory::create();
    let nodes = Node::cluster(&folder, &["--balance", "off"]);
    let mut bridge = Bridge::start(&folder, &to_file(&nodes[0].as_source(SECRET))).running();
    for round in 1..=4 {
        // A bridge that is suspended misses the change of the topology, but not the records.
        let to = &nodes[round as usize % 3];
        match round {
            2 => bridge.process.signal(Signal::STOP),
            3 => bridge.process.kill(),
            _ => {}
        }
        let writer = rounds::write(nodes[0].port(), round, rounds::command);
        nodes[0].control(&["cluster", "move", "100-16000", &to.link_address()]);
        writer.join().unwrap();
        bridge.process.signal(Signal::CONT);
        bridge.process.wait_until_ready(|_| replay(&folder) == rounds::expected_state(1..=round));
    }
}

#[test]
fn changes_continue_after_a_failover() {
    let folder = Directory::create();
    let mut cluster = SemiSyncCluster::start(&folder);
    let _bridge = Bridge::start(&folder, &to_file(&cluster.as_source())).running();
    for round in 1..=2 {
        let primary = cluster.wait_until_in_sync();
        let writer = rounds::write(cluster.0[0].port(), round, rounds::command);
        wait_for_event(&folder, "set", &format!("round:{round}:1"));
        cluster.0[primary].restart();
        writer.join().unwrap();
        wait_for("all changes", || replay(&folder) == rounds::expected_state(1..=round));
    }
}

#[test]
fn a_mirror_of_a_cluster_keeps_only_what_follows_a_flush() {
    let folder = Directory::create();
    let (nodes, mirror) = (Node::cluster(&folder, &[]), Node::start(&folder, &[]));
    let config = format!("[pipeline.p]\n{}\n{}", nodes[0].as_source(SECRET), mirror.as_target());
    let _bridge = Bridge::start(&folder, &config);
    let mut client = nodes[0].connect();
    wait_for("a write", || client.ask("ms old 1\r\nx") == "HD");
    wait_for("its copy", || mirror.connect().get("old").is_some());
    wait_for("a flush", || client.ask("flush_all") == "OK");
    rounds::write(nodes[0].port(), 1, rounds::command).join().unwrap();
    wait_for("its effect", || mirror.connect().get("old").is_none());
    rounds::wait_for_round(&mut mirror.connect(), 1);
}

#[test]
fn a_mirror_has_all_keys_of_a_cluster_with_the_slots_of_its_clients() {
    let folder = Directory::create();
    let flags = ["--client-hashing=dalli", "--client-servers=127.0.0.1:1,127.0.0.1:2"];
    let (nodes, mirror) = (Node::cluster(&folder, &flags), Node::start(&folder, &[]));
    let config = format!("[pipeline.p]\n{}\n{}", nodes[0].as_source(SECRET), mirror.as_target());
    let _bridge = Bridge::start(&folder, &config);
    rounds::write(nodes[0].port(), 1, rounds::command).join().unwrap();
    rounds::wait_for_round(&mut mirror.connect(), 1);
}

#[test]
fn a_flush_is_a_gap_for_a_table_but_not_for_a_file() {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    folder.write("shop.db", "");
    let from = node.as_source(", on_gap = 'stop'");
    let to = "to = { type = 'sql', url = 'sqlite:shop.db', table = 'carts' }";
    let to_table = format!("[pipeline.p]\n{from}\n{to}");
    let _export = Bridge::start(&folder, &to_file(&from).replace(".p]", ".export]"));
    let bridge = Bridge::start(&folder, &to_table);
    node.connect().set("before", "1");
    wait_for_event(&folder, "set", "before");
    wait_for_position(&folder);
    node.connect().ask("flush_all");
    node.connect().set("after", "1");
    bridge.fails_with("was flushed, so the target may lack");
    Bridge::start(&folder, &to_table).fails_with("set on_gap = \"copy\"");
    wait_for_event(&folder, "set", "after");
    let _bridge =
        Bridge::start_with(&folder, &to_table.replace("stop", "copy"), &["run", "--resume"]);
    let database = rusqlite::Connection::open(folder.path().join("shop.db")).unwrap();
    let query = "SELECT 1 FROM carts WHERE CAST(cache_key AS text) = 'after'";
    wait_for("the row", || database.query_row(query, [], |_| Ok(())).is_ok());
}

#[test]
fn memory_does_not_grow_with_the_number_of_shards() {
    let folder = Directory::create();
    let source = Node::start(&folder, &["-t", "48", "-m", "1024"]);
    let (mirror, mut client) = (Node::start(&folder, &[]), source.connect());
    let (value, keys) = (vec![b'x'; 1_000_000], || (0..150).map(|key| key.to_string()));
    keys().for_each(|key| client.set(&key, &value));
    let config = format!("[pipeline.p]\n{}\n{}", source.as_source(""), mirror.as_target());
    let bridge = Bridge::start(&folder, &config);
    let mut client = mirror.connect();
    wait_for("the copy", || keys().all(|key| client.ask(&format!("mg {key}")) == "HD"));
    let peak = bridge.process.peak_mib().unwrap();
    assert!(peak <= 128, "{peak} MiB");
}
