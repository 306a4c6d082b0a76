//! A replica falls behind a primary that evicts, or loses its link.

use ringcache_test_support::records::await_complete_copy;
use ringcache_test_support::text;

use crate::server::{Directory, Server};
use crate::wait::await_that;

fn number(node: &Server, name: &str) -> u64 {
    node.connect().stat("stats replication", name).expect("a line").parse().expect("a number")
}

/// Method: the replica has an old value of each key, and is paused while the primary stores three
/// times its memory.
#[test]
fn evictions_cost_neither_a_full_copy_nor_memory() {
    for (bytes, timeout_ms) in [(10_000, "600000"), (100_000, "600000"), (30_000, "1000")] {
        let flags = ["-t", "1", "--replication-timeout-ms", timeout_ms, "-m"];
        let primary = Server::primary(&[&flags[..], &["32", "--replication-window", "1"]].concat());
        let replica =
            Server::replica_of(primary.replication_port(), &[&flags[..], &["256"]].concat());
        let keys: Vec<_> = (0..(96 << 20) / bytes).map(|key| format!("key{key}")).collect();
        let (mut client, value) = (primary.connect(), "x".repeat(bytes));
        keys.iter().for_each(|key| client.set(key, "old"));
        await_complete_copy(&primary, &replica);
        await_that("the copy is confirmed", || number(&primary, "links_following") == 1);
        let directory = Directory::create();
        let [full, later] =
            ["full", "later"].map(|it| directory.path().join(it).display().to_string());
        replica.control(&["backup", &full]);
        replica.signal("STOP");
        await_that("the link fails", || timeout_ms != "1000" || number(&primary, "replicas") == 0);
        keys.iter().for_each(|key| client.set(key, &value));
        let percent = primary.stat_number("bytes") * 100 / (32 << 20);
        assert!(percent >= 90, "{percent} % of the memory hold values of {bytes} bytes");

        replica.signal("CONT");
        await_that("the replica has caught up", || number(&primary, "lag_records") == 0);
        assert_eq!(number(&primary, "full_copies_forgotten"), 0, "{bytes} bytes");
        let mut reader = replica.connect();
        for key in &keys {
            match reader.get(key) {
                Some(found) => assert!(found == value, "{key} is old"),
                None => assert!(client.get(key).is_none(), "{key} is missing"),
            }
        }
        let verified = replica.ringctl(&["verify"]);
        assert!(verified.status.success(), "{}", text(&verified.stdout));

        // A restore fails if it evicts, but these evictions are the primary's.
        replica.control(&["backup", &later, "--since", &full]);
        let restored = Server::ringcached(&["-t", "1", "-m", "256"]);
        restored.control(&["restore", &full, &later]);
        assert_eq!(restored.stat_number("curr_items"), replica.stat_number("curr_items"));
    }
}

#[test]
fn the_lag_grows_until_a_failed_replica_is_replaced() {
    let primary = Server::primary(&["-t", "1"]);
    let mut replica = Server::replica_of(primary.replication_port(), &[]);
    let mut client = primary.connect();
    client.set("first", "x");
    await_that("the replica has confirmed it", || {
        primary.status()["replication"]["links"][0]["lag_records"] == 0
    });
    replica.kill();
    await_that("the link has failed", || number(&primary, "replicas") == 0);
    assert_eq!(number(&primary, "lag_ms"), 0, "nothing was written since");
    (0..10).for_each(|key| client.set(&format!("key{key}"), "x"));
    assert_eq!(number(&primary, "lag_records"), 10);
    await_that("the lag grows", || number(&primary, "lag_ms") > 0);

    let replica = Server::replica_of(primary.replication_port(), &[]);
    await_that("the lag has ended", || number(&primary, "lag_ms") == 0);
    assert_eq!(replica.connect().get("key9").as_deref(), Some("x"));
}
