//! The thread that compares the copy of a move with its source, while the links keep running.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Instant;

use ringcache_cluster::Address;
use ringcache_cluster::duties::ComparisonState;
use ringcache_replication::verify::driver::compare_import;
use ringcache_replication::verify::moved::ImportComparison;
use ringcache_replication::verify::{Report, VerifyError};

use super::MoveHost;
use crate::threads;

/// A comparison in the background. Dropping this cancels it.
pub(super) struct BackgroundComparison {
    comparison: Arc<ImportComparison>,
    result: Arc<Mutex<Option<ComparisonState>>>,
}

impl BackgroundComparison {
    /// Starts the thread. It unparks the calling one when it has a result.
    pub fn start(
        comparison: ImportComparison,
        host: Arc<dyn MoveHost>,
        source: Address,
        has_digests: bool,
    ) -> io::Result<Self> {
        let this = Self { comparison: Arc::new(comparison), result: Arc::default() };
        let (comparison, result) = (Arc::clone(&this.comparison), Arc::clone(&this.result));
        let waiting = thread::current();
        threads::spawn("validation", move || {
            let began = Instant::now();
            let report =
                host.dial_comparison(&source).map_err(VerifyError::from).and_then(|mut remote| {
                    compare_import(&comparison, &mut *remote, &mut *host.local_node(), has_digests)
                });
            let state = conclude(report, &source, began);
            *result.lock().unwrap_or_else(PoisonError::into_inner) = Some(state);
            waiting.unpark();
        })?;
        Ok(this)
    }

    pub fn state(&self) -> ComparisonState {
        let result = *self.result.lock().unwrap_or_else(PoisonError::into_inner);
        let (steps, is_waiting) = (self.comparison.steps(), self.comparison.is_waiting());
        result.unwrap_or(ComparisonState::Running { steps, is_waiting })
    }

    /// Ends the work. A result stays available.
    pub fn cancel(&self) {
        self.comparison.cancel();
    }
}

impl Drop for BackgroundComparison {
    fn drop(&mut self) {
        self.cancel();
    }
}

fn conclude(report: Result<Report, VerifyError>, source: &str, began: Instant) -> ComparisonState {
    let seconds = began.elapsed().as_secs_f64();
    match report {
        Ok(report) if report.is_equal() => {
            let Report { slots_listed, keys_looked_at: keys_reread, .. } = report;
            tracing::info!(
                source,
                seconds,
                slots_listed,
                keys_reread,
                "the copy equals its source"
            );
            ComparisonState::Equal
        }
        Ok(report) => {
            let shown = report.shown.iter();
            let shown = shown.map(|(kind, hash, _)| format!("{}:{}", hash.slot().0, kind.name()));
            let slots = shown.collect::<Vec<_>>().join(",");
            tracing::warn!(source, slots, "records of the copy differ from their source");
            ComparisonState::Different(report.faults.iter().sum())
        }
        Err(VerifyError::Gone | VerifyError::Stopped) => ComparisonState::Idle,
        Err(error) => {
            tracing::info!(
                source,
                "cannot compare the copy with its source yet: {error}. `ringctl cluster set \
                 verify-moves off` skips this step"
            );
            ComparisonState::Idle
        }
    }
}
