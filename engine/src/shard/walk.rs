//! A walk over the records of one slab, in steps of a limited number of records.

use crate::expiry::ExpirySpan;
use crate::hash::KeyHash;
use crate::record::{Location, RecordView};
use crate::shard::records::Records;
use crate::shared::Shared;
use crate::slab::{SlabId, Slabs};

/// Records whose index buckets are prefetched together.
const BATCH: usize = 16;

/// The records of a slab cannot be walked, because the one at this offset is corrupted.
#[derive(Clone, Copy, Debug)]
pub(super) struct CorruptSlab(pub u64);

/// The next live records of a slab.
pub(super) type WalkBatch = [Option<(Location, KeyHash)>; BATCH];

/// The purpose of a walk over a slab.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Remove expired and flushed records.
    Sweep,
    /// Like a sweep, and also remove the tombstones that no peer needs.
    Purge,
    /// Copy the live records to another slab.
    Clean,
    /// Evict the records that are not worth keeping.
    Evict,
    /// Copy the records that an eviction has kept.
    Promote,
}

/// The progress of a walk.
#[derive(Debug)]
pub(super) struct SlabWalk {
    pub id: SlabId,
    pub purpose: Purpose,
    /// Offset of the next record.
    offset: u64,
    /// Expiry times of the remaining records, for a sweep.
    pub remaining_expiry: ExpirySpan,
    /// Bytes of the records that an eviction has kept.
    pub kept: u64,
}

impl SlabWalk {
    pub fn new(id: SlabId, purpose: Purpose) -> Self {
        Self { id, purpose, offset: 0, remaining_expiry: ExpirySpan::EMPTY, kept: 0 }
    }

    pub fn copies(&self) -> bool {
        matches!(self.purpose, Purpose::Clean | Purpose::Promote)
    }

    /// Whether it has passed all live records of its slab.
    #[inline]
    pub fn is_at_end(&self, slabs: &Slabs) -> bool {
        let slab = slabs.get(self.id);
        self.offset >= slab.filled || slab.records == 0
    }

    /// Collects the next live records, and prefetches their index buckets. Returns the bytes
    /// that it has passed.
    #[inline]
    pub fn next_batch(
        &mut self,
        shared: &Shared,
        records: &Records,
        batch: &mut WalkBatch,
    ) -> Result<u64, CorruptSlab> {
        let (slab, index) = (records.slabs.get(self.id), &records.part(shared).index);
        let (start, filled) = (slab.start(shared.slab_bytes), slab.filled);
        let (mut at, mut count, corrupt) = (self.offset, 0, CorruptSlab(start + self.offset));
        while at < filled && count < BATCH {
            let location = Location::from_offset(start + at);
            let view = RecordView::at(&shared.arena, location);
            shared.arena.prefetch_ahead(start + at);
            if view.is_dead() {
                at += view.plausible_shape(filled - at).ok_or(corrupt)?.total() as u64;
                continue;
            }
            let (total, hash) = view.measure(filled - at).ok_or(corrupt)?;
            index.prefetch(hash);
            at += total;
            batch[count] = Some((location, hash));
            count += 1;
        }
        Ok(at - std::mem::replace(&mut self.offset, at))
    }

    /// Lets the next batch begin with this record of the last one.
    pub fn repeat_from(&mut self, shared: &Shared, location: Location) {
        self.offset = location.offset() % shared.slab_bytes;
    }

    /// Accounts for a record that stays in the slab.
    #[inline]
    pub fn note_kept(&mut self, view: RecordView<'_>) {
        match self.purpose {
            Purpose::Evict => self.kept += view.total() as u64,
            _ => self.remaining_expiry.include(view.expiry()),
        }
    }
}
