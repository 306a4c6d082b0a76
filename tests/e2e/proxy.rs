//! A TCP proxy that injects faults between two nodes: it cuts or throttles their links, or corrupts
//! their data.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

/// A proxy that forwards connections until the process ends.
pub struct Proxy {
    port: u16,
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    /// The port to which connections are forwarded.
    target: AtomicU16,
    streams: Mutex<Vec<TcpStream>>,
    /// A bit is flipped about once in this number of bytes; 0: never.
    corrupt_every: AtomicU64,
    /// The bandwidth limit of each connection; 0: no limit.
    bytes_per_second: AtomicU64,
    flips: AtomicU64,
    /// Whether all connections are refused.
    is_blocked: AtomicBool,
}

impl Proxy {
    /// Starts a proxy in front of this port.
    pub fn start(target: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("the socket is bound").port();
        let state = Arc::new(State { target: target.into(), ..State::default() });
        let shared = Arc::clone(&state);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if shared.is_blocked.load(Ordering::Relaxed) {
                    continue;
                }
                let target = shared.target.load(Ordering::Relaxed);
                let Ok(other) = TcpStream::connect(("127.0.0.1", target)) else { continue };
                forward(&stream, &other, &shared);
                forward(&other, &stream, &shared);
                shared.streams.lock().expect("no thread has panicked").extend([stream, other]);
            }
        });
        Self { port, state }
    }

    /// The port on which the proxy listens.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Forwards new connections to this port.
    pub fn set_target(&self, target: u16) {
        self.state.target.store(target, Ordering::Relaxed);
    }

    /// Closes all connections.
    pub fn cut(&self) {
        for stream in self.state.streams.lock().expect("no thread has panicked").drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// Closes all connections, and refuses new ones until it is called with `false`.
    pub fn set_blocked(&self, is_blocked: bool) {
        self.state.is_blocked.store(is_blocked, Ordering::Relaxed);
        self.cut();
    }

    /// Flips a bit about once in this number of bytes, in both directions; 0 stops that.
    pub fn corrupt_every(&self, bytes: u64) {
        self.state.corrupt_every.store(bytes, Ordering::Relaxed);
    }

    /// Limits the speed of each connection.
    pub fn limit(&self, bytes_per_second: u64) {
        self.state.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Number of flipped bits so far.
    pub fn flips(&self) -> u64 {
        self.state.flips.load(Ordering::Relaxed)
    }
}

fn forward(from: &TcpStream, to: &TcpStream, state: &Arc<State>) {
    let [mut from, mut to] =
        [from, to].map(|stream| stream.try_clone().expect("a socket can be duplicated"));
    // Otherwise Nagle's algorithm delays heartbeats. Fails only if the connection is closed.
    let _ = to.set_nodelay(true);
    let state = Arc::clone(state);
    thread::spawn(move || {
        let mut buffer = [0; 16 * 1024];
        let mut seed = 0x9e37_79b9_7f4a_7c15u64;
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            let every = state.corrupt_every.load(Ordering::Relaxed);
            seed = seed
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            if every > 0 && (seed >> 33) % every < count as u64 {
                let bit = (seed >> 20) as usize % (count * 8);
                buffer[bit / 8] ^= 1 << (bit % 8);
                state.flips.fetch_add(1, Ordering::Relaxed);
            }
            let rate = state.bytes_per_second.load(Ordering::Relaxed);
            if let Some(micros) = (count as u64 * 1_000_000).checked_div(rate) {
                thread::sleep(Duration::from_micros(micros));
            }
            if to.write_all(&buffer[..count]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
        let _ = from.shutdown(Shutdown::Both);
    });
}
