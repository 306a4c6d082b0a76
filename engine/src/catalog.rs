//! The catalog at the end of a memory file: all that the next process needs besides the records.
//! It is true after every single store, so the process may end at any time.
//!
//! ```text
//! shards        256 x 128 bytes: the words of `Field`
//! dictionaries  from 128 KiB on, 63 x 128 KiB: length u32, CRC32C u32, bytes
//! entries       for each 1,536 bytes of the arena: head u32, order u32, length u32
//! ```
//!
//! An entry describes the slab or extent that starts in its part of the arena. A write fills its
//! record, notes it as [`Field::Newest`], lists it, shows it to readers, and marks the old record
//! as dead, in this order. So no listed record is torn, and only the newest one can have a
//! predecessor without the mark. Memory leaves the catalog before it is reused.

mod reader;

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU64, compiler_fence};

use crate::checksum::crc32c;
use crate::limits::{DICTIONARIES_MAX, SHARDS_MAX, SLAB_BYTES_MIN, SLAB_RECORD_BYTES_MAX};
use crate::memory::{BackingFile, FileLong, FileSpace, FileWords};
pub(crate) use reader::CatalogReader;

const SHARD_FIELDS: usize = 16;
const DICTIONARY_BYTES: u64 = 128 << 10;
/// No dictionary has the number 0, so the shards take its place.
const ENTRIES_AT: u64 = DICTIONARIES_MAX as u64 * DICTIONARY_BYTES;
const ENTRY_BYTES: u64 = 12;
const GRANULE_BYTES: u64 = 1536;
const _: () = assert!(GRANULE_BYTES <= SLAB_RECORD_BYTES_MAX, "extents share no entry");
const _: () = assert!(2 * GRANULE_BYTES <= SLAB_BYTES_MIN as u64, "a slab has a second entry");
const _: () = assert!(SHARDS_MAX <= 256, "a head has 8 bits for the shard");
/// The position of the length in [`Field::Newest`].
pub(crate) const TORN_SHIFT: u32 = 48;

/// The words of a shard. Those from `Position` on are updated once per turn.
#[derive(Clone, Copy)]
pub(crate) enum Field {
    /// The offset of the last record. While that overwrites a dead one, it also has its length.
    Newest,
    Flushed,
    /// Only in shard 0: the time of a delayed flush.
    FlushAt,
    /// Only in shard 0: the end of the arena that has ever been used. Never zero.
    End,
    /// The offset in the file of the mirror of flash (`flash/mirror.rs`), or zero.
    Mirror,
    /// The number of its segments in the upper half, and their size.
    Segments,
    /// The key of an entry of flash that a write may be replacing, or zero.
    Doubted,
    Position,
    Sequence,
    Keys,
    /// Earlier releases take zero for an unknown mean size of the records.
    Prices,
    Lost,
    /// Whether it may have packed records.
    Packs,
    /// The clocks of the records' access words: the tick in the upper half, and the seconds.
    Clocks,
}

/// The entry of a slab or an extent.
#[derive(Clone, Copy)]
pub(crate) struct Listing {
    /// The offset of its first record.
    pub(crate) start: u64,
    pub(crate) is_extent: bool,
    /// The slab is open, or the extent is in the shared heap.
    pub(crate) flag: bool,
    pub(crate) queue: u8,
    /// The class of a slab, or the bytes of an extent after its record.
    pub(crate) detail: u8,
    /// The low bits of the sequence at which it entered its queue.
    pub(crate) order: u32,
    pub(crate) filled: u32,
}

impl Listing {
    /// From the lowest bit: one, `is_extent`, `flag`, queue 2, start 11, detail 8, shard 8.
    fn head(&self, shard: usize) -> u32 {
        1 | u32::from(self.is_extent) << 1
            | u32::from(self.flag) << 2
            | u32::from(self.queue) << 3
            | ((self.start % GRANULE_BYTES) as u32) << 5
            | u32::from(self.detail) << 16
            | (shard as u32) << 24
    }

    /// The shard and the listing in the entry with this number, unless it is vacant.
    fn read(number: u64, [head, order, filled]: [u32; 3]) -> Option<(usize, Self)> {
        let start = number * GRANULE_BYTES + u64::from(head >> 5 & 0x7ff);
        let (is_extent, flag) = (head & 2 != 0, head & 4 != 0);
        let (queue, detail) = ((head >> 3 & 3) as u8, (head >> 16) as u8);
        (head != 0).then_some((
            (head >> 24) as usize,
            Self { start, is_extent, flag, queue, detail, order, filled },
        ))
    }
}

/// The offset in the catalog of the entry for an offset in the arena.
#[inline]
fn entry_at(offset: u64) -> u64 {
    ENTRIES_AT + offset / GRANULE_BYTES * ENTRY_BYTES
}

/// Keeps the compiler from moving other stores past `store`. The processor completes all earlier
/// instructions when a process ends.
#[inline]
pub(crate) fn in_order(store: impl FnOnce()) {
    #[cfg(test)]
    crash_point();
    compiler_fence(SeqCst);
    store();
    compiler_fence(SeqCst);
    #[cfg(test)]
    crash_point();
}

#[cfg(test)]
thread_local! {
    /// The number of the [`crash_point`] at which this thread unwinds; zero for none.
    pub(crate) static CRASH_IN: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

#[cfg(test)]
pub(crate) fn crash_point() {
    if CRASH_IN.replace(CRASH_IN.get().saturating_sub(1)) == 1 {
        std::panic::resume_unwind(Box::new(()));
    }
}

/// A shard's access to the catalog. Only the owner of a slab or an extent changes its entry.
#[derive(Clone)]
pub(crate) struct Catalog {
    table: Arc<FileWords>,
    shard: usize,
    newest: FileLong,
}

impl Catalog {
    /// Appends an empty catalog to the file of an arena. Returns the access of shard 0.
    pub(crate) fn create(file: Arc<FileSpace>, arena_bytes: u64, shards: u16) -> io::Result<Self> {
        let table = FileWords::append_to(file, arena_bytes, entry_at(arena_bytes) + ENTRY_BYTES)?;
        table.allocate(0..u64::from(shards) * SHARD_FIELDS as u64 * 8)?;
        let catalog = Self::new(Arc::new(table), 0);
        catalog.set(Field::End, 1);
        Ok(catalog)
    }

    pub(crate) fn of_shard(&self, shard: u16) -> Self {
        Self::new(Arc::clone(&self.table), shard.into())
    }

    fn new(table: Arc<FileWords>, shard: usize) -> Self {
        Self {
            newest: FileLong::new(&table, shard * SHARD_FIELDS + Field::Newest as usize),
            table,
            shard,
        }
    }

    pub(crate) fn file(&self) -> &BackingFile {
        &self.space().file
    }

    pub(crate) fn space(&self) -> &Arc<FileSpace> {
        &self.table.space
    }

    #[inline]
    fn field(&self, shard: usize, field: Field) -> &AtomicU64 {
        &self.table.longs()[shard * SHARD_FIELDS + field as usize]
    }

    #[inline]
    pub(crate) fn set(&self, field: Field, value: u64) {
        let word = match field {
            Field::Newest => self.newest.get(),
            _ => self.field(self.shard, field),
        };
        in_order(|| word.store(value, Relaxed));
    }

    /// Sets several fields in this order, with one bounds check.
    #[inline]
    pub(crate) fn set_all<const N: usize>(&self, values: [(Field, u64); N]) {
        let words = &self.table.longs().as_chunks::<SHARD_FIELDS>().0[self.shard];
        for (field, value) in values {
            in_order(|| words[field as usize].store(value, Relaxed));
        }
    }

    /// Any thread may call this.
    pub(crate) fn raise(&self, shard: usize, field: Field, value: u64) {
        in_order(|| _ = self.field(shard, field).fetch_max(value, Relaxed));
    }

    /// Allocates the entries for a range of the arena. Returns false if the file system is full.
    pub(crate) fn make_room(&self, range: Range<u64>) -> bool {
        self.raise(0, Field::End, range.end);
        self.table.allocate(entry_at(range.start)..entry_at(range.end) + ENTRY_BYTES).is_ok()
    }

    /// Writes a zero to an allocated page that is not in use, if the catalog has this offset.
    pub(crate) fn touch(&self, offset: u64) {
        self.table.words().get(offset as usize / 4).inspect(|word| word.store(0, Relaxed));
    }

    /// The position of the entry for `start`, in words.
    #[inline]
    pub(crate) fn entry(start: u64) -> usize {
        (entry_at(start) / 4) as usize
    }

    #[inline]
    fn store(&self, word: usize, value: u32) {
        in_order(|| self.table.words()[word].store(value, Relaxed));
    }

    /// Adds or updates an entry.
    pub(crate) fn list(&self, listing: Listing) {
        let (entry, head) =
            (&self.table.words()[Self::entry(listing.start)..][..3], listing.head(self.shard));
        in_order(|| entry[2].store(listing.filled, Relaxed));
        in_order(|| entry[1].store(listing.order, Relaxed));
        in_order(|| entry[0].store(head, Relaxed));
    }

    pub(crate) fn unlist(&self, start: u64) {
        self.store(Self::entry(start), 0);
    }

    /// Adds the complete record at `offset` to the slab with this [entry](Self::entry).
    #[inline]
    pub(crate) fn extend(&self, entry: usize, offset: u64, filled: u64) {
        self.set(Field::Newest, offset);
        self.store(entry + 2, filled as u32);
    }

    /// Stores the checksum of a slab as the order of its second entry.
    pub(crate) fn set_checksum(&self, start: u64, crc: u32) {
        self.store(Self::entry(start + GRANULE_BYTES) + 1, crc);
    }

    /// Stores a dictionary, or erases it if `saved` is empty. Returns whether that has worked.
    pub(crate) fn set_dictionary(&self, number: usize, saved: &[u8]) -> bool {
        let start = number as u64 * DICTIONARY_BYTES;
        self.table.erase(start..start + DICTIONARY_BYTES);
        if saved.is_empty() {
            return true;
        }
        let head = [saved.len() as u32, crc32c(saved)].map(u32::to_le_bytes);
        let mut bytes = [head.as_flattened(), saved].concat();
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        let length = bytes.len() as u64;
        let has_room =
            length <= DICTIONARY_BYTES && self.table.allocate(start..start + length).is_ok();
        if has_room {
            let words = self.table.words()[start as usize / 4..].iter().zip(bytes.as_chunks().0);
            words.for_each(|(word, bytes)| word.store(u32::from_ne_bytes(*bytes), Relaxed));
        }
        has_room
    }
}
