//! Selects how this node takes part in changes of the topology: through the Paxos register or
//! through an external store (section 11 of docs/internals/cluster.md).
//!
//! It does no I/O: writes to the voter file are returned to the caller.

use std::sync::Arc;

use crate::heartbeat::Heartbeat;
use crate::ids::{Address, NodeId, Time, VoterId};
use crate::register::{Proposer, ProposerEvent, Voter, VoterState, VoterWrite};
use crate::store::StoreClient;
use crate::timing;
use crate::topology::Topology;

/// The state with which a node takes part in changes of the topology. All nodes of a cluster have
/// the same kind: see [`ControlPlane`](crate::ControlPlane).
#[derive(Debug)]
pub(super) enum Backend {
    /// The node may vote on changes, and propose them.
    Register {
        voter: Voter,
        /// `None`: the node has no cluster.
        proposer: Option<Proposer>,
    },
    /// An external store decides.
    Store(StoreClient),
}

impl Backend {
    /// The state of a node that has just started. `id` is a random number. `saved` is the content
    /// of the voter file, or `None` if there is none yet: then the result contains the first write.
    pub fn register(
        saved: Option<VoterState>,
        id: VoterId,
        now: Time,
    ) -> (Self, Option<VoterWrite>) {
        let (voter, write) = match saved {
            Some(state) => (Voter::new(state), None),
            None => {
                let (voter, write) = Voter::create(id, now);
                (voter, Some(write))
            }
        };
        (Self::Register { voter, proposer: None }, write)
    }

    /// The state of a node that has just started and uses an external store.
    pub fn store(id: VoterId, address: Address) -> Self {
        Self::Store(StoreClient::new(id, address))
    }

    /// Id of this node as a voter.
    pub fn voter(&self) -> VoterId {
        match self {
            Self::Register { voter, .. } => voter.id(),
            Self::Store(store) => store.voter(),
        }
    }

    /// Whether this node can be a voter: its disk or the external store accepts changes.
    pub fn can_vote(&self, now: Time) -> bool {
        match self {
            Self::Register { voter, .. } => {
                let is_late = |since| now >= since + timing::FAILURE_TIMEOUT;
                voter.is_saved() && !voter.behind_since().is_some_and(is_late)
            }
            Self::Store(store) => store.is_answering(now),
        }
    }

    /// Whether the newest topology that this voter has accepted, committed or not, shows the sender
    /// as up, and the terms that the heartbeat names. An accepted "down" may be committed already
    /// (section 5). With an external store, only the store renews leases.
    pub fn confirms(&self, heartbeat: &Heartbeat) -> bool {
        let Self::Register { voter, .. } = self else { return false };
        voter.newest_accepted().is_some_and(|topology| {
            let node = topology.node(heartbeat.node).filter(|node| node.is_up);
            node.is_some_and(|node| heartbeat.node_term == Some(node.term))
                && topology.voters_term == heartbeat.voters_term
        })
    }

    pub fn is_store(&self) -> bool {
        matches!(self, Self::Store(_))
    }

    /// Advances the round of the register's proposer, or begins one if there is a `plan`.
    pub fn propose(
        &mut self,
        topology: &Topology,
        mut plan: impl FnMut() -> Option<Topology>,
        now: Time,
    ) -> Option<ProposerEvent> {
        let Self::Register { proposer: Some(proposer), .. } = self else { return None };
        if proposer.is_preparing() {
            // The round must finish even without a plan: a voter may have accepted one.
            let same = || Topology { epoch: topology.epoch + 1, ..topology.clone() };
            proposer.revise(plan().unwrap_or_else(same));
        }
        match proposer.tick(now) {
            None if proposer.is_ready(now) => proposer.propose(plan()?, now),
            event => event,
        }
    }

    /// Records a committed topology. `seed` is a random number.
    pub fn learn(
        &mut self,
        topology: &Arc<Topology>,
        node: NodeId,
        seed: u64,
        now: Time,
    ) -> Option<VoterWrite> {
        match self {
            Self::Register { voter, proposer } => {
                proposer
                    .get_or_insert_with(|| Proposer::new(node, topology.clone(), seed))
                    .learn(topology);
                voter.learn(topology, now)
            }
            Self::Store(store) => {
                store.learn(topology);
                None
            }
        }
    }
}
