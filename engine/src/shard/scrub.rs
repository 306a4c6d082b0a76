//! Scrubbing: finds corrupted records by their checksums, even if nobody reads them.

use crate::hash::KeyHash;
use crate::limits::SLAB_RECORD_BYTES_MAX;
use crate::record::{Location, PartialChecksum, RecordView};
use crate::shard::Shard;

/// The position of a scrub. At the end of the log it wraps around to the start.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScrubCursor {
    sequence: u64,
    read_to: u64,
    /// The partial checksum of a large record.
    partial_checksum: Option<PartialChecksum>,
}

/// The result of one step of a scrub.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubProgress {
    /// Bytes of records whose checksums were verified, including dead ones.
    pub bytes: u64,
    /// Whether the end of the log was reached.
    pub is_done: bool,
}

impl Shard {
    /// Verifies the checksum of a key's record, which the caller suspects to be corrupted. On a
    /// mismatch its slab is emptied as in [`Shard::scrub_step`]. Cost: one pass over the record.
    pub fn verify_key(&mut self, key: &[u8]) {
        let (storage, shared) = (&mut self.owner.storage, &*self.shared);
        let Some(place) = storage.records.find(shared, KeyHash::of(key), key) else { return };
        storage.is_intact_at(shared, place.location);
    }

    /// Verifies the checksums of about the next `bytes` of the log, whatever the size of its
    /// records. On a mismatch [`Shard::maintain`] empties the slab, and [`Shard::take_damaged`]
    /// reports the lost records. Cost: one pass over the bytes.
    pub fn scrub_step(&mut self, cursor: &mut ScrubCursor, bytes: u64) -> ScrubProgress {
        let (storage, shared) = (&mut self.owner.storage, &*self.shared);
        let mut progress = ScrubProgress::default();
        while progress.bytes < bytes {
            let Some(part) = storage.records.log_order().first_from(cursor.sequence) else {
                *cursor = ScrubCursor::default();
                progress.is_done = true;
                break;
            };
            if part.sequence != cursor.sequence {
                *cursor = ScrubCursor { sequence: part.sequence, ..ScrubCursor::default() };
            }
            if cursor.read_to >= part.filled || part.is_damaged {
                *cursor = ScrubCursor { sequence: cursor.sequence + 1, ..ScrubCursor::default() };
                continue;
            }
            let offset = part.start + cursor.read_to;
            let view = RecordView::at(&shared.arena, Location::from_offset(offset));
            if !view.is_plausible(part.filled - cursor.read_to) {
                storage.mark_corrupt(shared, part.home, offset);
                continue;
            }
            let total = view.total() as u64;
            let left = bytes - progress.bytes;
            // A short record is checked at once, because another one can take its place.
            let step = if total <= SLAB_RECORD_BYTES_MAX { total } else { left };
            match view.checksum_step(&mut cursor.partial_checksum, step as usize) {
                None => progress.bytes = bytes,
                Some(true) => {
                    progress.bytes += total.min(left);
                    cursor.read_to += total;
                }
                Some(false) => storage.mark_corrupt(shared, part.home, offset),
            }
        }
        let counters = &storage.part(shared).counters;
        counters.scrubbed_bytes.add(progress.bytes);
        counters.scrub_passes.add(u64::from(progress.is_done));
        progress
    }
}
