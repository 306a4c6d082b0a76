//! A copy of a shard's flash index in the memory file, with which its records outlast a crash.
//!
//! ```text
//! segment   the 72 bytes of saved.rs | number of entries 8 | entries, by address | a hole
//! ```
//!
//! A removed entry loses its length before the client gets its reply. The head is updated when a
//! write has completed, so a crash loses the records in write buffers.

use std::io;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use crate::catalog::{Catalog, CatalogReader, Field, in_order};
use crate::flash::entry::{Entry, EntryKey};
use crate::flash::layout::Layout;
use crate::memory::BackingFile;
use crate::memory::{FileWords, whole_pages};

pub(super) const ENTRY_BYTES: usize = 12;
pub(super) const SEGMENT_BYTES: usize = 72;
const HEAD_BYTES: usize = SEGMENT_BYTES + 8;
/// The word of a head with the written bytes. A segment counts unless it is zero.
const WRITTEN: usize = 1;

/// The room for a segment, in the largest pages. A record takes three times its entry or more.
fn region_bytes(segment_bytes: u32) -> u64 {
    (u64::from(segment_bytes) / 3 + HEAD_BYTES as u64).next_multiple_of(64 << 10)
}

fn used_bytes(entries: usize) -> u64 {
    if entries == 0 { 0 } else { whole_pages((HEAD_BYTES + entries * ENTRY_BYTES) as u64) }
}

fn load(slot: &[AtomicU32; 3]) -> Entry {
    let [rank, low, high] = slot.each_ref().map(|word| word.load(Relaxed));
    Entry { rank, word: u64::from(high) << 32 | u64::from(low) }
}

fn store(slot: &[AtomicU32; 3], entry: Entry) {
    let words = [entry.rank, entry.word as u32, (entry.word >> 32) as u32];
    in_order(|| slot.iter().zip(words).for_each(|(word, value)| word.store(value, Relaxed)));
}

pub(super) struct Mirror {
    table: FileWords,
    catalog: Catalog,
    region_bytes: u64,
    /// The entries of each segment, with the removed ones.
    counts: Vec<usize>,
    /// Its part of the file.
    pub(super) bytes: u64,
}

impl Mirror {
    pub(super) fn create(catalog: Catalog, layout: &Layout) -> io::Result<Self> {
        let (space, segments) = (catalog.space().clone(), u64::from(layout.segments()));
        let (offset, region_bytes) = (space.file.bytes()?, region_bytes(layout.segment_bytes()));
        let table = FileWords::append_to(space, offset, segments * region_bytes)?;
        catalog.set(Field::Segments, segments << 32 | u64::from(layout.segment_bytes()));
        catalog.set(Field::Mirror, offset);
        Ok(Self { table, catalog, region_bytes, counts: vec![0; segments as usize], bytes: 0 })
    }

    fn start(&self, segment: u32) -> u64 {
        u64::from(segment) * self.region_bytes
    }

    fn slots(&self, segment: u32) -> &[[AtomicU32; 3]] {
        let words = &self.table.words()[(self.start(segment) as usize + HEAD_BYTES) / 4..];
        &words.as_chunks().0[..self.counts[segment as usize]]
    }

    /// Adds the entry with the highest address of its segment, unless the file system is full.
    pub(super) fn add(&mut self, segment: u32, entry: Entry) {
        let (count, start) = (self.counts[segment as usize], self.start(segment));
        let (before, after) = (used_bytes(count), used_bytes(count + 1));
        if self.table.allocate(start + before..start + after).is_ok() {
            self.counts[segment as usize] += 1;
            self.bytes += after - before;
            store(&self.slots(segment)[count], entry);
        }
    }

    /// Orders entries that were added in any order.
    pub(super) fn sort(&self, segment: u32) {
        let mut entries: Vec<Entry> = self.slots(segment).iter().map(load).collect();
        entries.sort_unstable_by_key(|entry| entry.address());
        self.slots(segment).iter().zip(entries).for_each(|(slot, entry)| store(slot, entry));
    }

    pub(super) fn remove(&self, segment: u32, entry: Entry) {
        let slots = self.slots(segment);
        if let Ok(at) = slots.binary_search_by_key(&entry.address(), |slot| load(slot).address()) {
            store(&slots[at], Entry { word: entry.word & !0xff, ..entry });
        }
    }

    /// Hides the entry of a key from the next process while memory may have the key too.
    pub(super) fn doubt(&self, key: Option<EntryKey>) {
        self.catalog.set(Field::Doubted, key.map_or(0, |key| key.0));
    }

    /// Updates the head. Its bounds only widen, so it is true after each store.
    pub(super) fn describe(&self, segment: u32, saved: [u64; SEGMENT_BYTES / 8]) {
        let count @ 1.. = self.counts[segment as usize] else { return };
        let head = &self.table.longs()[self.start(segment) as usize / 8..];
        let others =
            saved.into_iter().chain([count as u64]).enumerate().filter(|it| it.0 != WRITTEN);
        others.for_each(|(at, word)| head[at].store(word, Relaxed));
        in_order(|| head[WRITTEN].store(saved[WRITTEN], Relaxed));
    }

    pub(super) fn clear(&mut self, segment: u32) {
        let bytes @ 1.. = used_bytes(std::mem::take(&mut self.counts[segment as usize])) else {
            return;
        };
        let start = self.start(segment);
        in_order(|| self.table.longs()[start as usize / 8 + WRITTEN].store(0, Relaxed));
        self.table.erase(start..start + bytes);
        self.bytes -= bytes;
    }
}

/// Appends the mirror of a shard in the format of `saved.rs`. `None`: it is missing or truncated.
pub(crate) fn read_mirror(
    file: &BackingFile,
    catalog: &CatalogReader<'_>,
    shard: usize,
    out: &mut Vec<u8>,
) -> Option<()> {
    let offset = Some(catalog.field(shard, Field::Mirror)).filter(|offset| *offset != 0)?;
    let layout = catalog.field(shard, Field::Segments);
    let (segments, region) = ((layout >> 32) as u32, region_bytes(layout as u32));
    let mut used = Vec::new();
    for start in (0..u64::from(segments)).map(|number| offset.saturating_add(number * region)) {
        let mut head = [[0; 8]; HEAD_BYTES / 8];
        file.read_exact_at(head.as_flattened_mut(), start).ok()?;
        used.extend((head[WRITTEN] != [0; 8]).then_some((start, head)));
    }
    out.extend([segments, layout as u32, used.len() as u32].map(u32::to_le_bytes).as_flattened());
    used.iter().for_each(|(_, head)| out.extend(&head.as_flattened()[..SEGMENT_BYTES]));
    out.extend([0; 8]);
    let (first, doubted) = (out.len(), EntryKey(catalog.field(shard, Field::Doubted)));
    for (start, [.., count]) in used {
        let mut entries = vec![[0; ENTRY_BYTES]; u64::from_le_bytes(count).min(region) as usize];
        file.read_exact_at(entries.as_flattened_mut(), start + HEAD_BYTES as u64).ok()?;
        let counts = |entry: Entry| entry.word as u8 != 0 && entry.key() != doubted;
        out.extend(entries.iter().filter(|it| counts(Entry::from_bytes(it))).flatten());
    }
    let count = ((out.len() - first) / ENTRY_BYTES) as u64;
    out[first - 8..first].copy_from_slice(&count.to_le_bytes());
    Some(())
}
