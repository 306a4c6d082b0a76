//! The two ends of a pipeline, and what they know about it.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use serde_json::Value;

use crate::change::{Batch, Change, Rejection};
use crate::error::{ErrorContext, Result};
use crate::progress::Progress;

/// What a source or target is opened with.
#[derive(Clone)]
pub(crate) struct PipelineContext {
    pub(crate) name: String,
    /// Nothing may be created or changed at either end.
    pub(crate) dry_run: bool,
    /// How long a peer may take for one request.
    pub(crate) timeout: Duration,
    pub(crate) progress: Arc<Progress>,
}

/// Produces changes. The pipeline reads a batch, writes it, saves its position and commits it
/// before it reads the next one. After a transient error it drops the source, and opens a new one
/// at the last saved position.
#[async_trait(?Send)]
pub(crate) trait Source {
    /// Waits for the next batch, which may be empty. Returns `None` at the end. The call has no
    /// timeout, so the source must detect a dead peer itself.
    async fn read(&mut self) -> Result<Option<Batch>>;

    /// Reads the present state of keys of the last batch that had [`WriteOutcome::conflicts`].
    async fn reread(&mut self, _keys: &[Bytes]) -> Result<Batch> {
        Ok(Batch::default())
    }

    /// Notes that the target has rejected a change of this key in the last batch.
    fn note_rejection(&mut self, _key: &[u8]) {}

    /// Confirms that the target has everything that was read. Not called in a dry run.
    async fn commit(&mut self) -> Result<()> {
        Ok(())
    }

    /// Whether the source has an end, so that a stop before it leaves the work incomplete.
    fn is_finite(&self) -> bool {
        false
    }
}

/// Accepts changes. After a transient error or a timeout the pipeline drops the target, opens a
/// new one, and writes the same changes again.
#[async_trait(?Send)]
pub(crate) trait Target {
    /// Writes changes, those of one key in order, and returns when the peer has confirmed them.
    async fn write(&mut self, changes: &[Change]) -> Result<WriteOutcome>;

    /// After a failed or cancelled write: how many of its first changes need not be repeated.
    /// Without this, a peer that is too slow for a whole batch would never get past it.
    fn confirmed(&self) -> usize {
        0
    }

    /// State that is saved with the position of the source, and passed to the next `open`.
    fn position(&self) -> Option<Value> {
        None
    }

    /// Completes the output after the last batch.
    async fn finish(&mut self) -> Result<()> {
        Ok(())
    }
}

/// The changes of a write that were not applied.
#[derive(Debug, Default)]
pub(crate) struct WriteOutcome {
    pub(crate) rejected: Vec<Rejection>,
    /// The number of changes for which the target has the same or a newer state.
    pub(crate) superseded: u64,
    /// Keys whose [`Unchanged`](crate::change::Condition::Unchanged) condition failed.
    pub(crate) conflicts: Vec<Bytes>,
}

/// Runs `work` on the calling thread, with sockets and timers.
pub(crate) fn block_on<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.or_stop("cannot start an event loop")?;
    let result = runtime.block_on(work);
    // A blocking call that has timed out must not delay the result.
    runtime.shutdown_background();
    result
}

/// Runs `work` on a new thread.
pub(crate) fn spawn_thread(name: &str, work: impl FnOnce() + Send + 'static) -> Result<()> {
    let thread = std::thread::Builder::new().name(name.to_owned()).spawn(work);
    thread.map(drop).or_stop("cannot start a thread")
}
