//! Programs that cannot talk to each other. Goal: both ends name both versions and the upgrade
//! step, and do not repeat it for each attempt.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::{fs, thread};

use ringcache_cluster::{ClusterMessage, Envelope, FormatRange, REFUSAL_BYTES};
use ringcache_node::cluster::peers;
use ringcache_node::peer::PeerStream;
use ringcache_node::peer::credentials::Credentials;
use ringcache_replication::wire::greeting::{Hello, Purpose};
use ringcache_test_support::cluster::{Cluster, status};
use ringcache_test_support::text;

use crate::server::{Server, ringctl_path, run};
use crate::wait::await_that;

/// The length of a hello in the versions 2 and 4.
const HELLO_BYTES: usize = 78;

fn hello_of_version(version: u8) -> Vec<u8> {
    [&b"RINGLINK"[..], &[version], &[0; HELLO_BYTES - 9]].concat()
}

fn cluster_hello() -> Hello {
    let (purpose, nonce) = (Purpose::Cluster, [0; 32]);
    Hello { node: 1, incarnation: 0, number: 0, purpose, shards: 1, shard: 0, nonce }
}

/// Starts a replication port of another version. Like a node of commit 15589c2, one of version 2
/// answers only a hello of its own version.
fn port_of_version(version: u8) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has free ports");
    let port = listener.local_addr().expect("it is bound").port();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut hello = [0; HELLO_BYTES];
            if stream.read_exact(&mut hello).is_ok() && (version > 2 || hello[8] == version) {
                let _ = stream.write_all(&hello_of_version(version));
            }
        }
    });
    port
}

#[test]
fn replicas_and_ringctl_name_the_version_of_the_other_end() {
    for (version, step) in [(2, "upgrade the other end"), (5, "upgrade this program")] {
        let expected = format!(
            "uses version {version} of the replication protocol, but this program uses version 4: \
             {step}"
        );
        let port = port_of_version(version);
        let replica = Server::replica_of(port, &[]);
        await_that("the replica logs both versions", || replica.stderr().contains(&expected));
        let arguments = ["--host", &format!("127.0.0.1:{port}"), "status"];
        let output = Command::new(ringctl_path()).args(arguments).output();
        let output = output.expect("the program was built");
        assert!(!output.status.success() && text(&output.stderr).contains(&expected), "{output:?}");
    }
}

#[test]
fn a_node_answers_another_version_with_its_own_and_logs_that_once() {
    let node = Server::primary(&[]);
    let greet = |version| {
        let mut stream =
            TcpStream::connect(("127.0.0.1", node.replication_port())).expect("it listens");
        let mut answer = vec![];
        stream.write_all(&hello_of_version(version)).expect("it is connected");
        stream.read_to_end(&mut answer).expect("the node closes the connection");
        assert!(answer.starts_with(b"RINGLINK\x04\0"), "{answer:?}");
    };
    let lines = |version| {
        let line = format!("link refused: the other end uses version {version} of the replication");
        node.stderr().matches(&line).count()
    };
    // The log takes one refusal per second, so the first version has had several chances.
    for later in [2, 5, 6] {
        await_that("the conflict is logged", || {
            [2, later].into_iter().for_each(greet);
            lines(later) > 0
        });
    }
    assert_eq!([2, 5, 6].map(lines), [1, 1, 1], "{}", node.stderr());
}

#[test]
fn a_node_refuses_messages_of_a_newer_format_and_names_its_own() {
    let nodes = Cluster::formed(1, &["--cluster-format", "2"]);
    let credentials = Credentials::read(None, None).expect("it reads no file");
    let dialled = PeerStream::dial(&nodes.address(0), cluster_hello(), &credentials);
    let (mut stream, mut refusal) = (dialled.expect("it listens").0, [0; REFUSAL_BYTES]);
    let message = Envelope::new(5, "127.0.0.1:1".into(), ClusterMessage::Activities(vec![]));
    stream.write_all(&message.encode()).expect("it is connected");
    stream.read_exact(&mut refusal).expect("the node answers");
    assert_eq!(FormatRange::decode_refusal(&refusal), Ok(FormatRange::RELEASED));
    let expected =
        "writes cluster format 5, but this node reads only formats 2 to 4: upgrade this node";
    await_that("the node logs both formats", || nodes.node(0).stderr().contains(expected));
    nodes.await_that("the node has heard itself", |status| {
        status["format"] == 2 && status["node_formats"][nodes.address(0)] == 2
    });
}

#[test]
fn a_node_whose_messages_are_refused_logs_that_once() {
    let mut nodes = Cluster::new(2, &[]);
    let listener = TcpListener::bind(nodes.address(1)).expect("the port was free");
    nodes.start(0);
    let credentials = Credentials::read(None, None).expect("it reads no file");
    for socket in listener.incoming().flatten().take(4) {
        let (stream, _) =
            PeerStream::accept(socket, cluster_hello(), &credentials).expect("a node");
        let formats = FormatRange { oldest: 3, newest: 4 };
        let receiving = peers::receive(stream, formats, |_| async { true });
        assert!(peers::new_runtime().expect("descriptors").block_on(receiving).is_err());
    }
    let log = nodes.node(0).stderr();
    let expected = "writes cluster format 2, but the other node reads only formats 3 to 4: first";
    assert_eq!(log.matches(expected).count(), 1, "{log}");
    assert!(status(nodes.node(0))["cluster"].is_null());
}

#[test]
fn a_newer_voter_file_is_refused_and_kept() {
    let nodes = Cluster::new(1, &[]);
    // A frame whose payload is the version 3, with its length and its checksum.
    let label = [&[2, 0, 0, 0][..], &crc32c::crc32c(&[3, 0]).to_le_bytes(), &[3, 0]].concat();
    let file = nodes.voter_directory(0).join("voter");
    fs::create_dir(nodes.voter_directory(0)).and_then(|()| fs::write(&file, &label)).expect("new");
    let output = run(&mut nodes.command_of(0, &["-t", "1"]));
    let expected =
        "voter file format 3, but this node reads only formats 1 to 2: upgrade this node";
    assert!(!output.status.success() && text(&output.stderr).contains(expected), "{output:?}");
    assert_eq!(fs::read(&file).expect("it still exists"), label);
}
