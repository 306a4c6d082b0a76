//! Requests to the port of `--http`.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::TcpStream;

use crate::server::{REPLY_TIMEOUT, Server};
use crate::text;
use crate::wait::await_value;

/// The HTTP port of a server that was started with `--http -1`.
pub fn http_port(server: &Server) -> u16 {
    server.launch.listed_ports("HTTP INET: ")[0]
}

/// Connects to a port of loopback.
pub fn connect(port: u16) -> TcpStream {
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

/// Waits until `/readyz` succeeds.
pub fn await_ready(server: &Server) {
    await_value(|| get(server, "/readyz", &[]), |(status, _)| *status == 200);
}

/// The values of all series.
pub fn scrape(server: &Server) -> HashMap<String, f64> {
    let (_, body) = get(server, "/metrics", &[]);
    let samples =
        body.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once(' '));
    samples.map(|(series, value)| (series.to_owned(), value.parse().expect("a number"))).collect()
}
