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
    /// How many of the watches belong to a `cluster stop` that this node executes.
    commands: usize,
}

/// Waits for the outcome. The process does not end before this is dropped.
pub struct SaveWatch {
    report: Arc<SaveReport>,
    is_command: bool,
}

impl SaveReport {
    /// Begins to wait for the outcome.
    pub fn watch(self: &Arc<Self>) -> SaveWatch {
        self.lock().watches += 1;
        SaveWatch { report: Arc::clone(self), is_command: false }
    }

    /// Like [`SaveReport::watch`], for a `cluster stop` that this node executes.
    pub fn watch_as_command(self: &Arc<Self>) -> SaveWatch {
        let mut watch = self.watch();
        self.lock().commands += 1;
        watch.is_command = true;
        watch
    }

    /// Whether this process waits for the end of the other nodes before it ends.
    pub fn has_command(&self) -> bool {
        self.lock().commands > 0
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
        let waited = self.report.changed.wait_timeout_while(self.report.lock(), time, is_open);
        waited.unwrap_or_else(PoisonError::into_inner).0.outcome.clone()
    }
}

impl Drop for SaveWatch {
    fn drop(&mut self) {
        let mut state = self.report.lock();
        state.watches -= 1;
        state.commands -= usize::from(self.is_command);
        self.report.changed.notify_all();
    }
}
