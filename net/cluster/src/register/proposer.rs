//! A proposer of the register: changes the topology by compare-and-set.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::{AcceptedProposal, Ballot, RegisterReply, RegisterRequest, VoteOutcome};
use crate::ids::{NodeId, Time, VoterId};
use crate::random::Random;
use crate::topology::Topology;

/// A request without enough replies is sent again after this time.
const RESEND_AFTER: Duration = Duration::from_millis(50);
/// After a rejection by a higher ballot, a proposer waits for a random time in this range
/// (milliseconds).
const BACKOFF_MS: std::ops::Range<u64> = 10..50;

/// An action that the caller of a [`Proposer`] must execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProposerEvent {
    /// Send the request to all voters of its base.
    Send(RegisterRequest),
    /// The topology is committed: tell all nodes.
    Committed(Arc<Topology>),
}

/// Proposes one topology at a time.
///
/// A proposal is a compare-and-set: it is committed only if the committed epoch is still that of
/// its base. The proposer drops it if another proposal wins; then plan again, based on the new
/// topology.
#[derive(Debug)]
pub struct Proposer {
    /// Ballot of the newest request.
    ballot: Ballot,
    /// Highest counter that a voter has mentioned.
    highest_counter: u64,
    base: Arc<Topology>,
    phase: Phase,
    random: Random,
}

#[derive(Debug)]
enum Phase {
    /// `has_promises`: a majority has promised the ballot and had accepted nothing, so the prepare
    /// phase is not needed.
    Idle {
        has_promises: bool,
        earliest: Time,
    },
    Preparing {
        next: Arc<Topology>,
        promised_by: BTreeSet<VoterId>,
        highest: Option<AcceptedProposal>,
        sent_at: Time,
    },
    Accepting {
        proposal: Arc<Topology>,
        accepted_by: BTreeSet<VoterId>,
        sent_at: Time,
    },
}

impl Proposer {
    /// A proposer of a node that has just started. `seed` is a random number.
    pub fn new(node: NodeId, base: Arc<Topology>, seed: u64) -> Self {
        let phase = Phase::Idle { has_promises: false, earliest: Time::ZERO };
        Self {
            ballot: Ballot { counter: 0, node },
            highest_counter: 0,
            base,
            phase,
            random: Random::new(seed),
        }
    }

    /// The newest committed topology that this proposer knows.
    pub fn base(&self) -> &Arc<Topology> {
        &self.base
    }

    /// Whether [`propose`](Self::propose) would begin a proposal.
    pub fn is_ready(&self, now: Time) -> bool {
        matches!(self.phase, Phase::Idle { earliest, .. } if now >= earliest)
    }

    /// Proposes the successor of the newest committed topology. Ignored if the proposer is not
    /// ready, or if `next` is not the successor.
    pub fn propose(&mut self, next: Topology, now: Time) -> Option<ProposerEvent> {
        if !self.is_ready(now) || next.epoch != self.base.epoch + 1 {
            return None;
        }
        let next = Arc::new(next);
        if matches!(self.phase, Phase::Idle { has_promises: true, .. }) {
            return Some(self.accept(next, now));
        }
        self.ballot.counter = self.ballot.counter.max(self.highest_counter).saturating_add(1);
        self.phase =
            Phase::Preparing { next, promised_by: BTreeSet::new(), highest: None, sent_at: now };
        Some(ProposerEvent::Send(self.request()))
    }

    /// Whether the proposer waits for promises, so that no voter knows its plan yet.
    pub fn is_preparing(&self) -> bool {
        matches!(self.phase, Phase::Preparing { .. })
    }

    /// Replaces the plan while [`is_preparing`](Self::is_preparing). That phase lasts for as long
    /// as there is no majority, and nodes may return meanwhile.
    pub fn revise(&mut self, plan: Topology) {
        if let Phase::Preparing { next, .. } = &mut self.phase
            && plan.epoch == next.epoch
        {
            *next = Arc::new(plan);
        }
    }

    /// Records a topology that another proposer has committed. Drops a proposal for the same epoch.
    pub fn learn(&mut self, topology: &Arc<Topology>) {
        if topology.cluster == self.base.cluster && topology.epoch > self.base.epoch {
            self.base = topology.clone();
            self.phase = Phase::Idle { has_promises: false, earliest: Time::ZERO };
        }
    }

    /// Handles a reply. Late and repeated ones have no effect.
    pub fn receive(&mut self, reply: RegisterReply, now: Time) -> Option<ProposerEvent> {
        if reply.ballot != self.ballot || reply.epoch != self.base.epoch {
            return None;
        }
        match (&mut self.phase, reply.outcome) {
            (
                Phase::Preparing { promised_by, highest, next, .. },
                VoteOutcome::Promised(accepted),
            ) => {
                promised_by.insert(reply.voter);
                if accepted.as_ref().map(|new| new.ballot) > highest.as_ref().map(|old| old.ballot)
                {
                    *highest = accepted;
                }
                if !self.base.is_majority(promised_by) {
                    return None;
                }
                // An accepted proposal may be committed already, so it takes precedence over
                // `next`.
                let proposal =
                    highest.as_ref().map_or(&*next, |accepted| &accepted.topology).clone();
                Some(self.accept(proposal, now))
            }
            (Phase::Accepting { proposal, accepted_by, .. }, VoteOutcome::Accepted) => {
                accepted_by.insert(reply.voter);
                let committed = proposal.clone();
                self.base.is_majority(accepted_by).then(|| self.commit(committed))
            }
            (Phase::Idle { .. }, _) => None,
            (_, VoteOutcome::Rejected { promised, committed }) => {
                self.handle_rejection(promised, committed, now)
            }
            _ => None,
        }
    }

    /// Returns the request again if its replies are late.
    pub fn tick(&mut self, now: Time) -> Option<ProposerEvent> {
        let (Phase::Preparing { sent_at, .. } | Phase::Accepting { sent_at, .. }) = &mut self.phase
        else {
            return None;
        };
        if now < *sent_at + RESEND_AFTER {
            return None;
        }
        *sent_at = now;
        Some(ProposerEvent::Send(self.request()))
    }

    /// One ballot has one proposal per epoch: this function is called once after each prepare phase
    /// or commit.
    fn accept(&mut self, proposal: Arc<Topology>, now: Time) -> ProposerEvent {
        debug_assert!(!matches!(self.phase, Phase::Accepting { .. }), "a ballot has two proposals");
        debug_assert_eq!(
            proposal.epoch,
            self.base.epoch + 1,
            "a proposal skips or repeats an epoch"
        );
        self.phase = Phase::Accepting { proposal, accepted_by: BTreeSet::new(), sent_at: now };
        ProposerEvent::Send(self.request())
    }

    fn commit(&mut self, committed: Arc<Topology>) -> ProposerEvent {
        // Promises of the old voters say nothing about the new ones.
        let has_promises = committed.voters_term == self.base.voters_term;
        self.base = committed.clone();
        self.phase = Phase::Idle { has_promises, earliest: Time::ZERO };
        ProposerEvent::Committed(committed)
    }

    fn handle_rejection(
        &mut self,
        promised: Ballot,
        committed: Arc<Topology>,
        now: Time,
    ) -> Option<ProposerEvent> {
        self.highest_counter = self.highest_counter.max(promised.counter);
        if committed.epoch > self.base.epoch {
            self.learn(&committed);
            return Some(ProposerEvent::Committed(committed));
        }
        let wait = BACKOFF_MS.start + self.random.below(BACKOFF_MS.end - BACKOFF_MS.start);
        self.phase =
            Phase::Idle { has_promises: false, earliest: now + Duration::from_millis(wait) };
        None
    }

    fn request(&self) -> RegisterRequest {
        let proposal = match &self.phase {
            Phase::Accepting { proposal, .. } => Some(proposal.clone()),
            _ => None,
        };
        RegisterRequest { ballot: self.ballot, base: self.base.clone(), proposal }
    }
}
