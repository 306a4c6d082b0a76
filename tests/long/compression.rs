//! `--compress`: every command and every kind of copy sees the plain records.

use std::net::UdpSocket;
use std::time::Duration;

use ringcache_test_support::certificates::Authority;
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

/// A pipeline that stores all records.
fn job() -> Vec<u8> {
    let set = |number| {
        let value = value(number);
        [format!("ms k{number} {} q\r\n", value.len()).as_bytes(), &value, b"\r\n"].concat()
    };
    Vec::from_iter((0..RECORDS).map(set)).concat()
}

fn fill(node: &Server) {
    let mut client = node.connect();
    client.send(job());
    assert_eq!(client.ask("mn"), "MN");
    assert_eq!(held(node), RECORDS);
}

/// Counts the records that are present, and checks their values.
fn held(node: &Server) -> u64 {
    let found = node.connect().get_all((0..RECORDS).map(|number| format!("k{number}")));
    let present = (0..).zip(found).filter_map(|(number, found)| Some((number, found?)));
    present
        .inspect(|(number, found)| assert!(found.as_bytes() == value(*number), "{number}"))
        .count() as u64
}

#[test]
fn commands_answer_as_without_compression() {
    let nodes = [
        Server::ringcached(&[&FLAGS[..], &["-U", "-1"]].concat()),
        Server::ringcached(&["-t", "2"]),
    ];
    nodes.iter().for_each(fill);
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
    fill(&primary);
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
    fill(nodes.node(primary));
    let mut client = nodes.node(replica).connect();
    (0..100).for_each(|_| assert!(client.get_bytes("k1") == Some(value(1))));
    nodes.nodes[replica].stop_with(Signal::TERM).unwrap();
    nodes.flags.retain(|flag| flag != "--compress");
    nodes.start(replica);
    nodes.await_that("the status says so", |status| status.to_string().contains("small_replica"));
}

#[test]
fn a_job_waits_at_the_proxy_that_forwards_its_writes() {
    let nodes = Cluster::formed(1, &FLAGS);
    fill(&nodes.start_proxy(&[]));
    assert_eq!(nodes.node(0).stat_number("ringcache_compression_waits"), 0);
}

#[test]
fn a_job_over_tls_loses_nothing_with_or_without_flash() {
    let authority = Authority::create();
    for options in [String::new(), format!("ext_path={}:64m", authority.path("flash").display())] {
        let node = authority.server(&options, &FLAGS);
        let mut client = authority.client().connect(node.port());
        client.send(job());
        for (number, value) in (0..RECORDS).map(|number| (number, value(number))) {
            assert_eq!(client.ask(&format!("mg k{number} v")), format!("VA {}", value.len()));
            assert!(client.receive(value.len() + 2).starts_with(&value), "{options} {number}");
        }
    }
}

#[test]
fn a_job_waits_for_the_compression_of_a_replica() {
    let primary = Server::primary(&["--compress", "-m", "256", "-t", "2"]);
    let replica = Server::replica_of(primary.replication_port(), &FLAGS);
    await_complete_copy(&primary, &replica);
    await_that("the job has waited", || {
        fill(&primary);
        primary.stat_number("ringcache_compression_waits") > 0
    });
    assert_eq!(primary.stat_number("ringcache_compression_input_bytes"), 0);
}

#[test]
fn a_restart_with_less_memory_compresses_first() {
    let directory = Directory::create();
    let file = directory.path().join("memory").display().to_string();
    let mut node = Server::ringcached(&["-m", "24", "-t", "2", "-e", &file]);
    fill(&node);
    for (megabytes, workers) in [(16, "2"), (12, "3")] {
        node.stop_with(Signal::USR1).unwrap();
        node = Server::ringcached(&[
            "--compress",
            "-m",
            &megabytes.to_string(),
            "-t",
            workers,
            "-e",
            &file,
        ]);
        await_value(
            || node.status()["memory_used_bytes"].as_u64().unwrap(),
            |used| *used <= megabytes << 20,
        );
        assert_eq!(held(&node), RECORDS);
    }
}

#[test]
fn a_departure_counts_the_room_that_compression_can_make() {
    let nodes = Cluster::formed(2, &["--compress", "-m", "16", "-t", "2"]);
    fill(nodes.node(0));
    await_value(
        || nodes.node(1).ringctl(&["cluster", "leave", "--no-evict"]),
        |it| it.status.success(),
    );
    assert_eq!(held(nodes.node(0)), RECORDS);
}

#[test]
fn evictions_that_compression_would_have_avoided_are_reported() {
    let nodes = Cluster::formed(1, &["--compress", "-m", "40", "-t", "2", "-I", "20m"]);
    let node = nodes.node(0);
    fill(node);
    let mut client = node.connect();
    client.set("long", vec![0; 8 << 20]);
    client.set("longer", vec![0; 19 << 20]);
    nodes.await_that("the status says so", |status| {
        status.to_string().contains("compression_behind")
    });
    await_that("the log says so", || node.stderr().contains("faster than this node compresses"));
    assert!(node.status()["compression_evictions"].as_u64() > Some(0));
}

#[test]
fn the_report_says_why_bytes_stay_plain() {
    let except = ["--compress-except", "secret:", "--compress-except", "session:"];
    let node = Server::ringcached(&[&["--compress", "-I", "8m"], &except[..]].concat());
    let (mut client, noise) = (node.connect(), Vec::from_iter((0..50_000).map(|at: u32| at as u8)));
    client.set("long", vec![0; 5_000_000]);
    for number in 0..20 {
        client.set(&format!("secret:{number}"), document(0, number, 25_000));
        (0..3).for_each(|part| client.set(&format!("noise:{number}:{part}"), &noise));
        client.set(&format!("k{number}"), document(0, number, 75_000));
    }
    let report = node.control(&["memory"]);
    for line in [
        "15.0 %  not needed yet",
        "30.0 %  do not shrink",
        "50.0 %  too long",
        " 5.0 %  named by",
        "min_compress_len=16384",
        "session: matches no",
    ] {
        assert!(report.contains(line), "{line}: {report}");
    }
    assert!(!report.contains("secret: matches no"));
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
    assert_eq!(node.stat_number("ringcache_compressed_reads"), 0);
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
