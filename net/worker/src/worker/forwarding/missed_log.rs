//! Logs and counts the writes that a worker holds until their keys are evicted.

use std::sync::atomic::Ordering;

use ringcache_engine::OncePerSecond;

use crate::forwarding::proxy::MissedWrites;
use crate::routing::Routing;
use crate::worker::Local;

/// What a worker has reported.
#[derive(Default)]
pub(super) struct MissedLog {
    pub is_holding: bool,
    unevicted_groups: u64,
    warnings: OncePerSecond,
    has_warned: bool,
}

impl MissedLog {
    /// Call this in each turn in which writes are held, and in the one after it. Only the first
    /// worker that holds some warns.
    #[cold]
    pub fn update(&mut self, missed: &MissedWrites, routing: &Routing, local: &Local) {
        local.counters().missed_writes.set(missed.count);
        local.counters().missed_keys.set(missed.len() as u64);
        if std::mem::replace(&mut self.unevicted_groups, missed.unevicted_groups)
            != missed.unevicted_groups
        {
            tracing::error!(
                event = "maybe_stale",
                "too many writes have failed to hold their keys, and a primary of an earlier \
                 release cannot evict its group: it may return stale values until flush_all"
            );
        }
        if std::mem::replace(&mut self.is_holding, !missed.is_empty()) == self.is_holding {
            return;
        }
        if self.is_holding {
            let is_first = routing.holding_workers.fetch_add(1, Ordering::Relaxed) == 0;
            self.has_warned = is_first && self.warnings.admit(local.now.seconds).is_some();
            if self.has_warned {
                tracing::warn!(
                    event = "writes_missed",
                    "primaries may have missed writes. This process evicts their keys as soon as \
                     it can; if it ends before, they may be stale"
                );
            }
        } else {
            routing.holding_workers.fetch_sub(1, Ordering::Relaxed);
            if self.has_warned {
                tracing::warn!(event = "keys_evicted", "the keys of the missed writes are evicted");
            }
        }
    }
}
