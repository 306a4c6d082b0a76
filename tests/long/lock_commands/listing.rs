//! Locks and quiet slots in `ringctl locks`, `top`, `stats` and the metrics.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::process::Command;
use std::thread;

use ringcache_test_support::cluster::{Cluster, status};
use ringcache_test_support::http::scrape;
use ringcache_test_support::terminal::Terminal;
use ringcache_test_support::text;
use serde_json::{Value, json};

use super::{assert_ends, cluster, lock_at};
use crate::server::{Directory, Server, ringctl_path, run};
use crate::wait::await_value;

const LOCKS: usize = 20;

fn list(node: &Server, arguments: &[&str]) -> (Option<i32>, Value) {
    let output = node.ringctl(&[&["locks", "--json"], arguments].concat());
    (output.status.code(), serde_json::from_slice(&output.stdout).expect("JSON"))
}

/// Acquires [`LOCKS`] locks, and returns their tokens.
fn acquire_all(nodes: &Cluster) -> Vec<u64> {
    let mut client = nodes.node(0).connect();
    assert_eq!(client.ask("set plain 0 0 1\r\nx"), "STORED");
    let acquire = |number| {
        let reply = client.ask(&format!("ms lock:é{number:02} 6 ME T30 c\r\n\x1b[2J a"));
        reply.strip_prefix("HD c").expect(&reply).parse().expect("a token")
    };
    (0..LOCKS).map(acquire).collect()
}

#[test]
fn locks_are_listed_and_counted_once() {
    let nodes = cluster(4, &["--replicas", "1", "--replication-mode", "semi-sync", "--http", "-1"]);
    assert_ends(&nodes.node(0).ringctl(&["locks"]), 0, "No lock is held.");
    let tokens = acquire_all(&nodes);
    for node in nodes.running() {
        let (code, listed) = list(node, &[]);
        assert_eq!((code, &listed["listed"]), (Some(0), &json!(LOCKS)), "{listed}");
        assert_eq!((&listed["errors"], &listed["quiet_slots"]), (&json!([]), &json!(0)));
        for (number, token) in tokens.iter().enumerate() {
            let lock = &listed["locks"][number];
            assert_eq!(lock["key"], format!(r"lock:\xc3\xa9{number:02}"));
            assert_eq!((&lock["owner"], &lock["token"]), (&json!(r"\x1b[2J\x20a"), &json!(token)));
            assert!(lock["ttl_seconds"].as_u64().is_some_and(|left| (1..=31).contains(&left)));
        }
    }
    let node = nodes.node(0);
    let (_, part) = list(node, &["--limit", "15"]);
    assert_eq!((&part["listed"], &part["has_more"]), (&json!(15), &json!(true)));
    assert_eq!(node.connect().ask("add lock:é00 0 5 1\r\nx"), "NOT_STORED");

    let sum = |series: &str| nodes.running().map(|it| scrape(it)[series]).sum::<f64>();
    await_value(|| sum("ringcache_locks"), |copies| *copies == 2.0 * LOCKS as f64);
    assert!(sum("ringcache_lock_bytes") > 20.0 * LOCKS as f64);
    let results = ["granted", "renewed", "released", "conflict", "quiet"];
    let counts =
        results.map(|it| sum(&format!("ringcache_lock_commands_total{{result=\"{it}\"}}")));
    assert_eq!(counts, [LOCKS as f64 + 1.0, 1.0, 1.0, 1.0, 0.0]);
    let setting = |name| node.connect().stat("stats settings", name).expect(name);
    assert_eq!(["lock_prefix", "lock_ttl_max"].map(setting), ["lock:,job/", "30"]);
    let top = || text(&node.ringctl(&["top"]).stdout);
    await_value(top, |top| top.contains("Locks: 20 held, 0 slots quiet"));

    let Some(terminal) = Terminal::open() else { return };
    let table = terminal.expect(node, &["locks", "--limit", "1"], "KEY ");
    assert!(table.contains("\nlock:é") && table.contains(r"  \x1b[2J\x20a  "), "{table}");
    let set = terminal.expect(node, &["cluster", "set", "lock-ttl-max", "60"], "Set lock-ttl-max");
    assert!(set.contains("to 60 s") && !set.contains("Locks"), "{set}");
    let set = terminal.expect(node, &["cluster", "set", "lock-prefix", "lock:,b:"], "Set lock-");
    assert!(
        set.contains("new prefix begin in about 6") && set.contains("lock:, job/ work"),
        "{set}"
    );
    assert_eq!(node.connect().ask("add b:1 0 5 1\r\nx"), "NOT_STORED");
    assert_ends(&run(&mut lock_at(node, "a --wait 0", "true")), 0, "");
    let floor = ["cluster", "set", "lock-floor", "8000000000000000", "--yes"];
    // The input of the terminal has ended, which is no consent.
    let (code, screen) = terminal.run("", node, &floor[..4]);
    assert!(code == 1 && screen.contains("ends all locks, and grants none for 63 s"), "{screen}");
    assert_ne!(status(node)["settings"]["lock-floor"].to_string(), floor[3]);
    let set = terminal.expect(node, &floor, "Set lock-floor");
    assert!(set.contains("Locks pause for about 6"), "{set}");
    assert_ends(&node.ringctl(&["locks"]), 0, "in 16384 slots (0-16383)");
    assert_ends(&run(&mut lock_at(node, "a --wait 0", "true")), 75, "quiet");
    assert_eq!(scrape(node)["ringcache_cluster_quiet_slots"], 16384.0);
    assert!(sum(r#"ringcache_lock_commands_total{result="quiet"}"#) > 0.0);
}

#[test]
fn the_list_names_what_it_lacks() {
    let mut nodes = cluster(3, &[]);
    acquire_all(&nodes);
    let lost = nodes.node(1).stat_number("ringcache_locks");
    assert!(lost > 0, "the keys are spread over all nodes");
    nodes.kill(1);
    let (code, listed) = list(nodes.node(0), &[]);
    assert_eq!(listed["listed"], LOCKS as u64 - lost, "{listed}");
    let is_named = listed["errors"].to_string().contains(&nodes.address(1));
    // After 5 s, its slots start again as quiet ones.
    assert!((code == Some(1) && is_named) || listed["quiet_slots"] != 0, "{listed}");
    nodes.kill(2);
    let output = nodes.node(0).ringctl(&["locks"]);
    assert_ends(&output, 1, &nodes.address(2));
    let own = nodes.node(0).stat_number("ringcache_locks") as usize;
    assert_eq!(text(&output.stdout).lines().count(), 1 + own);
}

#[test]
fn an_older_node_is_named_as_the_cause() {
    let directory = Directory::create();
    let socket = directory.path().join("admin");
    let listener = UnixListener::bind(&socket).expect("the directory is writable");
    thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("it listens");
        BufReader::new(&stream).read_line(&mut String::new()).expect("a request");
        let reason = "not a request: unknown variant `locks`, expected one of `status`";
        writeln!(stream, "{}", json!({ "event": "failed", "reason": reason })).expect("it is open");
    });
    let output = run(Command::new(ringctl_path()).arg("--socket").arg(socket).arg("locks"));
    assert_ends(&output, 1, "upgrade all nodes");
}
