//! What one node knows of the others right now. The topology alone may be outdated: without a
//! majority, it shows dead nodes as up.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use crate::fields::{Condition, RELEASE};
use crate::heartbeat::Heartbeat;
use crate::ids::{Address, NodeId, Time, VoterId};
use crate::location::Location;
use crate::node::ClusterNode;
use crate::timing;
use crate::topology::{ControlPlane, Member, Topology, VoterEntry, WithoutMajority};
use crate::troubles::LinkTrouble;

pub(crate) struct Sight<'a> {
    pub(super) node: &'a ClusterNode,
    pub(super) topology: &'a Topology,
    pub(super) now: Time,
    /// The recent heartbeats of other nodes.
    pub(super) heard: BTreeMap<NodeId, &'a Heartbeat>,
    /// For each node that can tell: the members that do not answer it.
    unreachable: BTreeMap<NodeId, BTreeSet<NodeId>>,
    /// The nodes among these that probe all members.
    observers: BTreeSet<NodeId>,
    alive: BTreeSet<NodeId>,
    /// For each member whose records another node has claimed: whether they are loaded.
    pub(super) claims: BTreeMap<NodeId, bool>,
    voter_members: OnceCell<BTreeMap<VoterId, NodeId>>,
    has_majority: OnceCell<bool>,
    is_store_read_only: OnceCell<bool>,
}

impl<'a> Sight<'a> {
    pub fn new(node: &'a ClusterNode, topology: &'a Topology, now: Time) -> Self {
        let others = node.observations().recent_heartbeats(now).filter(|it| it.node != node.id());
        let mut heard: BTreeMap<_, _> =
            others.map(|heartbeat| (heartbeat.node, heartbeat)).collect();
        let reports = heard.values().filter_map(|heartbeat| {
            let is_judge = heartbeat.voter.and_then(|id| topology.voter(id)).is_some();
            let missing = match heartbeat.fields.machine() {
                Some(_) => heartbeat.fields.unreachable().collect(),
                None if is_judge && !heartbeat.is_deaf => heartbeat.silence.nodes.clone(),
                None => return None,
            };
            Some((heartbeat.node, missing))
        });
        let own = (node.id(), node.contacts().unreachable().clone());
        let unreachable: BTreeMap<_, _> = reports.chain([own]).collect();
        let silent = silent_without_majority(node, &unreachable, now);
        heard.retain(|id, _| !silent.contains(id));
        let votes = |heard: &&Heartbeat| heard.voter.is_some_and(|id| topology.voter(id).is_some());
        let probes_all = |from: &NodeId| match heard.get(from) {
            Some(heartbeat) => node.mesh().is_full(topology) || votes(heartbeat),
            None => node.mesh().probes_all(topology),
        };
        let observers = unreachable.keys().copied().filter(probes_all).collect();
        let claims = heard.values().rev().filter_map(|heard| {
            Some((topology.claimed_by(heard)?.id, heard.fields.restart_report()?.is_loaded))
        });
        let claims = claims.collect();
        let sight = Self {
            node,
            topology,
            now,
            heard,
            unreachable,
            observers,
            alive: BTreeSet::new(),
            claims,
            voter_members: OnceCell::new(),
            has_majority: OnceCell::new(),
            is_store_read_only: OnceCell::new(),
        };
        let up = topology.nodes.iter().filter(|it| it.is_up && !silent.contains(&it.id));
        let alive = up.filter(|it| sight.answers_anyone(it));
        Self { alive: alive.map(|member| member.id).collect(), ..sight }
    }

    /// Whether the node is marked as up, and answers this one or any node that this one hears.
    pub fn is_alive(&self, node: NodeId) -> bool {
        self.alive.contains(&node)
    }

    fn answers_anyone(&self, member: &Member) -> bool {
        let (node, term) = (member.id, member.term);
        // A node that has just started has not tested its links yet.
        let is_informed = |heard: &&Heartbeat| heard.epoch >= term && heard.node_term.is_some();
        let knows = |from: &NodeId| self.heard.get(from).is_none_or(is_informed);
        let others = self.observers.iter().filter(|from| **from != node && knows(from));
        let mut others = others.peekable();
        node == self.node.id()
            || self.heard.contains_key(&node)
            || match others.peek() {
                Some(_) => others.any(|from| !self.misses(*from, node)),
                // No voter can tell, so the topology holds until a probe fails.
                None => !self.misses(self.node.id(), node),
            }
    }

    /// The addresses of the processes that run, but are no members yet.
    pub fn newcomers(&self) -> impl Iterator<Item = &'a Address> {
        let heard = self.heard.values().map(|heard| (heard.node, &heard.address));
        let all = heard.chain([(self.node.id(), self.node.address())]);
        all.filter(|(node, _)| self.topology.node(*node).is_none()).map(|(_, address)| address)
    }

    /// Like [`Self::is_alive`], but without the nodes of which nothing is known.
    pub(super) fn is_confirmed(&self, node: NodeId) -> bool {
        self.is_alive(node) && (!self.observers.is_empty() || self.heard.contains_key(&node))
    }

    /// Whether the first node reports that the second one does not answer.
    pub(super) fn misses(&self, from: NodeId, to: NodeId) -> bool {
        self.unreachable.get(&from).is_some_and(|missing| missing.contains(&to))
    }

    /// The nodes that `from` reports as not answering.
    pub(super) fn missed_by(&self, from: NodeId) -> impl Iterator<Item = NodeId> {
        self.unreachable.get(&from).into_iter().flatten().copied()
    }

    /// The nodes with which `from` reports this trouble, although they run and answer it.
    pub(super) fn troubled(&self, trouble: LinkTrouble, from: NodeId) -> Vec<NodeId> {
        let is_trouble = |to: &NodeId| self.is_alive(*to) && !self.misses(from, *to);
        match self.heard.get(&from) {
            Some(heartbeat) => heartbeat.fields.troubled(trouble).filter(is_trouble).collect(),
            None if from != self.node.id() => vec![],
            None => self.node.contacts().troubles.lasting(trouble).filter(is_trouble).collect(),
        }
    }

    /// Whether the node answers this one.
    pub fn is_reachable(&self, node: NodeId) -> bool {
        self.topology.is_up(node) && !self.misses(self.node.id(), node)
    }

    pub(super) fn condition(&self, node: NodeId) -> Condition {
        match self.heard.get(&node) {
            _ if node == self.node.id() => self.node.condition(self.now),
            Some(heartbeat) => heartbeat.fields.condition(),
            None => Condition::default(),
        }
    }

    pub fn is_blocked(&self, node: NodeId) -> bool {
        self.condition(node).is_blocked
    }

    /// Whether the node can execute commands, or follow a primary.
    pub fn is_working(&self, node: NodeId) -> bool {
        self.is_alive(node) && !self.is_blocked(node)
    }

    pub(super) fn needs_lease(&self) -> bool {
        self.topology.settings.without_majority == WithoutMajority::Stop
    }

    /// The id with which a node votes, if it is known to be able to.
    fn vote_of(&self, node: NodeId) -> Option<VoterId> {
        match self.heard.get(&node) {
            _ if node == self.node.id() => self.node.can_vote(self.now).then(|| self.node.voter()),
            Some(heartbeat) => heartbeat.voter,
            None => None,
        }
    }

    /// The member that runs a voter, or ran it last.
    pub fn member_of(&self, voter: &VoterEntry) -> Option<&'a Member> {
        let members = self.voter_members.get_or_init(|| {
            let voters = self.topology.voters.iter();
            voters.filter_map(|voter| Some((voter.id, self.find_member(voter)?.id))).collect()
        });
        self.topology.node(*members.get(&voter.id)?)
    }

    fn find_member(&self, voter: &VoterEntry) -> Option<&'a Member> {
        let nodes = || self.topology.nodes.iter().rev();
        let may_have_file = |node: &&Member| {
            node.address == voter.address
                && self.vote_of(node.id).or(node.fields.directory()).is_none_or(|id| id == voter.id)
        };
        let voting = nodes().find(|node| self.vote_of(node.id) == Some(voter.id));
        voting.or_else(|| nodes().find(may_have_file))
    }

    /// Whether a voter can vote, as far as this node or another voter can tell.
    pub(super) fn can_vote(&self, voter: &VoterEntry) -> bool {
        let is_heard = self.heard.values().any(|heartbeat| heartbeat.voter == Some(voter.id));
        let is_hidden = |node: &Member| {
            node.id != self.node.id()
                && !self.heard.contains_key(&node.id)
                && self.is_alive(node.id)
        };
        is_heard
            || self.vote_of(self.node.id()) == Some(voter.id)
            || self.member_of(voter).is_some_and(is_hidden)
    }

    /// Whether the store answers this node, but refuses the writes of any.
    pub fn is_store_read_only(&self) -> bool {
        let mut nodes = self.heard.keys().copied().chain([self.node.id()]);
        *self.is_store_read_only.get_or_init(|| {
            !self.node.lacks_store(self.now)
                && nodes.any(|node| self.condition(node).is_refused_by_store)
        })
    }

    pub(super) fn has_store(&self) -> bool {
        self.topology.control_plane == ControlPlane::Store
    }

    /// Whether the topology can change.
    pub fn has_majority(&self) -> bool {
        let voters = self.topology.voters.iter().filter(|voter| self.can_vote(voter));
        *self.has_majority.get_or_init(|| {
            !self.node.is_deaf(self.now)
                && !self.node.lacks_store(self.now)
                && !self.is_store_read_only()
                && self.topology.is_majority(&voters.map(|voter| voter.id).collect())
        })
    }

    /// The release of a member. An older leader does not record it, so heartbeats count too.
    pub fn release(&self, member: &'a Member) -> Option<&'a str> {
        let own = (member.id == self.node.id()).then_some(RELEASE);
        own.or(member.fields.release()).or_else(|| self.heard.get(&member.id)?.fields.release())
    }

    pub(super) fn address(&self, node: NodeId) -> &'a str {
        self.topology.node(node).map_or("this node", |member| &member.address)
    }

    pub(super) fn location(&self, node: NodeId) -> Location {
        self.node.observations().location(node).unwrap_or_default()
    }
}

/// The members that any node misses and that this one has not just heard, if none of those that it
/// hears has a majority. Nobody marks dead nodes as down then. The survivors notice their silence
/// one after the other, which would look like broken links.
fn silent_without_majority(
    node: &ClusterNode,
    unreachable: &BTreeMap<NodeId, BTreeSet<NodeId>>,
    now: Time,
) -> BTreeSet<NodeId> {
    if !node.lacks_majority(now) || node.informed_nodes(now).next().is_some() {
        return BTreeSet::new();
    }
    let is_silent = |id| node.observations().age(id, now) >= timing::FAILURE_TIMEOUT;
    unreachable
        .values()
        .flatten()
        .copied()
        .filter(|id| *id != node.id() && is_silent(*id))
        .collect()
}
