//! Bulk loading: full copies and backups into an empty shard. The index is sized in advance, memory
//! is allocated in large pieces, and no sweep is needed afterwards.
//!
//! A copy writes as fast as memory allows. An index that grows meanwhile would move every key
//! several times, page faults would cost more than the writes, and a sweep afterwards would read
//! each record again only to find that it came with the copy.

use crate::limits::GROWTH_STRIDE;
use crate::marks::{CopyMark, Marks, SourceShard};
use crate::shard::followers::GroupRole;
use crate::shard::{Owner, Shard};
use crate::stats::ShardStats;
use crate::time::Now;

/// The copies that have filled this shard since it was empty. Discarded if there were other writes
/// before them, or if two copies contained the same keys.
#[derive(Default)]
pub(crate) struct BulkLoad {
    copies: Vec<BulkCopy>,
    /// The marks of the copies.
    marks: Marks,
    /// The shard's change count if only these copies have written. Any other write makes the two
    /// differ.
    changes: u64,
    /// See [`Shard::set_bulk`].
    is_bulk: bool,
}

struct BulkCopy {
    part: SourceShard,
    mark: CopyMark,
    is_done: bool,
}

impl BulkLoad {
    /// Whether the shard is being filled, so that new slabs will soon be full.
    pub(super) fn is_running(&self) -> bool {
        self.is_bulk || self.copies.iter().any(|copy| !copy.is_done)
    }

    /// Counts the `changes` that a record of the copy with this mark has made.
    #[inline]
    pub(super) fn note_copied(&mut self, mark: CopyMark, changes: u64) {
        if self.marks.has(mark) {
            self.changes += changes;
        }
    }

    /// Whether all records of `part` are known to have this mark, after the shard's `changes`.
    pub(crate) fn has_only(&self, part: SourceShard, mark: CopyMark, changes: u64) -> bool {
        let is_this_copy = |copy: &BulkCopy| copy.part == part && copy.mark == mark;
        self.changes == changes && self.copies.iter().any(is_this_copy)
    }
}

impl Shard {
    /// Number of keys in memory and on flash, including expired and deleted ones that have not been
    /// removed.
    pub fn keys(&self) -> u64 {
        self.owner.storage.keys()
    }

    /// The mean length of the records in memory; zero without records.
    #[inline]
    pub fn mean_record_bytes(&self) -> u64 {
        self.owner.storage.part(&self.shared).counters.bytes.value()
            / self.owner.storage.records.index().keys().max(1)
    }

    /// Number of records that this shard lost without a delete: [`ShardStats::lost`].
    pub fn lost(&self) -> u64 {
        self.owner.storage.part(&self.shared).counters.snapshot().lost()
    }

    /// The same as [`Engine::node_stats`](crate::Engine::node_stats).
    pub fn node_stats(&self) -> ShardStats {
        self.shared.node_stats()
    }

    /// Prepares the shard for the copy of `part` with this mark and about `keys` keys. Call it
    /// before the first record is installed. If the shard is nearly empty, this costs the
    /// allocation of an index, about 1 ms per million keys.
    pub fn prepare_copy(&mut self, part: SourceShard, mark: CopyMark, keys: u64) {
        if part.covers(self.id(), self.shards()) != Some(false)
            && self.owner.storage.log.followers.role == GroupRole::Replica
        {
            let Owner { storage, pacer } = &mut self.owner;
            pacer
                .reclaimer
                .evictor
                .change_replacements(&mut storage.records, |all| all.begin(part, mark));
        }
        let storage = &mut self.owner.storage;
        let is_empty = storage.keys() == 0;
        let bulk_load = &mut storage.bulk_load;
        let is_other_part = |copy: &BulkCopy| copy.part.is_disjoint_from(part);
        if is_empty {
            *bulk_load = BulkLoad { changes: storage.log.changes, ..BulkLoad::default() };
        } else if bulk_load.copies.is_empty() || !bulk_load.copies.iter().all(is_other_part) {
            *bulk_load = BulkLoad::default();
            return;
        }
        bulk_load.copies.push(BulkCopy { part, mark, is_done: false });
        bulk_load.marks.add(mark);
        self.reserve_index(keys);
    }

    /// Prepares the index for `keys` more keys, so that it does not have to grow while they arrive.
    /// This only saves time: the index accepts keys in any order without it.
    ///
    /// Call it until it returns true. Each call moves up to about 6,000 keys.
    pub fn reserve(&mut self, keys: u64, now: Now) -> bool {
        let keys = self.keys_in_memory(keys);
        let (owner, shared) = (&mut self.owner, &*self.shared);
        let keys = owner.storage.records.index().keys().saturating_add(keys);
        if !owner.storage.records.grow_to(shared, shared.buckets_for(keys)) {
            return true;
        }
        owner.storage.records.recycle(shared);
        // If no memory can be freed for a larger index, use the present one.
        !owner.storage.grow_index(shared, GROWTH_STRIDE, now)
            && !owner
                .pacer
                .relieve(shared, &mut owner.storage, now, RECLAIMED_PER_CALL)
                .is_progress()
    }

    /// Turns bulk mode on or off. In bulk mode the shard requests its memory from the kernel in
    /// large pieces instead of page by page.
    pub fn set_bulk(&mut self, is_bulk: bool) {
        self.owner.storage.bulk_load.is_bulk = is_bulk;
    }

    /// Runs `write`, which installs about `keys` keys in bulk, such as a backup. Costs the same as
    /// [`Shard::prepare_copy`], and also finishes a growing index.
    pub fn fill<T>(&mut self, keys: u64, now: Now, write: impl FnOnce(&mut Shard) -> T) -> T {
        self.reserve_index(keys);
        while !self.reserve(keys, now) {}
        self.set_bulk(true);
        let result = write(self);
        self.set_bulk(false);
        result
    }

    /// The part of `keys` new keys that is certain to stay in memory.
    fn keys_in_memory(&self, keys: u64) -> u64 {
        if self.owner.storage.flash.is_some() { 0 } else { keys }
    }

    /// Sizes a small index for `keys` keys. Any other grows with its keys as usual.
    fn reserve_index(&mut self, keys: u64) {
        let (keys, shared) = (self.keys_in_memory(keys), &*self.shared);
        let buckets = shared.buckets_for(keys.saturating_add(keys / RESERVED_SHARE));
        self.owner.storage.records.reserve_index(shared, buckets);
    }

    /// Marks the copy with this mark as complete.
    pub(crate) fn end_bulk_copy(&mut self, mark: CopyMark) {
        let Owner { storage, pacer } = &mut self.owner;
        pacer.reclaimer.evictor.change_replacements(&mut storage.records, |all| all.end(mark));
        for copy in &mut storage.bulk_load.copies {
            copy.is_done |= copy.mark == mark;
        }
    }
}

/// Additional space in the index for new keys during a copy: one sixteenth.
const RESERVED_SHARE: u64 = 16;
/// Records that one call of [`Shard::reserve`] reclaims while memory for the index is short.
const RECLAIMED_PER_CALL: usize = 256;
