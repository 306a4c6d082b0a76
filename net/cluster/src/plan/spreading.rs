//! Planning rules that spread the nodes of a group over zones and machines (section 4 of
//! docs/internals/cluster.md).
//!
//! A repair begins by giving a group one replica too many. When that one is in sync, the group
//! releases the replica that fits worst, which then improves another group, or is a spare.

use super::{View, groups, handovers};
use crate::format;
use crate::ids::{GroupId, NodeId};
use crate::location::Closeness;
use crate::topology::{Balancing, Group, Topology};

/// The first step of a repair: a node becomes an additional replica of a group.
struct Repair {
    node: NodeId,
    /// The group that the node leaves. `None`: it is a spare.
    from: Option<GroupId>,
    to: GroupId,
    /// The change of closeness when all steps are done.
    change: Closeness,
}

/// Begins one repair, or ends an operator's order when none is left.
pub(super) fn separate(view: &View<'_>, next: &mut Topology) -> bool {
    let is_ordered = next.settings.fields.orders_repair();
    // Without a spare, a group with slots has one replica fewer during two full copies.
    let may_exchange = is_ordered
        || next.settings.balance != Balancing::Off
            && next.settings.replicas > next.settings.min_replicas
            && next.format >= format::WIDE;
    let is_whole = |group: &Group| {
        view.topology.is_up(group.primary) && group.in_sync.len() == group.replicas.len()
    };
    let is_ready = next.groups.iter().all(is_whole) && (is_ordered || view.is_calm());
    let repairs = next.groups.iter().filter_map(|group| {
        let is_new = is_empty(view, group) && handovers::is_idle(view, next, group);
        (is_new || is_ready).then(|| best_repair(view, group, is_new || may_exchange))?
    });
    // Only the best repair is safe: `surplus` could undo any other one.
    let best = repairs.min_by_key(|repair| (repair.change, repair.from.is_some()));
    let Some(Repair { node, from, to, .. }) = best else {
        let is_done = is_ordered && is_complete(view) && is_ready;
        if is_done {
            next.settings.fields.set_repair(false);
            next.settings_term = next.epoch;
        }
        return is_done;
    };
    for group in &mut next.groups {
        if Some(group.id) == from {
            groups::remove_replica(group, node, next.epoch);
        } else if group.id == to {
            group.replicas.insert(node);
        }
    }
    true
}

/// Whether a repair could spread the nodes of this group better.
pub(super) fn can_improve(view: &View<'_>, group: &Group) -> bool {
    best_repair(view, group, true).is_some()
}

fn is_empty(view: &View<'_>, group: &Group) -> bool {
    view.topology.slots.count(Some(group.id)) == 0
}

/// Whether no repair is in progress, and no group needs a replica that a repair would release.
fn is_complete(view: &View<'_>) -> bool {
    let wanted = usize::from(view.topology.settings.replicas);
    view.replica_counts() == (wanted, wanted)
}

/// How the closeness of a group changes if `new` replaces `old`.
fn change(view: &View<'_>, group: &Group, old: NodeId, new: NodeId) -> Closeness {
    view.closeness(new, group, old) - view.closeness(old, group, old)
}

fn best_repair(view: &View<'_>, group: &Group, may_exchange: bool) -> Option<Repair> {
    let stays = |node: NodeId| view.topology.is_up(node) && view.is_staying(node);
    let is_steady = |group: &Group| {
        group.members().all(stays) && !group.replicas.iter().any(|it| view.is_listed(*it))
    };
    let none = Closeness::default();
    let mut misplaced = group.replicas.iter().filter(|it| view.may_be_misplaced(**it, group));
    if misplaced.next().is_none() || !is_complete(view) || !is_steady(group) {
        return None;
    }
    let spares: Vec<NodeId> = view.spares().map(|spare| spare.id).collect();
    let is_partner = |other: &&Group| {
        other.id != group.id && other.in_sync == other.replicas && is_steady(other)
    };
    let mut repairs = vec![];
    for old in group.replicas.iter().copied() {
        let gain = |new: NodeId| {
            let gain = Some(change(view, group, old, new)).filter(|gain| *gain < none);
            gain.filter(|_| view.are_linked(new, group.primary))
        };
        repairs.extend(spares.iter().filter_map(|spare| {
            Some(Repair { node: *spare, from: None, to: group.id, change: gain(*spare)? })
        }));
        let others = view.topology.groups.iter();
        let theirs = others.flat_map(|other| other.replicas.iter().map(move |it| (other, *it)));
        for (other, wanted) in theirs {
            let Some(gain) = gain(wanted).filter(|_| is_partner(&other)) else { continue };
            let own = may_exchange.then_some((old, Some(group.id)));
            let substitutes = spares.iter().map(|spare| (*spare, None)).chain(own);
            let linked = substitutes.filter(|(node, _)| view.are_linked(*node, other.primary));
            repairs.extend(linked.map(|(node, from)| Repair {
                node,
                from,
                to: other.id,
                change: gain + change(view, other, wanted, node),
            }));
        }
    }
    // Only a group without records is worth changing for the sake of host names.
    let is_new = is_empty(view, group);
    repairs.retain(|it| it.change.of_failures() < none || is_new && it.change < none);
    repairs.into_iter().min_by_key(|repair| (repair.change, repair.from.is_some()))
}

/// Chooses the replica to release from a group that has too many. It is the one whose move improves
/// the placement of this group and of another one most. It stays until the others are in sync.
pub(super) fn surplus(view: &View<'_>, group: &Group, staying: &[NodeId]) -> Option<NodeId> {
    let is_useless =
        |id: &NodeId| !view.topology.is_up(*id) || !view.are_linked(*id, group.primary);
    if let Some(useless) =
        staying.iter().copied().filter(|id| !group.in_sync.contains(id)).find(is_useless)
    {
        return Some(useless);
    }
    let wanted = usize::from(view.topology.settings.replicas);
    let others = || view.topology.groups.iter().filter(|other| other.id != group.id);
    let lacking = others().find(|other| other.replicas.len() < wanted);
    let rank = |id: &NodeId| {
        let here = Closeness::default() - view.closeness(*id, group, *id);
        let linked = others().filter(|other| view.are_linked(*id, other.primary));
        let changes =
            linked.flat_map(|it| it.replicas.iter().map(|old| change(view, it, *old, *id)));
        let elsewhere = match lacking {
            Some(other) => view.closeness(*id, other, *id),
            None => changes.fold(Closeness::default(), Closeness::min),
        };
        let both = here + elsewhere;
        (both.of_failures(), here.of_failures(), both, here, group.in_sync.contains(id))
    };
    let worst = staying.iter().rev().copied().filter(|id| !view.is_listed(*id)).min_by_key(rank)?;
    let in_sync = staying.iter().filter(|id| **id != worst && group.in_sync.contains(id));
    (!group.in_sync.contains(&worst) || in_sync.count() >= wanted).then_some(worst)
}
