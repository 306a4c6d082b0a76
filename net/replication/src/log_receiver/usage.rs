//! The replica's side of a group that evicts as one.

use std::time::Duration;

use ringcache_engine::{HashSeed, ShardId, UsageNotes};

use crate::log_receiver::Shards;
use crate::log_receiver::shard_job::JobId;
use crate::wire::frame::FrameError;
use crate::wire::usage::{Coverage, UsageReply, parse_notes};

/// Without other news, the primary hears this often that its records were found.
const REPLY_INTERVAL: Duration = Duration::from_millis(250);

/// The state of a link whose primary sends its evictions and reads.
#[derive(Default)]
pub(super) struct UsageReceiver {
    by_shard: Vec<UsageNotes>,
    pub(super) coverage: Coverage,
    replied_at: Option<Duration>,
}

impl UsageReceiver {
    /// Applies the notes of a frame. Returns the number of jobs that other shards have got.
    pub(super) fn apply(
        &mut self,
        payload: &[u8],
        id: JobId,
        shards: &mut impl Shards,
    ) -> Result<u32, FrameError> {
        self.by_shard.resize_with(shards.count().into(), UsageNotes::default);
        parse_notes(payload, &mut self.by_shard)?;
        let lists =
            (0..).map(ShardId).zip(&mut self.by_shard).filter(|(_, notes)| !notes.is_empty());
        Ok(lists
            .map(|(shard, notes)| shards.apply_usage(shard, notes, id, &mut self.coverage))
            .sum())
    }

    pub(super) fn reply(&mut self, shards: &impl Shards, at: Duration) -> Option<UsageReply> {
        let read = shards.take_reads();
        let is_due = |last| self.coverage.found > 0 && at >= last + REPLY_INTERVAL;
        if read.is_empty()
            && self.coverage.lacking.is_empty()
            && !self.replied_at.is_none_or(is_due)
        {
            return None;
        }
        self.replied_at = Some(at);
        Some(UsageReply {
            seed: HashSeed::own(),
            memory_bytes: shards.memory_limit(),
            coverage: std::mem::take(&mut self.coverage),
            read,
        })
    }
}
