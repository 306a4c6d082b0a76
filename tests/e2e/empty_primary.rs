//! A primary that restarts without records: its replicas keep theirs until an operator decides. If
//! no records would be lost, no decision is needed.

use crate::proxy::Proxy;
use crate::replication::{Node, await_complete_copy, await_equal, write_some};
use crate::server::Directory;
use crate::wait::await_that;

/// A primary with a fixed address, and a replica that has all its records.
struct Pair {
    primary: Node,
    proxy: Proxy,
    replica: Node,
}

impl Pair {
    fn start(flags: &[&str]) -> Self {
        let primary = Node::primary(&["-t", "2"]);
        write_some(&mut primary.connect(), 0, 500);
        let proxy = Proxy::start(primary.port());
        let replica = Node::replica_of(proxy.port(), flags);
        await_complete_copy(&primary, &replica);
        Self { primary, proxy, replica }
    }

    /// Kills the primary and restarts it at the same address, with these flags.
    fn lose_primary(&mut self, flags: &[&str]) {
        self.primary.node.server.signal("KILL");
        self.primary.node.server.wait();
        self.primary = Node::primary(&[&["-t", "2"], flags].concat());
        self.proxy.set_target(self.primary.port());
    }

    fn address(&self) -> String {
        format!("127.0.0.1:{}", self.proxy.port())
    }
}

/// Whether a replica waits for an operator.
fn refuses(replica: &Node) -> bool {
    let stat = replica.connect().stat("stats replication", "refuses_empty_primary");
    replica.status()["replication"]["refuses_empty_primary"] == true && stat.as_deref() == Some("1")
}

#[test]
fn a_replica_keeps_its_records_if_its_primary_restarts_empty() {
    let mut pair = Pair::start(&[]);
    let sibling = Node::replica_of(pair.proxy.port(), &["-t", "2"]);
    await_equal(&pair.replica, &sibling);
    let before = pair.replica.records();
    assert!(before.len() > 200 && !refuses(&pair.replica));
    pair.lose_primary(&[]);
    assert_eq!(pair.primary.ask("set since 0 0 1\r\nx"), "STORED");
    for replica in [&pair.replica, &sibling] {
        await_that("the replica waits for an operator", || refuses(replica));
        assert!(replica.stderr().contains("make it the primary with `ringctl promote`"));
        assert!(replica.records() == before);
    }
    pair.replica.ringctl(&["promote"]);
    assert!(!refuses(&pair.replica));
    let promoted = format!("127.0.0.1:{}", pair.replica.port());
    sibling.ringctl(&["replicate", &promoted]);
    pair.primary.ringctl(&["demote", "--of", &promoted]);
    assert_eq!(pair.replica.ask("set after 0 0 1\r\nx"), "STORED");
    for follower in [&sibling, &pair.primary] {
        await_equal(&pair.replica, follower);
        assert!(!refuses(follower));
    }
    assert!(before.iter().all(|(key, versions)| sibling.records().get(key) == Some(versions)));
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
        assert!(pair.replica.records() != pair.primary.records());
        pair.replica.ringctl(&["replicate", &pair.address()]);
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
    pair.primary.ringctl(&["backup", backup]);
    pair.lose_primary(&["--restore", backup]);
    assert_eq!(pair.primary.ask("set since 0 0 1\r\nx"), "STORED");
    await_equal(&pair.primary, &pair.replica);
    assert!(pair.primary.records().len() > 200);

    let primary = Node::primary(&[]);
    let proxy = Proxy::start(primary.port());
    let replica = Node::replica_of(proxy.port(), &[]);
    await_that("the replica follows", || {
        primary.connect().stat("stats replication", "links_following").as_deref() != Some("0")
    });
    drop(primary);
    let primary = Node::primary(&[]);
    proxy.set_target(primary.port());
    assert_eq!(primary.ask("set first 0 0 1\r\nx"), "STORED");
    await_equal(&primary, &replica);
}
