//! Forwarded commands while nodes fail: their order, their errors and their CAS uniques.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use ringcache_engine::Slot;
use ringcache_node::peer::PeerStream;
use ringcache_node::peer::credentials::Credentials;
use ringcache_protocol::missed::{NOT_YET, group_eviction};
use ringcache_replication::wire::greeting::{Hello, Purpose};
use ringcache_test_support::cluster::{CHANGE_TIMEOUT, Cluster, status};
use ringcache_test_support::frames::Frame;
use ringcache_test_support::proxy::Proxy;
use ringcache_test_support::text;
use ringcache_worker::forwarding::frame::{ForwardHeader, ForwardKind, ForwardReader};

use crate::server::Connection;
use crate::wait::await_that;

/// A connection of a proxy's worker, which the test plays.
struct ProxyLink(TcpStream);

impl ProxyLink {
    fn open(address: &str, worker: u16) -> Self {
        let (purpose, nonce) = (Purpose::Forwarding, [1; 32]);
        let hello =
            Hello { node: 7, incarnation: 1, number: 0, purpose, shards: 4, shard: 0, nonce };
        let dialled = PeerStream::dial(address, hello.with_worker(worker), &Credentials::default());
        let (socket, ..) = dialled.expect("the node listens").0.into_parts();
        socket.set_read_timeout(Some(CHANGE_TIMEOUT)).expect("it is open");
        Self(socket)
    }

    /// Returns the reply, or `None` if the node has refused the command or closed the connection.
    fn ask(&mut self, command: &str) -> Option<String> {
        let (kind, payload_bytes) = (ForwardKind::Command(Slot(0)), command.len() as u32);
        let header = ForwardHeader { kind, number: 1, epoch: 1, payload_bytes };
        self.0.write_all(&[&header.to_bytes(), command.as_bytes()].concat()).ok()?;
        let (mut reader, mut buffer) = (ForwardReader::default(), [0; 512]);
        loop {
            while let Some((header, reply)) = reader.next_frame().expect("valid") {
                // Other frames only report that a long command is arriving.
                if header.number == 1 {
                    return (header.kind == ForwardKind::Reply).then(|| text(reply));
                }
            }
            let count = self.0.read(&mut buffer).ok().filter(|count| *count > 0)?;
            reader.push(&buffer[..count]);
        }
    }
}

/// Goal: a write on a connection that the proxy has given up is not executed after those on the
/// next connection, however long it was delayed.
#[test]
fn a_write_in_doubt_does_not_overwrite_a_later_one() {
    let nodes = Cluster::formed(1, &["-t", "2"]);
    let stored = Some("STORED\r\n".to_owned());
    let mut neighbour = ProxyLink::open(&nodes.address(0), 2);
    await_that("the node serves", || neighbour.ask("set other 0 0 1\r\nx\r\n") == stored);
    let mut earlier = ProxyLink::open(&nodes.address(0), 0);
    for key in 0..4 {
        let mut later = ProxyLink::open(&nodes.address(0), 0);
        assert_eq!(later.ask(&format!("set {key} 0 0 3\r\nnew\r\n")), stored);
        assert_eq!(earlier.ask(&format!("set {key} 0 0 3\r\nold\r\n")), None);
        assert_eq!(neighbour.ask(&format!("mg {key} v\r\n")).as_deref(), Some("VA 3\r\nnew\r\n"));
        earlier = later;
    }
}

/// Goal: a proxy that has asked for the eviction serves the group again.
#[test]
fn the_eviction_of_a_group_with_a_replica_is_confirmed() {
    let nodes = Cluster::formed(3, &["-t", "2", "--replicas", "1"]);
    nodes.await_calm();
    let mut link = ProxyLink::open(&nodes.address(nodes.primary()), 0);
    assert_eq!(link.ask("set key 0 0 1\r\nx\r\n").as_deref(), Some("STORED\r\n"));
    // The bytes of this age are valid text.
    let eviction = text(&group_eviction(Duration::from_millis(1 << 16)));
    assert_eq!(link.ask(&eviction), Some(text(NOT_YET)));
    await_that("the replica has the eviction", || link.ask(&eviction).as_deref() == Some(""));
    assert_eq!(link.ask("mg key\r\n").as_deref(), Some("EN\r\n"));
}

/// Goal: without a majority nothing marks nodes as down. Their keys still cost a client one timeout
/// in all, and none of the other records.
#[test]
fn dead_nodes_cost_only_their_own_keys() {
    let mut nodes = Cluster::formed(3, &[]);
    let [own, dead, frozen] = [0, 1, 2].map(|at| nodes.key_of(at));
    let mut client = nodes.node(0).connect();
    for key in [&own, &dead, &frozen] {
        assert_eq!(client.ask(&format!("set {key} 0 0 1\r\nx")), "STORED");
    }
    nodes.node(2).signal("STOP");
    nodes.kill(1);
    // With one timeout for each command, this would take 25 minutes.
    client.send(format!("mg {dead} v\r\nmg {frozen} v\r\n").repeat(500) + "mn\r\n");
    let deadline = std::time::Instant::now() + CHANGE_TIMEOUT;
    for _ in 0..1000 {
        assert!(client.receive_line().starts_with("SERVER_ERROR"));
        assert!(std::time::Instant::now() < deadline, "each command waits");
    }
    assert_eq!(client.receive_line(), "MN");
    nodes.node(2).signal("CONT");
    await_that("the node is used again", || client.ask(&format!("mg {frozen}")) == "HD");
}

#[test]
fn a_multi_get_returns_the_records_of_the_living_nodes() {
    let mut nodes = Cluster::formed(3, &[]);
    let [own, dead] = [0, 1].map(|at| nodes.key_of(at));
    let mut client = nodes.node(0).connect();
    assert_eq!(client.ask(&format!("set {own} 0 0 1\r\nx")), "STORED");
    nodes.kill(1);
    client.send(format!("get {own} {dead}\r\nmg {dead} q\r\nmg {own} q\r\nmn\r\n"));
    let expected = format!("VALUE {own} 0 1\r\nx\r\nEND\r\nHD\r\nMN\r\n");
    assert_eq!(text(&client.receive_until(b"MN\r\n")), expected);
    let requests = [(0x0d, &*dead), (0x0d, &own), (0x0a, ""), (0x60, "cluster"), (0x17, "")];
    let mut binary = nodes.node(0).connect();
    binary.send(requests.map(|(code, key)| Frame::request(code).key(key).bytes()).concat());
    let replies = Frame::read_all(&binary.receive_to_end());
    let statuses: Vec<_> = replies.iter().map(|frame| (frame.opcode, frame.status)).collect();
    assert_eq!(statuses, [(0x0d, 0), (0x0a, 0), (0x60, 0)]);
}

/// Goal: values that need seconds to cross a link arrive, in both directions.
#[test]
fn a_slow_link_fails_no_command() {
    let mut nodes = Cluster::new(2, &["-t", "1"]);
    nodes.proxies = nodes.ports.iter().copied().map(Proxy::start).collect();
    nodes.form();
    let (key, value) = (nodes.key_of(1), "x".repeat(900_000));
    nodes.proxies[1].limit(400_000);
    let mut clients = [(); 3].map(|()| nodes.node(0).connect());
    assert_eq!(clients[0].ask(&format!("set {key} 0 0 900000\r\n{value}")), "STORED");
    clients.iter_mut().for_each(|client| client.send(format!("mg {key} v\r\n")));
    for client in &mut clients {
        assert_eq!(client.receive_line(), "VA 900000");
        assert!(client.receive_line() == value);
    }
}

/// Goal: clients that hang take no more memory for other nodes' values than for this node's, and
/// keep nobody else from them.
#[test]
fn replies_for_clients_that_hang_stay_within_the_limit() {
    let nodes = Cluster::formed(2, &["-t", "1", "-m", "64"]);
    let (node, value) = (nodes.node(0), "x".repeat(900_000));
    let (mut client, keys) = (node.connect(), Vec::from_iter((0..30).map(|it| format!("k{it}"))));
    for key in &keys {
        assert_eq!(client.ask(&format!("set {key} 0 0 900000\r\n{value}")), "STORED");
    }
    let (before, get) = (node.peak_mib(), format!("get {}\r\n", keys.join(" ")));
    let mut hanging = [(); 100].map(|()| node.connect());
    hanging.iter_mut().for_each(|client| client.send(&get));
    client.send(&get);
    assert!(client.receive_until(b"END\r\n").len() > keys.len() * value.len());
    crate::pressure::await_standstill(node);
    assert!(node.peak_mib() < before + 48, "{before} MiB, then {}", node.peak_mib());
}

/// Goal: values that wait behind the reply of another node never keep that reply from its memory.
#[test]
fn multi_gets_of_large_values_on_both_nodes_are_complete() {
    let nodes = Cluster::formed(2, &["-t", "1", "-m", "64"]);
    let (mut client, value) = (nodes.node(0).connect(), "x".repeat(900_000));
    for key in 0..80 {
        assert_eq!(client.ask(&format!("set {key} 0 0 900000\r\n{value}")), "STORED");
    }
    std::thread::scope(|scope| {
        for (first, mut client) in (0..80).step_by(4).map(|it| (it, nodes.node(0).connect())) {
            let keys = Vec::from_iter((first..first + 12).map(|key| (key % 80).to_string()));
            scope.spawn(move || {
                client.send(format!("get {}\r\n", keys.join(" ")));
                assert!(client.receive_until(b"END\r\n").len() > keys.len() * 900_000);
            });
        }
    });
}

/// Goal: writers that the node itself has paused are not closed as silent.
#[test]
fn many_large_writes_wait_for_a_slow_link() {
    let mut nodes = Cluster::new(2, &["-t", "1", "-m", "64"]);
    nodes.proxies = nodes.ports.iter().copied().map(Proxy::start).collect();
    nodes.form();
    let set = format!("set {} 0 0 900000\r\n{}", nodes.key_of(1), "x".repeat(900_000));
    nodes.proxies[1].limit(10_000_000);
    std::thread::scope(|scope| {
        for mut client in [(); 40].map(|()| nodes.node(0).connect()) {
            let set = &set;
            scope.spawn(move || assert_eq!(client.ask(set), "STORED"));
        }
    });
}

/// Goal: a firewall that forgets idle connections keeps those between nodes.
#[test]
fn idle_connections_between_nodes_are_probed() {
    let nodes = Cluster::formed(1, &[]);
    let link = ProxyLink::open(&nodes.address(0), 0);
    let port = link.0.local_addr().expect("it is connected").port();
    // The table has each socket's timer as KIND:HUNDREDTHS. Kind 2 is the keep-alive timer.
    await_that("both ends have a timer of at most 10 s", || {
        let table = std::fs::read_to_string("/proc/net/tcp").expect("Linux has this file");
        let ends = [port, nodes.ports[0]].map(|port| format!(":{port:04X} "));
        let lines = table.lines().filter(|line| ends.iter().all(|end| line.contains(end)));
        let timers = lines.filter_map(|line| line.split_whitespace().nth(5)?.strip_prefix("02:"));
        timers.filter(|left| u64::from_str_radix(left, 16).is_ok_and(|left| left <= 1000)).count()
            == 2
    });
}

/// Stores and deletes 32 keys, so that no record carries their versions. Returns the CAS uniques.
fn uniques(client: &mut Connection) -> Vec<u64> {
    let unique = |key| {
        let mut reply = String::new();
        await_that("the key is served", || {
            reply = client.ask(&format!("ms key{key} 1 c\r\nx"));
            reply.starts_with("HD c") && client.ask(&format!("md key{key}")) == "HD"
        });
        reply[4..].parse().expect("a number")
    };
    (0..32).map(unique).collect()
}

/// Goal: the CAS uniques of a key keep growing at a node whose clock is behind.
#[test]
fn the_uniques_of_a_key_grow_across_moves_and_failovers() {
    for replicas in ["0", "2"] {
        let flags = ["-t", "2", "-o", "relaxed_privileges", "--replication-mode", "semi-sync"];
        let mut nodes = Cluster::formed(3, &[&flags[..], &["--replicas", replicas]].concat());
        nodes.await_that("all replicas are in sync", |status| {
            let nodes = status["nodes"].as_array().into_iter().flatten();
            replicas == "0" || nodes.filter(|node| node["is_in_sync"] == true).count() >= 2
        });
        let primary = status(nodes.node(0))["groups"][0]["primary"].clone();
        let first = (0..3).find(|at| primary == nodes.address(*at)).expect("one of the nodes");
        assert_eq!(nodes.node(first).connect().ask("debugtime 3600"), "OK");
        let mut client = nodes.node((first + 1) % 3).connect();
        let before = uniques(&mut client);
        if replicas == "0" {
            assert!(nodes.node(first).ringctl(&["cluster", "drain"]).status.success());
        } else {
            nodes.kill(first);
        }
        let after = uniques(&mut client);
        assert!(before.iter().zip(&after).all(|(old, new)| old < new), "{before:?} {after:?}");
        let ahead = ringcache_engine::Version(*before.iter().max().expect("32 keys")).unix_millis();
        let now = std::time::UNIX_EPOCH.elapsed().expect("after 1970").as_millis();
        assert!(u128::from(ahead) > now + 3_000_000, "the clock was not ahead");
    }
}

#[test]
fn a_forwarded_value_above_the_limit_is_refused_without_being_buffered() {
    const BYTES: usize = 100_000_000;
    let nodes = Cluster::formed(1, &["-t", "1"]);
    let mut link = ProxyLink::open(&nodes.address(0), 0);
    await_that("the node serves", || link.ask("set k 0 0 3\r\nold\r\n").is_some());
    let before = nodes.node(0).peak_mib();
    let reply = link.ask(&format!("set k 0 0 {BYTES}\r\n{}\r\n", "x".repeat(BYTES)));
    assert_eq!(reply.as_deref(), Some("SERVER_ERROR object too large for cache\r\n"));
    assert_eq!(link.ask("mg k v\r\n").as_deref(), Some("EN\r\n"));
    assert!(nodes.node(0).peak_mib() < before + 16);
}

#[test]
fn unfinished_values_for_another_node_share_the_limit_of_buffers() {
    let nodes = Cluster::formed(2, &["-t", "1"]);
    let (node, key) = (nodes.node(0), nodes.key_of(1));
    let mut clients: Vec<_> = (0..100).map(|_| node.connect()).collect();
    let (before, value) = (node.peak_mib(), vec![b'x'; 900_000]);
    clients.iter_mut().for_each(|it| it.send(format!("set {key} 0 0 1000000\r\n{:2000}", "")));
    assert_eq!(node.ask("mn"), "MN");
    for client in &mut clients {
        client.set_timeouts(std::time::Duration::from_millis(20));
        _ = client.try_send(&value);
    }
    await_that("a client is closed", || node.stderr().contains("closed a silent client"));
    assert!(node.peak_mib() < before + 24, "{} MiB more", node.peak_mib() - before);
}
