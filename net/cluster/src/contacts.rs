//! Which addresses answer this node, and at which of them each voter is (section 5 of
//! docs/internals/cluster.md). The topology has the address that a voter had when it was last
//! changed.

use std::collections::{BTreeMap, BTreeSet};

use crate::format;
use crate::heartbeat::Intent;
use crate::ids::{Address, ClusterId, NodeId, Time, VoterId};
use crate::observations::Observations;
use crate::timing;
use crate::topology::{Member, Topology, VoterEntry};
use crate::troubles::Troubles;

/// This node's own experience with the addresses of others.
#[derive(Debug, Default)]
pub(crate) struct Contacts {
    /// The answers from each address of the topology.
    answers: BTreeMap<Address, Answers>,
    /// If only some members are probed: those that have not answered, with their last probes.
    suspects: BTreeMap<NodeId, Time>,
    /// Where and when each voter was last heard.
    voters: BTreeMap<VoterId, (Address, Time)>,
    /// Members that are up and do not answer.
    unreachable: BTreeSet<NodeId>,
    /// The last node of another cluster that has answered.
    foreign: Option<(Address, ClusterId, Time)>,
    pub troubles: Troubles,
    pub last_tick: Time,
}

#[derive(Debug, Default)]
struct Answers {
    last: Option<Time>,
    /// Earlier silence does not count.
    counted_from: Time,
    /// Whether a heartbeat was sent after the last answer.
    is_asked: bool,
    /// When this voter last replied to a heartbeat with its own.
    replied_at: Option<Time>,
}

impl Answers {
    fn is_late(&self, now: Time) -> bool {
        let since = self.last.unwrap_or_default().max(self.counted_from);
        self.is_asked && now >= since + timing::LINK_TIMEOUT
    }
}

impl Contacts {
    pub fn learn(&mut self, topology: &Topology, now: Time) {
        let addresses: BTreeSet<&Address> = topology.nodes.iter().map(|it| &it.address).collect();
        self.answers.retain(|address, _| addresses.contains(address));
        for node in &topology.nodes {
            let new = Answers { counted_from: now, ..Answers::default() };
            let answers = self.answers.entry(node.address.clone()).or_insert(new);
            // A node that has just joined or returned may not have been asked yet.
            if node.is_up && node.term == topology.epoch {
                answers.counted_from = now;
            }
        }
        self.voters.retain(|id, _| topology.voter(*id).is_some());
        self.unreachable.retain(|node| topology.is_up(*node));
    }

    /// Records a heartbeat. An address that was not asked for a while counts as if it had answered
    /// the previous round.
    pub fn note_heartbeat(&mut self, to: &Address, now: Time) {
        if let Some(answers) = self.answers.get_mut(to).filter(|answers| !answers.is_asked) {
            let previous_round = now.saturating_sub(timing::PROBE_ROUND);
            (answers.is_asked, answers.counted_from) =
                (true, answers.counted_from.max(previous_round));
        }
    }

    /// Records that a member is a suspect until it has answered.
    pub fn note_probe(&mut self, node: NodeId, now: Time) {
        self.suspects.insert(node, now);
    }

    /// The suspects, beginning with the one whose last probe is oldest.
    pub fn suspects(&self) -> impl Iterator<Item = NodeId> + use<> {
        let mut all: Vec<_> = self.suspects.iter().map(|(node, at)| (*at, *node)).collect();
        all.sort_unstable();
        all.into_iter().map(|(_, node)| node)
    }

    pub fn note_answer(&mut self, from: &Address, now: Time) {
        if let Some(answers) = self.answers.get_mut(from) {
            (answers.last, answers.is_asked) = (Some(now), false);
        }
    }

    /// Records a heartbeat that counts as an answer. Returns whether a reply is due.
    pub fn note_request(&mut self, from: &Address, now: Time) -> bool {
        let Some(answers) = self.answers.get_mut(from) else { return false };
        (answers.last, answers.is_asked) = (Some(now), true);
        let is_due = answers.replied_at.is_none_or(|at| now >= at + timing::PROBE_INTERVAL);
        answers.replied_at = is_due.then_some(now).or(answers.replied_at);
        is_due
    }

    /// Whether an address has recently got a reply, so that it needs no other heartbeat.
    pub fn gets_replies(&self, address: &Address, now: Time) -> bool {
        let replied_at = self.answers.get(address).and_then(|answers| answers.replied_at);
        replied_at.is_some_and(|at| now < at + timing::FAILURE_TIMEOUT)
    }

    /// A voter keeps its address for as long as it is heard there, so that a node with a copy of
    /// its file cannot take its place.
    pub fn note_voter(&mut self, voter: &VoterEntry, at: &Address, now: Time) {
        let known = self.voters.entry(voter.id).or_insert_with(|| (at.clone(), now));
        if known.0 == *at || *at == voter.address || now >= known.1 + timing::FAILURE_TIMEOUT {
            *known = (at.clone(), now);
        }
    }

    pub fn note_foreign(&mut self, at: &Address, cluster: ClusterId, now: Time) {
        self.foreign = Some((at.clone(), cluster, now));
    }

    /// The address at which a voter was last heard, or else the one in the topology.
    pub fn address_of<'a>(&'a self, voter: &'a VoterEntry) -> &'a Address {
        self.voters.get(&voter.id).map_or(&voter.address, |(address, _)| address)
    }

    /// Finds the members that do not answer. The time in which this node was suspended does not
    /// count. `probes_all`: every member gets its heartbeats, and sends it its own.
    pub fn tick(
        &mut self,
        me: NodeId,
        probes_all: bool,
        topology: &Topology,
        heard: &Observations,
        now: Time,
    ) {
        if now.saturating_sub(self.last_tick) > timing::REPORT_AGE_MAX {
            let answering = self.answers.values_mut().filter(|it| !it.is_late(self.last_tick));
            answering.for_each(|answers| answers.counted_from = now);
        }
        self.last_tick = now;
        self.foreign.take_if(|(.., at)| now >= *at + 5 * timing::LINK_TIMEOUT);
        let open = self.suspects.keys().chain(&self.unreachable);
        let watched: Vec<&Member> = match probes_all {
            true => topology.nodes.iter().collect(),
            false => open.filter_map(|node| topology.node(*node)).collect(),
        };
        let probed = std::mem::take(&mut self.suspects);
        // An answer may come from a successor. In format 2, not every node sends heartbeats. In a
        // large cluster, a node sends one to those that name it as unreachable.
        let is_same_process = |node| topology.format < format::WIDE || heard.is_recent(node, now);
        for node in watched.into_iter().filter(|node| node.is_up && node.id != me) {
            let Some(answers) = self.answers.get(&node.address) else { continue };
            // The member may never send a heartbeat here that disproves a late one of its
            // predecessor, so only recent ones count.
            let is_replaced = match probes_all {
                true => heard.has_successor(node),
                false => heard.has_recent_successor(node, now),
            };
            if answers.is_late(now) || is_replaced {
                self.unreachable.insert(node.id);
            } else if self.unreachable.contains(&node.id) && is_same_process(node.id) {
                self.unreachable.remove(&node.id);
            }
            if (answers.is_asked || self.unreachable.contains(&node.id)) && !probes_all {
                self.suspects.insert(node.id, probed.get(&node.id).copied().unwrap_or_default());
            }
        }
        let should_work = |node| {
            topology.is_up(node)
                && !self.unreachable.contains(&node)
                && heard.report(node).is_none_or(|report| report.intent == Intent::Stay)
        };
        self.troubles.tick(should_work, now);
    }

    /// Whether an address has answered within the failure timeout.
    pub fn has_just_answered(&self, address: &Address, now: Time) -> bool {
        let answered_at = self.answers.get(address).and_then(|answers| answers.last);
        answered_at.is_some_and(|at| now < at + timing::FAILURE_TIMEOUT)
    }

    pub fn unreachable(&self) -> &BTreeSet<NodeId> {
        &self.unreachable
    }

    /// A node of another cluster that has answered recently.
    pub fn foreign(&self) -> Option<(&Address, ClusterId)> {
        self.foreign.as_ref().map(|(address, cluster, _)| (address, *cluster))
    }
}
