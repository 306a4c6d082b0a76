//! Which addresses answer this node, and at which of them each voter is (section 5 of
//! docs/internals/cluster.md). The topology has the address that a voter had when it was last
//! changed.

use std::collections::{BTreeMap, BTreeSet};

use crate::format;
use crate::heartbeat::Intent;
use crate::ids::{Address, ClusterId, NodeId, Time, VoterId};
use crate::observations::Observations;
use crate::timing;
use crate::topology::{Topology, VoterEntry};
use crate::troubles::Troubles;

/// This node's own experience with the addresses of others.
#[derive(Debug, Default)]
pub(crate) struct Contacts {
    /// When each address of the topology last answered a heartbeat, and since when it is asked.
    answers: BTreeMap<Address, (Option<Time>, Time)>,
    /// Where and when each voter was last heard.
    voters: BTreeMap<VoterId, (Address, Time)>,
    /// Members that are up and do not answer.
    unreachable: BTreeSet<NodeId>,
    /// The last node of another cluster that has answered.
    foreign: Option<(Address, ClusterId, Time)>,
    pub troubles: Troubles,
    last_tick: Time,
}

impl Contacts {
    pub fn learn(&mut self, topology: &Topology, now: Time) {
        let addresses: BTreeSet<&Address> = topology.nodes.iter().map(|it| &it.address).collect();
        self.answers.retain(|address, _| addresses.contains(address));
        for node in &topology.nodes {
            let (_, since) = self.answers.entry(node.address.clone()).or_insert((None, now));
            // A node that has just joined or returned may not have been asked yet.
            if node.is_up && node.term == topology.epoch {
                *since = now;
            }
        }
        self.voters.retain(|id, _| topology.voter(*id).is_some());
        self.unreachable.retain(|node| topology.is_up(*node));
    }

    pub fn note_answer(&mut self, from: &Address, now: Time) {
        if let Some((answered_at, _)) = self.answers.get_mut(from) {
            *answered_at = Some(now);
        }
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
    /// count.
    pub fn tick(&mut self, me: NodeId, topology: &Topology, heard: &Observations, now: Time) {
        if now.saturating_sub(self.last_tick) > timing::REPORT_AGE_MAX {
            let answering = self.answers.values_mut().filter(|it| !is_late(it, self.last_tick));
            answering.for_each(|(_, since)| *since = now);
        }
        self.last_tick = now;
        self.foreign.take_if(|(.., at)| now >= *at + 5 * timing::LINK_TIMEOUT);
        // An answer may come from a successor. In format 2, not every node sends heartbeats.
        let is_same_process = |node| topology.format < format::WIDE || heard.is_recent(node, now);
        for node in topology.nodes.iter().filter(|node| node.is_up && node.id != me) {
            if self.answers.get(&node.address).is_some_and(|it| is_late(it, now))
                || heard.has_successor(node)
            {
                self.unreachable.insert(node.id);
            } else if self.unreachable.contains(&node.id) && is_same_process(node.id) {
                self.unreachable.remove(&node.id);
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
        let answered_at = self.answers.get(address).and_then(|(at, _)| *at);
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

fn is_late((answered_at, since): &(Option<Time>, Time), now: Time) -> bool {
    now >= answered_at.unwrap_or_default().max(*since) + timing::LINK_TIMEOUT
}
