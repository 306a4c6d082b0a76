//! Which nodes exchange heartbeats with this one (docs/internals/large-clusters.md).

use crate::ids::Time;
use crate::topology::Topology;
use crate::{format, timing};

/// In a small cluster every node hears all others. In a large one, only voters do.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mesh {
    /// The members that a node without a vote probes in each round.
    pub(super) probes: usize,
    /// Since when the topology has this node as a voter.
    votes_since: Option<Time>,
}

impl Mesh {
    pub(super) fn new(probes: usize) -> Self {
        Self { probes, votes_since: None }
    }

    pub(super) fn set_voter(&mut self, is_voter: bool, now: Time) {
        self.votes_since = is_voter.then(|| self.votes_since.unwrap_or(now));
    }

    pub(super) fn is_voter(&self) -> bool {
        self.votes_since.is_some()
    }

    /// Whether every node sends its heartbeats to all others.
    pub(crate) fn is_full(&self, topology: &Topology) -> bool {
        topology.format < format::LARGE || topology.nodes.len() <= self.probes + 1
    }

    /// Whether this node exchanges heartbeats with all others.
    pub(crate) fn probes_all(&self, topology: &Topology) -> bool {
        self.is_voter() || self.is_full(topology)
    }

    /// Like [`Self::probes_all`], but false for a new voter until all nodes had time to reach it.
    pub(super) fn hears_all(&self, topology: &Topology, now: Time) -> bool {
        self.is_full(topology)
            || self.votes_since.is_some_and(|since| now >= since + timing::FAILURE_TIMEOUT)
    }
}
