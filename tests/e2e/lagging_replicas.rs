//! A replica falls behind a primary that evicts, or loses its link.

use ringcache_test_support::records::await_complete_copy;
use ringcache_test_support::text;
use serde_json::json;

use crate::scrubbing::VALUE;
use crate::server::{Directory, Server};
use crate::verified_moves::{damage, expiry_before_value};
use crate::verify::verify;
use crate::wait::await_that;

pub fn number(node: &Server, name: &str) -> u64 {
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

/// One replica lags while its primary evicts, and another one starts afterwards.
#[test]
fn verify_tells_a_lost_record_from_evictions_of_the_primary() {
    let flags = ["-t", "1", "--replication-timeout-ms", "600000", "--scrub-seconds", "0", "-m"];
    let primary = Server::primary(&[&flags[..], &["8", "--replication-window", "1"]].concat());
    let start = || Server::replica_of(primary.replication_port(), &[&flags[..], &["64"]].concat());
    let (complete, lagging) = (start(), start());
    await_that("both follow", || number(&primary, "links_following") == 2);
    let (mut client, value) = (primary.connect(), "x".repeat(20_000));
    lagging.signal("STOP");
    for key in 0..1_000 {
        client.set(&format!("key{key}"), &value);
        if key % 20 == 0 {
            await_that("it has arrived", || complete.stat_number("curr_items") > key);
        }
    }
    lagging.signal("CONT");
    let replicas = [lagging, start()];
    await_that("all follow", || number(&primary, "links_following") == 3);
    let differences = |replica: &Server| {
        let (code, report) = verify(replica, &[]);
        (code, report["by_kind"].clone())
    };
    client.set("victim", VALUE);
    for replica in &replicas {
        assert_eq!(differences(replica), (0, json!({})));
        assert!(damage(replica, VALUE, expiry_before_value("victim")));
        assert_eq!(differences(replica), (3, json!({ "missing": 1 })));
    }

    // The successor has values that were evicted before the others got them.
    client.set("victim", "repaired");
    await_that("all have it", || number(&primary, "lag_records") == 0);
    drop(primary);
    complete.control(&["promote"]);
    for replica in &replicas {
        replica.control(&["replicate", &format!("127.0.0.1:{}", complete.replication_port())]);
    }
    await_that("both follow it", || number(&complete, "links_following") == 2);
    for replica in &replicas {
        assert_eq!(differences(replica), (0, json!({})));
        assert!(replica.stat_number("curr_items") < complete.stat_number("curr_items"));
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
