//! The corruption that a shard has found.

use crate::hash::KeyTrace;
use crate::home::Home;
use crate::limits::DAMAGED_MAX;
use crate::shard::Shard;

/// A report of corrupted memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorruptionReport {
    /// Byte offset in the node's memory, and in its memory file if there is one.
    pub offset: u64,
    /// The live record that was lost; `None`: the record was dead, or is not known yet.
    pub lost: Option<LostRecord>,
}

/// A live record that was lost to corruption.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostRecord {
    /// The key, unless it is corrupted too.
    pub key: Option<Box<[u8]>>,
    /// The part of the key's hash that the index stores.
    pub trace: KeyTrace,
}

/// Corrupted slabs, and the reports about them.
#[derive(Default)]
pub(super) struct Damage {
    /// Slabs that wait for an evacuation.
    pub(super) slabs: Vec<Home>,
    /// Reports that [`Shard::take_damaged`] has not returned yet.
    found: Vec<CorruptionReport>,
}

impl Damage {
    /// Returns false if there are too many reports, so that this one is dropped.
    pub(super) fn report(&mut self, damaged: CorruptionReport) -> bool {
        let has_room = self.found.len() < DAMAGED_MAX;
        if has_room {
            self.found.push(damaged);
        }
        has_room
    }
}

impl Shard {
    /// Returns the reports of corruption since the last call, at most [`DAMAGED_MAX`];
    /// [`ShardStats`](crate::ShardStats) counts all of them. Reads of the lost records miss.
    /// Followers of a primary may have an older record of the key, or none: a delete makes them
    /// consistent. A replica can ask its primary to [repeat](Shard::repeat) the record.
    pub fn take_damaged(&mut self) -> Vec<CorruptionReport> {
        std::mem::take(&mut self.owner.storage.damage.found)
    }
}
