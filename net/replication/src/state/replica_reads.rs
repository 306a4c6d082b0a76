//! The reads that a replica has answered, on their way from its shards to any link to its primary.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use ringcache_engine::{HashSeed, KeyHasher, ReadNote, Shard, UsageCursor, UsageNotes, Version};

use crate::limits::USAGE_NOTES_MAX;
use crate::state::lock;

/// The notes that no link has taken yet, and the hasher of the primary.
#[derive(Default)]
pub(crate) struct ReplicaReads {
    waiting: Mutex<(UsageNotes, Option<KeyHasher>)>,
    /// Saves the lock in most turns. It changes only under the lock.
    has_any: AtomicBool,
}

impl ReplicaReads {
    pub(crate) fn set_seed(&self, seed: HashSeed) {
        lock(&self.waiting).1 = Some(KeyHasher::new(seed));
    }

    /// Takes the new reads of a shard.
    pub(crate) fn collect(&self, shard: &Shard, cursor: &mut UsageCursor) {
        while *cursor != shard.usage_end() {
            let (notes, Some(hasher)) = &mut *lock(&self.waiting) else {
                return *cursor = shard.usage_end();
            };
            shard.read_usage(cursor, (hasher, Version(u64::MAX)), notes);
            notes.evicted.clear();
            notes.read.truncate(USAGE_NOTES_MAX);
            self.has_any.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn take(&self) -> Vec<ReadNote> {
        if !self.has_any.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let mut waiting = lock(&self.waiting);
        self.has_any.store(false, Ordering::Relaxed);
        std::mem::take(&mut waiting.0.read)
    }
}
