//! Runs a client's test against a single server, against a cluster of three nodes, and through a
//! proxy.

use ringcache_test_support::cluster::Cluster;

use crate::server::Server;

/// Calls `test` with a single server, and then with the first node of a cluster of three. `start`
/// starts that server with the given flags in addition to its own.
pub fn alone_and_in_cluster(start: impl Fn(&[&str]) -> Server, test: impl Fn(&Server)) {
    test(&start(&["-t", "2"]));
    println!("in a cluster:");
    in_cluster(start, test);
}

/// Calls `test` with the proxy of a cluster that has a replica and a `read-lag`.
pub fn through_proxy(start: impl Fn(&[&str]) -> Server, test: impl Fn(&Server)) {
    let mut cluster = Cluster::new(2, &["-t", "2", "--replicas", "1"]);
    let secret = cluster.directory().write("secret", "the secret of the cluster");
    let secret = format!("--replication-secret={}", secret.display());
    cluster.flags.push(secret.clone());
    cluster.form();
    cluster.await_that("it has its format", |status| status["format"] == 4);
    cluster.set("read-lag", "100ms");
    test(&start(&["-t", "2", "--proxy", "--cluster", &cluster.list(2), &secret]));
}

/// Calls `test` with the first node of a cluster of three. The others need no login.
pub fn in_cluster(start: impl Fn(&[&str]) -> Server, test: impl Fn(&Server)) {
    in_cluster_with(&[], start, |nodes| test(&nodes[0]));
}

/// Like [`in_cluster`], but all nodes get `settings`, and `test` gets all nodes.
pub fn in_cluster_with(
    settings: &[&str],
    start: impl Fn(&[&str]) -> Server,
    test: impl Fn(&[Server]),
) {
    let mut cluster = Cluster::new(3, &[&["-t", "2"], settings].concat());
    let secret = cluster.directory().write("secret", "the secret of the cluster");
    cluster.flags.push(format!("--replication-secret={}", secret.display()));
    let first = [cluster.member_flags(0, &cluster.list(3)), cluster.flags.clone()].concat();
    cluster.nodes[0] = start(&Vec::from_iter(first.iter().map(String::as_str)));
    (1..3).for_each(|at| cluster.start(at));
    cluster.await_formed();
    let nodes = &cluster.nodes;
    // `stats` counts the records of one node, and the few keys of a script may all be on others.
    let mut connection = nodes[1].connect();
    (0..60).for_each(|key| assert_eq!(connection.ask(&format!("ms other{key} 1\r\nx")), "HD"));
    test(nodes);
}
