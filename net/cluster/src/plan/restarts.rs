//! Planning rules for nodes that save their records and return with them (section 10 of
//! docs/internals/cluster.md).
//!
//! A memory file has exactly the records with which its process has ended.
//! The successor may take the role that the topology still gives to that process, as if the process
//! had only been cut off. This removes the former id, so a claim matches only once.

use super::failures::{change_primary, is_lost, note_takeover};
use super::view::Legacy;
use super::{View, members};
use crate::fields::StopMark;
use crate::heartbeat::{Heartbeat, Intent};
use crate::ids::NodeId;
use crate::topology::{Group, Member, Topology};

/// Marks the members that have announced that they return with their records.
pub(super) fn mark_suspended(view: &View<'_>, next: &mut Topology) -> bool {
    let mut has_changed = false;
    for member in &mut next.nodes {
        let heard = view.observations.heartbeat(member.id);
        let Some(report) = heard.and_then(|heard| heard.fields.restart_report()) else { continue };
        let mark = match (member.fields.stop_mark(), report.will_save) {
            (StopMark::None, true) => StopMark::Suspended,
            (StopMark::Suspended, false) if view.is_live(member.id) && member.is_up => {
                StopMark::None
            }
            _ => continue,
        };
        member.fields.set_stop_mark(mark);
        has_changed = true;
    }
    has_changed
}

/// Ends the wait for saved records if no member runs, and all nodes that have returned lack
/// theirs. Then all machines have rebooted or lost power, and the other files are gone too.
pub(super) fn mark_emptied(view: &View<'_>, next: &mut Topology) -> bool {
    let holders = || view.live().filter(|heard| !heard.is_witness);
    let is_empty =
        |heard: &Heartbeat| heard.fields.survives_crashes() && heard.fields.claimed().is_none();
    let is_cold_start = !view.live().any(|heard| view.topology.node(heard.node).is_some())
        && holders().count() > 1
        && holders().all(is_empty);
    let mut has_changed = false;
    for member in &mut next.nodes {
        let was_emptied = member.fields.is_emptied();
        let is_new = is_cold_start && member.fields.keeps_records() && !member.fields.is_stopped();
        let is_emptied = is_new || was_emptied && !view.is_live(member.id);
        if is_emptied != was_emptied {
            member.fields.set_emptied(is_emptied);
            has_changed = true;
        }
    }
    has_changed
}

/// Orders all members that are up to save their records and exit, and cancels all hand-overs. One
/// that is down may learn of the order only when the others run again, so it gets none.
pub(super) fn stop(view: &View<'_>, next: &mut Topology) -> bool {
    let requests = |heartbeat: &Heartbeat| {
        let term = heartbeat.fields.restart_report().and_then(|report| report.stop_request);
        term == Some(next.settings_term) && next.is_up(heartbeat.node)
    };
    if !view.live().any(requests) {
        return false;
    }
    for member in next.nodes.iter_mut().filter(|member| member.is_up) {
        member.fields.set_stop_mark(StopMark::Stopped);
    }
    next.handovers.clear();
    next.settings_term = next.epoch;
    true
}

/// Whether a stopped node has yet to exit, or a stopped primary may still return.
pub(super) fn is_stopped(view: &View<'_>) -> bool {
    let is_awaited = |member: &Member| {
        member.is_up || view.topology.led_by(member.id).is_some_and(|it| awaits_primary(view, it))
    };
    view.topology.nodes.iter().filter(|member| member.fields.is_stopped()).any(is_awaited)
}

/// Whether a group does not fail over, because its primary was stopped with the cluster.
pub(super) fn awaits_primary(view: &View<'_>, group: &Group) -> bool {
    view.topology.node(group.primary).is_some_and(|member| member.fields.is_stopped())
        && !is_lost(view, group, group.primary)
}

/// Whether the saved records of the primary or of an in-sync replica could be served. In `async`
/// mode, a primary without a majority keeps writing although it cannot remove a replica that has
/// exited, so the replica counts only if it was stopped with the cluster.
pub(super) fn could_serve(view: &View<'_>, group: &Group, member: &Member) -> bool {
    member.id == group.primary || view.topology.settings.is_semi_sync || member.fields.is_stopped()
}

/// Whether the successor of a member that is down has its records, or may still come with them.
pub(super) fn may_return(view: &View<'_>, member: &Member) -> bool {
    view.is_claimed(member.id) || member.fields.keeps_records() && is_expected(view, member)
}

/// Whether a marked member may still return with its records. Time without a majority does not
/// count, because no claim could be accepted in it.
fn is_expected(view: &View<'_>, member: &Member) -> bool {
    // When many nodes restart, they may exchange their addresses.
    let has_successor = match member.fields.directory() {
        Some(directory) => {
            view.holders(&Legacy::Directory(directory)).iter().any(|other| other.id != member.id)
        }
        None => view.holders(&Legacy::Address(member.address.clone())).iter().any(|other| {
            other.id != member.id && !other.is_witness && other.fields.claimed().is_none()
        }),
    };
    let waited = view.time_in_state(member.id).min(view.observations.time_as_judge(view.now));
    waited < view.topology.settings.fields.restart_wait()
        && !has_successor
        && !member.fields.is_emptied()
}

/// Whether a node has the records of an unknown process, while a group waits for those of its
/// predecessor. As a member it would end that wait, so it must stay outside until it has exited.
pub(super) fn claims_older_stop(view: &View<'_>, heartbeat: &Heartbeat) -> bool {
    let is_awaited_predecessor = |member: &Member| {
        let is_same = |directory| heartbeat.fields.directory() == Some(directory);
        member.fields.directory().map_or(member.address == heartbeat.address, is_same)
            && member.fields.stop_mark() != StopMark::None
            && view.topology.group_of(member.id).is_some()
            && is_expected(view, member)
    };
    heartbeat.fields.claimed().is_some_and(|former| view.topology.node(former).is_none())
        && view.topology.nodes.iter().any(is_awaited_predecessor)
}

/// Puts nodes that have loaded their records in the place of their former processes.
pub(super) fn resume(view: &View<'_>, next: &mut Topology) -> bool {
    let mut has_changed = false;
    for heartbeat in view.live() {
        let Some(former) = view.topology.claimed_by(heartbeat) else { continue };
        let is_ready = heartbeat.report.intent == Intent::Stay
            && heartbeat.fields.restart_report().is_some_and(|report| report.is_loaded)
            && view.can_be_replaced(former.id);
        // Another node with a copy of the file may have taken the place just now.
        let Some(group) = next.groups.iter_mut().find(|it| it.contains(former.id)) else {
            continue;
        };
        let was_replica = group.primary != former.id;
        if is_ready && take_place(view, group, former, heartbeat.node) {
            group.term = next.epoch;
            if was_replica && group.primary == heartbeat.node {
                note_takeover(next);
            }
            replace_member(former, heartbeat, next);
            has_changed = true;
        }
    }
    has_changed
}

/// Gives `successor` a role in the group of `former`. Returns `false` if it has to wait.
fn take_place(view: &View<'_>, group: &mut Group, former: &Member, successor: NodeId) -> bool {
    let is_in_sync = group.in_sync.contains(&former.id);
    if former.id == group.primary {
        group.primary = successor;
    } else if !is_in_sync && view.topology.is_up(group.primary) {
        dismiss_stand_in(view, group, former.id);
        group.replicas.insert(successor);
    } else if is_in_sync
        && could_serve(view, group, former)
        && view.can_be_replaced(group.primary)
        && (is_lost(view, group, group.primary) || may_take_over(view, group))
    {
        change_primary(group, successor);
    } else {
        return false;
    }
    group.replicas.remove(&former.id);
    group.in_sync.remove(&former.id);
    if group.primary == successor {
        // Their files miss the next write, even if the primary never gets to report that.
        let is_saved = |member: &Member| !member.is_up && member.fields.is_stopped();
        group.in_sync.retain(|replica| !view.topology.node(*replica).is_some_and(is_saved));
    }
    true
}

/// Whether an in-sync replica that has restarted takes over as if it had kept running. It has every
/// acknowledged write, so it waits only for a primary that is loading or was stopped with it.
fn may_take_over(view: &View<'_>, group: &Group) -> bool {
    view.topology.settings.is_semi_sync
        && !view.is_claimed(group.primary)
        && !awaits_primary(view, group)
        // Otherwise it has got the role in this plan.
        && view.topology.node(group.primary).is_some()
}

/// Removes a spare that is still copying in the place of `former`.
fn dismiss_stand_in(view: &View<'_>, group: &mut Group, former: NodeId) {
    let is_copying = |id: &NodeId| {
        *id != former
            && view.topology.is_up(*id)
            && !group.in_sync.contains(id)
            && !view.is_listed(*id)
    };
    let others = group
        .replicas
        .iter()
        .filter(|it| view.topology.is_up(**it) && !view.must_leave(**it, group));
    if others.clone().count() >= view.topology.settings.replicas.into()
        && let Some(spare) = others.copied().find(is_copying)
    {
        group.replicas.remove(&spare);
    }
}

fn replace_member(former: &Member, heartbeat: &Heartbeat, next: &mut Topology) {
    let mut member = members::new_member(heartbeat, former.number, next);
    member.fields.set_resumed();
    if next.placement.drained.remove(&former.id) {
        next.placement.drained.insert(member.id);
    }
    next.nodes.retain(|node| node.id != former.id);
    next.nodes.push(member);
}
