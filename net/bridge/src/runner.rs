//! The loop of one pipeline: read, write, save the position, commit.
//!
//! A crash between any two steps repeats changes and never loses one, so the bridge needs no
//! orderly shutdown.

use std::io::Write;
use std::time::Instant;

use bytes::Bytes;
use serde_json::Value;

use crate::backoff::Backoff;
use crate::change::{Batch, Change, Rejection};
use crate::checkpoint::{Checkpoint, CheckpointFile};
use crate::config::{ErrorPolicy, PipelineConfig};
use crate::error::{Error, ErrorContext, Result, with_timeout};
use crate::json;
use crate::pipeline::{PipelineContext, Source, Target, WriteOutcome};

/// The maximum number of times that keys with conflicts are read again. Then they stay deleted.
const REREADS_MAX: usize = 3;
/// The maximum number of rejections per batch that are logged. The rest are only counted.
const REJECTIONS_LOGGED_MAX: usize = 10;

/// Runs one pipeline, and reopens its ends after transient errors.
pub(crate) struct Runner<'a> {
    config: &'a PipelineConfig,
    cx: &'a PipelineContext,
    /// `None` in a dry run.
    file: Option<CheckpointFile>,
    checkpoint: Checkpoint,
    /// `None` after a failure.
    target: Option<Box<dyn Target>>,
}

impl<'a> Runner<'a> {
    pub(crate) fn new(
        config: &'a PipelineConfig,
        cx: &'a PipelineContext,
        file: Option<CheckpointFile>,
        checkpoint: Checkpoint,
    ) -> Self {
        Self { config, cx, file, checkpoint, target: None }
    }

    /// Opens the target and the source once, without retries.
    pub(crate) async fn check(&self) -> Result<()> {
        self.open_target().await?;
        self.open_source().await.map(drop)
    }

    /// Runs until the source ends, and then removes the checkpoint.
    pub(crate) async fn run(mut self) -> Result<()> {
        let mut backoff = Backoff::new(self.config.retry_for());
        while let Err(error) = self.transfer(&mut backoff).await {
            backoff.wait(error, self.cx).await?;
        }
        if let (Some(file), Some(target)) = (&self.file, &mut self.target) {
            // Remove the checkpoint first, because a finished output cannot be resumed.
            file.remove()?;
            target.finish().await?;
        }
        self.cx.progress.update(|counts| counts.is_incomplete = false);
        Ok(())
    }

    async fn open_source(&self) -> Result<Box<dyn Source>> {
        let opening =
            self.config.from.open(self.cx, self.checkpoint.source.as_ref(), &self.config.to);
        match self.config.from.may_open_slowly() {
            true => opening.await,
            false => with_timeout(self.cx.timeout, "the source", opening).await,
        }
    }

    async fn open_target(&self) -> Result<Box<dyn Target>> {
        let opening = self.config.to.open(self.cx, self.checkpoint.target.as_ref());
        with_timeout(self.cx.timeout, "the target", opening).await
    }

    /// Opens the source, and transfers its batches until it ends or fails.
    async fn transfer(&mut self, backoff: &mut Backoff) -> Result<()> {
        // A target with a position must return to the checkpoint together with the source.
        self.target = None;
        self.target = Some(self.open_target().await?);
        let mut source = self.open_source().await?;
        self.save(source.initial_position())?;
        source.activate().await?;
        tracing::info!("{}: running", self.cx.name);
        self.cx.progress.update(|counts| {
            counts.is_up = true;
            counts.is_incomplete = source.is_finite();
        });
        loop {
            let waiting_since = Instant::now();
            let batch = source.read().await;
            // A source that stayed connected for two timeouts was healthy: reset the backoff.
            if waiting_since.elapsed() > self.cx.timeout * 2 {
                backoff.reset(self.cx);
            }
            let Some(batch) = batch? else { return Ok(()) };
            self.process_batch(&batch, source.as_mut()).await?;
            // A finite source makes durable progress only when it reports a position. Other sources
            // may store their position at the peer, so every batch is progress.
            if batch.position.is_some() || !source.is_finite() {
                self.save(batch.position)?;
                backoff.reset(self.cx);
            }
            if !self.cx.dry_run {
                with_timeout(self.cx.timeout, "the source", source.commit()).await?;
            }
        }
    }

    /// Delivers a batch, and resolves its conflicts.
    async fn process_batch(&mut self, batch: &Batch, source: &mut dyn Source) -> Result<()> {
        let mut conflicts = self.deliver(batch, source).await?;
        for _ in 0..REREADS_MAX {
            if !conflicts.is_empty() {
                let again = with_timeout(self.cx.timeout, "the source", source.reread(&conflicts));
                conflicts = self.deliver(&again.await?, source).await?;
            }
        }
        Ok(())
    }

    /// Writes a batch. Returns the keys with conflicts.
    async fn deliver(&mut self, batch: &Batch, source: &mut dyn Source) -> Result<Vec<Bytes>> {
        self.handle_rejections(&batch.rejected)?;
        let mut conflicts = Vec::new();
        for changes in batch.changes.chunks(self.config.to.changes_per_write_max()) {
            let outcome = self.write_with_retries(changes).await?;
            let rejected = outcome.rejected.into_iter().filter_map(|rejected| rejected.key);
            rejected.for_each(|key| source.note_rejection(&key));
            conflicts.extend(outcome.conflicts);
        }
        Ok(conflicts)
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

    fn save(&mut self, position: Option<Value>) -> Result<()> {
        let checkpoint = Checkpoint {
            fingerprint: self.checkpoint.fingerprint,
            source: position.or_else(|| self.checkpoint.source.clone()),
            target: self.target.as_ref().and_then(|target| target.position()),
        };
        if let Some(file) = self.file.as_ref().filter(|_| checkpoint != self.checkpoint) {
            file.save(&checkpoint)?;
        }
        self.checkpoint = checkpoint;
        Ok(())
    }
}
