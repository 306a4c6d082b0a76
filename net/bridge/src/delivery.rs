//! Writes the batches of a pipeline to its target, with retries, and applies `on_error`.

use std::io::Write;
use std::pin::pin;
use std::task::Poll;
use std::time::Instant;

use bytes::Bytes;
use serde_json::Value;

use crate::backoff::Backoff;
use crate::change::{Batch, Change, Rejection};
use crate::config::{ErrorPolicy, PipelineConfig};
use crate::error::{Error, ErrorContext, Result, with_timeout};
use crate::json;
use crate::pipeline::{LaterStep, PipelineContext, Source, Target, WriteOutcome};

/// The maximum number of times that keys with conflicts are read again. Then they stay deleted.
const REREADS_MAX: usize = 3;
/// The maximum number of rejections per batch that are logged. The rest are only counted.
const REJECTIONS_LOGGED_MAX: usize = 10;

/// The target of a pipeline, which is opened again after an error.
pub(crate) struct Delivery<'a> {
    config: &'a PipelineConfig,
    cx: &'a PipelineContext,
    /// The position at which the target is opened.
    saved: Option<Value>,
    /// `None` after a failure.
    target: Option<Box<dyn Target>>,
}

impl<'a> Delivery<'a> {
    pub(crate) async fn open(
        config: &'a PipelineConfig,
        cx: &'a PipelineContext,
        saved: Option<Value>,
    ) -> Result<Self> {
        let closed = Self { config, cx, saved, target: None };
        Ok(Self { target: Some(closed.open_target().await?), ..closed })
    }

    /// Returns the position of the target. The caller must save it before the next batch.
    pub(crate) fn take_position(&mut self) -> Option<Value> {
        self.saved = self.target.as_ref().and_then(|target| target.position());
        self.saved.clone()
    }

    /// Completes the output after the last batch.
    pub(crate) async fn finish(self) -> Result<()> {
        let Some(mut target) = self.target else { return Ok(()) };
        target.finish().await
    }

    /// Writes a batch, and resolves its conflicts.
    pub(crate) async fn deliver(&mut self, batch: &Batch, source: &mut dyn Source) -> Result<()> {
        let mut conflicts = self.write_batch(batch, source).await?;
        for _ in 0..REREADS_MAX {
            if !conflicts.is_empty() {
                let again = source.reread(&conflicts).await?;
                conflicts = self.write_batch(&again, source).await?;
            }
        }
        Ok(())
    }

    /// See [`Target::syncer`].
    pub(crate) fn syncer(&self) -> Option<LaterStep> {
        self.target.as_ref()?.syncer()
    }

    async fn open_target(&self) -> Result<Box<dyn Target>> {
        let opening = self.config.to.open(self.cx, self.saved.as_ref());
        with_timeout(self.cx.timeout, "the target", opening).await
    }

    /// Returns the keys with conflicts.
    async fn write_batch(&mut self, batch: &Batch, source: &mut dyn Source) -> Result<Vec<Bytes>> {
        self.handle_rejections(&batch.rejected)?;
        let mut conflicts = Vec::new();
        for changes in batch.changes.chunks(self.config.to.changes_per_write_max()) {
            let earlier = self.cx.progress.counts().blocked_since;
            self.cx.progress.update(|it| it.blocked_since = earlier.or(Some(Instant::now())));
            let outcome = self.write_attended(changes, source).await?;
            self.cx.progress.update(|counts| counts.blocked_since = earlier);
            let rejected = outcome.rejected.into_iter().filter_map(|rejected| rejected.key);
            rejected.for_each(|key| source.note_rejection(&key));
            conflicts.extend(outcome.conflicts);
        }
        Ok(conflicts)
    }

    /// Writes for as long as the source allows it. The process can be suspended at any point, so
    /// only a check after a step shows that the step was allowed.
    async fn write_attended(
        &mut self,
        changes: &[Change],
        source: &mut dyn Source,
    ) -> Result<WriteOutcome> {
        let mut was_late = false;
        let result = {
            let (mut attending, mut writing) =
                (source.attend(), pin!(self.write_with_retries(changes)));
            std::future::poll_fn(|task| {
                if let Poll::Ready(error) = attending.as_mut().poll(task) {
                    return Poll::Ready(Err(error));
                }
                let step = writing.as_mut().poll(task);
                let Poll::Ready(error) = attending.as_mut().poll(task) else { return step };
                was_late = true;
                Poll::Ready(Err(error))
            })
            .await
        };
        let retractions = if was_late { source.retract(changes) } else { Vec::new() };
        if !retractions.is_empty() {
            let (name, count) = (&self.cx.name, retractions.len());
            tracing::warn!("{name}: deleting {count} keys, whose values were written too late");
            self.write_with_retries(&retractions).await?;
        }
        result
    }

    async fn write_with_retries(&mut self, changes: &[Change]) -> Result<WriteOutcome> {
        let mut backoff = Backoff::new(self.config.retry_for());
        let mut unconfirmed = changes;
        let outcome = loop {
            match self.write(&mut unconfirmed).await {
                Ok(outcome) => break outcome,
                Err(error) => backoff.wait(error, self.cx).await?,
            }
        };
        backoff.reset(self.cx);
        self.handle_rejections(&outcome.rejected)?;
        let bytes: usize = changes.iter().map(Change::bytes).sum();
        self.cx.progress.update(|counts| {
            counts.changes += changes.len() as u64;
            counts.bytes += bytes as u64;
            counts.superseded += outcome.superseded;
        });
        Ok(outcome)
    }

    /// Makes one attempt to write. After an error, `changes` is the part that must be repeated.
    async fn write(&mut self, changes: &mut &[Change]) -> Result<WriteOutcome> {
        if self.cx.dry_run {
            let printed = std::io::stdout().write_all(&json::lines(changes));
            return printed.map(|()| WriteOutcome::default()).or_stop("cannot print");
        }
        let mut target = match self.target.take() {
            Some(target) => target,
            None => self.open_target().await?,
        };
        target.wait_for_room(changes).await;
        let outcome = with_timeout(self.cx.timeout, "the target", target.write(changes)).await;
        let outcome = outcome.inspect_err(|_| *changes = &changes[target.confirmed()..])?;
        self.target = Some(target);
        Ok(outcome)
    }

    fn handle_rejections(&self, rejected: &[Rejection]) -> Result<()> {
        for Rejection { origin, reason, .. } in rejected.iter().take(REJECTIONS_LOGGED_MAX) {
            if self.config.on_error == ErrorPolicy::Stop {
                let advice = "Correct this and start again, or set on_error = \"skip\"";
                return Err(Error::fatal(format!("{origin}: {reason}. {advice}")));
            }
            tracing::warn!("{}: skipped {origin}: {reason}", self.cx.name);
        }
        self.cx.progress.update(|counts| counts.skipped += rejected.len() as u64);
        Ok(())
    }
}
