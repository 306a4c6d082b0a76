//! Planning rules for groups: which nodes form one, and which replicas are in sync.

use std::cell::LazyCell;
use std::cmp::Reverse;

use super::failures::remove_group;
use super::{CASES_MAX, View, forming, handovers, restarts, spreading};
use crate::fields::StopMark;
use crate::ids::{Epoch, GroupId, NodeId};
use crate::location::{Crowd, Location};
use crate::topology::limits::entries_max;
use crate::topology::{Balancing, Group, Member, Topology};

/// A spare goes to the best of this number of groups, so that the cost stays linear.
const COMPARED_GROUPS_MAX: usize = 16;

/// A primary removes a replica that doesn't acknowledge, and adds one that has caught up. The
/// request is void in any other term: a late one must not add a replica that has missed writes
/// since.
pub(super) fn change_in_sync(view: &View<'_>, next: &mut Topology) -> bool {
    let epoch = next.epoch;
    let mut has_changed = false;
    for group in &mut next.groups {
        let report = view.report(group.primary);
        let Some(request) = report.and_then(|report| report.in_sync.as_ref()) else { continue };
        let is_current = request.group == group.id && request.term == group.term;
        if is_current
            && request.replicas != group.in_sync
            && request.replicas.is_subset(&group.replicas)
        {
            group.in_sync = request.replicas.clone();
            group.term = epoch;
            has_changed = true;
        }
    }
    has_changed
}

/// Removes one replica of each group if it is gone or leaving, or the settings don't ask for
/// it.
///
/// It is safe to remove one that is in sync: the primary waits for it until it learns of the
/// change, and the others have the same acknowledged writes. But a leaving replica stays until
/// another one is in sync, if there can be one.
pub(super) fn remove_replicas(view: &View<'_>, next: &mut Topology) -> bool {
    let (epoch, wanted) = (next.epoch, usize::from(next.settings.replicas));
    let (has_spare, mut removed, mut ranked) = (view.spares().next().is_some(), false, 0);
    for group in next.groups.iter_mut().filter(|group| view.topology.is_up(group.primary)) {
        let is_in_sync = |id: &NodeId| group.in_sync.contains(id);
        let (leaving, staying): (Vec<_>, Vec<_>) =
            group.replicas.iter().partition(|id| view.must_leave(**id, group));
        let gone = staying.iter().find(|id| !is_in_sync(id) && is_gone(view, group, **id));
        let counted = Vec::from_iter(counted_replicas(view, group));
        let has_surplus = counted.len() > wanted && ranked < CASES_MAX;
        let surplus = has_surplus.then(|| spreading::surplus(view, group, &counted));
        ranked += usize::from(surplus.flatten().is_some());
        let is_replaced = staying.iter().any(is_in_sync) || staying.is_empty() && !has_spare;
        let left = leaving.iter().find(|id| is_replaced || !is_in_sync(id));
        // A down replica in sync may have the only copy, so only the primary removes it.
        let is_free = |id: &NodeId| !is_in_sync(id) || view.topology.is_up(*id);
        let mut removable = [gone.copied(), surplus.flatten(), left.copied()].into_iter().flatten();
        if let Some(replica) = removable.find(is_free) {
            remove_replica(group, replica, epoch);
            removed = true;
        }
    }
    removed
}

pub(super) fn remove_replica(group: &mut Group, replica: NodeId, epoch: Epoch) {
    group.replicas.remove(&replica);
    group.in_sync.remove(&replica);
    // Invalidates a pending request to add this replica to the in-sync set. It would never be
    // granted, or only after the replica has returned without the writes that it missed.
    group.term = epoch;
}

/// The replicas for which the group needs no spare. A spare begins to copy for one that may return
/// with its records only after a crash, or if writes are refused meanwhile.
fn counted_replicas(view: &View<'_>, group: &Group) -> impl Iterator<Item = NodeId> {
    let needs_stand_in = move |node: &Member| {
        let is_awaited = node.fields.stop_mark() != StopMark::None || view.is_claimed(node.id);
        let is_urgent = view.topology.lacks_replicas(group) && !node.fields.is_stopped();
        let has_stand_in = group.replicas.len() > view.topology.settings.replicas.into();
        !node.is_up
            && !group.in_sync.contains(&node.id)
            && (!is_awaited || is_urgent || has_stand_in)
            && restarts::may_return(view, node)
    };
    group.replicas.iter().copied().filter(move |id| {
        !view.must_leave(*id, group) && !view.topology.node(*id).is_some_and(needs_stand_in)
    })
}

/// Whether a replica will not return, or a spare can take its place because it is down or the
/// primary cannot reach it. One that may return with its records stays until a spare is in sync.
fn is_gone(view: &View<'_>, group: &Group, replica: NodeId) -> bool {
    let is_old = view.time_in_state(replica) >= view.topology.settings.removal_timeout;
    let has_spare = view.spares().any(|spare| view.are_linked(spare.id, group.primary));
    let is_replaceable = |node: &Member| match node.is_up {
        true => has_spare && !view.are_linked(replica, group.primary),
        false if restarts::may_return(view, node) => {
            let working = group.in_sync.iter().filter(|it| !view.must_leave(**it, group));
            working.count() >= view.topology.settings.replicas.into()
        }
        false => has_spare || is_old || view.was_restarted(node),
    };
    view.topology.node(replica).is_none_or(is_replaceable)
}

/// Spares become replicas of the groups with the fewest. They are not in sync until the primaries
/// request that. Ties go to a suitable size, and then to the place with the most spares.
pub(super) fn add_replica(view: &View<'_>, next: &mut Topology) -> bool {
    let wanted = usize::from(next.settings.replicas);
    let staying = |group: &Group| counted_replicas(view, group).count();
    let is_lacking =
        |group: &&mut Group| staying(group) < wanted && view.topology.is_up(group.primary);
    let mut lacking: Vec<&mut Group> = next.groups.iter_mut().filter(is_lacking).collect();
    let spares = view.spares().take_while(|_| !lacking.is_empty());
    let mut spares: Vec<_> = spares.map(|spare| (spare.id, view.location(spare.id))).collect();
    let mut added = 0;
    while added < CASES_MAX && !spares.is_empty() && !lacking.is_empty() {
        lacking.sort_by_key(|group| staying(group));
        let compared = lacking.len().min(COMPARED_GROUPS_MAX);
        let groups = lacking[..compared].iter().map(|group| (&**group, staying(group)));
        let Some((at, spare)) = best_replica(view, groups, &spares) else {
            lacking.drain(..compared);
            continue;
        };
        lacking[at].replicas.insert(spares.remove(spare).0);
        lacking.retain(|group| staying(group) < wanted);
        added += 1;
    }
    added > 0
}

/// The positions of the group and the spare that suit each other best. Each group comes with the
/// number of its replicas.
fn best_replica<'a>(
    view: &View<'_>,
    groups: impl Iterator<Item = (&'a Group, usize)>,
    spares: &[(NodeId, Location)],
) -> Option<(usize, usize)> {
    let crowd: Crowd = spares.iter().map(|(_, location)| *location).collect();
    let among_spares: Vec<_> = spares.iter().map(|(_, at)| crowd.closeness(*at)).collect();
    let mut best: Option<(_, usize, usize)> = None;
    for (at, (group, count)) in groups.enumerate() {
        let members = group.members().filter(|id| !view.topology.is_drained(*id));
        let members: Vec<_> = members.map(|id| view.location(id)).collect();
        let primary = view.location(group.primary);
        for (index, (spare, location)) in spares.iter().enumerate() {
            let near = location.closeness(members.iter().copied());
            let rank = (count, near, location.misfit(primary), Reverse(among_spares[index]));
            if best.is_none_or(|(best, ..)| rank < best) && view.are_linked(*spare, group.primary) {
                best = Some((rank, at, index));
            }
        }
    }
    best.map(|(_, at, index)| (at, index))
}

/// Enough spares become new groups. They have no slots yet. With balancing off, a group is formed
/// only if some slots have no owner: otherwise it would stay empty, and the spares are more useful
/// as replicas.
pub(super) fn form_group(view: &View<'_>, next: &mut Topology) -> bool {
    if next.settings.sharing() == Balancing::Off && next.slots.count(None) == 0 {
        return false;
    }
    let spares = view.spares().filter(|spare| is_informed(view, spare));
    let mut spares: Vec<_> = spares.map(|node| (node.id, view.location(node.id))).collect();
    if spares.is_empty() {
        return false;
    }
    let mut primaries: Vec<_> = next.groups.iter().map(|it| view.location(it.primary)).collect();
    let (mut left, needed) = (view.spares().count(), needed_spares(view));
    for id in free_ids(view.topology).take(CASES_MAX) {
        // A small group is better than none.
        let fewest =
            if next.groups.is_empty() { spares.len().saturating_sub(1) } else { usize::MAX };
        let wanted = fewest.min(next.settings.replicas.into()) as u8;
        let chosen = forming::choose_group(&spares, &primaries, wanted).filter(|_| left > needed);
        let Some((primary, replicas)) = chosen else { break };
        let group = Group { id, primary, replicas, in_sync: [].into(), term: next.epoch };
        spares.retain(|(node, _)| !group.contains(*node));
        primaries.push(view.location(primary));
        left -= group.members().count();
        next.groups.push(group);
    }
    next.groups.len() > view.topology.groups.len()
}

/// A former primary must know that it has lost its group, so that it confirms no old write.
pub(super) fn is_informed(view: &View<'_>, spare: &Member) -> bool {
    let heard = view.observations.heartbeat(spare.id);
    view.topology.settings.replicas == 0 || heard.is_some_and(|heard| heard.epoch >= spare.term)
}

pub(super) fn free_ids(topology: &Topology) -> impl Iterator<Item = GroupId> {
    (0..entries_max(topology.format) as u16).map(GroupId).filter(|id| topology.group(*id).is_none())
}

/// The number of spares that form no group, because existing groups may need them. A node
/// that has not confirmed the latest join may be dead, and a spare is often its restarted process.
fn needed_spares(view: &View<'_>) -> usize {
    let wanted = usize::from(view.topology.settings.replicas);
    let since = view.topology.nodes.iter().filter(|it| it.is_up).map(|it| it.term).max();
    let is_missing = |node: &NodeId| {
        let heard = view.observations.heartbeat(*node).map(|heartbeat| heartbeat.epoch);
        !view.topology.is_up(*node) || heard < since
    };
    let missing = |group: &Group| {
        let heard = group.members().filter(|node| !is_missing(node));
        (wanted + 1).saturating_sub(heard.count())
    };
    let missing: usize = view.topology.groups.iter().map(missing).sum();
    let missing = missing + view.spares().filter(|spare| is_missing(&spare.id)).count();
    if wanted > 0 && missing > 0 { missing + wanted } else { 0 }
}

/// Removes groups without slots whose nodes are leaving, are needed as replicas, or are not listed.
pub(super) fn dissolve(view: &View<'_>, next: &mut Topology) -> bool {
    let are_replicas_scarce = LazyCell::new(|| are_replicas_scarce(view, 0));
    let is_useless = |group: &Group| match view.listed() {
        [] => *are_replicas_scarce,
        _ => !view.is_listed(group.primary) && next.slots.count(None) == 0,
    };
    // A group that is already receiving records stays.
    let is_needed = |group: &Group| is_useless(group) && handovers::is_idle(view, next, group);
    let empty = next.groups.iter().filter(|group| next.slots.count(Some(group.id)) == 0);
    let leaving = empty.clone().filter(|group| next.is_leaving(group));
    let mut done: Vec<GroupId> = leaving.map(|group| group.id).collect();
    if done.is_empty() {
        // The nodes of one group may be enough.
        done.extend(empty.filter(|group| is_needed(group)).take(1).map(|group| group.id));
    }
    done.iter().for_each(|id| remove_group(next, *id));
    !done.is_empty()
}

/// Whether the groups, with this number of new ones, lack more replicas than there are spares, and
/// one of them has slots.
pub(super) fn are_replicas_scarce(view: &View<'_>, new_groups: usize) -> bool {
    let topology = view.topology;
    let active = || {
        let groups = topology.groups.iter();
        groups.filter(|group| topology.is_up(group.primary) && !topology.is_leaving(group))
    };
    let replicas = active().flat_map(|group| &group.replicas).filter(|id| topology.is_up(**id));
    let wanted = (active().count() + new_groups) * usize::from(topology.settings.replicas);
    replicas.count() + view.spares().count() < wanted
        && active().any(|group| topology.slots.count(Some(group.id)) > 0)
}

/// Whether the group may receive slots with records. Without enough replicas, it would refuse
/// writes to them. It also waits for a replica that another group is about to release.
pub(super) fn may_receive(view: &View<'_>, group: &Group) -> bool {
    let wanted = usize::from(view.topology.settings.replicas);
    let awaits_replica = group.replicas.len() < wanted && view.replica_counts().1 > wanted;
    !awaits_replica
        && view.topology.is_up(group.primary)
        && view.is_staying(group.primary)
        && !view.topology.lacks_replicas(group)
}
