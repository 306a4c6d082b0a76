//! When the system clock is wrong or jumps, times to live, locks and idle connections keep their
//! durations, and other nodes accept the records.

use std::path::Path;
use std::process::Command;

use crate::ports::free_port;
use crate::replication::await_that;
use crate::server::{Connection, Directory, Server, ringctl_path};

/// Errors of a clock in seconds: an hour and two days, in both directions.
const STEPS: [i64; 4] = [3600, -3600, 172_800, -172_800];

/// A server whose system clock is `ahead` by this many seconds when it starts.
fn start(ahead: i64, flags: &[&str]) -> Server {
    let flags = [&["-o", "relaxed_privileges,idle_timeout=300"], flags].concat();
    Server::ringcached_with_file("RINGCACHE_CLOCK_AHEAD", Path::new(&ahead.to_string()), &flags)
}

fn debug(connection: &mut Connection, what: &str) {
    assert_eq!(connection.ask(&format!("debugtime {what}")), "OK");
}

/// The remaining time to live of a key in seconds.
fn left(server: &Server, key: &str) -> i64 {
    let reply = server.connect().ask(&format!("mg {key} t"));
    let left = reply.strip_prefix("HD t").and_then(|left| left.parse().ok());
    left.unwrap_or_else(|| panic!("{key}: {reply}"))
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
            debug(&mut connection, "p");
            assert_eq!(connection.ask("set session 0 600 1\r\nx"), "STORED");
            assert_eq!(connection.ask("add lock 0 80 1\r\nx"), "STORED");
            let before = server.stat_number("time").cast_signed();
            debug(&mut connection, &format!("w{while_running}"));
            // Absolute expiry times follow a clock that is set forward after a minute.
            debug(&mut connection, "61");
            let followed = server.stat_number("time").cast_signed() - before - 61;
            assert!(
                (followed - while_running).abs() <= 1,
                "{case}: the wall clock has moved by {followed}"
            );
            debug(&mut connection, "18");
            assert_eq!(connection.ask("add lock 0 80 1\r\nx"), "NOT_STORED", "{case}");
            debug(&mut connection, "2");
            assert_eq!(connection.ask("add lock 0 80 1\r\nx"), "STORED", "{case}");
            assert_eq!(left(&server, "session"), 519, "{case}");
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

fn check(server: &Server, case: &str) {
    await_that(case, || server.stat_number("curr_items") == 20);
    for key in ["before0", "after9"] {
        let left = left(server, key);
        assert!((500..=600).contains(&left), "{case}: {key} has {left} seconds left");
    }
}

#[test]
fn replicas_and_backups_accept_the_records_of_a_wrong_clock() {
    for step in STEPS {
        for (ahead, replica_ahead) in [(step, 0), (0, step)] {
            let case =
                format!("the primary is {ahead} seconds ahead, and the replica {replica_ahead}");
            let (port, directory) = (free_port(), Directory::create());
            let (port, of) = (port.to_string(), format!("127.0.0.1:{port}"));
            let file = |name| directory.path().join(name).to_str().expect("UTF-8").to_owned();
            let (socket, backup) = (file("socket"), file("backup"));
            let primary = start(ahead, &["--replication-port", &port, "--admin-socket", &socket]);
            let early = start(replica_ahead, &["--replica-of", &of]);
            store(&primary, "before");
            debug(&mut primary.connect(), &format!("w{}", -ahead));
            store(&primary, "after");
            check(&early, &case);
            check(&start(replica_ahead, &["--replica-of", &of]), &case);
            let taken = Command::new(ringctl_path())
                .args(["--socket", &socket, "backup", &backup])
                .status();
            assert!(taken.expect("ringctl was built").success());
            // Otherwise, the backup would seem to be older by the difference of the clocks, and its
            // records would have expired.
            if ahead > replica_ahead {
                check(&start(replica_ahead, &["--restore", &backup]), &case);
            }
        }
    }
}
