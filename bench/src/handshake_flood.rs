//! TLS handshakes at a fixed rate during a load, to measure how much they slow down established
//! connections.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustls::ClientConfig;

use crate::error::BenchError;
use crate::process::lower_priority;
use crate::target::Target;
use crate::tls::TlsSession;

/// Threads that repeatedly connect, complete a TLS handshake and disconnect. There are none if no
/// handshakes are requested.
pub struct Flood {
    threads: Vec<JoinHandle<Result<(), BenchError>>>,
    is_over: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
    before: u64,
}

impl Flood {
    /// Starts `rate` handshakes per second, on any CPU and at the lowest priority. Otherwise, the
    /// client's own cost would look like latency of the server.
    pub fn start(
        target: &Target,
        tls: Option<&Arc<ClientConfig>>,
        rate: u32,
    ) -> Result<Flood, BenchError> {
        let mut flood =
            Flood { threads: Vec::new(), is_over: Arc::default(), done: Arc::default(), before: 0 };
        let Some(config) = tls.filter(|_| rate > 0) else {
            return Ok(flood);
        };
        for thread in 0..THREADS {
            let (target, config) = (target.clone(), Arc::clone(config));
            let (is_over, done) = (Arc::clone(&flood.is_over), Arc::clone(&flood.done));
            let pause = Duration::from_secs(1) * THREADS / rate;
            let first = Instant::now() + pause * thread / THREADS;
            flood.threads.push(std::thread::spawn(move || {
                lower_priority()?;
                shake(&target, &config, (first, pause), &is_over, &done)
            }));
        }
        Ok(flood)
    }

    /// Starts counting.
    pub fn mark(&mut self) {
        self.before = self.done.load(Ordering::Relaxed);
    }

    /// Stops the threads. Returns the handshakes per second. `seconds` is the time since
    /// [`Flood::mark`].
    pub fn end(self, seconds: f64) -> Result<f64, BenchError> {
        let done = self.done.load(Ordering::Relaxed) - self.before;
        self.is_over.store(true, Ordering::Relaxed);
        for thread in self.threads {
            thread.join().expect("the thread does not panic")?;
        }
        Ok(done as f64 / seconds)
    }
}

/// Performs each handshake when it is due. Missed ones are not repeated later.
fn shake(
    target: &Target,
    config: &Arc<ClientConfig>,
    (first, pause): (Instant, Duration),
    is_over: &AtomicBool,
    done: &AtomicU64,
) -> Result<(), BenchError> {
    let mut due = first;
    while !is_over.load(Ordering::Relaxed) {
        let now = Instant::now();
        if now < due {
            std::thread::sleep(due - now);
        }
        due = due.max(now) + pause;
        let shaken = TlsSession::handshake(target.connect()?, config);
        shaken.map_err(|source: io::Error| BenchError::Died { source: Some(source) })?;
        done.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

/// Enough threads to sustain the rate if one handshake takes several milliseconds.
const THREADS: u32 = 8;
