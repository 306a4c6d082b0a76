//! The messages between the nodes of a cluster, and how a node handles each of them.

use std::sync::Arc;

use super::backend::Backend;
use super::{ClusterNode, HashingConflict, Introduction};
use crate::change::TopologyChange;
use crate::format;
use crate::heartbeat::{Heartbeat, HeartbeatAnswer, NodeActivity};
use crate::ids::{Address, ClusterId, Epoch, NodeId, Time};
use crate::ownership::Assignment;
use crate::register::{ProposerEvent, RegisterReply, RegisterRequest, VoteOutcome, VoterWrite};
use crate::restart::DropReason;
use crate::store::StoreRequest;
use crate::survey::{SurveyScope, VoterSurvey};
use crate::topology::{ControlPlane, Topology};

/// A message between two nodes. Messages may be lost, late and repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterMessage {
    /// A node without a cluster asks whether the receiver has one.
    Inquiry(Introduction),
    /// The answer to the inquiry of node `to` if the sender has no cluster either.
    NoCluster {
        /// The process that has asked. Its successor at the same address must ask again.
        to: NodeId,
        /// The sender.
        introduction: Introduction,
    },
    /// A committed topology.
    Topology(Arc<Topology>),
    /// To all voters, and less often to other nodes.
    Heartbeat(Box<Heartbeat>),
    /// To the sender of a heartbeat.
    HeartbeatAnswer(HeartbeatAnswer),
    /// From the leader to a voter.
    Request(RegisterRequest),
    /// From a voter to the leader.
    Reply(RegisterReply),
    /// From the leader to the nodes that do not vote.
    Activities(Vec<(NodeId, NodeActivity)>),
    /// A committed topology, for nodes that have an earlier one.
    Change(Arc<TopologyChange>),
    /// To the sender of a heartbeat with an older epoch.
    Newer(ClusterId, Epoch),
    /// A node with this epoch asks for a change, or else for the whole topology.
    ChangeQuery(Epoch),
    /// To a voter, from a node that does not hear all others.
    SurveyQuery(SurveyScope),
    /// The answer to that query.
    Survey(Arc<VoterSurvey>),
}

impl ClusterMessage {
    /// The newest format of the contents of this message. It exceeds the format of the sender while
    /// the voters decide on a rise, and if a founder names its zone.
    pub(crate) fn newest_format(&self) -> Option<u16> {
        let topology = match self {
            Self::Inquiry(introduction) | Self::NoCluster { introduction, .. } => {
                return Some(introduction.fields.format_needed());
            }
            Self::Heartbeat(heartbeat) => return Some(heartbeat.fields.format_needed()),
            Self::Topology(topology) => topology,
            Self::Request(request) => request.proposal.as_ref().unwrap_or(&request.base),
            Self::Reply(reply) => match &reply.outcome {
                VoteOutcome::Promised(Some(accepted)) => &accepted.topology,
                VoteOutcome::Rejected { committed, .. } => committed,
                _ => return None,
            },
            Self::HeartbeatAnswer(_) | Self::Activities(_) => return None,
            Self::Change(_)
            | Self::Newer(..)
            | Self::ChangeQuery(_)
            | Self::SurveyQuery(_)
            | Self::Survey(_) => return Some(format::LARGE),
        };
        Some(topology.format)
    }
}

/// An action that the caller of a [`ClusterNode`] must execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Write the state to the voter file, call `fdatasync`, then [`ClusterNode::persisted`]. Other
    /// effects need not wait.
    Persist(VoterWrite),
    /// Pass the request to the external store, then the outcome to
    /// [`ClusterNode::receive_from_store`].
    SendToStore(StoreRequest),
    /// Send the message to the node at this address, in [`ClusterNode::format`].
    Send(Address, ClusterMessage),
    /// This node has a newer topology.
    Applied(Arc<Topology>),
    /// Pass [`ClusterNode::served_slots`], [`ClusterNode::write_rule`] and the topology to
    /// the workers.
    Publish,
    /// Answer the writes that wait for replicas with "in doubt". The node was cut off, so another
    /// primary may have granted the same locks, in epochs that a recovery has dropped.
    DoubtWaitingWrites,
    /// Give the node this role, then call [`ClusterNode::role_assumed`] with the number. A newer
    /// assignment may replace one that has not begun.
    SetRole(u64, Assignment),
    /// Another node belongs to another cluster. A node that was just started should exit and print
    /// both ids.
    ForeignCluster {
        /// This node's cluster.
        ours: ClusterId,
        /// The other one.
        theirs: ClusterId,
    },
    /// This node has not joined its cluster, and should exit.
    OtherHashing(HashingConflict),
    /// The node at this address has the same voter file. A node that was just started should exit.
    SameDirectory(Address),
    /// The claim is accepted. The role that follows may differ from the one that was saved.
    KeepRecords,
    /// Remove all saved records and their replication state, then call
    /// [`ClusterNode::records_dropped`]. They may still be loading.
    DropRecords(DropReason),
    /// An operator has stopped the cluster, and this node serves nothing any more. Announce
    /// [`Intent::Suspend`](crate::Intent::Suspend), save the records and exit.
    Stop,
}

impl ClusterNode {
    /// Handles a message of the node at address `from`.
    pub fn receive(&mut self, from: &Address, message: ClusterMessage, now: Time) {
        self.handle(from, message, now);
        self.run_pending(now);
    }

    fn handle(&mut self, from: &Address, message: ClusterMessage, now: Time) {
        match message {
            ClusterMessage::Inquiry(introduction) => self.answer_inquiry(from, &introduction, now),
            ClusterMessage::NoCluster { to, introduction } => {
                if to == self.options.node {
                    self.joining.note_answer(introduction, now);
                }
            }
            ClusterMessage::Topology(topology) => self.receive_topology(Some(from), &topology, now),
            ClusterMessage::Heartbeat(heartbeat) => self.receive_heartbeat(from, &heartbeat, now),
            ClusterMessage::HeartbeatAnswer(answer) => {
                self.receive_answer(from, &answer, now);
            }
            ClusterMessage::Activities(all) => self.observations.record_activities(all),
            ClusterMessage::Change(change) => self.receive_change(from, &change, now),
            ClusterMessage::Newer(cluster, epoch) => self.catch_up(from, (cluster, epoch), now),
            ClusterMessage::ChangeQuery(epoch) => self.answer_change_query(from, epoch, now),
            ClusterMessage::SurveyQuery(scope) => self.answer_survey_query(from, scope, now),
            ClusterMessage::Survey(survey) => self.receive_survey(&survey, now),
            ClusterMessage::Request(request) => self.receive_request(from, &request, now),
            ClusterMessage::Reply(reply) => {
                let Backend::Register { proposer: Some(proposer), .. } = &mut self.backend else {
                    return;
                };
                let event = proposer.receive(reply, now);
                self.handle_proposer_event(event, now);
            }
        }
    }

    fn answer_inquiry(&mut self, from: &Address, asker: &Introduction, now: Time) {
        let introduction = self.joining.introduction().clone();
        let uses_store = introduction.listed.is_empty();
        let is_of_same_kind = uses_store == asker.listed.is_empty();
        if let Some(topology) = self.topology().cloned().filter(|_| is_of_same_kind) {
            self.offer_topology(from, topology, now);
        } else if self.unannounced.is_none() && (uses_store || self.backend.can_vote(now)) {
            if uses_store {
                self.joining.note_answer(asker.clone(), now);
            }
            self.joining.promise(&asker.founder, now);
            self.send(from, ClusterMessage::NoCluster { to: asker.founder.node, introduction });
        }
    }

    /// `from` is `None` for the external store.
    pub(super) fn receive_topology(
        &mut self,
        from: Option<&Address>,
        topology: &Arc<Topology>,
        now: Time,
    ) {
        let ours = self.topology().or(self.unannounced.as_ref().map(|(_, topology)| topology));
        match ours.map(|ours| ours.cluster) {
            Some(ours) if ours != topology.cluster => self.note_foreign(from, ours, topology, now),
            Some(_) => self.apply(topology, now),
            None if self.may_join(topology, now) => self.apply(topology, now),
            None => {}
        }
    }

    fn note_foreign(
        &mut self,
        from: Option<&Address>,
        ours: ClusterId,
        theirs: &Topology,
        now: Time,
    ) {
        match from {
            Some(at) if self.is_former_address(at) => return,
            Some(at) => self.contacts.note_foreign(at, theirs.cluster, now),
            None => {}
        }
        self.effects.push(Effect::ForeignCluster { ours, theirs: theirs.cluster });
    }

    /// Whether this node knows an address only from its topology. Any other node may have it now.
    fn is_former_address(&self, address: &Address) -> bool {
        let has = |topology: &Arc<Topology>| {
            let voters = topology.voters.iter().map(|voter| &voter.address);
            topology.nodes.iter().map(|node| &node.address).chain(voters).any(|it| it == address)
        };
        self.topology().is_some_and(has) && !self.joining.others().any(|it| it == address)
    }

    fn may_join(&mut self, topology: &Topology, now: Time) -> bool {
        let differs =
            topology.settings.fields.slot_rule() != self.options.settings.fields.slot_rule();
        let late = (self.joining.hashes_keys && differs).then_some(HashingConflict::FirstList);
        if let Some(conflict) = self.options.check_hashing(&topology.settings).err().or(late) {
            self.effects.push(Effect::OtherHashing(conflict));
            return false;
        }
        let uses_store = matches!(self.backend, Backend::Store(_));
        (topology.control_plane == ControlPlane::Store) == uses_store
            && self.joining.accepts(topology, now)
    }

    fn receive_request(&mut self, from: &Address, request: &RegisterRequest, now: Time) {
        if self.topology().is_none()
            && (self.unannounced.is_some() || !self.may_join(&request.base, now))
        {
            return;
        }
        if self.topology().is_some() {
            // It may show that this voter has moved.
            self.apply(&request.base, now);
        }
        let may_vote = self.standing.may_vote(now);
        let (Backend::Register { voter, .. }, true) = (&mut self.backend, may_vote) else { return };
        let write = voter.receive(from, request, now);
        // The request may contain a newer committed topology.
        let committed = voter.committed().cloned();
        self.effects.extend(write.map(Effect::Persist));
        self.send_replies();
        committed.iter().for_each(|topology| self.apply(topology, now));
    }

    pub(super) fn send_replies(&mut self) {
        let Backend::Register { voter, .. } = &mut self.backend else { return };
        for (to, reply) in voter.take_replies() {
            self.send(&to, ClusterMessage::Reply(reply));
        }
    }

    /// Sends the proposer's request, or applies and announces the topology that it has committed.
    pub(super) fn handle_proposer_event(&mut self, event: Option<ProposerEvent>, now: Time) {
        match event {
            Some(ProposerEvent::Send(request)) => {
                for voter in request.base.voters.clone() {
                    let address = self.contacts.address_of(&voter).clone();
                    self.send(&address, ClusterMessage::Request(request.clone()));
                }
            }
            Some(ProposerEvent::Committed(topology)) => {
                self.apply(&topology, now);
                self.send_to_all(&topology);
            }
            None => {}
        }
    }

    pub(super) fn send(&mut self, to: &Address, message: ClusterMessage) {
        if *to == self.options.address {
            self.local.push(message);
        } else {
            self.effects.push(Effect::Send(to.clone(), message));
        }
    }

    /// Delivers messages of this node to itself, for example a leader's request to its own voter.
    pub(super) fn deliver_local(&mut self, now: Time) {
        let address = self.options.address.clone();
        while !self.local.is_empty() {
            for message in std::mem::take(&mut self.local) {
                self.handle(&address, message, now);
            }
        }
    }
}
