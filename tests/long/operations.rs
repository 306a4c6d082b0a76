//! An operator's day: flags, the log, secrets, and records by `ringctl`.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use ringcache_test_support::cluster::Cluster;
use serde_json::Value;

use crate::server::{Directory, Server, ringctl_path};
use crate::wait::await_value;

fn await_log(node: &Server, text: &str) {
    await_value(|| node.stderr(), |log| log.contains(text));
}

fn refusal(node: &Server, arguments: &[&str]) -> String {
    let output = node.ringctl(arguments);
    assert!(!output.status.success(), "{arguments:?}");
    String::from_utf8_lossy(&output.stderr).into()
}

fn fill(node: &Server, prefix: &str, count: usize) {
    let sets: String = (0..count).map(|it| format!("ms {prefix}{it} 1 q\r\nv\r\n")).collect();
    assert_eq!(node.connect().ask(&(sets + "mn")), "MN");
}

#[test]
fn the_log_tells_of_commands_failovers_and_losses() {
    let mut nodes = Cluster::formed(5, &["--replicas", "1", "--log-format", "json", "-t", "1"]);
    nodes.await_that("it has its format", |status| status["format"] == 4);
    let groups = nodes.groups().unwrap();
    let (kept, lost) = (&groups[0], &groups[1]);
    nodes.set("crash-wait", "0");
    await_log(nodes.node(kept[1]), "crash-wait was changed from 5 to 0 by user ");
    nodes.node(kept[1]).control(&["set", "a\n\x1b[2J", "secret value"]);
    nodes.kill(kept[0]);
    await_log(nodes.node(kept[1]), r#""event":"failover""#);
    assert!(nodes.topology().unwrap().to_string().contains("it was the primary of group"));
    nodes.start(kept[0]);
    nodes.await_healthy().unwrap();
    lost.iter().for_each(|at| nodes.node(*at).signal("STOP"));
    lost.iter().for_each(|at| nodes.kill(*at));
    await_log(nodes.node(kept[1]), r#""event":"records_lost""#);
    let log = nodes.node(kept[1]).stderr();
    assert!(!log.contains("secret value") && !log.contains('\x1b'));
    let lines = Vec::from_iter(log.lines().map(|it| serde_json::from_str::<Value>(it).expect(it)));
    let all = |event| lines.iter().filter(move |line: &&Value| line["event"] == event);
    let has_node = |event, at| all(event).any(|line| line["node"] == nodes.address(at));
    assert!(has_node("node_down", kept[0]) && has_node("failover", kept[1]), "{log}");
    assert!(all("failover").chain(all("records_lost")).all(|it| it["group"].is_u64()), "{log}");
    let of_set = Vec::from_iter(lines.iter().filter(|line| line["command"] == "set"));
    assert!(of_set.len() == 1 && of_set[0]["result"] == "done", "{log}");
    nodes.await_that("it names the loss", |it| it["verdict"].to_string().contains("recent_loss"));
}

#[test]
fn a_pair_heals_when_its_voter_returns_without_its_folder() {
    let mut nodes = Cluster::formed(2, &["--replicas", "1"]);
    let (primary, replica) = (nodes.primary(), 1 - nodes.primary());
    nodes.await_that("the replica votes", |status| status["leader"] == nodes.address(replica));
    fill(nodes.node(primary), "key", 1);
    nodes.kill(replica);
    fs::remove_dir_all(nodes.voter_directory(replica)).unwrap();
    nodes.start(replica);
    nodes.node(replica).control(&["cluster", "wait", "--timeout", "30"]);
    nodes.kill(primary);
    await_value(|| nodes.node(replica).ask("mg key0"), |reply| reply == "HD");
}

#[test]
fn a_secret_is_replaced_in_any_order_and_proxies_have_their_own() {
    let folder = Directory::create();
    let path = |name: &str| folder.path().join(name).display().to_string();
    ["old", "nodes"].iter().for_each(|name| fs::write(path(name), "first\nsecret\n").unwrap());
    let mut nodes =
        Cluster::formed(3, &["--replicas", "1", "--replication-secret", &path("nodes")]);
    for (step, from, to) in
        [("add", "old", "both"), ("retire", "both", "new"), ("proxy", "new", "proxy")]
    {
        let advice = nodes.node(0).ringctl(&["secret", step, &path(from), &path(to)]).stdout;
        assert_eq!(String::from_utf8_lossy(&advice).contains("secret proxy"), step != "proxy");
    }
    let host = nodes.address(0);
    let opens = |file: &str| {
        let mut ringctl = std::process::Command::new(ringctl_path());
        ringctl
            .args(["--host", &host, "--secret", &path(file), "status"])
            .output()
            .unwrap()
            .status
            .success()
    };
    fill(nodes.node(0), "key", 100);
    fs::write(path("nodes"), &fs::read(path("both")).unwrap()[..90]).unwrap();
    await_log(nodes.node(0), "the previous secret stays in use");
    assert_eq!(["old", "both", "new"].map(opens), [true, true, false]);
    for (file, count, expected) in [("both", 2, [true; 3]), ("new", 1, [false, true, true])] {
        fs::copy(path(file), path("nodes")).unwrap();
        for node in nodes.running() {
            await_value(|| node.status(), |it| it["secrets"].as_array().unwrap().len() == count);
        }
        assert_eq!(["old", "both", "new"].map(opens), expected);
    }
    nodes.kill(1);
    nodes.start(1);
    nodes.await_healthy().unwrap();
    let proxy = nodes.start_proxy(&["--replication-secret", &path("proxy")]);
    await_value(|| proxy.ask("mg key7"), |reply| reply == "HD");
    // The key in the file is of no use as a plain secret either.
    let list = fs::read_to_string(path("proxy")).unwrap();
    fs::write(path("taken"), list.lines().find_map(|it| it.strip_prefix("secret ")).unwrap())
        .unwrap();
    assert_eq!(["proxy", "taken"].map(opens), [false; 2]);
    assert!(!proxy.stderr().contains("the secret of the nodes"));
    fs::copy(path("new"), path("proxy")).unwrap();
    await_log(&proxy, "this proxy now has the secret of the nodes");
    let proxy = nodes.start_proxy(&["--replication-secret", &path("proxy")]);
    await_log(&proxy, "this proxy has the secret of the nodes");
}

#[test]
fn records_are_read_and_written_without_a_login() {
    let folder = Directory::create();
    let users = folder.path().join("users");
    fs::write(&users, "app:word\n").unwrap();
    let node = Server::ringcached(&["-Y", users.to_str().unwrap(), "-F", "-I", "1k"]);
    node.control(&["set", r"a b\x00", "two\r\nlines", "--ttl", "3000000"]);
    assert_eq!(node.ringctl(&["get", r"a\x20b\x00"]).stdout, b"two\r\nlines");
    assert!(refusal(&node, &["set", "long", &"v".repeat(5000)]).contains("large"));
    assert!(refusal(&node, &["delete", "--prefix", "a"]).contains("-F"));
    let listed = node.ringctl(&["keys", "--prefix", "a*"]);
    assert!(String::from_utf8_lossy(&[listed.stdout, listed.stderr].concat()).contains("pattern"));
    assert_eq!(node.ringctl(&["delete", r"a b\x00"]).stdout, b"Deleted 1 key.\n");
    assert_eq!(node.ringctl(&["get", r"a b\x00"]).status.code(), Some(6));
}

#[test]
fn a_prefix_is_deleted_while_slots_move_and_a_primary_fails() {
    let flags = ["--replicas", "1", "--replication-mode", "semi-sync", "--lock-prefix", "lock:"];
    let mut nodes = Cluster::formed(4, &flags);
    let groups = nodes.groups().unwrap();
    let asked = groups[0][1];
    for (prefix, reason) in [("", "empty"), ("lo", "locks"), ("lock:a", "locks"), ("a*", "pattern")]
    {
        assert!(refusal(nodes.node(asked), &["delete", "--prefix", prefix]).contains(reason));
    }
    let delete = |node: &Server, more: &str| {
        String::from_utf8(node.ringctl(&["delete", "--prefix", "a:", more]).stdout).unwrap()
    };
    fill(nodes.node(asked), "b:", 1000);
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let moves = (0..6).map(|it| {
                nodes.command(&format!("move 4000-12000 {}", nodes.address(groups[it % 2][0])))
            });
            let moved: Result<Vec<_>, _> = moves.collect();
            is_done.store(true, Ordering::Relaxed);
            moved.unwrap();
        });
        while !is_done.load(Ordering::Relaxed) {
            fill(nodes.node(asked), "a:", 3000);
            assert_eq!(delete(nodes.node(asked), "--yes"), "Deleted 3000 keys.\n");
        }
    });
    fill(nodes.node(asked), "a:", 3000);
    assert_eq!(delete(nodes.node(asked), "--dry-run"), "Would delete 3000 keys.\n");
    nodes.kill(groups[1][0]);
    assert_eq!(delete(nodes.node(asked), "--yes"), "Deleted 3000 keys.\n");
    let left = nodes.node(asked).control(&["keys", "--limit", "0"]);
    assert_eq!((left.matches("a:").count(), left.matches("b:").count()), (0, 1000));
}

#[test]
fn a_primary_reports_no_success_while_its_replica_is_missing() {
    let primary = Server::primary(&[]);
    let mut replica = Server::replica_of(primary.replication_port(), &[]);
    fill(&primary, "a:", 10);
    await_value(|| replica.stat_number("curr_items"), |count| *count == 10);
    primary.control(&["delete", "--prefix", "a:1"]);
    assert_eq!(replica.ask("mg a:1"), "EN");
    replica.kill();
    assert!(refusal(&primary, &["delete", "--prefix", "a:"]).contains("replica"));
}

#[test]
fn a_restart_is_logged_as_what_it_was() {
    let mut single = Cluster::formed(1, &[]);
    single.start(0);
    await_log(single.node(0), "records_lost");
    let nodes = Cluster::formed(3, &["--replicas", "1"]);
    nodes.await_that("it has its format", |status| status["format"] == 4);
    let other = nodes.node((nodes.primary() + 1) % 3);
    nodes.node(nodes.primary()).signal("TERM");
    await_log(other, "node_stopped");
    assert!(!other.stderr().contains("failover"));
}
