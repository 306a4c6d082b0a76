//! The slots that a shard has cleared, for followers of its log: see `clear.rs`.

use std::collections::VecDeque;

use crate::hash::SlotSpan;
use crate::home::LogOrder;
use crate::limits::CLEARS_MAX;
use crate::marks::SourceShard;
use crate::record::RecordView;
use crate::shard::Shard;
use crate::shard::records::Records;
use crate::shared::Shared;
use crate::slab::Slabs;
use crate::version::Version;

/// Tells a follower of the log to clear some slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotClear {
    /// The slots.
    pub slots: SlotSpan,
    /// The version of the clear, which orders it among the positions of the log.
    pub version: Version,
}

/// A snapshot of the end of a shard's log.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogEnd {
    /// The first sequence that did not exist yet.
    pub(crate) until: u64,
    /// Slabs that were open, and how far they were filled.
    open: Vec<(u64, u64)>,
}

impl LogEnd {
    /// The present end.
    pub(crate) fn of(slabs: &Slabs) -> Self {
        let open = slabs.all_open().map(|(_, slab)| (slab.sequence, slab.filled));
        Self { until: slabs.next_sequence(), open: open.collect() }
    }

    /// The filled bytes of a slab at that time; `None` unless it was open.
    pub(crate) fn filled(&self, sequence: u64) -> Option<u64> {
        self.open.iter().find(|open| open.0 == sequence).map(|open| open.1)
    }

    /// Whether the record at `offset` in a slab was appended before this end.
    pub(crate) fn is_after(&self, sequence: u64, offset: u64) -> bool {
        sequence < self.until && self.filled(sequence).is_none_or(|filled| offset < filled)
    }

    /// Whether all records before this end have left the log.
    fn is_gone(&self, log: LogOrder<'_>) -> bool {
        log.first_from(0).is_none_or(|first| first.sequence >= self.until)
    }
}

/// The slots that a shard has cleared.
#[derive(Debug, Default)]
pub(crate) struct Clears {
    /// Oldest first. Empty on nodes whose slots have never moved.
    recent: VecDeque<ClearEntry>,
    /// Number of the next clear.
    end: u64,
    latest: Version,
}

#[derive(Debug)]
struct ClearEntry {
    number: u64,
    clear: SlotClear,
    part: SourceShard,
    /// Records before this point of the log were cleared.
    log_end: LogEnd,
}

impl Clears {
    /// The number that the next clear will have.
    pub(crate) fn end(&self) -> u64 {
        self.end
    }

    /// The first clear with at least this number, and its actual number.
    pub(crate) fn next(&self, number: u64) -> Option<(u64, SlotClear)> {
        if number == self.end {
            return None;
        }
        let next = self.recent.iter().find(|cleared| cleared.number >= number)?;
        Some((next.number, next.clear))
    }

    /// Adds a clear. Returns false if there were too many, and the oldest was forgotten although
    /// followers may need it.
    pub(super) fn add(
        &mut self,
        clear: SlotClear,
        part: SourceShard,
        log: LogOrder<'_>,
        followed: Version,
    ) -> bool {
        // A follower that skips the older of two clears removes the same keys.
        self.recent.retain(|old| {
            let is_done = old.clear.version <= followed && old.log_end.is_gone(log);
            let is_covered = old.part == part && clear.slots.covers(old.clear.slots);
            !(is_done || is_covered)
        });
        let (number, log_end) = (self.end, LogEnd::of(log.slabs));
        self.recent.push_back(ClearEntry { number, clear, part, log_end });
        self.end += 1;
        self.latest = self.latest.max(clear.version);
        let has_too_many = self.recent.len() > CLEARS_MAX;
        if has_too_many {
            self.recent.pop_front();
        }
        !has_too_many
    }

    /// Whether a dead record was written before its slot was cleared. Such records stay in the log
    /// until their slab is reused.
    pub(crate) fn include(&self, shared: &Shared, records: &Records, view: RecordView<'_>) -> bool {
        if self.recent.is_empty() {
            return false;
        }
        let home = records.log_order().get(records.home_of(shared, view.location()));
        let offset = view.location().offset() - home.start;
        let (slot, key) = (view.hash().slot(), view.key());
        self.recent.iter().any(|cleared| {
            cleared.clear.slots.has(slot)
                && cleared.log_end.is_after(home.sequence, offset)
                && cleared.part.filter()(key)
        })
    }
}

impl Shard {
    /// The version of the latest clear. A follower with a lower position that connects now needs a
    /// full copy, because it may have records that were cleared.
    pub fn cleared(&self) -> Version {
        self.owner.storage.log.clears.latest
    }
}
