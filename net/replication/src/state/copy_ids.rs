//! Generates the numbers that distinguish one full copy from another, on both ends of a link.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use ringcache_engine::CopyMark;

use super::lock;
use crate::history::HistoryId;

/// The IDs of the full copies that this node sends, and the marks and authority numbers of those
/// that it receives.
pub(crate) struct CopyIds {
    next_id: AtomicU64,
    last_mark: Mutex<CopyMark>,
    /// The history of the latest received copies, and its authority number.
    authority: Mutex<(HistoryId, u64)>,
}

impl CopyIds {
    /// `random` chooses the first ID, so that a restarted node does not repeat earlier IDs.
    pub fn new(random: u64) -> Self {
        Self {
            next_id: AtomicU64::new(random | 1),
            last_mark: Mutex::new(CopyMark::FIRST),
            authority: Mutex::default(),
        }
    }

    /// Returns an ID that no other full copy from this node has. It is never 0.
    pub fn next_id(&self) -> u64 {
        self.next_id.fetch_add(2, Ordering::Relaxed) | 1
    }

    /// Returns a mark that no recent full copy to this node has used.
    pub fn next_mark(&self) -> CopyMark {
        let mut last = lock(&self.last_mark);
        *last = last.next();
        *last
    }

    /// The number of the [`Authority`](ringcache_engine::Authority) for full copies of `history`.
    /// It changes with the history, and after [`CopyIds::reset_authority`].
    pub fn authority(&self, history: HistoryId) -> u64 {
        let mut last = lock(&self.authority);
        if last.0 != history {
            *last = (history, last.1 + 1);
        }
        last.1
    }

    /// Makes the next full copy use a new authority number, even if its history is the same.
    pub fn reset_authority(&self) {
        lock(&self.authority).0 = HistoryId::NONE;
    }
}
