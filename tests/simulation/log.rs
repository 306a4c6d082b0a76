//! Captures the log lines of simulated nodes, so that they can be printed with the events of a
//! seed.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use tracing_subscriber::fmt;

/// Collects the log of one thread until it is dropped.
pub struct Log {
    bytes: Arc<Mutex<Vec<u8>>>,
    _subscribed: tracing::subscriber::DefaultGuard,
}

struct Writer(Arc<Mutex<Vec<u8>>>);

impl io::Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Log {
    /// Starts to collect the log of this thread.
    pub fn start() -> Self {
        let bytes = Arc::<Mutex<Vec<u8>>>::default();
        let shared = Arc::clone(&bytes);
        let print =
            fmt().with_writer(move || Writer(Arc::clone(&shared))).without_time().with_ansi(false);
        let subscriber = print.with_target(false).finish();
        Self { bytes, _subscribed: tracing::subscriber::set_default(subscriber) }
    }

    /// Returns the lines that were logged since the last call.
    pub fn take(&self) -> Vec<String> {
        let bytes = std::mem::take(&mut *self.bytes.lock().unwrap_or_else(PoisonError::into_inner));
        String::from_utf8_lossy(&bytes).lines().map(str::to_owned).collect()
    }
}
