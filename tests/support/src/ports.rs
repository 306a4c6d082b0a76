//! Ports that a test must know before its server starts.

use std::net::TcpListener;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::server::forced_io;

/// Below the ports that Linux chooses itself, so that no other connection takes one of them while
/// its server is not running.
const PORTS: std::ops::Range<u32> = 20_000..32_000;
/// A run with `RINGCACHE_TEST_IO` has its own ports, so that it can overlap with an ordinary one.
const FORCED_IO_PORTS: std::ops::Range<u32> = 13_000..20_000;

/// A free port on loopback that no other test of this process gets.
pub fn free_port() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let range = if forced_io().is_some() { FORCED_IO_PORTS } else { PORTS };
    // Test processes that run at the same time begin at different ports.
    let start = std::process::id().wrapping_mul(1013) % range.len() as u32;
    let next = || range.start + (start + NEXT.fetch_add(1, Ordering::Relaxed)) % range.len() as u32;
    let mut ports = std::iter::repeat_with(next).take(range.len()).map(|port| port as u16);
    ports
        .find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok())
        .expect("loopback has free ports")
}
