//! The messages between the nodes of a cluster, and the effects of a node.

use std::sync::Arc;

use super::joining::Introduction;
use super::options::HashingConflict;
use crate::change::TopologyChange;
use crate::format;
use crate::heartbeat::{Heartbeat, HeartbeatAnswer, NodeActivity};
use crate::ids::{Address, ClusterId, Epoch, NodeId, Time};
use crate::ownership::Assignment;
use crate::register::{RegisterReply, RegisterRequest, VoteOutcome, VoterWrite};
use crate::restart::DropReason;
use crate::staleness::StaleGroup;
use crate::store::StoreRequest;
use crate::survey::{SurveyScope, VoterSurvey};
use crate::topology::Topology;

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

/// An action that the caller of a [`ClusterNode`](super::ClusterNode) must execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Write the state to the voter file, call `fdatasync`, then `ClusterNode::persisted`. Other
    /// effects need not wait.
    Persist(VoterWrite),
    /// Pass the request to the external store, then the outcome to
    /// `ClusterNode::receive_from_store`.
    SendToStore(StoreRequest),
    /// Send the message to the node at this address, in `ClusterNode::format`.
    Send(Address, ClusterMessage),
    /// This node has a newer topology.
    Applied(Arc<Topology>),
    /// Pass `ClusterNode::served_slots`, `ClusterNode::write_rule` and the topology to
    /// the workers.
    Publish,
    /// Answer the writes that wait for replicas with "in doubt". The node was cut off, so another
    /// primary may have granted the same locks, in epochs that a recovery has dropped.
    DoubtWaitingWrites,
    /// Give the node this role, then call `ClusterNode::role_assumed` with the number. A newer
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
    /// The leader has not proposed its plan, because of this flaw. That is a bug: log it.
    InvalidPlan(&'static str),
    /// The records of this node's group were in doubt. Log what has become of them.
    StaleGroup(StaleGroup),
    /// No failover can undo the eviction that ended at this time. Report it as complete to the
    /// nodes and proxies that have requested it.
    ConfirmEviction(Time),
    /// This node has not joined its cluster, and should exit.
    OtherHashing(HashingConflict),
    /// The node at this address has the same voter file. A node that was just started should exit.
    SameDirectory(Address),
    /// The claim is accepted. The role that follows may differ from the one that was saved.
    KeepRecords,
    /// Remove all saved records and their replication state, then call
    /// `ClusterNode::records_dropped`. They may still be loading.
    DropRecords(DropReason),
    /// An operator has stopped the cluster, and this node serves nothing any more. Announce
    /// [`Intent::Suspend`](crate::Intent::Suspend), save the records and exit.
    Stop,
}

/// The effects that the caller has yet to execute, and the messages of a node to itself.
#[derive(Debug)]
pub(super) struct Outbox {
    /// Where other nodes reach this one.
    pub own_address: Address,
    pub effects: Vec<Effect>,
    /// For example, a leader's request to its own voter.
    pub local: Vec<ClusterMessage>,
}

impl Outbox {
    pub fn new(own_address: Address) -> Self {
        Self { own_address, effects: vec![], local: vec![] }
    }

    pub fn push(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    pub fn persist(&mut self, write: Option<VoterWrite>) {
        self.effects.extend(write.map(Effect::Persist));
    }

    pub fn send(&mut self, to: &Address, message: ClusterMessage) {
        if *to == self.own_address {
            self.local.push(message);
        } else {
            self.push(Effect::Send(to.clone(), message));
        }
    }
}
