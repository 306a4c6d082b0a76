//! `ringctl cluster leave` outside of Kubernetes. `tests/kubernetes` runs it as a stop hook.

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::text;

/// Returns whether the command has succeeded, and all that it has printed.
fn leave(nodes: &Cluster, at: usize, flags: &[&str]) -> (bool, String) {
    let output = nodes.node(at).ringctl(&[&["cluster", "leave"], flags].concat());
    (output.status.success(), text(&output.stdout) + &text(&output.stderr))
}

#[test]
fn a_primary_may_stop_only_when_its_replica_has_returned() {
    let mut nodes = Cluster::formed(2, &["--replicas", "1", "-t", "1"]);
    nodes.await_healthy().expect("both nodes run");
    let primary = nodes.primary();
    nodes.node(primary).connect().set("key", "value");
    assert_eq!(leave(&nodes, 1 - primary, &[]), (true, "The node may be stopped.\n".to_owned()));
    nodes.kill(1 - primary);
    let (has_left, reason) = leave(&nodes, primary, &["--timeout", "1"]);
    assert!(!has_left && reason.contains("still waiting after 1 s: no replica"), "{reason}");
    nodes.start(1 - primary);
    assert!(leave(&nodes, primary, &[]).0);
    nodes.kill(primary);
    assert_eq!(nodes.node(1 - primary).connect().get("key").as_deref(), Some("value"));
}

#[test]
fn a_node_without_replicas_is_drained() {
    let mut nodes = Cluster::formed(2, &["-t", "1"]);
    let key = nodes.key_of(1);
    nodes.node(0).connect().set(&key, "value");
    let (has_left, reason) = leave(&nodes, 1, &["--stateful-set", "cache"]);
    assert!(!has_left && reason.contains("needs a pod with a service account"), "{reason}");
    assert!(leave(&nodes, 1, &[]).0);
    nodes.kill(1);
    assert_eq!(nodes.node(0).connect().get(&key).as_deref(), Some("value"));
}

#[test]
fn the_last_node_says_that_it_would_lose_its_records() {
    let (has_left, reason) = leave(&Cluster::formed(1, &["-t", "1"]), 0, &[]);
    assert!(!has_left && reason.contains("a stop loses its records"), "{reason}");
}

#[test]
fn the_status_names_the_release_of_each_node() {
    let nodes = Cluster::formed(2, &["-t", "1"]);
    let release = env!("CARGO_PKG_VERSION");
    nodes.await_that("all are known", |it| (0..2).all(|at| it["nodes"][at]["release"] == release));
    let table = text(&nodes.node(0).ringctl(&["cluster", "status"]).stdout);
    assert!(table.contains(&format!("\nRelease {release}: all nodes.\n")), "{table}");
}
