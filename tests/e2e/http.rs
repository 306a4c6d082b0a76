//! The port of `--http`: probes, who may read what, and attacks.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::admin::text;
use crate::cluster::{CHANGE_TIMEOUT, Nodes, status};
use crate::server::{REPLY_TIMEOUT, Server};

/// The HTTP port of a server that was started with `--http -1`.
pub fn http_port(server: &Server) -> u16 {
    server.udp_ports("HTTP INET: ")[0]
}

fn connect(port: u16) -> TcpStream {
    let socket = TcpStream::connect(("127.0.0.1", port)).expect("the port is open");
    socket.set_read_timeout(Some(REPLY_TIMEOUT)).expect("a valid timeout");
    socket
}

/// Sends a request. Returns the status, which is 0 without a response, and the body.
pub fn exchange(port: u16, request: &str) -> (u16, String) {
    let (mut socket, mut response) = (connect(port), Vec::new());
    // The server may respond and close before it has read everything.
    let _ = socket.write_all(request.as_bytes());
    let _ = socket.read_to_end(&mut response);
    let response = text(&response);
    let status = response.split(' ').nth(1).and_then(|status| status.parse().ok());
    (status.unwrap_or(0), response.split_once("\r\n\r\n").unwrap_or_default().1.to_owned())
}

/// Requests a path with these headers.
pub fn get(server: &Server, path: &str, headers: &[&str]) -> (u16, String) {
    let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    exchange(http_port(server), &format!("GET {path} HTTP/1.0\r\n{headers}\r\n"))
}

/// Repeats `read` until its result is as wanted, and returns that result.
pub fn await_value<T: std::fmt::Debug>(
    mut read: impl FnMut() -> T,
    holds: impl Fn(&T) -> bool,
) -> T {
    let deadline = Instant::now() + 2 * CHANGE_TIMEOUT;
    loop {
        let value = read();
        if holds(&value) {
            return value;
        }
        assert!(Instant::now() < deadline, "it remains {value:?}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Waits until `/readyz` succeeds.
pub fn await_ready(server: &Server) {
    await_value(|| get(server, "/readyz", &[]), |(status, _)| *status == 200);
}

#[test]
fn a_replica_without_its_primary_is_alive_but_not_ready() {
    let alone = Server::ringcached(&["--http", "-1"]);
    assert_eq!(get(&alone, "/readyz", &[]), (200, "ok\n".to_owned()));
    let replica = Server::ringcached(&["--http", "-1", "--replica-of", "127.0.0.1:1"]);
    assert_eq!(get(&replica, "/healthz", &[]).0, 200);
    assert_eq!(get(&replica, "/readyz", &[]), (503, "the replica is not in sync\n".to_owned()));
}

/// Goal: a supervisor that only waits for `/readyz` between two restarts loses no record.
#[test]
fn a_restarted_node_is_ready_when_it_is_in_sync() {
    let flags = ["--http", "-1", "--replicas", "1", "--replication-mode", "semi-sync", "-t", "1"];
    let mut nodes = Nodes::new(4, &flags);
    nodes.start(0);
    assert_eq!(get(&nodes.node(0).server, "/readyz", &[]).0, 503);
    (1..4).for_each(|at| nodes.start(at));
    nodes.running().for_each(|node| await_ready(&node.server));
    let mut client = nodes.node(0).server.connect();
    for key in 0..100 {
        await_value(|| client.ask(&format!("set {key} 0 0 1\r\nx")), |reply| reply == "STORED");
    }
    for at in 0..4 {
        nodes.kill(at);
        nodes.start(at);
        await_ready(&nodes.node(at).server);
    }
    let mut client = nodes.node(0).server.connect();
    for key in 0..100 {
        let reply = await_value(|| client.ask(&format!("mg {key}")), |reply| reply.len() == 2);
        assert_eq!(reply, "HD", "{key}: {}", status(nodes.node(0)));
    }
}
