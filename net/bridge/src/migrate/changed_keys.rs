//! The queue of keys that the old servers have reported as changed and that are not copied yet.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use ringcache_engine::limits::KEY_BYTES_MAX;
use tokio::sync::Notify;

/// The memory that a queued key needs in addition to its bytes.
const KEY_OVERHEAD_BYTES: usize = 192;

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct ChangeReport {
    pub key: Bytes,
    pub server: u16,
    /// Otherwise a client has written or deleted the key.
    pub is_eviction: bool,
}

/// One server's end of the queue.
#[derive(Clone)]
pub(super) struct Reporter {
    pub queue: Arc<ChangedKeys>,
    pub server: u16,
}

impl Reporter {
    pub fn add(&self, key: Bytes, is_eviction: bool) {
        let report = ChangeReport { key, server: self.server, is_eviction };
        let mut state = self.queue.lock_and_notify();
        if report.key.len() > KEY_BYTES_MAX || state.queued.contains(&report) {
            return;
        }
        if state.bytes >= self.queue.bytes_max {
            drop(state);
            return self.note_gap();
        }
        state.bytes += report.key.len() + KEY_OVERHEAD_BYTES;
        state.queued.insert(report.clone());
        state.queue.push_back(report);
    }

    /// Records a gap: reports were lost, or the server was flushed, so any key may have changed.
    pub fn note_gap(&self) {
        self.queue.lock_and_notify().gaps.insert(self.server);
        self.queue.gaps.notify_one();
    }

    /// Records that the connection with the reports has closed.
    pub fn close(&self) {
        self.queue.lock_and_notify().closed = Some(self.server);
    }
}

/// A bounded queue without duplicates. An overflow is recorded as a gap.
pub(super) struct ChangedKeys {
    bytes_max: usize,
    state: Mutex<State>,
    reports: Notify,
    gaps: Notify,
}

#[derive(Default)]
struct State {
    queue: VecDeque<ChangeReport>,
    queued: HashSet<ChangeReport>,
    bytes: usize,
    gaps: BTreeSet<u16>,
    closed: Option<u16>,
}

impl ChangedKeys {
    /// Creates a queue that uses about `bytes_max` of memory at most.
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, state: Mutex::default(), reports: Notify::new(), gaps: Notify::new() }
    }

    /// Whether there is a gap that has not been taken.
    pub fn has_gap(&self) -> bool {
        !self.lock().gaps.is_empty()
    }

    pub async fn wait_for_gap(&self) {
        while !self.has_gap() {
            self.gaps.notified().await;
        }
    }

    /// Removes and returns up to `limit` of the oldest reports.
    pub fn take(&self, limit: usize) -> Vec<ChangeReport> {
        let State { queue, queued, bytes, .. } = &mut *self.lock();
        let reports: Vec<_> = queue.drain(..limit.min(queue.len())).collect();
        for report in &reports {
            queued.remove(report);
            *bytes -= report.key.len() + KEY_OVERHEAD_BYTES;
        }
        reports
    }

    /// Returns a server whose connection with the reports has closed.
    pub fn closed(&self) -> Option<u16> {
        self.lock().closed
    }

    pub fn len(&self) -> usize {
        self.lock().queue.len()
    }

    /// The servers that had a gap since the last call.
    pub fn take_gaps(&self) -> BTreeSet<u16> {
        std::mem::take(&mut self.lock().gaps)
    }

    /// Waits for a key, a gap or the close. Returns at once if there was one since the last call.
    pub async fn wait_for_report(&self) {
        self.reports.notified().await;
    }

    fn lock_and_notify(&self) -> MutexGuard<'_, State> {
        let state = self.lock();
        self.reports.notify_one();
        state
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_is_bounded_in_bytes() {
        let changed = Arc::new(ChangedKeys::new(2 * (200 + KEY_OVERHEAD_BYTES)));
        let reporter = Reporter { queue: Arc::clone(&changed), server: 7 };
        let add = |byte| reporter.add(vec![byte; 200].into(), false);
        for _ in 0..2 {
            [1, 2, 1].into_iter().for_each(add);
            assert!(!changed.has_gap());
            add(3);
            assert_eq!(changed.take_gaps(), [7].into());
            assert!(changed.take(9).iter().map(|report| report.key[0]).eq([1, 2]));
        }
    }
}
