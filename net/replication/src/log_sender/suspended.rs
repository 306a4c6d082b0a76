//! An interrupted full copy, which the replica can resume on its next link.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{LogCursor, Shard, Version};

use super::{Follower, LogSender, Phase};
use crate::history::HistoryId;
use crate::wire::message::FollowRequest;

/// The state of an interrupted full copy, which the replica can resume on its next link.
#[derive(Clone)]
pub struct SuspendedCopy {
    /// The ID of the copy.
    pub copy_id: u64,
    /// Whether the copy goes to a primary that imports some slots.
    pub is_export: bool,
    /// The end of the last acknowledged batch.
    pub(super) cursor: LogCursor,
}

impl SuspendedCopy {
    /// The log must keep all changes after this version.
    pub fn needs_after(&self) -> Version {
        self.cursor.followed()
    }

    /// Whether the log no longer has all changes that the replica lacks.
    pub fn has_lost(&self, shard: &Shard) -> bool {
        self.cursor.has_lost(shard)
    }
}

impl LogSender {
    /// Resumes a full copy that was interrupted.
    pub fn resume(
        &mut self,
        suspended: SuspendedCopy,
        request: &FollowRequest,
        history: HistoryId,
        shard: &Shard,
        out: &mut SendBuffer,
    ) {
        self.accept(request, suspended.copy_id);
        self.phase = Phase::Copying { copy_id: suspended.copy_id };
        self.acked = suspended.cursor.clone();
        self.cursor = suspended.cursor;
        self.counters.note_resume();
        self.welcome(history, suspended.copy_id, true, shard, out);
    }

    /// Returns the state of an unfinished full copy, so that another link can resume it. A copy of
    /// some slots counts as unfinished as long as it has a link.
    pub fn suspend(self) -> Option<SuspendedCopy> {
        let ((Phase::Copying { copy_id }, _) | (_, Follower::Import { copy_id })) =
            (self.phase, self.follower)
        else {
            return None;
        };
        Some(SuspendedCopy { copy_id, is_export: self.follower.is_import(), cursor: self.acked })
    }
}
