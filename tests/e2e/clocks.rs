//! When the system clock is wrong or jumps, times to live, locks and idle connections keep their
//! durations, and other nodes accept the records.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use ringcache_test_support::cluster::{CHANGE_TIMEOUT, Cluster};

use crate::server::{Connection, Directory, Server};
use crate::wait::{await_that, holds_within};

/// Errors of a clock in seconds: an hour and two days, in both directions.
const STEPS: [i64; 4] = [3600, -3600, 172_800, -172_800];

/// A server whose system clock is `ahead` by this many seconds when it starts.
fn start(ahead: i64, flags: &[&str]) -> Server {
    let flags = [&["-o", "relaxed_privileges,idle_timeout=300"], flags].concat();
    Server::ringcached_with_file("RINGCACHE_CLOCK_AHEAD", Path::new(&ahead.to_string()), &flags)
}

fn debugtime(connection: &mut Connection, what: &str) {
    assert_eq!(connection.ask(&format!("debugtime {what}")), "OK");
}

/// The remaining time to live of a key in seconds.
fn ttl(server: &Server, key: &str) -> i64 {
    let reply = server.connect().ask(&format!("mg {key} t"));
    let ttl = reply.strip_prefix("HD t").and_then(|ttl| ttl.parse().ok());
    ttl.unwrap_or_else(|| panic!("{key}: {reply}"))
}

#[test]
fn a_step_changes_no_duration() {
    for step in STEPS {
        for (at_start, while_running) in [(0, step), (step, -step)] {
            let case = format!("{at_start} at the start, {while_running} later");
            let server = start(at_start, &["-t", "2"]);
            let mut idle = server.connect();
            assert_eq!(idle.ask("mn"), "MN");
            let mut connection = server.connect();
            debugtime(&mut connection, "p");
            assert_eq!(connection.ask("set session 0 600 1\r\nx"), "STORED");
            assert_eq!(connection.ask("add lock 0 80 1\r\nx"), "STORED");
            let before = server.stat_number("time").cast_signed();
            debugtime(&mut connection, &format!("w{while_running}"));
            // Absolute expiry times follow a clock that is set forward after a minute.
            debugtime(&mut connection, "61");
            let followed = server.stat_number("time").cast_signed() - before - 61;
            assert!(
                (followed - while_running).abs() <= 1,
                "{case}: the wall clock has moved by {followed}"
            );
            debugtime(&mut connection, "18");
            assert_eq!(connection.ask("add lock 0 80 1\r\nx"), "NOT_STORED", "{case}");
            debugtime(&mut connection, "2");
            assert_eq!(connection.ask("add lock 0 80 1\r\nx"), "STORED", "{case}");
            assert_eq!(ttl(&server, "session"), 519, "{case}");
            // A worker closes idle connections at the end of its turn.
            assert_eq!((idle.ask("mn"), idle.ask("mn")), ("MN".into(), "MN".into()), "{case}");
        }
    }
}

/// Stores ten records with ten minutes to live.
fn store(server: &Server, name: &str) {
    let mut connection = server.connect();
    for number in 0..10 {
        assert_eq!(connection.ask(&format!("set {name}{number} 0 600 1\r\nx")), "STORED");
    }
}

fn check(server: &Server, case: &str, expected: RangeInclusive<i64>) {
    await_that(case, || server.stat_number("curr_items") == 20);
    for key in ["before0", "after9"] {
        let ttl = ttl(server, key);
        assert!(expected.contains(&ttl), "{case}: {key} has {ttl} seconds left");
    }
}

fn ringctl(server: &Server, command: [&str; 2]) {
    let done = server.ringctl(&command);
    assert!(done.status.success(), "{done:?}");
}

/// A node that can replicate, with stopped clocks. Between running clocks, the time that a ping
/// takes would count as a part of their difference.
fn start_stopped(ahead: i64) -> Server {
    let server = start(ahead, &["--replication-port", "-1"]);
    debugtime(&mut server.connect(), "p");
    server
}

#[test]
fn replicas_and_backups_accept_the_records_of_a_wrong_clock() {
    for step in STEPS {
        for (ahead, replica_ahead) in [(step, 0), (0, step)] {
            let case =
                format!("the primary is {ahead} seconds ahead, and the replica {replica_ahead}");
            let (primary, directory) = (start_stopped(ahead), Directory::create());
            let backup = directory.path().join("backup").display().to_string();
            let source = format!("127.0.0.1:{}", primary.replication_port());
            let start_replica = || {
                let replica = start_stopped(replica_ahead);
                ringctl(&replica, ["replicate", &source]);
                replica
            };
            let early = start_replica();
            store(&primary, "before");
            debugtime(&mut primary.connect(), &format!("w{}", -ahead));
            store(&primary, "after");
            check(&early, &case, 600..=600);
            check(&start_replica(), &case, 600..=600);
            ringctl(&primary, ["backup", &backup]);
            // Otherwise, the backup would seem to be older by the difference of the clocks, and its
            // records would have expired.
            if ahead > replica_ahead {
                check(&start(replica_ahead, &["--restore", &backup]), &case, 500..=600);
            }
        }
    }
}

/// Goal: the version up to which all nodes flush overtakes a node whose clients keep writing.
#[test]
fn a_flush_reaches_a_busy_node_whose_clock_is_ahead() {
    let nodes = Cluster::formed(2, &["-t", "1", "-o", "relaxed_privileges"]);
    let (key, is_done) = (nodes.key_of(1), AtomicBool::new(false));
    let [mut client, mut writer] = [0, 1].map(|at| nodes.node(at).connect());
    debugtime(&mut writer, "w2");
    let writes = format!("set {key} 0 0 1 noreply\r\nx\r\n").repeat(2000);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                writer.send(&writes);
            }
        });
        let flushes = || (0..3).all(|_| client.ask("flush_all") == "OK");
        let succeeds = holds_within(CHANGE_TIMEOUT, flushes);
        is_done.store(true, Ordering::Relaxed);
        assert!(succeeds);
    });
}
