//! `ringctl cluster move`, `drain`, `cancel` and `hot`, and balancing by load.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use ringcache_test_support::cluster::health::is_balanced;
use ringcache_test_support::cluster::{CHANGE_TIMEOUT, Cluster, status};
use ringcache_test_support::proxy::Proxy;
use ringcache_test_support::records::{
    await_received, await_records, fill, fill_megabytes, read_filled,
};
use ringcache_test_support::text;
use ringcache_test_support::writers::Writers;
use serde_json::json;

fn assert_refuses(nodes: &Cluster, words: &str, reason: &str) {
    let error = nodes.command(words).expect_err(words);
    assert!(error.contains(reason), "{words}: {error}");
}

/// Two nodes. The second one has all slots, and the first one reaches it through the proxy.
fn source_behind_proxy() -> (Cluster, Proxy) {
    let mut nodes = Cluster::new(2, &["-t", "2", "-m", "64"]);
    let proxy = Proxy::start(nodes.ports[1]);
    let source = proxy.address();
    nodes.form_first(1);
    nodes.flags.extend(["--advertise".to_owned(), source.clone()]);
    nodes.start_with(1, &nodes.list(1));
    nodes.await_that("the new node has a group", |status| status["groups"][1].is_object());
    nodes.json(&format!("move 0-16383 {source}"));
    (nodes, proxy)
}

#[test]
fn an_operator_plans_and_moves_slots() {
    let nodes = Cluster::formed(3, &["-t", "2", "-m", "64"]);
    let mut connection = nodes.node(0).connect();
    let writers = Writers::at(&[nodes.node(1)]);
    fill(&mut connection, 1_000);
    let before = read_filled(&mut connection, 1_000);
    fill_megabytes(&nodes, 8);
    let command = format!("move 0-4000,3000-8190,9000 {}", nodes.address(2));
    let plan = nodes.json(&format!("{command} --dry-run --move-rate 2"));
    assert_eq!(plan["slots"], 8192, "{plan}");
    assert!((1.5..2.5).contains(&plan["seconds"].as_f64().expect("a number")), "{plan}");
    assert!(nodes.command(&format!("{command} --dry-run")).expect("a plan").contains("5461-8190"));
    assert_eq!(status(nodes.node(0))["pins"], json!([]));
    assert_eq!(
        nodes.json(&command)["groups"][2]["ranges"],
        json!(["0-8190", "9000", "10922-16383"])
    );
    assert_refuses(&nodes, "move 5 127.0.0.1", "does not name one node");
    assert_refuses(&nodes, &format!("move 16384 {}", nodes.address(1)), "slots are 0 to 16383");
    nodes.json("unpin");
    nodes.await_that("all groups have their share again", |status| is_balanced(status, 3));
    let (_, failed) = writers.finish(nodes.node(0));
    assert_eq!(failed, 0);
    assert_eq!(read_filled(&mut connection, 1_000), before);
}

/// Goal: conflicting commands get clear answers, and no record is lost or left over.
#[test]
fn operators_disagree_about_a_slow_move() {
    let nodes = Cluster::formed(3, &["-t", "1", "-m", "128"]);
    fill_megabytes(&nodes, 45);
    let [first, second, third] = [0, 1, 2].map(|at| nodes.address(at));
    for end in ["cancel".to_owned(), format!("drain {second} --move-rate 0")] {
        std::thread::scope(|scope| {
            scope.spawn(|| {
                assert_refuses(
                    &nodes,
                    &format!("move 0-5000 {second} --move-rate 1"),
                    "the move was cancelled",
                )
            });
            await_received(&nodes, 1);
            assert_refuses(
                &nodes,
                &format!("move 4000-6000 {third}"),
                "slots 4000-5000 are already moving",
            );
            (0..2).for_each(|_| assert_eq!(nodes.json(&end)["pins"], json!([])));
        });
        await_records(&nodes.running().collect::<Vec<_>>(), 4_500);
    }
    assert_refuses(&nodes, &format!("move 1 {second}"), "is drained");
    nodes.json(&format!("drain {third}"));
    assert_refuses(&nodes, &format!("drain {first}"), "no other node could take over");
    await_records(&[nodes.node(0)], 4_500);
}

#[test]
fn a_small_node_gets_only_what_fits() {
    let mut nodes = Cluster::new(2, &["-t", "1", "-m", "112"]);
    nodes.form_first(1);
    fill_megabytes(&nodes, 50);
    nodes.flags = ["-t", "1", "-m", "16"].map(str::to_owned).into();
    nodes.start_with(1, &nodes.list(1));
    nodes.await_that("it has its share", |status| status["groups"][1]["slots"] == 2048);
    assert_refuses(&nodes, &format!("move 0-9999 {}", nodes.address(1)), "but has room for");
    assert_refuses(&nodes, "drain", "--evict");
    await_records(&nodes.running().collect::<Vec<_>>(), 5_000);
    assert_eq!(nodes.json("drain --evict")["groups"][0]["slots"], 16384);
}

/// Goal: a move survives broken connections and a new rate limit, and misses no change meanwhile.
#[test]
fn an_interrupted_move_resumes() {
    let (nodes, proxy) = source_behind_proxy();
    fill_megabytes(&nodes, 20);
    let writers = Writers::at(&[nodes.node(1)]);
    std::thread::scope(|scope| {
        scope.spawn(|| nodes.json(&format!("move 0-16000 {} --move-rate 1", nodes.address(0))));
        for bytes in [500_000, 1_500_000] {
            await_received(&nodes, bytes);
            proxy.cut();
        }
        await_received(&nodes, 2_500_000);
        nodes.set("move-rate", "0");
    });
    let (records, _) = writers.finish(nodes.node(0));
    await_records(&nodes.running().collect::<Vec<_>>(), 2_000 + records);
    assert!(nodes.node(0).stderr().contains("a move resumes"));
    assert_eq!(nodes.node(1).stderr().matches("starting a full copy").count(), 2, "one per shard");
}

#[test]
fn a_move_ends_although_writes_are_faster_than_its_link() {
    let (nodes, proxy) = source_behind_proxy();
    fill_megabytes(&nodes, 1);
    proxy.limit(2_000_000);
    let (mut connection, value) = (nodes.node(1).connect(), "x".repeat(10_000));
    let (deadline, mut rounds) = (Instant::now() + CHANGE_TIMEOUT, 0);
    let mut stored = [0; 100];
    std::thread::scope(|scope| {
        let moving = scope.spawn(|| nodes.json(&format!("move 0-16383 {}", nodes.address(0))));
        while !moving.is_finished() {
            assert!(Instant::now() < deadline, "the move never ends");
            rounds += 1;
            for (key, round) in stored.iter_mut().enumerate() {
                if connection.ask(&format!("ms large{key} 10000 F{rounds}\r\n{value}")) == "HD" {
                    *round = rounds;
                }
            }
        }
    });
    for (key, round) in stored.into_iter().enumerate() {
        let reply = connection.ask(&format!("mg large{key} f"));
        let found = reply.strip_prefix("HD f").and_then(|flags| flags.parse().ok());
        assert!(found >= Some(round), "{key} was stored in round {round}: {reply}");
    }
}

/// Goal: a flush also removes the copies on a node that has no slots yet, and so gets no flush.
#[test]
fn a_flush_removes_records_that_were_already_copied() {
    let (nodes, _proxy) = source_behind_proxy();
    fill_megabytes(&nodes, 20);
    let mut connection = nodes.node(1).connect();
    std::thread::scope(|scope| {
        scope.spawn(|| nodes.json(&format!("move 0-16000 {} --move-rate 1", nodes.address(0))));
        await_received(&nodes, 500_000);
        assert_eq!(connection.ask("flush_all"), "OK");
    });
    (0..2_000).for_each(|key| assert_eq!(connection.ask(&format!("mg large{key}")), "EN"));
}

/// Goal: of two hot keys on one node, one moves away. Each key alone still overloads a node, and
/// `ringctl cluster hot` reports that.
#[test]
fn hot_keys_are_separated_and_named() {
    let nodes = Cluster::formed(3, &["-t", "1", "-m", "64"]);
    let owner = |key: &String| nodes.json(&format!("explain {key}"))["node"].clone();
    let keys = (0..).map(|number| format!("hot{number}"));
    let keys: Vec<_> = keys.filter(|key| owner(key) == nodes.address(0)).take(2).collect();
    let (mut connection, is_done) = (nodes.node(0).connect(), AtomicBool::new(false));
    keys.iter()
        .for_each(|key| assert_eq!(connection.ask(&format!("set {key} 0 0 1\r\nx")), "STORED"));
    let request = format!("get{}\r\n", format!(" {}", keys.join(" ")).repeat(100));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for _ in (0..5_000).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                connection.send(&request);
                assert_eq!(
                    text(&connection.receive_until(b"END\r\n")).matches("VALUE").count(),
                    200
                );
                std::thread::sleep(std::time::Duration::from_millis(10));
            }
        });
        nodes.await_that("the keys are named", |_| {
            nodes.command("hot").expect("a list").matches("Moving slots cannot help").count() == 2
        });
        nodes.await_that("a slot has the memory of its one record", |_| {
            matches!(nodes.json("hot")["slots"][0]["memory_bytes"].as_u64(), Some(20..=50))
        });
        nodes.await_that("a slot moves", |status| status["pins"][0]["has_arrived"] == true);
        is_done.store(true, Ordering::Relaxed);
    });
    assert_ne!(owner(&keys[0]), owner(&keys[1]));
}

/// Goal: a read whose reply waits for an earlier command finds its record, although the slot moves
/// away meanwhile.
#[test]
fn a_late_reply_finds_a_record_that_has_moved() {
    let nodes = Cluster::formed(3, &["-t", "2", "-m", "64"]);
    let (slow, own) = (nodes.key_of(2), nodes.key_of(0));
    // On one of the two workers, the touch is a write to the other one.
    let mut clients = [(); 4].map(|()| nodes.node(0).connect());
    assert_eq!(clients[0].ask(&format!("ms {own} 1\r\nx")), "HD");
    nodes.node(2).signal("STOP");
    for client in &mut clients {
        client.send(format!("mg {slow}\r\ntouch {own} 0\r\nmg {own} s\r\n"));
    }
    nodes.json(&format!("move 0-5460 {}", nodes.address(1)));
    await_records(&[nodes.node(0)], 0);
    nodes.node(2).signal("CONT");
    for client in &mut clients {
        assert_eq!([(); 3].map(|()| client.receive_line())[1..], ["TOUCHED", "HD s1"]);
    }
}
