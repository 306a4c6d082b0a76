//! Ports that a test must know before its server starts.

use std::net::TcpListener;
use std::sync::atomic::{AtomicU32, Ordering};

/// Below the ports that Linux chooses itself, so that no other connection takes one of them while
/// its server is not running.
const PORTS: std::ops::Range<u32> = 20_000..32_000;

/// A free port on loopback that no other test of this process gets.
pub fn free_port() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Test processes that run at the same time begin at different ports.
    let start = std::process::id().wrapping_mul(1013) % PORTS.len() as u32;
    let next = || PORTS.start + (start + NEXT.fetch_add(1, Ordering::Relaxed)) % PORTS.len() as u32;
    let mut ports = std::iter::repeat_with(next).take(PORTS.len()).map(|port| port as u16);
    ports
        .find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok())
        .expect("loopback has free ports")
}
