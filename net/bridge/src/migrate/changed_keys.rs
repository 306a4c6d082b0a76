//! The queue of keys that an old server has reported as changed and that are not copied yet.

use std::collections::{HashSet, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use ringcache_engine::limits::KEY_BYTES_MAX;
use tokio::sync::Notify;

use crate::error::{Error, Result};

/// Limits the queue to about 100 MiB.
const KEYS_MAX: usize = 1 << 18;

/// A bounded queue without duplicates. An overflow is recorded as a gap.
#[derive(Default)]
pub(super) struct ChangedKeys {
    state: Mutex<State>,
    reports: Notify,
    flushes: Notify,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Bytes>,
    queued: HashSet<Bytes>,
    has_gap: bool,
    is_closed: bool,
}

impl ChangedKeys {
    pub fn add(&self, key: Bytes) {
        let mut state = self.lock_and_notify();
        if state.queue.len() >= KEYS_MAX {
            state.has_gap = true;
        } else if key.len() <= KEY_BYTES_MAX && state.queued.insert(key.clone()) {
            state.queue.push_back(key);
        }
    }

    /// Records a gap: reports were lost, so any key may have changed.
    pub fn note_gap(&self) {
        self.lock_and_notify().has_gap = true;
    }

    /// Records that the server has deleted all keys.
    pub fn note_flush(&self) {
        self.flushes.notify_one();
    }

    /// Waits for a flush. Returns at once if there was one since the last call.
    pub async fn wait_for_flush(&self) {
        self.flushes.notified().await;
    }

    /// Records that the connection with the reports has closed.
    pub fn close(&self) {
        self.lock_and_notify().is_closed = true;
    }

    /// Removes and returns up to `limit` of the oldest keys.
    ///
    /// Errors: the connection with the reports has closed.
    pub fn take(&self, limit: usize) -> Result<Vec<Bytes>> {
        let State { queue, queued, is_closed: false, .. } = &mut *self.lock() else {
            return Err(Error::transient("the old server has closed the connection"));
        };
        Ok(queue.drain(..limit.min(queue.len())).filter(|key| queued.remove(key)).collect())
    }

    pub fn len(&self) -> usize {
        self.lock().queue.len()
    }

    /// Whether there was a gap since the last call.
    pub fn take_gap(&self) -> bool {
        std::mem::take(&mut self.lock().has_gap)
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
