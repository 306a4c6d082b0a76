//! Each move is compared with its source: a corrupted or lost record cancels it, and nothing that
//! clients do in a healthy cluster does.

use std::fs::{self, File};
use std::io::{BufRead, Cursor};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use ringcache_test_support::cluster::{Cluster, status};
use ringcache_test_support::error::or_panic;
use ringcache_test_support::http::get;
use ringcache_test_support::records::{await_received, fill, fill_megabytes, read_filled};

use crate::lagging_replicas::number;
use crate::scrubbing::VALUE;
use crate::server::{Connection, Server};
use crate::verify::SetOnDrop;
use crate::wait::await_that;

/// Two nodes with these flags each. The first one has all slots.
fn pair(flags: [&str; 2]) -> Cluster {
    let mut nodes = Cluster::new(2, &[]);
    for (at, own) in flags.into_iter().enumerate() {
        let all = format!("{own} --http -1 --scrub-seconds 0 --balance off");
        nodes.flags = all.split(' ').map(str::to_owned).collect();
        nodes.start(at);
    }
    nodes.await_that("both have a group in format 4", |status| {
        status["groups"][1].is_object()
            && status["slots_without_group"] == 0
            && status["format"] == 4
    });
    nodes.json(&format!("move 0-16383 {}", nodes.address(0)));
    nodes
}

/// Moves the first half of the slots, in one hand-over.
fn move_half(nodes: &Cluster, to: usize, options: &str) -> Result<String, String> {
    nodes.command(format!("move 0-8191 {} --evict {options}", nodes.address(to)).trim_end())
}

/// The moves to a node that were found equal, and those that differed.
fn counters(nodes: &Cluster, at: usize) -> [u64; 2] {
    let (_, metrics) = get(nodes.node(at), "/metrics", &[]);
    ["ringcache_validated_moves_total ", "ringcache_differing_moves_total "].map(|name| {
        let value = metrics.lines().find_map(|line| line.strip_prefix(name));
        value.and_then(|value| value.parse().ok()).expect(name)
    })
}

/// Flips a bit `before` bytes before each `text` in the memory for a node's records. Returns
/// whether there was one.
pub fn damage(server: &Server, text: &str, before: u64) -> bool {
    let path = format!("/proc/{}", server.pid());
    let memory = File::options().read(true).write(true).open(format!("{path}/mem"));
    let memory = memory.expect("the node is a child of this process");
    let maps = fs::read_to_string(format!("{path}/maps")).expect("the node runs");
    let range = |line: &str| {
        let (first, end) = line.split_once(' ')?.0.split_once('-')?;
        Some(u64::from_str_radix(first, 16).ok()?..u64::from_str_radix(end, 16).ok()?)
    };
    // The slabs in use are at the front of 40 GiB, whose rest is the longest mapping.
    let rest =
        maps.lines().filter_map(range).max_by_key(|it| it.end - it.start).expect("it has memory");
    let records = rest.end - (40 << 30)..rest.end;
    let mut bytes = vec![0; 32 << 20];
    memory.read_exact_at(&mut bytes, records.start).expect("the mapping is readable");
    let (mut cursor, mut is_found) = (Cursor::new(&bytes), false);
    while cursor.skip_until(text.as_bytes()[0]).expect("it reads memory") > 0 {
        let at = cursor.position() - 1;
        if bytes[at as usize..].starts_with(text.as_bytes()) {
            let flipped = bytes[(at - before) as usize] ^ 4;
            memory.write_all_at(&[flipped], records.start + at - before).expect("it is writable");
            is_found = true;
        }
    }
    is_found
}

/// Bytes from a record's expiry to its value. No checksum covers the expiry, so [`damage`] there
/// removes the record unnoticed.
pub fn expiry_before_value(key: &str) -> u64 {
    key.len() as u64 + 20
}

/// Keys that [`move_half`] moves.
fn moved_keys(nodes: &Cluster, count: usize) -> Vec<String> {
    let is_moved =
        |key: &String| nodes.json(&format!("explain {key}"))["slot"].as_u64() < Some(8192);
    (0..).map(|key| format!("victim{key}")).filter(is_moved).take(count).collect()
}

/// Moves the slots to a node, and damages its copy of the value that `store` returns.
fn move_damaged(
    nodes: &Cluster,
    to: usize,
    store: impl Fn() -> String,
    before: u64,
) -> (String, String) {
    thread::scope(|scope| {
        let moving = scope.spawn(|| move_half(nodes, to, "--move-rate 1"));
        // A write during the copy overtakes the existing records.
        await_received(nodes, 1);
        let value = store();
        await_that("the record has arrived", || damage(nodes.node(to), &value, before));
        nodes.set("move-rate", "0");
        (value, moving.join().expect("ringctl has run").expect_err("the copy differs"))
    })
}

#[test]
fn a_damaged_copy_cancels_its_move_and_a_damaged_source_does_not() {
    let nodes = pair(["-t 2 -m 64", "-t 1 -m 64"]);
    let (mut connection, target) = (nodes.node(0).connect(), &nodes.node(1));
    let keys = moved_keys(&nodes, 4);
    let store = |at: usize, padding: usize| {
        let value = format!("#{at}{VALUE}{}", "x".repeat(padding));
        let set = format!("set {} 0 0 {}\r\n{value}", keys[at], value.len());
        assert_eq!(nodes.node(0).connect().ask(&set), "STORED");
        value
    };
    fill(&mut connection, 1_000);
    fill_megabytes(&nodes, 16);
    let (filled, [validated, _]) = (read_filled(&mut connection, 1_000), counters(&nodes, 1));

    // With a damaged key, the record is lost.
    for (at, before, kind) in [(0, 0, ":damaged"), (1, 1, ":missing")] {
        let (value, error) = move_damaged(&nodes, 1, || store(at, 0), before);
        assert!(error.contains("differed") && error.contains("verify-moves off"), "{error}");
        nodes.await_that("the move is cancelled and reported", |status| {
            status["handovers"][0].is_null()
                && status["verdict"]["problems"][0]["kind"] == "move_differs"
        });
        assert_eq!(counters(&nodes, 1), [validated, at as u64 + 1]);
        assert!(target.stderr().contains(kind), "{}", target.stderr());
        assert!(connection.ask(&format!("mg {} v", keys[at])).starts_with("VA"));
        assert_eq!(connection.receive_line(), value);
        nodes.command("cancel").expect("it has a majority");
        nodes.await_that("it is healthy", |status| status["verdict"]["health"] == "healthy");
    }
    await_that("it is an event", || get(target, "/api/overview", &[]).1.contains("copy differed"));

    for value in [store(2, 0), store(3, 100_000)] {
        assert!(damage(nodes.node(0), &value, 0));
    }
    move_half(&nodes, 1, "").expect("no copy can repair the source");
    await_that("it is counted", || counters(&nodes, 1) == [validated + 1, 2]);
    assert_eq!(connection.ask(&format!("get {} {}", keys[2], keys[3])), "END");
    assert_eq!(read_filled(&mut connection, 1_000), filled);

    nodes.set("verify-moves", "off");
    assert_eq!(status(nodes.node(0))["settings"]["verify-moves"], "off");
    let comparisons = || nodes.node(0).stderr().matches("equals its source").count();
    let before = comparisons();
    move_half(&nodes, 0, "").expect("nothing is compared");
    assert_eq!(comparisons(), before);
}

/// Method: the source was a lagging replica, so it has tombstones of its primary's evictions.
#[test]
fn evictions_elsewhere_hide_no_loss_of_the_target() {
    let flags = "-t 1 -m 24 --replicas 1 --replication-window 1 --scrub-seconds 0 --balance off";
    let mut nodes = Cluster::formed(4, &flags.split(' ').collect::<Vec<_>>());
    or_panic(nodes.await_healthy());
    let mut groups = or_panic(nodes.groups());
    groups.sort();
    let (target, primary, replica) = (groups[0][0], groups[1][0], groups[1][1]);
    nodes.json(&format!("move 16383 {}", nodes.address(target)));
    nodes.json(&format!("move 0-16382 {}", nodes.address(primary)));
    let (mut client, value) = (nodes.node(primary).connect(), "x".repeat(50_000));
    nodes.node(replica).signal("STOP");
    (0..800).for_each(|key| client.set(&format!("key{key}"), &value));
    nodes.node(replica).signal("CONT");
    await_that("the replica has caught up", || number(nodes.node(primary), "lag_records") == 0);
    or_panic(nodes.await_healthy());
    nodes.kill(primary);
    nodes.await_groups("the replica has taken over", Some(primary), false);

    let key = moved_keys(&nodes, 1).remove(0);
    let store = || {
        nodes.node(replica).connect().set(&key, VALUE);
        VALUE.to_owned()
    };
    move_damaged(&nodes, target, store, expiry_before_value(&key));
    assert!(nodes.node(target).stderr().contains(":missing"), "{}", nodes.node(target).stderr());
}

/// Changes 50 keys in ways that return to an earlier state, and adds records that must be evicted.
fn churn(connection: &mut Connection, round: u64) {
    let mut commands = String::new();
    for key in 0..50 {
        let (ttl, new) = ([100, 3_000][(round + key) as usize % 2], round * 50 + key);
        commands += &format!("add touched{key} 0 0 1 noreply\r\nx\r\n");
        commands += &format!("touch touched{key} {ttl} noreply\r\n");
        commands += &match (round + key) % 3 {
            0 => format!("delete changed{key} noreply\r\n"),
            ttl => format!("set changed{key} 0 {} 1 noreply\r\nx\r\n", ttl - 1),
        };
        let length = if new % 500 == 0 { 300_000 } else { 1_000 };
        commands += &format!("set new{new} 0 {} {length} noreply\r\n", key % 3);
        commands += &format!("{}\r\n", "x".repeat(length));
    }
    connection.send(commands + "mn\r\n");
    connection.receive_until(b"MN\r\n");
}

#[test]
fn writes_evictions_and_flushes_are_no_difference() {
    let nodes = pair(["-t 3 -m 32", "-t 2 -m 8"]);
    let mut connection = nodes.node(0).connect();
    (0..800).for_each(|round| churn(&mut connection, round));
    let (should_stop, before) = (AtomicBool::new(false), [0, 1].map(|at| counters(&nodes, at)[0]));
    thread::scope(|scope| {
        let _ending = SetOnDrop(&should_stop);
        scope.spawn(|| {
            for round in (800..).take_while(|_| !should_stop.load(Ordering::Relaxed)) {
                churn(&mut connection, round);
                thread::sleep(Duration::from_millis(1));
            }
        });
        for round in 1..=8 {
            let moving = scope.spawn({
                let nodes = &nodes;
                move || move_half(nodes, round % 2, "")
            });
            if round > 5 {
                thread::sleep(Duration::from_millis(20 * (round as u64 - 5)));
                nodes.node(0).connect().ask("flush_all");
            }
            moving.join().expect("ringctl has run").expect("the copy is equal");
        }
    });
    for at in [0, 1] {
        await_that("each move is counted", || counters(&nodes, at) == [before[at] + 4, 0]);
        assert!(nodes.node(at).stat_number("evictions") > 0, "node {at} was never full");
    }
}
