//! Slabs and extents as the parts of one log.

use crate::extent::{ExtentId, ExtentState, Extents};
use crate::slab::{SlabId, SlabState, Slabs};

/// The slab or extent that contains a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Home {
    Slab(SlabId),
    Extent(ExtentId),
}

/// A slab or an extent in the log.
#[derive(Clone, Copy)]
pub(crate) struct LogPart {
    pub(crate) home: Home,
    pub(crate) sequence: u64,
    /// Where its records start in the arena, and their bytes.
    pub(crate) start: u64,
    pub(crate) filled: u64,
    /// Whether further records may be appended.
    pub(crate) is_open: bool,
    pub(crate) is_damaged: bool,
}

/// The slabs and extents of a shard, in the order in which they were opened.
#[derive(Clone, Copy)]
pub(crate) struct LogOrder<'a> {
    pub(crate) slabs: &'a Slabs,
    pub(crate) extents: &'a Extents,
}

impl LogOrder<'_> {
    #[inline]
    pub(crate) fn get(self, home: Home) -> LogPart {
        match home {
            Home::Slab(id) => {
                let slab = self.slabs.get(id);
                LogPart {
                    home,
                    sequence: slab.sequence,
                    start: slab.start(self.slabs.slab_bytes()),
                    filled: slab.filled,
                    is_open: slab.state == SlabState::Open,
                    is_damaged: slab.state == SlabState::Damaged,
                }
            }
            Home::Extent(id) => {
                let extent = self.extents.get(id);
                LogPart {
                    home,
                    sequence: extent.sequence,
                    start: extent.location().offset(),
                    filled: extent.bytes(),
                    is_open: false,
                    is_damaged: matches!(
                        extent.state,
                        ExtentState::Damaged | ExtentState::Evacuated
                    ),
                }
            }
        }
    }

    /// The first part at or after a sequence. Cost: O(log n).
    pub(crate) fn first_from(self, sequence: u64) -> Option<LogPart> {
        let slab = self.slabs.first_from(sequence).map(|(id, it)| (it.sequence, Home::Slab(id)));
        let extent = self.extents.log_from(sequence).next();
        let extent = extent.map(|(id, it)| (it.sequence, Home::Extent(id)));
        slab.into_iter().chain(extent).min().map(|(_, home)| self.get(home))
    }

    /// The first part after the one with this home and sequence. Cost: O(1) between consecutive
    /// extents, otherwise O(log n).
    #[inline]
    pub(crate) fn first_after(self, home: Home, sequence: u64) -> Option<LogPart> {
        if let Home::Extent(id) = home
            && let Some(next) = self.extents.successor(id, sequence)
            && self.extents.get(next).sequence == sequence + 1
        {
            return Some(self.get(Home::Extent(next)));
        }
        self.first_from(sequence + 1)
    }

    /// The part that had this home and sequence, if it is still in the log.
    #[inline]
    pub(crate) fn find(self, home: Home, sequence: u64) -> Option<LogPart> {
        let home = match home {
            Home::Slab(id) => self.slabs.in_log(id, sequence).map(|_| home)?,
            Home::Extent(id) => Home::Extent(self.extents.in_log(id, sequence)?),
        };
        Some(self.get(home))
    }
}
