//! Planned transfers of slots and of the primary's role (section 7 of docs/internals/cluster.md).

use std::cell::LazyCell;
use std::collections::BTreeSet;

use super::failures::change_primary;
use super::shares::Shares;
use super::{CASES_MAX, View, groups, listed};
use crate::heartbeat::Intent;
use crate::ids::{GroupId, NodeId};
use crate::location::Crowd;
use crate::topology::{Balancing, Group, Handover, MoveReason, SlotRange, Topology, Transfer};

/// Commits the hand-overs whose receiver has reported that it has all data. The report must name
/// the current attempt: one from before a failover or a change of an in-sync set may refer to data
/// that has been lost since.
pub(super) fn commit(view: &View<'_>, next: &mut Topology) -> bool {
    let is_ready = |handover: &Handover| {
        let receiver = match handover.transfer {
            Transfer::Slots { target, .. } => target,
            Transfer::Role { target, .. } if !view.topology.is_up(target) => return false,
            Transfer::Role { group, .. } => group,
        };
        let report = view.topology.group(receiver).and_then(|group| view.report(group.primary));
        let token = report.and_then(|report| report.ready);
        token.is_some() && token == view.topology.token(handover)
    };
    let ready: Vec<Handover> =
        next.handovers.extract_if(.., |handover| is_ready(handover)).collect();
    ready.iter().for_each(|handover| complete(&handover.transfer, next));
    !ready.is_empty()
}

pub(super) fn complete(transfer: &Transfer, next: &mut Topology) {
    match *transfer {
        Transfer::Slots { range, target, .. } => next.slots.assign(range, Some(target)),
        Transfer::Role { group, target } => {
            for group in next.groups.iter_mut().filter(|other| other.id == group) {
                change_primary(group, target);
                group.term = next.epoch;
            }
        }
    }
}

/// Cancels a hand-over that makes no progress, whose source has been fenced for too long, or that
/// would delay the restart of a primary.
pub(super) fn cancel(view: &View<'_>, next: &mut Topology) -> bool {
    let is_wanted = |transfer: &Transfer| match transfer {
        Transfer::Slots { source: Some(source), target, .. } => {
            let mut groups = [*source, *target].into_iter().filter_map(|id| next.group(id));
            !groups.any(|group| hands_role_over(view, group))
        }
        _ => true,
    };
    let nodes = next.nodes.iter().take_while(|_| !next.handovers.is_empty());
    let fenced: BTreeSet<_> = nodes.filter_map(|node| view.report(node.id)?.stalled).collect();
    let is_stalled = |handover: &Handover| {
        view.topology.token(handover).is_some_and(|token| fenced.contains(&token))
            || !is_wanted(&handover.transfer)
            || view.observations.time_without_progress(handover.number, view.now)
                >= view.topology.settings.copy_timeout
    };
    let stalled: Vec<u64> =
        next.handovers.iter().filter(|h| is_stalled(h)).map(|handover| handover.number).collect();
    next.handovers.retain(|handover| !stalled.contains(&handover.number));
    !stalled.is_empty()
}

/// Cancels hand-overs whose source, target or reason no longer exists.
pub(super) fn drop_obsolete(next: &mut Topology) {
    let mut handovers = std::mem::take(&mut next.handovers);
    handovers.retain(|handover| match handover.transfer {
        Transfer::Slots { range, source, target, reason } => {
            next.group(target).is_some_and(|target| !next.is_leaving(target))
                && next.slots.owner(range.first) == source
                && source.is_none_or(|source| applies(reason, range, [source, target], next))
        }
        Transfer::Role { group, target } => {
            next.group(group).is_some_and(|group| group.in_sync.contains(&target))
        }
    });
    next.handovers = handovers;
}

fn applies(
    reason: MoveReason,
    range: SlotRange,
    [source, target]: [GroupId; 2],
    next: &Topology,
) -> bool {
    match reason {
        MoveReason::Share => next.settings.balance != Balancing::Off,
        MoveReason::Drain => next.group(source).is_some_and(|group| next.is_leaving(group)),
        MoveReason::Pin => {
            let pins = next.placement.pins.iter().filter(|pin| pin.group == target);
            let pinned = pins.filter_map(|pin| pin.range.overlap(range));
            pinned.map(|part| part.count).sum::<u16>() == range.count
        }
    }
}

/// Begins all useful hand-overs. No group takes part in two, so none can block another.
pub(super) fn begin(view: &View<'_>, next: &mut Topology) -> bool {
    begin_each(view, next, choose)
}

/// Begins only the hand-overs of slots without a group.
pub(super) fn begin_for_free_slots(view: &View<'_>, next: &mut Topology) -> bool {
    begin_each(view, next, |view, shares, begun| {
        let listed = listed::move_slots(view, shares, |slots| is_taken(slots, begun));
        let free =
            listed.filter(|transfer| matches!(transfer, Transfer::Slots { source: None, .. }));
        free.or_else(|| shares.assign_free_slots(view, begun))
    })
}

fn begin_each(
    view: &View<'_>,
    next: &mut Topology,
    choose: fn(&View<'_>, &Shares<'_>, &[Handover]) -> Option<Transfer>,
) -> bool {
    let (mut begun, mut shares) = (next.handovers.clone(), Shares::of(view, next));
    for index in 0..CASES_MAX as u64 {
        let Some(transfer) = choose(view, &shares, &begun) else { break };
        shares.occupy(|group| involves(&transfer, group));
        // Unique, because an epoch begins fewer hand-overs than this factor.
        let number = next.epoch * CASES_MAX as u64 + index;
        begun.push(Handover { number, transfer });
    }
    std::mem::replace(&mut next.handovers, begun).len() < next.handovers.len()
}

fn is_taken(slots: SlotRange, begun: &[Handover]) -> bool {
    begun.iter().any(|handover| match handover.transfer {
        Transfer::Slots { range, .. } => range.overlap(slots).is_some(),
        Transfer::Role { .. } => false,
    })
}

fn choose(view: &View<'_>, shares: &Shares<'_>, begun: &[Handover]) -> Option<Transfer> {
    listed::move_slots(view, shares, |slots| is_taken(slots, begun))
        .or_else(|| shares.assign_free_slots(view, begun))
        .or_else(|| replace_leaving_primary(view, shares))
        .or_else(|| reinstate_listed_primary(view, shares))
        .or_else(|| move_pinned_slots(view, shares))
        .or_else(|| shares.balance_slots(view))
        .or_else(|| {
            (begun.is_empty() && view.listed().is_empty()).then(|| balance_hosts(view, shares))?
        })
}

/// Whether a group can take part in a hand-over: its primary is up, and no other hand-over involves
/// it.
pub(super) fn is_idle(view: &View<'_>, next: &Topology, group: &Group) -> bool {
    view.topology.is_up(group.primary)
        && !next.handovers.iter().any(|handover| involves(&handover.transfer, group.id))
}

fn involves(transfer: &Transfer, id: GroupId) -> bool {
    match *transfer {
        Transfer::Slots { source, target, .. } => source == Some(id) || target == id,
        Transfer::Role { group, .. } => group == id,
    }
}

fn move_pinned_slots(view: &View<'_>, shares: &Shares<'_>) -> Option<Transfer> {
    let idle = |id| shares.idle_groups().find(|group| group.id == id);
    shares.next.misplaced().find_map(|(range, pin, source)| {
        let target = idle(pin.group).filter(|target| groups::may_receive(view, target))?.id;
        let transfer =
            Transfer::Slots { range, source: Some(source), target, reason: MoveReason::Pin };
        (idle(source).is_some() && view.observations.may_hand_over(source, target, view.now))
            .then_some(transfer)
    })
}

/// Transfers the role of a primary that is about to leave to one of its replicas.
fn replace_leaving_primary(view: &View<'_>, shares: &Shares<'_>) -> Option<Transfer> {
    shares.idle_groups().filter(|group| !view.is_staying(group.primary)).find_map(|group| {
        let target = successors(view, group).next()?;
        Some(Transfer::Role { group: group.id, target })
    })
}

/// Returns the role to the node that clients list. The settling time keeps it from one that flaps.
fn reinstate_listed_primary(view: &View<'_>, shares: &Shares<'_>) -> Option<Transfer> {
    shares.idle_groups().filter(|group| !view.is_listed(group.primary)).find_map(|group| {
        let target =
            successors(view, group).find(|it| view.is_listed(*it) && view.has_settled(*it))?;
        Some(Transfer::Role { group: group.id, target })
    })
}

/// Whether the group's primary is about to restart, and another node can take its role.
pub(super) fn hands_role_over(view: &View<'_>, group: &Group) -> bool {
    view.intent(group.primary) == Intent::Restart && successors(view, group).next().is_some()
}

/// The in-sync replicas that can take over the role of the group's primary.
fn successors<'a>(view: &'a View<'_>, group: &'a Group) -> impl Iterator<Item = NodeId> {
    let replicas = group
        .in_sync
        .iter()
        .copied()
        .filter(|_| view.observations.may_hand_over(group.id, group.id, view.now));
    replicas.filter(|replica| view.topology.is_up(*replica) && view.is_staying(*replica))
}

/// Spreads the primaries evenly over zones and machines, so that a failure affects as few slots as
/// possible. Only one role moves at a time, because each move changes the benefit of the others.
fn balance_hosts(view: &View<'_>, shares: &Shares<'_>) -> Option<Transfer> {
    let primaries = LazyCell::new(|| {
        Crowd::from_iter(shares.next.groups.iter().map(|it| view.location(it.primary)))
    });
    let load = |group: &Group, node| {
        let location = view.location(node);
        primaries.closeness(location) - location.closeness([view.location(group.primary)])
    };
    let moves = shares.idle_groups().flat_map(|group| {
        let targets = successors(view, group).filter(|node| view.has_settled(*node));
        let better =
            targets.filter(move |target| load(group, *target) < load(group, group.primary));
        better.map(move |target| (load(group, target), Transfer::Role { group: group.id, target }))
    });
    moves.min_by_key(|(load, _)| *load).map(|(_, transfer)| transfer)
}
