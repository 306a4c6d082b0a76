//! The queue of keys that an old server has reported as changed and that are not copied yet.

use std::collections::{HashSet, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use ringcache_engine::limits::KEY_BYTES_MAX;
use tokio::sync::Notify;

use crate::error::{Error, Result};

/// The memory that a queued key needs in addition to its bytes.
const KEY_OVERHEAD_BYTES: usize = 192;

/// A bounded queue without duplicates. An overflow is recorded as a gap.
pub(super) struct ChangedKeys {
    bytes_max: usize,
    state: Mutex<State>,
    reports: Notify,
    gaps: Notify,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Bytes>,
    queued: HashSet<Bytes>,
    bytes: usize,
    has_gap: bool,
    is_closed: bool,
}

impl ChangedKeys {
    /// Creates a queue that uses about `bytes_max` of memory at most.
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, state: Mutex::default(), reports: Notify::new(), gaps: Notify::new() }
    }

    pub fn add(&self, key: &[u8]) {
        let mut state = self.lock_and_notify();
        if key.len() > KEY_BYTES_MAX || state.queued.contains(key) {
            return;
        }
        if state.bytes >= self.bytes_max {
            state.has_gap = true;
            return self.gaps.notify_one();
        }
        let key = Bytes::copy_from_slice(key);
        state.bytes += key.len() + KEY_OVERHEAD_BYTES;
        state.queued.insert(key.clone());
        state.queue.push_back(key);
    }

    /// Records a gap: reports were lost, or the server was flushed, so any key may have changed.
    pub fn note_gap(&self) {
        self.lock_and_notify().has_gap = true;
        self.gaps.notify_one();
    }

    /// Waits until there is a gap that has not been taken.
    pub async fn wait_for_gap(&self) {
        while !self.lock().has_gap {
            self.gaps.notified().await;
        }
    }

    /// Records that the connection with the reports has closed.
    pub fn close(&self) {
        self.lock_and_notify().is_closed = true;
    }

    /// Removes and returns up to `limit` of the oldest keys.
    ///
    /// Errors: the connection with the reports has closed.
    pub fn take(&self, limit: usize) -> Result<Vec<Bytes>> {
        let State { queue, queued, bytes, is_closed: false, .. } = &mut *self.lock() else {
            return Err(Error::transient("the old server has closed the connection"));
        };
        let keys: Vec<_> = queue.drain(..limit.min(queue.len())).collect();
        for key in &keys {
            queued.remove(key);
            *bytes -= key.len() + KEY_OVERHEAD_BYTES;
        }
        Ok(keys)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_is_bounded_in_bytes() {
        let changed = ChangedKeys::new(2 * (200 + KEY_OVERHEAD_BYTES));
        for _ in 0..2 {
            [1, 2, 1].into_iter().for_each(|byte| changed.add(&[byte; 200]));
            assert!(!changed.take_gap());
            changed.add(&[3; 200]);
            assert!(changed.take_gap());
            assert_eq!(changed.take(9).unwrap(), [&[1; 200][..], &[2; 200]]);
        }
    }
}
