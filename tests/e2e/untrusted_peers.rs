//! Unauthorized connections to the replication port: they get no records, and can't exhaust the
//! resources of replicas or clients.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use ringcache_node::peer::PeerStream;
use ringcache_node::peer::credentials::Credentials;
use ringcache_replication::history::HistoryId;
use ringcache_replication::wire::frame::{self, FrameKind};
use ringcache_replication::wire::greeting::{Hello, Purpose};
use ringcache_replication::wire::message::{FollowRequest, Welcome};
use ringcache_test_support::records::{await_equal, write_some};
use ringcache_test_support::text;

use crate::ports::free_port;
use crate::server::{Directory, Server, ringcached_command, run_ringcached};
use crate::wait::await_that;

/// Bytes that a hostile peer sends for each kind of frame.
const FLOOD_BYTES: usize = 48 << 20;
/// Memory that the node may use for them.
const GROWTH_BYTES_MAX: u64 = 24 << 20;

fn hello(number: u8) -> Hello {
    Hello {
        node: u128::from(number) + 1,
        incarnation: 1,
        number,
        purpose: Purpose::Link,
        shards: 1,
        shard: 0,
        nonce: [number; 32],
    }
}

/// The first frame of a new replica.
fn follow() -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::push(&mut bytes, FrameKind::Follow, 0, 0, &FollowRequest::default().to_bytes());
    bytes
}

#[test]
fn a_public_replication_port_needs_a_secret() {
    let refused = run_ringcached(&["-l", "0.0.0.0", "-p", "-1", "--replication-port", "-1"]);
    assert_eq!(refused.status.code(), Some(64));
    assert!(
        text(&refused.stderr).contains("add --replication-secret"),
        "{}",
        text(&refused.stderr)
    );

    let directory = Directory::create();
    let secret = directory.path().join("secret");
    std::fs::write(&secret, "open sesame").expect("the directory is writable");
    for has_secret in [false, true] {
        let port = free_port();
        let mut command = ringcached_command();
        command.args(["-m", "64", "-t", "1", "-p", "0", "--admin-socket", "off"]);
        command.args(["--replication-port", &port.to_string()]);
        if has_secret {
            command.arg("--replication-secret").arg(&secret);
        }
        let mut server = command.spawn().expect("the program was built");
        await_that("it listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        // A listener on 127.0.0.1 does not accept connections to this address.
        assert_eq!(TcpStream::connect(("127.0.0.2", port)).is_ok(), has_secret);
        server.kill().expect("it is a child process");
        server.wait().expect("it is a child process");
    }
}

/// Goal: connections that stall in or after their handshake delay no replica, leave enough file
/// descriptors for clients, and do not fill the log.
#[test]
fn unfinished_handshakes_do_not_block_others() {
    let primary = Server::primary(&["-t", "2", "-c", "64"]);
    write_some(&mut primary.connect(), 0, 300);
    let port = primary.replication_port();
    let connect = || TcpStream::connect(("127.0.0.1", port)).expect("it is listening");
    let mut stalled: Vec<TcpStream> = (0..400).map(|_| connect()).collect();
    // Half of these stall within the handshake. Those in `idle` complete it and stay silent.
    stalled[..200].iter_mut().for_each(|stream| drop(stream.write_all(b"RINGLINK")));
    let address = format!("127.0.0.1:{port}");
    let credentials = Credentials::default();
    let idle: Vec<PeerStream> = (0..100)
        .map(|number| {
            PeerStream::dial(&address, hello(number), &credentials)
                .expect("the server accepts connections")
                .0
        })
        .collect();
    let replica = Server::replica_of(port, &["-t", "2"]);
    await_equal(&primary, &replica);
    let clients: Vec<_> = (0..60).map(|_| primary.connect()).collect();
    assert_eq!(primary.ask("mn"), "MN");
    let replicas = primary.connect().stat("stats replication", "replicas");
    assert_eq!(replicas.as_deref(), Some("1"), "a silent connection is not a replica");
    drop((stalled, idle, clients));
    let refusals = primary.stderr().matches("link refused").count();
    assert!(refusals < 40, "{refusals} lines");
}

fn assert_bounded(server: &Server, before: u64, what: &str) {
    let growth = server.resident_bytes().saturating_sub(before);
    assert!(growth < GROWTH_BYTES_MAX, "{what}: {} MiB", growth >> 20);
}

/// Sends `bytes` repeatedly without reading, until the other end closes the connection or stops
/// reading.
fn flood(stream: &mut impl Write, bytes: &[u8]) {
    let batch = bytes.repeat((64 << 10) / bytes.len() + 1);
    for _ in 0..FLOOD_BYTES / batch.len() {
        if stream.write_all(&batch).is_err() {
            return;
        }
    }
}

/// Goal: a replica that sends arbitrary frames and reads nothing can't exhaust the memory of its
/// primary.
#[test]
fn a_hostile_replica_uses_little_memory() {
    let primary = Server::primary(&["-t", "1"]);
    let address = format!("127.0.0.1:{}", primary.replication_port());
    let before = primary.resident_bytes();
    for kind in FrameKind::ALL {
        for payload_bytes in [0, 8, 16, 1 << 20] {
            let (mut stream, _) = PeerStream::dial(&address, hello(7), &Credentials::default())
                .expect("the server accepts connections");
            stream.set_timeout(Some(Duration::from_secs(2))).expect("a positive time");
            stream.write_all(&follow()).expect("it is listening");
            let mut bytes = Vec::new();
            // The sequence number is one that the primary expects.
            frame::push(&mut bytes, kind, 0, 1, &vec![0; payload_bytes]);
            flood(&mut stream, &bytes);
            assert_bounded(&primary, before, &format!("{kind:?} of {payload_bytes} bytes"));
        }
    }
    assert_eq!(primary.ask("mn"), "MN");
}

/// Goal: a hostile primary can't exhaust the memory of its replica.
#[test]
fn a_hostile_primary_uses_little_memory() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("the socket is bound").port();
    // With this seed, the replica does not have to ask for one before it follows.
    let replica = Server::replica_of(port, &["-t", "2", "--hash-seed", "0"]);
    let before = replica.resident_bytes();
    let welcome = Welcome { history: HistoryId(9), ..Welcome::default() };
    for kind in FrameKind::ALL {
        let (socket, _) = listener.accept().expect("the replica connects again");
        let (mut stream, _) = PeerStream::accept(socket, hello(7), &Credentials::default())
            .expect("the peer is a node");
        stream.set_timeout(Some(Duration::from_secs(2))).expect("a positive time");
        let mut bytes = Vec::new();
        frame::push(&mut bytes, FrameKind::Welcome, 0, 0, &welcome.to_bytes());
        stream.write_all(&bytes).expect("it is listening");
        let mut sent = 0;
        let started = Instant::now();
        for sequence in 1.. {
            bytes.clear();
            // Each frame has a position, but no records. It is applied and acknowledged.
            let sequence = if kind == FrameKind::Ping { 1 } else { sequence };
            frame::push(&mut bytes, kind, 0, sequence, &sequence.to_le_bytes());
            sent += bytes.len();
            if stream.write_all(&bytes).is_err()
                || sent > FLOOD_BYTES / 8
                || started.elapsed().as_secs() > 5
            {
                break;
            }
        }
        assert_bounded(&replica, before, &format!("{kind:?}"));
    }
    assert_eq!(replica.ask("get k"), "END");
}

/// Goal: no single record stops replication. A replica accepts every record of its primary for
/// which it has memory. A record that it can't store still replaces the key's older value.
#[test]
fn a_record_above_the_replicas_limit_does_not_stop_replication() {
    let primary = Server::primary(&["-t", "1", "-m", "256", "-I", "64m"]);
    let mut connection = primary.connect();
    let mut store = |key: &str, bytes: usize| {
        connection.send(
            [format!("set {key} 0 0 {bytes}\r\n").as_bytes(), &vec![b'x'; bytes], b"\r\n"].concat(),
        );
        assert_eq!(connection.receive_line(), "STORED");
    };
    for key in ["old", "replaced", "last"] {
        store(key, 1);
    }
    let replica = Server::replica_of(primary.replication_port(), &["-t", "2", "-m", "32"]);
    await_equal(&primary, &replica);
    store("large", 3_000_000);
    store("replaced", 40_000_000);
    store("last", 2);
    assert_eq!(primary.ask("delete old"), "DELETED");
    await_that("the last write has arrived", || replica.ask("mg last s") == "HD s2");
    // Other workers may store these keys, and receive them slightly later.
    await_that("the delete has arrived", || replica.ask("mg old") == "EN");
    await_that("a value above -I has arrived", || replica.ask("mg large s") == "HD s3000000");
    await_that("neither the new value nor the old one exists", || {
        replica.ask("mg replaced") == "EN"
    });
    let refused = replica.connect().stat("stats replication", "refused_records");
    assert_eq!(refused.as_deref(), Some("1"));
    assert!(replica.stderr().contains("too large for this node (-m)"), "{}", replica.stderr());
    let received = replica.connect().stat("stats replication", "received_bytes").expect("a number");
    assert!(
        received.parse::<u64>().expect("a number") < 50_000_000,
        "{received}: each value is sent once"
    );
}

/// A refused connection gets no reply.
#[test]
fn unauthenticated_connections_get_no_reply() {
    let primary = Server::primary(&[]);
    let mut stream =
        TcpStream::connect(("127.0.0.1", primary.replication_port())).expect("it is listening");
    stream.write_all(b"stats\r\n").expect("the connection is open");
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer);
    assert!(answer.is_empty(), "{answer:?}");
}
