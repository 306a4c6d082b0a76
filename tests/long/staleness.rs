//! Goal: a write that a primary may have missed evicts its key, and nothing else is lost.
//! `tests/pairs` counts the stale values of a whole application.

mod unreplicated;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ringcache_test_support::careless::{CarelessClients, PROCESSES, ServerChoice};
use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::error::or_panic;
use ringcache_test_support::process::Signal;
use ringcache_test_support::proxy::Proxy;
use ringcache_test_support::server::{Connection, Server};
use ringcache_test_support::wait::{await_that, await_value};

/// This many keys of a primary.
fn keys_of(nodes: &Cluster, at: usize, count: usize) -> Vec<String> {
    let key = |number| {
        let candidates = (0..).map(move |attempt| format!("key:{number}:{attempt}"));
        or_panic(nodes.first_key_of(at, candidates)).1
    };
    (0..count).map(key).collect()
}

fn store(node: &Server, keys: &[String], value: &str) {
    let mut client = node.connect();
    keys.iter().for_each(|key| client.set(key, value));
}

fn count(node: &Server, keys: &[String], value: &str) -> usize {
    let values = node.connect().get_all(keys.iter().cloned());
    values.iter().filter(|found| found.as_deref() == Some(value)).count()
}

/// Waits until the replica of `victim` has all its writes, and returns that replica.
fn await_replica(nodes: &Cluster, victim: usize) -> usize {
    let is_current =
        |link: &serde_json::Value| link["following"] == true && link["lag_records"] == 0;
    let links = || or_panic(nodes.node(victim).admin.replication())["links"].clone();
    await_value(links, |links| links.as_array().is_some_and(|all| all.iter().all(is_current)));
    or_panic(nodes.groups()).into_iter().find(|group| group[0] == victim).expect("a primary")[1]
}

fn await_primary(nodes: &Cluster, at: usize) {
    let address = nodes.address(at);
    let groups = || or_panic(nodes.node(at).admin.cluster())["groups"].clone();
    await_value(groups, |groups| {
        groups.as_array().into_iter().flatten().any(|group| group["primary"] == address.as_str())
    });
}

fn replication_stat(node: &Server, name: &str) -> u64 {
    node.connect().stat("stats replication", name).and_then(|it| it.parse().ok()).expect(name)
}

fn has_logged(nodes: &Cluster, event: &str) -> bool {
    nodes.running().any(|node| node.log().contains(event))
}

/// Nodes whose links can be cut. `None` if this process may not create networks.
fn on_network(count: usize, flags: &str) -> Option<Cluster> {
    let mut nodes = Cluster::on_network(count, flags)?;
    nodes.form();
    nodes.await_calm();
    Some(nodes)
}

fn set_connected(nodes: &Cluster, at: usize, is_connected: bool) {
    or_panic(nodes.network.as_ref().expect("it has one").set_connected(at, is_connected));
}

#[test]
fn a_woken_primary_passes_waiting_commands_to_its_successor() {
    let mut nodes = Cluster::formed(4, &["--replicas", "1"]);
    nodes.await_calm();
    let victim = nodes.primary();
    let keys = keys_of(&nodes, victim, 20);
    store(nodes.node(victim), &keys, "old");
    let successor = await_replica(&nodes, victim);
    let mut clients = Vec::from_iter(keys.iter().map(|_| nodes.node(victim).connect()));
    clients.iter_mut().for_each(|client| assert_eq!(client.ask("mn"), "MN"));
    let copies = replication_stat(nodes.node(victim), "full_copies_received");
    nodes.nodes[victim].set_suspended(true);
    await_primary(&nodes, successor);
    store(nodes.node(successor), &keys, "new");
    clients.iter_mut().zip(&keys).for_each(|(client, key)| client.send(format!("mg {key} v\r\n")));
    nodes.nodes[victim].set_suspended(false);
    for client in &mut clients {
        let line = client.receive_line();
        assert_eq!(client.value(&line).as_deref(), Some(&b"new"[..]));
    }
    nodes.await_calm();
    assert_eq!(replication_stat(nodes.node(victim), "full_copies_received"), copies);
}

#[test]
fn abandoned_writes_store_nothing_and_evict_what_they_replace() {
    let mut nodes = Cluster::formed(4, &["--replicas", "1"]);
    nodes.await_calm();
    let victim = nodes.primary();
    let keys = keys_of(&nodes, victim, 30);
    store(nodes.node(victim), &keys, "old");
    let successor = await_replica(&nodes, victim);
    let mut early = Vec::from_iter((0..15).map(|_| nodes.node(victim).connect()));
    early.iter_mut().for_each(|client| assert_eq!(client.ask("mn"), "MN"));
    nodes.nodes[victim].set_suspended(true);
    for key in &keys {
        let mut client = early.pop().unwrap_or_else(|| nodes.node(victim).connect());
        client.send(format!("set {key} 0 0 9\r\nabandoned\r\n"));
    }
    await_primary(&nodes, successor);
    let (rewritten, others): (Vec<_>, Vec<_>) =
        keys.chunks(2).map(|two| (two[0].clone(), two[1].clone())).unzip();
    store(nodes.node(successor), &rewritten, "new");
    nodes.nodes[victim].set_suspended(false);
    await_value(|| count(nodes.node(successor), &others, "old"), |old| *old == 0);
    nodes.await_calm();
    assert_eq!(count(nodes.node(successor), &keys, "abandoned"), 0);
    assert_eq!(count(nodes.node(successor), &rewritten, "new"), rewritten.len());
}

/// The end of the connection arrives only after the value, which exceeds the receive window.
#[test]
fn an_abandoned_write_of_a_large_value_stores_nothing() {
    let mut nodes = Cluster::formed(3, &["--replicas", "1"]);
    nodes.await_calm();
    let victim = nodes.primary();
    let keys = keys_of(&nodes, victim, 10);
    store(nodes.node(victim), &keys, "old");
    let successor = await_replica(&nodes, victim);
    let mut clients = Vec::from_iter(keys.iter().map(|_| nodes.node(victim).connect()));
    clients.iter_mut().for_each(|client| assert_eq!(client.ask("mn"), "MN"));
    nodes.nodes[victim].set_suspended(true);
    let value = "abandoned".repeat(110_000);
    for (mut client, key) in clients.into_iter().zip(&keys) {
        client.send(format!("set {key} 0 0 {}\r\n{value}\r\n", value.len()));
    }
    await_primary(&nodes, successor);
    nodes.nodes[victim].set_suspended(false);
    await_value(|| count(nodes.node(successor), &keys, "old"), |old| *old == 0);
    assert_eq!(count(nodes.node(successor), &keys, &value), 0);
}

/// Suspends a node while it executes writes to `keys`, and then resets their connection.
fn suspend_during_writes(node: &mut Server, keys: &[String]) {
    let sets = String::from_iter(keys.iter().map(|key| format!("set {key} 0 0 3\r\nold\r\n")));
    let mut sender = node.connect();
    let mut receiver = sender.duplicate();
    let is_suspended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            sender.set_timeouts(Duration::from_secs(1));
            while sender.try_send(&sets).is_ok() || !is_suspended.load(Ordering::Relaxed) {}
        });
        let replies = receiver.receive(10 * keys.len() * "STORED\r\n".len());
        node.set_suspended(true);
        is_suspended.store(true, Ordering::Relaxed);
        assert!(replies.starts_with(b"STORED"));
    });
    receiver.reset();
}

/// Writes that wait between two workers during the pause are executed after it.
#[test]
fn the_last_writes_before_a_pause_evict_no_value_of_the_successor() {
    let mut nodes = Cluster::formed(3, &["-t", "4", "--replicas", "1"]);
    for _ in 0..3 {
        nodes.await_calm();
        let victim = nodes.primary();
        let keys = keys_of(&nodes, victim, 200);
        let successor = await_replica(&nodes, victim);
        suspend_during_writes(&mut nodes.nodes[victim], &keys);
        await_primary(&nodes, successor);
        store(nodes.node(successor), &keys, "new");
        nodes.nodes[victim].set_suspended(false);
        nodes.await_calm();
        assert_eq!(count(nodes.node(successor), &keys, "new"), keys.len());
    }
}

/// Two primaries without replicas, and a proxy whose links to the second one can be blocked.
fn behind_blocked_link(proxy_flags: &[&str]) -> (Cluster, Server) {
    let mut nodes = Cluster::new(2, &["--crash-wait", "600", "--command-wait", "50ms"]);
    nodes.proxies = nodes.ports.iter().copied().map(Proxy::start).collect();
    nodes.form();
    let proxy = nodes.start_proxy(proxy_flags);
    (nodes, proxy)
}

#[test]
fn a_write_that_fails_evicts_its_key() {
    let (nodes, proxy) = behind_blocked_link(&[]);
    let keys = keys_of(&nodes, 1, 6);
    store(nodes.node(1), &keys, "old");
    await_value(|| count(&proxy, &keys, "old"), |old| *old == keys.len());
    nodes.proxies[1].set_refusing(true);
    nodes.proxies[1].cut();
    for (verb, key) in
        [("set", &keys[0]), ("replace", &keys[1]), ("set", &keys[2]), ("add", &keys[3])]
    {
        assert!(proxy.ask(&format!("{verb} {key} 0 0 3\r\nnew")).starts_with("SERVER_ERROR"));
    }
    assert!(proxy.ask(&format!("delete {}", keys[4])).starts_with("SERVER_ERROR"));
    assert_eq!(proxy.ask(&format!("get {}", keys[5])), "END", "command-wait turns it into a miss");
    await_value(|| proxy.stat_number("ringcache_missed_keys"), |held| *held == 4);
    std::thread::sleep(Duration::from_millis(100));
    store(nodes.node(1), &keys[2..3], "later");
    nodes.proxies[1].set_refusing(false);
    await_value(|| proxy.stat_number("ringcache_missed_keys"), |held| *held == 0);
    let expected = [None, None, Some("later"), Some("old"), None, Some("old")];
    assert_eq!(nodes.node(1).connect().get_all(keys), expected.map(|it| it.map(str::to_owned)));
    assert!(proxy.log().contains("writes_missed"));
}

#[test]
fn no_worker_of_a_proxy_reads_the_value_that_a_failed_write_has_left() {
    let (nodes, proxy) = behind_blocked_link(&["-t", "4"]);
    let keys = keys_of(&nodes, 1, 9);
    let (other, keys) = keys.split_first().unwrap();
    store(nodes.node(1), std::slice::from_ref(other), "kept");
    let mut clients = Vec::from_iter(keys.iter().map(|_| proxy.connect()));
    for _ in 0..5 {
        store(nodes.node(1), keys, "old");
        nodes.proxies[1].set_refusing(true);
        nodes.proxies[1].cut();
        for (client, key) in clients.iter_mut().zip(keys) {
            assert!(client.ask(&format!("delete {key}")).starts_with("SERVER_ERROR"));
        }
        nodes.proxies[1].set_refusing(false);
        std::thread::scope(|scope| {
            for client in &mut clients {
                scope.spawn(move || {
                    await_that("the client's worker reaches the primary", || {
                        let values = client.get_all(keys.iter().chain([other]).cloned());
                        assert!(!values.contains(&Some("old".to_owned())), "{values:?}");
                        values[keys.len()].is_some()
                    });
                });
            }
        });
        await_value(|| proxy.stat_number("ringcache_missed_keys"), |held| *held == 0);
    }
}

#[test]
fn a_store_in_doubt_does_not_outlive_a_failed_delete_on_another_worker() {
    let (mut nodes, proxy) = behind_blocked_link(&["-t", "4"]);
    let key = &keys_of(&nodes, 1, 1)[0];
    let mut storer = proxy.connect();
    for deleter in &mut [(); 4].map(|()| proxy.connect()) {
        for client in [&mut storer, deleter] {
            await_that("the client's worker reaches the primary", || {
                client.ask(&format!("set {key} 0 0 3\r\nold")) == "STORED"
            });
        }
        nodes.nodes[1].set_suspended(true);
        assert!(storer.ask(&format!("set {key} 0 0 4\r\nlate")).starts_with("SERVER_ERROR"));
        assert!(deleter.ask(&format!("delete {key}")).starts_with("SERVER_ERROR"));
        // Otherwise the store's record could be so close to the delete that it counts as older.
        std::thread::sleep(Duration::from_millis(100));
        nodes.nodes[1].set_suspended(false);
        await_value(|| proxy.stat_number("ringcache_missed_keys"), |held| *held == 0);
        assert_eq!(nodes.node(1).ask(&format!("get {key}")), "END");
    }
}

#[test]
fn a_conditional_store_in_doubt_evicts_nothing_and_does_not_outlive_a_failed_delete() {
    let (mut nodes, proxy) = behind_blocked_link(&["-t", "4"]);
    let keys = keys_of(&nodes, 1, 4);
    store(nodes.node(1), &keys[1..], "1");
    let [added, counted, counted_and_deleted, unchanged] = &keys[..] else { unreachable!() };
    let mut client = proxy.connect();
    await_that("the client's worker reaches the primary", || {
        client.ask(&format!("delete {added}")) == "NOT_FOUND"
    });
    nodes.nodes[1].set_suspended(true);
    // In one pipeline, all of them are sent before the first one times out.
    client.send(format!(
        "add {added} 0 0 4\r\nlate\r\nincr {counted} 1\r\nincr {counted} 1\r\n\
         incr {counted_and_deleted} 1\r\nadd {unchanged} 0 0 4\r\nlate\r\n"
    ));
    for _ in 0..5 {
        assert!(client.receive_line().starts_with("SERVER_ERROR write in doubt"));
    }
    assert!(client.ask(&format!("delete {added}")).starts_with("SERVER_ERROR"));
    assert!(proxy.ask(&format!("delete {counted_and_deleted}")).starts_with("SERVER_ERROR"));
    // Otherwise a store's record could be so close to its delete that it counts as older.
    std::thread::sleep(Duration::from_millis(100));
    nodes.nodes[1].set_suspended(false);
    await_value(|| proxy.stat_number("ringcache_missed_keys"), |held| *held == 0);
    let values = nodes.node(1).connect().get_all(keys.clone());
    assert_eq!([&values[0], &values[2]], [&None, &None]);
    assert!(values[1].is_some(), "the counter stays");
    assert_eq!(values[3].as_deref(), Some("1"));
}

/// Sends a thousand deletes of long keys in each round, to a proxy that cannot deliver them.
fn fail_deletes(client: &mut Connection, rounds: std::ops::Range<usize>) {
    for round in rounds {
        let deletes = (0..1_000).map(|key| format!("md {round}:{key:0200} q\r\n"));
        client.send(String::from_iter(deletes) + "mn\r\n");
        client.receive_until(b"MN\r\n");
    }
}

#[test]
fn too_many_failed_writes_evict_the_group_and_need_no_more_memory() {
    let (nodes, proxy) = behind_blocked_link(&["-t", "1", "-m", "8"]);
    let [spared, evicted] = [0, 1].map(|at| keys_of(&nodes, at, 5));
    for (at, keys) in [&spared, &evicted].into_iter().enumerate() {
        store(nodes.node(at), keys, "old");
        await_value(|| count(&proxy, keys, "old"), |old| *old == keys.len());
    }
    nodes.proxies[1].set_refusing(true);
    nodes.proxies[1].cut();
    let mut client = proxy.connect();
    let mut fail = |rounds| {
        fail_deletes(&mut client, rounds);
        proxy.stat_number("ringcache_missed_keys")
    };
    let held = fail(0..100);
    assert!(held > 10_000 && fail(100..120) <= held + 100, "{held} keys are held");
    // A write to the other group fails too, while no further key fits.
    nodes.proxies[0].set_refusing(true);
    nodes.proxies[0].cut();
    let (failed, spared) = spared.split_first().unwrap();
    let long = (0..).map(|attempt| format!("{attempt:0240}"));
    for key in [failed, &or_panic(nodes.first_key_of(0, long)).1] {
        assert!(proxy.ask(&format!("delete {key}")).starts_with("SERVER_ERROR"));
    }
    nodes.proxies[0].set_refusing(false);
    nodes.proxies[1].set_refusing(false);
    await_value(|| count(nodes.node(1), &evicted, "old"), |old| *old == 0);
    await_that("the status says so", || {
        nodes.command("status").is_ok_and(|it| it.contains("evicted its records"))
    });
    await_that("the proxy serves again", || {
        proxy.ask(&format!("set {} 0 0 3\r\nnew", evicted[0])) == "STORED"
            && count(&proxy, &evicted, "new") == 1
    });
    await_value(|| count(nodes.node(0), std::slice::from_ref(failed), "old"), |old| *old == 0);
    assert_eq!(count(&proxy, spared, "old"), spared.len());
}

#[test]
fn a_proxy_evicts_every_kind_of_write_that_a_crash_has_undone() {
    for verb in ["set", "incr", "append", "cas"] {
        let mut nodes = Cluster::formed(3, &["-t", "1", "--replicas", "1"]);
        nodes.await_calm();
        let victim = nodes.primary();
        let proxy = nodes.start_proxy(&["-t", "1"]);
        let keys = keys_of(&nodes, victim, 21);
        store(&proxy, &keys, "0");
        let (contended, keys) = keys.split_first().unwrap();
        await_replica(&nodes, victim);
        let mut client = proxy.connect();
        assert_eq!(client.ask(&format!("add {contended} 0 0 1\r\nx")), "NOT_STORED");
        assert_eq!(client.ask(&format!("cas {contended} 0 0 1 1\r\nx")), "EXISTS");
        // The rounds follow each other within milliseconds, and the last writes are not replicated.
        for round in 1..=9 {
            for key in keys {
                let command = match verb {
                    "set" => format!("set {key} 0 0 1\r\n{round}"),
                    "incr" => format!("incr {key} 1"),
                    "append" => format!("append {key} 0 0 1\r\n{round}"),
                    _ => {
                        let unique = client.ask(&format!("mg {key} c")).replace("HD c", "");
                        format!("cas {key} 0 0 1 {unique}\r\n{round}")
                    }
                };
                assert!(["STORED", &round.to_string()].contains(&&*client.ask(&command)));
            }
        }
        nodes.kill(victim);
        // These reads wait for the failover, and must not overtake the evictions.
        for value in client.get_all(keys.iter().cloned()).into_iter().flatten() {
            assert!(value.ends_with('9'), "{verb} has left {value}");
        }
        assert_eq!(client.get(contended).as_deref(), Some("0"), "only its first write counts");
    }
}

/// Lets a primary acknowledge writes after it was cut off, and returns it, its successor, and keys
/// of which the first ten are changed or deleted.
fn diverge(nodes: &Cluster) -> (usize, usize, Vec<String>) {
    let victim = nodes.primary();
    let keys = keys_of(nodes, victim, 20);
    store(nodes.node(victim), &keys, "old");
    let successor = await_replica(nodes, victim);
    set_connected(nodes, victim, false);
    store(nodes.node(victim), &keys[..5], "changed");
    for key in &keys[5..10] {
        assert_eq!(nodes.node(victim).ask(&format!("delete {key}")), "DELETED");
    }
    await_primary(nodes, successor);
    store(nodes.node(successor), &keys[9..10], "newest");
    (victim, successor, keys)
}

#[test]
fn a_replaced_primary_evicts_the_keys_of_its_last_writes_and_needs_no_full_sync() {
    for crashes in [false, true] {
        let Some(mut nodes) = on_network(4, "-t 2 --replicas 1 --keep always -e {node}.memory")
        else {
            return;
        };
        let (victim, successor, keys) = diverge(&nodes);
        let mut copies = replication_stat(nodes.node(victim), "full_copies_received");
        if crashes {
            nodes.kill(victim);
            copies = 0;
        }
        set_connected(&nodes, victim, true);
        if crashes {
            nodes.start(victim);
        }
        nodes.await_calm();
        let counts = |node| ["old", "changed", "newest"].map(|value| count(node, &keys, value));
        assert_eq!(counts(nodes.node(successor)), [10, 0, 1], "crashes: {crashes}");
        assert_eq!(replication_stat(nodes.node(victim), "full_copies_received"), copies);
        assert!(has_logged(&nodes, "keys_evicted"));
        nodes.node(victim).control(&["verify"]);
    }
}

#[test]
fn a_counter_keeps_its_acknowledged_value_after_an_increment_in_doubt() {
    let flags = "-t 2 --replicas 1 --replication-mode semi-sync";
    let Some(nodes) = on_network(4, flags) else { return };
    let victim = nodes.primary();
    let keys = keys_of(&nodes, victim, 20);
    store(nodes.node(victim), &keys, "5");
    let successor = await_replica(&nodes, victim);
    let mut clients = Vec::from_iter(keys.iter().map(|_| nodes.node(victim).connect()));
    set_connected(&nodes, victim, false);
    for (number, (client, key)) in clients.iter_mut().zip(&keys).enumerate() {
        let set = if number < 10 { String::new() } else { format!("set {key} 0 0 1\r\n7\r\n") };
        client.send(format!("{set}incr {key} 1\r\n"));
    }
    await_primary(&nodes, successor);
    set_connected(&nodes, victim, true);
    nodes.await_calm();
    assert_eq!(count(nodes.node(successor), &keys[..10], "5"), 10);
    assert_eq!(count(nodes.node(successor), &keys[10..], "5"), 0);
    nodes.node(victim).control(&["verify"]);
}

#[test]
fn a_replaced_primary_that_has_forgotten_its_writes_evicts_the_group() {
    for setting in ["on", "off"] {
        let flags = format!("-t 1 -m 8 --replicas 1 --evict-stale-groups {setting}");
        let Some(nodes) = on_network(3, &flags) else { return };
        let (victim, successor, keys) = diverge(&nodes);
        let mut client = nodes.node(victim).connect();
        let stores = (0..100_000).map(|key| format!("ms {key:0200} 1 q\r\nx\r\n"));
        client.send(String::from_iter(stores));
        assert_eq!(client.ask("mn"), "MN");
        set_connected(&nodes, victim, true);
        nodes.await_calm();
        let event = if setting == "on" { "group_evicted" } else { "maybe_stale" };
        await_that(event, || has_logged(&nodes, event));
        let kept = count(nodes.node(successor), &keys, "old");
        assert!(setting == "off" || kept == 0, "{kept} old values");
    }
}

#[test]
fn a_node_that_can_serve_no_key_refuses_clients() {
    let mut nodes = Cluster::hashing(3, ("gomemcache", 3), &["--without-majority", "stop"]);
    nodes.form();
    let mut client = nodes.node(0).connect();
    [1, 2].into_iter().for_each(|at| nodes.nodes[at].set_suspended(true));
    await_that("it refuses", || Connection::open(nodes.node(0).address()).is_err());
    assert_eq!(client.receive_to_end(), b"");
    [1, 2].into_iter().for_each(|at| nodes.nodes[at].set_suspended(false));
    await_that("it accepts", || Connection::open(nodes.node(0).address()).is_ok());
    await_that("it serves", || nodes.node(0).ask("set k 0 0 1\r\nx") == "STORED");
}

#[test]
fn a_delete_on_a_connection_that_a_stop_has_closed_evicts_its_key() {
    let mut nodes = Cluster::hashing(4, ("gomemcache", 2), &["--replicas", "1"]);
    nodes.form();
    nodes.await_calm();
    let key = nodes.key_of(1);
    // A busy machine can miss the second for which the node waits, but not three times.
    let is_evicted = (0..3).any(|_| {
        let mut client = nodes.node(1).connect();
        client.set(&key, "old");
        nodes.node(1).signal("TERM");
        assert_eq!(client.receive_to_end(), b"");
        _ = client.try_send(format!("delete {key}\r\n"));
        assert!(nodes.nodes[1].wait().success());
        let is_evicted = nodes.node(0).connect().get(&key).is_none();
        nodes.start(1);
        nodes.await_calm();
        is_evicted
    });
    assert!(is_evicted);
}

#[test]
fn a_node_without_a_replica_evicts_the_records_whose_deletes_clients_have_lost() {
    for skips in [false, true] {
        let flags = ["--keep", "always", "-e", "{node}.memory", "--command-wait", "20ms"];
        let mut nodes = Cluster::hashing(3, ("gomemcache", 3), &flags);
        nodes.form();
        nodes.await_calm();
        let hash = |key: &[u8]| crc_fast::crc32_iso_hdlc(key) as usize;
        let clients =
            CarelessClients::start(&ServerChoice { servers: nodes.targets(), hash, skips });
        clients.await_requests(2_000);
        nodes.nodes[2].stop_with(Signal::TERM).unwrap();
        clients.await_requests(5_000);
        let reads = clients.finish(|| {
            nodes.start(2);
            nodes.await_calm();
        });
        assert!(reads.stale.len() <= PROCESSES, "{reads:?}");
        assert_eq!(has_logged(&nodes, "group_evicted"), !skips, "{reads:?}");
    }
}

#[test]
fn reads_that_a_hot_key_cache_answers_are_not_missing() {
    let mut nodes = Cluster::hashing(4, ("gomemcache", 2), &["--replicas", "1"]);
    nodes.form();
    nodes.await_calm();
    // Values of this length enter the hot-key cache at their second read.
    let value = "x".repeat(1024);
    let keys = [0, 1].map(|at| keys_of(&nodes, at, 10));
    store(nodes.node(0), &keys.concat(), &value);
    let serve_requests = |nodes: &Cluster, entries: [usize; 2]| {
        for _ in 0..200 {
            for (entry, keys) in entries.into_iter().zip(&keys) {
                assert_eq!(count(nodes.node(entry), keys, &value), keys.len());
            }
            nodes.node(0).ask("delete absent");
            std::thread::sleep(Duration::from_millis(20));
        }
    };
    serve_requests(&nodes, [0, 1]);
    nodes.nodes[1].stop_with(Signal::TERM).unwrap();
    serve_requests(&nodes, [0, 0]);
    nodes.start(1);
    nodes.await_calm();
    assert_eq!(count(nodes.node(1), &keys[1], &value), keys[1].len());
}
