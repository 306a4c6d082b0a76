//! Which slots a node may serve, and which replicas must have a write before it is acknowledged.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::heartbeat::InSyncRequest;
use crate::ids::{NodeId, Time};
use crate::timing;
use crate::topology::{Group, HandoverToken, SlotRange, Topology, Transfer};

/// The newest topology that a node has applied, as far as it concerns the node's own slots.
#[derive(Debug)]
pub(crate) struct Ownership {
    node: NodeId,
    topology: Option<Arc<Topology>>,
    /// The hand-over for which this node has stopped serving slots, and when it stopped.
    fence: Option<(HandoverToken, Time)>,
    request: Option<InSyncRequest>,
    candidates: BTreeSet<NodeId>,
}

impl Ownership {
    pub(crate) fn new(node: NodeId) -> Self {
        Self { node, topology: None, fence: None, request: None, candidates: BTreeSet::new() }
    }

    pub(crate) fn topology(&self) -> Option<&Arc<Topology>> {
        self.topology.as_ref()
    }

    /// Applies a newer topology. A fence ends only if the topology no longer contains its
    /// hand-over, and a request only if its group has a new term: a source never resumes on its
    /// own.
    pub(crate) fn apply(&mut self, topology: Arc<Topology>) {
        self.fence = self.fence.filter(|(token, _)| topology.handover(*token).is_some());
        self.request = self.request.take().filter(|request| {
            topology.group(request.group).is_some_and(|group| group.term == request.term)
        });
        self.topology = Some(topology);
    }

    /// The group whose primary this node is.
    pub(crate) fn group(&self) -> Option<&Group> {
        self.topology.as_ref()?.led_by(self.node)
    }

    /// Whether the topology assigns the slot to this node, and no hand-over has fenced it.
    pub(crate) fn owns(&self, slot: u16) -> bool {
        let Some((topology, group)) = self.topology.as_ref().zip(self.group()) else {
            return false;
        };
        topology.slots.owner(slot) == Some(group.id)
            && !self.fenced().is_some_and(|fenced| fenced.contains(slot))
    }

    /// The slots that this node has stopped serving because of a hand-over.
    pub(crate) fn fenced(&self) -> Option<SlotRange> {
        let (token, _) = self.fence?;
        match self.topology.as_ref()?.handover(token)?.transfer {
            Transfer::Slots { range, .. } => Some(range),
            Transfer::Role { .. } => Some(SlotRange::ALL),
        }
    }

    /// Stops serving the slots that the hand-over affects. Returns `false` if the token is not the
    /// current attempt, or if this node is not the source.
    pub(crate) fn fence(&mut self, token: HandoverToken, now: Time) -> bool {
        let handover = self.topology.as_ref().and_then(|topology| topology.handover(token));
        let source = handover.and_then(|handover| match handover.transfer {
            Transfer::Slots { source, .. } => source,
            Transfer::Role { group, .. } => Some(group),
        });
        if source.is_none() || source != self.group().map(|group| group.id) {
            return false;
        }
        if self.fence.is_none_or(|(current, _)| current != token) {
            self.fence = Some((token, now));
        }
        true
    }

    /// The fence, if it has lasted for at least [`timing::FENCE_TIMEOUT`]. The node reports it, so
    /// that the leader cancels the hand-over.
    pub(crate) fn stalled_fence(&self, now: Time) -> Option<HandoverToken> {
        let is_old = |since: &Time| now.saturating_sub(*since) >= timing::FENCE_TIMEOUT;
        self.fence.filter(|(_, since)| is_old(since)).map(|(token, _)| token)
    }

    /// Requests another in-sync set. Only one request can be pending: the next one is possible in
    /// the group's next term.
    pub(crate) fn request_in_sync(&mut self, replicas: BTreeSet<NodeId>) -> bool {
        let group = self
            .group()
            .filter(|group| group.in_sync != replicas && replicas.is_subset(&group.replicas));
        let request =
            group.map(|group| InSyncRequest { group: group.id, term: group.term, replicas });
        if self.request.is_some() || request.is_none() {
            return false;
        }
        self.request = request;
        true
    }

    pub(crate) fn request(&self) -> Option<&InSyncRequest> {
        self.request.as_ref()
    }

    pub(crate) fn set_candidates(&mut self, replicas: BTreeSet<NodeId>) {
        self.candidates = replicas;
    }

    /// Replicas that must have a write before it is acknowledged: those of the in-sync set and of
    /// the requested one, because either may be the set of the next term, and the candidates.
    pub(crate) fn counted_replicas(&self) -> BTreeSet<NodeId> {
        let Some(group) = self.group() else { return BTreeSet::new() };
        let requested = self.request.iter().flat_map(|request| &request.replicas);
        let candidates = self.candidates.intersection(&group.replicas);
        group.in_sync.iter().chain(requested).chain(candidates).copied().collect()
    }
}
