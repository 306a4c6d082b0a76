//! Planning rules for groups: which nodes form one, and which replicas are in sync.

use super::failures::remove_group;
use super::{View, forming, handovers};
use crate::ids::{Epoch, GroupId, NodeId};
use crate::topology::{Balancing, Group, Member, Topology};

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

/// Removes a replica that is gone or leaving, or that the settings don't ask for.
///
/// It is safe to remove one that is in sync: the primary waits for it until it learns of the
/// change, and the others have the same acknowledged writes. But a leaving replica stays until
/// another one is in sync, if there can be one.
pub(super) fn remove_replicas(view: &View<'_>, next: &mut Topology) -> bool {
    let (epoch, wanted) = (next.epoch, usize::from(next.settings.replicas));
    let has_spare = view.spares().next().is_some();
    for group in next.groups.iter_mut().filter(|group| view.topology.is_up(group.primary)) {
        let is_in_sync = |id: &NodeId| group.in_sync.contains(id);
        let (leaving, staying): (Vec<_>, Vec<_>) =
            group.replicas.iter().partition(|id| view.topology.is_drained(**id));
        let gone = staying.iter().find(|id| !is_in_sync(id) && is_gone(view, **id, has_spare));
        let surplus = (staying.len() > wanted).then(|| surplus(view, group, &staying)).flatten();
        let is_replaced = staying.iter().any(is_in_sync) || staying.is_empty() && !has_spare;
        let left = leaving.iter().find(|id| is_replaced || !is_in_sync(id));
        if let Some(replica) = gone.or(surplus).or(left).copied() {
            remove_replica(group, replica, epoch);
            return true;
        }
    }
    false
}

/// Chooses the replica to release from a group that has too many. If another group lacks a replica,
/// prefers one that is not on the host of that group's primary, and releases a live replica only
/// when all are in sync: see [`separate`].
fn surplus<'a>(view: &View<'_>, group: &Group, staying: &'a [NodeId]) -> Option<&'a NodeId> {
    let wanted = usize::from(view.topology.settings.replicas);
    let behind = staying.iter().rfind(|id| !group.in_sync.contains(id));
    match view.topology.groups.iter().find(|other| other.replicas.len() < wanted) {
        None => behind.or(staying.last()),
        Some(_) if behind.is_some() => behind.filter(|id| !view.topology.is_up(**id)),
        Some(lacking) => {
            staying.iter().max_by_key(|id| view.host(**id) != view.host(lacking.primary))
        }
    }
}

/// The nodes of one new machine must not replicate each other, because they fail together. While
/// their group has no slots, a replica joins a group on other hosts. When it is in sync there, that
/// group releases an old replica in exchange. So no group loses protection meanwhile.
pub(super) fn separate(view: &View<'_>, next: &mut Topology) -> bool {
    let wanted = usize::from(next.settings.replicas);
    let is_partner = |group: &Group, replica| {
        let mut members = group.replicas.iter().chain([&group.primary]);
        (group.replicas.len(), group.in_sync.len()) == (wanted, wanted)
            && view.may_receive(group)
            && members.all(|node| view.host(*node) != view.host(replica))
    };
    let exchange = next.groups.iter().enumerate().find_map(|(at, group)| {
        let shares_host = |node: &&NodeId| view.host(**node) == view.host(group.primary);
        let replica = *group.replicas.iter().find(shares_host)?;
        let is_new = handovers::idle_groups(view, next).any(|idle| idle.id == group.id)
            && next.slots.count(Some(group.id)) == 0
            && group.replicas.len() <= wanted;
        let partner = next.groups.iter().position(|other| is_partner(other, replica))?;
        (is_new && view.topology.is_up(replica) && view.is_staying(replica))
            .then_some((at, replica, partner))
    });
    let Some((at, replica, partner)) = exchange else { return false };
    remove_replica(&mut next.groups[at], replica, next.epoch);
    next.groups[partner].replicas.insert(replica);
    true
}

fn remove_replica(group: &mut Group, replica: NodeId, epoch: Epoch) {
    group.replicas.remove(&replica);
    group.in_sync.remove(&replica);
    // Invalidates a pending request to add this replica to the in-sync set. It would never be
    // granted, or only after the replica has returned without the writes that it missed.
    group.term = epoch;
}

/// Whether a replica will not return, or a spare can take its place.
fn is_gone(view: &View<'_>, replica: NodeId, has_spare: bool) -> bool {
    let is_old = view.time_in_state(replica) >= view.topology.settings.removal_timeout;
    let is_replaceable =
        |node: &Member| view.was_restarted(node) || !node.is_up && (has_spare || is_old);
    view.topology.node(replica).is_none_or(is_replaceable)
}

/// A spare becomes a replica. It is not in sync until the primary requests that.
pub(super) fn add_replica(view: &View<'_>, next: &mut Topology) -> bool {
    let wanted = usize::from(next.settings.replicas);
    let spares: Vec<_> = view.spares().map(|node| (node.id, node.address.clone())).collect();
    let staying =
        |group: &Group| group.replicas.iter().filter(|id| !view.topology.is_drained(**id)).count();
    let lacking = next.groups.iter_mut().filter(|group| staying(group) < wanted);
    let Some(group) = lacking.min_by_key(|group| staying(group)) else { return false };
    let members = group.replicas.iter().chain([&group.primary]);
    let addresses: Vec<_> = members.filter_map(|node| view.address(*node)).cloned().collect();
    let Some(replica) = forming::choose_replica(&spares, &addresses) else { return false };
    group.replicas.insert(replica);
    true
}

/// Enough spares become a new group. It has no slots yet. With balancing off, a group is formed
/// only if some slots have no owner: otherwise it would stay empty, and the spares are more useful
/// as replicas.
pub(super) fn form_group(view: &View<'_>, next: &mut Topology) -> bool {
    if next.settings.balance == Balancing::Off && next.slots.count(None) == 0 {
        return false;
    }
    let spares: Vec<_> = view.spares().map(|node| (node.id, node.address.clone())).collect();
    let primaries: Vec<_> =
        next.groups.iter().filter_map(|group| view.address(group.primary)).cloned().collect();
    // A small group is better than none.
    let fewest =
        if next.groups.is_empty() { spares.len().saturating_sub(1) as u8 } else { u8::MAX };
    let wanted = next.settings.replicas.min(fewest);
    let Some((primary, replicas)) = forming::choose_group(&spares, &primaries, wanted) else {
        return false;
    };
    let is_free = |id: &u16| next.group(GroupId(*id)).is_none();
    let Some(id) = (0..crate::topology::limits::NODES_MAX as u16).find(is_free) else {
        return false;
    };
    let group = Group { id: GroupId(id), primary, replicas, in_sync: [].into(), term: next.epoch };
    next.groups.push(group);
    true
}

/// Removes a group whose nodes are leaving, and whose slots have all moved away.
pub(super) fn dissolve(_: &View<'_>, next: &mut Topology) -> bool {
    let is_done = |group: &&Group| next.is_leaving(group) && next.slots.count(Some(group.id)) == 0;
    let Some(id) = next.groups.iter().find(is_done).map(|group| group.id) else { return false };
    remove_group(next, id);
    true
}
