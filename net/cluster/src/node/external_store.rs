//! How a node forms a cluster with an external store, and replaces lost voters there (sections 10
//! and 11 of docs/internals/cluster.md).

use std::sync::Arc;
use std::time::Duration;

use super::joining::Joining;
use super::messages::{ClusterMessage, Effect, Outbox};
use crate::format::OptionalFields;
use crate::ids::{ClusterId, NodeId, Time};
use crate::plan::{Founder, form};
use crate::store::{StoreClient, StoreContent, is_invitation};
use crate::timing;
use crate::topology::{
    ControlPlane, Placement, Settings, SlotMap, Topology, VoterEntry, WithoutMajority, limits,
};

/// Reads the topology when it is due. This renews the lease, which `stop` mode and locks need, and
/// a node that `has_woken` from a pause.
pub(super) fn watch(
    store: &mut StoreClient,
    topology: &Arc<Topology>,
    has_woken: bool,
    outbox: &mut Outbox,
    now: Time,
) {
    let interval = match topology.settings.without_majority {
        WithoutMajority::Stop => timing::HEARTBEAT_INTERVAL,
        _ if has_woken || topology.settings.fields.has_locks() => timing::HEARTBEAT_INTERVAL,
        WithoutMajority::Serve => timing::STORE_READ_INTERVAL,
    };
    if store.is_due(topology, interval, now) {
        outbox.push(Effect::SendToStore(store.request(None, Some(topology), now)));
    }
}

/// A node that hears no other node with a majority.
pub(super) struct Isolation {
    /// The time since a majority has answered it, or the topology has changed.
    pub duration: Duration,
    /// The member with which it tests whether there is a leader. A node with an open claim uses its
    /// former process, because the claim would be void if it became a member itself.
    pub stand_in: NodeId,
    /// Whether the node itself was ordered to stop.
    pub is_stopped: bool,
}

impl Isolation {
    /// Whether no leader can exist, because most voters are lost: a leader would have marked this
    /// node as down by now. Then the node replaces the voters, and the store accepts the first one
    /// that tries.
    pub fn has_lost_voters(&self, topology: &Topology) -> bool {
        // Votes end with their processes, so no voter of a stopped cluster returns.
        let are_stopped = || {
            topology.voters_term < topology.settings_term
                && topology.is_stopped()
                && !self.is_stopped
        };
        self.duration >= timing::VOTERS_LOST_AFTER && topology.is_up(self.stand_in)
            || self.duration >= timing::LINK_TIMEOUT && are_stopped()
    }

    /// A topology in which this node is up, if it has been without a leader for long. If all other
    /// nodes are gone, it can then replace the voters; otherwise the leader marks it as down.
    pub fn challenge(&self, topology: &Topology, founder: &Founder) -> Option<Topology> {
        if self.duration < timing::CHALLENGE_AFTER {
            return None;
        }
        let mut next = Topology { epoch: topology.epoch + 1, ..topology.clone() };
        let is_free = |number: &u16| next.nodes.iter().all(|node| node.number != *number);
        if next.node(self.stand_in).is_none() {
            let number = (0..limits::entries_max(next.format) as u16).find(is_free)?;
            next.nodes.push(founder.to_member(number));
        }
        let own = next.nodes.iter_mut().find(|node| node.id == self.stand_in)?;
        (own.is_up, own.term) = (true, next.epoch);
        Some(next)
    }
}

/// Looks for a topology in the store. If there is none, one node writes an invitation, and
/// forms the cluster with all nodes that accept it.
pub(super) fn look_for_cluster(
    store: &mut StoreClient,
    joining: &mut Joining,
    settings: &Settings,
    cluster: ClusterId,
    format: u16,
    outbox: &mut Outbox,
    now: Time,
) {
    if !store.is_idle(now) {
        return;
    }
    let mut inquiry = None;
    let next = match store.content() {
        None => None,
        Some(StoreContent { topology: None, .. }) => Some(invitation(cluster, joining, settings)),
        Some(StoreContent { topology: Some(found), .. }) if is_invitation(found) => {
            let inviter = &found.voters[0].address;
            joining.accept_invitation(inviter, now);
            if *inviter == outbox.own_address {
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
    outbox.push(Effect::SendToStore(request));
    if let Some(inviter) = inquiry {
        let introduction = joining.introduction().clone();
        outbox.send(&inviter, ClusterMessage::Inquiry(introduction));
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
