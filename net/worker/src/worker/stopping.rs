//! Decides when a worker may exit: after its last replies have been sent and its last writes have
//! been replicated.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::shared::WorkerShared;

/// Time limit for the last replies when the node stops.
const STOP_TIME_MAX: Duration = Duration::from_secs(5);
/// The last writes are no longer sent when no replica has advanced for this time.
const LINK_IDLE_MAX: Duration = Duration::from_secs(1);
/// Time limit for sending the last writes to replicas that advance.
const STOP_TIME_OF_LINKS: Duration = Duration::from_secs(20);

/// A shutdown in progress.
pub(super) struct Shutdown {
    began: Instant,
    /// Whether `WorkerShared::draining` no longer counts this worker.
    is_drained: bool,
    /// The progress of the links, and when it has last changed.
    advanced: (u64, Duration),
}

impl Shutdown {
    pub fn begin() -> Self {
        Self { began: Instant::now(), is_drained: false, advanced: Default::default() }
    }

    /// Whether this worker may exit: all workers have sent their last replies and replicas have the
    /// last write, or the time limit has passed. Until then it executes other workers' writes.
    pub fn is_over(
        &mut self,
        shared: &WorkerShared,
        is_drained: bool,
        link_progress: Option<u64>,
    ) -> bool {
        if is_drained && !std::mem::replace(&mut self.is_drained, true) {
            shared.draining.fetch_sub(1, Ordering::Relaxed);
        }
        let elapsed = self.began.elapsed();
        if let Some(progress) = link_progress.filter(|it| *it != self.advanced.0) {
            self.advanced = (progress, elapsed);
        }
        let links_end_at = STOP_TIME_OF_LINKS.min(self.advanced.1 + LINK_IDLE_MAX);
        let waits_for_links = link_progress.is_some() && elapsed < links_end_at;
        let has_replied = shared.draining.load(Ordering::Relaxed) == 0 || elapsed >= STOP_TIME_MAX;
        has_replied && !waits_for_links
    }
}
