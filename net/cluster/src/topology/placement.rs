//! Exceptions to the even division of slots: nodes that get none, and slots that belong to a
//! certain group.

use std::collections::BTreeSet;

use super::SlotRange;
use crate::ids::{GroupId, NodeId};

/// Where slots and roles should be. The leader begins hand-overs until they are there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    /// Nodes whose roles and slots move away, so that they can be removed.
    pub drained: BTreeSet<NodeId>,
    /// Oldest first, and at most [`PINS_MAX`](super::limits::PINS_MAX). No slot has two.
    pub pins: Vec<SlotPin>,
}

/// Slots that move to a group and stay there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotPin {
    /// The slots.
    pub range: SlotRange,
    /// The group that should own them.
    pub group: GroupId,
    /// The group that owned them before. They still count towards its share, so that it gets no
    /// other slots in exchange.
    pub home: GroupId,
    /// Whether an operator has pinned them. Otherwise the leader has, to balance the load.
    pub is_manual: bool,
}

impl Placement {
    /// The pin that contains a slot.
    pub fn pin_of(&self, slot: u16) -> Option<&SlotPin> {
        self.pins.iter().find(|pin| pin.range.contains(slot))
    }

    /// Adds a pin. It replaces older ones where they overlap.
    pub fn pin(&mut self, pin: SlotPin) {
        self.unpin(pin.range);
        self.pins.push(pin);
    }

    /// Removes these slots from all pins.
    pub fn unpin(&mut self, slots: SlotRange) {
        let rest =
            |pin: SlotPin| pin.range.without(slots).map(move |range| SlotPin { range, ..pin });
        self.pins = self.pins.iter().copied().flat_map(rest).collect();
    }

    pub(crate) fn has_overlap(&self) -> bool {
        let mut ranges: Vec<_> = self.pins.iter().map(|pin| pin.range).collect();
        ranges.sort_by_key(|range| range.first);
        ranges.windows(2).any(|pair| pair[0].end() > pair[1].first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    #[test]
    fn pins_equal_a_plain_list() {
        let (mut random, mut placement) = (Random::new(1), Placement::default());
        let mut groups = [None; 64];
        for _ in 0..2000 {
            let first = random.below(64) as u16;
            let range = SlotRange { first, count: 1 + random.below(64 - u64::from(first)) as u16 };
            let group = Some(GroupId(random.below(4) as u16)).filter(|group| group.0 > 0);
            match group {
                Some(group) => {
                    placement.pin(SlotPin { range, group, home: group, is_manual: true })
                }
                None => placement.unpin(range),
            }
            groups[usize::from(first)..usize::from(range.end())].fill(group);
            assert!((0..64).map(|slot| placement.pin_of(slot).map(|pin| pin.group)).eq(groups));
            assert!(!placement.has_overlap());
        }
    }
}
