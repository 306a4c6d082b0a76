//! Copies, zones and pipelines, with each command that clients send for a read or a write.

use ringcache_test_support::cluster::Cluster;

use super::{Frame, with_lag};
use crate::server::Server;
use crate::wait::await_that;

/// The reads of docs/reference/clients.md, and others. "a2V5" is "key" in base64.
fn reads() -> Vec<Vec<u8>> {
    let lines = [
        "get key",
        "gets key",
        "gat 0 key",
        "gats 0 key",
        "mg key v f",
        "mg key f v t h c",
        "mg key v R30 N30",
        "mg key v T0",
        "mg key f v t c O7",
        "get key ",
        "mg a2V5 b v k q",
    ];
    let gets = [0x00, 0x09, 0x0c, 0x0d].map(Frame::request).into_iter();
    let frames = gets.chain([Frame::request(0x1d).extras([0; 4])]).map(|it| it.key("key").bytes());
    lines.map(|line| format!("{line}\r\n").into_bytes()).into_iter().chain(frames).collect()
}

fn exchange(node: &Server, commands: &[u8]) -> Vec<u8> {
    let quit = if commands[0] == 0x80 { Frame::request(0x17).bytes() } else { b"quit\r\n".into() };
    let mut client = node.connect();
    client.send([commands, &quit].concat());
    client.receive_to_end()
}

fn in_two_zones(lag: &str) -> Cluster {
    let mut nodes = Cluster::new(2, &[]);
    for (at, zone) in ["0", "1"].into_iter().enumerate() {
        let flags =
            ["-t", "2", "--replicas", "1", "--replication-mode", "semi-sync", "--zone", zone];
        nodes.flags = flags.map(String::from).into();
        nodes.start(at);
    }
    nodes.await_formed();
    with_lag(nodes, lag)
}

/// The bytes that other zones send for a read, whose reply must be that of the primary.
fn far_bytes(reader: &Server, primary: &Server, read: &[u8], count: usize) -> u64 {
    let before = reader.stat_number("ringcache_other_zone_bytes");
    let [_, expected] = [(); 2].map(|()| exchange(primary, read));
    assert!((0..count).all(|_| exchange(reader, read) == expected), "{}", read.escape_ascii());
    reader.stat_number("ringcache_other_zone_bytes") - before
}

#[test]
fn a_hot_value_crosses_the_network_once_also_after_a_miss() {
    for lag in ["0", "100ms"] {
        let nodes = in_two_zones(lag);
        let (proxy, primary) =
            (nodes.start_proxy(&["-t", "1", "--zone", "2"]), nodes.node(nodes.primary()));
        let mut client = proxy.connect();
        for (byte, read) in (b'a'..).zip(reads()) {
            client.set("key", vec![byte; 100_000]);
            assert!(far_bytes(&proxy, primary, &read, 10) < 210_000, "{}", read.escape_ascii());
            assert_eq!([client.ask("md key"), client.ask("get key")], ["HD", "END"]);
        }
    }
}

#[test]
fn values_come_from_the_own_zone_and_everything_else_from_the_primary() {
    let nodes = in_two_zones("0");
    let (primary, near) = (nodes.node(nodes.primary()), 1 - nodes.primary());
    let proxy = nodes.start_proxy(&["-t", "1", "--zone", &near.to_string()]);
    let mut values = (0..).map(|number| format!("{number:10000}"));
    for reader in [&proxy, nodes.node(near)] {
        for read in reads() {
            // A replica that is not connected yet, or is slow, is passed over.
            await_that("the first read stays in the zone", || {
                primary.connect().set("key", values.next().expect("endless"));
                far_bytes(reader, primary, &read, 1) < 500
            });
        }
    }
}

#[test]
fn a_pipeline_on_one_key_gets_the_replies_of_its_primary() {
    let nodes = in_two_zones("1s");
    let (proxy, primary) = (nodes.start_proxy(&[]), nodes.node(nodes.primary()));
    let round = |bytes: usize| {
        format!(
            "ms K 1 q T0 F1\r\n6\r\nset K 0 0 1 \r\n5\r\n\
             set K 0 0 1 noreply\r\n7\r\nincr K 1\r\nget K K\r\nma K v\r\ngat 0 K\r\n\
             append K 0 0 {bytes}\r\n{}\r\nmg K v\r\ndelete K\r\nget K\r\n",
            "x".repeat(bytes)
        )
    };
    let rounds = [1, 2000, 5, 40_000, 1].map(round).concat().repeat(3);
    for key in 0..8 {
        let commands = rounds.replace('K', &key.to_string()).into_bytes();
        assert!(exchange(&proxy, &commands) == exchange(primary, &commands));
    }
}
