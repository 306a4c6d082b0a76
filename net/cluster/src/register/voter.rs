//! A voter of the register: promises, accepts, and remembers both on disk.

use std::sync::Arc;

use super::{AcceptedProposal, Ballot, RegisterReply, RegisterRequest, VoteOutcome};
use crate::ids::{Address, Epoch, Time, VoterId};
use crate::topology::Topology;

/// Everything that a voter must remember when it restarts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoterState {
    /// Random id of this file.
    pub id: VoterId,
    /// Newest topology that the node knows to be committed. `None`: it has no cluster yet.
    pub committed: Option<Arc<Topology>>,
    /// Requests with a lower ballot are rejected.
    pub promised: Ballot,
    /// Proposal for the epoch after `committed`.
    pub accepted: Option<AcceptedProposal>,
}

/// The numbers of a [`VoterState`], for the assertions on its changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Progress {
    promised: Ballot,
    /// The committed epoch, and the ballot that was accepted for the next one.
    decided: (Option<Epoch>, Option<Ballot>),
}

impl Progress {
    fn of(state: &VoterState) -> Self {
        let epoch = state.committed.as_ref().map(|topology| topology.epoch);
        let accepted = state.accepted.as_ref().map(|proposal| proposal.ballot);
        Self { promised: state.promised, decided: (epoch, accepted) }
    }
}

/// A state to write to the disk. Call [`Voter::persisted`] after `fdatasync`. Only the newest write
/// matters: it may replace older ones that have not begun.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoterWrite {
    /// Number of the write, ascending.
    pub number: u64,
    /// The complete state.
    pub state: VoterState,
}

/// A voter. It sends a reply only when the state that the reply describes is on disk.
///
/// Pass each request to [`receive`](Self::receive), write the returned state, report the write to
/// [`persisted`](Self::persisted), and send the replies from [`take_replies`](Self::take_replies).
#[derive(Debug)]
pub struct Voter {
    state: VoterState,
    /// Number of the newest write that was requested.
    requested: u64,
    /// What that write contains.
    written: Progress,
    /// Number of the newest write that is on disk.
    durable: u64,
    /// The time since which writes have been pending without any of them completing.
    behind_since: Option<Time>,
    /// The newest reply to each proposer, with the write that it waits for. Older replies are
    /// dropped, because a proposer repeats unanswered requests.
    replies: Vec<(u64, Address, RegisterReply)>,
}

impl Voter {
    /// A voter with the state of its file.
    pub fn new(state: VoterState) -> Self {
        let written = Progress::of(&state);
        Self { state, requested: 0, written, durable: 0, behind_since: None, replies: vec![] }
    }

    /// A voter without a file: creates one with a new random id.
    pub fn create(id: VoterId, now: Time) -> (Self, VoterWrite) {
        let mut voter = Self::new(VoterState {
            id,
            committed: None,
            promised: Ballot::default(),
            accepted: None,
        });
        let write = voter.write(now);
        (voter, write)
    }

    /// Whether the file exists. Until then, this voter must not be announced: if it became the only
    /// one and restarted with another id, the cluster would have lost its majority forever.
    pub fn is_saved(&self) -> bool {
        self.requested == 0 || self.durable > 0
    }

    /// Id in the voter file.
    pub fn id(&self) -> VoterId {
        self.state.id
    }

    /// Newest committed topology that the voter knows.
    pub fn committed(&self) -> Option<&Arc<Topology>> {
        self.state.committed.as_ref()
    }

    /// Newest topology that the voter has accepted, committed or not. Heartbeats are answered
    /// according to it, so that no lease outlives a committed "node down" (section 5).
    pub fn newest_accepted(&self) -> Option<&Topology> {
        let accepted = self.state.accepted.as_ref().map(|accepted| &accepted.topology);
        accepted.or(self.state.committed.as_ref()).map(Arc::as_ref)
    }

    /// Handles a request of the proposer at address `from`. The reply is ready when the returned
    /// state is on disk.
    pub fn receive(
        &mut self,
        from: &Address,
        request: &RegisterRequest,
        now: Time,
    ) -> Option<VoterWrite> {
        if self.state.committed.as_ref().is_some_and(|known| known.cluster != request.base.cluster)
        {
            return None;
        }
        let is_new = self.adopt(&request.base);
        // A voter decides only if the committed topology names it: new voters cannot appoint
        // themselves.
        let committed =
            self.state.committed.clone().filter(|known| known.voter(self.state.id).is_some());
        let Some(committed) = committed else {
            return is_new.then(|| self.write(now));
        };
        let before = (self.state.promised, self.state.accepted.clone());
        let outcome =
            if request.base.epoch < committed.epoch || request.ballot < self.state.promised {
                VoteOutcome::Rejected { promised: self.state.promised, committed }
            } else {
                self.vote(request)
            };
        let has_changed = is_new || before != (self.state.promised, self.state.accepted.clone());
        let write = has_changed.then(|| self.write(now));
        let reply = RegisterReply {
            voter: self.state.id,
            ballot: request.ballot,
            epoch: request.base.epoch,
            outcome,
        };
        debug_assert_eq!(
            self.written,
            Progress::of(&self.state),
            "a reply reports an unsaved vote"
        );
        // Even a reply that changes nothing waits, because it may repeat one whose state is not on
        // disk yet.
        self.replies.retain(|(.., older)| older.ballot.node != reply.ballot.node);
        self.replies.push((self.requested, from.clone(), reply));
        write
    }

    /// Records a committed topology. Nodes that don't vote write it too: a node that has forgotten
    /// its cluster could help to form a second one.
    pub fn learn(&mut self, topology: &Arc<Topology>, now: Time) -> Option<VoterWrite> {
        self.adopt(topology).then(|| self.write(now))
    }

    /// Confirms that a write, and so every earlier one, is on disk.
    pub fn persisted(&mut self, number: u64, now: Time) {
        debug_assert!(number <= self.requested, "a write is durable before it was requested");
        self.durable = self.durable.max(number);
        self.behind_since = (self.durable < self.requested).then_some(now);
    }

    /// Removes and returns all replies that may be sent now, with their addresses.
    pub fn take_replies(&mut self) -> Vec<(Address, RegisterReply)> {
        let durable = self.durable;
        let ready = self.replies.extract_if(.., |(write, ..)| *write <= durable);
        ready.map(|(_, to, reply)| (to, reply)).collect()
    }

    /// Since when a write has been pending without any progress. A voter whose disk is full or
    /// stuck cannot vote and should be replaced.
    pub fn behind_since(&self) -> Option<Time> {
        self.behind_since
    }

    /// Adopts a newer committed topology. A proposal that was accepted for an older epoch is
    /// dropped.
    fn adopt(&mut self, topology: &Arc<Topology>) -> bool {
        let is_newer =
            self.state.committed.as_ref().is_none_or(|known| {
                known.cluster == topology.cluster && known.epoch < topology.epoch
            });
        if is_newer {
            self.state.committed = Some(topology.clone());
            self.state.accepted = None;
        }
        is_newer
    }

    fn vote(&mut self, request: &RegisterRequest) -> VoteOutcome {
        self.state.promised = request.ballot;
        let Some(topology) = request.proposal.clone() else {
            return VoteOutcome::Promised(self.state.accepted.clone());
        };
        self.state.accepted = Some(AcceptedProposal { ballot: request.ballot, topology });
        VoteOutcome::Accepted
    }

    fn write(&mut self, now: Time) -> VoterWrite {
        let progress = Progress::of(&self.state);
        debug_assert!(progress.promised >= self.written.promised, "the promise falls");
        debug_assert!(progress.decided >= self.written.decided, "an epoch or a vote is taken back");
        self.written = progress;
        self.requested += 1;
        self.behind_since.get_or_insert(now);
        VoterWrite { number: self.requested, state: self.state.clone() }
    }
}
