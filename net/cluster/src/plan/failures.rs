//! Planning rules for nodes that fail and return, and for failover (section 6 of
//! docs/internals/cluster.md).

use super::{View, restarts, set_state};
use crate::format;
use crate::heartbeat::Intent;
use crate::ids::NodeId;
use crate::timing;
use crate::topology::limits::FOUNDERS_MAX;
use crate::topology::{Group, Topology};

/// In a large cluster these changes are rationed, so one plan makes both.
pub(super) fn change_states(view: &View<'_>, next: &mut Topology) -> bool {
    if !view.observations.flapping.allows_change(view.now) {
        return false;
    }
    let has_failures = mark_down(view, next);
    if has_failures && next.nodes.len() <= FOUNDERS_MAX {
        return true;
    }
    mark_up(view, next) || has_failures
}

/// Marks nodes as down that a majority of voters reports as silent, that have shut down cleanly, or
/// whose workers are blocked.
fn mark_down(view: &View<'_>, next: &mut Topology) -> bool {
    let epoch = next.epoch;
    let failed = next
        .nodes
        .iter_mut()
        .filter(|node| node.is_up && (view.is_silent(node.id) || has_stopped(view, node.id)));
    failed.map(|node| set_state(node, false, epoch)).count() > 0
}

fn has_stopped(view: &View<'_>, node: NodeId) -> bool {
    view.observations.heartbeat(node).is_some_and(|heartbeat| {
        heartbeat.report.intent == Intent::Exit || heartbeat.fields.condition().is_blocked
    })
}

/// Marks a node as up that was only cut off and sends heartbeats again. It gets a new term, so it
/// cannot renew its lease before it knows its current role.
fn mark_up(view: &View<'_>, next: &mut Topology) -> bool {
    let epoch = next.epoch;
    let returned = next.nodes.iter_mut().filter(|node| !node.is_up && is_back(view, node.id));
    returned.map(|node| set_state(node, true, epoch)).count() > 0
}

fn is_back(view: &View<'_>, node: NodeId) -> bool {
    view.is_live(node) && !has_stopped(view, node) && !view.is_silent(node)
}

/// An in-sync replica takes over from a failed primary: the one whose slowest shard has the highest
/// position among those that are heard.
pub(super) fn promote(view: &View<'_>, next: &mut Topology) -> bool {
    let epoch = next.epoch;
    let mut has_changed = false;
    let failed = next.groups.iter_mut().filter(|group| view.can_be_replaced(group.primary));
    for group in failed.filter(|group| !restarts::awaits_primary(view, group)) {
        let candidates =
            group.in_sync.iter().copied().filter(|replica| view.topology.is_up(*replica));
        let position = |replica: &NodeId| view.report(*replica).map(|report| report.position);
        if let Some(successor) = candidates.max_by_key(|it| (view.is_live(*it), position(it))) {
            change_primary(group, successor);
            group.term = epoch;
            has_changed = true;
        }
    }
    if has_changed {
        note_takeover(next);
    }
    has_changed
}

/// Records that a replica has replaced a failed primary, if it may lack acknowledged writes.
pub(super) fn note_takeover(next: &mut Topology) {
    if !next.settings.is_semi_sync && next.format >= format::WIDE {
        next.fields.set_last_takeover(next.epoch);
    }
}

/// The old primary has everything, so it stays in sync until its successor removes it. If the
/// successor has failed too, the old primary can return with the records.
pub(super) fn change_primary(group: &mut Group, successor: NodeId) {
    group.in_sync.insert(group.primary);
    group.replicas.insert(group.primary);
    group.replicas.remove(&successor);
    group.in_sync.remove(&successor);
    group.primary = successor;
}

/// Removes groups that have no replica left to take over. Their slots restart empty in other
/// groups.
pub(super) fn give_up(view: &View<'_>, next: &mut Topology) -> bool {
    let has_heir = || {
        view.topology.nodes.iter().any(|node| node.is_up && !node.is_witness)
            || view.live().any(|heartbeat| view.topology.claimed_by(heartbeat).is_some())
    };
    let is_lost = |group: &Group| {
        view.can_be_replaced(group.primary)
            && group.in_sync.iter().chain([&group.primary]).all(|it| is_lost(view, group, *it))
            && has_heir()
    };
    let lost: Vec<_> =
        next.groups.iter().filter(|group| is_lost(group)).map(|group| group.id).collect();
    let has_slots = lost.iter().any(|id| next.slots.of_group(*id).next().is_some());
    if has_slots && next.format >= format::WIDE {
        next.fields.set_last_loss(next.epoch);
    }
    lost.iter().for_each(|id| remove_group(next, *id));
    !lost.is_empty()
}

/// Whether a group no longer waits for the records of its primary or of an in-sync replica.
pub(super) fn is_lost(view: &View<'_>, group: &Group, node: NodeId) -> bool {
    let Some(member) = view.topology.node(node).filter(|it| !it.is_up && !is_back(view, node))
    else {
        return false;
    };
    if restarts::may_return(view, member) && restarts::could_serve(view, group, member) {
        return false;
    }
    // While there was no majority, no node could be marked as up.
    let could_return = view.observations.time_as_judge(view.now) >= timing::RETURN_TIME;
    let wait = view.topology.settings.fields.crash_wait();
    could_return && view.time_in_state(node) >= wait || view.was_restarted(member)
}

pub(super) fn remove_group(next: &mut Topology, id: crate::ids::GroupId) {
    next.groups.retain(|group| group.id != id);
    next.slots.replace(id, None);
}

/// Records for operators how nodes have just gone down, and which of them were primaries.
pub(super) fn note_roles(view: &View<'_>, next: &mut Topology) {
    let (epoch, has_fields) = (next.epoch, next.format >= format::WIDE);
    // A member with other fields is sent whole, which would delay the failover of a large cluster.
    let is_small = next.nodes.len() <= FOUNDERS_MAX;
    for node in next.nodes.iter_mut().filter(|node| has_fields && node.term == epoch) {
        // The last heartbeat, which announces the exit itself, may be lost.
        let is_planned = view.intent(node.id) != Intent::Stay || node.fields.is_stopped();
        node.fields.set_exited(is_small && !node.is_up && is_planned);
        let group = view.topology.led_by(node.id).filter(|_| is_small && !node.is_up);
        node.fields.set_failed_group(group.map(|group| group.id.0.into()));
    }
}
