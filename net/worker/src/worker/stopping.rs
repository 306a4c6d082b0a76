//! Stops a worker after its last replies have been sent and its last writes have been replicated.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::Worker;
use super::connections::Phase;

/// Time limit for the last replies when the node stops.
const STOP_TIME_MAX: Duration = Duration::from_secs(5);
/// Time limit for sending the last writes to replicas when the node stops.
const STOP_TIME_OF_LINKS: Duration = Duration::from_secs(1);

/// A shutdown in progress.
pub(super) struct Shutdown {
    deadline: Instant,
    /// Whether `WorkerShared::draining` no longer counts this worker.
    is_drained: bool,
}

impl Worker {
    /// Stops accepting connections and requests.
    pub(super) fn start_shutdown(&mut self) {
        self.shutdown =
            Some(Shutdown { deadline: Instant::now() + STOP_TIME_MAX, is_drained: false });
        // Setting `stopping` does not always wake the other workers.
        self.wakers.wake_all();
        if let Some(acceptor) = &mut self.acceptor {
            acceptor.close(&mut self.driver, &self.local.shared.clients);
        }
        if let Some(datagrams) = &self.datagrams {
            datagrams.stop(&mut self.driver);
        }
        self.close_source_links();
        for connection_id in
            self.connections.connection_ids(|connection| connection.phase == Phase::Open)
        {
            self.end_input(connection_id);
        }
    }

    /// Whether this worker may exit: all workers have sent their last replies and replicas have the
    /// last write, or the time limit has passed. Until then it executes other workers' writes.
    pub(super) fn has_stopped(&mut self) -> bool {
        let Some(Shutdown { deadline, is_drained }) = &mut self.shutdown else { return false };
        let has_answered = self.connections.is_empty()
            && self.datagrams.as_ref().is_none_or(|datagrams| datagrams.is_drained());
        if !*is_drained && has_answered && self.local.outbox.is_idle() {
            *is_drained = true;
            self.local.shared.draining.fetch_sub(1, Ordering::Relaxed);
        }
        let left = deadline.saturating_duration_since(Instant::now());
        let waits_for_links = left > STOP_TIME_MAX - STOP_TIME_OF_LINKS;
        let may_stop =
            || !waits_for_links || self.links.as_ref().is_none_or(|links| links.may_stop());
        self.local.shared.draining.load(Ordering::Relaxed) == 0 && may_stop() || left.is_zero()
    }
}
