//! Divides the slots among the groups in proportion to their memory.
//!
//! Keys are hashed with a secret seed, so all slots need about the same memory.

use std::borrow::Cow;

use super::View;
use super::groups::may_receive;
use super::handovers::is_idle;
use crate::ids::GroupId;
use crate::room::RoomEstimate;
use crate::topology::{
    Balancing, Group, Handover, MoveReason, SlotMap, SlotRange, Topology, Transfer,
};

/// The number of slots that a group has, and that it should have.
struct Share<'a> {
    group: &'a Group,
    current: u16,
    min: u16,
    /// At most one more than `min`.
    max: u16,
    /// The group may receive slots with records, and its primary has settled.
    is_target: bool,
}

impl Share<'_> {
    fn is_low(&self) -> bool {
        self.current < self.min
    }

    fn is_high(&self) -> bool {
        self.current > self.max
    }

    fn room(&self) -> u16 {
        self.max.saturating_sub(self.current)
    }
}

/// The shares of all groups whose primary is up. Those of leaving groups are zero.
pub(super) struct Shares<'a> {
    pub next: &'a Topology,
    estimate: RoomEstimate<'a>,
    /// The shares of the groups that can take part in another hand-over.
    idle: Vec<Share<'a>>,
    /// The owners of the slots that are not pinned.
    unpinned: Cow<'a, SlotMap>,
    /// The memory of at least one group is unknown, so all groups count as equal.
    is_guess: bool,
    has_low: bool,
    has_high: bool,
    /// Some group may receive more slots.
    has_room: bool,
}

impl<'a> Shares<'a> {
    pub fn of(view: &'a View<'_>, next: &'a Topology) -> Self {
        let (homes, estimate) = (next.homes(), RoomEstimate::of(next, view.observations));
        let live = || next.groups.iter().filter(|group| view.topology.is_up(group.primary));
        let is_guess = live().any(|group| view.load(group).memory_bytes == 0);
        let weight = |group: &Group| match next.is_leaving(group) {
            true => 0,
            false if is_guess => 1,
            false => u128::from(estimate.capacity(group.primary)),
        };
        let owned: u16 = live().map(|group| homes.count(Some(group.id))).sum();
        let slots = u128::from(owned + homes.count(None));
        let total = live().map(weight).sum::<u128>().max(1);
        let share = |group| Share {
            group,
            current: homes.count(Some(group.id)),
            min: (slots * weight(group) / total) as u16,
            max: (slots * weight(group)).div_ceil(total) as u16,
            is_target: may_receive(view, group) && view.has_settled(group.primary),
        };
        let all: Vec<Share<'a>> = live().map(share).collect();
        let mut unpinned = Cow::Borrowed(&next.slots);
        next.placement.pins.iter().for_each(|pin| unpinned.to_mut().assign(pin.range, None));
        Self {
            next,
            estimate,
            unpinned,
            is_guess,
            has_low: all.iter().any(Share::is_low),
            has_high: all.iter().any(Share::is_high),
            has_room: all.iter().any(|it| it.room() > 0 && may_receive(view, it.group)),
            idle: all.into_iter().filter(|share| is_idle(view, next, share.group)).collect(),
        }
    }

    /// The groups that can take part in another hand-over.
    pub fn idle_groups(&self) -> impl Iterator<Item = &'a Group> {
        self.idle.iter().map(|share| share.group)
    }

    /// Records that a hand-over has begun.
    pub fn occupy(&mut self, is_involved: impl Fn(GroupId) -> bool) {
        self.idle.retain(|share| !is_involved(share.group.id));
    }

    /// How many slots to move between two groups, so that no slot has to move twice. A group that
    /// has its share neither loses nor gains slots while two others can exchange them.
    fn excess(&self, source: &Share<'_>, target: &Share<'_>) -> u16 {
        let is_useful = match (source.is_high(), target.is_low()) {
            (true, true) => true,
            (true, false) => !self.has_low,
            (false, true) => !self.has_high,
            (false, false) => false,
        };
        if is_useful { source.current.saturating_sub(source.min).min(target.room()) } else { 0 }
    }

    /// Whether a rolling restart to less memory may have reached the source and not the target. The
    /// target would then evict what it has received, so the source keeps it while it has room.
    fn may_shrink_next(&self, source: &Share<'_>, target: &Share<'_>) -> bool {
        let (from, to, estimate) = (source.group.primary, target.group.primary, self.estimate);
        let joined = |node| self.next.node(node).map(|member| member.term);
        let slot_bytes = estimate.load(from).record_bytes / u64::from(source.current.max(1));
        estimate.capacity(from) < estimate.capacity(to)
            && joined(from) > joined(to)
            && estimate.free_bytes(from, from) > 0
            && estimate.free_bytes(to, from) < slot_bytes * u64::from(self.excess(source, target))
    }

    /// Assigns slots without a group to the group that is furthest below its share.
    pub fn assign_free_slots(&self, view: &View<'_>, begun: &[Handover]) -> Option<Transfer> {
        if self.next.slots.count(None) == 0 {
            return None;
        }
        let mut slots = self.next.slots.clone();
        for handover in begun {
            if let Transfer::Slots { range, target, .. } = handover.transfer {
                slots.assign(range, Some(target));
            }
        }
        // These go to the group of their listed node, as soon as that is idle.
        for (range, group) in super::listed::awaited_ranges(view, self.next) {
            slots.assign(range, Some(group));
        }
        let (free, _) = slots.ranges().find(|(_, owner)| owner.is_none())?;
        let staying = self.idle.iter().filter(|share| view.is_staying(share.group.primary));
        let target = staying.max_by_key(|share| share.room())?;
        // Clients get errors for these slots, so they do not wait for a group with more room.
        let count = match self.next.placement.pin_of(free.first) {
            // Pinned slots already count towards a share, so they need no room.
            Some(pin) => pin.range.overlap(free)?.count,
            None if target.is_low() => target.room().min(free.count),
            None => free.count,
        };
        let (range, target) = (SlotRange { count, ..free }, target.group.id);
        Some(Transfer::Slots { range, source: None, target, reason: MoveReason::Share })
    }

    /// Moves slots until each group has its share. Those of leaving groups come first. Among equal
    /// moves, the one between the last groups in the list is chosen.
    pub fn balance_slots(&self, view: &View<'_>) -> Option<Transfer> {
        let balances = self.next.settings.sharing() != Balancing::Off && !self.is_guess;
        let targets = || self.idle.iter().rev().filter(|share| share.is_target);
        // These two targets bound what any source can move, so most sources are skipped.
        let roomiest = [true, false]
            .map(|is_low| targets().filter(|it| it.is_low() == is_low).max_by_key(|it| it.room()));
        let (mut best, mut best_rank) = (None, (false, 0));
        for source in self.idle.iter().rev().filter(|source| source.current > source.min) {
            let is_leaving = self.next.is_leaving(source.group);
            let rank = |target: &Share<'_>| match is_leaving {
                // The shares of groups that cannot receive slots must not delay a drain.
                true if !self.has_room => (true, source.current),
                true => (true, target.room()),
                false if balances => (false, self.excess(source, target)),
                false => (false, 0),
            };
            let is_better = |target, best_rank| rank(target).1 > 0 && rank(target) > best_rank;
            if !roomiest.iter().flatten().any(|target| is_better(target, best_rank)) {
                continue;
            }
            let ranges = self.unpinned.of_group(source.group.id);
            let Some(longest) = ranges.max_by_key(|range| range.count) else { continue };
            for target in targets() {
                let (from, to) = (source.group.id, target.group.id);
                if is_better(target, best_rank)
                    && from != to
                    && (is_leaving || !self.may_shrink_next(source, target))
                    && view.observations.may_hand_over(from, to, view.now)
                {
                    (best, best_rank) = (Some((longest, from, to)), rank(target));
                }
            }
        }
        let ((longest, source, target), (is_leaving, count)) = (best?, best_rank);
        let range = SlotRange::between(longest.end() - count.min(longest.count), longest.end())?;
        let reason = if is_leaving { MoveReason::Drain } else { MoveReason::Share };
        Some(Transfer::Slots { range, source: Some(source), target, reason })
    }
}
