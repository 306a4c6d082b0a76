//! `--warm-from`: a node fetches missing keys from another server, once per key, and works without
//! that server.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use crate::ports::free_port;
use crate::server::{Connection, Directory, Launch, Listen, REPLY_TIMEOUT, Server};
use crate::wait::{await_that, await_value};

/// Starts a node whose upstream is the server on `port`, and waits until they are connected.
fn start_with_upstream(port: u16, flags: &[&str]) -> Server {
    let address = format!("127.0.0.1:{port}");
    // With the default timeout of 100 ms, a busy machine would turn hits into misses.
    let defaults = ["-t", "2", "--warm-from", &address, "--warm-timeout-ms", "20000"];
    let server = Server::ringcached(&[&defaults[..], flags].concat());
    let workers = server.stat_number("threads");
    await_stat(&server, "ringcache_warm_open", workers);
    server
}

fn start_on_fixed_port(flags: &[&str]) -> Server {
    Server::start(Launch {
        listen: Listen::Port(free_port()),
        ..Launch::ringcached(flags).with_durable_state()
    })
}

fn await_stat(server: &Server, name: &str, value: u64) {
    await_value(|| (name, server.stat_number(name)), |(_, now)| *now == value);
}

/// Sends a request, and receives the reply up to `end`.
pub fn exchange(connection: &mut Connection, send: impl AsRef<[u8]>, end: &str) -> String {
    connection.send(send);
    receive(connection, end)
}

fn receive(connection: &mut Connection, end: &str) -> String {
    String::from_utf8_lossy(&connection.receive_until(end.as_bytes())).into_owned()
}

/// Upstreams with meta commands, which also return the remaining time to live.
fn upstreams() -> impl Iterator<Item = Server> {
    let ringcached = || Some(Server::ringcached(&["-t", "1"]));
    let memcached = || Server::memcached(&["-t", "1"]);
    [ringcached as fn() -> Option<Server>, memcached].into_iter().filter_map(|start| start())
}

#[test]
fn a_miss_is_answered_from_the_upstream() {
    for upstream in upstreams() {
        let mut upstream_client = upstream.connect();
        let line =
            |key: u32| format!("k{key} {key} {}\r\nvalue {key}\r\n", 6 + key.to_string().len());
        for key in 0..200 {
            let stored = line(key).replacen(&format!(" {key} "), &format!(" {key} 100 "), 1);
            assert_eq!(
                upstream_client.ask(format!("set {}", stored.trim_end()).as_str()),
                "STORED"
            );
        }
        assert_eq!(upstream_client.ask("set forever 0 0 1\r\nx"), "STORED");

        let node = start_with_upstream(upstream.port(), &[]);
        let mut client = node.connect();
        let keys: String = (0..200).map(|key| format!(" k{key}")).collect();
        let values: String = (0..200).map(|key| format!("VALUE {}", line(key))).collect();
        for _ in 0..2 {
            let reply = exchange(&mut client, format!("get nothing{keys} nothing\r\n"), "END\r\n");
            assert_eq!(reply, format!("{values}END\r\n"));
        }
        assert_eq!(exchange(&mut client, "mg forever v t\r\n", "x\r\n"), "VA 1 t-1\r\nx\r\n");
        let reply = client.ask("mg k7 t f");
        let ttl = reply.strip_prefix("HD t").and_then(|rest| rest.strip_suffix(" f7"));
        let ttl = ttl.and_then(|ttl| ttl.parse().ok());
        assert!(ttl.is_some_and(|ttl: u32| (80..=100).contains(&ttl)), "{reply}");
        assert_eq!(node.stat_number("ringcache_warm_hits"), 201);
        assert_eq!(node.stat_number("get_hits"), 402, "clients have only seen hits");
        assert_eq!(node.stat_number("ringcache_warm_errors"), 0);
    }
}

#[test]
fn reads_with_a_touch_fetch_the_record_and_touch_the_copy() {
    let upstream = Server::ringcached(&["-t", "1"]);
    let mut upstream_client = upstream.connect();
    for key in 0..20 {
        assert_eq!(upstream_client.ask(&format!("set k{key} 5 500 3\r\nabc")), "STORED");
    }
    let node = start_with_upstream(upstream.port(), &["-o", "relaxed_privileges"]);
    let mut client = node.connect();
    assert_eq!(client.ask("debugtime p"), "OK");
    for key in 0..10 {
        let (one, other) = (2 * key, 2 * key + 1);
        let reply = exchange(&mut client, format!("gat 50 k{one}\r\nmg k{one} t\r\n"), "t50\r\n");
        assert_eq!(reply, format!("VALUE k{one} 5 3\r\nabc\r\nEND\r\nHD t50\r\n"));
        let reply =
            exchange(&mut client, format!("mg k{other} T77 v\r\nmg k{other} t\r\n"), "t77\r\n");
        assert_eq!(reply, "VA 3\r\nabc\r\nHD t77\r\n");
    }
    assert_eq!(client.ask("gat 50 nothing"), "END");
    assert_eq!(client.ask("mg nothing T50 v"), "EN");
    assert_eq!((node.stat_number("touch_hits"), node.stat_number("touch_misses")), (20, 2));
    let reply = upstream_client.ask("mg k0 t");
    let ttl = reply.strip_prefix("HD t").and_then(|ttl| ttl.parse().ok());
    assert!(
        ttl.is_some_and(|ttl: u32| (400..=500).contains(&ttl)),
        "{reply}: the upstream's record keeps its expiry"
    );
}

#[test]
fn a_fetched_record_that_was_touched_expires() {
    let upstream = Server::ringcached(&["-t", "1"]);
    let mut upstream_client = upstream.connect();
    for key in ["a", "b", "c"] {
        assert_eq!(upstream_client.ask(&format!("set {key} 0 0 3\r\nabc")), "STORED");
    }
    let node = start_with_upstream(upstream.port(), &[]);
    let mut client = node.connect();
    assert_eq!(exchange(&mut client, "gat 2 a\r\n", "END\r\n"), "VALUE a 0 3\r\nabc\r\nEND\r\n");
    assert_eq!(exchange(&mut client, "mg b T2 v\r\n", "abc\r\n"), "VA 3\r\nabc\r\n");
    assert_eq!(exchange(&mut client, "get c\r\n", "END\r\n"), "VALUE c 0 3\r\nabc\r\nEND\r\n");
    assert_eq!(client.ask("touch c 2"), "TOUCHED");
    let deadline = Instant::now() + Duration::from_secs(20);
    while exchange(&mut client, "get a b c\r\n", "END\r\n") != "END\r\n" {
        assert!(Instant::now() < deadline, "a value has returned with its old expiry");
        thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn keys_that_were_stored_in_base64_are_found() {
    for upstream in upstreams() {
        let mut upstream_client = upstream.connect();
        assert_eq!(upstream_client.ask("ms Zm9v 3 b\r\nbar"), "HD");
        let node = start_with_upstream(upstream.port(), &[]);
        let mut client = node.connect();
        assert_eq!(client.ask("mg Zm9v T50 b"), "EN", "only the text protocol fetches");
        assert_eq!(node.stat_number("ringcache_warm_asked"), 0);
        assert_eq!(upstream_client.ask("ms YmF6 3 b\r\nbar"), "HD");
        assert_eq!(
            exchange(&mut client, "get baz\r\n", "END\r\n"),
            "VALUE baz 0 3\r\nbar\r\nEND\r\n"
        );
        assert_eq!(node.stat_number("ringcache_warm_errors"), 0);
    }
}

#[test]
fn fetched_values_do_not_replace_local_writes() {
    let upstream = Server::ringcached(&["-t", "1"]);
    let mut upstream_client = upstream.connect();
    let node = start_with_upstream(upstream.port(), &[]);
    let mut client = node.connect();
    for key in ["a", "b", "c", "d", "e", "f"] {
        assert_eq!(upstream_client.ask(&format!("set {key} 0 0 3\r\nold")), "STORED");
    }
    assert_eq!(client.ask("delete a"), "NOT_FOUND", "only local records count");
    assert_eq!(client.ask("get a"), "END");
    assert_eq!(exchange(&mut client, "get b\r\n", "END\r\n"), "VALUE b 0 3\r\nold\r\nEND\r\n");
    assert_eq!(client.ask("delete b"), "DELETED");
    assert_eq!(client.ask("get b"), "END");
    assert_eq!(client.ask("set c 0 -1 3\r\nnew"), "STORED");
    assert_eq!(client.ask("get c"), "END", "expired at once");
    assert_eq!(client.ask("incr d 1"), "NOT_FOUND");
    assert_eq!(client.ask("get d"), "END");
    assert_eq!(client.ask("md e"), "NF");
    assert_eq!(client.ask("get e"), "END");
    assert_eq!(client.ask("flush_all"), "OK");
    assert_eq!(client.ask("get f"), "END", "a flush is a write of every key");
    await_stat(&node, "ringcache_warm_open", 0);
}

/// Goal: the next process does not know which keys were deleted, so it must not fetch any.
#[test]
fn a_restart_ends_the_warming() {
    let upstream = Server::ringcached(&["-t", "1"]);
    assert_eq!(upstream.ask("set key 0 0 3\r\nold"), "STORED");
    let address = format!("127.0.0.1:{}", upstream.port());
    let flags = ["-t", "1", "-m", "16", "--warm-from", &address, "--warm-timeout-ms", "20000"];
    let folder = Directory::create();
    let memory = folder.path().join("memory").display().to_string();
    let mut supervisor = Command::new("env");
    supervisor.arg(format!("STATE_DIRECTORY={}", folder.path().display()));
    let saving = Server::ringcached(&[&flags[..], &["-e", &memory]].concat());
    let supervised = Server::wrapped(&supervisor, &flags);
    let by_hand = ["KILL", "TERM"].map(|signal| (start_on_fixed_port(&flags), signal));
    for (mut node, signal) in [(saving, "USR1"), (supervised, "KILL")].into_iter().chain(by_hand) {
        await_stat(&node, "ringcache_warm_open", 1);
        assert_eq!(node.ask("get key"), "VALUE key 0 3");
        assert_eq!(node.ask("delete key"), "DELETED");
        node.signal(signal);
        node.wait();
        node.restart();
        await_that("the node warns", || node.stderr().contains("--warm-from is ignored"));
        assert_eq!(
            ["open", "hits"].map(|it| node.stat_number(&format!("ringcache_warm_{it}"))),
            [0, 0]
        );
        assert_eq!(node.ask("get key"), "END");
    }
}

#[test]
fn a_node_that_nobody_has_written_to_warms_again() {
    let upstream = Server::ringcached(&["-t", "1"]);
    assert_eq!(upstream.ask("set key 0 0 3\r\nold"), "STORED");
    let address = format!("127.0.0.1:{}", upstream.port());
    let mut node =
        start_on_fixed_port(&["-t", "1", "--warm-from", &address, "--warm-timeout-ms", "20000"]);
    for _ in 0..2 {
        await_stat(&node, "ringcache_warm_open", 1);
        assert_eq!(node.ask("get key"), "VALUE key 0 3");
        node.signal("TERM");
        node.wait();
        node.restart();
    }
}

#[test]
fn a_delete_after_a_warm_restart_outlasts_the_memory_file() {
    let upstream = Server::ringcached(&["-t", "1"]);
    assert_eq!(upstream.ask("set key 0 0 3\r\nold"), "STORED");
    let (address, folder) = (format!("127.0.0.1:{}", upstream.port()), Directory::create());
    let memory = folder.path().join("memory").display().to_string();
    let mut node =
        start_on_fixed_port(&["-t", "1", "-m", "16", "-e", &memory, "--warm-from", &address]);
    node.signal("USR1");
    node.wait();
    node.restart();
    assert_eq!(node.ask("delete key"), "NOT_FOUND");
    node.signal("USR1");
    node.wait();
    for file in [memory.clone(), memory + ".meta"] {
        std::fs::remove_file(file).unwrap();
    }
    node.restart();
    await_that("the node warns", || node.stderr().contains("an earlier process has used it"));
    assert_eq!(node.ask("get key"), "END");
}

#[test]
fn concurrent_misses_share_one_fetch() {
    let upstream = Stub::start(Stub::SPEAKS_META);
    let node = start_with_upstream(upstream.port, &["-c", "1200"]);
    let mut clients: Vec<Connection> = (0..1000).map(|_| node.connect()).collect();
    clients.iter_mut().for_each(|client| client.send("get cold\r\n"));
    let mut asked = upstream.await_request("mg cold v f t k\r\n");
    await_stat(&node, "ringcache_warm_coalesced", 999);
    asked.write_all(b"VA 2 f3 t-1 kcold\r\nhi\r\n").expect("the node is connected");
    for client in &mut clients {
        assert_eq!(receive(client, "END\r\n"), "VALUE cold 3 2\r\nhi\r\nEND\r\n");
    }
    assert_eq!(node.stat_number("ringcache_warm_asked"), 1);
}

#[test]
fn replies_keep_their_order_around_a_fetch() {
    let upstream = Stub::start(Stub::SPEAKS_META);
    let node = start_with_upstream(upstream.port, &["-t", "1"]);
    let mut client = node.connect();
    client.send(
        "set a 0 0 1\r\n1\r\nget a cold a\r\nset b 0 0 1\r\n2\r\nget b\r\n\
         set cold 0 0 3\r\nnew\r\nget cold\r\n",
    );
    let mut asked = upstream.await_request("mg cold v f t k\r\n");
    asked.write_all(b"VA 3 f0 t-1 kcold\r\nold\r\n").expect("the node is connected");
    let expected = "STORED\r\nVALUE a 0 1\r\n1\r\nVALUE cold 0 3\r\nold\r\n\
                    VALUE a 0 1\r\n1\r\nEND\r\nSTORED\r\nVALUE b 0 1\r\n2\r\nEND\r\n\
                    STORED\r\nVALUE cold 0 3\r\nnew\r\nEND\r\n";
    assert_eq!(String::from_utf8_lossy(&client.receive(expected.len())), expected);
}

#[test]
fn a_write_during_a_fetch_wins() {
    let upstream = Stub::start(Stub::SPEAKS_META);
    let node = start_with_upstream(upstream.port, &["-t", "1"]);
    let (mut one, mut other) = (node.connect(), node.connect());
    for (key, write, written, seen) in [
        ("a", "delete a", "NOT_FOUND", "END\r\n"),
        ("b", "set b 0 0 3\r\nnew", "STORED", "VALUE b 0 3\r\nnew\r\nEND\r\n"),
        ("c", "flush_all", "OK", "END\r\n"),
    ] {
        one.send(format!("get {key}\r\n"));
        let mut asked = upstream.await_request(&format!("mg {key} v f t k\r\n"));
        assert_eq!(other.ask(write), written);
        asked
            .write_all(format!("VA 3 f0 t-1 k{key}\r\nold\r\n").as_bytes())
            .expect("the node is connected");
        assert_eq!(receive(&mut one, "END\r\n"), seen, "{write}");
        assert_eq!(exchange(&mut one, format!("get {key}\r\n"), "END\r\n"), seen, "{write}");
    }
}

#[test]
fn an_upstream_that_stops_costs_one_timeout() {
    let upstream = Server::ringcached(&["-t", "1"]);
    assert_eq!(upstream.connect().ask("set late 0 0 1\r\nx"), "STORED");
    let node = start_with_upstream(upstream.port(), &["--warm-timeout-ms", "300"]);
    let mut client = node.connect();
    assert_eq!(client.ask("set mine 0 0 1\r\n1"), "STORED");
    upstream.signal("STOP");
    // Enough keys for the shards of both workers.
    let keys: String = (0..32).map(|key| format!(" k{key}")).collect();
    assert_eq!(exchange(&mut client, format!("get late{keys}\r\n"), "END\r\n"), "END\r\n");
    assert_eq!(node.stat_number("ringcache_warm_open"), 0, "both are closed");
    assert_eq!(
        exchange(&mut client, "get mine other\r\n", "END\r\n"),
        "VALUE mine 0 1\r\n1\r\nEND\r\n"
    );
    // The connections are closed, and opened again when the upstream replies.
    await_stat(&node, "ringcache_warm_errors", 2);
    upstream.signal("CONT");
    await_stat(&node, "ringcache_warm_open", 2);
    await_that("the record is fetched", || {
        exchange(&mut client, "get late\r\n", "END\r\n") == "VALUE late 0 1\r\nx\r\nEND\r\n"
    });
}

#[test]
fn after_the_upstream_has_failed_misses_are_misses() {
    let upstream = Server::ringcached(&["-t", "1"]);
    let node = start_with_upstream(upstream.port(), &[]);
    let mut client = node.connect();
    upstream.signal("KILL");
    await_stat(&node, "ringcache_warm_open", 0);
    let asked = node.stat_number("ringcache_warm_asked");
    assert_eq!(
        exchange(&mut client, "get a b c\r\ngat 5 d\r\nmg e v\r\n", "EN\r\n"),
        "END\r\nEND\r\nEN\r\n"
    );
    assert_eq!(node.stat_number("ringcache_warm_asked"), asked);
}

#[test]
fn values_that_are_too_large_are_skipped() {
    let upstream = Server::ringcached(&["-t", "1", "-I", "4m"]);
    let mut upstream_client = upstream.connect();
    let large = "x".repeat(3 << 20);
    for (key, length) in [("far", 3 << 20), ("barely", (1 << 20) - 10)] {
        assert_eq!(
            upstream_client.ask(&format!("set {key} 0 0 {length}\r\n{}", &large[..length])),
            "STORED"
        );
    }
    assert_eq!(upstream_client.ask("set small 0 0 1\r\nx"), "STORED");
    let node = start_with_upstream(upstream.port(), &[]);
    let reply = exchange(&mut node.connect(), "get far small barely small\r\n", "END\r\n");
    assert_eq!(reply, "VALUE small 0 1\r\nx\r\nVALUE small 0 1\r\nx\r\nEND\r\n");
    assert_eq!(node.stat_number("ringcache_warm_too_large"), 2);
    assert_eq!(node.stat_number("ringcache_warm_errors"), 0);
}

#[test]
fn a_server_without_meta_commands_gets_classic_ones() {
    let upstream = Stub::start(Stub::SPEAKS_CLASSIC);
    let node = start_with_upstream(upstream.port, &["-t", "1", "-o", "relaxed_privileges"]);
    let mut client = node.connect();
    assert_eq!(client.ask("debugtime p"), "OK");
    client.send("get cold\r\nmg cold t\r\n");
    let mut asked = upstream.await_request("get cold\r\n");
    asked.write_all(b"VALUE cold 9 2\r\nhi\r\nEND\r\n").expect("the node is connected");
    assert_eq!(receive(&mut client, "END\r\n"), "VALUE cold 9 2\r\nhi\r\nEND\r\n");
    let ttl = client.receive_line();
    assert!(ttl == "HD t60" || ttl == "HD t59", "{ttl}: the reply has no time to live");
}

#[test]
fn invalid_replies_of_the_upstream_end_its_connection() {
    let upstream = Stub::start(Stub::SPEAKS_META);
    let node = start_with_upstream(upstream.port, &["-t", "1"]);
    let mut client = node.connect();
    client.send("get cold\r\nget cool\r\n");
    let mut asked = upstream.await_request("mg cold v f t k\r\nmg cool v f t k\r\n");
    asked.write_all(b"VA 3 f0 t-1 kcool\r\nbad\r\n").expect("the node is connected");
    assert_eq!(receive(&mut client, "END\r\n"), "END\r\n");
    assert_eq!(receive(&mut client, "END\r\n"), "END\r\n");
    await_stat(&node, "ringcache_warm_errors", 1);
    assert_eq!(node.stat_number("curr_items"), 0);
}

/// A server that answers the first requests like memcached, and leaves the rest to the test.
pub struct Stub {
    pub port: u16,
    requests: mpsc::Receiver<(TcpStream, Vec<u8>)>,
}

impl Stub {
    pub const SPEAKS_META: &str = "EN\r\n";
    /// An empty reply closes the connection, as some servers without meta commands do.
    const SPEAKS_CLASSIC: &str = "";

    pub fn start(meta_probe_reply: &'static str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has free ports");
        let port = listener.local_addr().expect("the socket is bound").port();
        let (sender, requests) = mpsc::channel();
        thread::spawn(move || {
            for stream in listener.incoming() {
                let (stream, sender) = (stream.expect("it is listening"), sender.clone());
                thread::spawn(move || serve(stream, meta_probe_reply, &sender));
            }
        });
        Self { port, requests }
    }

    /// Waits until the node has sent `expected` on one connection.
    pub fn await_request(&self, expected: &str) -> TcpStream {
        let mut all = String::new();
        loop {
            let (stream, piece) = self.requests.recv_timeout(REPLY_TIMEOUT).expect("the node asks");
            all.push_str(&String::from_utf8_lossy(&piece));
            assert!(expected.starts_with(&all), "{all} and not {expected}");
            if all == expected {
                return stream;
            }
        }
    }
}

/// Answers the first requests of a new connection, and passes all others to the test.
fn serve(
    mut stream: TcpStream,
    meta_probe_reply: &str,
    requests: &mpsc::Sender<(TcpStream, Vec<u8>)>,
) {
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = stream.read(&mut buffer) {
        let answer = match &buffer[..length] {
            probe if probe.starts_with(b"mg ringcached:") && meta_probe_reply.is_empty() => return,
            probe if probe.starts_with(b"mg ringcached:") => meta_probe_reply,
            probe if probe.starts_with(b"get ringcached:") => "END\r\n",
            b"stats\r\n" => "END\r\n",
            request => {
                let stream = stream.try_clone().expect("a socket can be duplicated");
                if requests.send((stream, request.to_vec())).is_err() {
                    return;
                }
                continue;
            }
        };
        if stream.write_all(answer.as_bytes()).is_err() {
            return;
        }
    }
}
