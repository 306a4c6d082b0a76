//! Logs why connections to the replication port were refused, without flooding the log.

use std::collections::HashMap;
use std::fmt::Display;
use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use ringcache_engine::{OncePerSecond, Seconds};
use ringcache_replication::wire::greeting::GreetingError;
use ringcache_uring::sys;

use crate::cluster::peers::FormatConflict;

/// A conflict of versions lasts until an upgrade, so it is logged only once in this time.
const CONFLICT_INTERVAL: Duration = Duration::from_secs(60);
/// Conflicts that are remembered. Further ones are limited like other refusals.
const CONFLICTS_MAX: usize = 256;

/// Limits log lines about refused connections.
#[derive(Default)]
pub(super) struct RefusalLog {
    limit: OncePerSecond,
    last: Mutex<Option<String>>,
    /// When each conflict of versions was logged, by host and reason.
    conflicts: Mutex<HashMap<(String, String), Instant>>,
}

impl RefusalLog {
    /// Logs why a connection was refused, at most once per second. The line also names the last
    /// refusal that was not logged, so that frequent refusals of one node do not hide those of
    /// another.
    pub(super) fn refusal(&self, address: &str, reason: &dyn Display) {
        self.try_log(address, reason);
    }

    /// Like [`Self::refusal`], but does not repeat a conflict of versions with the same host.
    pub(super) fn failure(&self, address: &str, error: &io::Error) {
        let is_conflict = error.get_ref().is_some_and(|cause| {
            cause.is::<FormatConflict>()
                || matches!(cause.downcast_ref(), Some(GreetingError::Version(_)))
        });
        if !is_conflict {
            return self.refusal(address, error);
        }
        let conflict = (ringcache_cluster::host(address).to_owned(), error.to_string());
        let mut logged = self.conflicts.lock().unwrap_or_else(PoisonError::into_inner);
        logged.retain(|_, at| at.elapsed() < CONFLICT_INTERVAL);
        if !logged.contains_key(&conflict)
            && self.try_log(address, error)
            && logged.len() < CONFLICTS_MAX
        {
            logged.insert(conflict, Instant::now());
        }
    }

    /// Returns whether the refusal got a line of its own.
    fn try_log(&self, address: &str, reason: &dyn Display) -> bool {
        let now = Seconds(sys::boot_time().as_secs() as u32);
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let admitted = self.limit.admit(now);
        match admitted {
            Some(unlogged) => {
                tracing::warn!(
                    replica = address,
                    unlogged,
                    last = last.take(),
                    "link refused: {reason}"
                );
            }
            None => *last = Some(format!("{address}: {reason}")),
        }
        admitted.is_some()
    }
}
