//! A primary that restarts without records: its replicas keep theirs until an operator decides. If
//! no records would be lost, no decision is needed.

use ringcache_test_support::proxy::Proxy;
use ringcache_test_support::records::{await_complete_copy, await_equal, records, write_some};

use crate::server::{Directory, Server};
use crate::wait::await_that;

/// A primary with a fixed address, and a replica that has all its records.
struct Pair {
    primary: Server,
    proxy: Proxy,
    replica: Server,
}

impl Pair {
    fn start(flags: &[&str]) -> Self {
        let primary = Server::primary(&["-t", "2"]);
        write_some(&mut primary.connect(), 0, 500);
        let proxy = Proxy::start(primary.replication_port());
        let replica = Server::replica_of(proxy.port(), flags);
        await_complete_copy(&primary, &replica);
        Self { primary, proxy, replica }
    }

    /// Kills the primary and restarts it at the same address, with these flags.
    fn lose_primary(&mut self, flags: &[&str]) {
        self.primary.signal("KILL");
        self.primary.wait();
        self.primary = Server::primary(&[&["-t", "2"], flags].concat());
        self.proxy.set_target(self.primary.replication_port());
    }

    fn address(&self) -> String {
        format!("127.0.0.1:{}", self.proxy.port())
    }
}

/// Whether a replica waits for an operator.
fn refuses(replica: &Server) -> bool {
    let stat = replica.connect().stat("stats replication", "refuses_empty_primary");
    replica.status()["replication"]["refuses_empty_primary"] == true && stat.as_deref() == Some("1")
}

#[test]
fn a_replica_keeps_its_records_if_its_primary_restarts_empty() {
    let mut pair = Pair::start(&[]);
    let sibling = Server::replica_of(pair.proxy.port(), &["-t", "2"]);
    await_equal(&pair.replica, &sibling);
    let before = records(&pair.replica);
    assert!(before.len() > 200 && !refuses(&pair.replica));
    pair.lose_primary(&[]);
    assert_eq!(pair.primary.ask("set since 0 0 1\r\nx"), "STORED");
    for replica in [&pair.replica, &sibling] {
        await_that("the replica waits for an operator", || refuses(replica));
        assert!(replica.stderr().contains("make it the primary with `ringctl promote`"));
        assert!(records(replica) == before);
    }
    pair.replica.control(&["promote"]);
    assert!(!refuses(&pair.replica));
    let promoted = format!("127.0.0.1:{}", pair.replica.replication_port());
    sibling.control(&["replicate", &promoted]);
    pair.primary.control(&["demote", "--of", &promoted]);
    assert_eq!(pair.replica.ask("set after 0 0 1\r\nx"), "STORED");
    for follower in [&sibling, &pair.primary] {
        await_equal(&pair.replica, follower);
        assert!(!refuses(follower));
    }
    assert!(before.iter().all(|(key, versions)| records(&sibling).get(key) == Some(versions)));
}

/// An operator's decision is valid for one history. If the primary loses its records again, the
/// replica waits for a new decision.
#[test]
fn an_operator_can_give_up_the_records() {
    let mut pair = Pair::start(&[]);
    for round in 0..2 {
        pair.lose_primary(&[]);
        await_that("the replica waits for an operator", || refuses(&pair.replica));
        write_some(&mut pair.primary.connect(), 1_000 * round, 50);
        assert!(records(&pair.replica) != records(&pair.primary));
        pair.replica.control(&["replicate", &pair.address()]);
        await_equal(&pair.primary, &pair.replica);
        assert!(!refuses(&pair.replica));
    }
}

#[test]
fn no_operator_is_needed_if_nothing_is_lost() {
    let mut copying = Pair::start(&["--on-new-history", "copy"]);
    copying.lose_primary(&[]);
    await_equal(&copying.primary, &copying.replica);

    let directory = Directory::create();
    let backup = directory.path().join("backup");
    let backup = backup.to_str().expect("UTF-8");
    let mut pair = Pair::start(&[]);
    pair.primary.control(&["backup", backup]);
    pair.lose_primary(&["--restore", backup]);
    assert_eq!(pair.primary.ask("set since 0 0 1\r\nx"), "STORED");
    await_equal(&pair.primary, &pair.replica);
    assert!(records(&pair.primary).len() > 200);

    let primary = Server::primary(&[]);
    let proxy = Proxy::start(primary.replication_port());
    let replica = Server::replica_of(proxy.port(), &[]);
    await_that("the replica follows", || {
        primary.connect().stat("stats replication", "links_following").as_deref() != Some("0")
    });
    drop(primary);
    let primary = Server::primary(&[]);
    proxy.set_target(primary.replication_port());
    assert_eq!(primary.ask("set first 0 0 1\r\nx"), "STORED");
    await_equal(&primary, &replica);
}
