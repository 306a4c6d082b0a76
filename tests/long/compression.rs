//! `--compress`: every command and every kind of copy sees the plain records.

use std::net::UdpSocket;
use std::time::Duration;

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::documents::document;
use ringcache_test_support::process::Signal;
use ringcache_test_support::records::await_complete_copy;
use ringcache_test_support::server::{Directory, Server, run_ringcached};
use ringcache_test_support::text;
use ringcache_test_support::wait::{await_that, await_value};

const FLAGS: [&str; 5] = ["--compress", "-m", "12", "-t", "2"];
/// They take 19 MB.
const RECORDS: u64 = 10_000;

fn value(number: u64) -> Vec<u8> {
    document(0, number, if number % 200 == 1 { 200_000 } else { 900 })
}

fn fill(node: &Server) {
    let mut client = node.connect();
    (0..RECORDS).for_each(|number| client.set(&format!("k{number}"), value(number)));
}

/// Counts the records that are present, and checks their values.
fn held(node: &Server) -> u64 {
    let found = node.connect().get_all((0..RECORDS).map(|number| format!("k{number}")));
    let present = (0..).zip(found).filter_map(|(number, found)| Some((number, found?)));
    present
        .inspect(|(number, found)| assert!(found.as_bytes() == value(*number), "{number}"))
        .count() as u64
}

/// A busy machine can delay the first training, and a client's writes do not wait for it.
fn fill_until_held(node: &Server) {
    await_value(
        || {
            fill(node);
            held(node)
        },
        |held| *held == RECORDS,
    );
}

#[test]
fn commands_answer_as_without_compression() {
    let nodes = [
        Server::ringcached(&[&FLAGS[..], &["-U", "-1"]].concat()),
        Server::ringcached(&["-t", "2"]),
    ];
    nodes.iter().for_each(fill_until_held);
    let commands = [
        "get K",
        "mg K s v f t",
        "mg K s T0",
        "gat 0 K",
        "gat -1 K",
        "mg K v N30 T0",
        "touch K 0",
        "incr K 1",
        "append K 0 0 1\r\nx",
        "prepend K 0 0 1\r\nx",
        "add K 0 0 1\r\nx",
        "md K I",
        "md K x",
        "ms K 1 MA s\r\nx",
    ];
    for (first, command) in (200..).step_by(200).zip(commands) {
        // One pipeline needs several turns.
        let line =
            |number| format!("{command}\r\nmg K s v\r\n").replace('K', &format!("k{number}"));
        let [packed, plain] = nodes.each_ref().map(|node| {
            let mut client = node.connect();
            client.send(String::from_iter((first..first + 200).map(line)) + "mn\r\n");
            client.receive_until(b"MN\r\n")
        });
        assert!(packed == plain, "{command}");
    }
    let (node, size) = (&nodes[0], format!("size={}", 28 + 4 + 900));
    assert!(node.ask("me k100").ends_with(&size));
    let mut client = node.connect();
    client.send("lru_crawler metadump all\r\n");
    assert!(
        text(&client.receive_until(b"END\r\n"))
            .lines()
            .any(|it| it.starts_with("key=k100 ") && it.contains(&size))
    );
    assert_eq!(
        client.ask(&format!("append k1 0 0 900000\r\n{}", "x".repeat(900_000))),
        "NOT_STORED"
    );
    let (socket, mut reply) = (UdpSocket::bind("127.0.0.1:0").unwrap(), [0; 1500]);
    socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    socket.send_to(b"\0\0\0\0\0\x01\0\0get k100\r\n", ("127.0.0.1", node.udp_port())).unwrap();
    let length = socket.recv(&mut reply).unwrap();
    assert!(reply[..length].ends_with(&[&value(100)[..], b"\r\nEND\r\n"].concat()));
    assert!(node.stat_number("ringcache_compressed_reads") > 4000);
    assert!(node.control(&["memory"]).contains("RATIO  PREFIX"));
    assert!(nodes[1].control(&["memory"]).contains("With --compress, the same memory would hold"));
}

#[test]
fn replicas_backups_and_restarts_keep_all_records() {
    let directory = Directory::create();
    let [memory, backup] =
        ["memory", "backup"].map(|it| directory.path().join(it).display().to_string());
    let mut primary = Server::primary(&[&FLAGS[..], &["-e", &memory]].concat());
    fill_until_held(&primary);
    for flags in [&FLAGS[..], &[]] {
        let replica = Server::replica_of(primary.replication_port(), flags);
        await_complete_copy(&primary, &replica);
        assert_eq!(held(&replica), RECORDS);
        replica.control(&["verify"]);
    }
    primary.control(&["backup", &backup]);
    assert_eq!(held(&Server::ringcached(&[&FLAGS[..], &["--restore", &backup]].concat())), RECORDS);
    let running = Server::ringcached(&FLAGS);
    running.control(&["restore", &backup]);
    assert_eq!(held(&running), RECORDS);
    primary.stop_with(Signal::USR1).unwrap();
    primary.restart();
    assert_eq!(held(&primary), RECORDS);
}

#[test]
fn a_replica_without_the_flag_is_a_small_one_and_copies_are_plain() {
    let mut nodes = Cluster::formed(3, &[&FLAGS[..], &["--replicas", "2"]].concat());
    nodes.await_healthy().unwrap();
    let (primary, replica) = (nodes.primary(), (nodes.primary() + 1) % 3);
    fill_until_held(nodes.node(primary));
    let mut client = nodes.node(replica).connect();
    (0..100).for_each(|_| assert!(client.get_bytes("k1") == Some(value(1))));
    nodes.nodes[replica].stop_with(Signal::TERM).unwrap();
    nodes.flags.retain(|flag| flag != "--compress");
    nodes.start(replica);
    nodes.await_that("the status says so", |status| status.to_string().contains("small_replica"));
}

#[test]
fn slow_readers_and_long_pipelines_hold_bounded_memory() {
    let node = Server::ringcached(&FLAGS);
    let mut client = node.connect();
    await_that("most values are packed", || {
        (0..300).for_each(|number| client.set(&format!("k{number}"), vec![0; 500_000]));
        node.stat_number("ringcache_compressed_records") > 200
    });
    let (before, lines) = (node.peak_mib(), |flags: &str| {
        String::from_iter((0..300).map(|it| format!("mg k{it} {flags}\r\n")))
    });
    client.send(lines("s") + &lines("s T0") + "mn\r\n");
    client.receive_until(b"MN\r\n");
    let mut slow: Vec<_> = (0..200).map(|_| node.connect()).collect();
    slow.iter_mut().for_each(|client| client.send(lines("v")));
    crate::pressure::await_standstill(&node);
    assert!(node.peak_mib() < before + 24, "{before} MiB, and then {}", node.peak_mib());
}

#[test]
fn flags_that_would_not_do_what_they_say_are_refused() {
    for (flags, cause) in [
        ("--compress -M", "-M cannot"),
        ("--compress-except a", "needs --compress"),
        ("--compress --compress-except a:,b:", "one prefix"),
        ("--compress --compress-except a:*", "one prefix"),
        ("--compress --compress-except=", "start of a key"),
        ("--compress --proxy --cluster 127.0.0.1:1", "no records"),
    ] {
        let output = run_ringcached(&Vec::from_iter(flags.split(' ').chain(["--memory-needed"])));
        assert!(!output.status.success() && text(&output.stderr).contains(cause), "{output:?}");
    }
}
