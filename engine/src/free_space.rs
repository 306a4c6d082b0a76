//! A set of ranges: the free slabs of the mapping, or pages of a heap. Adjacent ranges merge, so
//! that space freed by small values can be used for large ones again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Numbers of slabs or pages. Each operation takes O(log n) for n ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FreeSpace {
    /// First slab and number of slabs of each range.
    lengths: BTreeMap<u32, u32>,
    /// The same ranges as (number of slabs, first slab).
    by_length: BTreeSet<(u32, u32)>,
}

impl FreeSpace {
    /// All slabs from 1 up to `slabs`, except those in `taken`. Slab 0 is never free, so that no
    /// location is zero.
    pub(crate) fn around(mut taken: Vec<Range<u32>>, slabs: u32) -> Self {
        taken.sort_unstable_by_key(|range| range.start);
        let (mut free, mut end) = (Self::default(), 1);
        for range in taken.into_iter().chain(std::iter::once(slabs..slabs)) {
            if range.start > end {
                free.put(end..range.start);
            }
            end = end.max(range.end);
        }
        free
    }

    /// All ranges as (first slab, number of slabs).
    pub(crate) fn ranges(&self) -> impl Iterator<Item = (u32, u32)> {
        self.lengths.iter().map(|(&start, &length)| (start, length))
    }

    /// The shortest range with at least `count` numbers.
    pub(crate) fn shortest(&self, count: u32) -> Option<Range<u32>> {
        self.by_length.range((count, 0)..).next().map(|&(length, first)| first..first + length)
    }

    pub(crate) fn longest(&self) -> Option<Range<u32>> {
        self.by_length.last().map(|&(length, first)| first..first + length)
    }

    /// The last part of `range` that is in the set.
    pub(crate) fn last_within(&self, range: &Range<u32>) -> Option<Range<u32>> {
        let (&start, &length) = self.lengths.range(..range.end).next_back()?;
        Some(start.max(range.start)..(start + length).min(range.end)).filter(|it| !it.is_empty())
    }

    /// Removes those numbers of `range` that are in the set, and returns how many these are.
    pub(crate) fn take_within(&mut self, range: &Range<u32>) -> u32 {
        let mut count = 0;
        while let Some(part) = self.last_within(range) {
            count += part.end - part.start;
            self.take_range(part);
        }
        count
    }

    pub(crate) fn contains(&self, number: u32) -> bool {
        let before = self.lengths.range(..=number).next_back();
        before.is_some_and(|(start, length)| number < start + length)
    }

    /// Takes `count` contiguous slabs from the shortest range that is long enough.
    pub(crate) fn take(&mut self, count: u32) -> Option<u32> {
        let first = self.shortest(count)?.start;
        self.take_range(first..first + count);
        Some(first)
    }

    /// Removes numbers, which must all be in the set.
    pub(crate) fn take_range(&mut self, range: Range<u32>) {
        let before = self.lengths.range(..=range.start).next_back();
        let around = before.filter(|(start, length)| range.end <= **start + **length);
        let (&start, &length) = around.expect("only numbers of the set are taken");
        self.cut(start, length, range);
    }

    /// Takes `count` contiguous slabs from the longest range, starting at a slab that
    /// `can_be_first` accepts.
    pub(crate) fn take_where(
        &mut self,
        count: u32,
        can_be_first: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        let &(length, start) = self.by_length.last()?;
        let last = (start + length).checked_sub(count)?;
        let first = (start..=last).take(count as usize).find(|number| can_be_first(*number))?;
        self.cut(start, length, first..first + count);
        Some(first)
    }

    /// Removes `inner` from the range that starts at `start`.
    fn cut(&mut self, start: u32, length: u32, inner: Range<u32>) {
        self.remove(start, length);
        let rests = [start..inner.start, inner.end..start + length];
        rests.into_iter().filter(|rest| !rest.is_empty()).for_each(|rest| self.insert(rest));
    }

    /// Adds free slabs, which must not be free already. Returns the range that they have joined.
    pub(crate) fn put(&mut self, range: Range<u32>) -> Range<u32> {
        let mut merged = range;
        if let Some((&start, &length)) = self.lengths.range(..merged.start).next_back() {
            assert!(start + length <= merged.start, "slab {} is freed twice", merged.start);
            if start + length == merged.start {
                self.remove(start, length);
                merged.start = start;
            }
        }
        if let Some((&start, &length)) = self.lengths.range(merged.start..).next() {
            assert!(start >= merged.end, "slab {start} is freed twice");
            if start == merged.end {
                self.remove(start, length);
                merged.end = start + length;
            }
        }
        self.insert(merged.clone());
        merged
    }

    fn insert(&mut self, range: Range<u32>) {
        let length = range.end - range.start;
        self.lengths.insert(range.start, length);
        self.by_length.insert((length, range.start));
    }

    fn remove(&mut self, start: u32, length: u32) {
        self.lengths.remove(&start);
        self.by_length.remove(&(length, start));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_free_ranges_merge() {
        let mut free = FreeSpace::around(vec![4..6, 9..10], 64);
        let before = free.clone();
        assert_eq!(free.take(3), Some(1), "the shortest range that fits");
        let mut taken = vec![(1, 3)];
        let mut seed = 1_u32;
        loop {
            seed = seed.wrapping_mul(1_103_515_245).wrapping_add(12_345);
            let count = 1 + (seed >> 16) % 5;
            let Some(first) = free.take(count) else { break };
            taken.push((first, count));
        }
        taken.sort_by_key(|(first, _)| first.wrapping_mul(2_654_435_761));
        for (first, count) in taken {
            free.put(first..first + count);
        }
        assert_eq!(free, before);
    }

    #[test]
    fn take_where_starts_at_an_accepted_slab() {
        let mut free = FreeSpace::around(Vec::new(), 64);
        assert_eq!(free.take_where(16, |first| first.is_multiple_of(16)), Some(16));
        assert_eq!(free.take_where(16, |first| first.is_multiple_of(16)), Some(32));
        assert_eq!(free.take_where(16, |first| first.is_multiple_of(16)), Some(48));
        assert_eq!((free.take(16), free.take(15)), (None, Some(1)));
    }
}
