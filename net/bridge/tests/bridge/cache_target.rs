//! The cache as a target, and the features of all pipelines: policies, retries, metrics, dry runs.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use ringcache_test_support::ports::free_port;
use ringcache_test_support::server::Directory;
use serde_json::{Value, json};

use crate::harness::{Bridge, Node};

/// A pipeline that reads `changes` from a file. `rest` has its other settings.
pub fn pipeline(folder: &Directory, changes: &[Value], rest: &str) -> String {
    folder.write("in.jsonl", changes.iter().map(|line| format!("{line}\n")).collect::<String>());
    format!("[pipeline.p]\nfrom = {{ type = 'file', path = 'in.jsonl' }}\n{rest}")
}

pub fn apply(folder: &Directory, changes: &[Value], rest: &str) -> Bridge {
    Bridge::start(folder, &pipeline(folder, changes, rest))
}

pub fn set(key: &str, version: u64) -> Value {
    json!({"key": key, "value": version.to_string(), "version": version.to_string()})
}

pub fn delete(key: &str, version: u64) -> Value {
    json!({"event": "delete", "key": key, "version": version.to_string()})
}

#[test]
fn the_highest_version_wins_even_if_it_is_a_delete() {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    for (changes, expected) in [
        (vec![set("k", 2), set("k", 5), set("k", 3)], Some("5")),
        (vec![set("k", 4)], Some("5")),
        (vec![set("k", 7)], Some("7")),
        (vec![delete("k", 6)], Some("7")),
        (vec![delete("k", 9)], None),
        (vec![delete("other", 1), set("k", 8)], None),
        (vec![set("k", 10)], Some("10")),
    ] {
        apply(&folder, &changes, &node.as_target()).succeeds();
        assert_eq!(node.connect().get("k").as_deref(), expected, "after {changes:?}");
    }
}

#[test]
fn a_stale_record_is_not_left_without_a_client_to_refill_it() {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    node.connect().set("k", "stale");
    assert_eq!(node.connect().ask("md k I"), "HD");
    apply(&folder, &[set("k", 1)], &node.as_target()).succeeds();
    assert_eq!(node.connect().ask("mg k N9"), "HD W");
}

#[test]
fn concurrent_bridges_agree_on_the_highest_version() {
    let folders = [Directory::create(), Directory::create(), Directory::create()];
    let node = Node::start(&folders[0], &[]);
    let keys = || (0..9000).map(|key| key.to_string());
    let configs = [0, 1, 2].map(|bridge| {
        let change = if bridge == 0 { delete } else { set };
        let changes = keys().zip(bridge as u64..).map(|(key, at)| change(&key, 1 + at % 3));
        pipeline(&folders[bridge], &changes.collect::<Vec<_>>(), &node.as_target())
    });
    for bridge in [0, 1, 2].map(|bridge| Bridge::start(&folders[bridge], &configs[bridge])) {
        bridge.succeeds();
    }
    for (key, value) in node.connect().get_all(keys()).iter().enumerate() {
        assert_eq!(value.as_deref(), (key % 3 != 2).then_some("3"), "key {key}");
    }
}

#[test]
fn a_prefix_is_cleared_on_every_node_of_a_cluster() {
    let folder = Directory::create();
    let nodes = Node::cluster(&folder, &[]);
    let keys = |prefix| (0..100).map(move |key| format!("{prefix}:{key}"));
    let mut changes: Vec<_> = keys("a").chain(keys("b")).map(|key| set(&key, 1)).collect();
    changes.push(json!({"event": "clear", "key": "a:"}));
    let to = nodes[0].as_target().replace('[', &format!("['127.0.0.1:{}', ", free_port()));
    apply(&folder, &changes, &to).succeeds();
    assert!(nodes[1].connect().get_all(keys("a")).iter().all(Option::is_none));
    assert!(nodes[1].connect().get_all(keys("b")).iter().all(Option::is_some));
}

#[test]
fn bad_changes_stop_the_bridge_or_are_skipped() {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    node.connect().set("large", "old");
    node.connect().set("bystander", "1");
    let changes = [
        json!({"key": "large", "value": "x".repeat(2 << 20)}),
        json!({"key": "k".repeat(251), "value": "flush_all"}),
        json!({"key": " ".repeat(187), "value": "flush_all"}),
        json!({"key": " ".repeat(186), "value": "flush_all"}),
        json!({"key": "a 0\r\n\r\nflush_all\r\n", "value": ""}),
        json!({"key": "expired", "value": "", "expires": 1000}),
        set("good", 1),
    ];
    apply(&folder, &changes, &node.as_target()).fails_with("a key has 1 to 250 bytes");
    let log = apply(&folder, &changes, &(node.as_target() + "\non_error = 'skip'")).succeeds();
    assert!(
        log.contains("key large: the value is too large") && log.contains("3 skipped"),
        "{log}"
    );
    let values = ["large", "expired", "good", "bystander"].map(|key| node.connect().get(key));
    assert_eq!(values.map(|value| value.is_some()), [false, false, true, true]);
}

#[test]
fn passwords_and_certificates_are_checked() {
    let folder = Directory::create();
    crate::harness::write_certificate(&folder);
    folder.write("users", "anna:right\n");
    let flags =
        "-Y users -Z -o ssl_chain_cert=cert.pem,ssl_key=key.pem --replication-secret key.pem";
    let node = Node::start(&folder, &flags.split(' ').collect::<Vec<_>>());
    let to =
        node.as_target().replace('}', ", user = 'anna', password = 'right', tls.ca = 'cert.pem' }");
    let changes = [set("k", 1)];
    apply(&folder, &changes, &to.replace("right", "wrong")).fails_with("login refused");
    apply(&folder, &changes, &to.replace(".ca = 'cert.pem'", " = {}")).fails_with("certificate");
    assert!(apply(&folder, &changes, &to).succeeds().contains("0 superseded"));
    assert!(apply(&folder, &changes, &to).succeeds().contains("1 superseded"));
}

#[test]
fn checks_and_dry_runs_change_nothing() {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    let config = pipeline(&folder, &[set("k", 1)], &node.as_target());
    Bridge::start_with(&folder, &config, &["check"]).succeeds();
    let output = Bridge::start_with(&folder, &config, &["run", "--dry-run"]).succeeds();
    assert!(output.contains(r#"{"event":"set","key":"k","value":"1""#), "{output}");
    assert!(node.connect().get("k").is_none() && !folder.path().join("state").exists());
    drop(node);
    Bridge::start_with(&folder, &config, &["check"]).fails_with("the check failed");
}

#[test]
fn retries_of_a_silent_server_are_limited() {
    let (folder, silent) = (Directory::create(), TcpListener::bind("127.0.0.1:0").unwrap());
    let to = format!("to = {{ type = 'cache', servers = ['{}'] }}", silent.local_addr().unwrap());
    apply(&folder, &[], &format!("{to}\ntimeout = 1\nretry_for = 1"))
        .fails_with("gave up after 1s: the target did not answer within 1s");
}

#[test]
fn an_outage_is_visible_and_survived() {
    let (folder, port) = (Directory::create(), free_port());
    let node = Node::start(&folder, &[]);
    node.signal("STOP");
    let config = pipeline(&folder, &[set("k", 1)], &(node.as_target() + "\ntimeout = 1"));
    let mut bridge = Bridge::start(&folder, &format!("http = '127.0.0.1:{port}'\n{config}"));
    bridge.process.wait_for_log("retrying");
    for (path, expected) in [("health", " 503 "), ("metrics", "bridge_up{pipeline=\"p\"} 0\n")] {
        let (mut http, mut reply) =
            (TcpStream::connect(("127.0.0.1", port)).unwrap(), String::new());
        http.write_all(format!("GET /{path} HTTP/1.0\r\n\r\n").as_bytes()).unwrap();
        http.read_to_string(&mut reply).unwrap();
        assert!(reply.contains(expected), "{reply}");
    }
    Bridge::start(&folder, &config).fails_with("another bridge runs this pipeline");
    node.signal("CONT");
    bridge.succeeds();
    assert!(node.connect().get("k").is_some());
}
