//! The records that a cursor finds by their keys, and not in the log.
//!
//! The backlog of a full copy misses the records that were moved before it reached them, and those
//! on flash. A full cache moves records faster than a busy link could follow them through the log.
//! So the copy ends with one pass over the index, where a record keeps its place.

use super::LogStep;
use super::reading::ReadStep;
use crate::hash::{KeyHash, SlotSpan};
use crate::record::RecordView;
use crate::shard::{LogEnd, Shard};
use crate::slot_cursor::{SlotCursor, VisitedRecord};

/// Records that one step visits. Each costs a cache miss.
const RECORDS_PER_STEP: usize = 1024;

/// The progress of the pass over the index.
#[derive(Clone, Debug, Default)]
pub(super) struct Stragglers {
    /// `None` until a record has left the backlog.
    pass: Option<SlotCursor>,
    /// Single keys whose records are returned first.
    pub(super) wanted: Vec<KeyHash>,
}

impl Stragglers {
    pub(super) fn expect(&mut self, slots: SlotSpan) {
        self.pass.get_or_insert_with(|| SlotCursor::new(slots.first, slots.last));
    }

    #[inline]
    pub(super) fn are_read(&self) -> bool {
        self.wanted.is_empty() && self.pass.iter().all(SlotCursor::is_done)
    }

    /// Continues after a backlog that ended at `backlog`. Returns `None` at the end.
    #[inline(never)]
    pub(super) fn read<'a>(
        &mut self,
        shard: &'a Shard,
        backlog: &LogEnd,
        reading: &mut ReadStep<'a>,
    ) -> Option<LogStep> {
        while let Some(&hash) = self.wanted.last() {
            let step = reading.add_key(hash);
            if !matches!(step, Some(LogStep::Full)) {
                self.wanted.pop();
            }
            if step.is_some() {
                return step;
            }
        }
        let pass = self.pass.as_mut().filter(|pass| !pass.is_done())?;
        let (from, mut visited, mut large) = (pass.position(), 0, None);
        pass.walk_batches(
            shard,
            (|_| true, |_| true),
            false,
            |VisitedRecord { view, hash, .. }| {
                if reading.may_be_straggler(view) && !is_in_backlog(shard, backlog, view) {
                    match large.is_some() || reading.is_full() && view.is_in(&shard.shared.arena) {
                        true => self.wanted.push(hash),
                        false => large = reading.add(view),
                    }
                }
                visited += 1;
                large.is_none() && !reading.is_full() && visited < RECORDS_PER_STEP
            },
        );
        reading.is_waiting = pass.position() == from;
        large.map(LogStep::Large).or((!self.are_read()).then_some(LogStep::Full))
    }
}

fn is_in_backlog(shard: &Shard, backlog: &LogEnd, view: RecordView<'_>) -> bool {
    let records = &shard.owner.storage.records;
    view.is_in(&shard.shared.arena) && {
        let part = records.log_order().get(records.home_of(&shard.shared, view.location()));
        backlog.is_after(part.sequence, view.location().offset() - part.start)
    }
}
