//! Writes to the shards of sleeping workers: none is lost, repeated or reordered.
//!
//! Several clients send bursts with pauses between them, so their writes find the owner of a shard
//! sometimes asleep and sometimes awake.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::records::{await_complete_copy, await_equal};
use ringcache_test_support::text;

use crate::server::{Connection, Server, run};
use crate::wait::await_that;

const CLIENTS: usize = 6;
const ROUNDS: usize = 60;
/// Enough that each of four shards has some.
const KEYS: usize = 24;
/// New keys per client and round.
const FILLERS: usize = 40;
/// The keys that all clients store.
const ITEMS: u64 = (2 * KEYS + CLIENTS * (KEYS + ROUNDS * FILLERS)) as u64;

/// Runs all clients, and returns when each has received its last reply.
fn run_clients(server: &Server, round: impl Fn(&mut Connection, usize, usize) + Sync) {
    std::thread::scope(|scope| {
        for client in 0..CLIENTS {
            let (mut connection, round) = (server.connect(), &round);
            scope.spawn(move || {
                for number in 0..ROUNDS {
                    round(&mut connection, client, number);
                    let pause = (client * 7 + number * 3) % 5 * 4;
                    std::thread::sleep(Duration::from_millis(pause as u64));
                }
            });
        }
    });
}

/// Sets of new keys, which make the indexes grow.
fn fillers(client: usize, round: usize, bytes: usize) -> String {
    let value = "f".repeat(bytes);
    let set = |key| format!("set f{client}:{round}:{key} 0 0 {bytes} noreply\r\n{value}\r\n");
    (0..FILLERS).map(set).collect()
}

/// Increments the shared counters, and changes and reads the client's own keys, in one pipeline.
fn exact_round(connection: &mut Connection, client: usize, round: usize) {
    let (mut sent, mut expected) = (fillers(client, round, 10), String::new());
    for key in 0..KEYS {
        let own = format!("own{client}:{key}");
        sent += &format!(
            "incr counter{key} 1 noreply\r\nset {own} 0 0 4\r\n1{round:03}\r\n\
             append {own} 0 0 1\r\n0\r\nincr {own} 7\r\nmg {own} v\r\n"
        );
        expected += &format!("STORED\r\nSTORED\r\n1{round:03}7\r\nVA 5\r\n1{round:03}7\r\n");
    }
    connection.send(sent);
    assert_eq!(text(&connection.receive(expected.len())), expected, "{client}, round {round}");
    while !tries_to_swap(connection, round % KEYS) {}
}

/// Increments a shared number with `cas`. Returns whether no other client was faster.
fn tries_to_swap(connection: &mut Connection, key: usize) -> bool {
    let head = connection.ask(&format!("mg swapped{key} v c"));
    let (_, unique) = head.split_once(" c").expect("the key exists");
    let next = (connection.receive_line().parse::<u32>().expect("a number") + 1).to_string();
    let reply = connection.ask(&format!("cas swapped{key} 0 0 {} {unique}\r\n{next}", next.len()));
    assert!(reply == "STORED" || reply == "EXISTS", "{reply}");
    reply == "STORED"
}

/// Runs [`exact_round`] on a node that evicts nothing, and checks the totals.
fn assert_exact_totals(server: &Server) {
    assert_exact_counters(server);
    assert_eq!(server.stat_number("curr_items"), ITEMS);
}

/// The part of [`assert_exact_totals`] that any node of a cluster can answer.
fn assert_exact_counters(server: &Server) {
    let mut connection = server.connect();
    for name in ["counter", "swapped"] {
        for key in 0..KEYS {
            assert_eq!(connection.ask(&format!("set {name}{key} 0 0 1\r\n0")), "STORED");
        }
    }
    run_clients(server, exact_round);
    let mut number = |key: String| connection.ask(&format!("incr {key} 0")).parse::<usize>();
    for key in 0..KEYS {
        let swaps = (0..ROUNDS).filter(|round| round % KEYS == key).count();
        assert_eq!(number(format!("counter{key}")), Ok(CLIENTS * ROUNDS));
        assert_eq!(number(format!("swapped{key}")), Ok(CLIENTS * swaps));
    }
}

#[test]
fn writes_are_exact_while_shards_change_hands() {
    let server = Server::ringcached(&["-t", "4", "-m", "64"]);
    assert_exact_totals(&server);
    assert!(server.stat_number("ringcache_borrowed_writes") > 0);
    assert!(server.stat_number("ringcache_mesh_writes") > 0);
}

#[test]
fn a_replica_that_joins_gets_earlier_and_later_borrowed_writes() {
    let primary = Server::primary(&["-t", "4", "-m", "64"]);
    std::thread::scope(|scope| {
        let writers = scope.spawn(|| assert_exact_totals(&primary));
        await_that("writes are borrowed", || primary.stat_number("ringcache_borrowed_writes") > 0);
        let replica = Server::replica_of(primary.replication_port(), &["-t", "3", "-m", "64"]);
        writers.join().expect("the totals are exact");
        await_equal(&primary, &replica);
    });
}

/// Goal: a lone write finds its link idle. Its borrower must not leave it unreported.
#[test]
fn a_link_shows_no_lag_only_if_the_replica_has_each_borrowed_write() {
    let (primary, replica) = replicated(&[]);
    let (mut writer, mut reader) = (primary.connect(), replica.connect());
    for round in 0..100 {
        let (key, value) = (format!("key{}", round % KEYS), round.to_string());
        writer.set(&key, &value);
        await_that("there is no lag", || {
            writer.stat("stats replication", "lag_records").as_deref() == Some("0")
        });
        assert_eq!(reader.get(&key), Some(value));
    }
    assert!(primary.stat_number("ringcache_borrowed_writes") > 0);
}

/// A primary with these further `flags`, and its replica.
fn replicated(flags: &[&str]) -> (Server, Server) {
    let both = ["-t", "4", "-m", "64", "--replication-timeout-ms", "60000"];
    let primary = Server::primary(&[&both, flags].concat());
    let replica = Server::replica_of(primary.replication_port(), &both);
    await_that("all links follow", || {
        primary.connect().stat("stats replication", "links_following").as_deref() == Some("4")
    });
    (primary, replica)
}

#[test]
fn borrowed_writes_reach_an_asynchronous_replica() {
    let (primary, replica) = replicated(&[]);
    assert_exact_totals(&primary);
    assert!(primary.stat_number("ringcache_borrowed_writes") > 0);
    await_equal(&primary, &replica);
}

#[test]
fn borrowed_writes_survive_changes_of_role_in_a_cluster() {
    let nodes = Cluster::formed(3, &["-t", "4", "-m", "64", "--replicas", "1"]);
    nodes.await_healthy().expect("the replica is in sync");
    let at = nodes.primary();
    let primary = nodes.node(at);
    std::thread::scope(|scope| {
        let writers = scope.spawn(|| assert_exact_counters(primary));
        await_that("writes are borrowed", || primary.stat_number("ringcache_borrowed_writes") > 0);
        nodes.command(&format!("drain {}", nodes.address(at))).expect("the role is handed over");
        writers.join().expect("the totals are exact");
    });
    await_that("both other nodes have all keys", || {
        let mut others = (0..3).filter(|other| *other != at);
        others.all(|other| nodes.node(other).stat_number("curr_items") == ITEMS)
    });
}

#[test]
fn writes_are_exact_with_the_most_workers() {
    let primary = Server::primary(&["-t", "256", "-m", "2048"]);
    let replica = Server::replica_of(primary.replication_port(), &["-t", "3", "-m", "2048"]);
    await_complete_copy(&primary, &replica);
    assert_exact_totals(&primary);
    assert!(primary.stat_number("ringcache_borrowed_writes") > 0);
    await_equal(&primary, &replica);
}

#[test]
fn no_shard_is_lent_if_it_is_small_or_writes_depend_on_replicas() {
    for flags in [["-m", "24"], ["--replication-mode", "semi-sync"], ["--min-replicas", "1"]] {
        let (primary, replica) = replicated(&flags);
        await_that("writes are accepted", || primary.ask("delete absent") == "NOT_FOUND");
        assert_exact_totals(&primary);
        assert_eq!(primary.stat_number("ringcache_borrowed_writes"), 0, "{flags:?}");
        await_equal(&primary, &replica);
    }
}

/// Method: the replica is paused, so that the links wait for it and the shards stay lent.
#[test]
fn a_demoted_primary_accepts_no_write_to_a_lent_shard() {
    let ((primary, replica), successor) = (replicated(&[]), Server::primary(&[]));
    let mut client = primary.connect();
    successor.connect().set("key", "x");
    client.set("key", "x");
    await_complete_copy(&primary, &replica);
    replica.signal("STOP");
    await_that("writes are borrowed", || {
        (0..KEYS).for_each(|key| client.set(&format!("key{key}"), "x"));
        primary.stat_number("ringcache_borrowed_writes") > 100
    });
    primary.control(&["demote", "--of", &format!("127.0.0.1:{}", successor.replication_port())]);
    for key in 0..KEYS {
        let reply = client.ask(&format!("set key{key} 0 0 1\r\ny"));
        assert!(reply.starts_with("SERVER_ERROR this node is a replica"), "{reply}");
    }
    replica.signal("CONT");
}

/// Goal: in a full cache, a key may be missing, but it never has an older value.
#[test]
fn clients_read_their_writes_while_borrowers_evict() {
    let server = Server::ringcached(&["-t", "4", "-m", "4", "-I", "100k"]);
    run_clients(&server, |connection, client, round| {
        let mut sent = fillers(client, round, 1_000);
        for key in 0..KEYS {
            sent += &format!("set own{client}:{key} 0 0 3\r\n{round:03}\r\n");
            sent += &format!("mg own{client}:{key} v\r\n");
        }
        connection.send(sent);
        for _ in 0..KEYS {
            assert_eq!(connection.receive_line(), "STORED");
            let head = connection.receive_line();
            if head != "EN" {
                assert_eq!([head, connection.receive_line()], ["VA 3", &format!("{round:03}")]);
            }
        }
    });
    assert!(server.stat_number("evictions") > 0);
    assert!(server.stat_number("ringcache_borrowed_writes") > 0);
}

/// Method: one client writes, so that the owners of three shards sleep from the start.
#[test]
fn evictions_in_lent_shards_are_streamed() {
    let server = Server::ringcached(&["-t", "4", "-m", "4", "-I", "100k"]);
    let (mut connection, value) = (server.connect(), "x".repeat(10_000));
    let mut store = |keys: std::ops::Range<usize>| {
        for key in keys {
            assert_eq!(connection.ask(&format!("set key{key} 0 0 10000\r\n{value}")), "STORED");
        }
    };
    store(0..100);
    assert_eq!(server.stat_number("evictions"), 0);
    let mut watcher = server.connect();
    assert_eq!(watcher.ask("watch evictions"), "OK");
    store(100..700);
    let is_missing = |key: &String| connection.ask(&format!("mg {key}")) == "EN";
    let mut unreported: BTreeSet<String> =
        (0..700).map(|key| format!("key{key}")).filter(is_missing).collect();
    assert!(unreported.len() > 200, "{unreported:?}");
    await_that("writes were borrowed", || server.stat_number("ringcache_borrowed_writes") > 0);
    while !unreported.is_empty() {
        let event = text(&watcher.receive_until(b"\n"));
        let key = event.split(' ').find_map(|field| field.strip_prefix("key="));
        unreported.remove(key.unwrap_or_else(|| panic!("{event:?}; no event for {unreported:?}")));
    }
}

/// Goal: the node follows its affinity mask while it runs.
#[test]
fn on_one_core_one_worker_serves_all_clients_and_writes_to_all_shards() {
    let server = Server::ringcached(&["-t", "4"]);
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux has /proc");
    let (_, cores) = status.split_once("Cpus_allowed_list:").expect("it has the mask");
    let core = cores.trim_start().split(['-', ',', '\n']).next().expect("it has a core");
    let pid = server.pid().to_string();
    assert!(run(Command::new("taskset").args(["-apc", core, &pid])).status.success());
    await_that("all new connections go to one worker", || {
        let mut connections: Vec<Connection> = (0..8).map(|_| server.connect()).collect();
        connections.iter_mut().for_each(|connection| assert_eq!(connection.ask("mn"), "MN"));
        connections[0].send("stats conns\r\n");
        let listed = text(&connections[0].receive_until(b"END\r\n"));
        listed.matches(":ringcache_worker 0\r\n").count() >= 8
    });
    assert_exact_totals(&server);
    assert!(server.stat_number("ringcache_borrowed_writes") > 0);
}
