//! The pages of a memory file that hold nothing, and which of them have blocks.
//!
//! A page becomes a hole here before its blocks are freed, and stays one until it has new blocks.
//! So a page that is no hole can be taken without a system call, and keeps its blocks.

use std::ops::Range;

use crate::free_space::FreeSpace;

#[derive(Default)]
pub(crate) struct UnusedPages {
    holes: FreeSpace,
    /// Unused pages with blocks.
    spare: FreeSpace,
    spare_count: u32,
}

impl UnusedPages {
    pub(crate) fn spare_count(&self) -> u32 {
        self.spare_count
    }

    pub(crate) fn last_hole(&self, pages: &Range<u32>) -> Option<Range<u32>> {
        self.holes.last_within(pages)
    }

    /// Takes pages unless there is a hole among them.
    pub(crate) fn try_take(&mut self, pages: &Range<u32>) -> bool {
        let has_blocks = self.last_hole(pages).is_none();
        if has_blocks {
            self.take(pages);
        }
        has_blocks
    }

    /// Takes pages that have just got their blocks.
    pub(crate) fn take(&mut self, pages: &Range<u32>) {
        self.holes.take_within(pages);
        self.spare_count -= self.spare.take_within(pages);
    }

    pub(crate) fn add_hole(&mut self, pages: Range<u32>) {
        self.take(&pages);
        self.holes.put(pages);
    }

    pub(crate) fn add_spare(&mut self, pages: Range<u32>) {
        self.take(&pages);
        self.spare_count += pages.end - pages.start;
        self.spare.put(pages);
    }

    /// If more than `count_max` pages are spare, turns some into a hole, which the caller punches.
    pub(crate) fn next_surplus(&mut self, count_max: u32) -> Option<Range<u32>> {
        let pages = self.spare.longest().filter(|_| self.spare_count > count_max)?;
        self.add_hole(pages.clone());
        Some(pages)
    }
}
