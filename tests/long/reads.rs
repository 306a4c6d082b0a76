//! Reads from copies and from replicas, on real nodes. `proxies` has the tests of `--proxy` itself.

mod proxies;
mod spellings;

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::error::or_panic;
use ringcache_test_support::frames::Frame;
use ringcache_test_support::text;

use crate::server::{Connection, Server};
use crate::wait::{await_that, await_value};

/// A healthy cluster of the newest format with this `read-lag`.
fn with_lag(mut nodes: Cluster, lag: &str) -> Cluster {
    if !nodes.node(0).is_started() {
        nodes.form();
    }
    or_panic(nodes.await_healthy());
    nodes.await_that("it has format 4", |status| status["format"] == 4);
    nodes.set("read-lag", lag);
    let knows = |node: &Server| ringcache_test_support::cluster::status(node)["epoch"].clone();
    await_that("all know it", || nodes.running().all(|it| knows(it) == knows(nodes.node(0))));
    nodes
}

/// Reads a key until a read counts as `stat`.
fn read_until(node: &Server, client: &mut Connection, key: &str, stat: &str) {
    let before = node.stat_number(stat);
    await_that(stat, || {
        (0..50).for_each(|_| assert!(client.get_bytes(key).is_some()));
        node.stat_number(stat) > before
    });
}

const COPY_READS: &str = "ringcache_copy_reads";
const REPLICA_READS: &str = "ringcache_replica_reads";

/// The replies to each form of a read.
fn replies(node: &Server, key: &str) -> (String, Vec<u8>) {
    let (mut client, mut binary) = (node.connect(), node.connect());
    let flags = ["v", "v k f s t Oa q", "c v f", "s t", "v u"];
    client.send(flags.map(|flags| format!("mg {key} {flags}\r\n")).concat());
    client.send(format!("get {key}\r\ngets {key}\r\nget {key} absent {key}\r\nmn\r\n"));
    let gets = [0x00, 0x09, 0x0c, 0x0d].map(|code| Frame::request(code).key(key).opaque(7).bytes());
    binary.send([gets.concat(), Frame::request(0x17).bytes()].concat());
    (text(&client.receive_until(b"MN\r\n")), binary.receive_to_end())
}

#[test]
fn copies_and_replicas_reply_as_the_primary_does() {
    for (replicas, lag, stat) in
        [("0", "0", COPY_READS), ("0", "9s", COPY_READS), ("1", "9s", REPLICA_READS)]
    {
        let nodes = with_lag(Cluster::new(2, &["-t", "1", "--replicas", replicas]), lag);
        let at = nodes.primary();
        let (primary, other, key) = (nodes.node(at), nodes.node(1 - at), nodes.key_of(at));
        let mut client = other.connect();
        for bytes in [0, 5, 300_000] {
            let set = format!("set {key} 77 0 {bytes}\r\n{}", "x".repeat(bytes));
            assert_eq!(client.ask(&set), "STORED");
            read_until(other, &mut client, &key, stat);
            let before = other.stat_number(stat);
            assert!(replies(other, &key) == replies(primary, &key), "{stat}, {bytes} bytes");
            assert!(other.stat_number(stat) >= before + 6, "{stat}, {bytes} bytes");
        }
    }
}

#[test]
fn a_value_crosses_the_network_once_for_each_change() {
    let nodes = with_lag(Cluster::new(2, &["-t", "1"]), "0");
    let (key, mut writer) = (nodes.key_of(1), nodes.node(1).connect());
    let mut client = nodes.node(0).connect();
    let before = nodes.node(1).stat_number("get_hits");
    for round in 0..20_u8 {
        let value = vec![b'a' + round; 100_000];
        writer.set(&key, &value);
        client.send(format!("get {key}\r\n").repeat(16));
        for _ in 0..16 {
            assert_eq!(client.receive_line(), format!("VALUE {key} 0 100000"));
            assert!(client.receive(100_007)[..100_000] == value);
        }
    }
    assert!(nodes.node(1).stat_number("get_hits") <= before + 1);
    assert!(nodes.node(1).stat_number("ringcache_copy_checks") < 100, "a pipeline shares them");
    assert_eq!(writer.ask(&format!("md {key} I")), "HD");
    assert!(client.ask(&format!("mg {key} v")).ends_with(" X W"), "the primary has the token");
}

#[test]
fn a_copy_ends_with_its_expiry_and_with_a_delayed_flush() {
    let nodes = with_lag(Cluster::new(2, &["-t", "1"]), "60s");
    let (key, mut primary) = (nodes.key_of(1), nodes.node(1).connect());
    let mut client = nodes.node(0).connect();
    for (exptime, other) in [(3, "mn"), (0, "flush_all 3")] {
        assert_eq!(client.ask(&format!("set {key} 0 {exptime} 1\r\nx")), "STORED");
        client.ask(other);
        read_until(nodes.node(0), &mut client, &key, COPY_READS);
        await_that("it is gone", || {
            let is_gone = primary.get(&key).is_none();
            assert!(client.get(&key).is_none() || !is_gone, "{other}");
            is_gone
        });
    }
}

/// Goal: a client reads the writes and flushes of other connections to its node, at any worker.
#[test]
fn a_node_reads_its_own_writes_despite_the_lag() {
    let nodes = with_lag(Cluster::new(2, &["-t", "2", "--replicas", "1"]), "60s");
    let proxy = nodes.start_proxy(&["-t", "4"]);
    for node in [&proxy, nodes.node(1 - nodes.primary())] {
        let mut clients = [(); 4].map(|()| node.connect());
        std::thread::scope(|scope| {
            for key in ["a", "b"] {
                let mut clients = [(); 4].map(|()| node.connect());
                scope.spawn(move || {
                    for round in 0..400 {
                        clients[round % 4].set(key, round.to_string());
                        let mut read = clients.iter_mut().map(|client| client.get(key));
                        assert!(read.all(|value| value == Some(round.to_string())));
                    }
                });
            }
        });
        assert_eq!(clients[0].ask("flush_all"), "OK");
        assert!(clients.iter_mut().all(|client| client.get("a").is_none()));
    }
    assert!(proxy.stat_number(COPY_READS) > 0);
}

/// Counts up the values of `KEYS`, and records when each write was acknowledged.
struct Counting {
    acknowledged: Mutex<Vec<Instant>>,
    is_over: AtomicBool,
}

const KEYS: usize = 40;

impl Counting {
    fn write(&self, mut client: Connection) {
        for round in 0.. {
            for key in 0..KEYS {
                let set = format!("ms k{key} 6\r\n{round:06}");
                while client.ask(&set) != "HD" && !self.is_over.load(Ordering::Relaxed) {}
            }
            if self.is_over.load(Ordering::Relaxed) {
                return;
            }
            self.acknowledged.lock().expect("no panic").push(Instant::now());
        }
    }

    /// Reads one hot key and many others.
    fn read(&self, mut client: Connection, lag: Duration) {
        for turn in (0..).take_while(|_| !self.is_over.load(Ordering::Relaxed)) {
            let (key, began) = (if turn % 2 == 0 { 0 } else { turn / 2 % KEYS }, Instant::now());
            let rounds =
                self.acknowledged.lock().expect("no panic").partition_point(|at| *at + lag < began);
            if client.ask(&format!("mg k{key} v")) == "VA 6" {
                let round: usize = client.receive_line().parse().expect("a number");
                assert!(round + 1 >= rounds, "k{key} has round {round} of {rounds}");
            }
            std::thread::sleep(Duration::from_micros(500));
        }
    }

    fn await_rounds(&self) {
        let rounds = || self.acknowledged.lock().expect("no panic").len();
        let before = rounds();
        await_value(rounds, |rounds| *rounds > before + 30);
    }
}

#[test]
fn no_read_is_older_than_the_lag_while_slots_move_and_nodes_fail() {
    for lag in [0, 50] {
        let flags = "-t 1 --replicas 1 --replication-mode semi-sync --without-majority stop";
        let nodes = Cluster::new(4, &Vec::from_iter(flags.split(' ')));
        let mut nodes = with_lag(nodes, &format!("{lag}ms"));
        let groups = or_panic(nodes.groups());
        let proxies = [(); 2].map(|()| nodes.start_proxy(&["-t", "1"]));
        let counting = Counting { acknowledged: Mutex::default(), is_over: false.into() };
        std::thread::scope(|scope| {
            scope.spawn(|| counting.write(proxies[0].connect()));
            for client in [&proxies[1], nodes.node(groups[0][1])].map(Server::connect) {
                scope.spawn(|| counting.read(client, Duration::from_millis(lag)));
            }
            let disturbed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                counting.await_rounds();
                nodes.json(&format!("move 0-3000,9000-12000 {}", nodes.address(groups[1][0])));
                for signal in ["STOP", "CONT"] {
                    nodes.node(groups[1][1]).signal(signal);
                    counting.await_rounds();
                }
                or_panic(nodes.await_healthy());
                nodes.kill(groups[0][0]);
                counting.await_rounds();
            }));
            counting.is_over.store(true, Ordering::Relaxed);
            assert!(disturbed.is_ok());
        });
        let replicated: u64 = nodes.running().map(|node| node.stat_number(REPLICA_READS)).sum();
        assert!(proxies[1].stat_number(COPY_READS) > 0 && (replicated > 0) == (lag > 0));
    }
}

#[test]
fn reads_stay_in_the_zone_of_their_proxy() {
    let mut nodes = Cluster::new(3, &[]);
    for (at, zone) in ["a", "b", "c"].into_iter().enumerate() {
        nodes.flags = ["-t", "2", "--replicas", "2", "--zone", zone].map(String::from).into();
        nodes.start(at);
    }
    nodes.await_formed();
    let nodes = with_lag(nodes, "2s");
    let near = (nodes.primary() + 1) % 3;
    let proxy = nodes.start_proxy(&["-t", "1", "--zone", ["a", "b", "c"][near]]);
    let (mut writer, mut client) = (nodes.node(nodes.primary()).connect(), proxy.connect());
    let keys = || (0..100).map(|key| format!("k{key}"));
    keys().for_each(|key| writer.set(&key, "x".repeat(2000)));
    let counts = || {
        [
            proxy.stat_number("ringcache_other_zone_reads"),
            nodes.node(near).stat_number(REPLICA_READS),
        ]
    };
    await_that("the replica answers all reads", || {
        std::thread::sleep(Duration::from_millis(50));
        let before = counts();
        assert!(client.get_all(keys()).iter().all(Option::is_some));
        counts() == [before[0], before[1] + 100]
    });
    assert!(counts()[0] > 0, "the first reads have gone to the primary");
    await_that("the cluster shows it", || {
        client.get_all(keys());
        nodes.json("hot")["reads"]["replicas"].as_u64() > Some(0)
    });
    let mut listing = nodes.node(near).connect();
    listing.send("config get cluster\r\n");
    let list = text(&listing.receive_until(b"END\r\n"));
    assert!(
        list.ends_with(&format!("\n127.0.0.1|127.0.0.1|{}\n\r\nEND\r\n", nodes.node(near).port())),
        "{list}"
    );
}

/// Goal: the key is a miss while its node still counts as up, so long before a command would fail.
#[test]
fn a_multi_get_skips_a_silent_node_after_the_read_wait() {
    let nodes = with_lag(Cluster::new(3, &["-t", "1"]), "0");
    nodes.set("read-wait", "20ms");
    let (proxy, keys) = (nodes.start_proxy(&["-t", "1"]), [0, 2].map(|at| nodes.key_of(at)));
    let (mut client, mut single) = (proxy.connect(), nodes.node(0).connect());
    // A node stores the keys, because a write through the proxy would fail after `read-wait`.
    keys.iter().for_each(|key| single.set(key, "x"));
    let mut get = || {
        client.send(format!("get {} {}\r\n", keys[0], keys[1]));
        text(&client.receive_until(b"END\r\n")).contains(&format!("VALUE {} ", keys[1]))
    };
    await_that("the proxy reaches the node", &mut get);
    nodes.node(2).signal("STOP");
    single.send(format!("mg {}\r\n", keys[1]));
    assert!(!get());
    nodes.node(2).signal("CONT");
    assert_eq!(single.receive_line(), "HD");
    await_that("the node is used again", get);
}
