//! The role of a node, the slots that it serves, and the replicas that must have a write before it
//! is acknowledged.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::heartbeat::InSyncRequest;
use crate::ids::{Address, NodeId, Time};
use crate::staleness::StaleCause;
use crate::timing;
use crate::topology::{Group, HandoverToken, SlotRange, Topology, Transfer};

/// A primary has lost slots without handing them over, so it may have writes that their present
/// primaries lack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deposition {
    /// These slots.
    pub slots: Vec<SlotRange>,
    /// The last time at which the cluster had counted the node as up.
    pub confirmed_at: Time,
}

/// The role that the topology gives to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Assignment {
    /// It accepts writes: for the slots of its group, or for none.
    Primary,
    /// It follows the node with this id at this address.
    Replica(NodeId, Address),
}

impl Assignment {
    fn of(topology: &Topology, me: NodeId) -> Self {
        let primary = topology.group_of(me).and_then(|group| topology.node(group.primary));
        let other = primary.filter(|primary| primary.id != me);
        other.map_or(Self::Primary, |node| Self::Replica(node.id, node.address.clone()))
    }
}

/// The slots whose commands a node executes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServedSlots(pub(crate) Vec<SlotRange>);

impl ServedSlots {
    /// Whether the slot is among them.
    pub fn contains(&self, slot: u16) -> bool {
        SlotRange::any_contains(&self.0, slot)
    }
}

/// When a node accepts and acknowledges writes. Workers get it as one value, because its parts must
/// belong to the same topology.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteRule {
    /// The replicas that must have a write before it counts as replicated. `None` unless the node
    /// is the primary of a group: then no write does.
    pub replicas: Option<BTreeSet<NodeId>>,
    /// Whether a write is acknowledged when it is replicated (`semi-sync`), and not at once.
    pub waits: bool,
    /// Whether the group is below `min-replicas`. Writes are then refused, and those that wait are
    /// not acknowledged.
    pub refuses: bool,
}

/// The newest topology that a node has applied, as far as it concerns the node's own slots.
#[derive(Debug)]
pub(crate) struct Ownership {
    node: NodeId,
    topology: Option<Arc<Topology>>,
    /// The hand-over for which this node has stopped serving slots, and when it stopped.
    fence: Option<(HandoverToken, Time)>,
    /// Slots that wait for a moment, so that the target of their move can catch up.
    paused: Option<SlotRange>,
    request: Option<InSyncRequest>,
    candidates: BTreeSet<NodeId>,
    assignment: Option<Assignment>,
    /// Increases with each assignment.
    assignment_number: u64,
    /// Number of the newest assignment that the node has carried out.
    assumed: u64,
    /// The node is about to save its records, and never serves again.
    is_stopped: bool,
    /// Set while the records of the group wait for their eviction, and no slot is served.
    eviction: Option<StaleCause>,
    /// Set until the node has carried out its next assignment.
    deposition: Option<Deposition>,
}

impl Ownership {
    pub(crate) fn new(node: NodeId) -> Self {
        Self {
            node,
            topology: None,
            fence: None,
            paused: None,
            request: None,
            candidates: BTreeSet::new(),
            assignment: None,
            assignment_number: 0,
            assumed: 0,
            is_stopped: false,
            eviction: None,
            deposition: None,
        }
    }

    pub(crate) fn topology(&self) -> Option<&Arc<Topology>> {
        self.topology.as_ref()
    }

    /// Applies a newer topology. A fence ends only if the topology no longer contains its
    /// hand-over, and a request only if its group has a new term: a source never resumes on its
    /// own. `confirmed_at` is the last renewal of the node's lease.
    pub(crate) fn apply(&mut self, topology: Arc<Topology>, confirmed_at: Time) {
        debug_assert!(
            self.topology.as_ref().is_none_or(|known| known.epoch < topology.epoch),
            "the epoch falls"
        );
        self.note_deposition(&topology, confirmed_at);
        self.fence = self.fence.filter(|(token, _)| topology.handover(*token).is_some());
        self.request = self.request.take().filter(|request| {
            topology.group(request.group).is_some_and(|group| group.term == request.term)
        });
        self.topology = Some(topology);
    }

    /// Notes if the node loses its group. Slots that it has fenced have been handed over.
    fn note_deposition(&mut self, next: &Topology, confirmed_at: Time) {
        let (before, after) =
            (self.group().map(|it| it.id), next.led_by(self.node).map(|it| it.id));
        if before.is_none() || before == after {
            return;
        }
        let fenced = self.fenced();
        let mut slots = self.owned();
        if let Some(fenced) = fenced {
            slots = slots.into_iter().flat_map(|range| range.without(fenced)).collect();
        }
        self.eviction = None;
        if !slots.is_empty() {
            self.deposition = Some(Deposition { slots, confirmed_at });
            // A spare has the role of a primary too, and must not clear the records before.
            self.assignment = None;
        }
    }

    pub(crate) fn deposition(&self) -> Option<&Deposition> {
        self.deposition.as_ref()
    }

    /// Stops serving until [`Ownership::end_eviction`]. Returns `false` unless the node has all
    /// records of its group in hand.
    pub(crate) fn begin_eviction(&mut self, cause: StaleCause) -> bool {
        let may_begin = !self.owned().is_empty() && self.fence.is_none();
        if may_begin {
            self.eviction.get_or_insert(cause);
        }
        may_begin
    }

    pub(crate) fn is_evicting(&self) -> bool {
        self.eviction.is_some()
    }

    pub(crate) fn end_eviction(&mut self) -> Option<StaleCause> {
        self.eviction.take()
    }

    /// Returns the role that the topology gives to this node, with its number, if it is a new one.
    pub(crate) fn reassign(&mut self) -> Option<(u64, Assignment)> {
        let assignment = Assignment::of(self.topology.as_ref()?, self.node);
        if self.assignment.as_ref() == Some(&assignment) {
            return None;
        }
        self.assignment = Some(assignment.clone());
        self.assignment_number += 1;
        Some((self.assignment_number, assignment))
    }

    pub(crate) fn assignment_number(&self) -> u64 {
        self.assignment_number
    }

    pub(crate) fn assume(&mut self, number: u64) {
        self.assumed = number;
        if number == self.assignment_number {
            self.deposition = None;
        }
    }

    pub(crate) fn is_acting_primary(&self) -> bool {
        self.assignment == Some(Assignment::Primary) && self.assumed == self.assignment_number
    }

    /// The group whose primary this node is.
    pub(crate) fn group(&self) -> Option<&Group> {
        self.topology.as_ref()?.led_by(self.node)
    }

    /// The slots that the topology assigns to this node. A new primary has none until its promotion
    /// is complete.
    pub(crate) fn owned(&self) -> Vec<SlotRange> {
        let led = self.topology.as_ref().zip(self.group()).filter(|_| self.is_acting_primary());
        let led = led.filter(|_| !self.is_stopped).into_iter();
        led.flat_map(|(topology, group)| topology.slots.of_group(group.id)).collect()
    }

    /// The owned slots, without those that are fenced, paused, or being evicted.
    pub(crate) fn served(&self) -> ServedSlots {
        let mut served = self.owned();
        let evicted = self.eviction.map(|_| SlotRange::ALL);
        for stopped in [self.fenced(), self.paused, evicted].into_iter().flatten() {
            served = served.into_iter().flat_map(|range| range.without(stopped)).collect();
        }
        debug_assert!(served.iter().all(|range| self.leads(*range)), "it serves foreign slots");
        ServedSlots(served)
    }

    /// Whether the topology names this node as the primary of all these slots.
    fn leads(&self, slots: SlotRange) -> bool {
        self.topology.as_ref().is_some_and(|topology| {
            let primary = |group| Some(topology.group(group?)?.primary);
            topology.slots.within(slots).all(|(_, group)| primary(group) == Some(self.node))
        })
    }

    /// Stops serving for good. Returns `false` if the node had stopped before.
    pub(crate) fn stop(&mut self) -> bool {
        !std::mem::replace(&mut self.is_stopped, true)
    }

    pub(crate) fn pause(&mut self, slots: Option<SlotRange>) {
        self.paused = slots;
    }

    /// The slots that this node has stopped serving because of a hand-over.
    fn fenced(&self) -> Option<SlotRange> {
        let (token, _) = self.fence?;
        match self.topology.as_ref()?.handover(token)?.transfer {
            Transfer::Slots { range, .. } => Some(range),
            Transfer::Role { .. } => Some(SlotRange::ALL),
        }
    }

    /// Stops serving the slots that the hand-over affects. Returns `false` if the token is not the
    /// current attempt, if this node is not the source, or if it is evicting its records.
    pub(crate) fn fence(&mut self, token: HandoverToken, now: Time) -> bool {
        let handover = self.topology.as_ref().and_then(|topology| topology.handover(token));
        let source = handover.and_then(|handover| match handover.transfer {
            Transfer::Slots { source, .. } => source,
            Transfer::Role { group, .. } => Some(group),
        });
        if source.is_none() || source != self.group().map(|group| group.id) || self.is_evicting() {
            return false;
        }
        if self.fence.is_none_or(|(current, _)| current != token) {
            self.fence = Some((token, now));
        }
        true
    }

    /// The hand-over for which this node has stopped serving slots.
    pub(crate) fn fence_token(&self) -> Option<HandoverToken> {
        self.fence.map(|(token, _)| token)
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
        // Without further writes, a replica that exits first stays in sync.
        if self.is_stopped || self.request.is_some() || request.is_none() {
            return false;
        }
        self.request = request;
        true
    }

    pub(crate) fn request(&self) -> Option<&InSyncRequest> {
        self.request.as_ref()
    }

    /// Returns whether they have changed.
    pub(crate) fn set_candidates(&mut self, replicas: BTreeSet<NodeId>) -> bool {
        let has_changed = self.candidates != replicas;
        self.candidates = replicas;
        has_changed
    }

    pub(crate) fn write_rule(&self) -> WriteRule {
        let Some(topology) = &self.topology else { return WriteRule::default() };
        let group = topology.led_by(self.node);
        WriteRule {
            replicas: group.map(|_| self.counted_replicas()),
            waits: topology.settings.is_semi_sync,
            refuses: group.is_some_and(|group| topology.lacks_replicas(group)),
        }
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
