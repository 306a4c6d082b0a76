//! Runs a client's test against a single server and against a cluster of three nodes.

use std::time::{Duration, Instant};

use crate::ports::free_port;
use crate::server::{Directory, Server};

/// Calls `test` with a single server, and then with the first node of a cluster of three. `start`
/// starts that server with the given flags in addition to its own.
pub fn alone_and_in_cluster(start: impl Fn(&[&str]) -> Server, test: impl Fn(&Server)) {
    test(&start(&["-t", "2"]));
    println!("in a cluster:");
    in_cluster(start, test);
}

/// Calls `test` with the first node of a cluster of three. The others need no login.
pub fn in_cluster(start: impl Fn(&[&str]) -> Server, test: impl Fn(&Server)) {
    in_cluster_with(&[], start, |nodes| test(&nodes[0]));
}

/// Like [`in_cluster`], but all nodes get `settings`, and `test` gets all nodes.
pub fn in_cluster_with(
    settings: &[&str],
    start: impl Fn(&[&str]) -> Server,
    test: impl Fn(&[Server; 3]),
) {
    let (directory, ports) = (Directory::create(), [(); 3].map(|()| free_port().to_string()));
    let list = ports.each_ref().map(|port| format!("127.0.0.1:{port}")).join(",");
    let secret = directory.path().join("secret").display().to_string();
    std::fs::write(&secret, "the secret of the cluster").expect("the directory was just created");
    let nodes = ports.each_ref().map(|port| {
        let own = directory.path().join(port).display().to_string();
        let flags =
            ["-t", "2", "--cluster", &list, "--replication-port", port, "--cluster-dir", &own];
        let flags = [&flags[..], &["--replication-secret", &secret], settings].concat();
        if *port == ports[0] { start(&flags) } else { Server::ringcached(&flags) }
    });
    // A flush succeeds only when all nodes serve.
    let deadline = Instant::now() + Duration::from_secs(30);
    while nodes[1].connect().ask("flush_all") != "OK" {
        assert!(Instant::now() < deadline, "the nodes form no cluster");
    }
    // `stats` counts the records of one node, and the few keys of a script may all be on others.
    let mut connection = nodes[1].connect();
    (0..60).for_each(|key| assert_eq!(connection.ask(&format!("ms other{key} 1\r\nx")), "HD"));
    test(&nodes);
}
