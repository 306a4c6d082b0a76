//! `ringctl memory` and `/api/memory`, for one node and in a cluster.

use std::io::{BufRead, BufReader, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::{Command, Output};

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::http::get;
use ringcache_test_support::random::Random;
use ringcache_test_support::text;
use serde_json::{Value, json};

use crate::server::{Directory, Server, ringctl_path};
use crate::wait::await_value;

fn report(node: &Server, flags: &[&str]) -> Value {
    let output = node.ringctl(&[&["--json", "memory"], flags].concat());
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).expect("JSON")
}

/// The names and records of the groups that have any.
fn records(groups: &Value) -> Value {
    let used = groups.as_array().expect("a list").iter().filter(|group| group["records"] != 0);
    used.map(|group| json!([group["name"], group["records"]])).collect()
}

fn store(server: &Server, count: usize, key: impl Fn(usize) -> String, bytes: usize, flags: &str) {
    let (mut client, value) = (server.connect(), "v".repeat(bytes));
    let set = |number| format!("ms {} {bytes} q{flags}\r\n{value}\r\n", key(number));
    client.send((0..count).map(set).collect::<String>());
    assert_eq!(client.ask("mn"), "MN");
}

#[test]
fn a_small_node_is_counted_exactly() {
    let node = Server::ringcached(&["-t", "2"]);
    assert!(text(&node.ringctl(&["memory"]).stdout).starts_with("There are no records in 64.0"));
    store(&node, 2, |number| format!("app:video:{number}"), 200_000, "");
    store(&node, 300, |number| format!("app:user:{number}"), 100, " T300");
    store(&node, 20, |number| format!("plain-{number}"), 1, "");
    // The base64 of an escape sequence, a byte that is no UTF-8, and `<b>:1`.
    store(&node, 1, |_| "G1sySv88Yj46MQ==".to_owned(), 1, " b");
    assert_eq!(node.connect().ask("mg app:video:0"), "HD");

    let all = report(&node, &[]);
    assert_eq!(
        records(&all["prefixes"]),
        json!([["app:", 302], ["", 20], [r"\x1b[2J\xff<b>:", 1]])
    );
    let sizes = json!([["up to 64 B", 21], ["up to 256 B", 300], ["up to 1 MiB", 2]]);
    assert_eq!(records(&all["value_sizes"]), sizes);
    assert_eq!(records(&all["times_to_live"]), json!([["up to 10 min", 300], ["no expiry", 23]]));
    assert_eq!(all["total"]["bytes"], node.stat_number("bytes"));
    assert_eq!(all["total"]["never_read_records"], 322);
    assert_eq!((&all["is_exact"], &all["sizing"]), (&json!(true), &Value::Null));
    let deep = report(&node, &["--depth", "2", "--limit", "2"]);
    assert_eq!(records(&deep["prefixes"]), json!([["app:video:", 2], ["app:user:", 300]]));
    assert_eq!(deep["other_prefixes"]["records"], 21);
    let dashed = report(&node, &["--delimiter", "-"]);
    assert_eq!(records(&dashed["prefixes"]), json!([["", 303], ["plain-", 20]]));

    let shown = text(&node.ringctl(&["memory"]).stdout);
    assert!(shown.starts_with("323 records take 4"), "{shown}");
    assert!(shown.contains("(no delimiter)\n") && shown.contains("All records were counted"));
    assert!(shown.contains(r"\x1b[2J\xff<b>:") && !shown.contains('\x1b'), "{shown}");
    assert_eq!(node.ringctl(&["memory", "--delimiter", "::"]).status.code(), Some(2));
}

#[test]
fn the_prefix_of_a_framework_is_split_in_both_reports() {
    let node = Server::ringcached(&["-t", "2"]);
    let fill = || {
        store(&node, 300, |number| format!(":1:template.cache.{number}"), 200, "");
        store(&node, 200, |number| format!(":1:user:{number}"), 100, "");
    };
    fill();
    let rows = |flags| records(&report(&node, flags)["prefixes"]);
    assert_eq!(rows(&[]), json!([[":1:template.", 300], [":1:user:", 200]]));
    assert_eq!(rows(&["--depth", "1"]), json!([[":", 500]]));
    let hot = || {
        fill();
        text(&node.ringctl(&["--json", "hot"]).stdout)
    };
    await_value(hot, |hot| hot.contains(r#"":1:user:""#));
    for (depth, prefix) in [("1", ":"), ("2", ":1:")] {
        let hot = || {
            fill();
            let output = node.control(&["--json", "hot", "--depth", depth]);
            serde_json::from_str::<Value>(&output).expect("JSON")["prefixes"]["by_requests"].take()
        };
        let rows = await_value(hot, |rows| !rows[0].is_null());
        assert_eq!((&rows[0]["name"], &rows[1]), (&json!(prefix), &Value::Null));
    }
}

/// Runs `ringctl` against a node that seems to be of this `release`, and not to know `field`.
fn ringctl_with_older(node: &Server, release: &str, field: &str, arguments: &[&str]) -> Output {
    fn relay(from: &UnixStream, mut to: &UnixStream, text: &str, replacement: &str) {
        for line in BufReader::new(from).lines().map_while(Result::ok) {
            _ = writeln!(to, "{}", line.replace(text, replacement));
        }
        _ = to.shutdown(Shutdown::Both);
    }
    let directory = Directory::create();
    let socket = directory.path().join("older");
    let listener = UnixListener::bind(&socket).unwrap();
    let mut command = Command::new(ringctl_path());
    command.arg("--socket").arg(&socket).arg("--json").args(arguments);
    std::thread::scope(|scope| {
        let output = scope.spawn(move || command.output().unwrap());
        let (client, _) = listener.accept().unwrap();
        let server = UnixStream::connect(node.admin.socket()).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| relay(&client, &server, field, "unknown"));
            relay(&server, &client, env!("CARGO_PKG_VERSION"), release);
        });
        output.join().unwrap()
    })
}

#[test]
fn a_depth_of_one_works_with_a_node_that_never_splits_prefixes() {
    let node = Server::ringcached(&["-t", "1"]);
    for (command, field) in [("memory", "is_unsplit"), ("hot", "depth")] {
        let output = ringctl_with_older(&node, "0.5.0", field, &[command, "--depth", "1"]);
        assert!(output.status.success() && text(&output.stdout).contains("prefixes"), "{output:?}");
    }
    for (release, depth) in [("0.5.0", "2"), ("0.6.0", "1")] {
        let output = ringctl_with_older(&node, release, "depth", &["hot", "--depth", depth]);
        let said = text(&output.stdout) + &text(&output.stderr);
        assert!(!output.status.success() && said.contains("too old"), "{output:?}");
    }
}

#[test]
fn the_reads_of_tools_give_no_advice() {
    let node = Server::ringcached(&["-t", "1"]);
    store(&node, 2000, |number| format!("key:{number}"), 1, "");
    for (flag, has_advice) in [("u", false), ("", true)] {
        let mut client = node.connect();
        client.send(String::from_iter((0..4000).map(|key| format!("mg key:{key} {flag}\r\n"))));
        client.receive(4000 * "HD\r\n".len());
        assert_eq!(report(&node, &[])["sizing"].is_object(), has_advice);
    }
    assert_eq!(node.stat_number("get_hits"), 4000);
}

#[test]
fn a_sample_finds_a_few_large_values_among_countless_prefixes() {
    let node = Server::ringcached(&["-t", "2"]);
    let key = |number| format!("{}:{number:06}", if number % 2 == 0 { 100_001 } else { number });
    store(&node, 130_000, key, 1, "");
    store(&node, 3, |number| format!("video:{number}"), 900_000, "");
    let all = report(&node, &[]);
    let bytes = node.stat_number("bytes") as f64;
    let share = |at: usize| all["prefixes"][at]["share"].as_f64().expect("a number");
    assert_eq!(records(&all["prefixes"])[1], json!(["video:", 3]), "{all}");
    assert!((share(0) - 65_000.0 * 44.0 / bytes).abs() < 0.02, "{all}");
    assert!((share(1) - 2_700_000.0 / bytes).abs() < 0.02, "{all}");
    assert!(all["is_exact"] == false && all["sampled_records"].as_u64() < Some(120_000), "{all}");
    assert!(text(&node.ringctl(&["memory"]).stdout).contains("Estimated from a sample of"));
}

#[test]
fn keys_that_fit_into_twice_the_memory_would_all_be_hits() {
    const KEYS: u64 = 40_000;
    const READS: u64 = 3 * KEYS;
    let node = Server::ringcached(&["-t", "1", "-m", "4"]);
    store(&node, KEYS as usize, |number| format!("key:{number}"), 100, "");
    let (mut client, mut random) = (node.connect(), Random(1));
    let refill = |key: &u64| format!("ms key:{key} 100 q\r\n{}\r\n", "v".repeat(100));
    for _ in 0..READS / 500 {
        let keys: Vec<_> = (0..500).map(|_| random.below(KEYS)).collect();
        client.send(keys.iter().map(|key| format!("mg key:{key}\r\n")).collect::<String>());
        let replies = client.receive(500 * "HD\r\n".len());
        let missed = keys.iter().zip(replies.chunks(4)).filter(|(_, reply)| reply == b"EN\r\n");
        client.send(missed.map(|(key, _)| refill(key)).collect::<String>());
    }
    let sizes = report(&node, &[])["sizing"]["sizes"].take();
    let ratio = |at: usize| sizes[at]["hit_ratio"].as_f64().expect("a number");
    let measured = node.stat_number("get_hits") as f64 / READS as f64;
    assert!((ratio(2) - measured).abs() < 0.01 && measured < 0.8, "{measured}: {sizes}");
    // With uniform reads, the hit ratio is the share of the keys that fit.
    assert!((ratio(1) - measured / 2.0).abs() < 0.07 && ratio(3) > 0.92, "{sizes}");
    assert!(text(&node.ringctl(&["memory"]).stdout).contains("Twice the memory would raise"));
}

#[test]
fn a_cluster_counts_each_record_once_and_names_a_silent_node() {
    let nodes =
        Cluster::formed(4, &["-t", "1", "--replicas", "1", "--replication-mode", "semi-sync"]);
    nodes.await_groups("the replicas are in sync", None, true);
    store(nodes.node(0), 1000, |number| format!("user:{number}"), 10, "");
    let own = |node| report(node, &["--node"])["total"]["records"].as_u64().expect("a number");
    assert_eq!(nodes.running().map(own).sum::<u64>(), 2000);
    for node in nodes.running() {
        let all = report(node, &[]);
        assert_eq!(
            (records(&all["prefixes"]), &all["nodes"]),
            (json!([["user:", 1000]]), &json!(2))
        );
    }

    let mut nodes = Cluster::formed(2, &["-t", "1"]);
    nodes.kill(1);
    let output = nodes.node(0).ringctl(&["memory"]);
    assert!(text(&output.stdout).starts_with("Incomplete: "), "{output:?}");
    assert!(!text(&output.stdout).contains("All records were counted"), "{output:?}");
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn the_page_gets_a_report_without_waiting_and_no_keys_that_are_hidden() {
    for (flags, prefixes) in [(&[][..], json!([["user:", 5]])), (&["-X"], json!([]))] {
        let server = Server::ringcached(&[&["--http", "-1"], flags].concat());
        store(&server, 5, |number| format!("user:{number}"), 10, "");
        assert_eq!(get(&server, "/api/memory", &[]), (202, "null".to_owned()));
        let (_, body) = await_value(|| get(&server, "/api/memory", &[]), |(code, _)| *code == 200);
        let report: Value = serde_json::from_str(&body).expect("JSON");
        assert_eq!(
            (records(&report["prefixes"]), &report["total"]["records"]),
            (prefixes, &json!(5))
        );
        assert_eq!(get(&server, "/api/memory?scope=zone", &[]).0, 400);
    }
}

#[test]
fn the_page_of_another_node_shows_no_prefix_of_a_node_that_hides_its_keys() {
    let mut nodes = Cluster::new(2, &["-t", "1", "--http", "-1"]);
    nodes.start(0);
    nodes.flags.push("-X".to_owned());
    nodes.start(1);
    assert!(nodes.node(0).ringctl(&["cluster", "wait"]).status.success());
    let server = &nodes.node(0);
    store(server, 200, |number| format!("user:{number}"), 10, "");
    let (_, body) = await_value(|| get(server, "/api/memory", &[]), |(code, _)| *code == 200);
    let page: Value = serde_json::from_str(&body).expect("JSON");
    let hidden = nodes.node(1).stat_number("curr_items");
    assert!(hidden > 0 && page["other_prefixes"]["records"] == hidden, "{hidden}: {page}");
    assert_eq!(records(&report(nodes.node(0), &[])["prefixes"]), json!([["user:", 200]]));
}
