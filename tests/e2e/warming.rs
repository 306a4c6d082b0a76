//! `warm-from` in a cluster: primaries read missing keys from the old servers, and no key that a
//! client has deleted or overwritten returns.

use std::io::Write;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;

use ringcache_test_support::cluster::{Cluster, status};
use ringcache_test_support::random::Random;
use ringcache_test_support::text;
use serde_json::Value;

use crate::frames::{Frame, code};
use crate::server::{Connection, Launch, Listen, Server};
use crate::upstream::{Stub, exchange};
use crate::wait::await_that;

/// With the default timeout of 100 ms, a busy machine would turn hits into misses.
const FLAGS: [&str; 8] =
    ["-t", "2", "-m", "64", "--warm-timeout-ms", "1000", "--balance", "memory"];

/// Three memcached servers that divide the keys `k0` to `k{keys - 1}`, each with the value `old`.
fn old_fleet(keys: usize) -> Option<(Vec<Server>, String)> {
    let fleet: Vec<Server> =
        (0..3).map(|_| Server::memcached(&["-t", "1"])).collect::<Option<_>>()?;
    for (at, server) in fleet.iter().enumerate() {
        let sets = (at..keys).step_by(3).map(|key| format!("set k{key} 0 0 3 noreply\r\nold\r\n"));
        exchange(&mut server.connect(), sets.collect::<String>() + "mn\r\n", "MN\r\n");
    }
    let list = list_of(&fleet);
    Some((fleet, list))
}

fn list_of(servers: &[Server]) -> String {
    let addresses = servers.iter().map(|server| format!("127.0.0.1:{}", server.port()));
    addresses.collect::<Vec<_>>().join(",")
}

/// Runs `ringctl cluster` on the first running node, and returns its result.
fn command(nodes: &Cluster, words: &[&str]) -> Result<Value, String> {
    let node = nodes.running().next().expect("a node is running");
    let output = node.ringctl(&[&["cluster"], words, &["--json"]].concat());
    let result = serde_json::from_slice(&output.stdout).ok().filter(|_| output.status.success());
    result.ok_or_else(|| text(&output.stdout) + &text(&output.stderr))
}

fn warm_from(nodes: &Cluster, list: &str) -> Value {
    nodes.await_that("the format has risen", |status| status["format"] == 4);
    command(nodes, &["set", "warm-from", list]).expect("the list is valid")["warming"].take()
}

fn await_warmed(nodes: &Cluster, slots: u64, paused: u64) {
    nodes.await_that(&format!("{slots} slots are warmed and {paused} paused"), |status| {
        status["warming"]["slots"] == slots && status["warming"]["paused_slots"] == paused
    });
}

fn sum(nodes: &Cluster, name: &str) -> u64 {
    nodes.running().map(|node| node.stat_number(&format!("ringcache_warm_{name}"))).sum()
}

/// The keys of the range that are hits, with their values.
fn hits(client: &mut Connection, keys: Range<usize>) -> Vec<(usize, String)> {
    let gets: String = keys.map(|key| format!("mg k{key} v k q\r\n")).collect();
    let reply = exchange(client, gets + "mn\r\n", "MN\r\n");
    let lines: Vec<&str> = reply.lines().collect();
    let hit = |pair: &[&str]| {
        let (_, key) = pair[0].strip_prefix("VA ")?.split_once(" kk")?;
        Some((key.parse().expect("a number"), pair[1].to_owned()))
    };
    lines.windows(2).filter_map(hit).collect()
}

fn delete(client: &mut Connection, keys: Range<usize>) {
    for key in keys {
        let reply = client.ask(&format!("delete k{key}"));
        assert!(reply == "DELETED" || reply == "NOT_FOUND", "{reply}");
    }
}

/// Sends each text command for ten keys, so that some of each kind are forwarded.
fn read_as_text(client: &mut Connection, first: usize) {
    for key in (first..first + 50).step_by(5) {
        let value = |key| format!("VALUE k{key} 0 3\r\nold\r\nEND\r\n");
        assert_eq!(exchange(client, format!("get none k{key}\r\n"), "END\r\n"), value(key));
        assert_eq!(exchange(client, format!("gat 99 k{}\r\n", key + 1), "END\r\n"), value(key + 1));
        let meta = format!("mg k{} T99 v\r\nmn\r\n", key + 2);
        assert_eq!(exchange(client, meta, "MN\r\n"), "VA 3\r\nold\r\nMN\r\n");
    }
}

#[test]
fn a_cluster_reads_through_to_an_old_fleet() {
    let Some((fleet, list)) = old_fleet(3_000) else { return };
    let semi_sync = ["--replicas", "1", "--replication-mode", "semi-sync"];
    let nodes = Cluster::formed(4, &[&FLAGS[..], &semi_sync].concat());
    let mut client = nodes.node(3).connect();
    delete(&mut client, 0..20);
    assert_eq!(status(nodes.node(0))["warming"], Value::Null);
    assert_eq!(warm_from(&nodes, &list)["slots"], 16384);
    await_warmed(&nodes, 16384, 0);
    assert_eq!(sum(&nodes, "slots"), 16384);
    assert_eq!(hits(&mut client, 0..50).len(), 30, "20 were deleted before the setting");
    let primary = nodes.running().find(|it| it.stat_number("ringcache_warm_slots") > 0);
    let mut mixed = primary.expect("two nodes have slots").connect();
    assert_eq!(hits(&mut mixed, 1_000..3_000).len(), 2_000, "local and forwarded reads together");
    for (at, node) in nodes.running().enumerate() {
        read_as_text(&mut node.connect(), 100 + 50 * at);
        let mut binary = node.connect();
        for key in (100 + 50 * at..).step_by(5).take(10) {
            let gat = Frame::request(code::GAT).extras(99_u32.to_be_bytes());
            for (key, frame) in [(key + 3, Frame::request(code::GET)), (key + 4, gat)] {
                binary.send(frame.key(format!("k{key}")).bytes());
                assert!(binary.receive(24 + 4 + 3).ends_with(b"old"), "k{key}");
            }
        }
    }

    assert_eq!(fleet[0].connect().ask("set k301 0 0 5\r\nolder"), "STORED");
    assert_eq!(fleet[0].connect().ask("set k302 0 0 3\r\nold"), "STORED");
    assert_eq!(hits(&mut client, 301..303), [(302, "old".to_owned())], "the servers disagree");
    assert_eq!(sum(&nodes, "conflicts"), 1);

    assert_eq!(warm_from(&nodes, "off"), Value::Null);
    await_that("all workers have stopped", || sum(&nodes, "open") == 0);
    assert_eq!(hits(&mut client, 310..330), []);
    delete(&mut client, 310..320);
    warm_from(&nodes, &list);
    await_warmed(&nodes, 16384, 0);
    assert_eq!(hits(&mut client, 310..330).len(), 10);

    fleet[2].signal("KILL");
    await_warmed(&nodes, 16384, 16384);
    await_that("all workers have stopped", || sum(&nodes, "open") == 0);
    assert_eq!(hits(&mut client, 330..360), [], "the lost server may have had newer values");
    let shown = text(&nodes.node(0).ringctl(&["cluster", "status"]).stdout);
    assert!(shown.contains("Warming 16384 of 16384 slots.\nPaused for 16384"), "{shown}");
    warm_from(&nodes, &list_of(&fleet[..2]));
    await_warmed(&nodes, 16384, 0);
    assert_eq!(hits(&mut client, 330..360).len(), 20);

    let own = format!("localhost:{}", nodes.node(2).port());
    let many: Vec<String> = (1..=33).map(|port| format!("127.0.0.1:{port}")).collect();
    for (list, advice) in [(own, "leads to this cluster"), (many.join(","), "name one proxy")] {
        let refusal = command(&nodes, &["set", "warm-from", &list]).expect_err("it is refused");
        assert!(refusal.contains(advice), "{refusal}");
    }

    assert_eq!(client.ask("flush_all"), "OK");
    assert_eq!(hits(&mut client, 0..600), []);
    await_warmed(&nodes, 0, 0);
    let refusal = command(&nodes, &["set", "warm-from", &list]).expect_err("it has no effect");
    assert!(refusal.contains("no slot is warmed"), "{refusal}");
}

/// Goal: a value that arrives after its slot has left is not stored, and a slot that has been
/// away is not warmed again.
#[test]
fn a_fetch_does_not_outlast_a_move() {
    let stub = Stub::start(Stub::SPEAKS_META);
    let nodes = Cluster::formed(2, &FLAGS);
    let key = nodes.key_of(0);
    let slot = command(&nodes, &["explain", &key]).expect("it has a slot")["slot"].to_string();
    warm_from(&nodes, &format!("127.0.0.1:{}", stub.port));
    await_warmed(&nodes, 16384, 0);
    let (mut waiting, mut client) = (nodes.node(0).connect(), nodes.node(1).connect());
    waiting.send(format!("get {key}\r\n"));
    let mut asked = stub.await_request(&format!("mg {key} v f t k\r\n"));
    command(&nodes, &["move", &slot, &nodes.address(1)]).expect("the slot moves");
    assert_eq!(client.ask(&format!("delete {key}")), "NOT_FOUND");
    // On a busy machine the node may have closed the connection by now.
    let _ = asked.write_all(format!("VA 3 f0 t-1 k{key}\r\nold\r\n").as_bytes());
    assert_eq!(waiting.receive_line(), "END");
    await_that("the fetch has ended", || sum(&nodes, "hits") + sum(&nodes, "errors") > 0);
    assert_eq!(nodes.node(0).stat_number("total_items"), 0);
    await_warmed(&nodes, 16384, 0);
    command(&nodes, &["move", &slot, &nodes.address(0)]).expect("the slot moves back");
    await_warmed(&nodes, 16383, 0);
    assert_eq!(client.ask(&format!("get {key}")), "END");
    assert_eq!(sum(&nodes, "asked"), 1);
    let server = format!("127.0.0.1:{}", stub.port);
    let output = nodes.node(0).ringctl(&["cluster", "set", "warm-from", &server]);
    let is_warned = text(&output.stderr).contains("warning: Warming 16383 of 16384 slots");
    assert!(output.status.success() && is_warned, "{output:?}");
}

/// What a client may read for a key.
#[derive(Clone, Default)]
struct LedgerEntry {
    /// Whether a write or delete was acknowledged, so that the old value must not return.
    is_replaced: bool,
    /// The last acknowledged value, and the later ones whose outcome is unknown.
    values: Vec<String>,
}

fn write_randomly(client: &mut Connection, ledger: &mut [LedgerEntry], random: &mut Random) {
    let (key, value) = (random.index(ledger.len()), format!("{:016x}", random.next()));
    let (write, value) = match random.index(3) {
        0 => (format!("set k{key} 0 0 16\r\n{value}"), Some(value)),
        1 => (format!("set k{key} 0 -1 16\r\n{value}"), None),
        _ => (format!("delete k{key}"), None),
    };
    if !client.ask(&write).starts_with("SERVER_ERROR") {
        ledger[key] = LedgerEntry { is_replaced: true, values: vec![] };
    }
    ledger[key].values.extend(value);
}

/// Checks the hits, and returns the number of those with the old value.
fn check(client: &mut Connection, ledger: &[LedgerEntry], keys: Range<usize>) -> usize {
    let hits = hits(client, keys);
    for (key, value) in &hits {
        let LedgerEntry { is_replaced, values } = &ledger[*key];
        assert!(values.contains(value) || value == "old" && !is_replaced, "k{key} is {value}");
    }
    hits.iter().filter(|(_, value)| value == "old").count()
}

/// Moves slots, switches the setting, or ends a node and starts it again.
fn disturb(nodes: &mut Cluster, list: &str, kind: usize, random: &mut Random) {
    let at = 1 + random.index(nodes.nodes.len() - 1);
    let first = random.index(15_000);
    match kind {
        // The commands may be refused while a group has no primary.
        0 => _ = command(nodes, &["move", &format!("{first}-{}", first + 999), &nodes.address(at)]),
        1 => _ = command(nodes, &["set", "warm-from", "off"]),
        _ => {
            if kind == 2 {
                let server = &mut nodes.nodes[at];
                server.signal("TERM");
                server.wait();
            }
            nodes.kill(at);
            nodes.start(at);
        }
    }
    _ = command(nodes, &["set", "warm-from", list]);
}

/// Goal: no deleted or overwritten value returns. Slots that have lost their warming never regain
/// it, so each of `RINGCACHE_WARM_ROUNDS` rounds has a new cluster. `RINGCACHE_WARM_SEED` is the
/// seed of the first one.
#[test]
fn no_old_value_returns_after_moves_and_kills() {
    const KEYS: usize = 3_000;
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let Some((_fleet, list)) = old_fleet(KEYS) else { return };
    let first = number("RINGCACHE_WARM_SEED").unwrap_or(1);
    for seed in first..first + number("RINGCACHE_WARM_ROUNDS").unwrap_or(1) {
        println!("seed {seed}");
        let mut random = Random(seed);
        let (count, replicas) = if seed % 2 == 1 { (4, "1") } else { (3, "0") };
        let mode = ["--replication-mode", "semi-sync"];
        let own = ["--replicas", replicas, "--warm-from", &list];
        let mut nodes = Cluster::formed(count, &[&FLAGS[..], &mode, &own].concat());
        await_warmed(&nodes, 16384, 0);
        let (mut ledger, mut fetched) = (vec![LedgerEntry::default(); KEYS], 0);
        for kind in [0, random.index(4), 3, 0, random.index(4)] {
            nodes.await_that("all slots are served", |status| {
                status["verdict"]["health"] != "failing" && status["has_majority"] == true
            });
            let mut own = Random(random.next());
            let mut client = nodes.node(0).connect();
            std::thread::scope(|scope| {
                let faults = scope.spawn(|| disturb(&mut nodes, &list, kind, &mut own));
                for _ in (0..).take_while(|step| *step < 20 || !faults.is_finished()).take(200) {
                    (0..3).for_each(|_| write_randomly(&mut client, &mut ledger, &mut random));
                    let key = random.index(KEYS - 5);
                    fetched += check(&mut client, &ledger, key..key + 5);
                }
            });
        }
        nodes.await_that("all slots are served", |it| it["verdict"]["health"] != "failing");
        let mut client = nodes.node(0).connect();
        (0..KEYS)
            .step_by(100)
            .for_each(|key| fetched += check(&mut client, &ledger, key..key + 100));
        await_that("the status and the stats agree", || {
            status(nodes.node(0))["warming"]["slots"].as_u64().unwrap_or(0) == sum(&nodes, "slots")
        });
        println!("{fetched} old values were read, {} slots are warmed", sum(&nodes, "slots"));
        assert!(fetched > 0);
    }
}

#[test]
fn a_cluster_that_forms_again_fetches_no_deleted_key() {
    let Some((_fleet, list)) = old_fleet(3) else { return };
    let launch = Launch::ringcached(&[&FLAGS[..], &["--warm-from", &list]].concat());
    let mut nodes =
        Cluster::of(2, Launch { listen: Listen::Port(0), ..launch.with_durable_state() });
    nodes.form();
    await_warmed(&nodes, 16384, 0);
    assert_eq!(nodes.node(0).connect().get("k0").as_deref(), Some("old"));
    assert_eq!(nodes.node(0).ask("delete k0"), "DELETED");
    let port = nodes.node(0).port();
    for at in 0..2 {
        nodes.kill(at);
        std::fs::remove_dir_all(nodes.voter_directory(at)).unwrap();
    }
    // The first node forms the cluster. Without its note, it acts like a new machine.
    let note = format!("-{port}-127.0.0.1.warmed");
    let folder =
        format!("/var/tmp/ringcache-{}", nodes.directory().path().metadata().unwrap().uid());
    let files = std::fs::read_dir(folder).unwrap().flatten().map(|file| file.path());
    files
        .filter(|it| it.to_string_lossy().ends_with(&note))
        .for_each(|it| std::fs::remove_file(it).unwrap());
    nodes.form();
    assert_eq!(nodes.json("status")["settings"]["warm-from"], "off");
    assert_eq!(nodes.node(0).connect().get("k0"), None);
    let warns = |at| nodes.node(at).stderr().contains("--warm-from is ignored");
    assert_eq!([0, 1].map(warns), [false, true]);
}
