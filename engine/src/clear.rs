//! Clears slots: removes their records before they are copied from another node, or after another
//! node has taken them over.
//!
//! Tombstones cannot be used for this, because their versions would be higher than those of the
//! records that are copied afterwards. So the log does not contain these removals. Instead,
//! followers are told to clear the same slots before they install later records:
//!
//! ```text
//! node      clear_slots ... done   install ... install
//! log                      clear   record  ... record
//! follower                 clear_slots ... done   install ... install
//! ```
//!
//! A follower that is not connected at this time needs a full copy: see [`Shard::cleared`].

use crate::hash::SlotSpan;
use crate::marks::SourceShard;
use crate::record::RecordView;
use crate::shard::{RemovalReason, Shard, SlotClear};
use crate::slot_cursor::SlotCursor;
use crate::version::Version;

/// Progress of [`Shard::clear_slots`].
#[derive(Clone, Debug)]
pub struct ClearCursor {
    slots: SlotSpan,
    part: SourceShard,
    version: Option<Version>,
    keys: SlotCursor,
    keeps_locks: bool,
}

impl ClearCursor {
    /// Starts clearing slots on this node's own initiative.
    pub fn new(slots: SlotSpan) -> Self {
        let keys = SlotCursor::new(slots.first, slots.last);
        Self { slots, part: SourceShard::WHOLE, version: None, keys, keeps_locks: false }
    }

    /// Clears slots because the node that this one follows has done so. Only keys in `part`, the
    /// shard that the link replicates, are removed.
    pub fn following(clear: SlotClear, part: SourceShard) -> Self {
        Self { part, version: Some(clear.version), ..Self::new(clear.slots) }
    }

    /// Leaves the locks in place, for slots that stay with their group.
    #[must_use]
    pub fn keeping_locks(self) -> Self {
        Self { keeps_locks: true, ..self }
    }
}

impl Shard {
    /// Removes all records of the cursor's slots, including tombstones. Each call removes about 256
    /// keys, or scans up to 4,096 buckets. Returns true when no such record is left. Nothing may
    /// write to these slots meanwhile.
    pub fn clear_slots(&mut self, cursor: &mut ClearCursor) -> bool {
        let belongs = cursor.part.filter();
        let is_covered = cursor.part.covers(self.id(), self.shards());
        let (keys, reason) = (&mut cursor.keys, RemovalReason::SlotCleared);
        let keeps_locks = cursor.keeps_locks;
        let is_unwanted =
            |view: RecordView<'_>| belongs(view.key()) && !(keeps_locks && view.is_lock());
        self.remove_matching(keys, reason, is_unwanted, |_| is_covered);
        let is_done = cursor.keys.is_done();
        if is_done {
            self.owner.storage.log.note_cleared(
                &mut self.owner.storage.records,
                cursor.slots,
                cursor.part,
                cursor.version,
            );
            self.owner.storage.log.publish_latest(&self.shared);
        }
        is_done
    }
}
