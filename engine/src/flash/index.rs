//! The flash index: from 55 bits of a key's hash to its place on flash.
//!
//! It is an extendible hash table. The leading bits of a rank select a page, and each page grows,
//! shrinks and splits alone. So the memory per entry is the same at any size and for keys in any
//! order, and no step moves more than a few thousand entries.

mod directory;
mod page;

pub(super) use directory::Directory;

use super::entry::{Entry, EntryKey};
use crate::turn::Turns;
use page::Page;

/// A full page with more entries is split, if the directory allows it.
const SPLIT_ENTRIES: usize = 1024;

/// The owner's part of the index. Each call takes the shard's directory.
pub(super) struct FlashIndex {
    bytes: u64,
    has_retired: bool,
    /// The entries of a page that is being replaced. Kept for its allocation.
    moving: Vec<Entry>,
}

impl FlashIndex {
    pub(super) fn new(directory: &Directory) -> Self {
        let bytes = directory.bytes() + directory.page(0).bytes();
        Self { bytes, has_retired: false, moving: Vec::new() }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether an entry can be added. Only keys that were chosen with the hash seed fill a page.
    pub(super) fn has_room(directory: &Directory, key: EntryKey) -> bool {
        directory.page(key.rank()).len() < Page::ENTRIES_MAX
    }

    /// Adds an entry whose key is not in the index.
    pub(super) fn insert(&mut self, directory: &Directory, entry: Entry, turns: &Turns) {
        if directory.page(entry.rank).is_full() {
            self.resize(directory, entry.rank, turns);
        }
        directory.page(entry.rank).insert(entry);
    }

    /// Changes the address of a key that is in the index.
    pub(super) fn replace(&mut self, directory: &Directory, entry: Entry) {
        directory.page(entry.rank).replace(entry);
    }

    pub(super) fn remove(
        &mut self,
        directory: &Directory,
        key: EntryKey,
        turns: &Turns,
    ) -> Option<Entry> {
        let entry = directory.page(key.rank()).remove(key)?;
        if directory.page(key.rank()).is_sparse() {
            self.resize(directory, key.rank(), turns);
        }
        Some(entry)
    }

    fn resize(&mut self, directory: &Directory, rank: u32, turns: &Turns) {
        let old = directory.page(rank);
        let (depth, entries) = (old.depth, &mut self.moving);
        entries.clear();
        old.for_each(|entry| entries.push(entry));
        self.bytes -= old.bytes();
        self.has_retired = true;
        if entries.len() < SPLIT_ENTRIES || depth == directory.depth() {
            let page = Page::of(depth, entries);
            self.bytes += page.bytes();
            return directory.replace(rank, [page], turns);
        }
        let is_upper = |entry: &Entry| entry.rank << depth >> 31 == 1;
        entries.sort_unstable_by_key(is_upper);
        let (lower, upper) = entries.split_at(entries.partition_point(|entry| !is_upper(entry)));
        let halves = [lower, upper].map(|half| Page::of(depth + 1, half));
        self.bytes += halves[0].bytes() + halves[1].bytes();
        directory.replace(rank, halves, turns);
    }

    /// Frees replaced pages. Returns whether readers still keep some from being freed.
    pub(super) fn recycle(&mut self, directory: &Directory, turns: &Turns) -> bool {
        self.has_retired = self.has_retired && directory.recycle(turns);
        self.has_retired
    }

    /// Visits the entries from the rank `from` to the end of its page, in no order. Returns the
    /// first rank of the next page, or `None` at the end.
    pub(super) fn scan(
        directory: &Directory,
        from: u32,
        mut visit: impl FnMut(Entry),
    ) -> Option<u32> {
        let page = directory.page(from);
        page.for_each(|entry| {
            if entry.rank >= from {
                visit(entry);
            }
        });
        (from | u32::MAX >> page.depth).checked_add(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hash::KeyHash;

    fn entries(count: u32) -> Vec<Entry> {
        let key = |number: u32| Entry::key_of(KeyHash::of(&number.to_le_bytes()));
        (0..count).map(|number| Entry::new(key(number), number, 100)).collect()
    }

    #[test]
    fn an_entry_takes_at_most_18_bytes_at_any_size_and_in_the_order_of_a_dump() {
        for is_sorted in [false, true] {
            let (directory, turns) = (Directory::new(1 << 30, 8 << 20), Turns::new(0));
            let (mut index, mut all) = (FlashIndex::new(&directory), entries(200_000));
            if is_sorted {
                all.sort_unstable_by_key(|entry| entry.key());
            }
            let is_small = |index: &FlashIndex, count| index.bytes() <= 18 * count as u64 + 16_384;
            for (count, entry) in all.iter().enumerate() {
                index.insert(&directory, *entry, &turns);
                assert!(is_small(&index, count), "{} bytes for {count}", index.bytes());
            }
            assert!(all.iter().all(|entry| directory.find(entry.key()) == Some(*entry)));
            while let Some(entry) = all.pop() {
                assert_eq!(index.remove(&directory, entry.key(), &turns), Some(entry));
                assert_eq!(directory.find(entry.key()), None);
                assert!(is_small(&index, all.len()), "{} bytes for {}", index.bytes(), all.len());
            }
            assert!(!index.recycle(&directory, &turns));
        }
    }

    #[test]
    fn a_scan_visits_each_entry_once() {
        let (directory, turns) = (Directory::new(1 << 30, 8 << 20), Turns::new(0));
        let (mut index, all) = (FlashIndex::new(&directory), entries(20_000));
        all.iter().for_each(|entry| index.insert(&directory, *entry, &turns));
        let (mut next, mut found) = (Some(0), Vec::new());
        while let Some(from) = next {
            next = FlashIndex::scan(&directory, from, |entry| found.push(entry));
        }
        found.sort_unstable_by_key(|entry| entry.address());
        assert_eq!(found, all);
    }
}
