//! Tracks for how long a `read-lag` that was lowered may still be in use.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use ringcache_cluster::reads::ReadRules;
use ringcache_cluster::{Topology, timing};

/// The present lag, and when all longer ones have ended. A proxy that misses a change uses its
/// copies for the former lag, and other nodes learn of the change with their next heartbeat.
#[derive(Default)]
pub struct FormerLag(Mutex<(Duration, Option<Instant>)>);

impl FormerLag {
    /// Must see every topology that the node applies.
    pub(super) fn review(&self, topology: &Topology) {
        let lag = ReadRules::of(topology).map_or(Duration::ZERO, |rules| rules.lag);
        let (known, ends_at) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let former = std::mem::replace(known, lag);
        let end = Instant::now() + former + 2 * timing::HEARTBEAT_INTERVAL;
        *ends_at = (*ends_at).max((lag < former).then_some(end));
    }

    /// Whether a read may still be older than the present lag.
    pub fn is_in_use(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).1 > Some(Instant::now())
    }
}
