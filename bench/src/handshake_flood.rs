//! TLS handshakes at a fixed rate during a load, to measure how much they slow down established
//! connections.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use ringcache_test_support::server::ServerAddress;
use rustls::ClientConfig;

use crate::error::BenchError;
use crate::process::lower_priority;
use crate::tls::TlsSession;

/// Threads that repeatedly connect, complete a TLS handshake and disconnect. There are none if no
/// handshakes are requested.
pub struct HandshakeFlood {
    threads: Vec<JoinHandle<Result<(), BenchError>>>,
    should_stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
    before: u64,
}

impl HandshakeFlood {
    /// Starts `rate` handshakes per second, on any CPU and at the lowest priority. Otherwise, the
    /// client's own cost would look like latency of the server.
    pub fn start(
        target: &ServerAddress,
        tls: Option<&Arc<ClientConfig>>,
        rate: u32,
    ) -> Result<HandshakeFlood, BenchError> {
        let mut flood = HandshakeFlood {
            threads: Vec::new(),
            should_stop: Arc::default(),
            done: Arc::default(),
            before: 0,
        };
        let Some(config) = tls.filter(|_| rate > 0) else {
            return Ok(flood);
        };
        for thread in 0..THREADS {
            let (target, config) = (target.clone(), Arc::clone(config));
            let (should_stop, done) = (Arc::clone(&flood.should_stop), Arc::clone(&flood.done));
            let pause = Duration::from_secs(1) * THREADS / rate;
            let first = Instant::now() + pause * thread / THREADS;
            flood.threads.push(std::thread::spawn(move || {
                lower_priority()?;
                run_handshakes(&target, &config, (first, pause), &should_stop, &done)
            }));
        }
        Ok(flood)
    }

    /// Starts counting.
    pub fn start_counting(&mut self) {
        self.before = self.done.load(Ordering::Relaxed);
    }

    /// Stops the threads. Returns the handshakes per second. `seconds` is the time since
    /// [`HandshakeFlood::start_counting`].
    pub fn stop(self, seconds: f64) -> Result<f64, BenchError> {
        let done = self.done.load(Ordering::Relaxed) - self.before;
        self.should_stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            thread.join().expect("the thread does not panic")?;
        }
        Ok(done as f64 / seconds)
    }
}

/// Performs each handshake when it is due. Missed ones are not repeated later.
fn run_handshakes(
    target: &ServerAddress,
    config: &Arc<ClientConfig>,
    (first, pause): (Instant, Duration),
    should_stop: &AtomicBool,
    done: &AtomicU64,
) -> Result<(), BenchError> {
    let mut due = first;
    while !should_stop.load(Ordering::Relaxed) {
        let now = Instant::now();
        if now < due {
            std::thread::sleep(due - now);
        }
        due = due.max(now) + pause;
        let handshake = TlsSession::handshake(target.connect()?, config);
        handshake.map_err(|source: io::Error| BenchError::Disconnected { source: Some(source) })?;
        done.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

/// Enough threads to sustain the rate if one handshake takes several milliseconds.
const THREADS: u32 = 8;
