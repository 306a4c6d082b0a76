//! Walks over the headers of all records again and again, because a hit tells nobody but its own
//! record.

use crate::limits::SLAB_RECORD_BYTES_MAX;
use crate::record::{FINE_SECONDS, Location, RecordView, refreshed};
use crate::shard::records::Records;
use crate::shared::Shared;
use crate::time::Seconds;

/// Bytes that one step passes, of which a long record counts only its start.
const STEP_BYTES: u64 = 128 * 1024;

/// A position in the log, and the bytes that the walk is behind.
#[derive(Default)]
pub(super) struct Patrol {
    sequence: u64,
    offset: u64,
    due: u64,
    paced_at: Seconds,
}

impl Patrol {
    /// Asks for `bytes` more in a shard that has `bytes_held`.
    pub(super) fn hurry(&mut self, bytes: u64, bytes_held: u64) {
        self.due = (self.due + bytes).min(bytes_held);
    }

    /// Keeps the pace at which no record's time wraps. Returns whether a new second has begun.
    #[inline]
    pub(super) fn keep_pace(&mut self, now: Seconds, bytes_held: impl FnOnce() -> u64) -> bool {
        if now <= self.paced_at {
            return false;
        }
        let (seconds, bytes_held) = (u64::from(now.0 - self.paced_at.0), bytes_held());
        self.paced_at = now;
        self.hurry(bytes_held.div_ceil((FINE_SECONDS / 4).into()) * seconds, bytes_held);
        true
    }

    #[inline]
    pub(super) fn is_due(&self) -> bool {
        self.due > 0
    }

    /// Passes the next live records and their access words to `visit`, which returns the new word,
    /// or `None` to end the step before that record.
    pub(super) fn step(
        &mut self,
        (shared, records): (&Shared, &Records),
        now: Seconds,
        mut visit: impl FnMut(RecordView<'_>, u32) -> Option<u32>,
    ) {
        let (log, mut passed) = (records.log_order(), 0);
        let mut next = log.first_from(self.sequence);
        while let Some(part) = next {
            if part.sequence != self.sequence {
                (self.sequence, self.offset) = (part.sequence, 0);
            }
            while self.offset < part.filled && !part.is_damaged {
                if self.due == 0 || passed >= STEP_BYTES {
                    return;
                }
                shared.arena.prefetch_ahead(part.start + self.offset);
                let view =
                    RecordView::at(&shared.arena, Location::from_offset(part.start + self.offset));
                // The scrubber deals with corruption.
                let Some(shape) = view.plausible_shape(part.filled - self.offset) else { break };
                let (access, bytes) = (view.access(), shape.total() as u64);
                if !view.is_dead() {
                    let Some(visited) = visit(view, access) else { return };
                    view.update_access(access, refreshed(visited, now));
                }
                (self.offset, self.due) = (self.offset + bytes, self.due.saturating_sub(bytes));
                passed += bytes.min(SLAB_RECORD_BYTES_MAX / 4);
            }
            next = log.first_after(part.home, part.sequence);
        }
        (self.sequence, self.offset) = (0, 0);
        self.due = self.due.saturating_sub(STEP_BYTES);
    }
}
