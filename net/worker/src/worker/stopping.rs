//! Decides when a worker may exit: after its last replies have been sent and its last writes have
//! been replicated.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::shared::WorkerShared;

/// Time limit for the last replies when the node stops.
const STOP_TIME_MAX: Duration = Duration::from_secs(5);
/// Time limit for sending the last writes to replicas when the node stops.
const STOP_TIME_OF_LINKS: Duration = Duration::from_secs(1);

/// A shutdown in progress.
pub(super) struct Shutdown {
    began: Instant,
    /// Whether `WorkerShared::draining` no longer counts this worker.
    is_drained: bool,
}

impl Shutdown {
    pub fn begin() -> Self {
        Self { began: Instant::now(), is_drained: false }
    }

    /// Whether this worker may exit: all workers have sent their last replies and replicas have the
    /// last write, or the time limit has passed. Until then it executes other workers' writes.
    pub fn is_over(
        &mut self,
        shared: &WorkerShared,
        is_drained: bool,
        has_replicated: bool,
    ) -> bool {
        if is_drained && !std::mem::replace(&mut self.is_drained, true) {
            shared.draining.fetch_sub(1, Ordering::Relaxed);
        }
        let elapsed = self.began.elapsed();
        let waits_for_links = !has_replicated && elapsed < STOP_TIME_OF_LINKS;
        shared.draining.load(Ordering::Relaxed) == 0 && !waits_for_links || elapsed >= STOP_TIME_MAX
    }
}
