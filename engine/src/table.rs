//! A table of descriptors with 32-bit ids, and doubly linked lists of its entries.

use std::ops::{Index, IndexMut};

use crate::memory::prefetch;

/// The id that no entry has.
const NONE: u32 = u32::MAX;
/// Vacant entries that a table keeps, in addition to an eighth of those in use.
const VACANT_KEPT: usize = 256;

/// Entries by id. All operations take constant time, and only a table that grows allocates.
#[derive(Debug)]
pub(crate) struct Table<T> {
    entries: Vec<Option<T>>,
    /// Ids of vacant entries. After [`Table::shrink`], some are beyond the end.
    vacant: Vec<u32>,
    count: usize,
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self { entries: Vec::new(), vacant: Vec::new(), count: 0 }
    }
}

impl<T> Table<T> {
    /// All ids are below this one.
    pub(crate) fn end(&self) -> u32 {
        self.entries.len() as u32
    }

    /// The entry with this id, which may be any number.
    #[inline]
    pub(crate) fn get(&self, id: u32) -> Option<&T> {
        self.entries.get(id as usize)?.as_ref()
    }

    /// Prefetches the entry with this id, which may be any number.
    #[inline]
    pub(crate) fn prefetch(&self, id: u32) {
        let entry = self.entries.as_ptr().wrapping_add(id as usize);
        prefetch(entry);
        prefetch(entry.wrapping_add(1).cast::<u8>().wrapping_sub(1));
    }

    #[inline]
    pub(crate) fn insert(&mut self, entry: T) -> u32 {
        self.count += 1;
        while let Some(id) = self.vacant.pop() {
            if let Some(place) = self.entries.get_mut(id as usize) {
                *place = Some(entry);
                return id;
            }
        }
        self.entries.push(Some(entry));
        self.end() - 1
    }

    #[inline]
    pub(crate) fn remove(&mut self, id: u32) -> T {
        self.count -= 1;
        self.vacant.push(id);
        self.entries[id as usize].take().expect("an entry is removed only once")
    }

    /// Whether [`Table::shrink`] is worthwhile.
    #[inline]
    pub(crate) fn is_sparse(&self) -> bool {
        self.entries.len() > self.count + self.count / 8 + VACANT_KEPT
    }

    /// Shortens a sparse table by one entry. If that entry is in use, returns its new id, to which
    /// the caller must change all references.
    pub(crate) fn shrink(&mut self) -> Option<u32> {
        let moved = self.entries.pop().flatten().map(|entry| {
            self.count -= 1;
            self.insert(entry)
        });
        let kept = self.entries.len() + self.entries.len() / 4;
        if self.entries.capacity() > kept + kept / 4 + VACANT_KEPT {
            let end = self.end();
            self.entries.shrink_to(kept);
            self.vacant.retain(|id| *id < end);
            self.vacant.shrink_to_fit();
        }
        moved
    }
}

impl<T> Index<u32> for Table<T> {
    type Output = T;

    #[inline]
    fn index(&self, id: u32) -> &T {
        self.get(id).expect("an id is used only while its entry is in the table")
    }
}

impl<T> IndexMut<u32> for Table<T> {
    #[inline]
    fn index_mut(&mut self, id: u32) -> &mut T {
        let entry = self.entries[id as usize].as_mut();
        entry.expect("an id is used only while its entry is in the table")
    }
}

/// The neighbours of an entry in a [`List`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Links {
    previous: u32,
    next: u32,
}

impl Links {
    #[inline]
    pub(crate) fn previous(self) -> Option<u32> {
        (self.previous != NONE).then_some(self.previous)
    }

    #[inline]
    pub(crate) fn next(self) -> Option<u32> {
        (self.next != NONE).then_some(self.next)
    }
}

/// A list of entries of a table. In each call, `links` selects the same field of an entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct List {
    first: u32,
    last: u32,
}

impl Default for List {
    fn default() -> Self {
        Self { first: NONE, last: NONE }
    }
}

impl List {
    #[inline]
    pub(crate) fn first(self) -> Option<u32> {
        (self.first != NONE).then_some(self.first)
    }

    #[inline]
    pub(crate) fn last(self) -> Option<u32> {
        (self.last != NONE).then_some(self.last)
    }

    #[inline]
    pub(crate) fn push_front<T>(&mut self, table: &mut Table<T>, id: u32, links: impl Field<T>) {
        *links(&mut table[id]) = Links { previous: NONE, next: self.first };
        self.attach(table, id, links);
    }

    #[inline]
    pub(crate) fn push_back<T>(&mut self, table: &mut Table<T>, id: u32, links: impl Field<T>) {
        *links(&mut table[id]) = Links { previous: self.last, next: NONE };
        self.attach(table, id, links);
    }

    /// Makes the neighbours of an entry refer to it, for example after its id has changed.
    #[inline]
    pub(crate) fn attach<T>(&mut self, table: &mut Table<T>, id: u32, links: impl Field<T>) {
        let Links { previous, next } = *links(&mut table[id]);
        self.join(table, previous, id, &links);
        self.join(table, id, next, &links);
    }

    #[inline]
    pub(crate) fn remove<T>(&mut self, table: &mut Table<T>, id: u32, links: impl Field<T>) {
        let Links { previous, next } = *links(&mut table[id]);
        self.join(table, previous, next, &links);
    }

    #[inline]
    fn join<T>(&mut self, table: &mut Table<T>, one: u32, next: u32, links: &impl Field<T>) {
        *if one == NONE { &mut self.first } else { &mut links(&mut table[one]).next } = next;
        *if next == NONE { &mut self.last } else { &mut links(&mut table[next]).previous } = one;
    }
}

/// Selects the links of one list in an entry.
pub(crate) trait Field<T>: Fn(&mut T) -> &mut Links {}

impl<T, F: Fn(&mut T) -> &mut Links> Field<T> for F {}

#[cfg(test)]
mod tests {
    use super::*;

    fn links(entry: &mut (u32, Links)) -> &mut Links {
        &mut entry.1
    }

    #[test]
    fn a_list_keeps_its_order_while_its_table_shrinks() {
        let (mut table, mut list) = (Table::default(), List::default());
        for number in 0..10_000 {
            let id = table.insert((number, Links::default()));
            list.push_back(&mut table, id, links);
        }
        for id in (0..10_000).filter(|id| id % 10 != 9) {
            list.remove(&mut table, id, links);
            table.remove(id);
        }
        while table.is_sparse() {
            table.shrink().into_iter().for_each(|id| list.attach(&mut table, id, links));
        }
        assert!(table.entries.capacity() < 2_500, "{} entries", table.entries.capacity());
        for number in 10_000..11_000 {
            let id = table.insert((number, Links::default()));
            list.push_back(&mut table, id, links);
        }
        let ids = std::iter::successors(list.first(), |id| table[*id].1.next());
        assert!(ids.map(|id| table[id].0).eq((9..10_000).step_by(10).chain(10_000..11_000)));
    }
}
