//! Several nodes that all accept writes: they end with the same records, and the last write to each
//! key wins.

use ringcache_test_support::proxy::Proxy;
use ringcache_test_support::records::{await_equal, records, write_some};
use ringcache_test_support::text;

use crate::ports::free_port;
use crate::server::{Directory, Server};
use crate::wait::await_that;

fn free_ports<const COUNT: usize>() -> [u16; COUNT] {
    [(); COUNT].map(|()| free_port())
}

/// A node with that number and replication port, and the ports of its peers.
fn start(number: usize, port: u16, peers: &[u16], more: &[&str]) -> Server {
    let (number, port) = (number.to_string(), port.to_string());
    let peers: Vec<String> = peers.iter().map(|peer| format!("--peer=127.0.0.1:{peer}")).collect();
    let mut flags = vec!["--replication-port", &port, "--node-number", &number];
    flags.extend(peers.iter().map(String::as_str));
    flags.extend(more);
    Server::verbose(&flags)
}

/// Two peers, each with a proxy in front of it.
fn pair(more: [&[&str]; 2]) -> ([Server; 2], [Proxy; 2]) {
    let ports = free_ports::<2>();
    let proxies = ports.map(Proxy::start);
    let first = start(1, ports[0], &[proxies[1].port()], more[0]);
    let second = start(2, ports[1], &[proxies[0].port()], more[1]);
    ([first, second], proxies)
}

fn assert_verified(node: &Server, other: &Server) {
    let output =
        node.ringctl(&["verify", "--with", &format!("127.0.0.1:{}", other.replication_port())]);
    assert_eq!(output.status.code(), Some(0), "{}{}", text(&output.stdout), text(&output.stderr));
}

#[test]
fn peers_with_concurrent_writes_converge() {
    let ports = free_ports::<3>();
    let nodes = [0, 1, 2].map(|at: usize| {
        let others: Vec<u16> = ports.iter().copied().filter(|port| *port != ports[at]).collect();
        start(at + 1, ports[at], &others, &["-t", ["1", "3", "2"][at]])
    });
    std::thread::scope(|scope| {
        for (at, node) in nodes.iter().enumerate() {
            scope.spawn(move || {
                let mut connection = node.connect();
                (0..10).for_each(|round| write_some(&mut connection, round * 100 + at * 10, 300));
            });
        }
    });
    await_equal(&nodes[0], &nodes[1]);
    await_equal(&nodes[1], &nodes[2]);
    assert!(records(&nodes[0]).len() > 500);
    assert_verified(&nodes[0], &nodes[2]);
    assert_eq!(nodes[2].ask("flush_all"), "OK");
    await_that("a flush reaches all", || nodes.iter().all(|node| records(node).is_empty()));
}

#[test]
fn after_a_partition_the_last_write_wins() {
    let ([first, second], proxies) = pair([&["-t", "2"], &["-t", "1"]]);
    for key in ["deleted", "revived", "both", "count"] {
        assert_eq!(first.ask(&format!("set {key} 0 0 1\r\n5")), "STORED");
    }
    await_equal(&first, &second);
    proxies.iter().for_each(|proxy| proxy.set_blocked(true));
    let write = |node: &Server, line: &str, answer: &str| {
        assert_eq!(node.ask(line), answer, "{line}");
        // The kernel's clock advances in ticks. Two writes within the same tick have no defined
        // order.
        std::thread::sleep(std::time::Duration::from_millis(20));
    };
    write(&second, "set deleted 0 0 1\r\nx", "STORED");
    write(&first, "delete deleted", "DELETED");
    write(&first, "delete revived", "DELETED");
    write(&second, "set revived 0 0 1\r\ny", "STORED");
    write(&second, "set both 0 0 1\r\na", "STORED");
    write(&first, "set both 0 0 1\r\nb", "STORED");
    write(&first, "incr count 1", "6");
    write(&second, "incr count 2", "7");
    write(&second, "set alone 0 0 1\r\nz", "STORED");
    proxies.iter().for_each(|proxy| proxy.set_blocked(false));
    await_that("both nodes have the same records", || {
        records(&first) == records(&second) && records(&first).contains_key("alone")
    });
    for node in [&first, &second] {
        assert_eq!(node.ask("get deleted"), "END");
        for (key, value) in [("revived", "y"), ("both", "b"), ("count", "7"), ("alone", "z")] {
            let mut connection = node.connect();
            connection.send(format!("get {key}\r\n"));
            let found = connection.receive_until(b"END\r\n");
            assert!(
                text(&found).ends_with(&format!("{value}\r\nEND\r\n")),
                "{key}: {}",
                text(&found)
            );
        }
    }
    assert_verified(&first, &second);
}

/// The backup has the writes of both peers, and neither peer has them any more.
#[test]
fn a_restore_into_one_peer_reaches_the_other() {
    let directory = Directory::create();
    let file = directory.path().join("backup");
    let file = file.to_str().expect("UTF-8");
    let (old, _proxies) = pair([&[], &[]]);
    for (at, node) in old.iter().enumerate() {
        for key in 0..50 {
            assert_eq!(node.ask(&format!("set key{at}:{key} 0 0 1\r\nx")), "STORED");
        }
    }
    await_equal(&old[0], &old[1]);
    old[0].control(&["backup", file]);
    for is_connected in [true, false] {
        let ([first, second], proxies) = pair([&["-t", "2"], &["-t", "3"]]);
        assert_eq!(second.ask("set key1:0 0 0 5\r\nlater"), "STORED");
        await_equal(&first, &second);
        proxies.iter().for_each(|proxy| proxy.set_blocked(!is_connected));
        first.control(&["restore", file]);
        proxies.iter().for_each(|proxy| proxy.set_blocked(false));
        await_equal(&first, &second);
        assert_eq!(records(&second).len(), 100);
        assert_eq!(second.ask("mg key1:0 s"), "HD s5");
    }
}

#[test]
fn incompatible_peers_report_the_reason() {
    let ports = free_ports::<3>();
    let first = start(1, ports[0], &ports[1..], &[]);
    let same_number = start(1, ports[1], &ports[..1], &[]);
    let primary = Server::verbose(&["--replication-port", &ports[2].to_string()]);
    let has_logged = |node: &Server, why: &str| node.stderr().contains(why);
    await_that("equal node numbers are reported", || {
        has_logged(&first, "both nodes have the number 1")
            && has_logged(&same_number, "both nodes have the number 1")
    });
    await_that("a primary is not accepted as a peer", || {
        has_logged(&first, "do not agree on who accepts writes")
    });
    let refused = first.ringctl(&["promote"]);
    assert!(
        text(&refused.stderr).contains("this node is already a peer"),
        "{}",
        text(&refused.stderr)
    );
    for node in [&first, &same_number, &primary] {
        assert_eq!(node.ask("set k 0 0 1\r\nx"), "STORED");
    }
}

/// PHP code often casts a CAS unique to a float.
#[test]
fn a_unique_that_was_rounded_to_a_double_never_matches_a_newer_value() {
    let ([peer, _other], _proxies) = pair([&[], &[]]);
    let alone = Server::primary(&["--node-number", "5", "-t", "3"]);
    for (node, is_exact) in [(&peer, false), (&alone, true)] {
        let mut connection = node.connect();
        for key in 0..200 {
            connection.send(format!("ms {key} 1 c\r\na\r\nms {key} 1 c\r\nb\r\n"));
            let [older, newer] = [(); 2].map(|()| {
                let unique: u64 = connection.receive_line()[4..].parse().expect("HD c<unique>");
                unique as f64 as u64
            });
            assert_eq!(connection.ask(&format!("ms {key} 1 C{older}\r\nc")), "EX");
            assert!(connection.ask(&format!("ms {key} 1 C{newer}\r\nc")) == "HD" || !is_exact);
        }
    }
}
