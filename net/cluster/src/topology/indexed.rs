//! The lists of a topology, in which an entry is found without a search of all entries.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};

use crate::ids::{GroupId, NodeId};

/// A key under which an entry is found.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ListKey {
    Node(NodeId),
    Group(Option<GroupId>),
}

/// An entry of an [`IndexedList`].
pub(crate) trait ListEntry {
    fn keys(&self) -> impl Iterator<Item = ListKey>;
}

/// A `Vec` with an index. The first lookup builds the index, clones share it, and any mutable
/// access drops it. So do not alternate between changes and lookups in a loop.
#[derive(Clone)]
pub struct IndexedList<T> {
    entries: Vec<T>,
    /// Each key with the position of its entry, sorted.
    index: OnceLock<Arc<[(ListKey, usize)]>>,
}

impl<T> IndexedList<T> {
    /// The positions of the entries with a key, in ascending order.
    pub(crate) fn positions(&self, key: ListKey) -> impl Iterator<Item = usize>
    where
        T: ListEntry,
    {
        let index = self.index.get_or_init(|| {
            let entries = self.entries.iter().enumerate();
            let mut index: Vec<_> =
                entries.flat_map(|(at, entry)| entry.keys().map(move |key| (key, at))).collect();
            index.sort_unstable();
            index.into()
        });
        let first = index.partition_point(|(other, _)| *other < key);
        index[first..].iter().take_while(move |(other, _)| *other == key).map(|(_, at)| *at)
    }

    /// The first entry with a key.
    pub(crate) fn find(&self, key: ListKey) -> Option<&T>
    where
        T: ListEntry,
    {
        self.positions(key).next().map(|at| &self.entries[at])
    }
}

impl<T> Deref for IndexedList<T> {
    type Target = Vec<T>;

    fn deref(&self) -> &Vec<T> {
        &self.entries
    }
}

impl<T> DerefMut for IndexedList<T> {
    fn deref_mut(&mut self) -> &mut Vec<T> {
        self.index.take();
        &mut self.entries
    }
}

impl<T> From<Vec<T>> for IndexedList<T> {
    fn from(entries: Vec<T>) -> Self {
        Self { entries, index: OnceLock::new() }
    }
}

impl<T> FromIterator<T> for IndexedList<T> {
    fn from_iter<I: IntoIterator<Item = T>>(entries: I) -> Self {
        Vec::from_iter(entries).into()
    }
}

impl<'a, T> IntoIterator for &'a IndexedList<T> {
    type Item = &'a T;
    type IntoIter = std::slice::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'a, T> IntoIterator for &'a mut IndexedList<T> {
    type Item = &'a mut T;
    type IntoIter = std::slice::IterMut<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}

impl<T: PartialEq> PartialEq for IndexedList<T> {
    fn eq(&self, other: &Self) -> bool {
        self.entries == other.entries
    }
}

impl<T: Eq> Eq for IndexedList<T> {}

impl<T: fmt::Debug> fmt::Debug for IndexedList<T> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.entries.fmt(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    impl ListEntry for u64 {
        fn keys(&self) -> impl Iterator<Item = ListKey> {
            [self % 10, 10 + self / 10].into_iter().map(|key| ListKey::Node(NodeId(key)))
        }
    }

    #[test]
    fn lookups_equal_a_search_after_each_change_also_in_an_older_clone() {
        let (mut random, mut list) = (Random::new(1), IndexedList::from(vec![0_u64]));
        for _ in 0..300 {
            let (before, at) = (list.clone(), random.below(list.len() as u64) as usize);
            match random.below(4) {
                0 if at > 0 => _ = list.remove(at),
                1 => list[at] = random.below(100),
                _ => list.push(random.below(100)),
            }
            for key in (0..21).map(|key| ListKey::Node(NodeId(key))) {
                for list in [&before, &list] {
                    let found = (0..list.len()).filter(|at| list[*at].keys().any(|it| it == key));
                    assert!(list.positions(key).eq(found));
                }
            }
        }
    }
}
