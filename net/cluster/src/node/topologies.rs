//! How a committed topology reaches a node, and what the node does with it (see
//! docs/internals/large-clusters.md).

use std::sync::Arc;

use super::{ClusterMessage, ClusterNode, Effect};
use crate::change::TopologyChange;
use crate::heartbeat::SettingsRequest;
use crate::ids::{Address, ClusterId, Epoch, NodeId, Time};
use crate::topology::Topology;
use crate::{format, locks};

impl ClusterNode {
    /// Announces the topology that this node has just committed and applied.
    pub(super) fn send_to_all(&mut self, topology: &Arc<Topology>) {
        let message = self.news_since(topology.epoch - 1, topology);
        let others = topology.nodes.iter().filter(|node| node.id != self.options.node);
        self.effects.extend(others.map(|node| Effect::Send(node.address.clone(), message.clone())));
    }

    /// The shortest message that brings a node from `epoch` to `topology`.
    fn news_since(&mut self, epoch: Epoch, topology: &Arc<Topology>) -> ClusterMessage {
        let change = (topology.format >= format::LARGE).then(|| self.news.change(epoch, topology));
        let whole = || ClusterMessage::Topology(topology.clone());
        change.flatten().map_or_else(whole, ClusterMessage::Change)
    }

    /// Sends the whole topology to a node that asks again if it gets none.
    pub(super) fn offer_topology(&mut self, to: &Address, topology: Arc<Topology>, now: Time) {
        if self.news.may_send_whole(&topology, now) {
            self.send(to, ClusterMessage::Topology(topology));
        }
    }

    /// Answers a heartbeat with an older epoch.
    pub(super) fn tell_of_newer(&mut self, to: &Address, epoch: Epoch, now: Time) {
        let Some(topology) = self.topology().cloned() else { return };
        if topology.format < format::LARGE {
            self.offer_topology(to, topology, now);
        } else if !self.news.is_spreading(epoch, &topology, now) {
            self.send(to, ClusterMessage::Newer(topology.cluster, topology.epoch));
        }
    }

    /// Asks a node for its topology, if that is newer.
    pub(super) fn catch_up(&mut self, with: &Address, theirs: (ClusterId, Epoch), now: Time) {
        let older = self.topology().filter(|it| it.cluster == theirs.0 && it.epoch < theirs.1);
        if let Some(epoch) = older.map(|known| known.epoch)
            && self.news.may_ask(now)
        {
            self.send(with, ClusterMessage::ChangeQuery(epoch));
        }
    }

    pub(super) fn answer_change_query(&mut self, from: &Address, epoch: Epoch, now: Time) {
        let Some(topology) = self.topology().filter(|it| it.epoch > epoch).cloned() else { return };
        match self.news_since(epoch, &topology) {
            ClusterMessage::Change(change) if !self.news.may_answer(change.bytes(), now) => {}
            change @ ClusterMessage::Change(_) => self.send(from, change),
            _ => self.offer_topology(from, topology, now),
        }
    }

    pub(super) fn receive_change(&mut self, from: &Address, change: &TopologyChange, now: Time) {
        let Some(known) = self.topology().filter(|it| it.cluster == change.cluster) else { return };
        match change.apply(known) {
            Some(next) => self.apply(&Arc::new(next), now),
            // The same query would bring the same change. No topology has the epoch 0.
            None if known.epoch == change.base => self.send(from, ClusterMessage::ChangeQuery(0)),
            None => self.catch_up(from, (change.cluster, change.epoch), now),
        }
    }

    /// Applies a topology that is committed, if it is newer.
    pub(super) fn apply(&mut self, topology: &Arc<Topology>, now: Time) {
        let old = self.topology().cloned();
        if old
            .as_ref()
            .is_some_and(|old| old.cluster != topology.cluster || old.epoch >= topology.epoch)
        {
            return;
        }
        if old.is_none() {
            self.joined_at = now;
            self.delay_rise(now);
        }
        let has_lease = now < self.lease_ends_at();
        if !has_lease && old.as_ref().is_some_and(|old| locks::delays_grants(old, self.id())) {
            self.effects.push(Effect::DoubtWaitingWrites);
        }
        self.observations.learn(old.as_deref(), topology, now);
        self.learn_warmable(old.as_deref(), topology, now);
        self.contacts.learn(topology, now);
        let has_new_neighbour = self.probes.learn(self.options.node, topology, now);
        let own = topology.voter(self.voter()).filter(|_| !self.options.listed.is_empty());
        let recorded = own.map(|own| &own.address).filter(|it| **it != self.options.address);
        self.standing.learn(recorded, now);
        self.applied_at = now;
        let (node, seed) = (self.options.node, self.random.next());
        let write = self.backend.learn(topology, node, seed, now);
        self.effects.extend(write.map(Effect::Persist));
        let was_voter = self.votes_since.is_some();
        self.votes_since = topology.voter(self.voter()).map(|_| self.votes_since.unwrap_or(now));
        let is_voter = was_voter || self.votes_since.is_some();
        old.iter().for_each(|old| self.news.learn(old, is_voter, now));
        let is_done = |request: &SettingsRequest| request.term != topology.settings_term;
        self.report.settings = self.report.settings.take().filter(|request| !is_done(request));
        self.report.ready = self.report.ready.filter(|token| topology.handover(*token).is_some());
        self.ownership.apply(topology.clone());
        // Before the role changes, so that the first write already waits for the right replicas.
        self.effects.extend([Effect::Applied(topology.clone()), Effect::Publish]);
        self.follow_restart_orders(topology);
        self.reassign();
        self.needs_plan = true;
        if has_new_neighbour && !self.probes_all(topology) {
            self.next_probe = now;
        }
        let is_concerned =
            has_new_neighbour || old.is_none_or(|old| concerns(self.id(), &old, topology));
        self.expedite_heartbeat(is_concerned || self.probes_all(topology), now);
    }

    pub(super) fn reassign(&mut self) {
        let role = self.restart.may_take_role().then(|| self.ownership.reassign()).flatten();
        self.effects.extend(role.map(|(number, role)| Effect::SetRole(number, role)));
    }
}

/// Whether the change concerns the voters, the node or its group. The node then sends a heartbeat
/// at once, to renew its lease and to report on the new terms.
fn concerns(node: NodeId, old: &Topology, new: &Topology) -> bool {
    old.voters != new.voters
        || old.node(node) != new.node(node)
        || old.group_of(node) != new.group_of(node)
}
