//! A cursor that samples the large records.
//!
//! A few of them can take most of the memory, so a sample of keys would often miss them.

use crate::extent::ExtentState;
use crate::reader::{RecordRef, RecordState, state};
use crate::record::RecordView;
use crate::shard::Shard;
use crate::time::Now;

/// A record is always visited if it has at least `1 / SAMPLES` of the memory of its shard.
const SAMPLES: u64 = 16_384;
/// Limits of one step.
const ENTRIES_PER_STEP: u32 = 8192;
const RECORDS_PER_STEP: usize = 64;
/// 2^64 over the golden ratio. Its multiples are spread evenly, whatever the order of the writes.
const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

/// Visits a sample of a shard's [large](RecordRef::is_large) live records, in bounded steps. A
/// record's chance is proportional to its size, and the sample has at most about 32,000 records.
#[derive(Clone, Copy, Debug, Default)]
pub struct LargeRecordCursor {
    /// The next entry of the table of extents.
    position: u32,
}

impl LargeRecordCursor {
    /// Passes the next records to `visit`, each with the number of records that it represents.
    /// Returns false after the last one.
    pub fn visit(
        &mut self,
        shard: &Shard,
        now: Now,
        mut visit: impl FnMut(RecordRef<'_>, u64),
    ) -> bool {
        let (extents, shared) = (&shard.owner.storage.records.extents, &shard.shared);
        let (flushed, certain_bytes) =
            (shard.owner.storage.log.flushed(shared), shard.owner.storage.bytes_held() / SAMPLES);
        let (end, mut visited) = (extents.end().min(self.position + ENTRIES_PER_STEP), 0);
        while self.position < end && visited < RECORDS_PER_STEP {
            self.position += 1;
            let Some(extent) = extents.entry(self.position - 1) else { continue };
            if extent.bytes() <= shared.medium_bytes_max || extent.state != ExtentState::Live {
                continue;
            }
            let weight = (certain_bytes / extent.bytes()).max(1);
            if extent.sequence.wrapping_mul(GOLDEN) > u64::MAX / weight {
                continue;
            }
            let view = RecordView::at(&shared.arena, extent.location());
            if state(view, flushed, now) == RecordState::Alive
                && shared.has_plausible_length(view)
                && !view.is_packed()
                && let record = RecordRef::new(shared, view)
                && record.is_large()
            {
                visit(record, weight);
            }
            visited += 1;
        }
        self.position < extents.end()
    }
}
