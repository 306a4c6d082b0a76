//! Clusters that keep each key where its clients send it. `tests/clients` has the real clients.

use std::time::{Duration, Instant};

use ringcache_test_support::cluster::{Cluster, status};
use ringcache_test_support::process::Signal;
use ringcache_test_support::server::{Server, run, run_ringcached};
use ringcache_test_support::text;
use ringcache_test_support::wait::{await_some, await_that};

const KEYS: usize = 600;

/// The keys that gomemcache sends to this one of its servers.
fn keys_of(at: usize, servers: usize) -> impl Iterator<Item = String> {
    let all = (0..KEYS).map(|number| format!("key:{number}"));
    all.filter(move |key| crc_fast::crc32_iso_hdlc(key.as_bytes()) as usize % servers == at)
}

fn write(nodes: &Cluster, servers: usize, value: &str) {
    for at in 0..servers {
        let mut client = nodes.node(at).connect();
        keys_of(at, servers).for_each(|key| client.set(&key, value));
    }
}

fn assert_values(node: &Server, keys: impl Iterator<Item = String>, value: &str) {
    node.connect().get_all(keys).iter().for_each(|it| assert_eq!(it.as_deref(), Some(value)));
}

/// Checks all values, and returns the number of forwarded commands.
fn hops(nodes: &Cluster, servers: usize, value: &str) -> u64 {
    let before = nodes.forwarded();
    (0..servers).for_each(|at| assert_values(nodes.node(at), keys_of(at, servers), value));
    nodes.forwarded() - before
}

fn await_calm(nodes: &Cluster) {
    nodes.await_that("nothing moves", |status| status["verdict"]["restart_waits_for"].is_null());
}

#[test]
fn a_listed_node_has_its_keys_again_after_a_crash() {
    let flags =
        "--replicas 1 --replication-mode semi-sync --compress --keep always -e {node}.memory";
    let mut nodes = Cluster::hashing(4, ("gomemcache", 2), &Vec::from_iter(flags.split(' ')));
    nodes.form();
    await_calm(&nodes);
    write(&nodes, 2, "old");
    assert_eq!(nodes.forwarded(), 0);
    nodes.kill(1);
    nodes.await_groups("a replica has taken over", Some(1), false);
    assert_values(nodes.node(0), keys_of(0, 1), "old");
    write(&nodes, 1, "new");
    nodes.start(1);
    nodes.await_healthy().unwrap();
    await_calm(&nodes);
    assert_eq!(hops(&nodes, 2, "new"), 0);
    nodes.node(3).control(&["verify"]);
}

#[test]
fn clients_with_the_old_and_the_new_list_see_each_others_writes() {
    let mut nodes = Cluster::hashing(3, ("gomemcache", 2), &["-e", "{node}.memory"]);
    nodes.form_first(2);
    write(&nodes, 2, "first");
    // The new node learns the first list from the others, and the restarted one from its file.
    nodes.place_for("gomemcache", 3);
    nodes.start(2);
    nodes.nodes[1].stop_with(Signal::USR1).unwrap();
    nodes.start(1);
    nodes.await_healthy().unwrap();
    await_calm(&nodes);
    assert_eq!(hops(&nodes, 2, "first"), 0);
    nodes.set("client-servers", &nodes.client_list(3));
    let mut round = 0;
    await_that("no key takes a hop", || {
        round += 1;
        write(&nodes, 2, &round.to_string());
        hops(&nodes, 3, &round.to_string()) == 0
    });
    assert_values(&nodes.start_proxy(&[]), keys_of(0, 1), &round.to_string());
    nodes.node(2).control(&["cluster", "leave"]);
    assert!(hops(&nodes, 2, &round.to_string()) > 0);
}

#[test]
fn a_wrong_client_costs_hops_and_the_status_says_so() {
    let mut nodes = Cluster::hashing(2, ("dalli", 2), &[]);
    nodes.flags.iter_mut().for_each(|flag| *flag = flag.replace("127.0.0.1", "localhost"));
    nodes.form();
    write(&nodes, 2, "v");
    let says = |words: &str| nodes.command("status").unwrap().contains(words);
    await_that("it advises", || hops(&nodes, 2, "v") > 200 && says("all clients hash as dalli"));
    assert!(says("Keys are placed to match the hashing of dalli.") && !says("no member"));
    let typo = nodes.command(&format!("set client-servers {};a:1", nodes.client_list(2)));
    assert!(typo.unwrap_err().contains("no member has the address a:1"));
    let refusal = nodes.command(&format!("move 5 {}", nodes.address(1))).unwrap_err();
    assert!(refusal.contains("the clients' list decides"), "{refusal}");
    hops(&nodes, 2, "v");
}

/// The advice of the status on a problem of this kind.
fn advice(nodes: &Cluster, kind: &str) -> Option<String> {
    let status = status(nodes.node(0));
    let problems = status["verdict"]["problems"].as_array().unwrap();
    Some(problems.iter().find(|problem| problem["kind"] == kind)?["advice"].to_string())
}

/// A client that sends the keys of the last of three servers to the node `last`, or to none.
fn read_with(nodes: &Cluster, last: Option<usize>) {
    for (at, node) in [Some(0), Some(1), last].into_iter().enumerate() {
        if let Some(node) = node {
            nodes.node(node).connect().get_all(keys_of(at, 3).take(20));
        }
    }
}

/// Three groups, whose listed nodes have measured the traffic of a client that takes no hop.
fn used_by_direct_client() -> Cluster {
    let mut nodes = Cluster::hashing(6, ("gomemcache", 3), &["-t", "1", "--replicas", "1"]);
    nodes.form();
    await_calm(&nodes);
    let began = Instant::now();
    await_that("two windows of rates have passed", || {
        read_with(&nodes, Some(2));
        began.elapsed() > Duration::from_secs(7)
    });
    nodes
}

#[test]
fn a_restart_waits_until_clients_have_returned_to_the_last_node() {
    let mut nodes = used_by_direct_client();
    nodes.nodes[2].stop_with(Signal::TERM).unwrap();
    nodes.start(2);
    let waits_for = || status(nodes.node(0))["verdict"]["restart_waits_for"].take();
    await_that("it waits for the clients", || {
        read_with(&nodes, Some(0));
        waits_for().as_str().expect("it is not ready").contains("probably still skip")
    });
    await_that("it is ready", || {
        read_with(&nodes, Some(2));
        let advice = advice(&nodes, "many_forwarded").unwrap_or_default();
        assert!(!advice.contains("hash as"), "{advice}");
        waits_for().is_null()
    });
}

#[test]
fn the_status_names_the_proxy_while_commands_stay_away() {
    let mut nodes = used_by_direct_client();
    nodes.kill(2);
    await_that("it advises", || {
        read_with(&nodes, None);
        advice(&nodes, "clients_stay_away").is_some_and(|advice| advice.contains("through proxies"))
    });
    nodes.start(2);
    await_that("the note has gone", || advice(&nodes, "clients_stay_away").is_none());
}

#[test]
fn the_status_asks_for_no_list_that_cannot_exist() {
    let mut nodes = Cluster::hashing(3, ("pymemcache", 2), &[]);
    nodes.form();
    nodes.set("client-servers", &nodes.client_list(3));
    let advice = await_some("it advises", || advice(&nodes, "list_does_not_fit"));
    assert!(advice.contains("accept the hops, or connect the clients through proxies"), "{advice}");
}

#[test]
fn a_full_cache_evicts_for_a_list_only_on_request() {
    let mut nodes = Cluster::hashing(3, ("gomemcache", 3), &["-m", "8", "-t", "1"]);
    nodes.form_first(2);
    assert!(nodes.command("status").unwrap().contains("but no member has such an address"));
    nodes.start(2);
    nodes.await_that("it has a group", |status| status["groups"][2]["slots"].as_u64() > Some(0));
    await_calm(&nodes);
    write(&nodes, 3, &"v".repeat(50_000));
    nodes.await_that("all are known to be full", |status| {
        (0..3).all(|at| status["nodes"][at]["load"]["record_bytes"].as_u64() > Some(7_000_000))
    });
    let reversed = Vec::from_iter(nodes.client_list(3).rsplit(',')).join(",");
    for list in [reversed, nodes.client_list(2)] {
        assert!(
            nodes.command(&format!("set client-servers {list}")).unwrap_err().contains("--evict")
        );
    }
    nodes.json(&format!("set client-servers {} --evict", nodes.client_list(2)));
    nodes.await_that("two groups are left", |status| status["groups"][2].is_null());
}

#[test]
fn a_proxy_that_starts_before_its_cluster_answers_learns_the_rule_and_keeps_its_deletes() {
    let mut nodes = Cluster::hashing(2, ("gomemcache", 2), &["--crash-wait", "600"]);
    nodes.form();
    write(&nodes, 2, "old");
    (0..2).for_each(|at| nodes.nodes[at].set_suspended(true));
    let proxy = Server::ringcached(&["--proxy", "-t", "1", "--cluster", &nodes.list(2)]);
    let keys = Vec::from_iter(keys_of(0, 1));
    let deletes =
        |keys: &[String]| String::from_iter(keys.iter().map(|key| format!("md {key}\r\n")));
    let mut client = proxy.connect();
    client.send(deletes(&keys[..20]));
    (0..20).for_each(|_| assert!(client.receive_line().starts_with("SERVER_ERROR")));
    // These may still wait, with the slots of an ordinary cluster, when the rule arrives.
    client.send(deletes(&keys[20..40]));
    (0..2).for_each(|at| nodes.nodes[at].set_suspended(false));
    (0..20).for_each(|_| _ = client.receive_line());
    await_that("the keys are evicted", || proxy.stat_number("ringcache_missed_keys") == 0);
    assert_values(&proxy, keys[40..].iter().cloned(), "old");
    assert_eq!(nodes.node(0).connect().get_all(keys[..40].to_vec()), vec![None; 40]);
}

#[test]
fn a_proxy_exits_if_its_cluster_is_formed_again_with_another_rule() {
    let mut nodes = Cluster::hashing(1, ("gomemcache", 1), &[]);
    nodes.form();
    let mut proxy = nodes.start_proxy(&[]);
    nodes.kill(0);
    std::fs::remove_dir_all(nodes.voter_directory(0)).unwrap();
    nodes.place_for("dalli", 1);
    nodes.form();
    assert_eq!(proxy.wait().code(), Some(75));
}

#[test]
fn programs_that_would_look_in_other_slots_are_refused() {
    let mut nodes = Cluster::hashing(2, ("gomemcache", 1), &[]);
    nodes.form_first(1);
    let _replica = Server::replica_of(nodes.ports[0], &[]);
    await_that("it is refused", || nodes.node(0).stderr().contains("only its members and bridges"));
    let flags = ["--client-hashing=dalli", "--client-servers=a:1"];
    let error =
        |nodes: &Cluster, at, flags: &[&str]| text(&run(&mut nodes.command_of(at, flags)).stderr);
    assert!(error(&nodes, 1, &flags).contains("formed with --client-hashing gomemcache"));
    nodes.flags.clear();
    nodes.start(1);
    await_that("it knows why", || {
        nodes.node(1).stderr().contains("start it with the --client-hash")
    });
    nodes.kill(0);
    assert!(error(&nodes, 0, &[]).contains("formed with --client-hashing gomemcache"));

    let mut plain = Cluster::new(2, &["-e", "{node}.memory"]);
    plain.form_first(1);
    write(&plain, 1, "v");
    assert!(plain.command("set client-servers a:1").unwrap_err().contains("--client-hashing"));
    assert!(error(&plain, 1, &flags).contains("formed without --client-hashing"));
    plain.nodes[0].stop_with(Signal::USR1).unwrap();
    let with_file = [flags, ["-e", "{node}.memory"]].concat();
    assert!(error(&plain, 0, &with_file).contains("formed without --client-hashing"));
    plain.form_first(1);
    await_calm(&plain);
    hops(&plain, 1, "v");
}

#[test]
fn a_founder_with_another_list_starts_again_with_that_of_its_cluster() {
    let mut nodes = Cluster::hashing(2, ("gomemcache", 1), &[]);
    nodes.start(1);
    nodes.place_for("gomemcache", 2);
    nodes.start(0);
    assert!(!nodes.nodes[1].wait().success());
    assert!(nodes.node(1).stderr().contains("formed with other --client-servers"));
    nodes.nodes[1].restart();
    nodes.await_healthy().unwrap();
    await_calm(&nodes);
    write(&nodes, 1, "v");
    await_that("no key takes a hop", || hops(&nodes, 2, "v") == 0);
}

#[test]
fn wrong_flags_name_their_cause() {
    for (flags, cause) in [
        ("--client-hashing=php --client-servers=a:1", "gomemcache, libmemcached,"),
        ("--client-hashing=dalli", "needs --client-servers"),
        ("--client-servers=a:1", "formed with --client-hashing"),
        ("--client-hashing=dalli --client-servers=a", "HOST:PORT"),
        ("--client-hashing=dalli --client-servers=,", "1 to 100 servers"),
        ("--client-hashing=dalli --client-servers=a:1:2", "no weights"),
        ("--client-hashing=dalli --client-servers=a:1,a:1", "no weights"),
        ("--client-hashing=dalli --client-servers=a:1 --cluster-format=4", "its own format"),
    ] {
        let line = format!("-l 127.0.0.1 --cluster 127.0.0.1:1 --memory-needed {flags}");
        let output = run_ringcached(&Vec::from_iter(line.split(' ')));
        assert!(!output.status.success() && text(&output.stderr).contains(cause), "{output:?}");
    }
}
