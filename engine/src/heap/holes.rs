//! The free parts of a heap by size: a two-level segregated fit (TLSF; Masmano et al., ECRTS'04).
//!
//! Each power of two has [`STEPS`] classes, each with a list of holes and a bit that is set unless
//! the list is empty. A class only speeds up the search: sizes are never rounded.
//!
//! The first and the last word of a hole contain its id, so that a freed neighbour finds it. Such
//! a tag is only a hint, which is compared with the table. So any bytes there are harmless.

use std::num::{NonZeroU32, NonZeroU64};

use super::{Span, TAG_BYTES};
use crate::memory::Arena;
use crate::table::{Links, List, Table};

const STEP_BITS: u32 = 5;
/// Classes per power of two.
const STEPS: usize = 1 << STEP_BITS;
/// Powers of two up to the largest mapping.
const LEVELS: usize = 40;

#[derive(Debug)]
struct Hole {
    offset: u64,
    bytes: NonZeroU64,
    links: Links,
    /// The [`UsefulHoles::round`] in which it was added, if it was useful then.
    useful_in: Option<NonZeroU32>,
}

fn links(hole: &mut Hole) -> &mut Links {
    &mut hole.links
}

/// Counts the holes that have at least a certain length.
#[derive(Default)]
struct UsefulHoles {
    length: u64,
    /// The class of that length. It can have longer and shorter holes, so only those count that
    /// were added in this round, which began when the length was set.
    class: usize,
    round: Option<NonZeroU32>,
    bytes: u64,
}

impl UsefulHoles {
    #[inline]
    fn counts(&self, hole: &Hole, class: usize) -> bool {
        class > self.class || hole.useful_in.is_some() && hole.useful_in == self.round
    }
}

/// The holes of one heap. All operations take constant time.
pub(super) struct Holes {
    table: Table<Hole>,
    /// The list and the total bytes of each class, up to the highest that was ever used.
    classes: Vec<(List, u64)>,
    /// A bit per class, and a bit per level with any such bit.
    steps: [u32; LEVELS],
    levels: u64,
    bytes: u64,
    useful: UsefulHoles,
    /// The id at which [`Holes::sample`] continues.
    sampled: u32,
}

impl Default for Holes {
    fn default() -> Self {
        Self {
            table: Table::default(),
            classes: Vec::new(),
            steps: [0; LEVELS],
            levels: 0,
            bytes: 0,
            useful: UsefulHoles::default(),
            sampled: 0,
        }
    }
}

#[inline]
fn class_of(bytes: u64) -> usize {
    let shift = (bytes | STEPS as u64).ilog2() - STEP_BITS;
    shift as usize * STEPS + (bytes >> shift) as usize
}

impl Holes {
    /// Bytes of all holes.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Bytes of the holes that have at least the length of [`Holes::set_useful`].
    pub(super) fn useful_bytes(&self) -> u64 {
        self.useful.bytes
    }

    #[inline]
    pub(super) fn useful_length(&self) -> u64 {
        self.useful.length
    }

    pub(super) fn set_useful(&mut self, length: u64) {
        if length != self.useful.length {
            let round =
                self.useful.round.and_then(|it| it.checked_add(1)).or(Some(NonZeroU32::MIN));
            let class = class_of(length);
            let bytes = self.classes.iter().skip(class + 1).map(|(_, bytes)| bytes).sum();
            self.useful = UsefulHoles { length, class, round, bytes };
        }
    }

    #[inline]
    pub(super) fn span(&self, id: u32) -> Span {
        let hole = &self.table[id];
        Span { offset: hole.offset, bytes: hole.bytes.get() }
    }

    /// One of the shortest holes with at least `bytes`.
    #[inline]
    pub(super) fn fitting(&self, bytes: u64) -> Option<u32> {
        let class = class_of(bytes);
        let list = self.classes.get(class)?.0;
        // Holes of higher classes always fit.
        let mut own = [list.last(), list.first()].into_iter().flatten();
        own.find(|id| self.span(*id).bytes >= bytes).or_else(|| self.first_from(class + 1))
    }

    #[inline]
    fn first_from(&self, class: usize) -> Option<u32> {
        let level = class / STEPS;
        let (level, steps) = match self.steps[level] & u32::MAX << (class % STEPS) {
            0 => {
                let level = (self.levels & u64::MAX << (level + 1)).trailing_zeros() as usize;
                (level, *self.steps.get(level)?)
            }
            steps => (level, steps),
        };
        self.classes[level * STEPS + steps.trailing_zeros() as usize].0.first()
    }

    /// One of the longest holes.
    #[inline]
    pub(super) fn longest(&self) -> Option<u32> {
        let level = self.levels.checked_ilog2()? as usize;
        self.classes[level * STEPS + self.steps[level].ilog2() as usize].0.first()
    }

    /// Some hole, and another one in the next call. May find none while the table is sparse.
    pub(super) fn sample(&mut self) -> Option<u32> {
        let end = self.table.end();
        (0..end.min(64)).find_map(|_| {
            self.sampled = (self.sampled + 1) % end;
            self.table.get(self.sampled).map(|_| self.sampled)
        })
    }

    /// The hole that starts at `offset`, which must be in the heap.
    #[inline]
    pub(super) fn starting_at(&self, arena: &Arena, offset: u64) -> Option<u32> {
        let id = arena.tag(offset);
        (self.table.get(id)?.offset == offset).then_some(id)
    }

    /// The hole that ends at `offset`. The word before it must be in the heap.
    #[inline]
    pub(super) fn ending_at(&self, arena: &Arena, offset: u64) -> Option<u32> {
        let id = arena.tag(offset - TAG_BYTES);
        let hole = self.table.get(id)?;
        (hole.offset + hole.bytes.get() == offset).then_some(id)
    }

    /// Adds a hole without merging it. An empty span is ignored.
    #[inline]
    pub(super) fn add(&mut self, arena: &Arena, span: Span) {
        let Some(bytes) = NonZeroU64::new(span.bytes) else { return };
        let (class, is_useful) = (class_of(span.bytes), span.bytes >= self.useful.length);
        let useful_in = self.useful.round.filter(|_| is_useful);
        let hole = Hole { offset: span.offset, bytes, links: Links::default(), useful_in };
        self.useful.bytes += if self.useful.counts(&hole, class) { span.bytes } else { 0 };
        let id = self.table.insert(hole);
        if class >= self.classes.len() {
            self.classes.resize(class + 1, Default::default());
        }
        let (list, total) = &mut self.classes[class];
        // Records often differ only in the length of their keys. The longer ones then find their
        // holes at the front, and the shorter ones at the back.
        match is_useful {
            true => list.push_front(&mut self.table, id, links),
            false => list.push_back(&mut self.table, id, links),
        }
        *total += span.bytes;
        self.steps[class / STEPS] |= 1 << (class % STEPS);
        self.levels |= 1 << (class / STEPS);
        self.bytes += span.bytes;
        self.write_tags(arena, id);
    }

    #[inline]
    fn write_tags(&self, arena: &Arena, id: u32) {
        let span = self.span(id);
        arena.set_tag(span.offset, id);
        arena.set_tag(span.end() - TAG_BYTES, id);
    }

    #[inline]
    pub(super) fn remove(&mut self, id: u32) -> Span {
        let span = self.span(id);
        let class = class_of(span.bytes);
        let (list, total) = &mut self.classes[class];
        list.remove(&mut self.table, id, links);
        *total -= span.bytes;
        if *total == 0 {
            self.steps[class / STEPS] &= !(1 << (class % STEPS));
            if self.steps[class / STEPS] == 0 {
                self.levels &= !(1 << (class / STEPS));
            }
        }
        self.bytes -= span.bytes;
        let hole = self.table.remove(id);
        self.useful.bytes -= if self.useful.counts(&hole, class) { span.bytes } else { 0 };
        span
    }

    #[inline]
    pub(super) fn has_sparse_table(&self) -> bool {
        self.table.is_sparse()
    }

    /// Shortens the table by up to `entries` if it is sparse. Returns whether it still is.
    pub(super) fn shrink(&mut self, arena: &Arena, entries: usize) -> bool {
        for _ in 0..entries {
            if !self.table.is_sparse() {
                return false;
            }
            if let Some(id) = self.table.shrink() {
                let class = class_of(self.span(id).bytes);
                self.classes[class].0.attach(&mut self.table, id, links);
                self.write_tags(arena, id);
            }
        }
        true
    }
}
