//! Planning rules for `--client-hashing`: each listed node leads a group with the slots of its
//! entry. While it does not, these slots stay where they are.

use std::collections::BTreeMap;

use super::shares::Shares;
use super::{View, groups};
use crate::ids::GroupId;
use crate::topology::limits::SLOTS;
use crate::topology::{Balancing, Group, MoveReason, SlotMap, SlotRange, Topology, Transfer};

/// While groups exchange slots, each has at most this part of a share too much.
pub(crate) const EXCESS_SHARE: u16 = 8;

/// Slots, their present group, and the group that should have them.
type Piece = (SlotRange, Option<GroupId>, Option<GroupId>);

/// A listed spare becomes a replica of the group that has stood in for it, or gets a new group.
pub(super) fn seat(view: &View<'_>, next: &mut Topology) -> bool {
    let may_form = next.settings.balance != Balancing::Off || next.slots.count(None) > 0;
    for (entry, node) in view.listed().iter().enumerate() {
        let member = node.and_then(|node| view.topology.node(node));
        let Some(spare) = member.filter(|it| view.is_free(it)) else { continue };
        if let Some(&Group { id, primary, .. }) = stand_in(view, entry) {
            if view.topology.is_up(primary) && view.are_linked(spare.id, primary) {
                return next
                    .groups
                    .iter_mut()
                    .any(|it| it.id == id && it.replicas.insert(spare.id));
            }
        } else if may_form
            && groups::is_informed(view, spare)
            && let Some(id) = groups::free_ids(view.topology).next()
        {
            let (replicas, in_sync) = Default::default();
            next.groups.push(Group { id, primary: spare.id, replicas, in_sync, term: next.epoch });
            return true;
        }
    }
    false
}

/// The group without a listed node that the node of an entry joins: the one that has most of its
/// slots. While the list changes, there may be none. If a new group would then lack replicas, any
/// group that no other entry needs will do, because it cannot free its nodes before its slots move.
fn stand_in<'a>(view: &View<'a>, entry: usize) -> Option<&'a Group> {
    let topology = view.topology;
    let is_vacant = |group: &&Group| {
        !group.members().any(|node| view.is_listed(node)) && !topology.is_leaving(group)
    };
    let counts = SlotsByOwner::of_entry(view, entry);
    if let Some(group) = counts.majority().and_then(|id| topology.group(id)).filter(is_vacant) {
        return Some(group);
    }
    // Clients get errors for slots without a group, so those cannot wait for a copy.
    if counts.0.contains_key(&None) || !groups::are_replicas_scarce(view, 1) {
        return None;
    }
    let is_seated =
        |entry: &usize| view.listed()[*entry].is_some_and(|node| topology.group_of(node).is_some());
    let unseated = (0..view.listed().len()).filter(|entry| !is_seated(entry));
    let needed =
        Vec::from_iter(unseated.filter_map(|entry| SlotsByOwner::of_entry(view, entry).majority()));
    let vacant = topology.groups.iter().filter(is_vacant);
    let unneeded = vacant.filter(|group| !needed.contains(&group.id));
    unneeded.max_by_key(|group| counts.0.get(&Some(group.id)))
}

/// The number of an entry's slots that each group has.
struct SlotsByOwner(BTreeMap<Option<GroupId>, u16>);

impl SlotsByOwner {
    fn of_entry(view: &View<'_>, entry: usize) -> Self {
        let mut counts = BTreeMap::new();
        let ranges = view.observations.listing.iter().flat_map(|listing| &listing.ranges);
        let own = ranges.filter(|(_, position)| *position == entry);
        for (part, owner) in own.flat_map(|(range, _)| view.topology.slots.within(*range)) {
            *counts.entry(owner).or_default() += part.count;
        }
        Self(counts)
    }

    /// The group that has more than half of them.
    fn majority(&self) -> Option<GroupId> {
        let half = self.0.values().sum::<u16>() / 2;
        *self.0.iter().find(|(_, count)| **count > half)?.0
    }
}

fn group_of(view: &View<'_>, next: &Topology, entry: usize) -> Option<GroupId> {
    Some(next.led_by(view.listed()[entry]?)?.id)
}

/// All slots in order; none without `--client-hashing`.
fn pieces(view: &View<'_>, next: &Topology) -> Vec<Piece> {
    let ranges = view.observations.listing.iter().flat_map(|it| &it.ranges);
    let parts = ranges.flat_map(|&(range, entry)| {
        let led = group_of(view, next, entry);
        next.slots.within(range).map(move |(part, owner)| match next.settings.balance {
            Balancing::Off => (part, owner, owner.or(led)),
            _ => (part, owner, led.or(owner)),
        })
    });
    parts.collect()
}

/// The slots without a group whose listed node leads one and stays.
pub(super) fn awaited_ranges(view: &View<'_>, next: &Topology) -> Vec<(SlotRange, GroupId)> {
    let free = pieces(view, next).into_iter().filter(|(_, source, _)| source.is_none());
    let led = free.filter_map(|(range, _, target)| Some((range, next.group(target?)?)));
    let staying = led.filter(|(_, group)| view.is_staying(group.primary));
    staying.map(|(range, group)| (range, group.id)).collect()
}

fn transfer((range, source, target): Piece) -> Option<Transfer> {
    let target = target.filter(|_| target != source)?;
    Some(Transfer::Slots { range, source, target, reason: MoveReason::Share })
}

/// Moves slots to the group of their entry, unless they are `taken` already. A group that has more
/// than it will keep gives first, because it would evict otherwise.
pub(super) fn move_slots(
    view: &View<'_>,
    shares: &Shares<'_>,
    taken: impl Fn(SlotRange) -> bool,
) -> Option<Transfer> {
    let (listing, next) = (view.observations.listing.as_ref()?, shares.next);
    let mut all = pieces(view, next);
    all.retain(|(_, source, target)| source != target);
    let owners = next.groups.iter().map(|group| Some(group.id)).chain([None]);
    let mut surplus = BTreeMap::from_iter(owners.map(|it| (it, i32::from(next.slots.count(it)))));
    for &(range, entry) in &listing.ranges {
        *surplus.entry(group_of(view, next, entry)).or_default() -= i32::from(range.count);
    }
    let idle = |id| shares.idle_groups().find(|group| Some(group.id) == id);
    let is_possible = |&(range, source, target): &Piece| match (source, idle(target)) {
        (_, None) => false,
        (None, Some(to)) => view.is_staying(to.primary) && !taken(range),
        // Clients get errors for slots without a group, so those come first.
        (Some(from), Some(to)) => {
            next.slots.count(None) == 0
                && idle(source).is_some_and(|it| !super::handovers::hands_role_over(view, it))
                && surplus[&target] <= 0
                && groups::may_receive(view, to)
                && view.has_settled(to.primary)
                && view.observations.may_hand_over(from, to.id, view.now)
        }
    };
    all.sort_by_key(|(_, source, target)| (surplus[target], -surplus[source]));
    let (range, source, target) = all.into_iter().find(is_possible)?;
    let room =
        (-surplus[&target]).max(0) as u16 + SLOTS / EXCESS_SHARE / listing.servers.len() as u16;
    transfer((
        SlotRange { count: range.count.min(source.map_or(SLOTS, |_| room)), ..range },
        source,
        target,
    ))
}

/// Completes all these moves at once and returns them, for a forecast: there can be thousands.
pub(super) fn complete_moves(view: &View<'_>, next: &mut Topology) -> Vec<Transfer> {
    let all = pieces(view, next);
    let moves = Vec::from_iter(all.iter().copied().filter_map(transfer));
    if !moves.is_empty() {
        next.slots = SlotMap::from_ranges(all.iter().map(|it| (it.0.first, it.2)).collect());
    }
    moves
}
