//! The texts of the answers, including states that are hard to produce with real nodes.

use clap::Parser;
use ringcache_monitor::admin::AdminRequest;
use serde_json::{Value, json};

use super::{Background, describe, quoted};
use crate::result::TypedResult;
use crate::{Cli, Command};

fn answer_with(line: &str, result: &Value, cluster: Value, report: Value) -> String {
    let cli = Cli::parse_from(["ringctl"].into_iter().chain(line.split(' ')));
    let cluster = serde_json::from_value(cluster).expect("a status");
    let report: Option<_> = serde_json::from_value(report).expect("a report");
    let background =
        Background { ringctl: cli.invocation(), cluster, report: report.unwrap_or_default() };
    let request = match cli.command {
        Command::Watch { .. } => AdminRequest::Status {},
        _ => cli.command.request().expect("a valid command"),
    };
    let result = TypedResult::decode(&request, result).expect("a result of the command");
    describe(&cli.command, &result, &background).expect("the command has an answer")
}

fn answer(line: &str, result: &Value) -> String {
    answer_with(line, result, Value::Null, Value::Null)
}

#[track_caller]
fn assert_says(answer: &str, start: &str, parts: &[&str]) {
    assert!(answer.starts_with(start), "{answer}");
    parts.iter().for_each(|part| assert!(answer.contains(part), "no {part:?} in:\n{answer}"));
}

fn status(replication: Value) -> Value {
    json!({
        "version": "1.0", "pid": 7, "uptime_seconds": 600, "workers": 2, "connections": 1,
        "records": 12_345, "record_bytes": 3 << 20, "evictions": 0,
        "memory_used_bytes": 4 << 20, "memory_limit_bytes": 64 << 20, "replication": replication,
    })
}

/// A primary with one replica, which has a link for each of these lags.
fn primary(mode: &str, lags: &[Option<u64>]) -> Value {
    let link = |(port, lag): (u16, &Option<u64>)| {
        let address = format!("b:{port}");
        json!({ "link": "replica", "address": address, "following": lag.is_some(), "lag_ms": lag })
    };
    let links: Vec<Value> = (1..).zip(lags).map(link).collect();
    status(json!({ "role": "primary", "mode": mode, "port": 7000, "links": links }))
}

fn cluster(health: &str, summary: &str) -> Value {
    let problem =
        json!({ "kind": "down", "health": health, "text": "node b:1 is down", "advice": "" });
    let verdict = json!({
        "health": health, "summary": summary, "problems": [problem], "risk": "",
        "failing_slots": 0, "failing_slots_here": 0, "next_failures": [],
    });
    let nodes = json!([{ "address": "a:1", "role": "primary", "group": 0, "slots": 16384 }]);
    let settings = json!({ "balance": "on" });
    json!({ "verdict": verdict, "this_node": "a:1", "nodes": nodes, "settings": settings })
}

#[test]
fn a_status_has_a_verdict_and_one_line_for_each_replica() {
    let expected = "\
healthy: This primary has 1 replica.
  memory      4.0 MiB of 64.0 MiB (6.2 %)
  records     12.3 k using 3.0 MiB; 0 evicted since the start
  clients     1 connection
  process     Ringcache 1.0, pid 7, 2 workers, up for 10 min
  role        primary, async, replication port 7000
  replica     on b, 31.0 ms behind
";
    assert_eq!(answer("status", &primary("async", &[Some(0), Some(31)])), expected);
}

#[test]
fn a_primary_is_judged_by_its_replicas() {
    for (mode, lags, start) in [
        ("async", &[][..], "exposed: This primary has no replica"),
        ("all", &[], "failing: Writes fail: all needs 1 replica"),
        ("semi-sync:2", &[Some(0), Some(0)], "failing: Writes fail: semi-sync:2 needs 2 replicas"),
        ("async", &[Some(0), None], "degraded: A replica is lagging: on b, catching up"),
        ("async", &[Some(0)], "degraded: A replica is lagging: on b, catching up"),
        ("async", &[Some(0), Some(2500)], "degraded: A replica is lagging: on b, 2.5 s behind"),
    ] {
        assert_says(&answer("status", &primary(mode, lags)), start, &["\nNext: "]);
    }
}

#[test]
fn a_replica_or_peer_is_judged_by_its_sources() {
    let say = |role: &str, connection: &str, is_empty: bool| {
        let follows = json!([{ "address": "a:1", "connection": connection, "reason": "refused" }]);
        let state = json!({ "role": role, "follows": follows, "refuses_empty_primary": is_empty });
        answer("-p 9 watch", &status(state))
    };
    assert_says(&say("replica", "up", false), "healthy: This replica follows", &[]);
    assert_says(&say("replica", "copying", false), "degraded: This node lacks records", &[]);
    let promote = "`ringctl -p 9 promote`";
    assert_says(&say("replica", "down", false), "degraded: ", &["a:1 for 0 s: refused.", promote]);
    let replicate = "`ringctl -p 9 replicate a:1`";
    assert_says(&say("replica", "down", true), "degraded: The primary a:1", &[promote, replicate]);
    assert!(!say("peer", "down", false).contains("promote"));
}

#[test]
fn the_worst_finding_comes_first() {
    let mut node = primary("async", &[]);
    node["evictions"] = 5.into();
    let with = |cluster, report| answer_with("status", &node, cluster, report);
    let healthy = with(cluster("healthy", ""), Value::Null);
    assert_says(&healthy, "healthy: The cluster", &["Note: ", "`ringctl memory`", "of group 0"]);
    let report = json!({ "problems": [{ "severity": "warning", "text": "refused clients." }] });
    let failing = with(cluster("failing", "Keys fail."), report);
    let problem = "\nProblem: This node recently refused clients.";
    assert_says(&failing, "failing: Keys fail. Node b:1 is down.\nNext: ", &[problem]);
    let blocked = with(Value::Null, json!({ "facts": { "unready": "a worker is blocked" } }));
    assert_says(&blocked, "failing: This node is not ready", &["Problem: This primary"]);
    assert_says(&with(json!({ "nodes": [] }), Value::Null), "degraded: This node's version", &[]);
}

#[test]
fn a_backup_says_how_to_use_it() {
    let result = json!({ "path": "/a b", "records": 1, "file_bytes": 2048, "seconds": 0.25 });
    let whole = "Backed up 1 record to /a b (2.0 KiB in 250 ms).\n";
    assert_says(&answer("backup x", &result), whole, &["--restore '/a b'`"]);
    assert_says(&answer("backup x --since y", &result), "Backed up 1 change since y", &["earlier"]);
    let part = answer_with("backup x", &result, cluster("healthy", ""), Value::Null);
    assert_says(&part, whole, &["only the records of one node"]);
}

#[test]
fn a_restore_with_losses_says_so_first() {
    let restore = |name: &str, value: Value| {
        let mut result = json!({ "files": ["/a"], "records": 9, "applied": 7, "seconds": 2.0 });
        result[name] = value;
        answer("restore a", &result)
    };
    assert_says(&restore("applied", 9.into()), "Restored 9 records from /a in 2.0 s.\nNext", &[]);
    assert_says(&restore("older", 2.into()), "Restored 7 of 9 records", &["skipped     2 records"]);
    for (name, value, advice) in [
        ("no_memory", json!(2), "larger -m"),
        ("warnings", json!(["2 records were evicted during the restore: raise -m"]), "larger -m"),
        ("evicted", json!(2), "larger -m"),
        ("refused", json!(2), "check the clock"),
        ("damaged_places", json!(1), "intact copy"),
    ] {
        assert_says(&restore(name, value), "Incomplete: restored 7 of 9 records", &[advice]);
    }
}

#[test]
fn a_comparison_explains_its_differences() {
    let mut result = json!({ "equal": true, "with": "a:1", "explained": { "evicted": 0 } });
    assert_says(&answer("verify", &result), "Equal: this node and a:1", &[]);
    result["explained"]["evicted"] = 3.into();
    assert_says(&answer("verify", &result), "Equal, except for evictions", &["3 keys missing"]);
    let result =
        json!({ "equal": false, "with": "a:1", "differences": 2, "by_kind": { "kept": 2 } });
    let parts = ["2 records only on the replica", "`ringctl --json verify --with a:1`"];
    assert_says(&answer("verify", &result), "Different: 2 differences", &parts);
}

#[test]
fn a_change_of_a_cluster_does_not_hide_its_health() {
    let result = cluster("failing", "Keys fail.");
    for (line, start) in [
        ("drain", "Drained: a:1 has no slots"),
        ("drain b --cancel", "Cancelled the drain: b stays"),
        ("move 1,5-9 b", "Moved: the group of b has the slots 1,5-9."),
        ("unpin 5", "Unpinned: "),
        ("cancel", "Cancelled all moves"),
        ("recover", "Recovered: "),
    ] {
        let parts = ["\nThe cluster is failing: Keys fail.", "\nNext: "];
        assert_says(&answer(&format!("cluster {line}"), &result), start, &parts);
    }
    let plan = json!({ "moves": [{ "range": "0-4" }], "slots": 5 });
    assert_says(&answer("cluster drain --dry-run", &plan), "5 slots with about", &["0-4"]);
}

#[test]
fn a_key_without_a_working_node_is_reported_as_failing() {
    let explain =
        |result| answer_with("cluster explain k", &result, cluster("healthy", ""), json!({}));
    let down = explain(json!({ "slot": 3, "node": "b:1", "is_up": false }));
    assert_says(&down, "Commands for k fail: its node b:1 is down.", &[]);
    assert_says(&explain(json!({ "slot": 3 })), "Commands for k fail: no node", &[]);
}

#[test]
fn no_answer_has_control_characters() {
    let bad = "é\x1b[2J\r\n\u{9b}\u{202e}";
    let mut result = cluster("failing", bad);
    for name in ["path", "with", "done", "mode", "warning", "node", "this_node", "repair"] {
        result[name] = bad.into();
    }
    for name in ["files", "warnings", "replicas"] {
        result[name] = json!([bad]);
    }
    result["replication"] = json!({ "follows": [{ "address": bad, "reason": bad }] });
    let lines = "status,backup a,restore a,verify,promote,replicate a,cluster drain,cluster repair,\
        cluster explain BAD,cluster move 1 BAD,cluster set BAD 1";
    for line in lines.replace("BAD", bad).split(',') {
        let answer = answer(&format!("--socket {bad} {line}"), &result);
        assert!(answer.contains(r"é\x1b[2J\x0d\x0a\xc2\x9b\xe2\x80\xae"), "{answer:?}");
        assert!(!answer.contains(['\x1b', '\r', '\u{9b}', '\u{202e}']), "{answer:?}");
    }
}

#[test]
fn suggested_commands_are_quoted_for_a_shell() {
    let arguments = ["größe:1", "", r"a\x20b", "it's $HOME"].map(quoted);
    assert_eq!(arguments, ["größe:1", "''", r"'a\x20b'", r"'it'\''s $HOME'"]);
}
