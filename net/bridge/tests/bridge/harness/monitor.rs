//! Reads `/health` and `/metrics` of a bridge.

use std::io::{Read, Write};
use std::net::TcpStream;

use ringcache_test_support::ports::free_port;

pub struct Monitor(pub u16);

impl Monitor {
    pub fn new() -> Self {
        Self(free_port())
    }

    /// Adds this port to a configuration.
    pub fn serving(&self, config: &str) -> String {
        format!("http = '127.0.0.1:{}'\n{config}", self.0)
    }

    /// The body of a successful response.
    pub fn get(&self, path: &str) -> Option<String> {
        self.request(path).filter(|(is_success, _)| *is_success).map(|(_, body)| body)
    }

    /// Whether the response has status 200, and its body.
    pub fn request(&self, path: &str) -> Option<(bool, String)> {
        let (mut socket, mut response) =
            (TcpStream::connect(("127.0.0.1", self.0)).ok()?, String::new());
        write!(socket, "GET {path} HTTP/1.0\r\n\r\n").ok()?;
        socket.read_to_string(&mut response).ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1) == Some("200"), body.to_owned()))
    }

    pub fn is_healthy(&self) -> bool {
        self.get("/health").is_some()
    }

    /// The value for the first pipeline. `name` lacks the common prefix.
    pub fn metric(&self, name: &str) -> Option<f64> {
        let (metrics, start) = (self.get("/metrics")?, format!("ringcache_bridge_{name}{{"));
        metrics.lines().find(|line| line.starts_with(&start))?.rsplit(' ').next()?.parse().ok()
    }
}
