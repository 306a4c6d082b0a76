//! The counters of a pipeline, for the log and the metrics.

use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The ends are watched once per second, so a shorter time is no sign of a stall.
const STALL_MIN: Duration = Duration::from_millis(2500);
/// For how long a refused version shows in the health of a pipeline.
const CLOCK_PROBLEM_TIME: Duration = Duration::from_secs(60);

/// The counters of one pipeline, shared between threads. They are updated once per batch.
#[derive(Default)]
pub(crate) struct Progress(Mutex<PipelineCounts>);

/// A snapshot of a pipeline's counters and state. The counters start with the process.
#[derive(Clone, Copy, Default)]
pub(crate) struct PipelineCounts {
    /// Changes that the target has answered, whether it applied them or not.
    pub(crate) changes: u64,
    pub(crate) bytes: u64,
    pub(crate) superseded: u64,
    pub(crate) skipped: u64,
    /// Values that were not written to a table, because they had expired when they were read.
    pub(crate) expired: u64,
    /// Values that were not cached, because a floor of packed delete markers covers them, or
    /// because another site has refused them.
    pub(crate) refused: u64,
    pub(crate) retries: u64,
    pub(crate) gaps: u64,
    /// The completed and the total number of parts, for a source that reads ranges or files.
    pub(crate) parts: (usize, usize),
    /// The age of the last batch when the target confirmed it, if the source knows it.
    pub(crate) lag: Option<Duration>,
    /// The start of the write that is in progress, or of a series of failures.
    pub(crate) blocked_since: Option<Instant>,
    /// The last time at which the source advanced or had nothing unread, if it can tell.
    pub(crate) source_moved_at: Option<Instant>,
    /// The last time at which the target answered its watch, if it has one.
    pub(crate) target_seen_at: Option<Instant>,
    pub(crate) is_up: bool,
    pub(crate) has_failed: bool,
    /// The source is finite, and has not reached its end yet.
    pub(crate) is_incomplete: bool,
    pub(crate) site: Option<SiteCounts>,
}

/// The state of a pipeline to another site.
#[derive(Clone, Copy, Default)]
pub(crate) struct SiteCounts {
    /// The bytes that the other site still needs, and the age of the oldest ones that it lacks.
    pub(crate) spool_bytes: u64,
    pub(crate) spool_age: Duration,
    pub(crate) spool_bytes_max: u64,
    /// The spool takes nothing more.
    pub(crate) is_full: bool,
    /// Values that only removed older ones, for lack of room in the spool or at the other site.
    pub(crate) dropped_values: u64,
    pub(crate) is_connected: bool,
    pub(crate) replied_at: Option<Instant>,
    /// When the other site last refused a version because it was ahead of its clock.
    pub(crate) ahead_at: Option<Instant>,
}

impl SiteCounts {
    /// Why the other site does not get all changes. Silence counts after `stall_max`.
    pub(crate) fn problem(&self, now: Instant, stall_max: Duration) -> Option<&'static str> {
        let is_silent = self.replied_at.is_some_and(|at| now - at > stall_max.max(STALL_MIN));
        [
            (self.is_full, "the spool is full"),
            (!self.is_connected || is_silent, "the other site does not take its changes"),
            (self.spool_bytes >= self.spool_bytes_max, "the spool has reached spool_max"),
            (
                self.ahead_at.is_some_and(|at| now - at < CLOCK_PROBLEM_TIME),
                "the clocks of the sites differ by more than an hour",
            ),
        ]
        .into_iter()
        .find_map(|(applies, problem)| applies.then_some(problem))
    }
}

impl Progress {
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut PipelineCounts) -> T) -> T {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn counts(&self) -> PipelineCounts {
        self.update(|counts| *counts)
    }
}

impl PipelineCounts {
    /// For how long the pipeline has made no progress, although it may have work.
    pub(crate) fn stall(&self, now: Instant) -> Duration {
        let times = [self.blocked_since, self.source_moved_at, self.target_seen_at];
        let stall = times.into_iter().flatten().min().map_or(Duration::ZERO, |since| now - since);
        if stall < STALL_MIN { Duration::ZERO } else { stall }
    }

    /// The lag including a stall, or `None` while neither is known.
    pub(crate) fn total_lag(&self, now: Instant) -> Option<Duration> {
        let stall = self.stall(now);
        let lag = self.site.map(|site| site.spool_age + self.lag.unwrap_or_default()).or(self.lag);
        lag.map(|lag| lag + stall).or((!stall.is_zero()).then_some(stall))
    }
}

impl fmt::Display for PipelineCounts {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { changes, superseded, skipped, parts: (done, parts), .. } = self;
        let mebibytes = self.bytes as f64 / f64::from(1 << 20);
        write!(formatter, "{changes} changes ({mebibytes:.1} MiB)")?;
        write!(formatter, ", {superseded} superseded, {skipped} skipped")?;
        if self.expired > 0 {
            write!(formatter, ", {} expired before being written", self.expired)?;
        }
        if let Some(SiteCounts { spool_bytes, .. }) = self.site {
            write!(formatter, ", {} refused, {spool_bytes} bytes in the spool", self.refused)?;
        } else if self.refused > 0 {
            write!(formatter, ", {} refused by packed delete markers", self.refused)?;
        }
        if *parts > 1 {
            write!(formatter, ", {done} of {parts} parts")?;
        }
        Ok(())
    }
}
