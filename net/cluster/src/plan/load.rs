//! Moves hot slots from busy groups to idle ones.
//!
//! Four rules prevent oscillation. Balancing begins at a higher load than it ends. A slot moves
//! only if its target then has clearly less load than its source had. Reports count only if they
//! were measured after the last change of the topology. And a slot that has moved stays for
//! [`timing::HOT_SLOT_STAY`].

use super::View;
use crate::heartbeat::RequestRate;
use crate::timing;
use crate::topology::limits::PINS_MAX;
use crate::topology::{Balancing, Group, SlotPin, SlotRange, Topology};

/// Hot slots start to move away from a group at this multiple of its share of the load.
const BEGIN_AT: f64 = 1.25;
/// They stop moving when the group is down to this multiple.
const END_AT: f64 = 1.1;
/// With the slot, the target may have this multiple of the load that the source has now. So each
/// move is an improvement, even if both reports are wrong by 5 %.
const TARGET_LOAD_MAX: f64 = 0.9;
/// A slot with a smaller part of its group's load is not worth a hand-over.
const SLOT_LOAD_MIN: f64 = 0.02;
/// A group that uses more CPU time receives hot slots only from one that uses even more.
const CPU_PERCENT_BUSY: u8 = 80;

/// The load that a group will have when the planned slots have moved.
#[derive(Clone, Copy)]
struct GroupLoad<'a> {
    group: &'a Group,
    cost: f64,
    /// Its part of the cluster's cost, in proportion to its memory.
    share: f64,
}

impl GroupLoad<'_> {
    fn level(&self) -> f64 {
        self.cost / self.share
    }
}

/// Pins hot slots of busy groups to idle ones. Hand-overs then move them.
pub(super) fn pin_hot_slots(view: &View<'_>, next: &mut Topology) -> bool {
    if next.settings.sharing() != Balancing::Load
        || view.observations.time_without_change(view.now) < timing::LOAD_SETTLING
        || !next.handovers.is_empty()
        || next.misplaced().next().is_some()
    {
        return false;
    }
    let mut loads = loads(view);
    for source in 0..loads.len() {
        if loads[source].cost >= RequestRate::BUSY_COST as f64 && loads[source].level() >= BEGIN_AT
        {
            relieve(source, &mut loads, view, next);
        }
    }
    next.placement != view.topology.placement
}

/// Pins hot slots to their owners again if their targets have had no room. No operator has asked
/// for these moves, so none would cancel them. The new pins delay the next attempt.
pub(super) fn keep_refused_slots(view: &View<'_>, next: &mut Topology) -> bool {
    for (_, pin, owner) in view.topology.misplaced() {
        let target = view.topology.group(pin.group);
        if !pin.is_manual && target.is_some_and(|target| lacks_room(target, view)) {
            next.placement.pin(SlotPin { group: owner, ..*pin });
        }
    }
    next.placement != view.topology.placement
}

/// Whether the group has cancelled a move for lack of room, since the placement last changed.
fn lacks_room(group: &Group, view: &View<'_>) -> bool {
    let heartbeat = view.observations.heartbeat(group.primary);
    let mut differences = heartbeat.into_iter().flat_map(|it| it.fields.differences());
    differences.any(|it| it.lacks_room && it.term == view.topology.settings_term)
}

/// The groups that can exchange slots, busiest first.
fn loads<'a>(view: &View<'a>) -> Vec<GroupLoad<'a>> {
    let cost = |group| view.load(group).rate.cost() as f64;
    let memory = |group| view.load(group).memory_bytes as f64;
    let groups = view.topology.groups.iter();
    let groups =
        groups.filter(|group| super::groups::may_receive(view, group) && memory(group) > 0.0);
    let per_byte = groups.clone().map(cost).sum::<f64>() / groups.clone().map(memory).sum::<f64>();
    let load = |group| GroupLoad { group, cost: cost(group), share: memory(group) * per_byte };
    let mut loads: Vec<_> = groups.map(load).collect();
    loads.sort_by(|a, b| b.level().total_cmp(&a.level()));
    loads
}

fn relieve(source: usize, loads: &mut [GroupLoad<'_>], view: &View<'_>, next: &mut Topology) {
    let GroupLoad { group, cost: total, .. } = loads[source];
    let Some(report) = view.report(group.primary) else { return };
    for &(slot, rate) in &report.hot_slots {
        let cost = rate.cost() as f64;
        if loads[source].level() > END_AT
            && cost >= SLOT_LOAD_MIN * total
            && is_movable(slot, group, view)
            && let Some(target) = choose_target(&loads[source], cost, loads, view)
            && pin(slot, group, loads[target].group, view, next)
        {
            loads[source].cost -= cost;
            loads[target].cost += cost;
        }
    }
}

fn is_movable(slot: u16, owner: &Group, view: &View<'_>) -> bool {
    view.topology.slots.owner(slot) == Some(owner.id)
        && view.topology.placement.pin_of(slot).is_none_or(|pin| !pin.is_manual)
        && !view.observations.has_just_moved(slot, owner.id, view.now)
}

/// The index of the group that has the least load with the slot, unless that helps too little.
fn choose_target(
    source: &GroupLoad<'_>,
    cost: f64,
    loads: &[GroupLoad<'_>],
    view: &View<'_>,
) -> Option<usize> {
    let cpu_max = view.load(source.group).cpu_percent.max(CPU_PERCENT_BUSY);
    let level = |target: &GroupLoad<'_>| (target.cost + cost) / target.share;
    let useful = loads.iter().enumerate().filter(|(_, target)| {
        level(target) <= TARGET_LOAD_MAX * source.level()
            && view.load(target.group).cpu_percent <= cpu_max
    });
    useful.min_by(|a, b| level(a.1).total_cmp(&level(b.1))).map(|(index, _)| index)
}

/// Pins a slot. At the limit, the oldest pin of a hot slot is released for it. Returns false if
/// that one is too young.
fn pin(slot: u16, owner: &Group, target: &Group, view: &View<'_>, next: &mut Topology) -> bool {
    let home = next.placement.pin_of(slot).map_or(owner.id, |pin| pin.home);
    let pins = &mut next.placement.pins;
    if pins.iter().filter(|pin| !pin.is_manual).count() >= PINS_MAX / 2 || pins.len() >= PINS_MAX {
        let is_old = |pin: &SlotPin| {
            view.topology
                .group(pin.group)
                .is_some_and(|group| is_movable(pin.range.first, group, view))
        };
        let Some(oldest) = pins.iter().position(is_old) else { return false };
        pins.remove(oldest);
    }
    let range = SlotRange { first: slot, count: 1 };
    next.placement.pin(SlotPin { range, group: target.id, home, is_manual: false });
    true
}
