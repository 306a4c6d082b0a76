//! Finds the page of the flash index for a rank, and keeps replaced pages until no reader uses
//! them.
#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicPtr, Ordering};
use std::sync::{Mutex, MutexGuard};

use super::page::Page;
use crate::flash::entry::{Entry, EntryKey};
use crate::turn::Turns;

/// A full index has about this many bytes of pages for each pointer.
const PAGE_BYTES: u64 = 32 * 1024;
/// The smallest records on flash take this many times the bytes of their entries.
const RECORD_PER_ENTRY: u64 = 4;

/// One pointer for each value of the leading bits of a rank. A page of a lower depth has several.
///
/// Readers may use a page until their turn ends, and the owner until it replaces that page.
pub(in crate::flash) struct Directory {
    pointers: Box<[AtomicPtr<Page>]>,
    /// Replaced pages with their stamps from [`Turns::retire`]. Only the owner takes the lock. They
    /// are here because readers can outlive the owner.
    retired: Mutex<VecDeque<(u64, AtomicPtr<Page>)>>,
}

impl Directory {
    /// An empty index for a shard with this much flash and memory.
    pub(in crate::flash) fn new(flash_bytes: u64, memory_bytes: u64) -> Self {
        let index_bytes = (memory_bytes / 2).min(flash_bytes / RECORD_PER_ENTRY);
        let pointers = (index_bytes / PAGE_BYTES).next_power_of_two().clamp(16, 1 << 24);
        let page = Box::into_raw(Page::of(0, &[]));
        let pointers = (0..pointers).map(|_| AtomicPtr::new(page)).collect();
        Self { pointers, retired: Mutex::default() }
    }

    /// The largest depth of a page.
    pub(super) fn depth(&self) -> u32 {
        self.pointers.len().ilog2()
    }

    pub(super) fn bytes(&self) -> u64 {
        size_of_val(&*self.pointers) as u64
    }

    fn number(&self, rank: u32) -> usize {
        (rank >> (32 - self.depth())) as usize
    }

    pub(super) fn page(&self, rank: u32) -> &Page {
        // SAFETY: the pointer is that of a box, which is freed only after it was replaced and all
        // readers have ended their turns. No caller keeps a page for longer: see the type.
        unsafe { &*self.pointers[self.number(rank)].load(Ordering::Acquire) }
    }

    pub(in crate::flash) fn find(&self, key: EntryKey) -> Option<Entry> {
        self.page(key.rank()).find(key)
    }

    pub(in crate::flash) fn set_fetched(&self, entry: Entry) {
        self.page(entry.rank).set_fetched(entry);
    }

    /// The pointers of the page of this depth that has `rank`.
    fn numbers(&self, rank: u32, depth: u32) -> Range<usize> {
        let count = 1 << (self.depth() - depth);
        let first = self.number(rank) / count * count;
        first..first + count
    }

    /// Replaces the page of `rank` with one of the same depth, or with two of the next.
    pub(super) fn replace<const N: usize>(&self, rank: u32, pages: [Box<Page>; N], turns: &Turns) {
        let pointers = &self.pointers[self.numbers(rank, self.page(rank).depth)];
        let old = AtomicPtr::new(pointers[0].load(Ordering::Relaxed));
        for (part, page) in pointers.chunks(pointers.len() / N).zip(pages) {
            let page = Box::into_raw(page);
            part.iter().for_each(|pointer| pointer.store(page, Ordering::Release));
        }
        self.retired().push_back((turns.retire(), old));
    }

    /// Frees the replaced pages that no reader uses. Returns whether others are left.
    pub(super) fn recycle(&self, turns: &Turns) -> bool {
        let mut retired = self.retired();
        while retired.front().is_some_and(|(stamp, _)| turns.passed(*stamp)) {
            let (_, page) = retired.pop_front().expect("checked above");
            // SAFETY: no pointer refers to the box, and every reader has since ended its turn.
            drop(unsafe { Box::from_raw(page.into_inner()) });
        }
        !retired.is_empty()
    }

    fn retired(&self) -> MutexGuard<'_, VecDeque<(u64, AtomicPtr<Page>)>> {
        self.retired.lock().expect("no thread panics while it holds the lock")
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let mut pages: Vec<_> = self.pointers.iter_mut().map(|it| *it.get_mut()).collect();
        pages.dedup();
        if let Ok(retired) = self.retired.get_mut() {
            pages.extend(retired.drain(..).map(|(_, page)| page.into_inner()));
        }
        for page in pages {
            // SAFETY: nobody borrows the directory, and the pointers of a page are adjacent, so
            // each box is in the list once.
            drop(unsafe { Box::from_raw(page) });
        }
    }
}
