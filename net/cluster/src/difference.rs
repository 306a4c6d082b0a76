//! Moves cancelled because the copy differed from its source or did not fit (section 7 of
//! docs/internals/cluster.md), and the optional fields of validation.
//!
//! | tag | in | value |
//! |---|---|---|
//! | 30 | settings | empty: `verify-moves` is off |
//! | 31 | heartbeats | the sender's [`MoveDifference`]s, five words of 8 bytes each |
//! | 32 | heartbeats | empty: the sender supports validation as the source of a move |

use crate::format::HeartbeatFields;
use crate::ids::{Epoch, NodeId};
use crate::topology::{Settings, SlotRange};

const SKIPS_VALIDATION: u16 = 30;
const DIFFERENCES: u16 = 31;
const SUPPORTS_VALIDATION: u16 = 32;

/// The latest copy from one source that differed at a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MoveDifference {
    /// The number of the hand-over.
    pub handover: u64,
    /// The primary that has the slots.
    pub source: NodeId,
    /// The slots.
    pub slots: SlotRange,
    /// At least this number of records differed.
    pub records: u64,
    /// Consecutive copies from this source that have differed.
    pub failures: u16,
    /// The target has evicted or refused these records. It tries no further copy.
    pub lacks_room: bool,
    /// The term of the settings. The next command of an operator makes the difference void.
    pub term: Epoch,
}

impl MoveDifference {
    /// After this number of failures, the target cancels moves from the source without a copy.
    pub const FAILURES_MAX: u16 = 3;

    /// Whether the target copies nothing more from this source.
    pub fn is_final(&self) -> bool {
        self.lacks_room || self.failures >= Self::FAILURES_MAX
    }

    /// What an operator can do.
    pub fn advice(&self) -> String {
        if self.lacks_room {
            let advice = "add a node or memory, and run `ringctl cluster cancel`. Or repeat the \
                          command with --evict, which has no effect with -M";
            return advice.to_owned();
        }
        let next = match self.is_final() {
            true => {
                "no further copy is tried until you run `ringctl cluster cancel` and repeat the \
                 move"
            }
            false => "the cluster copies the slots again",
        };
        format!(
            "{next}. Look for memory errors on both machines with `journalctl -k`. To move the \
             slots despite the difference, run `ringctl cluster set verify-moves off`"
        )
    }

    fn to_words(self) -> [u64; 5] {
        let [first, count, failures] =
            [self.slots.first, self.slots.count, self.failures].map(u64::from);
        let packed = first | count << 16 | failures << 32 | u64::from(self.lacks_room) << 48;
        [self.handover, self.source.0, self.records, self.term, packed]
    }

    fn from_bytes(bytes: &[u8; 40]) -> Option<Self> {
        let (words, _) = bytes.as_chunks();
        let [handover, source, records, term, packed] =
            std::array::from_fn(|at| u64::from_le_bytes(words[at]));
        let [first, count, failures] = [0, 16, 32].map(|shift| (packed >> shift) as u16);
        let slots = SlotRange::between(first, first.checked_add(count)?)?;
        let lacks_room = packed >> 48 & 1 != 0;
        Some(Self { handover, source: NodeId(source), lacks_room, slots, records, failures, term })
    }
}

impl Settings {
    /// Whether the target of a move compares its copy with the source: `verify-moves`.
    pub fn verifies_moves(&self) -> bool {
        self.fields.get(SKIPS_VALIDATION).is_none()
    }

    pub(crate) fn set_verifies_moves(&mut self, is_on: bool) {
        self.fields.set(SKIPS_VALIDATION, (!is_on).then_some(&[]));
    }
}

impl HeartbeatFields {
    /// Whether the sender of a heartbeat computes digests of moving slots, and slows its clients
    /// without a fence.
    pub(crate) fn supports_validation(&self) -> bool {
        self.get(SUPPORTS_VALIDATION).is_some()
    }

    pub(crate) fn differences(&self) -> impl Iterator<Item = MoveDifference> {
        let (all, _) = self.get(DIFFERENCES).unwrap_or_default().as_chunks();
        all.iter().filter_map(MoveDifference::from_bytes)
    }

    /// Adds the fields of validation to those of a heartbeat.
    pub(crate) fn set_validation(&mut self, differences: &[MoveDifference]) {
        let words = differences.iter().flat_map(|difference| difference.to_words());
        let bytes: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();
        self.set(DIFFERENCES, Some(&bytes[..]).filter(|bytes| !bytes.is_empty()));
        self.set(SUPPORTS_VALIDATION, Some(&[]));
    }
}

#[cfg(test)]
mod tests {
    use super::{DIFFERENCES, MoveDifference, NodeId, SlotRange};

    #[test]
    fn differences_keep_their_bytes() {
        let (source, slots) = (NodeId(2), SlotRange { first: 5, count: 6 });
        let one = MoveDifference {
            handover: 1,
            source,
            slots,
            records: 3,
            failures: 7,
            lacks_room: false,
            term: 4,
        };
        let beyond = MoveDifference { slots: SlotRange { first: 16_383, count: 2 }, ..one };
        let mut fields = crate::HeartbeatFields::default();
        fields.set_validation(&[one, beyond]);
        let words = [1_u64, 2, 3, 4, 0x0007_0006_0005].map(u64::to_le_bytes);
        assert!(fields.get(DIFFERENCES).expect("it is set").starts_with(words.as_flattened()));
        assert_eq!(fields.differences().collect::<Vec<_>>(), [one]);
    }
}
