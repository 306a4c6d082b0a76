//! A finite source that several threads read ahead of the target. It is divided into parts, such as
//! files or ranges of rows, and each thread reads one part at a time.

use std::collections::BTreeMap;
use std::num::NonZeroU8;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::change::{BATCH_BYTES_MAX, Batch, Change};
use crate::error::{Error, ErrorContext, Result};
use crate::pipeline::{PipelineContext, Source, block_on, spawn_thread};

/// The capacity of the queue to the target. Each thread holds one more batch.
const QUEUED_BATCHES: usize = 4;
/// The size of the queued batches and of the one that is being written. A larger batch goes alone.
const QUEUED_BYTES_MAX: usize = 4 * BATCH_BYTES_MAX;
/// A thread needs several times the size of a row for its buffers, so their number is limited.
const THREADS_MAX: usize = 8;
/// The size of the batches that all threads fill, together.
const FILLING_BYTES_MAX: usize = BATCH_BYTES_MAX;
/// A checkpoint costs a disk flush, so not every batch has one.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(200);

/// Reads the parts of a source. Each call runs on a dedicated thread, and may block.
#[async_trait(?Send)]
pub(crate) trait PartReader: Send + Sync {
    /// Reads part `sink.part`, starting at `sink.offset`.
    async fn read(&self, sink: &mut PartSink) -> Result<()>;

    /// Describes what the calls of [`Self::read`] wait for. It runs on the pipeline's thread.
    async fn activity(&self) -> Option<String> {
        None
    }
}

/// The position of a [`PrefetchedSource`].
#[derive(Serialize, Deserialize)]
pub(crate) struct PartsPosition {
    /// A description of the parts, in a format that the source chooses.
    pub(crate) plan: Value,
    parts: usize,
    /// The offset at which each unfinished part resumes.
    remaining: BTreeMap<usize, u64>,
}

impl PartsPosition {
    pub(crate) fn new(plan: Value, parts: usize) -> Self {
        Self { plan, parts, remaining: (0..parts).map(|part| (part, 0)).collect() }
    }

    pub(crate) fn parse(saved: Option<&Value>) -> Result<Option<Self>> {
        saved.map(Self::deserialize).transpose().or_stop("invalid checkpoint (add --restart)")
    }
}

struct PartBatch {
    part: usize,
    /// `None` at the end of the part.
    offset: Option<u64>,
    batch: Batch,
    room: OwnedSemaphorePermit,
}

/// Collects the changes of one part.
pub(crate) struct PartSink {
    pub(crate) part: usize,
    /// The offset at which the part resumes after the changes added so far. The reader chooses the
    /// unit. A reader that cannot resume within a part leaves it at 0.
    pub(crate) offset: u64,
    batch: Batch,
    batch_bytes_max: usize,
    /// One permit for each free byte of [`QUEUED_BYTES_MAX`].
    room: Arc<Semaphore>,
    queue: mpsc::Sender<Result<PartBatch>>,
}

impl PartSink {
    /// Like [`Batch::add`], but waits while the queue to the target is full.
    ///
    /// Errors: the source was dropped.
    pub(crate) async fn add(
        &mut self,
        change: Result<Change, String>,
        origin: impl FnOnce() -> String,
    ) -> Result<()> {
        self.batch.add(change, origin);
        if self.batch.is_full() || self.batch.bytes >= self.batch_bytes_max {
            self.send(Some(self.offset)).await?;
        }
        Ok(())
    }

    async fn send(&mut self, offset: Option<u64>) -> Result<()> {
        let changes = Vec::with_capacity(self.batch.changes.len());
        let batch = std::mem::replace(&mut self.batch, Batch { changes, ..Batch::default() });
        let bytes = batch.bytes.min(QUEUED_BYTES_MAX) as u32;
        let room = self.room.clone().acquire_many_owned(bytes).await.or_stop("stopped")?;
        self.queue
            .send(Ok(PartBatch { part: self.part, offset, batch, room }))
            .await
            .or_stop("stopped")
    }
}

/// The [`Source`] for a [`PartReader`]. Its threads start with the first read, and end when it is
/// dropped.
pub(crate) struct PrefetchedSource {
    cx: PipelineContext,
    reader: Arc<dyn PartReader>,
    threads: usize,
    position: PartsPosition,
    checkpointed_at: Option<Instant>,
    queue: Option<mpsc::Receiver<Result<PartBatch>>>,
    /// The share of the batch that was returned last.
    room: Option<OwnedSemaphorePermit>,
}

impl PrefetchedSource {
    pub(crate) fn open(
        cx: &PipelineContext,
        reader: impl PartReader + 'static,
        threads: usize,
        position: PartsPosition,
    ) -> Box<dyn Source> {
        let (cx, reader) = (cx.clone(), Arc::new(reader));
        Box::new(Self {
            cx,
            reader,
            threads,
            position,
            checkpointed_at: None,
            queue: None,
            room: None,
        })
    }

    fn start(&self) -> Result<mpsc::Receiver<Result<PartBatch>>> {
        let (queue, receiver) = mpsc::channel(QUEUED_BATCHES);
        let parts = Arc::new(Mutex::new(self.position.remaining.clone()));
        let threads = self.threads.min(self.position.remaining.len());
        let room = Arc::new(Semaphore::new(QUEUED_BYTES_MAX));
        for _ in 0..threads {
            let room = room.clone();
            let (reader, parts, queue) = (self.reader.clone(), parts.clone(), queue.clone());
            spawn_thread(&self.cx.name, move || {
                let mut sink = PartSink {
                    part: 0,
                    offset: 0,
                    batch: Batch::default(),
                    batch_bytes_max: FILLING_BYTES_MAX / threads,
                    room,
                    queue: queue.clone(),
                };
                let next_part = || parts.lock().ok()?.pop_first();
                let reading = async {
                    while let Some(next) = next_part() {
                        (sink.part, sink.offset) = next;
                        reader.read(&mut sink).await?;
                        sink.send(None).await?;
                    }
                    Ok(())
                };
                // A reader that waits for its peer must end with the source too.
                let result = block_on(async {
                    tokio::select! {
                        result = reading => result,
                        () = queue.closed() => Ok(()),
                    }
                });
                if let Err(error) = result {
                    // If the source was dropped, nobody needs the error.
                    let _ = sink.queue.blocking_send(Err(error));
                }
            })?;
        }
        Ok(receiver)
    }
}

#[async_trait(?Send)]
impl Source for PrefetchedSource {
    async fn read(&mut self) -> Result<Option<Batch>> {
        self.room = None;
        if self.position.remaining.is_empty() {
            return Ok(None);
        }
        let queue = match &mut self.queue {
            Some(queue) => queue,
            None => self.queue.insert(self.start()?),
        };
        let Ok(received) = tokio::time::timeout(self.cx.timeout, queue.recv()).await else {
            // A query can take arbitrarily long to return a row. A retry would only add load.
            log_wait(&self.cx, self.reader.activity()).await;
            return Ok(Some(Batch::default()));
        };
        let PartBatch { part, offset, mut batch, room } =
            received.ok_or_else(|| Error::fatal("a reading thread crashed"))??;
        self.room = Some(room);
        let PartsPosition { parts, remaining, .. } = &mut self.position;
        let before = match offset {
            Some(offset) => remaining.insert(part, offset),
            None => remaining.remove(&part),
        };
        let done = parts.saturating_sub(remaining.len());
        self.cx.progress.update(|counts| counts.parts = (done, *parts));
        let is_due = self.checkpointed_at.is_none_or(|at| at.elapsed() >= CHECKPOINT_INTERVAL);
        if before != offset && is_due {
            batch.position = serde_json::to_value(&self.position).ok();
            self.checkpointed_at = Some(Instant::now());
        }
        Ok(Some(batch))
    }

    fn is_finite(&self) -> bool {
        true
    }
}

/// Logs that the source is silent, with the reason if `activity` finds one in time.
pub(crate) async fn log_wait(cx: &PipelineContext, activity: impl Future<Output = Option<String>>) {
    let activity = tokio::time::timeout(cx.timeout, activity).await.ok().flatten();
    let reason = activity.map(|activity| format!(": {activity}")).unwrap_or_default();
    tracing::warn!("{}: still waiting for the source{reason}", cx.name);
}

/// The number of threads for the `parallel` setting: at most eight. The default is one per core, at
/// most four.
pub(crate) fn threads(parallel: Option<NonZeroU8>) -> usize {
    let cores = || std::thread::available_parallelism().map_or(1, usize::from);
    parallel.map_or_else(|| cores().min(4), |parallel| THREADS_MAX.min(parallel.get().into()))
}
