//! The lease of a node: its permission to change locks, and to answer clients in `stop` mode
//! (section 5 of docs/internals/cluster.md).
//!
//! A voter answers a heartbeat only if the newest topology that it has accepted shows the node as
//! up, in the term that the heartbeat names. When "node down" is committed, a majority has accepted
//! it. So the newest heartbeat that a majority has answered was sent before the commit, and the
//! lease ends within 500 ms after it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use crate::heartbeat::HeartbeatAnswer;
use crate::ids::{Time, VoterId};
use crate::timing;
use crate::topology::Topology;

/// Heartbeats whose answers can still matter: those of the last second.
const IN_FLIGHT_MAX: usize = 10;

/// Counts the answers to heartbeats.
#[derive(Debug, Default)]
pub(crate) struct Lease {
    in_flight: VecDeque<SentHeartbeat>,
    /// The send time of the newest request that has renewed the lease: a heartbeat that a majority
    /// has confirmed, or a request to an external store.
    renewed_at: Option<Time>,
    /// The send time of the newest heartbeat that a majority has answered, with or without renewal.
    heard_at: Option<Time>,
}

#[derive(Debug)]
struct SentHeartbeat {
    number: u64,
    sent_at: Time,
    /// Defines the majority. Answers of old and new voters are never combined.
    topology: Arc<Topology>,
    answered_by: BTreeSet<VoterId>,
    renewed_by: BTreeSet<VoterId>,
}

impl Lease {
    pub(crate) fn sent(&mut self, number: u64, topology: &Arc<Topology>, now: Time) {
        let topology = topology.clone();
        self.in_flight.push_back(SentHeartbeat {
            number,
            sent_at: now,
            topology,
            answered_by: BTreeSet::new(),
            renewed_by: BTreeSet::new(),
        });
        if self.in_flight.len() > IN_FLIGHT_MAX {
            self.in_flight.pop_front();
        }
    }

    pub(crate) fn answered(&mut self, answer: &HeartbeatAnswer) {
        let Some(heartbeat) =
            self.in_flight.iter_mut().find(|heartbeat| heartbeat.number == answer.number)
        else {
            return;
        };
        heartbeat.answered_by.insert(answer.voter);
        if answer.renews_lease {
            heartbeat.renewed_by.insert(answer.voter);
        }
        if heartbeat.topology.is_majority(&heartbeat.answered_by) {
            self.heard_at = self.heard_at.max(Some(heartbeat.sent_at));
        }
        if heartbeat.topology.is_majority(&heartbeat.renewed_by) {
            self.renewed_at = self.renewed_at.max(Some(heartbeat.sent_at));
        }
    }

    /// Whether a majority has answered the newest heartbeat.
    pub(crate) fn is_answered(&self) -> bool {
        self.in_flight.back().is_some_and(|newest| Some(newest.sent_at) == self.heard_at)
    }

    /// Renews the lease because an external store showed the node as up, in reply to a request that
    /// was sent at this time.
    pub(crate) fn renew(&mut self, sent_at: Time) {
        self.renewed_at = self.renewed_at.max(Some(sent_at));
    }

    /// The send time of the newest heartbeat that a majority has answered, whether or not the lease
    /// was renewed.
    pub(crate) fn heard_at(&self) -> Option<Time> {
        self.heard_at
    }

    pub(crate) fn renewed_at(&self) -> Option<Time> {
        self.renewed_at
    }

    /// Time at which the lease ends or has ended. `None`: there was never one.
    pub(crate) fn ends_at(&self) -> Option<Time> {
        self.renewed_at.map(|sent_at| sent_at + timing::LEASE)
    }
}
