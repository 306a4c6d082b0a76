//! Zeroed atomics in mappings of their own: the buckets of an index, and words per slab. The
//! `SAFETY` comments cite the clauses of the parent module.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use memmap2::{Advice, MmapOptions, MmapRaw};

use super::{FileSpace, inner_pages, page_bytes, release_pages, small_pages, whole_pages};

/// Tables of at least this size have huge pages, because random accesses to small pages would
/// nearly always miss the TLB. While such a table is filled, it can use one huge page more than the
/// memory limit accounts for.
const HUGE_TABLE_BYTES_MIN: usize = 8 << 20;

/// Eight words that share a cache line.
#[repr(C, align(64))]
pub(crate) struct CacheLine(pub(crate) [AtomicU64; 8]);

/// Bytes of a cache line.
pub(crate) const LINE_BYTES: u64 = 64;

const _: () = assert!(size_of::<CacheLine>() as u64 == LINE_BYTES, "a bucket is one cache line");

/// Zeroed lines in their own mapping, so that they use memory only where they are accessed.
pub(crate) struct CacheLines {
    map: MmapRaw,
    count: usize,
}

impl CacheLines {
    /// Maps `count` zeroed lines.
    pub(crate) fn zeroed(count: usize) -> io::Result<Self> {
        let map = small_pages(count * size_of::<CacheLine>())?;
        if map.len() >= HUGE_TABLE_BYTES_MIN {
            let _ = map.advise(Advice::HugePage);
        }
        Ok(Self { map, count })
    }

    /// All lines.
    #[inline]
    pub(crate) fn as_slice(&self) -> &[CacheLine] {
        // SAFETY: the mapping is page-aligned, zeroed, `count` lines long and lives as long as
        // `self`; zeros are valid atomics, and every access to it goes through them.
        unsafe { std::slice::from_raw_parts(self.map.as_ptr().cast(), self.count) }
    }

    /// Allocates the memory of all lines at once, before they are filled. Otherwise a page that is
    /// read before it is written would cost a TLB shootdown. Uses huge pages if available. Kernels
    /// without support allocate each page on its first use.
    pub(crate) fn populate(&self) {
        let _ = self.map.advise(Advice::HugePage);
        let _ = self.map.advise(Advice::PopulateWrite);
    }

    /// Releases the whole pages among some lines. They stay readable as zeros. Cost: one system
    /// call.
    pub(crate) fn decommit_range(&self, lines: Range<usize>) {
        assert!(lines.end <= self.count, "clause 1: the range is outside the mapping");
        let pages = inner_pages(lines.start as u64 * LINE_BYTES, lines.len() as u64 * LINE_BYTES);
        // SAFETY: as for `decommit`.
        unsafe { release_pages(self.map.as_mut_ptr(), pages) };
    }

    /// Releases the memory of all lines, which stay readable as zeros. For a table that the index
    /// has outgrown.
    pub(crate) fn decommit(&self) {
        // SAFETY: the lines are atomics; zeros appear in them as if they had been stored.
        unsafe { release_pages(self.map.as_mut_ptr(), 0..self.map.len() as u64) };
    }
}

/// Zeroed atomics in their own mapping, for tables with one entry per slab.
pub(crate) struct AtomicU32Array {
    map: MmapRaw,
    count: usize,
}

impl AtomicU32Array {
    /// Maps `count` words of zero.
    pub(crate) fn zeroed(count: usize) -> io::Result<Self> {
        let map = small_pages(count * 4)?;
        Ok(Self { map, count })
    }

    /// All words.
    #[inline]
    pub(crate) fn as_slice(&self) -> &[AtomicU32] {
        // SAFETY: as for `CacheLines::as_slice`.
        unsafe { std::slice::from_raw_parts(self.map.as_ptr().cast(), self.count) }
    }
}

/// How far ahead [`FileWords`] on a disk get their blocks.
const PREPARED_WORDS_BYTES: u64 = 128 << 10;

/// Atomics in a sparse part of a file. Use each byte with only one width, and only after
/// [`FileWords::allocate`]: on a full file system, any other access ends the process.
pub(crate) struct FileWords {
    pub(crate) space: Arc<FileSpace>,
    offset: u64,
    map: MmapRaw,
    /// Nonzero for each page that has space.
    pages: AtomicU32Array,
}

impl FileWords {
    /// Appends `bytes` of zeros to a file whose length is `offset`.
    pub(crate) fn append_to(space: Arc<FileSpace>, offset: u64, bytes: u64) -> io::Result<Self> {
        let bytes = whole_pages(bytes);
        space.file.set_len(offset + bytes)?;
        let map = MmapOptions::new().offset(offset).len(bytes as usize).map_raw(&space.file.0)?;
        let pages = AtomicU32Array::zeroed((bytes / page_bytes()) as usize)?;
        Ok(Self { space, offset, map, pages })
    }

    #[inline]
    pub(crate) fn words(&self) -> &[AtomicU32] {
        // SAFETY: the mapping is page-aligned and lives as long as `self`, and any bytes are valid
        // atomics.
        unsafe { std::slice::from_raw_parts(self.map.as_ptr().cast(), self.map.len() / 4) }
    }

    #[inline]
    pub(crate) fn longs(&self) -> &[AtomicU64] {
        // SAFETY: as for `words`.
        unsafe { std::slice::from_raw_parts(self.map.as_ptr().cast(), self.map.len() / 8) }
    }

    /// Makes a range of bytes usable. Cost: a system call, unless it already is.
    pub(crate) fn allocate(&self, bytes: Range<u64>) -> io::Result<()> {
        let (first, end) = (bytes.start / page_bytes(), bytes.end.div_ceil(page_bytes()));
        let pages = &self.pages.as_slice()[first as usize..end as usize];
        if pages.iter().any(|page| page.load(Ordering::Acquire) == 0) {
            self.space
                .take(self.offset + bytes.start..self.offset + bytes.end, PREPARED_WORDS_BYTES)?;
            pages.iter().for_each(|page| page.store(1, Ordering::Release));
        }
        Ok(())
    }

    /// Zeroes and frees the allocated pages at the start of a range.
    pub(crate) fn erase(&self, bytes: Range<u64>) {
        let pages = (bytes.start / page_bytes()) as usize..(bytes.end / page_bytes()) as usize;
        let pages = self.pages.as_slice()[pages].iter();
        let allocated = pages.take_while(|page| page.swap(0, Ordering::Relaxed) != 0).count();
        let end = bytes.start + allocated as u64 * page_bytes();
        let words = &self.words()[bytes.start as usize / 4..end as usize / 4];
        words.iter().for_each(|word| word.store(0, Ordering::Relaxed));
        self.space.give(self.offset + bytes.start..self.offset + end);
    }
}

/// One of [`FileWords::longs`], which each write uses without a bounds check.
#[derive(Clone)]
pub(crate) struct FileLong {
    words: Arc<FileWords>,
    index: usize,
}

impl FileLong {
    pub(crate) fn new(words: &Arc<FileWords>, index: usize) -> Self {
        assert!(index < words.longs().len());
        Self { words: Arc::clone(words), index }
    }

    #[inline]
    pub(crate) fn get(&self) -> &AtomicU64 {
        // SAFETY: `new` has checked the index, and the length of a mapping never changes.
        unsafe { self.words.longs().get_unchecked(self.index) }
    }
}
