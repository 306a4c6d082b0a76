//! The group of each slot.

use std::fmt;

use super::indexed::{IndexedList, ListEntry, ListKey};
use super::limits::SLOTS;
use crate::ids::GroupId;

/// Consecutive slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotRange {
    /// The first slot.
    pub first: u16,
    /// Number of slots, at least one.
    pub count: u16,
}

impl SlotRange {
    /// The whole key space.
    pub const ALL: Self = Self { first: 0, count: SLOTS };

    /// The slots from `first` up to but excluding `end`. `None` if there are none, or if they
    /// exceed the key space.
    pub fn between(first: u16, end: u16) -> Option<Self> {
        (first < end && end <= SLOTS).then(|| Self { first, count: end - first })
    }

    /// The slot after the last one.
    pub fn end(self) -> u16 {
        self.first + self.count
    }

    /// The slots that both ranges contain.
    pub fn overlap(self, other: Self) -> Option<Self> {
        Self::between(self.first.max(other.first), self.end().min(other.end()))
    }

    /// The slots before and after those of `other`.
    pub fn without(self, other: Self) -> impl Iterator<Item = Self> {
        let before = Self::between(self.first, self.end().min(other.first));
        before.into_iter().chain(Self::between(self.first.max(other.end()), self.end()))
    }

    /// All slots of the range.
    pub fn slots(self) -> impl Iterator<Item = u16> {
        self.first..self.end()
    }

    /// Whether the slot belongs to the range.
    pub fn contains(self, slot: u16) -> bool {
        slot >= self.first && slot - self.first < self.count
    }

    /// Whether one of `ranges`, which are in ascending order, contains the slot.
    pub(crate) fn any_contains(ranges: &[Self], slot: u16) -> bool {
        let at = ranges.partition_point(|range| range.end() <= slot);
        ranges.get(at).is_some_and(|range| range.contains(slot))
    }
}

impl fmt::Display for SlotRange {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.count {
            1 => write!(out, "{}", self.first),
            _ => write!(out, "{}-{}", self.first, self.end() - 1),
        }
    }
}

/// The group of each slot, or none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotMap {
    /// First slot and owner of each range of slots with the same owner: in order, as few as
    /// possible, beginning with slot 0.
    ranges: IndexedList<(u16, Option<GroupId>)>,
}

impl ListEntry for (u16, Option<GroupId>) {
    fn keys(&self) -> impl Iterator<Item = ListKey> {
        [ListKey::Group(self.1)].into_iter()
    }
}

impl Default for SlotMap {
    fn default() -> Self {
        Self { ranges: vec![(0, None)].into() }
    }
}

impl SlotMap {
    /// The group that owns a slot.
    pub fn owner(&self, slot: u16) -> Option<GroupId> {
        self.ranges[self.position_of(slot)].1
    }

    fn position_of(&self, slot: u16) -> usize {
        self.ranges.partition_point(|(first, _)| *first <= slot) - 1
    }

    fn range_at(&self, at: usize) -> (SlotRange, Option<GroupId>) {
        let (first, owner) = self.ranges[at];
        let end = self.ranges.get(at + 1).map_or(SLOTS, |(first, _)| *first);
        (SlotRange { first, count: end - first }, owner)
    }

    /// Changes the owner of a range. The range must lie within the key space.
    pub fn assign(&mut self, range: SlotRange, owner: Option<GroupId>) {
        let end = range.end();
        let rest = (end < SLOTS).then(|| (end, self.owner(end)));
        self.ranges.retain(|(first, _)| *first < range.first || *first > end);
        self.ranges.push((range.first, owner));
        self.ranges.extend(rest);
        self.normalize();
    }

    /// Assigns all slots of a group to another one, or leaves them without an owner.
    pub fn replace(&mut self, owner: GroupId, successor: Option<GroupId>) {
        self.ranges
            .iter_mut()
            .filter(|range| range.1 == Some(owner))
            .for_each(|range| range.1 = successor);
        self.normalize();
    }

    /// Creates a map from the owners of consecutive ranges, given with their first slots.
    pub(crate) fn from_ranges(ranges: Vec<(u16, Option<GroupId>)>) -> Self {
        let mut slots = Self { ranges: ranges.into() };
        slots.normalize();
        slots
    }

    fn normalize(&mut self) {
        self.ranges.sort_by_key(|(first, _)| *first);
        self.ranges.dedup_by_key(|(_, owner)| *owner);
    }

    /// Number of slots that a group owns, or that nobody owns.
    pub fn count(&self, owner: Option<GroupId>) -> u16 {
        self.ranges.positions(ListKey::Group(owner)).map(|at| self.range_at(at).0.count).sum()
    }

    /// The slots of a group, in order.
    pub fn of_group(&self, group: GroupId) -> impl Iterator<Item = SlotRange> {
        self.ranges.positions(ListKey::Group(Some(group))).map(|at| self.range_at(at).0)
    }

    /// The parts of `slots` with one owner each, in order.
    pub fn within(&self, slots: SlotRange) -> impl Iterator<Item = (SlotRange, Option<GroupId>)> {
        let rest = (self.position_of(slots.first)..self.ranges.len()).map(|at| self.range_at(at));
        rest.map_while(move |(range, owner)| Some((range.overlap(slots)?, owner)))
    }

    /// The shortest list of ranges with one owner each, in order.
    pub fn ranges(&self) -> impl Iterator<Item = (SlotRange, Option<GroupId>)> {
        (0..self.ranges.len()).map(|at| self.range_at(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    /// Goal: the ranges mean the same as one owner per slot, and are as few as possible.
    #[test]
    fn ranges_equal_a_plain_list() {
        let mut random = Random::new(1);
        let mut slots = SlotMap::default();
        let mut owners = vec![None; SLOTS.into()];
        for _ in 0..500 {
            let first = random.below(SLOTS.into()) as u16;
            let count = 1 + random.below((SLOTS - first).into()) as u16;
            let owner = Some(GroupId(random.below(4) as u16)).filter(|group| group.0 > 0);
            slots.assign(SlotRange { first, count }, owner);
            owners[usize::from(first)..usize::from(first + count)].fill(owner);
            assert!((0..SLOTS).all(|slot| slots.owner(slot) == owners[usize::from(slot)]));
            assert_eq!(slots.ranges().count(), owners.chunk_by(|a, b| a == b).count());
            assert_eq!(
                usize::from(slots.count(None)),
                owners.iter().filter(|owner| owner.is_none()).count()
            );
        }
    }
}
