//! Tells `ringctl cluster stop` what became of a node's records, before the process ends.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ringcache_monitor::admin::SaveOutcome;

/// The outcome of the save at the end of this process, and the threads that wait for it.
#[derive(Default)]
pub struct SaveReport {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    outcome: Option<SaveOutcome>,
    watches: usize,
}

/// Waits for the outcome. The process does not end before this is dropped.
pub struct SaveWatch(Arc<SaveReport>);

impl SaveReport {
    /// Begins to wait for the outcome.
    pub fn watch(self: &Arc<Self>) -> SaveWatch {
        self.lock().watches += 1;
        SaveWatch(Arc::clone(self))
    }

    /// Publishes the outcome, and returns when every [`SaveWatch`] has been dropped.
    pub fn publish(&self, outcome: SaveOutcome) {
        let mut state = self.lock();
        state.outcome = Some(outcome);
        self.changed.notify_all();
        drop(self.changed.wait_while(state, |state| state.watches > 0));
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SaveWatch {
    /// Returns the outcome, if it is known within `time`.
    pub fn outcome_within(&self, time: Duration) -> Option<SaveOutcome> {
        let is_open = |state: &mut State| state.outcome.is_none();
        let waited = self.0.changed.wait_timeout_while(self.0.lock(), time, is_open);
        waited.unwrap_or_else(PoisonError::into_inner).0.outcome.clone()
    }
}

impl Drop for SaveWatch {
    fn drop(&mut self) {
        self.0.lock().watches -= 1;
        self.0.changed.notify_all();
    }
}
