//! `ringctl verify` between real processes: it reports no difference between equal nodes, even
//! under full load, and finds corrupted records.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ringcache_test_support::proxy::Proxy;
use ringcache_test_support::records::{await_equal, records, write_some};
use ringcache_test_support::text;
use serde_json::Value;

use crate::scrubbing::{VALUE, damage};
use crate::server::{Directory, Server};
use crate::wait::await_that;

/// Runs `ringctl verify`. Returns its exit code and its output.
pub fn verify(node: &Server, arguments: &[&str]) -> (i32, Value) {
    let output = node.ringctl(&[&["verify", "--json"], arguments].concat());
    let report = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|_| panic!("{}", text(&output.stderr)));
    (output.status.code().expect("it was not killed by a signal"), report)
}

#[test]
fn equal_nodes_are_found_equal_from_both_sides_while_they_are_written() {
    for (ours, theirs, seed) in [("1", "2", "7"), ("3", "1", "7"), ("2", "2", "8")] {
        let primary = Server::primary(&["-t", ours, "--hash-seed", "7"]);
        write_some(&mut primary.connect(), 0, 3_000);
        let replica =
            Server::replica_of(primary.replication_port(), &["-t", theirs, "--hash-seed", seed]);
        await_equal(&primary, &replica);
        let (should_stop, writers) = (AtomicBool::new(false), [0, 1]);
        std::thread::scope(|scope| {
            // The writers also end if the comparison fails.
            let _ending = SetOnDrop(&should_stop);
            for writer in writers {
                let (primary, should_stop) = (&primary, &should_stop);
                scope.spawn(move || {
                    let mut connection = primary.connect();
                    for round in 0.. {
                        if should_stop.load(Ordering::Relaxed) {
                            break;
                        }
                        write_some(&mut connection, (round * 2 + writer) * 37 % 4_000, 200);
                        // A comparison ends only if the replica can keep up.
                        std::thread::sleep(Duration::from_millis(2));
                        if round % 40 == 39 && writer == 0 {
                            assert_eq!(connection.ask("flush_all"), "OK");
                        }
                    }
                });
            }
            let address = format!("127.0.0.1:{}", replica.replication_port());
            for _ in 0..2 {
                for (node, arguments) in
                    [(&replica, vec![]), (&primary, vec!["--with", address.as_str()])]
                {
                    let (code, report) = verify(node, &arguments);
                    assert_eq!((code, &report["equal"]), (0, &Value::Bool(true)), "{report:#}");
                    assert_eq!(report["slots_checked"], 16_384);
                }
            }
        });
        await_equal(&primary, &replica);
        let (code, report) = verify(&replica, &[]);
        assert_eq!((code, &report["slots_listed"]), (0, &Value::from(0)), "{report:#}");
        assert_eq!(report["primary_records"], report["replica_records"]);
        assert_eq!(report["primary_records"], records(&primary).len());
    }
}

#[test]
fn a_byte_that_changes_in_the_memory_of_a_replica_is_found() {
    let directory = Directory::create();
    let memory = directory.path().join("memory");
    let primary = Server::primary(&[]);
    let mut connection = primary.connect();
    write_some(&mut connection, 0, 500);
    assert_eq!(connection.ask(&format!("set victim 0 0 {}\r\n{VALUE}", VALUE.len())), "STORED");
    let memory_flags = ["-m", "4", "-t", "1", "-e", memory.to_str().expect("UTF-8")];
    let replica = Server::replica_of(
        primary.replication_port(),
        &[&memory_flags[..], &["--scrub-seconds", "0"]].concat(),
    );
    await_equal(&primary, &replica);
    assert_eq!(verify(&replica, &[]).0, 0);
    damage(&memory, 0);
    let (code, report) = verify(&replica, &[]);
    assert_eq!(
        (code, &report["equal"], &report["differences"]),
        (3, &Value::Bool(false), &Value::from(1))
    );
    assert_eq!(report["by_kind"], serde_json::json!({ "damaged": 1 }));
    assert_eq!(connection.ask("set victim 0 0 1\r\nx"), "STORED");
    let (code, report) = verify(&replica, &[]);
    assert_eq!(code, 0, "the new record is intact: {report:#}");
}

#[test]
fn a_node_without_a_primary_needs_an_address_to_compare() {
    let directory = Directory::create();
    let secret = directory.path().join("secret");
    std::fs::write(&secret, "open sesame").expect("the directory is writable");
    let primary = Server::primary(&["--replication-secret", secret.to_str().expect("UTF-8")]);
    let unrelated = Server::primary(&[]);
    let failed = |node: &Server, arguments: &[&str], reason: &str| {
        let (code, report) = verify(node, arguments);
        assert_eq!(code, 1, "{report:#}");
        let error = report["error"].as_str().expect("a reason");
        assert!(error.contains(reason), "{error}");
    };
    failed(&unrelated, &[], "--with HOST:PORT");
    failed(&unrelated, &["--with", &format!("127.0.0.1:{}", primary.replication_port())], "secret");
    let third = Server::primary(&[]);
    failed(
        &unrelated,
        &["--with", &format!("127.0.0.1:{}", third.replication_port())],
        "neither node follows the other",
    );
    failed(
        &unrelated,
        &["--with", &format!("127.0.0.1:{}", unrelated.replication_port())],
        "this node connected to itself",
    );
    assert_eq!(unrelated.ask("set k 0 0 1\r\nx"), "STORED");
}

#[test]
fn a_replica_is_compared_although_it_is_reconnecting() {
    let primary = Server::primary(&["-t", "1"]);
    write_some(&mut primary.connect(), 0, 100);
    let proxy = Proxy::start(primary.replication_port());
    let replica = Server::replica_of(proxy.port(), &[]);
    await_equal(&primary, &replica);
    proxy.set_refusing(true);
    proxy.cut();
    await_that("it is down", || replica.status()["replication"]["links"][0].is_null());
    let (code, report) = verify(&replica, &[]);
    assert!(code == 1 && !report.to_string().contains("follows no other"), "{report:#}");
    std::thread::scope(|scope| {
        let with = format!("127.0.0.1:{}", primary.replication_port());
        let replica = &replica;
        let verifying = scope.spawn(move || verify(replica, &["--with", &with]));
        std::thread::sleep(Duration::from_millis(200));
        proxy.set_refusing(false);
        let (code, report) = verifying.join().expect("ringctl has run");
        assert_eq!(code, 0, "{report:#}");
    });
}

/// Sets a flag at the end of its scope, also after a panic.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
