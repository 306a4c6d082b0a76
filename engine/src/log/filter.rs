//! The settings and positions of a cursor that select its records.

use crate::hash::SlotSpan;
use crate::version::Version;

/// Selects the records that are new to a follower.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordFilter {
    /// Only versions above this one.
    pub(super) above: Version,
    /// Writes since the cursor started were returned up to this version.
    pub(super) reached: Version,
    /// Only writes of these nodes: one bit per node number. Restored records always pass.
    pub(super) origins: u64,
    /// Only records in these slots.
    pub(super) slots: SlotSpan,
    pub(super) has_locks: bool,
    pub(super) has_touched_records: bool,
    pub(super) has_replaced_deletes: bool,
    pub(super) has_evicted_values: bool,
    /// Whether this shard has issued `above`.
    pub(super) is_own_position: bool,
    /// The position at which a full copy began; otherwise zero.
    pub(super) copies_until: Version,
    /// The follower confirms its records, so it has those that were moved with `TOKEN_SENT`.
    pub(super) confirms: bool,
    /// Whether long values are pinned instead of copied.
    pub(super) pins_values: bool,
}

impl RecordFilter {
    pub(super) fn after(position: Version) -> Self {
        Self {
            above: position,
            reached: position,
            origins: u64::MAX,
            slots: SlotSpan::ALL,
            has_locks: true,
            has_touched_records: false,
            has_replaced_deletes: false,
            has_evicted_values: true,
            is_own_position: false,
            copies_until: Version::ZERO,
            confirms: false,
            pins_values: false,
        }
    }

    /// In a full copy, dead records from before its start are skipped, because the follower has no
    /// older copies of them.
    #[inline]
    pub(super) fn is_full_copy(&self) -> bool {
        self.above == Version::ZERO
    }
}
