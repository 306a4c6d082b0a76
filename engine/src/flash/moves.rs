//! Lets readers find a key while its owner moves it between memory and flash.
//!
//! The owner publishes a key in the new tier before it removes it from the old one, and readers
//! search memory first. So they cannot miss a demotion. They can miss a move to memory:
//!
//! ```text
//! reader   memory: no                                    flash: no   count has changed: repeat
//! owner                 publish in memory, count, remove
//! ```
//!
//! `tests/flash_model.rs` checks this file with loom.

use crate::sync::{AtomicU64, Ordering};

/// The number of keys that have moved from flash to memory.
#[derive(Default)]
pub(crate) struct Moves(AtomicU64);

impl Moves {
    /// Call this after a key was published in memory, and before it is removed from flash.
    pub(crate) fn count(&self) {
        self.0.store(self.0.load(Ordering::Relaxed) + 1, Ordering::Release);
    }

    /// Repeats `both`, which searches memory and then flash, until its result is certain.
    pub(crate) fn search<R>(&self, both: impl Fn() -> Option<R>) -> Option<R> {
        loop {
            let before = self.0.load(Ordering::Acquire);
            let found = both();
            if found.is_some() || self.0.load(Ordering::Acquire) == before {
                return found;
            }
        }
    }
}
