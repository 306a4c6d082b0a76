//! The part of a full copy that is on flash.
//!
//! It is read after the backlog. A record that was demoted before that is found here, and one that
//! is in memory at any later time is found in the tail.

use std::sync::Arc;

use super::LogStep;
use super::reading::ReadStep;
use crate::flash::EntryKey;
use crate::hash::SlotSpan;
use crate::shard::Shard;

/// The progress of a full copy on flash. It exists until the cursor has caught up.
#[derive(Clone, Debug)]
pub(super) struct FlashCopy {
    /// The first entry that has not been returned; `None` at the end.
    next: Option<EntryKey>,
    /// Whether the last step ended at a record that has not been read.
    pub(super) is_waiting: bool,
    /// Tells the shard that a full copy is running.
    _running: Arc<()>,
}

impl FlashCopy {
    pub(super) fn begin(shard: &Shard) -> Option<Self> {
        let running = Arc::clone(&shard.owner.flash.as_ref()?.copies);
        Some(Self { next: Some(EntryKey::first_of(0)), is_waiting: false, _running: running })
    }

    pub(super) fn is_read(&self) -> bool {
        self.next.is_none()
    }

    /// Returns `None` at the end.
    pub(super) fn read(&mut self, slots: SlotSpan, reading: &mut ReadStep<'_>) -> Option<LogStep> {
        let (from, tier) = (self.next?, reading.flash()?);
        self.is_waiting = false;
        let ahead =
            tier.ahead(from.rank(), |entry, _| entry.key() >= from && slots.has(entry.slot()));
        let mut step = None;
        for entry in ahead.entries {
            let walked = tier.walked(entry, step.is_none());
            if step.is_some() {
                continue;
            }
            self.next = Some(entry.key());
            self.is_waiting = walked.is_none();
            step = walked.map_or(Some(LogStep::Full), |walked| reading.add_from_flash(walked.view));
            if let (Some(walked), None | Some(LogStep::Large(_))) = (walked, &step) {
                walked.consume();
                self.next = Some(entry.key().successor());
            }
        }
        if step.is_none() {
            self.next = ahead.end.map(EntryKey::first_of);
        }
        step.or(self.next.map(|_| LogStep::Full))
    }
}
