//! How a node reads the topology, renews its lease and forms a cluster with an external store
//! (sections 10 and 11 of docs/internals/cluster.md).

use std::sync::Arc;

use super::backend::Backend;
use super::joining::Joining;
use super::{ClusterMessage, ClusterNode, Effect};
use crate::format::OptionalFields;
use crate::ids::{ClusterId, NodeId, Time};
use crate::plan::form;
use crate::store::{StoreContent, StoreReply, is_invitation};
use crate::timing;
use crate::topology::{
    ControlPlane, Placement, Settings, SlotMap, Topology, VoterEntry, WithoutMajority, limits,
};

impl ClusterNode {
    /// Handles the outcome of a request to the external store.
    pub fn receive_from_store(&mut self, reply: StoreReply, now: Time) {
        let Backend::Store(store) = &mut self.backend else { return };
        let found = store.receive(reply, now);
        match (found, self.topology().cloned()) {
            (Some((sent_at, found)), _) if !is_invitation(&found) => {
                self.learn_stored(&found, sent_at, now);
            }
            // The store has lost the key. The inviter must join this cluster instead of a new one.
            (Some((_, found)), Some(known)) if found.cluster != known.cluster => {
                for inviter in &found.voters {
                    self.send(&inviter.address, ClusterMessage::Topology(known.clone()));
                }
            }
            _ => {}
        }
        self.needs_plan = true;
        self.run_pending(now);
    }

    /// The store had this topology at some time after `sent_at`. If it shows the node as up, "down"
    /// was committed later or never, so the lease is safe (section 5).
    fn learn_stored(&mut self, found: &Arc<Topology>, sent_at: Time, now: Time) {
        let is_new = self.topology().is_none_or(|known| known.epoch < found.epoch);
        // A leader that gives its vote away must still announce that.
        let has_led = self.topology().is_some_and(|known| known.leader == self.voter());
        // Before the lease is renewed, so that the node never has a lease for a role that it has
        // lost.
        self.receive_topology(None, found, now);
        if self.topology().is_none_or(|known| known.cluster != found.cluster) {
            return;
        }
        if found.is_up(self.options.node) {
            self.lease.renew(sent_at);
        }
        if is_new && (has_led || found.leader == self.voter()) {
            self.send_to_all(found);
        }
    }

    /// Reads the topology when it is due. This renews the lease, which `stop` mode and locks need.
    pub(super) fn watch_store(&mut self, topology: &Arc<Topology>, now: Time) {
        let interval = match topology.settings.without_majority {
            WithoutMajority::Stop => timing::HEARTBEAT_INTERVAL,
            _ if topology.settings.fields.has_locks() => timing::HEARTBEAT_INTERVAL,
            WithoutMajority::Serve => timing::STORE_READ_INTERVAL,
        };
        if let Backend::Store(store) = &mut self.backend
            && store.is_due(topology, interval, now)
        {
            let request = store.request(None, Some(topology), now);
            self.effects.push(Effect::SendToStore(request));
        }
    }

    /// Whether a node that has just started may have read a key that was restored from a copy. A
    /// successor of that topology would compete with the ones that the members have.
    pub(super) fn may_be_rolled_back(&self, topology: &Topology, now: Time) -> bool {
        let members = || {
            let heard = self.observations.live_heartbeats(now);
            heard.filter(|it| it.node_term.is_some()).map(|heartbeat| heartbeat.epoch)
        };
        now < self.joined_at + timing::FAILURE_TIMEOUT
            && members().max().is_none_or(|epoch| epoch > topology.epoch)
            && topology.node(self.id()).is_none()
    }

    /// Whether no leader can exist, because most voters are lost: a leader would have marked this
    /// node as down by now. Then the node replaces the voters, and the store accepts the first one
    /// that tries.
    pub(super) fn has_lost_voters(&self, topology: &Topology, now: Time) -> bool {
        let last_contact = self.heard_at().max(self.applied_at);
        let has_waited = |time| now >= last_contact + time;
        // Votes end with their processes, so no voter of a stopped cluster returns.
        let are_stopped = || {
            topology.voters_term < topology.settings_term
                && topology.is_stopped()
                && !self.is_stopped()
        };
        (has_waited(timing::VOTERS_LOST_AFTER) && topology.is_up(self.stand_in(topology))
            || has_waited(timing::LINK_TIMEOUT) && are_stopped())
            && self.informed_nodes(now).next().is_none()
    }

    /// The member with which this node tests whether there is a leader. A node with an open claim
    /// uses its former process, because the claim would be void if it became a member itself.
    fn stand_in(&self, topology: &Topology) -> NodeId {
        let former = self.restart.open_claim().map(|claim| claim.node);
        former.filter(|former| topology.node(*former).is_some()).unwrap_or(self.id())
    }

    /// A topology in which this node is up, if it has been without a leader for long. If all other
    /// nodes are gone, it can then replace the voters; otherwise the leader marks it as down.
    pub(super) fn challenge(&self, topology: &Topology, now: Time) -> Option<Topology> {
        let last_contact = self.heard_at().max(self.applied_at);
        if now < last_contact + timing::CHALLENGE_AFTER
            || self.is_blocked
            || self.informed_nodes(now).next().is_some()
        {
            return None;
        }
        let mut next = Topology { epoch: topology.epoch + 1, ..topology.clone() };
        let is_free = |number: &u16| next.nodes.iter().all(|node| node.number != *number);
        let id = self.stand_in(topology);
        if next.node(id).is_none() {
            let number = (0..limits::entries_max(next.format) as u16).find(is_free)?;
            next.nodes.push(self.joining.introduction().founder.to_member(number));
        }
        let own = next.nodes.iter_mut().find(|node| node.id == id)?;
        (own.is_up, own.term) = (true, next.epoch);
        Some(next)
    }

    /// Looks for a topology in the store. If there is none, one node writes an invitation, and
    /// forms the cluster with all nodes that accept it.
    pub(super) fn look_for_cluster_in_store(&mut self, now: Time) {
        let (cluster, format) = (ClusterId(self.random.next()), self.format());
        let Backend::Store(store) = &mut self.backend else { return };
        if !store.is_idle(now) {
            return;
        }
        let (joining, settings) = (&mut self.joining, &self.options.settings);
        let mut inquiry = None;
        let next = match store.content() {
            None => None,
            Some(StoreContent { topology: None, .. }) => {
                Some(invitation(cluster, joining, settings))
            }
            Some(StoreContent { topology: Some(found), .. }) if is_invitation(found) => {
                let inviter = &found.voters[0].address;
                joining.accept_invitation(inviter, now);
                if *inviter == self.options.address {
                    let founders = joining.founders_if_complete(now);
                    founders.map(|founders| form(found.cluster, &founders, settings.clone()))
                } else {
                    inquiry = Some(inviter.clone());
                    let is_void = joining.is_invitation_void(now);
                    is_void.then(|| invitation(cluster, joining, settings))
                }
            }
            Some(_) => None,
        };
        let revision = store.content().map_or(0, |content| content.revision);
        let write = next.map(|next| {
            let format = format.max(next.format);
            (revision, Arc::new(Topology { format, control_plane: ControlPlane::Store, ..next }))
        });
        let request = store.request(write, None, now);
        self.effects.push(Effect::SendToStore(request));
        if let Some(inviter) = inquiry {
            let introduction = self.joining.introduction().clone();
            self.send(&inviter, ClusterMessage::Inquiry(introduction));
        }
    }
}

/// Creates an invitation: a topology with epoch 0 and no nodes, whose only voter asks other nodes
/// to form a cluster with it.
fn invitation(cluster: ClusterId, joining: &Joining, settings: &Settings) -> Topology {
    let inviter = &joining.introduction().founder;
    Topology {
        epoch: 0,
        cluster,
        format: settings.format_needed(),
        control_plane: ControlPlane::Store,
        settings: settings.clone(),
        placement: Placement::default(),
        settings_term: 0,
        voters: vec![VoterEntry::new(inviter.voter, inviter.address.clone())],
        voters_term: 0,
        leader: inviter.voter,
        nodes: vec![].into(),
        groups: vec![].into(),
        slots: SlotMap::default(),
        handovers: vec![],
        fields: OptionalFields::default(),
    }
}
