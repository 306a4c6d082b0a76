//! Clients that pause, read slowly or never read: what they receive, and what others notice.

mod slow_transfers;

use std::fs::DirEntry;
use std::io::{ErrorKind, Read};
use std::time::Duration;

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::disk::Disk;
use ringcache_test_support::frames::{Frame, code};
use ringcache_test_support::random::Random;

use crate::certificates::Authority;
use crate::hosts::in_container;
use crate::server::{Connection, Directory, Launch, Listen, Server, Transport};
use crate::wait::await_that;

/// The lengths of the values `k0`, `k1` and so on.
const SIZES: [usize; 8] = [1, 100, 900, 4_000, 15_000, 40_000, 90_000, 400_000];

fn value(key: usize, bytes: usize) -> Vec<u8> {
    format!("{key:06},").repeat(bytes / 7 + 1)[..bytes].into()
}

fn set(key: usize, bytes: usize) -> Vec<u8> {
    [format!("set k{key} 0 0 {bytes}\r\n").as_bytes(), &value(key, bytes), b"\r\n"].concat()
}

fn hit(key: usize, bytes: usize) -> Vec<u8> {
    [format!("VALUE k{key} 0 {bytes}\r\n").as_bytes(), &value(key, bytes), b"\r\n"].concat()
}

/// The requests of one client, and the right replies.
#[derive(Default)]
struct Conversation {
    requests: Vec<u8>,
    replies: Vec<u8>,
}

impl Conversation {
    /// Reads in any protocol. Those of the text protocol end with a write that stays unfinished.
    fn random(random: &mut Random) -> Self {
        let (mut all, is_binary) = (Self::default(), random.one_in(3));
        let bytes = *random.pick(&[1_000, 6_000_000, 6_000_000]);
        while all.replies.len() < bytes {
            let key = random.index(SIZES.len());
            let (size, name) = (SIZES[key], format!("k{key}"));
            let (request, reply) = match *random.pick(&["get", "gat 0", "mg"]) {
                _ if is_binary => (
                    Frame::request(code::GET).key(name).bytes(),
                    Frame::response(code::GET).extras([0; 4]).value(value(key, size)).bytes(),
                ),
                "mg" => (
                    format!("mg {name} v\r\n").into(),
                    [format!("VA {size}\r\n").as_bytes(), &value(key, size), b"\r\n"].concat(),
                ),
                verb => (
                    format!("{verb} {name} absent k0\r\n").into(),
                    [hit(key, size), hit(0, SIZES[0]), "END\r\n".into()].concat(),
                ),
            };
            all.requests.extend(request);
            all.replies.extend(reply);
        }
        if !is_binary {
            all.requests.extend(b"set other 0 0 900000 noreply\r\nx");
        }
        all
    }
}

/// Connects, and sends these bytes.
type Begin<'a> = &'a dyn Fn(&[u8]) -> Box<dyn Read>;

/// Lets clients stop reading at random places until `end` has ended their connections.
fn assert_prefixes(seed: u64, begin: Begin<'_>, end: impl FnOnce()) {
    for (key, bytes) in SIZES.into_iter().enumerate() {
        let mut reply = [0; 8];
        begin(&set(key, bytes)).read_exact(&mut reply).unwrap();
        assert_eq!(&reply, b"STORED\r\n");
    }
    let mut random = Random(seed);
    let clients = [(); 20].map(|()| {
        let Conversation { requests, replies } = Conversation::random(&mut random);
        let (mut client, mut received) = (begin(&requests), vec![0; random.index(1_000)]);
        client.read_exact(&mut received).unwrap();
        (client, received, replies)
    });
    end();
    let mut cut = 0;
    for (mut client, mut received, replies) in clients {
        if let Err(error) = client.read_to_end(&mut received) {
            let ends = [ErrorKind::ConnectionReset, ErrorKind::UnexpectedEof];
            assert!(ends.contains(&error.kind()), "seed {seed}: {error}");
        }
        let last = received[received.len().saturating_sub(60)..].escape_ascii();
        assert!(replies.starts_with(&received), "seed {seed}: the replies end with {last}");
        cut += usize::from(received.len() < replies.len());
    }
    assert!(cut > 0, "seed {seed}: no reply was dropped");
}

fn plain(port: u16) -> impl Fn(&[u8]) -> Box<dyn Read> {
    move |requests| {
        let mut client = Connection::to_port(port);
        client.send(requests);
        Box::new(client)
    }
}

fn stop(node: &mut Server) {
    node.signal("TERM");
    assert!(node.wait().success());
}

#[test]
fn a_client_that_is_closed_for_its_memory_has_received_a_prefix_of_its_replies() {
    let authority = Authority::create();
    let tls = ["-Z", "-o", &authority.options("")];
    for (seed, more) in [(1, &[][..]), (2, &tls), (3, &["--compress"])] {
        let Some(container) = in_container(64) else { return };
        let mut node =
            Server::wrapped(&container, &[&["-C", "-m", "16", "-t", "2"], more].concat());
        let (port, plain) = (node.port(), plain(node.port()));
        let encrypted = |requests: &[u8]| -> Box<dyn Read> {
            let mut client = authority.client().connect(port);
            client.send(requests);
            Box::new(client)
        };
        assert_prefixes(seed, if more == tls { &encrypted } else { &plain }, || {
            let statistics = format!("/proc/{}/root/sys/fs/cgroup/memory.stat", node.pid());
            std::fs::write(statistics, "anon 1\nsock 60000000\n").unwrap();
            await_that("one is closed", || node.stderr().contains("closed a silent client"));
            stop(&mut node);
        });
    }
}

#[test]
fn a_stop_leaves_a_prefix_of_replies_from_flash_and_from_other_nodes() {
    let (directory, flags) = (Directory::create(), ["-C", "-t", "2", "-o", "idle_timeout=1"]);
    let mut node = Server::ringcached_on_flash(&directory.path().join("flash"), &flags);
    assert_prefixes(4, &plain(node.port()), || stop(&mut node));
    let mut nodes = Cluster::formed(3, &flags);
    assert_prefixes(5, &plain(nodes.node(0).port()), || stop(&mut nodes.nodes[0]));
}

const MEGABYTE: usize = 1_000_000;

/// Waits until the clients that do not read have got all the memory that they can get.
pub fn await_standstill(node: &Server) {
    await_that("all clients have stalled", || {
        let before = node.stat_number("cmd_get");
        std::thread::sleep(Duration::from_secs(2));
        node.stat_number("cmd_get") == before
            && node.stat_number("ringcache_stalled_buffer_bytes") > 0
    });
}

fn assert_reply(client: &mut Connection, expected: &[u8]) {
    assert!(client.receive(expected.len()) == expected, "another reply has arrived");
}

/// A `get` of these keys, whose values have this length.
fn multi_get(keys: impl Iterator<Item = usize> + Clone, bytes: usize) -> Conversation {
    let names = String::from_iter(keys.clone().map(|key| format!(" k{key}")));
    let replies = Vec::from_iter(keys.map(|key| hit(key, bytes)).chain(["END\r\n".into()]));
    Conversation { requests: format!("get{names}\r\n").into(), replies: replies.concat() }
}

/// 24 clients pause in replies of a megabyte, and then in such sets. Meanwhile a neighbour stores
/// and reads values of every size.
fn assert_pauses_are_harmless(node: &Server) {
    let mut neighbour = node.connect();
    let mut pause = || {
        std::thread::sleep(Duration::from_secs(2));
        for (key, bytes) in (1_000..).zip(SIZES) {
            neighbour.set(&format!("k{key}"), value(key, bytes));
            assert!(neighbour.get_bytes(&format!("k{key}")) == Some(value(key, bytes)));
        }
    };
    let mut clients = [(); 24].map(|()| node.connect());
    for bytes in [4_000, 50_000, MEGABYTE] {
        let count = MEGABYTE / bytes;
        (0..24 + count).for_each(|key| clients[0].set(&format!("k{key}"), value(key, bytes)));
        let gets = Vec::from_iter((0..24).map(|first| multi_get(first..first + count, bytes)));
        clients.iter_mut().zip(&gets).for_each(|(client, get)| client.send(&get.requests));
        pause();
        clients.iter_mut().zip(&gets).for_each(|(client, get)| assert_reply(client, &get.replies));
    }
    (0..).zip(&mut clients).for_each(|(key, client)| client.send(&set(key, MEGABYTE)[..50_000]));
    pause();
    for (key, client) in (0..).zip(&mut clients) {
        client.send(&set(key, MEGABYTE)[50_000..]);
        assert_reply(client, b"STORED\r\n");
    }
    assert_eq!(node.stat_number("ringcache_silent_kicks"), 0);
    for name in ["held_buffer", "admitted_value", "stalled_buffer", "stalled_value"] {
        await_that(name, || node.stat_number(&format!("ringcache_{name}_bytes")) == 0);
    }
}

/// Method: a Unix socket takes about 200 KB, like one on a real network. Loopback takes megabytes.
#[test]
fn paused_clients_keep_their_connections_and_block_no_neighbour() {
    assert_pauses_are_harmless(&Server::ringcached_on(Transport::Unix, &["-m", "64", "-t", "2"]));
}

fn cluster_on_unix_sockets(count: usize, flags: &[&str]) -> Cluster {
    let mut launch = Launch { listen: Listen::Socket, ..Launch::ringcached(flags) };
    let secret = launch.directory.write_secret("secret", &"secret ".repeat(6));
    launch.flags.extend(["--replication-secret".to_owned(), secret.display().to_string()]);
    let mut nodes = Cluster::of(count, launch);
    nodes.form();
    nodes
}

#[test]
fn paused_clients_of_a_cluster_keep_their_connections_and_block_no_neighbour() {
    let nodes =
        cluster_on_unix_sockets(4, &["-m", "64", "-t", "2", "--replicas", "1", "--compress"]);
    assert_pauses_are_harmless(nodes.node(nodes.primary()));
}

#[test]
fn a_client_that_does_not_read_gets_no_more_replies_than_its_socket_takes() {
    let node = Server::ringcached_on(Transport::Unix, &["-m", "1024", "-t", "1"]);
    node.connect().set("k", value(0, 4_000));
    let mut clients = [(); 20].map(|()| node.connect());
    for (client, verb) in clients.iter_mut().zip(["get", "gat 0"].repeat(10)) {
        client.send(format!("{verb}{}\r\n", " k".repeat(2_000)));
    }
    await_standstill(&node);
    let held = node.stat_number("ringcache_held_buffer_bytes");
    assert!(held < 20 * 32_000, "{held} bytes");
}

#[test]
fn a_client_may_send_a_long_batch_or_a_huge_multi_get_before_it_reads() {
    let node = Server::ringcached_on(Transport::Unix, &["-m", "64", "-t", "2"]);
    let (mut client, key) = (node.connect(), usize::MAX);
    client.set(&format!("k{key}"), value(key, 10));
    let one = multi_get([key].into_iter(), 10);
    client.send(one.requests.repeat(35_000));
    assert_reply(&mut client, &one.replies.repeat(35_000));
    let huge = multi_get(std::iter::repeat_n(key, 500_000), 10);
    client.send(huge.requests);
    assert_reply(&mut client, &huge.replies);
}

#[test]
fn the_largest_holder_is_closed_when_memory_runs_out() {
    let node = Server::ringcached_on(Transport::Unix, &["-m", "64", "-t", "2"]);
    node.connect().set("k0", value(0, 4_000));
    let (mut paused, get) =
        ([(); 10].map(|()| node.connect()), multi_get([0; 500].into_iter(), 4_000));
    paused.iter_mut().for_each(|client| client.send(&get.requests));
    let error = node.connect().try_send(format!("get{}", " k0".repeat(30_000_000))).unwrap_err();
    assert!([ErrorKind::BrokenPipe, ErrorKind::ConnectionReset].contains(&error.kind()), "{error}");
    await_that("the log says so", || node.stderr().contains("the largest holders first"));
    paused.iter_mut().for_each(|client| assert_reply(client, &get.replies));
    assert!(node.peak_mib() < 128, "{} MiB", node.peak_mib());
}

#[test]
fn readers_without_progress_are_closed_for_those_that_wait_and_a_slow_one_is_not() {
    let node = Server::ringcached_on(Transport::Unix, &["-m", "64", "-t", "1", "-I", "2m"]);
    let mut slow = node.connect();
    slow.set("k50", value(50, 2 * MEGABYTE));
    (0..50).for_each(|key| slow.set(&format!("k{key}"), value(key, MEGABYTE)));
    slow.send("get k50\r\n");
    let (mut received, mut silent) = (slow.receive(1), [(); 50].map(|()| node.connect()));
    (0..).zip(&mut silent).for_each(|(key, client)| client.send(format!("get k{key}\r\n")));
    await_that("some are closed", || {
        received.extend(slow.receive(300));
        node.stat_number("ringcache_silent_kicks") > 2
    });
    assert!(node.stderr().contains("no progress for too long"), "{}", node.stderr());
    let expected = hit(50, 2 * MEGABYTE);
    assert_reply(&mut slow, expected.strip_prefix(&received[..]).expect("a prefix has arrived"));
}

/// Goal: a disk that pauses cannot block a worker. Method: the kernel charges I/O to the thread
/// that has passed it to the file system.
#[test]
fn no_worker_begins_io_on_the_flash_disk() {
    let directory = Directory::create();
    let Some(_disk) = Disk::mount(&directory, 400) else { return };
    let node = Server::ringcached_on_flash(&directory.path().join("flash"), &["-t", "1"]);
    let bytes = || -> u64 {
        let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap().flatten();
        let read = |thread: &DirEntry, name| {
            std::fs::read_to_string(thread.path().join(name)).unwrap_or_default()
        };
        let workers = threads.filter(|thread| read(thread, "comm").starts_with("worker"));
        let counts = String::from_iter(workers.map(|worker| read(&worker, "io")));
        assert!(counts.contains("write_bytes"), "no worker was found");
        counts.lines().filter_map(|line| line.split_once("_bytes: ")?.1.parse::<u64>().ok()).sum()
    };
    let (mut client, before) = (node.connect(), bytes());
    (0..2_000).for_each(|key| client.set(&format!("k{key}"), value(key, 10_000)));
    await_that("they are on flash", || node.stat_number("extstore_objects_used") == 2_000);
    assert!((0..2_000).all(|key| client.get_bytes(&format!("k{key}")) == Some(value(key, 10_000))));
    // A worker may have to read pages of the program.
    assert!(bytes() - before < 5_000_000, "{} bytes", bytes() - before);
}

#[test]
fn small_values_of_another_node_pass_while_stalled_clients_hold_all_large_ones() {
    let nodes = cluster_on_unix_sockets(2, &["-m", "256", "-t", "1"]);
    let (node, mut neighbour) = (nodes.node(0), nodes.node(0).connect());
    (0..150).for_each(|key| neighbour.set(&format!("k{key}"), value(key, MEGABYTE)));
    let mut stalled = [(); 150].map(|()| [node.connect(), node.connect()]);
    for (key, [reader, writer]) in (0..).zip(&mut stalled) {
        reader.send(format!("get k{key}\r\n"));
        writer.send(format!("set other{key} 0 0 {MEGABYTE}\r\n"));
    }
    await_standstill(node);
    // The first keys are in slots whose last reply was large.
    for (key, bytes) in (0..200).zip([100, 30_000].repeat(100)) {
        neighbour.set(&format!("k{key}"), value(key, bytes));
        assert!(neighbour.get_bytes(&format!("k{key}")) == Some(value(key, bytes)));
    }
    assert_eq!(node.stat_number("ringcache_silent_kicks"), 0);
}
