//! Clients that pause, read slowly or never read: what they receive, and what others notice.

use std::io::{ErrorKind, Read};

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::frames::{Frame, code};
use ringcache_test_support::random::Random;

use crate::certificates::Authority;
use crate::hosts::in_container;
use crate::server::{Directory, Server};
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
        let mut client = crate::server::Connection::to_port(port);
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
