//! Runs the jobs of one phase on several threads, logs their progress, and retries requests.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use super::options::TransferOptions;
use crate::backoff::Backoff;
use crate::error::{Error, ErrorContext, Result};
use crate::pipeline::{PipelineContext, block_on};

const LOG_INTERVAL: Duration = Duration::from_secs(2);

/// The retries of one series of failures.
pub(super) struct Retries {
    backoff: Backoff,
    cx: PipelineContext,
}

impl Retries {
    /// `name` precedes the warnings in the log.
    pub fn new(name: &str, options: &TransferOptions) -> Self {
        let (name, timeout) = (name.to_owned(), options.timeout());
        let cx = PipelineContext { name, dry_run: false, timeout, progress: <_>::default() };
        Self { backoff: Backoff::new(options.retry_for()), cx }
    }

    /// Sleeps until the next attempt is due. Errors: `error` is fatal, or `--retry-for` has passed.
    pub async fn wait(&mut self, error: Error) -> Result<()> {
        self.backoff.wait(error, &self.cx).await
    }

    pub fn reset(&mut self) {
        self.backoff.reset(&self.cx);
    }

    /// Repeats `attempt` after transient errors.
    pub async fn run<T>(&mut self, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        loop {
            match attempt().await {
                Ok(result) => {
                    self.reset();
                    return Ok(result);
                }
                Err(error) => self.wait(error).await?,
            }
        }
    }
}

/// A list of jobs, one for each part, that threads take in order.
pub(super) struct Phase<'p, J> {
    name: &'p str,
    jobs: &'p [J],
    next: AtomicUsize,
    done: AtomicUsize,
    bytes: AtomicU64,
    has_failed: AtomicBool,
}

impl<'p, J: Sync> Phase<'p, J> {
    pub fn new(name: &'p str, jobs: &'p [J]) -> Self {
        let (next, done, bytes, has_failed) = Default::default();
        Self { name, jobs, next, done, bytes, has_failed }
    }

    /// Returns the next job, unless all are taken or a thread has failed.
    pub fn next_job(&self) -> Option<&'p J> {
        self.jobs.get(self.next.fetch_add(1, Relaxed)).filter(|_| !self.has_failed.load(Relaxed))
    }

    pub fn count_job(&self) {
        self.done.fetch_add(1, Relaxed);
    }

    pub fn count_bytes(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// Runs `work` on up to `threads` threads, each with its own event loop, and blocks until all
    /// have returned. After an error the other threads finish the job that they have.
    pub fn run<T: Send>(
        &self,
        threads: u8,
        work: impl AsyncFn() -> Result<T> + Sync,
    ) -> Result<Vec<T>> {
        let (sender, results) = mpsc::channel();
        thread::scope(|scope| {
            for _ in 0..self.jobs.len().min(threads.into()) {
                let (sender, work) = (sender.clone(), &work);
                let run = move || {
                    let result = block_on(work());
                    self.has_failed.fetch_or(result.is_err(), Relaxed);
                    let _ = sender.send(result);
                };
                let thread = thread::Builder::new().name(self.name.to_owned());
                thread.spawn_scoped(scope, run).or_stop("cannot start a thread")?;
            }
            drop(sender);
            let (started, mut all) = (Instant::now(), Vec::new());
            loop {
                match results.recv_timeout(LOG_INTERVAL) {
                    Ok(result) => all.push(result),
                    Err(RecvTimeoutError::Timeout) => self.log_progress(started.elapsed()),
                    Err(RecvTimeoutError::Disconnected) => return all.into_iter().collect(),
                }
            }
        })
    }

    fn log_progress(&self, elapsed: Duration) {
        let (done, bytes) = (self.done.load(Relaxed), self.bytes.load(Relaxed));
        let rate = mebibytes((bytes as f64 / elapsed.as_secs_f64()) as u64);
        let (name, jobs) = (self.name, self.jobs.len());
        tracing::info!("{name}: {done} of {jobs} parts, {}, {rate}/s", mebibytes(bytes));
    }
}

/// Formats a size for a message.
pub(super) fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}
