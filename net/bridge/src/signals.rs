//! The signals that stop a command.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::error::{ErrorContext, Result};

/// Handlers for SIGTERM and SIGINT. Once they exist, these signals no longer end the process.
pub(crate) struct StopSignals(Signal, Signal);

impl StopSignals {
    pub(crate) fn new() -> Result<Self> {
        let handle = |kind| signal(kind).or_stop("cannot handle signals");
        Ok(Self(handle(SignalKind::terminate())?, handle(SignalKind::interrupt())?))
    }

    /// Waits for either signal.
    pub(crate) async fn next(&mut self) {
        tokio::select! {
            _ = self.0.recv() => {}
            _ = self.1.recv() => {}
        }
    }
}
