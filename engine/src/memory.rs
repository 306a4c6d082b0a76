//! Raw memory: one reserved mapping for all records, optionally backed by a file, and zeroed cache
//! lines for the index.
//!
//! This module deals only in offsets, lengths and atomics. Together with the record view, it
//! contains all `unsafe` code of the engine. Callers of its unsafe functions must guarantee these
//! numbered clauses:
//!
//! 1. *Range*: `offset + len` is inside the mapping.
//! 2. *Alignment*: an atomic of n bytes is at a multiple of n.
//! 3. *Published*: the owner filled the bytes before it published their place with a release store.
//!    They are never written as plain bytes again, and their memory is not reused during the borrow
//!    (see `turn.rs`).
//! 4. *Reserved*: the bytes belong to one owner, and nobody else knows any place inside them.
//! 5. *Unused*: nobody reads or writes the bytes, or will do so before they are reserved again.
#![allow(unsafe_code)]

mod atomics;
mod file;
mod file_space;
mod mapping;
mod unused_pages;

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU8, AtomicU32, Ordering};
use std::sync::{Arc, LazyLock};

use memmap2::{Advice, MmapOptions, MmapRaw};

pub(crate) use atomics::{AtomicU32Array, CacheLine, CacheLines, FileLong, FileWords, LINE_BYTES};
pub(crate) use file::BackingFile;
pub(crate) use file_space::{FileSpace, SpaceJob};
pub(crate) use mapping::address_space_max;
use mapping::{Mapping, release_pages};

/// Size of the kernel's pages in bytes: 4 KiB, or 16 or 64 KiB on some Arm machines. Memory is
/// committed and released in pages.
#[inline]
pub(crate) fn page_bytes() -> u64 {
    static BYTES: LazyLock<u64> = LazyLock::new(|| {
        // SAFETY: no pointers.
        let bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
        u64::try_from(bytes).expect("every system has a page size")
    });
    *BYTES
}

/// `bytes`, rounded up to whole pages.
#[inline]
pub(crate) fn whole_pages(bytes: u64) -> u64 {
    let mask = page_bytes() - 1;
    (bytes + mask) & !mask
}

/// The whole pages inside a range of a mapping. Releasing a part of a page would erase all of it.
pub(crate) fn inner_pages(offset: u64, bytes: u64) -> Range<u64> {
    whole_pages(offset)..(offset + bytes) & !(page_bytes() - 1)
}

/// Bytes of a huge page, on x86-64 and on most of ARM.
pub(crate) const HUGE_PAGE_BYTES: u64 = 2 << 20;

/// Maps zeroed memory that gets no huge pages unless it asks for them, whatever the host's default.
fn small_pages(bytes: usize) -> io::Result<MmapRaw> {
    let map = MmapRaw::from(MmapOptions::new().len(bytes).no_reserve_swap().map_anon()?);
    // A kernel without huge pages refuses the advice.
    let _ = map.advise(Advice::NoHugePage);
    Ok(map)
}

/// The part of a range that [`Arena::populate_start`] allocates.
const POPULATED_BYTES_MAX: u64 = 2 * HUGE_PAGE_BYTES;

/// How far ahead a file on a disk gets its blocks.
const PREPARED_BYTES: u64 = 2 << 20;

/// How far ahead [`Arena::prefetch_ahead`] prefetches.
const PREFETCH_AHEAD_BYTES: u64 = 2048;

/// Proof of clause 5 for a range. Only the pool creates it, for slabs and pages without an owner.
pub(crate) struct UnusedRange {
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
}

/// Proof of clauses 1 and 4 for a range: it is reserved for one owner, either in a slab for a
/// record or as the extent of a value that is being received.
pub(crate) struct Reservation {
    pub(crate) offset: u64,
    pub(crate) bytes: usize,
}

/// Proof of clause 3 for the filled part of a slab: nobody writes to it, not even through atomics.
/// Only an owner creates it, either to save its metadata after the last reader has ended, or to
/// load a slab before the first reader starts.
pub(crate) struct FrozenRange {
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
}

/// Length of the label at the start of a memory file, which identifies its owner. Slab 0 is never
/// allocated.
pub(crate) const LABEL_BYTES: usize = 64;

/// One mapping, anonymous or of a file. Its address space is reserved; a page uses memory only
/// after its first write.
pub(crate) struct Arena {
    map: Mapping,
    /// The address of offset 0, inside `map`.
    start: *mut u8,
    bytes: u64,
    pub(crate) file: Option<Arc<FileSpace>>,
}

// SAFETY: the pointers only refer to the mapping, which no thread owns, and they never change.
unsafe impl Send for Arena {}
// SAFETY: as above.
unsafe impl Sync for Arena {}

impl Arena {
    /// Reserves `bytes` of address space, aligned like a huge page. Call [`Arena::commit`] before
    /// writing to a part of it.
    pub(crate) fn reserve(bytes: u64) -> io::Result<Self> {
        // Only some kernels align large mappings, and otherwise no slab could start a huge page.
        let len = bytes.checked_add(HUGE_PAGE_BYTES).and_then(|len| usize::try_from(len).ok());
        let map = Mapping::reserve(len.ok_or(io::ErrorKind::OutOfMemory)?)?;
        let start = map.start.map_addr(|at| at.next_multiple_of(HUGE_PAGE_BYTES as usize));
        let arena = Self { map, start, bytes, file: None };
        // With `transparent_hugepage=always`, the kernel would fill released pages again.
        arena.advise(Advice::NoHugePage, 0, bytes);
        Ok(arena)
    }

    /// A buffer of `bytes` that are all writable.
    pub(crate) fn buffer(bytes: usize) -> io::Result<Self> {
        let map = Mapping::from(small_pages(bytes)?);
        Ok(Self { start: map.start, map, bytes: bytes as u64, file: None })
    }

    /// Maps a file and sets its length to `bytes`. Only its first `kept` bytes are preserved.
    /// The file is sparse: parts that are not written use no disk space.
    pub(crate) fn of_file(
        file: BackingFile,
        bytes: u64,
        kept: u64,
        huge: bool,
    ) -> io::Result<Self> {
        let len = usize::try_from(bytes).map_err(|_| io::ErrorKind::OutOfMemory)?;
        file.set_len(kept)?;
        file.set_len(bytes)?;
        let map = Mapping::from(MmapOptions::new().len(len).map_raw(&file.0)?);
        map.advise(if huge { Advice::HugePage } else { Advice::NoHugePage }, 0, len);
        Ok(Self { start: map.start, map, bytes, file: Some(Arc::new(FileSpace::new(file, kept))) })
    }

    /// Converts an offset to one from the start of `map`.
    fn in_map(&self, offset: u64) -> u64 {
        (self.start.addr() - self.map.start.addr()) as u64 + offset
    }

    /// Gives advice that the kernel may ignore.
    fn advise(&self, advice: Advice, offset: u64, bytes: u64) {
        self.map.advise(advice, self.in_map(offset) as usize, bytes as usize);
    }

    /// Makes sure that a range can be written. For a file, this allocates disk space, so that a
    /// full file system causes an error here and not a signal later.
    #[inline]
    pub(crate) fn commit(&self, offset: u64, bytes: u64) -> bool {
        match &self.file {
            Some(file) => {
                let range = offset..offset + bytes;
                file.has_room_for(range.clone()) && file.take(range, PREPARED_BYTES).is_ok()
            }
            None => self.map.extend(self.in_map(offset + bytes) as usize),
        }
    }

    /// Whether a commit allocates the pages themselves, as on tmpfs. Mapping them at once then
    /// takes no further memory, and saves a page fault for each.
    pub(crate) fn commits_pages(&self) -> bool {
        self.file.as_ref().is_some_and(|file| !file.is_delegated())
    }

    /// Announces a [commit](Arena::commit) at `offset`.
    pub(crate) fn prepare(&self, offset: u64) {
        self.file.iter().for_each(|file| file.prepare(offset, PREPARED_BYTES));
    }

    /// Allocates the pages of a range that will be written soon, with one system call instead of a
    /// page fault per page. If this fails, the page faults happen later.
    pub(crate) fn populate(&self, offset: u64, bytes: u64) {
        self.advise(Advice::PopulateWrite, offset, bytes);
    }

    /// Like [`Arena::populate`], with huge pages where they fit, and only for the first
    /// [`POPULATED_BYTES_MAX`] of a range: other clients wait meanwhile.
    pub(crate) fn populate_start(&self, range: Range<u64>) {
        let (mut at, end) = (range.start, range.end.min(range.start + POPULATED_BYTES_MAX));
        while at < end {
            let next = self.next_huge_page(at + 1).min(end);
            match next - at == HUGE_PAGE_BYTES && self.can_be_huge(at) {
                true => self.populate_huge(at),
                false => self.populate(at, next - at),
            }
            at = next;
        }
    }

    /// The first offset, starting at `offset`, whose address is aligned like a huge page.
    pub(crate) fn next_huge_page(&self, offset: u64) -> u64 {
        let start = self.start.addr() as u64;
        (start + offset).next_multiple_of(HUGE_PAGE_BYTES) - start
    }

    /// Whether a huge page can start at `offset`. Memory files use pages of their file system.
    pub(crate) fn can_be_huge(&self, offset: u64) -> bool {
        self.file.is_none()
            && offset.is_multiple_of(HUGE_PAGE_BYTES)
            && offset + HUGE_PAGE_BYTES <= self.bytes
    }

    /// Allocates a huge page if the kernel has one and `transparent_hugepage` is not `never`, and
    /// single pages otherwise. The advice is withdrawn at once, or the kernel would fill the page
    /// again after parts of it have been released.
    pub(crate) fn populate_huge(&self, offset: u64) {
        let at = self.in_map(offset) as usize;
        let advise = |advice| self.map.advise(advice, at, HUGE_PAGE_BYTES as usize);
        // Linux populates since 5.14.
        if advise(Advice::HugePage) && !advise(Advice::PopulateWrite) {
            self.map.fault_in(at);
        }
        advise(Advice::NoHugePage);
    }

    /// The label of a memory file.
    pub(crate) fn label(&self) -> [u8; LABEL_BYTES] {
        // SAFETY: every mapping is larger than a label (1), and only `set_label` writes there (3).
        let bytes = unsafe { self.published(0, LABEL_BYTES) };
        bytes.try_into().expect("the label has a fixed length")
    }

    /// Writes the label of a file and waits until it is on disk. This is also the first check that
    /// the file system can allocate and release space.
    pub(crate) fn set_label(&mut self, label: &[u8; LABEL_BYTES]) -> io::Result<()> {
        let space = self.file.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        space.take(0..page_bytes(), 0)?;
        space.file.punch(self.bytes..self.bytes + page_bytes())?;
        // SAFETY: every mapping is larger than a label (1); `self` is borrowed exclusively (4).
        unsafe { self.reserved(0, LABEL_BYTES) }.copy_from_slice(label);
        self.map.whole.iter().try_for_each(|map| map.flush_range(0, LABEL_BYTES))
    }

    /// The bytes of a slab that nobody writes to.
    pub(crate) fn frozen(&self, range: &FrozenRange) -> &[u8] {
        let (offset, bytes) = (range.offset, range.bytes);
        assert!(
            bytes <= self.bytes && offset <= self.bytes - bytes,
            "clause 1: the range is outside the mapping"
        );
        // SAFETY: checked above (1); `FrozenRange` guarantees clause 3.
        unsafe { self.published(offset, bytes as usize) }
    }

    /// Reserved bytes, for writing.
    #[inline]
    pub(crate) fn unfilled<'r>(&'r self, reservation: &'r mut Reservation) -> &'r mut [u8] {
        // SAFETY: a reservation guarantees clauses 1 and 4, and it is borrowed exclusively.
        unsafe { self.reserved(reservation.offset, reservation.bytes) }
    }

    /// Reserved bytes that were filled, for reading.
    pub(crate) fn filled<'r>(&'r self, reservation: &'r Reservation) -> &'r [u8] {
        // SAFETY: a reservation guarantees clauses 1 and 4, and nobody writes to it while it is
        // borrowed (3).
        unsafe { self.published(reservation.offset, reservation.bytes) }
    }

    /// Reads the first or the last word of an extent or a hole (`heap.rs`).
    #[inline]
    pub(crate) fn tag(&self, offset: u64) -> u32 {
        self.tag_word(offset).load(Ordering::Relaxed)
    }

    #[inline]
    pub(crate) fn set_tag(&self, offset: u64, tag: u32) {
        self.tag_word(offset).store(tag, Ordering::Relaxed);
    }

    #[inline]
    fn tag_word(&self, offset: u64) -> &AtomicU32 {
        assert!(offset < self.bytes && offset.is_multiple_of(4), "clauses 1 and 2: not a tag");
        // SAFETY: checked above (1, 2). Heaps keep their tags outside of all reservations, so
        // nobody writes them as plain bytes (3).
        unsafe { self.word32(offset) }
    }

    /// Length of the mapping in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// # Safety
    /// Clause 1.
    #[inline]
    unsafe fn pointer(&self, offset: u64, len: usize) -> *mut u8 {
        debug_assert!(
            offset + len as u64 <= self.bytes,
            "clause 1: {offset} + {len} past {}",
            self.bytes
        );
        // SAFETY: the caller guarantees clause 1, so the result stays inside the one mapping.
        unsafe { self.start.add(offset as usize) }
    }

    /// An atomic byte of a record.
    ///
    /// # Safety
    /// Clauses 1 and 3, except that the byte may be written through atomics.
    #[inline]
    pub(crate) unsafe fn byte(&self, offset: u64) -> &AtomicU8 {
        // SAFETY: clause 1 gives a valid pointer, clause 3 excludes plain writes; a byte is always
        // aligned.
        unsafe { AtomicU8::from_ptr(self.pointer(offset, 1)) }
    }

    /// An atomic word of a record.
    ///
    /// # Safety
    /// Clauses 1, 2 and 3, except that the word may be written through atomics.
    #[inline]
    #[allow(clippy::cast_ptr_alignment)]
    pub(crate) unsafe fn word32(&self, offset: u64) -> &AtomicU32 {
        debug_assert!(offset.is_multiple_of(4), "clause 2: the word is not aligned");
        // SAFETY: the caller guarantees clauses 1 to 3.
        unsafe { AtomicU32::from_ptr(self.pointer(offset, 4).cast()) }
    }

    /// Immutable bytes.
    ///
    /// # Safety
    /// Clauses 1 and 3, for as long as the borrow lives.
    #[inline]
    pub(crate) unsafe fn published(&self, offset: u64, len: usize) -> &[u8] {
        // SAFETY: clause 1 makes the range valid, clause 3 makes it immutable.
        unsafe { std::slice::from_raw_parts(self.pointer(offset, len), len) }
    }

    /// Bytes to be filled.
    ///
    /// # Safety
    /// Clauses 1 and 4, for as long as the borrow lives.
    #[inline]
    #[allow(clippy::mut_from_ref)]
    pub(crate) unsafe fn reserved(&self, offset: u64, len: usize) -> &mut [u8] {
        // SAFETY: clause 1 makes the range valid, clause 4 makes this borrow the only one.
        unsafe { std::slice::from_raw_parts_mut(self.pointer(offset, len), len) }
    }

    /// Returns the whole pages inside a range to the kernel. Cost: one system call.
    pub(crate) fn decommit(&self, unused: UnusedRange) {
        let UnusedRange { offset, bytes } = unused;
        assert!(offset + bytes <= self.bytes, "clause 1: the range is outside the mapping");
        if let Some(file) = &self.file {
            return file.give(offset..offset + bytes);
        }
        // SAFETY: `UnusedRange` guarantees clause 5, so nobody reads the bytes that become zeros.
        unsafe { release_pages(self.map.start, inner_pages(self.in_map(offset), bytes)) };
    }

    /// Prefetches the cache line at `offset`. Safe for any value.
    #[inline]
    pub(crate) fn prefetch(&self, offset: u64) {
        prefetch(self.start.wrapping_add(offset as usize));
    }

    /// Prefetches the cache lines of `bytes` at `offset`.
    #[inline]
    pub(crate) fn prefetch_range(&self, offset: u64, bytes: u64) {
        let mut line = offset - offset % LINE_BYTES;
        while line < offset + bytes {
            self.prefetch(line);
            line += LINE_BYTES;
        }
    }

    /// Prefetches three cache lines, [`PREFETCH_AHEAD_BYTES`] after `offset`. For code that reads
    /// or writes a slab sequentially: the processor's own prefetcher stops at the end of a page.
    #[inline]
    pub(crate) fn prefetch_ahead(&self, offset: u64) {
        (0..3).for_each(|line| self.prefetch(offset + PREFETCH_AHEAD_BYTES + line * LINE_BYTES));
    }

    /// Like [`Arena::prefetch_ahead`], for all lines of a record with this many `bytes`.
    #[inline]
    pub(crate) fn prefetch_record_ahead(&self, offset: u64, bytes: u64) {
        self.prefetch_ahead(offset);
        let mut at = 3 * LINE_BYTES;
        while at < bytes {
            self.prefetch_ahead(offset + at);
            at += 3 * LINE_BYTES;
        }
    }
}

fn checked(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Prefetches the cache line of `place`. Never faults.
#[inline]
pub(crate) fn prefetch<T>(place: *const T) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch is a hint; it has no effect that the program can see, whatever the
    // address.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(place.cast());
    }
    #[cfg(target_arch = "aarch64")]
    // SAFETY: as above. Stable Rust has no intrinsic for this instruction.
    unsafe {
        std::arch::asm!(
            "prfm pldl1keep, [{}]",
            in(reg) place,
            options(nostack, readonly, preserves_flags),
        );
    }
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let _ = place;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_arena_of_any_length_starts_a_huge_page_and_releases_the_right_pages() {
        let page = page_bytes();
        let arenas = (1..8).map(|pages| Arena::reserve(2 * HUGE_PAGE_BYTES + pages * page));
        for arena in arenas.collect::<io::Result<Vec<_>>>().unwrap() {
            assert_eq!(arena.next_huge_page(0), 0);
            let last = arena.bytes() - page;
            assert!(arena.commit(last, page));
            let offsets = [0, page, 2 * page, last];
            offsets.iter().for_each(|&offset| arena.set_tag(offset, 7));
            arena.decommit(UnusedRange { offset: page, bytes: page });
            assert_eq!(offsets.map(|offset| arena.tag(offset)), [7, 0, 7, 7]);
        }
    }
}
