//! Nodes that are stopped gracefully and restarted with their memory, as for an upgrade: no node
//! needs a full copy, and no record is lost.

mod versions;

use ringcache_test_support::error::or_panic;
use ringcache_test_support::process::Signal;
use ringcache_test_support::proxy::Proxy;
use ringcache_test_support::records::{await_complete_copy, await_equal, records, write_some};

use crate::ports::free_port;
use crate::server::Server;
use crate::wait::await_that;

/// Starts a node with a memory file and a fixed replication port.
fn start(flags: &[&str]) -> Server {
    let port = free_port().to_string();
    let own = ["-t", "2", "-e", "{node}.memory", "--replication-port", &port];
    Server::verbose(&[&own, flags].concat())
}

/// Stops a node, calls `meanwhile`, and starts the node again with these additional flags.
fn restart(node: &mut Server, flags: &[&str], meanwhile: impl FnOnce()) {
    or_panic(node.stop_with(Signal::USR1));
    meanwhile();
    node.launch.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
    node.restart();
    assert!(node.stderr().contains("loaded the records"), "{}", node.stderr());
}

/// The number of full copies that a node has sent since its start.
fn copies(node: &Server) -> u64 {
    let causes = ["new", "foreign", "ahead", "forgotten", "asked"];
    let mut connection = node.connect();
    let mut count = |cause| connection.stat("stats replication", &format!("full_copies_{cause}"));
    causes
        .into_iter()
        .map(|cause| count(cause).expect("a count").parse::<u64>().expect("a number"))
        .sum()
}

fn is_followed(node: &Server, links: &str) -> bool {
    node.connect().stat("stats replication", "links_following").as_deref() == Some(links)
}

/// Goal: a primary sends its last writes to its replicas before it stops, and they resume after its
/// restart. A restarted replica resumes too, and gets the writes that it has missed.
#[test]
fn nodes_restarted_with_their_memory_resume_replication() {
    let mut primary = start(&[]);
    write_some(&mut primary.connect(), 0, 2_000);
    let source = or_panic(primary.admin.replication_address());
    let mut replica = start(&["--replica-of", &source]);
    await_complete_copy(&primary, &replica);

    write_some(&mut primary.connect(), 2_000, 3_000);
    restart(&mut primary, &[], || ());
    await_that("the replica follows again", || is_followed(&primary, "2"));
    write_some(&mut primary.connect(), 5_000, 100);
    await_equal(&primary, &replica);
    assert_eq!(copies(&primary), 0, "{}", primary.stderr());
    assert!(records(&primary).len() > 2_000);

    restart(&mut replica, &[], || {
        write_some(&mut primary.connect(), 6_000, 500);
    });
    await_equal(&primary, &replica);
    assert_eq!(copies(&primary), 0, "{}", primary.stderr());
}

/// Goal: both nodes can be upgraded, one after the other, while one of them always accepts writes.
#[test]
fn roles_are_exchanged_without_a_full_copy() {
    let mut former = start(&[]);
    let source = or_panic(former.admin.replication_address());
    let next = start(&["--replica-of", &source]);
    write_some(&mut former.connect(), 0, 2_000);
    await_equal(&former, &next);
    write_some(&mut former.connect(), 2_000, 2_000);
    let address = or_panic(next.admin.replication_address());
    restart(&mut former, &["--replica-of", &address], || {
        next.control(&["promote"]);
        write_some(&mut next.connect(), 4_000, 500);
    });
    await_equal(&next, &former);
    assert_eq!(copies(&next), 0, "{}", next.stderr());
    assert!(records(&next).len() > 2_000);
}

/// Goal: if both nodes were stopped and only the replica has its records again, it does not replace
/// them with an empty copy.
#[test]
fn a_replica_with_its_memory_does_not_copy_an_empty_primary() {
    let primary = Server::primary(&[]);
    write_some(&mut primary.connect(), 0, 1_000);
    let proxy = Proxy::start(primary.replication_port());
    let source = format!("127.0.0.1:{}", proxy.port());
    let mut replica = start(&["--replica-of", &source]);
    await_complete_copy(&primary, &replica);
    let before = records(&replica);
    drop(primary);
    let empty = Server::primary(&[]);
    proxy.set_target(empty.replication_port());
    restart(&mut replica, &[], || ());
    await_that("the replica waits for an operator", || {
        replica.status()["replication"]["refuses_empty_primary"] == true
    });
    assert!(records(&replica) == before && before.len() > 500);
}
