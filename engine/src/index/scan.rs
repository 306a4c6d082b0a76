//! Incremental scans of the whole index that read no records, so that they also find entries whose
//! keys are corrupted.

use crate::hash::KeyTrace;
use crate::index::bucket::BUCKET_PLACES;
use crate::index::table::Table;
use crate::index::{Index, IndexShared};
use crate::record::Location;

/// Buckets per step of a scan: 128 KiB.
const BUCKETS_PER_STEP: usize = 2048;

/// Progress of a scan. Keys only move to later buckets of their table and to later tables, so a
/// scan misses no key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexScan {
    /// The generation of the table that is being scanned.
    generation: u32,
    bucket: usize,
}

/// An index entry as a scan found it. Valid until the next change of the index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexEntry {
    table: u32,
    pub(super) bucket: u64,
    pub(super) place: usize,
    /// The key's tag: the part of its hash that the index stores.
    pub(crate) tag: u32,
    pub(crate) location: Location,
}

impl IndexEntry {
    /// The entries in one bucket or leaf of a table.
    pub(super) fn all_of(
        table_number: u32,
        table: &Table,
        number: u64,
    ) -> impl Iterator<Item = IndexEntry> {
        let bucket = table.bucket_or_leaf(number);
        (0..BUCKET_PLACES).filter_map(move |place| {
            let (tag, location) = bucket.tagged(place)?;
            Some(IndexEntry { table: table_number, bucket: number, place, tag, location })
        })
    }
}

impl Index {
    /// Starts a scan.
    pub(crate) fn start_scan(&self, shared: &IndexShared) -> IndexScan {
        IndexScan {
            generation: shared.generation() - u32::from(self.is_growing(shared)),
            bucket: 0,
        }
    }

    /// Continues a scan and appends the entries for whose locations `accepts` returns true. Returns
    /// true at the end.
    pub(crate) fn scan_step(
        &self,
        shared: &IndexShared,
        scan: &mut IndexScan,
        accepts: impl Fn(Location) -> bool,
        found: &mut Vec<IndexEntry>,
    ) -> bool {
        let first = self.start_scan(shared);
        if scan.generation < first.generation {
            // All keys of the table have moved to later ones since.
            *scan = first;
        }
        let IndexScan { generation, bucket: from } = *scan;
        let is_last = generation == shared.generation();
        let (number, current) = shared.current();
        let (number, scanned) = if is_last { (number, current) } else { shared.older(current) };
        let end = scanned.len() as usize;
        let to = end.min(from + BUCKETS_PER_STEP);
        let entries =
            (from..to).flat_map(|bucket| IndexEntry::all_of(number, scanned, bucket as u64));
        found.extend(entries.filter(|entry| accepts(entry.location)));
        scan.bucket = to;
        if to < end {
            return false;
        }
        if !is_last {
            *scan = IndexScan { generation: generation + 1, bucket: 0 };
        }
        is_last
    }

    /// The known part of an entry's key hash.
    pub(crate) fn trace(&self, shared: &IndexShared, entry: &IndexEntry) -> KeyTrace {
        let (first, last) = shared.table(entry.table).positions(entry.bucket);
        KeyTrace { tag: entry.tag, first: first.0, last: last.0 }
    }

    /// Removes an entry whose key can't be read. The overflow count of the key's home stays too
    /// high, which costs searches one more bucket.
    pub(crate) fn remove_entry(&mut self, shared: &IndexShared, entry: &IndexEntry) {
        let bucket = shared.table(entry.table).bucket_or_leaf(entry.bucket);
        if bucket.location(entry.place) == Some(entry.location) {
            bucket.clear(entry.place);
            self.keys -= 1;
        }
    }

    /// Subtracts keys whose entries were dropped with an older table because their homes were
    /// unknown.
    pub(crate) fn subtract_keys(&mut self, keys: u64) {
        self.keys -= keys;
    }
}
