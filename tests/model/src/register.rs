//! The Paxos register that holds the topology record.
//!
//! Two proposers (`p`) act at any time, voters (`v`) restart and are replaced, and an observed node
//! renews its lease. A message can arrive late, repeatedly, in any order, or never.

use stateright::{Model, Property};

use crate::basics::Mistake::*;
use crate::basics::*;
use PaxosStep::*;

/// A record is identified by its epoch and the ballot of its author.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Entry {
    pub epoch: Epoch,
    pub author: u8,
    pub parent: u8,
    pub voters: NodeSet,
    pub voters_term: Epoch,
    /// Whether the record shows the observed node as up in its first term.
    pub up: bool,
}

/// Everything here is on disk before the voter replies. So a restart changes nothing, except in the
/// seeded mistakes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Voter {
    pub promised: u8,
    pub committed: Entry,
    pub accepted: Option<(u8, Entry)>,
}

/// A Paxos request: "accept" if it has a proposal, otherwise "prepare".
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Request {
    pub ballot: u8,
    /// The committed record that the proposal replaces.
    pub base: Entry,
    pub proposal: Option<Entry>,
}

/// A proposer with its current request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Proposer {
    pub request: Request,
    pub replies: NodeSet,
    pub highest: Option<(u8, Entry)>,
    /// The prepare phase has ended, and no voter has accepted a proposal for the next epoch.
    pub may_propose: bool,
}

/// The state of the whole model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Paxos {
    pub voters: [Voter; 4],
    pub proposers: [Proposer; 2],
    pub sent: Vec<Request>,
    /// All records that a proposer has seen as committed.
    pub committed: Vec<Entry>,
    /// Voters that answered a heartbeat of the observed node after it was marked down, indexed by
    /// the voters' term in the heartbeat.
    pub heartbeats: [NodeSet; 4],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PaxosStep {
    Prepare(usize),
    Propose(usize, Change),
    Notify(usize),
    Deliver(Request, usize),
    Restart(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Down,
    Voters,
    Other,
}

/// One scenario for the model checker.
#[derive(Clone, Copy)]
pub struct Register {
    pub epochs: Epoch,
    /// Number of ballots of both proposers together.
    pub ballots: u8,
    /// The initial voters, and the set that can replace them.
    pub voters: [NodeSet; 2],
    pub mistake: Mistake,
}

pub fn is_majority(set: NodeSet, of: NodeSet) -> bool {
    (set & of).count_ones() > of.count_ones() / 2
}

impl Model for Register {
    type State = Paxos;
    type Action = PaxosStep;
    fn init_states(&self) -> Vec<Paxos> {
        let base = Entry {
            epoch: 0,
            author: 0,
            parent: 0,
            voters: self.voters[0],
            voters_term: 0,
            up: true,
        };
        let request = Request { ballot: 0, base, proposal: None };
        let takes_part = |v| has(self.voters[0] | self.voters[1], v);
        let promised = |v| if takes_part(v) { 0 } else { u8::MAX };
        vec![Paxos {
            voters: std::array::from_fn(|v| Voter {
                promised: promised(v),
                committed: base,
                accepted: None,
            }),
            proposers: [Proposer { request, replies: 0, highest: None, may_propose: false }; 2],
            sent: vec![],
            committed: vec![base],
            heartbeats: [0; 4],
        }]
    }

    fn actions(&self, s: &Paxos, actions: &mut Vec<PaxosStep>) {
        for (p, proposer) in s.proposers.iter().enumerate() {
            actions.extend([Prepare(p), Notify(p)]);
            let changes =
                [Change::Down, Change::Voters, Change::Other].map(|change| Propose(p, change));
            actions.extend(changes.into_iter().filter(|_| proposer.may_propose));
        }
        for v in (0..4).filter(|v| s.voters[*v].promised != u8::MAX) {
            actions.push(Restart(v));
            let may_accept = |request: &&Request| request.ballot >= s.voters[v].promised;
            actions.extend(s.sent.iter().filter(may_accept).map(|request| Deliver(*request, v)));
        }
    }

    fn next_state(&self, last: &Paxos, step: PaxosStep) -> Option<Paxos> {
        let mut s = last.clone();
        self.step(&mut s, step)?;
        self.send_heartbeats(&mut s);
        let lowest_promise = s.voters.iter().map(|voter| voter.promised).min()?;
        s.sent.retain(|request| request.ballot >= lowest_promise);
        s.sent.sort_unstable();
        s.sent.dedup();
        (s != *last).then_some(s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("at most one committed record per epoch", |_, s: &Paxos| {
                s.committed.iter().all(|a| s.committed.iter().all(|b| a == b || a.epoch != b.epoch))
            }),
            Property::always("no committed record is undone", |_, s: &Paxos| {
                let follows = |a: &Entry, b: &Entry| {
                    a.epoch + 1 != b.epoch || a.author == b.parent && a.up >= b.up
                };
                s.committed.iter().all(|a| s.committed.iter().all(|b| follows(a, b)))
            }),
            Property::always("no lease outlives a committed \"down\"", |m: &Self, s: &Paxos| {
                let all = s.heartbeats.iter().fold(0, |all, set| all | set);
                s.committed.iter().filter(|record| record.up).all(|record| {
                    let mixed = m.mistake == ConfigurationsMixed;
                    !is_majority(
                        if mixed { all } else { s.heartbeats[usize::from(record.voters_term)] },
                        record.voters,
                    )
                })
            }),
        ]
    }
}

impl Register {
    fn step(&self, s: &mut Paxos, step: PaxosStep) -> Option<()> {
        match step {
            Prepare(p) => self.prepare(s, p),
            Propose(p, change) => self.propose(s, p, change),
            Deliver(request, v) => self.deliver(s, request, v),
            Notify(p) => self.notify(s, p),
            Restart(v) => self.restart(s, v),
        }
    }

    fn prepare(&self, s: &mut Paxos, p: usize) -> Option<()> {
        let proposer = &mut s.proposers[p];
        let ballot = match proposer.request.ballot {
            0 => p as u8 + 1,
            last => last + if self.mistake == ReusesBallot { 0 } else { 2 },
        };
        require(ballot <= self.ballots && proposer.request.base.epoch < self.epochs)?;
        let request = Request { ballot, proposal: None, ..proposer.request };
        *proposer = Proposer { request, replies: 0, highest: None, may_propose: false };
        s.sent.push(request);
        Some(())
    }

    fn propose(&self, s: &mut Paxos, p: usize, change: Change) -> Option<()> {
        let Request { ballot, base, .. } = s.proposers[p].request;
        require(s.proposers[p].may_propose && base.epoch < self.epochs)?;
        let mut next = Entry { epoch: base.epoch + 1, author: ballot, parent: base.author, ..base };
        match change {
            Change::Down => next.up = false,
            Change::Voters => {
                require(base.voters != self.voters[1])?;
                (next.voters, next.voters_term) = (self.voters[1], next.epoch);
            }
            Change::Other => {}
        }
        self.accept(s, p, next);
        Some(())
    }

    fn deliver(&self, s: &mut Paxos, request: Request, v: usize) -> Option<()> {
        let Request { ballot, base, proposal } = request;
        let decides = match self.mistake {
            NewVotersDecide => proposal.unwrap_or(base).voters,
            _ => base.voters,
        };
        let mut voter = s.voters[v];
        if base.epoch > voter.committed.epoch {
            (voter.committed, voter.accepted) = (base, None);
        }
        require(
            has(decides, v) && ballot >= voter.promised && base.epoch == voter.committed.epoch,
        )?;
        let accepted = proposal.map(|record| (ballot, record)).or(voter.accepted);
        s.voters[v] = Voter { promised: ballot, accepted, ..voter };
        let p = usize::from(ballot - 1) % 2;
        let proposer = &mut s.proposers[p];
        if proposer.request != request || proposer.may_propose {
            return Some(());
        }
        proposer.replies |= 1 << v;
        proposer.highest = proposer.highest.max(voter.accepted);
        if !is_majority(proposer.replies, decides) {
            return Some(());
        }
        match (proposal, proposer.highest) {
            (None, Some((_, record))) if self.mistake == TrustsAcceptedRecord => {
                proposer.request = Request { ballot, base: record, proposal: None };
                proposer.may_propose = true;
            }
            (None, Some((_, record))) if self.mistake != IgnoresAcceptedRecord => {
                self.accept(s, p, record)
            }
            (None, _) => proposer.may_propose = true,
            (Some(record), _) => {
                let may_propose =
                    record.voters == base.voters || self.mistake == KeepsBallotForNewVoters;
                let request = Request { ballot, base: record, proposal: None };
                *proposer = Proposer { request, replies: 0, highest: None, may_propose };
                if !s.committed.contains(&record) {
                    s.committed.push(record);
                    s.committed.sort_unstable();
                }
            }
        }
        Some(())
    }

    fn notify(&self, s: &mut Paxos, p: usize) -> Option<()> {
        let newest = *s.committed.iter().max()?;
        let proposer = &mut s.proposers[p];
        require(proposer.request.base.epoch < newest.epoch)?;
        let request = Request { base: newest, proposal: None, ..proposer.request };
        *proposer = Proposer { request, replies: 0, highest: None, may_propose: false };
        Some(())
    }

    fn restart(&self, s: &mut Paxos, v: usize) -> Option<()> {
        let voter = &mut s.voters[v];
        let accepted = voter.accepted.map_or(0, |(ballot, _)| ballot);
        if self.mistake == VoterForgetsPromise {
            voter.promised = accepted;
        }
        if self.mistake == VoterForgetsRecord {
            voter.accepted = None;
        }
        Some(())
    }

    /// Once the observed node is down, every voter that still answers its heartbeats does so. It
    /// may also have learned of any newer committed record, which is not on disk yet.
    fn send_heartbeats(&self, s: &mut Paxos) {
        if s.committed.iter().all(|record| record.up) {
            return;
        }
        for (v, voter) in s.voters.iter().enumerate() {
            let accepted = voter.accepted.filter(|_| self.mistake != AnswersFromCommittedRecord);
            let newest = accepted.map_or(voter.committed, |(_, record)| record);
            let learned = s.committed.iter().filter(|record| record.epoch > voter.committed.epoch);
            for record in learned.chain([&newest]).filter(|record| record.up) {
                for (term, answers) in s.heartbeats.iter_mut().enumerate() {
                    let shows_voters = usize::from(record.voters_term) == term
                        || self.mistake == IgnoresVotersTerm;
                    *answers |= u8::from(shows_voters) << v;
                }
            }
        }
    }

    fn accept(&self, s: &mut Paxos, p: usize, record: Entry) {
        let request = Request { proposal: Some(record), ..s.proposers[p].request };
        s.proposers[p] = Proposer { request, replies: 0, highest: None, may_propose: false };
        s.sent.push(request);
    }
}
