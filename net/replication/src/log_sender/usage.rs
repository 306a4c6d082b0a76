//! The primary's side of a group that evicts as one: what its replica lacks, and how much of that
//! is sent again.

use std::time::Duration;

use ringcache_engine::{HashSeed, KeyHash, KeyHasher, LogCursor, Shard, UsageNotes};

use crate::limits::USAGE_NOTES_MAX;
use crate::wire::usage::UsageReply;

/// The counts of credit are halved above this sum: about 2,000 records.
const CREDIT_WINDOW: u64 = 16 * 1024;
/// Repeated records may take `1 / REPEATED_SHARE` of the written bytes, or this many per second. A
/// smaller replica would otherwise ask for them without end.
const REPEATED_SHARE: u64 = 16;
const REPEATED_PER_SECOND: i64 = 512 * 1024;

/// The state of a link whose replica follows the evictions of this node.
#[derive(Default)]
pub(super) struct UsageSender {
    /// `None` until the replica has named its seed.
    hasher: Option<KeyHasher>,
    memory_bytes: u64,
    notes: UsageNotes,
    /// The credit of the lately read records that the replica has, and of all of them.
    found: u64,
    asked: u64,
    wanted: Vec<KeyHash>,
    /// The bytes that may be repeated, as of these written bytes and this second.
    allowance: i64,
    earned_at: (u64, u64),
}

impl UsageSender {
    /// Returns the estimated percentage of this shard's hits that the replica would have.
    pub(super) fn handle_reply(&mut self, reply: &UsageReply) -> u64 {
        let (seed, coverage) = (reply.seed, &reply.coverage);
        self.memory_bytes = reply.memory_bytes;
        self.hasher.get_or_insert_with(|| KeyHasher::new(seed));
        while self.asked > CREDIT_WINDOW {
            (self.found, self.asked) = (self.found / 2, self.asked / 2);
        }
        let lacking: u64 = coverage.lacking.iter().map(|note| u64::from(note.credit())).sum();
        self.found += u64::from(coverage.found);
        self.asked += u64::from(coverage.found) + lacking;
        if seed == HashSeed::own() {
            let popular = coverage.lacking.iter().filter(|note| note.is_popular());
            self.wanted.extend(popular.map(|note| note.hash));
            self.wanted.truncate(USAGE_NOTES_MAX);
        }
        (100 * self.found + self.asked / 2).checked_div(self.asked).unwrap_or(100)
    }

    /// Lets the cursor repeat the popular records that the replica lacks.
    pub(super) fn repeat(&mut self, cursor: &mut LogCursor, shard: &Shard, at: Duration) {
        if self.wanted.is_empty() || !cursor.has_read_past() {
            return;
        }
        let now = (shard.bytes_written(), at.as_secs());
        let before = std::mem::replace(&mut self.earned_at, now);
        let earned = ((now.0 - before.0) / REPEATED_SHARE) as i64
            + i64::from(now.1 != before.1) * REPEATED_PER_SECOND;
        self.allowance = (self.allowance + earned).min(REPEATED_PER_SECOND);
        while self.allowance > 0
            && let Some(hash) = self.wanted.pop()
        {
            self.allowance -= cursor.repeat(shard, hash) as i64;
        }
    }

    /// Whether the replica is told of this node's evictions. A much larger one has room for all
    /// valuable records, whichever others it evicts.
    pub(super) fn follows_evictions(&self, shard: &Shard) -> bool {
        self.hasher.is_some() && self.memory_bytes / 3 < shard.memory_limit() / 2
    }

    /// The next notes, which the caller takes out. `None` at their end.
    pub(super) fn read(
        &mut self,
        cursor: &mut LogCursor,
        shard: &Shard,
    ) -> Option<&mut UsageNotes> {
        cursor.read_usage(shard, self.hasher.as_ref()?, &mut self.notes).then_some(())?;
        if !self.follows_evictions(shard) {
            self.notes.evicted.clear();
        }
        Some(&mut self.notes)
    }
}
