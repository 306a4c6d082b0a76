//! `ringctl hot`, `keys` and `explain-miss`, for one node and in a cluster.

use ringcache_test_support::cluster::{CHANGE_TIMEOUT, Cluster};
use ringcache_test_support::text;
use serde_json::{Value, json};

use crate::frames::Frame;
use crate::frames::code::GET;
use crate::server::Server;
use crate::wait::poll;

fn output(node: &Server, command: &str) -> String {
    let output = node.ringctl(&command.split(' ').collect::<Vec<_>>());
    assert!(output.status.success(), "{command}: {output:?}");
    text(&output.stdout)
}

fn json_lines(node: &Server, command: &str) -> Vec<Value> {
    let lines = output(node, &format!("--json {command}"));
    lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

/// Stores `user:0` and `page:0` up to `count`. Returns the keys of users, sorted.
fn fill(node: &Server, count: usize) -> Vec<String> {
    let mut client = node.connect();
    for number in 0..count {
        client.send(format!("ms user:{number} 1 q\r\nx\r\nms page:{number} 1 q\r\nx\r\n"));
    }
    assert_eq!(client.ask("mn"), "MN");
    let mut keys: Vec<_> = (0..count).map(|number| format!("user:{number}")).collect();
    keys.sort();
    keys
}

fn assert_lists_users(node: &Server, users: &[String]) {
    let table = output(node, "keys --prefix user: --limit 0");
    let mut keys: Vec<_> = table.lines().skip(1).filter_map(|row| row.rsplit(' ').next()).collect();
    keys.sort_unstable();
    assert_eq!(keys, users);
    for limit in [1, users.len() - 1, users.len()] {
        let lines = json_lines(node, &format!("keys --prefix user: --limit {limit}"));
        assert_eq!(lines[limit..], [json!({ "listed": limit, "has_more": limit < users.len() })]);
    }
}

/// Repeats `load` until the first key of `command` is `key`.
fn await_hottest(node: &Server, command: &str, key: &str, mut load: impl FnMut()) {
    let tables = || {
        load();
        output(node, command)
    };
    poll(CHANGE_TIMEOUT, tables, |tables| {
        tables.lines().nth(3).is_some_and(|row| row.ends_with(key))
    })
    .unwrap();
}

#[test]
fn hot_keys_are_ranked_and_cannot_control_the_terminal() {
    let node = Server::ringcached(&["-t", "2"]);
    assert!(output(&node, "hot").starts_with("This node has executed no request"));
    let (mut binary, mut writer) = (node.connect(), node.connect());
    let mut load = || {
        for _ in 0..20 {
            binary.send(Frame::request(GET).key("\x1b[2J x").bytes());
            assert!(binary.receive(33).ends_with(b"Not found"));
        }
        assert_eq!(writer.ask(&format!("ms video 200000\r\n{}", "v".repeat(200_000))), "HD");
    };
    await_hottest(&node, "hot", r"\x1b[2J\x20x", &mut load);
    await_hottest(&node, "hot --by bytes", "video", &mut load);
}

#[test]
fn keys_are_listed_by_prefix_up_to_the_limit() {
    let node = Server::ringcached(&["-t", "2"]);
    assert_eq!(output(&node, "keys"), "");
    assert_lists_users(&node, &fill(&node, 2000));
    assert_eq!(node.connect().ask("mg user:1 h"), "HD h0", "listing is not an access");
}

#[test]
fn a_miss_is_explained() {
    let node = Server::ringcached(&["-t", "2"]);
    let mut client = node.connect();
    let too_large = format!("set k 0 0 2000000\r\n{}", "v".repeat(2_000_000));
    assert!(output(&node, "explain-miss k").starts_with("k was never seen since"));
    for (command, expected) in [
        ("mn", "k is in the cache: 1 bytes"),
        ("delete k", "k was deleted"),
        ("touch k -1", "k expired"),
        (&too_large, "k was deleted"),
        ("set k 0 -1 1\r\nx", "k expired"),
        ("flush_all", "k was removed by flush_all"),
    ] {
        assert_eq!(client.ask("ms k 1\r\nx"), "HD");
        client.ask(command);
        let explanation = output(&node, r"explain-miss \x6b");
        assert!(explanation.starts_with(expected), "{command:.20}: {explanation}");
    }
    for invalid in ["", &"k".repeat(251)] {
        assert!(text(&node.ringctl(&["explain-miss", invalid]).stderr).contains("1 to 250 bytes"));
    }
}

#[test]
fn a_miss_has_its_exact_reason() {
    let node = Server::ringcached(&["-t", "1", "-m", "4"]);
    let mut client = node.connect();
    let reason = |key: &str| json_lines(&node, &format!("explain-miss {key}"))[0]["reason"].clone();
    for key in ["deleted", "failed"] {
        assert_eq!(client.ask(&format!("ms {key} 1\r\nx")), "HD");
    }
    assert!(reason("deleted").is_null());
    client.ask("delete deleted");
    client.ask(&format!("set failed 0 0 2000000\r\n{}", "v".repeat(2_000_000)));
    for key in 0..2500 {
        assert_eq!(client.ask(&format!("ms {key} 2000\r\n{}", "v".repeat(2000))), "HD");
    }
    let reasons = ["deleted", "failed", "0"].map(reason);
    assert_eq!(reasons, ["delete", "discarded", "memory_limit"]);
    assert!(output(&node, "explain-miss 0").contains("because its memory was needed"));
}

#[test]
fn any_node_answers_for_the_whole_cluster() {
    let nodes = Cluster::formed(4, &["-t", "1", "--replicas", "1"]);
    nodes.await_groups("the replicas are in sync", None, true);
    let users = fill(nodes.node(0), 300);
    assert_eq!(nodes.node(0).connect().ask("delete page:7"), "DELETED");
    for node in nodes.running() {
        assert_lists_users(node, &users);
        assert_eq!(json_lines(node, "explain-miss page:7")[0]["state"], "deleted");
    }
}

#[test]
fn a_forwarded_request_is_hot_at_its_owner() {
    let nodes = Cluster::formed(2, &["-t", "1"]);
    let (key, mut client) = (nodes.key_of(1), nodes.node(0).connect());
    await_hottest(nodes.node(1), "hot", &key, || drop(client.ask(&format!("mg {key}"))));
    assert!(!output(nodes.node(0), "hot").contains(&key));
}
