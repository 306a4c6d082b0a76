//! Logs and counts the changes of the cluster.

use std::sync::atomic::{AtomicU64, Ordering};

use ringcache_monitor::events::{ClusterEvent, EVENT_KINDS, EventKind, Severity};
use ringcache_monitor::key_text::printable;

use crate::log::EVENTS;

/// The number of events of each kind since the start.
#[derive(Default)]
pub struct EventLog([AtomicU64; EVENT_KINDS.len()]);

impl EventLog {
    /// Logs a change that has led to the topology of `epoch`.
    pub fn add(&self, epoch: u64, (kind, text): &ClusterEvent) {
        let (EventKind(event, severity), text) = (*kind, printable(text));
        match severity {
            Severity::Normal => tracing::info!(target: EVENTS, event, epoch, "{text}"),
            Severity::Warning => tracing::warn!(target: EVENTS, event, epoch, "{text}"),
            Severity::Critical => tracing::error!(target: EVENTS, event, epoch, "{text}"),
        }
        let position = EVENT_KINDS.iter().position(|other| other == kind);
        self.0[position.expect("all kinds are listed")].fetch_add(1, Ordering::Relaxed);
    }

    /// The name and the count of each kind.
    pub fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        EVENT_KINDS.iter().zip(&self.0).map(|(kind, it)| (kind.0, it.load(Ordering::Relaxed)))
    }
}
