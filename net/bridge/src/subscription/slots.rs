//! A set of slots, parsed from the notation that `ringctl` uses.

use ringcache_engine::Slot;
use ringcache_engine::limits::SLOTS;
use serde::Deserialize;

/// Slots and ranges of slots, such as `7,100-199`.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct SlotSet(Vec<bool>);

impl SlotSet {
    pub fn all() -> Self {
        Self(vec![true; SLOTS])
    }

    /// Parses slots and ranges. The error names the first invalid one.
    pub fn of<'r>(ranges: impl Iterator<Item = &'r str>) -> Result<Self, String> {
        let mut slots = vec![false; SLOTS];
        for text in ranges.map(str::trim) {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            match (first.parse::<usize>(), last.parse()) {
                (Ok(first), Ok(last @ ..SLOTS)) if first <= last => slots[first..=last].fill(true),
                _ => return Err(format!("`{text}` is not a slot or range within 0-{}", SLOTS - 1)),
            }
        }
        Ok(Self(slots))
    }

    pub fn contains(&self, slot: Slot) -> bool {
        self.0[usize::from(slot.0)]
    }
}

impl TryFrom<String> for SlotSet {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::of(text.split(','))
    }
}
