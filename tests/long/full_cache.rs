//! Failovers, copies and moves in a cache that has long been full.

use ringcache_test_support::application::Application;
use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::process::Signal;
use ringcache_test_support::proxy::Proxy;
use ringcache_test_support::records::await_complete_copy;
use ringcache_test_support::server::Server;
use ringcache_test_support::text;
use ringcache_test_support::wait::{await_that, await_value};

const MEMORY: u64 = 8 << 20;

fn store(node: &Server, count: usize, bytes: usize) {
    let mut connection = node.connect();
    (0..count).for_each(|key| connection.set(&format!("k{key}"), vec![b'v'; bytes]));
}

fn present(node: &Server, count: usize) -> usize {
    let mut connection = node.connect();
    (0..count).filter(|key| connection.get(&format!("k{key}")).is_some()).count()
}

/// Waits until all nodes have heard that the primaries hold this many bytes together.
fn await_reports(nodes: &Cluster, bytes: u64) {
    nodes.await_that("the loads are known", |status| {
        let all = status["nodes"].as_array().expect("a list").iter();
        let loads = all.filter(|node| node["role"] == "primary").map(|node| &node["load"]);
        loads.filter_map(|load| load["record_bytes"].as_u64()).sum::<u64>() >= bytes
    });
}

#[test]
fn a_crash_and_a_planned_stop_keep_the_hits() {
    let mut nodes = Cluster::formed(3, &["--replicas", "2", "-m", "8", "-t", "2"]);
    let mut application = Application::new(MEMORY, &[200, 1000, 4000]);
    for signal in [Signal::KILL, Signal::TERM] {
        nodes.await_healthy().expect("all nodes run");
        let primary = nodes.primary();
        application.run(nodes.node(primary), 5.0);
        let before = application.hits(nodes.node(primary));
        _ = nodes.nodes[primary].stop_with(signal);
        let other = nodes.node((primary + 1) % 3);
        await_value(|| application.hits(other), |after| *after >= 0.97 * before);
        nodes.start(primary);
    }
}

#[test]
fn a_full_copy_to_a_full_replica_is_complete() {
    let primary = Server::primary(&["-m", "8", "-t", "2"]);
    let link = Proxy::start(primary.replication_port());
    let replica = Server::replica_of(link.port(), &["-m", "8", "-t", "2"]);
    Application::new(MEMORY, &[1000]).run(&primary, 3.0);
    link.set_refusing(true);
    link.cut();
    store(&primary, 30_000, 1000);
    link.set_refusing(false);
    let all = present(&primary, 30_000);
    await_value(|| present(&replica, 30_000), |copied| copied * 100 >= all * 98);
}

/// The replica starts alone, so it has another hash seed, and it has more shards.
#[test]
fn a_replica_with_another_layout_follows_the_evictions() {
    let primary = Server::primary(&["-m", "8", "-t", "2"]);
    let link = Proxy::start(primary.replication_port());
    link.set_refusing(true);
    let replica = Server::replica_of(link.port(), &["-m", "11", "-t", "3"]);
    link.set_refusing(false);
    await_complete_copy(&primary, &replica);
    let await_same_records = || {
        let items = || [&primary, &replica].map(|node| node.stat_number("curr_items"));
        await_value(items, |[all, copied]| all == copied);
        assert_eq!(replica.stat_number("evictions"), 0);
    };
    Application::new(MEMORY, &[1000, 4000]).run(&primary, 3.0);
    await_same_records();

    // A full copy then displaces only the records that the primary no longer has.
    link.set_refusing(true);
    link.cut();
    store(&primary, 30_000, 1000);
    link.set_refusing(false);
    await_same_records();
}

#[test]
fn a_smaller_replica_keeps_the_popular_records_and_the_status_says_how_many() {
    let primary = Server::primary(&["-m", "16", "-t", "2"]);
    let replica = Server::replica_of(primary.replication_port(), &["-m", "8", "-t", "2"]);
    let mut application = Application::new(2 * MEMORY, &[2000]);
    application.run(&primary, 5.0);
    let [all, kept] = [&primary, &replica].map(|node| application.hits(node));
    assert!(kept > 0.75 * all, "{kept} of {all}");
    let percent = || primary.status()["replication"]["links"][0]["hits_kept_percent"].as_u64();
    await_value(percent, |percent| percent.is_some_and(|it| (50..97).contains(&it)));
}

#[test]
fn the_status_names_both_rates_if_the_writes_exceed_the_link() {
    let primary = Server::primary(&["-m", "8", "-t", "1"]);
    let (mut application, link) =
        (Application::new(MEMORY, &[1000]), Proxy::start(primary.replication_port()));
    application.run(&primary, 1.0);
    link.limit(500_000);
    let _replica = Server::replica_of(link.port(), &["-m", "8"]);
    await_that("the status has the rates", || {
        application.run(&primary, 0.2);
        let rates = &primary.status()["replication"]["links"][0]["outrun"];
        rates[0].as_u64() > rates[1].as_u64()
    });
}

#[test]
fn leave_evicts_only_if_it_may_and_then_says_so() {
    let nodes = Cluster::formed(2, &["-m", "8", "-t", "1"]);
    store(nodes.node(0), 600, 20_000);
    await_reports(&nodes, 12_000_000);
    let refused = nodes.node(0).ringctl(&["cluster", "leave", "--no-evict"]);
    assert!(!refused.status.success() && text(&refused.stderr).contains("--evict"), "{refused:?}");
    assert_eq!(present(nodes.node(1), 600), 600);
    let said = nodes.node(0).control(&["cluster", "leave"]);
    let lost = 600 - present(nodes.node(1), 600);
    assert!(said.contains(&format!("have evicted meanwhile: {lost}.")), "{lost}: {said}");
}

#[test]
fn leave_accepts_the_flag_that_its_refusal_suggests() {
    let nodes = Cluster::formed(2, &["-m", "8", "-t", "1"]);
    store(nodes.node(0), 600, 20_000);
    await_reports(&nodes, 12_000_000);
    let said = nodes.node(0).control(&["cluster", "leave", "--no-evict", "--evict"]);
    assert!(said.contains("have evicted meanwhile"), "{said}");
}

#[test]
fn the_result_of_leave_counts_evictions_as_a_loss() {
    for (records, is_lossy) in [(100, false), (600, true)] {
        let nodes = Cluster::formed(2, &["-m", "8", "-t", "1"]);
        store(nodes.node(0), records, 20_000);
        await_reports(&nodes, records as u64 * 20_000);
        let said = nodes.node(0).control(&["--json", "cluster", "leave"]);
        assert!(said.contains(&format!("\"loses_records\":{is_lossy}")), "{said}");
    }
}

#[test]
fn a_drain_to_a_node_that_refuses_records_is_cancelled() {
    let nodes = Cluster::formed(2, &["-m", "16", "-t", "1", "-M"]);
    store(nodes.node(0), 1200, 20_000);
    let failed = nodes.node(0).ringctl(&["cluster", "leave", "--evict"]);
    assert!(!failed.status.success() && text(&failed.stderr).contains("no room"), "{failed:?}");
    nodes.await_shares().expect("no node is drained");
    assert_eq!(present(nodes.node(1), 1200), 1200);
}

/// The estimate cannot know that the flash of these nodes takes no record above a quarter of `-m`.
#[test]
fn a_target_that_has_to_evict_abandons_the_move() {
    let flags = ["-m", "8", "-t", "1", "-I", "3m", "-o", "ext_path={node}.flash:64m"];
    let nodes = Cluster::formed(2, &flags);
    let mut connection = nodes.node(0).connect();
    for at in 0..2 {
        let is_own =
            |key: &String| nodes.json(&format!("explain {key}"))["node"] == nodes.address(at);
        let keys = (0..100).map(|key| format!("k{key}")).filter(is_own).take(3);
        keys.for_each(|key| connection.set(&key, vec![b'v'; 2_200_000]));
    }
    let failed = nodes.node(0).ringctl(&["cluster", "drain"]);
    assert!(text(&failed.stderr).contains("has evicted or refused"), "{failed:?}");
    assert_eq!(nodes.node(0).stat_number("curr_items"), 3);
}

#[test]
fn flash_is_no_room_for_short_values() {
    let nodes = Cluster::formed(2, &["-m", "8", "-t", "1", "-o", "ext_path={node}.flash:64m"]);
    Application::new(2 * MEMORY, &[300]).run(nodes.node(0), 0.7);
    await_value(|| nodes.json("drain --dry-run"), |plan| plan["warning"].is_string());
}

#[test]
fn a_rolling_restart_to_less_memory_keeps_the_records_that_fit() {
    let mut nodes = Cluster::formed(4, &["--replicas", "1", "-t", "1", "-m", "32"]);
    nodes.await_healthy().expect("all nodes run");
    store(nodes.node(0), 1200, 20_000);
    await_reports(&nodes, 24_000_000);
    nodes.flags.extend(["-m", "16"].map(String::from));
    for at in nodes.groups().expect("they answer").into_iter().flatten() {
        nodes.node(at).control(&["cluster", "leave"]);
        nodes.nodes[at].stop_with(Signal::TERM).expect("it stops");
        nodes.start(at);
        nodes.await_healthy().expect("it has returned");
        nodes.node(at).control(&["cluster", "wait"]);
    }
    assert_eq!(present(nodes.node(0), 1200), 1200);
}
