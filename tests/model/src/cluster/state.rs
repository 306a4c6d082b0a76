//! The topology record, and the state of each node.

use super::Cluster;
use crate::basics::Mistake::*;
use crate::basics::*;

pub const NODES: usize = 5;

pub fn group_of(node: usize) -> usize {
    usize::from(node > 2)
}

/// A term is the epoch of the last change: of a node's state, or of a group's primary or in-sync
/// set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Group {
    pub primary: Option<usize>,
    pub in_sync: NodeSet,
    pub term: Epoch,
}

/// The target of a hand-over: a group that receives the slot, or a replica that becomes the
/// primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Target {
    Slot(usize),
    Role(usize),
}

/// The topology record. A hand-over is named by a number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Record {
    pub epoch: Epoch,
    pub up: NodeSet,
    pub spares: NodeSet,
    pub node_terms: [Epoch; NODES],
    pub groups: [Group; 2],
    pub owner: Option<usize>,
    pub handover: Option<(Epoch, Target)>,
}

/// One attempt at a hand-over: its number and the terms of both groups. It is void once the record
/// shows other values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Token(pub [Epoch; 3]);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Node {
    pub alive: bool,
    pub lease: bool,
    /// The newest record that this node has applied.
    pub record: Record,
    /// The end of its log.
    pub position: u8,
    /// Version that a read returns, 0 for a miss.
    pub value: u8,
    /// The log has an entry for the key, which followers receive.
    pub logged: bool,
    /// Last write accepted from a client, perhaps not acknowledged yet.
    pub pending: u8,
    /// The history of its log; `None`: needs a full copy.
    pub history: Option<Epoch>,
    /// Position at which this primary's history began.
    pub began_at: u8,
    /// A full copy is in progress.
    pub copying: bool,
    /// In-sync set that this primary has requested.
    pub requested: Option<NodeSet>,
    /// Replica that joins the set when it has this position.
    pub candidate: Option<(usize, u8)>,
    pub fence: Option<Token>,
    /// Number of the hand-over and its source node.
    pub import: Option<(Epoch, usize)>,
    /// Attempt for which all data has arrived.
    pub complete: Option<Token>,
}

/// Reports from primaries to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Report {
    InSync(usize, Epoch, NodeSet),
    Ready(Token),
}

/// How often each event may still occur.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Budget {
    pub writes: u8,
    pub moves: u8,
    pub switches: u8,
    pub crashes: u8,
    pub suspicions: u8,
    /// A primary removes a healthy replica from its in-sync set.
    pub drops: u8,
    /// The leader removes a replica from its group.
    pub removals: u8,
    /// The target of a hand-over cannot resume its copy.
    pub restarts: u8,
}

/// The state of the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    pub record: Record,
    pub nodes: [Node; NODES],
    pub reports: Vec<Report>,
    pub written: u8,
    pub acknowledged: u8,
    /// Versions up to this one were lost together with a whole group.
    pub given_up: u8,
    pub budget: Budget,
}

impl Record {
    pub fn token(&self) -> Option<Token> {
        let (number, target) = self.handover?;
        let term = |group: usize| self.groups[group].term;
        Some(match target {
            Target::Slot(to) => Token([number, self.owner.map_or(0, term), term(to)]),
            Target::Role(to) => Token([number, term(group_of(to)), term(group_of(to))]),
        })
    }
}

impl Node {
    pub fn group(&self, me: usize) -> Group {
        self.record.groups[group_of(me)]
    }

    pub fn is_primary(&self, me: usize) -> bool {
        self.alive && self.group(me).primary == Some(me)
    }

    /// Replicas that must confirm a write before it is acknowledged.
    pub fn required_replicas(&self, me: usize) -> NodeSet {
        self.group(me).in_sync
            | self.requested.unwrap_or(0)
            | self.candidate.map_or(0, |(r, _)| 1 << r)
    }

    pub fn serves(&self, me: usize, model: &Cluster) -> bool {
        let is_fenced = self.fence.is_some() && model.mistake != SourceResumesByItself;
        self.is_primary(me)
            && model.may_serve(self)
            && self.record.owner == Some(group_of(me))
            && !is_fenced
    }
}

impl State {
    /// Whether all replicas of `set` have confirmed `position` to the primary `p`.
    pub fn all_confirm(&self, p: usize, set: NodeSet, position: u8) -> bool {
        (0..NODES).filter(|r| has(set, *r)).all(|r| {
            let node = &self.nodes[r];
            let follows = node.alive && !node.copying && node.group(r).primary == Some(p);
            follows && node.history == self.nodes[p].history && node.position >= position
        })
    }

    /// Removes outdated tokens and reports, so that equivalent states are equal.
    pub fn canonicalize(&mut self, keeps_old_reports: bool) {
        for node in &mut self.nodes {
            let token = node.record.token();
            node.fence = node.fence.filter(|fence| Some(*fence) == token);
            node.complete = node.complete.filter(|complete| Some(*complete) == token);
        }
        let record = self.record;
        self.reports.retain(|report| {
            keeps_old_reports
                || match report {
                    Report::InSync(group, term, _) => record.groups[*group].term == *term,
                    Report::Ready(token) => record.token() == Some(*token),
                }
        });
        self.reports.sort_unstable();
        self.reports.dedup();
    }
}
