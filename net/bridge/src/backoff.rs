//! Exponential backoff with jitter, for retries after transient errors.

use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use crate::cancel;
use crate::error::{Error, Result};
use crate::pipeline::PipelineContext;

const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The retry state of one series of consecutive failures.
pub(crate) struct Backoff {
    limit: Duration,
    failing_since: Option<Instant>,
    pause: Duration,
}

impl Backoff {
    /// Allows retries until failures have lasted for `limit`.
    pub(crate) fn new(limit: Duration) -> Self {
        Self { limit, failing_since: None, pause: PAUSE_MIN }
    }

    /// Logs `error`, marks the pipeline as down, and sleeps until the next attempt is due.
    ///
    /// Errors: `error` is fatal, or the failures have lasted for the whole time limit.
    pub(crate) async fn wait(&mut self, error: Error, cx: &PipelineContext) -> Result<()> {
        cancel::halt_if_exiting().await;
        if !error.is_transient() {
            return Err(error);
        }
        if self.failing_since.get_or_insert_with(Instant::now).elapsed() >= self.limit {
            return Err(Error::fatal(format!("gave up after {:?}: {error}", self.limit)));
        }
        let percent = 50 + RandomState::new().hash_one(()) % 51;
        let pause = self.pause * percent as u32 / 100;
        self.pause = PAUSE_MAX.min(self.pause * 2);
        tracing::warn!("{}: {error}; retrying in {} ms", cx.name, pause.as_millis());
        cx.progress.update(|counts| {
            counts.retries += 1;
            counts.is_up = false;
        });
        tokio::time::sleep(pause).await;
        Ok(())
    }

    /// Ends the series of failures after a success, and marks the pipeline as up.
    pub(crate) fn reset(&mut self, cx: &PipelineContext) {
        if self.failing_since.is_some() {
            tracing::info!("{}: recovered", cx.name);
        }
        *self = Self::new(self.limit);
        cx.progress.update(|counts| counts.is_up = true);
    }
}
