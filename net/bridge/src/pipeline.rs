//! The traits for the two ends of a pipeline, [`Source`] and [`Target`], and the functions that
//! start threads and event loops for them.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use serde_json::Value;

use crate::change::{Batch, Change, Rejection};
use crate::error::{Error, ErrorContext, Result};
use crate::gap::{Gap, OnGap, Repair};
use crate::progress::Progress;

/// A step that the caller runs later, possibly on another thread.
pub(crate) type LaterStep = Box<dyn FnOnce() -> Result<()> + Send>;

/// The settings and counters of a pipeline, which its source and target share.
#[derive(Clone)]
pub(crate) struct PipelineContext {
    pub(crate) name: String,
    /// If set, nothing may be created or changed at either end.
    pub(crate) dry_run: bool,
    /// The timeout of one request to a peer.
    pub(crate) timeout: Duration,
    pub(crate) progress: Arc<Progress>,
}

impl PipelineContext {
    /// See [`Gap::handle`].
    pub(crate) fn handle_gap(&self, gap: &Gap, on_gap: OnGap) -> Result<Repair> {
        gap.handle(on_gap, &self.name, &self.progress)
    }
}

/// Produces changes. The pipeline reads a batch, writes it, saves its position and commits it
/// before it reads the next one. After a transient error it drops the source, and opens a new one
/// at the last saved position.
#[async_trait(?Send)]
pub(crate) trait Source {
    /// A position that must be saved before [`Self::activate`].
    fn initial_position(&self) -> Option<Value> {
        None
    }

    /// Starts to repair a gap in the target. It is called before [`Self::activate`]. The first
    /// position in a batch must imply that the repair survives a crash.
    fn repair(&mut self, _repair: Repair) {}

    /// Creates what the source needs at its peer. It is called once before the first read, but not
    /// by `check`. The call has no timeout, so the source must log what it waits for.
    async fn activate(&mut self) -> Result<()> {
        Ok(())
    }

    /// Waits for the next batch, which may be empty. Returns `None` at the end. The call has no
    /// timeout, so the source must detect a dead peer itself.
    async fn read(&mut self) -> Result<Option<Batch>>;

    /// Reads the current state of `keys`, which are the [`WriteOutcome::conflicts`] of the last
    /// batch.
    async fn reread(&mut self, _keys: &[Bytes]) -> Result<Batch> {
        Ok(Batch::default())
    }

    /// Runs during each write, and returns an error if the batch must no longer be written. It is
    /// polled before and after each step of the write.
    async fn attend(&mut self) -> Error {
        std::future::pending().await
    }

    /// Returns the changes that undo `changes`, which may have been written after
    /// [`Self::attend`] had failed.
    fn retract(&self, _changes: &[Change]) -> Vec<Change> {
        Vec::new()
    }

    /// Tells the source that the target has rejected a change of this key in the last batch.
    fn note_rejection(&mut self, _key: &[u8]) {}

    /// Confirms that the target has everything that was read. Not called in a dry run.
    async fn commit(&mut self) -> Result<()> {
        Ok(())
    }

    /// Like [`Source::commit`] for the batches so far, but takes effect only when it is called.
    fn committer(&self) -> Option<LaterStep> {
        None
    }

    /// Whether the last commit was progress. A source that repeats its work after each failure
    /// says no, until it has passed the point of the failure.
    fn has_progressed(&self) -> bool {
        true
    }

    /// Whether the source has an end. Stopping a finite source early counts as a failure.
    fn is_finite(&self) -> bool {
        false
    }
}

/// Accepts changes. After a transient error or a timeout the pipeline drops the target, opens a
/// new one, and writes the same changes again.
#[async_trait(?Send)]
pub(crate) trait Target {
    /// Waits until the target may take `changes`. The call has no timeout, so the target must log
    /// what it waits for.
    async fn wait_for_room(&mut self, _changes: &[Change]) {}

    /// Writes changes, and returns when the peer has confirmed them. Changes of the same key must
    /// be applied in order.
    async fn write(&mut self, changes: &[Change]) -> Result<WriteOutcome>;

    /// The number of leading changes of a failed or cancelled write that the peer has confirmed.
    /// The retry skips them. Otherwise a peer that needs longer than the timeout for a whole batch
    /// would never make progress.
    fn confirmed(&self) -> usize {
        0
    }

    /// The step that makes all written changes durable, if a write does not. It runs on another
    /// thread before the source's position is saved, and the pipeline continues meanwhile.
    fn syncer(&self) -> Option<LaterStep> {
        None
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

/// Notices that a target has lost what it had confirmed. It has a connection of its own.
#[async_trait(?Send)]
pub(crate) trait TargetWatch {
    /// Returns a mark of the target's state, and the gap since the mark `known`, if there is one.
    async fn look(&mut self, known: Option<&Value>) -> Result<(Value, Option<Gap>)>;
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

/// Runs `work` to completion on a new single-threaded tokio runtime.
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
