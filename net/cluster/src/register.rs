//! The Paxos register that stores the topology (section 11 of docs/internals/cluster.md), in the
//! manner of CASPaxos (Rystsov, arXiv 1802.07000).
//!
//! There is no log: a change replaces the whole topology. Each epoch is one instance of
//! single-decree Paxos, among the voters of the previous epoch's topology. In a prepare phase, a
//! [`Proposer`] obtains the promise of a majority of [`Voter`]s to reject lower ballots, and learns
//! what they have accepted. In an accept phase, it sends the accepted proposal with the highest
//! ballot, or else its own. A topology is committed when a majority has accepted it with the same
//! ballot.

mod proposer;
mod voter;

use std::sync::Arc;

pub use proposer::{Proposer, ProposerEvent};
pub use voter::{Voter, VoterState, VoterWrite};

use crate::ids::{NodeId, VoterId};
use crate::topology::Topology;

/// Orders proposals. No ballot is used twice, because a node has a new id at each start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ballot {
    /// Higher than every counter that the proposer has seen.
    pub counter: u64,
    /// The proposer.
    pub node: NodeId,
}

/// A proposal that a voter has accepted. It becomes the next topology, unless a higher ballot
/// replaces it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcceptedProposal {
    /// Ballot with which the topology was last proposed.
    pub ballot: Ballot,
    /// The proposed topology.
    pub topology: Arc<Topology>,
}

/// A message from a proposer to a voter. It is idempotent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegisterRequest {
    /// Ballot of the proposer.
    pub ballot: Ballot,
    /// The newest committed topology that the proposer knows. The request is about the next one.
    pub base: Arc<Topology>,
    /// `None`: prepare. Otherwise: accept this topology.
    pub proposal: Option<Arc<Topology>>,
}

/// A voter's answer to a [`RegisterRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegisterReply {
    /// The voter.
    pub voter: VoterId,
    /// Ballot of the request.
    pub ballot: Ballot,
    /// Epoch of the request's base.
    pub epoch: u64,
    /// The voter's decision.
    pub outcome: VoteOutcome,
}

/// A voter's decision on a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VoteOutcome {
    /// It will reject lower ballots. Contains the proposal that it has accepted before, if any.
    Promised(Option<AcceptedProposal>),
    /// It has accepted the proposal.
    Accepted,
    /// It has promised a higher ballot, or knows a newer topology than the request's base.
    Rejected {
        /// Highest ballot that the voter has promised.
        promised: Ballot,
        /// Newest committed topology that the voter knows.
        committed: Arc<Topology>,
    },
}
