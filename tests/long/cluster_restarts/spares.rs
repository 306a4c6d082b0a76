//! Nodes that return with their records while a spare could take their place.

use std::net::TcpStream;

use ringcache_test_support::process::Signal;
use ringcache_test_support::records::{fill, read_filled};

use super::WarmNodes;
use crate::wait::await_that;

#[test]
fn a_rolling_restart_of_an_odd_number_of_nodes_copies_nothing() {
    restart_in_turn(3);
}

/// A replica that stops during a clear needs a full copy, so there must be no needless clear.
#[test]
fn a_rolling_restart_of_two_groups_clears_and_copies_nothing() {
    let warm = restart_in_turn(5);
    for at in warm.nodes.groups().unwrap().concat() {
        let log = warm.nodes.node(at).stderr();
        assert!(!log.contains("cleared slots"), "{log}");
    }
}

fn restart_in_turn(count: usize) -> WarmNodes {
    let mut warm = WarmNodes::formed(count, &["--replicas", "1", "--keep", "always", "--compress"]);
    fill(&mut warm.nodes.node(0).connect(), 2000);
    let before = read_filled(&mut warm.nodes.node(0).connect(), 2000);
    let members = warm.nodes.groups().unwrap().concat();
    for at in 0..count {
        warm.nodes.nodes[at].stop_with(Signal::TERM).unwrap();
        let copies = |warm: &WarmNodes| -> u64 {
            let stats = warm
                .nodes
                .running()
                .map(|it| it.connect().stat("stats replication", "full_copies_received"));
            stats.map(|it| it.unwrap().parse::<u64>().unwrap()).sum()
        };
        let earlier = copies(&warm);
        warm.start(at);
        warm.await_settled();
        assert!(
            warm.nodes.groups().unwrap().concat().iter().all(|it| members.contains(it)),
            "node {at}"
        );
        assert_eq!(copies(&warm), earlier, "node {at}");
    }
    assert_eq!(read_filled(&mut warm.nodes.node(0).connect(), 2000), before);
    warm
}

/// Method: each start moves a replica's clock, while the primary's position stays.
#[test]
fn an_idle_primary_needs_no_copy_from_a_replica_that_has_restarted_twice() {
    let mut warm = WarmNodes::formed(2, &["--replicas", "1", "--keep", "always"]);
    fill(&mut warm.nodes.node(0).connect(), 100);
    let (former, next) = (warm.nodes.primary(), 1 - warm.nodes.primary());
    for at in [next, next, former] {
        warm.nodes.nodes[at].stop_with(Signal::TERM).unwrap();
        warm.start(at);
        warm.await_settled();
    }
    let copies = warm.nodes.node(next).connect().stat("stats replication", "full_copies_forgotten");
    assert_eq!(copies.unwrap(), "0");
}

/// Method: without its voter file and other nodes, a member never gets past the load.
#[test]
fn a_member_refuses_clients_until_it_has_its_records() {
    let mut warm = WarmNodes::formed(2, &["--replicas", "1"]);
    warm.stop_all(0);
    std::fs::remove_dir_all(warm.nodes.voter_directory(1)).unwrap();
    let (file, port) = (warm.file(1).display().to_string(), crate::ports::free_port());
    let mut node =
        warm.nodes.command_of(1, &["-e", &file, "-p", &port.to_string()]).spawn().unwrap();
    await_that("it has its ports", || TcpStream::connect(warm.nodes.address(1)).is_ok());
    let address = ("127.0.0.1", port);
    let results = (TcpStream::connect(address), std::net::TcpListener::bind(address));
    node.kill().and_then(|()| node.wait()).unwrap();
    assert!(results.0.is_err() && results.1.is_err(), "{results:?}");
}
