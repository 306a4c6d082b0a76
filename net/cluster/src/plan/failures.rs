//! Planning rules for nodes that join, fail and return, and for failover (section 6 of
//! docs/cluster.md).

use super::{View, set_state};
use crate::format::OptionalFields;
use crate::heartbeat::Intent;
use crate::ids::NodeId;
use crate::timing;
use crate::topology::limits::NODES_MAX;
use crate::topology::{Group, Member, Topology};

/// Marks nodes as down that a majority of voters reports as silent, or that have shut down cleanly.
pub(super) fn mark_down(view: &View<'_>, next: &mut Topology) -> bool {
    let has_stopped = |id| view.report(id).is_some_and(|report| report.intent == Intent::Exit);
    let epoch = next.epoch;
    let failed = next
        .nodes
        .iter_mut()
        .filter(|node| node.is_up && (view.is_silent(node.id) || has_stopped(node.id)));
    failed.map(|node| set_state(node, false, epoch)).count() > 0
}

/// Marks a node as up that was only cut off and sends heartbeats again. It gets a new term, so it
/// cannot renew its lease before it knows its current role.
pub(super) fn mark_up(view: &View<'_>, next: &mut Topology) -> bool {
    let epoch = next.epoch;
    let is_back = |id: NodeId| {
        let mut live = view.observations.live_heartbeats(view.now);
        live.any(|heartbeat| heartbeat.node == id && heartbeat.report.intent != Intent::Exit)
            && !view.is_silent(id)
    };
    let returned = next.nodes.iter_mut().filter(|node| !node.is_up && is_back(node.id));
    returned.map(|node| set_state(node, true, epoch)).count() > 0
}

/// An in-sync replica takes over from a failed primary: the one whose slowest shard has the highest
/// position.
pub(super) fn promote(view: &View<'_>, next: &mut Topology) -> bool {
    let epoch = next.epoch;
    let mut has_changed = false;
    for group in next.groups.iter_mut().filter(|group| view.can_be_replaced(group.primary)) {
        let candidates =
            group.in_sync.iter().copied().filter(|replica| view.topology.is_up(*replica));
        let position = |replica: &NodeId| view.report(*replica).map(|report| report.position);
        if let Some(successor) = candidates.max_by_key(position) {
            change_primary(group, successor);
            group.term = epoch;
            has_changed = true;
        }
    }
    has_changed
}

/// The old primary stays in the group as a replica that is not in sync.
pub(super) fn change_primary(group: &mut Group, successor: NodeId) {
    group.replicas.insert(group.primary);
    group.replicas.remove(&successor);
    group.in_sync.remove(&successor);
    group.primary = successor;
}

/// Removes groups that have no replica left to take over. Their slots restart empty in other
/// groups.
pub(super) fn give_up(view: &View<'_>, next: &mut Topology) -> bool {
    let is_lost = |group: &Group| {
        let mut members = group.in_sync.iter().chain([&group.primary]);
        let was_restarted =
            view.topology.node(group.primary).is_some_and(|node| view.was_restarted(node));
        let has_waited = members.all(|node| {
            !view.topology.is_up(*node) && view.time_in_state(*node) >= timing::GIVE_UP_AFTER
        });
        view.can_be_replaced(group.primary)
            && (has_waited || group.in_sync.is_empty() && was_restarted)
    };
    let lost: Vec<_> =
        next.groups.iter().filter(|group| is_lost(group)).map(|group| group.id).collect();
    lost.iter().for_each(|id| remove_group(next, *id));
    !lost.is_empty()
}

pub(super) fn remove_group(next: &mut Topology, id: crate::ids::GroupId) {
    next.groups.retain(|group| group.id != id);
    next.slots.replace(id, None);
}

/// Adds unknown nodes that send heartbeats, as long as node numbers are free.
pub(super) fn add_nodes(view: &View<'_>, next: &mut Topology) -> bool {
    let count = next.nodes.len();
    let live = view.observations.live_heartbeats(view.now);
    for heartbeat in live.filter(|heartbeat| heartbeat.report.intent != Intent::Exit) {
        let is_used = |number: &u16| next.nodes.iter().any(|node| node.number == *number);
        let number = (0..NODES_MAX as u16).find(|number| !is_used(number));
        let (Some(number), None) = (number, next.node(heartbeat.node)) else { continue };
        next.nodes.push(Member {
            id: heartbeat.node,
            address: heartbeat.address.clone(),
            client_port: heartbeat.client_port,
            number,
            is_witness: heartbeat.is_witness,
            is_up: true,
            term: next.epoch,
            fields: OptionalFields::default(),
        });
    }
    next.nodes.len() > count
}

/// Removes nodes without a role that were restarted, down for a long time, or drained and then
/// stopped.
pub(super) fn remove_nodes(view: &View<'_>, next: &mut Topology) -> bool {
    let count = next.nodes.len();
    let is_gone = |node: &Member| {
        let is_old = !node.is_up && view.time_in_state(node.id) >= next.settings.removal_timeout;
        let has_left = next.is_drained(node.id) && view.intent(node.id) == Intent::Exit;
        next.group_of(node.id).is_none() && (is_old || has_left || view.was_restarted(node))
    };
    let gone: Vec<NodeId> =
        next.nodes.iter().filter(|node| is_gone(node)).map(|node| node.id).collect();
    next.nodes.retain(|node| !gone.contains(&node.id));
    next.nodes.len() < count
}
