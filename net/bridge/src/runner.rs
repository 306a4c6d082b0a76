//! The loop of one pipeline: read, write, save the position, commit. Meanwhile it watches the
//! target for gaps.
//!
//! A crash between any two steps repeats changes and never loses one, so the bridge needs no
//! orderly shutdown.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::Value;
use tokio::sync::Notify;

use crate::backoff::Backoff;
use crate::checkpoint::{Checkpoint, CheckpointFile};
use crate::config::PipelineConfig;
use crate::delivery::Delivery;
use crate::error::{ErrorContext, Result, with_timeout};
use crate::gap::{Gap, GapKind};
use crate::pipeline::{LaterStep, PipelineContext, Source, TargetWatch};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Runs one pipeline, and reopens its ends after transient errors.
pub(crate) struct Runner<'a> {
    config: &'a PipelineConfig,
    cx: &'a PipelineContext,
    /// `None` in a dry run.
    file: Option<Arc<CheckpointFile>>,
    checkpoint: RefCell<Checkpoint>,
    /// The mark of the target after a gap. The checkpoint keeps the earlier one until it has the
    /// repair too, so that a crash finds the gap again.
    unsaved_mark: RefCell<Option<Value>>,
}

/// The newest position that waits for a [`Target::syncer`](crate::pipeline::Target::syncer), with
/// that step and the source's commit.
#[derive(Default)]
struct UnsyncedPosition {
    newest: RefCell<Option<(Value, LaterStep, Option<LaterStep>)>>,
    changed: Notify,
}

/// Why a transfer has ended without an error.
enum TransferEnd {
    Complete,
    GapInTarget,
}

impl<'a> Runner<'a> {
    pub(crate) fn new(
        config: &'a PipelineConfig,
        cx: &'a PipelineContext,
        file: Option<CheckpointFile>,
        checkpoint: Checkpoint,
    ) -> Self {
        let file = file.map(Arc::new);
        Self { config, cx, file, checkpoint: checkpoint.into(), unsaved_mark: None.into() }
    }

    /// Opens the target and the source once, without retries.
    pub(crate) async fn check(&self) -> Result<()> {
        Delivery::open(self.config, self.cx, None).await?;
        self.open_source().await.map(drop)
    }

    /// Runs until the source ends, and then removes the checkpoint.
    pub(crate) async fn run(self) -> Result<()> {
        let mut backoff = Backoff::new(self.config.retry_for());
        loop {
            match self.transfer(&mut backoff).await {
                Ok(TransferEnd::Complete) => break,
                Ok(TransferEnd::GapInTarget) => {}
                Err(error) => {
                    self.cx.progress.update(|it| *it.blocked_since.get_or_insert(Instant::now()));
                    backoff.wait(error, self.cx).await?;
                }
            }
        }
        self.cx.progress.update(|counts| counts.is_incomplete = false);
        Ok(())
    }

    async fn open_source(&self) -> Result<Box<dyn Source>> {
        let position = self.checkpoint.borrow().source.clone();
        let opening = self.config.from.open(self.cx, position.as_ref(), &self.config.to);
        match self.config.from.may_open_slowly() {
            true => opening.await,
            false => with_timeout(self.cx.timeout, "the source", opening).await,
        }
    }

    /// Opens both ends, and transfers batches until the source ends, or one of the ends fails.
    async fn transfer(&self, backoff: &mut Backoff) -> Result<TransferEnd> {
        let (config, cx, saved) = (self.config, self.cx, self.checkpoint.borrow().target.clone());
        // A target with a position must return to the checkpoint together with the source.
        let mut delivery = Delivery::open(config, cx, saved).await?;
        let is_watched = !cx.dry_run && !config.from.is_finite();
        let mut watch = if is_watched { config.to.watch(cx) } else { None };
        self.unsaved_mark.take();
        let gap = match &mut watch {
            Some(watch) => self.look(watch.as_mut()).await?,
            None => None,
        };
        let mut repair = None;
        if let Some((gap, mark)) = gap {
            repair = Some(cx.handle_gap(&gap, config.from.on_gap(gap.kind))?);
            self.unsaved_mark.replace(Some(mark));
        }
        let mut source = self.open_source().await?;
        repair.into_iter().for_each(|repair| source.repair(repair));
        self.save(source.initial_position(), delivery.take_position())?;
        source.activate().await?;
        tracing::info!("{}: running", cx.name);
        cx.progress.update(|counts| {
            counts.is_up = true;
            counts.is_incomplete = source.is_finite();
        });
        let unsynced = UnsyncedPosition::default();
        let moving = self.move_batches(source.as_mut(), &mut delivery, &unsynced, backoff);
        tokio::select! {
            result = moving => result?,
            result = self.save_in_background(&unsynced) => result?,
            result = self.wait_for_gap(watch) => return result.map(|()| TransferEnd::GapInTarget),
        }
        if let Some(file) = &self.file {
            // Remove the checkpoint first, because a finished output cannot be resumed.
            file.remove()?;
            delivery.finish().await?;
        }
        Ok(TransferEnd::Complete)
    }

    /// Returns the target's gap and its new mark. If there is no gap, stores the new mark instead.
    async fn look(&self, watch: &mut dyn TargetWatch) -> Result<Option<(Gap, Value)>> {
        let saved = || self.checkpoint.borrow().target.clone();
        let known = self.unsaved_mark.borrow().clone().or_else(saved);
        let (mark, gap) =
            with_timeout(self.cx.timeout, "the target", watch.look(known.as_ref())).await?;
        self.cx.progress.update(|counts| counts.target_seen_at = Some(Instant::now()));
        // A pipeline that only invalidates keys need not restore the records that are lost.
        let matters =
            |gap: &Gap| gap.kind != GapKind::LostRecords || self.config.from.fills_target();
        if let Some(gap) = gap.filter(matters) {
            return Ok(Some((gap, mark)));
        }
        match &mut *self.unsaved_mark.borrow_mut() {
            Some(unsaved) => *unsaved = mark,
            None => self.save(None, Some(mark))?,
        }
        Ok(None)
    }

    /// Only logs transient errors, because returning one would also close the source.
    async fn wait_for_gap(&self, watch: Option<Box<dyn TargetWatch>>) -> Result<()> {
        let Some(mut watch) = watch else { return std::future::pending().await };
        let mut is_failing = false;
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            match self.look(watch.as_mut()).await {
                Ok(Some(_)) => return Ok(()),
                Ok(None) => is_failing = false,
                Err(error) if !error.is_transient() => return Err(error),
                Err(_) if std::mem::replace(&mut is_failing, true) => {}
                Err(error) => tracing::warn!("{}: cannot watch the target: {error}", self.cx.name),
            }
        }
    }

    async fn move_batches(
        &self,
        source: &mut dyn Source,
        delivery: &mut Delivery<'_>,
        unsynced: &UnsyncedPosition,
        backoff: &mut Backoff,
    ) -> Result<()> {
        let cx = self.cx;
        let mut note_progress = || {
            backoff.reset(cx);
            cx.progress.update(|counts| counts.blocked_since = None);
        };
        if source.has_progressed() {
            cx.progress.update(|counts| counts.blocked_since = None);
        }
        loop {
            let waiting_since = Instant::now();
            let batch = source.read().await;
            // A source that stayed connected for two timeouts was healthy.
            if waiting_since.elapsed() > cx.timeout * 2 && source.has_progressed() {
                note_progress();
            }
            let Some(batch) = batch? else { return Ok(()) };
            delivery.deliver(&batch, source).await?;
            // A finite source makes durable progress only when it reports a position. Other sources
            // may store their position at the peer.
            let is_durable = batch.position.is_some() || !source.is_finite();
            if let Some(sync) = delivery.syncer() {
                if let Some(position) = batch.position {
                    unsynced.newest.replace(Some((position, sync, source.committer())));
                    unsynced.changed.notify_one();
                }
            } else {
                if is_durable {
                    let new_mark = batch.position.as_ref().and_then(|_| self.unsaved_mark.take());
                    let target = delivery.take_position().or(new_mark);
                    self.save(batch.position, target)?;
                }
                if !cx.dry_run {
                    with_timeout(cx.timeout, "the source", source.commit()).await?;
                }
            }
            if is_durable && source.has_progressed() {
                note_progress();
            }
        }
    }

    /// Syncs the target, saves the position and commits it, without delaying the next batches.
    /// Returns only after an error.
    async fn save_in_background(&self, unsynced: &UnsyncedPosition) -> Result<()> {
        let run = async |step| tokio::task::spawn_blocking(step).await.or_stop("cannot save")?;
        loop {
            unsynced.changed.notified().await;
            let Some((position, sync, commit)) = unsynced.newest.take() else { continue };
            run(sync).await?;
            if let Some(write) = self.stage(Some(position), self.unsaved_mark.take()) {
                run(write).await?;
            }
            commit.map_or(Ok(()), |commit| commit())?;
        }
    }

    /// `None` keeps the saved state of that end.
    fn save(&self, source: Option<Value>, target: Option<Value>) -> Result<()> {
        self.stage(source, target).map_or(Ok(()), |write| write())
    }

    /// Like [`Self::save`], but returns the write to the disk, if one is needed.
    fn stage(&self, source: Option<Value>, target: Option<Value>) -> Option<LaterStep> {
        let mut saved = self.checkpoint.borrow_mut();
        let checkpoint = Checkpoint {
            fingerprint: saved.fingerprint,
            source: source.or_else(|| saved.source.clone()),
            target: target.or_else(|| saved.target.clone()),
        };
        let is_binding = checkpoint.target.is_some() || !self.config.from.is_finite();
        let is_new = std::mem::replace(&mut *saved, checkpoint) != *saved;
        let file = self.file.clone().filter(|_| is_new)?;
        file.stage(saved.clone());
        Some(Box::new(move || file.save(is_binding)))
    }
}
