//! Logs and counts the changes of the cluster.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use ringcache_cluster::Topology;
use ringcache_cluster::limits::FOUNDERS_MAX;
use ringcache_monitor::events::{ClusterEvent, EVENT_KINDS, EventKind, Severity};
use ringcache_monitor::key_text::printable;

use crate::log::EVENTS;

/// Topologies that wait to be compared. A node that loads its records compares none.
const WAITING_MAX: usize = 256;

/// The changes that a node has seen.
#[derive(Default)]
pub struct EventLog {
    /// The number of events of each kind since the start.
    counts: [AtomicU64; EVENT_KINDS.len()],
    waiting: Mutex<Vec<Arc<Topology>>>,
}

impl EventLog {
    /// Must see every topology that the node applies. A large cluster skips some, to save work.
    pub(super) fn review(&self, topology: &Arc<Topology>) {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.truncate(if topology.nodes.len() > FOUNDERS_MAX { 1 } else { WAITING_MAX });
        waiting.push(Arc::clone(topology));
    }

    /// The topologies since the last call, in order.
    pub fn take_topologies(&self) -> Vec<Arc<Topology>> {
        std::mem::take(&mut self.waiting.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Logs a change that has led to the topology of `epoch`.
    pub fn add(&self, epoch: u64, ClusterEvent { kind, text, node, group }: &ClusterEvent) {
        let (EventKind(event, severity), text) = (*kind, printable(text));
        let node = node.as_deref();
        match severity {
            Severity::Normal => tracing::info!(target: EVENTS, event, epoch, node, group, "{text}"),
            Severity::Warning => {
                tracing::warn!(target: EVENTS, event, epoch, node, group, "{text}")
            }
            Severity::Critical => {
                tracing::error!(target: EVENTS, event, epoch, node, group, "{text}")
            }
        }
        let position = EVENT_KINDS.iter().position(|other| other == kind);
        self.counts[position.expect("all kinds are listed")].fetch_add(1, Ordering::Relaxed);
    }

    /// The name and the count of each kind.
    pub fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        EVENT_KINDS.iter().zip(&self.counts).map(|(kind, it)| (kind.0, it.load(Ordering::Relaxed)))
    }
}
