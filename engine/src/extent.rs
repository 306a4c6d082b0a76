//! The owner's table of the records that have an extent of their own: their order in the log and in
//! the eviction queues, and when they expire.
//!
//! An extent has a sequence like a slab, from the same counter. So followers find a record by the
//! time at which it was written, wherever its memory is. [`GROUP_SEQUENCES`] consecutive sequences
//! form a group, which is the unit for searching the log and for finding expired records.

use std::collections::BTreeMap;

use crate::catalog::{Catalog, Field, Listing};
use crate::expiry::ExpirySpan;
use crate::heap::{HeapKind, Span, TAG_BYTES};
use crate::memory::{Arena, LINE_BYTES};
use crate::record::Location;
use crate::slab::Queue;
use crate::table::{Links, List, Table};
use crate::time::{Expiry, Now};
use crate::version::Version;

const GROUP_SEQUENCES: u64 = 32;
/// Groups that one search for expired records checks.
const SWEEP_GROUPS: usize = 64;
/// Bytes that describe an extent: its entry, and its share of the groups and of the holes.
pub(crate) const DESCRIPTOR_BYTES: u64 = size_of::<Option<Extent>>() as u64 + 16;

/// Index of an extent in the owner's table. That of a live one changes in [`Extents::shrink`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ExtentId(u32);

/// The state of an extent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExtentState {
    /// Waits in its queue.
    Live,
    /// Contains corrupted memory (`shard/damage.rs`).
    Damaged,
    /// Was damaged, and its record has died since.
    Evacuated,
    /// Its record is dead, but followers have not read it yet.
    Held,
}

/// One record in a heap.
#[derive(Debug)]
pub(crate) struct Extent {
    /// Where the record starts in the arena.
    offset: u64,
    /// Position in the log. Never reused.
    pub(crate) sequence: u64,
    /// Followers below this version need the record even if it is dead.
    pub(crate) lost: Version,
    /// The latest version when the record was added, if it is late; otherwise zero.
    pub(crate) late_at: Version,
    /// Length of the record, and of the extent's rest after it.
    bytes: u32,
    pub(crate) rest: u8,
    heap: HeapKind,
    pub(crate) state: ExtentState,
    /// Never [`Queue::Moved`].
    pub(crate) queue: Queue,
    /// The low bits of the sequence at which it entered its queue.
    queued: u32,
    expiry: Expiry,
    in_log: Links,
    in_queue: Links,
}

fn in_log(extent: &mut Extent) -> &mut Links {
    &mut extent.in_log
}

fn in_queue(extent: &mut Extent) -> &mut Links {
    &mut extent.in_queue
}

impl Extent {
    #[inline]
    pub(crate) fn location(&self) -> Location {
        Location::from_offset(self.offset)
    }

    /// Length of the record.
    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        u64::from(self.bytes)
    }

    #[inline]
    pub(crate) fn span(&self) -> Span {
        Span::between(self.offset - TAG_BYTES, self.offset + self.bytes() + u64::from(self.rest))
    }

    #[inline]
    pub(crate) fn memory(&self) -> (HeapKind, Span) {
        (self.heap, self.span())
    }

    /// Comparable with the age of a slab. `next_sequence` is the end of the log.
    #[inline]
    pub(crate) fn age(&self, next_sequence: u64) -> u64 {
        next_sequence.saturating_sub(u64::from((next_sequence as u32).wrapping_sub(self.queued)))
    }

    fn listing(&self) -> Listing {
        Listing {
            start: self.offset,
            is_extent: true,
            flag: self.heap == HeapKind::Shared,
            queue: self.queue.number(),
            detail: self.rest,
            order: self.queued,
            filled: self.bytes,
        }
    }

    fn place(&mut self, (heap, span): (HeapKind, Span)) {
        (self.heap, self.offset) = (heap, span.record_offset());
        let rest = span.end() - self.offset - self.bytes();
        self.rest = u8::try_from(rest).expect("a heap adds little to an extent");
    }
}

struct Group {
    /// The extent with the lowest sequence.
    first: u32,
    /// Includes the expiry of all live records.
    expiry: ExpirySpan,
}

/// The progress of the search for expired and flushed records.
#[derive(Default)]
struct SweepPass {
    /// The next group; `None` between two passes.
    next: Option<u64>,
    /// The flushed version at the start of this pass, and at that of the last complete one.
    flushed: Version,
    swept: Version,
    /// The second in which this pass began.
    began: u32,
}

/// All extents of one shard.
pub(crate) struct Extents {
    table: Table<Extent>,
    log: List,
    groups: BTreeMap<u64, Group>,
    /// Live extents by [`Queue`], oldest first, and their bytes.
    queues: [List; 2],
    queue_bytes: [u64; 2],
    pass: SweepPass,
    catalog: Option<Catalog>,
    /// Includes the expiry of all live records, except those that the current pass has yet to see.
    expiry: ExpirySpan,
}

impl Extents {
    pub(crate) fn new(catalog: Option<Catalog>) -> Self {
        Self {
            catalog,
            table: Table::default(),
            log: List::default(),
            groups: BTreeMap::new(),
            queues: Default::default(),
            queue_bytes: [0; 2],
            pass: SweepPass::default(),
            expiry: ExpirySpan::EMPTY,
        }
    }

    #[inline]
    pub(crate) fn get(&self, id: ExtentId) -> &Extent {
        &self.table[id.0]
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, id: ExtentId) -> &mut Extent {
        &mut self.table[id.0]
    }

    /// Length of the table, including vacant entries.
    pub(crate) fn end(&self) -> u32 {
        self.table.end()
    }

    /// The extent at a position of the table.
    pub(crate) fn entry(&self, position: u32) -> Option<&Extent> {
        self.table.get(position)
    }

    /// Bytes of the live records in the small and in the main queue.
    pub(crate) fn queue_bytes(&self) -> [u64; 2] {
        self.queue_bytes
    }

    /// Adds a complete record of `bytes` at the end of the log and of a queue.
    #[inline]
    pub(crate) fn add(
        &mut self,
        arena: &Arena,
        (memory, bytes): ((HeapKind, Span), u64),
        (sequence, queue): (u64, Queue),
        expiry: Expiry,
    ) -> ExtentId {
        let mut extent = Extent {
            offset: 0,
            sequence,
            lost: Version::ZERO,
            late_at: Version::ZERO,
            bytes: bytes as u32,
            rest: 0,
            heap: HeapKind::Private,
            state: ExtentState::Live,
            queue,
            queued: 0,
            expiry,
            in_log: Links::default(),
            in_queue: Links::default(),
        };
        extent.place(memory);
        let id = self.table.insert(extent);
        arena.set_tag(memory.1.offset, id);
        self.log.push_back(&mut self.table, id, in_log);
        self.enqueue(id, queue, sequence);
        let group = sequence / GROUP_SEQUENCES;
        match self.groups.last_entry().filter(|last| *last.key() == group) {
            Some(last) => last.into_mut(),
            None => {
                self.groups.entry(group).or_insert(Group { first: id, expiry: ExpirySpan::EMPTY })
            }
        }
        .expiry
        .include(expiry);
        self.expiry.include(expiry);
        self.list_new(id);
        ExtentId(id)
    }

    #[inline]
    fn list_new(&self, id: u32) {
        if let Some(catalog) = &self.catalog {
            catalog.set(Field::Newest, self.table[id].offset);
            catalog.list(self.table[id].listing());
        }
    }

    #[inline]
    fn enqueue(&mut self, id: u32, queue: Queue, sequence: u64) {
        let extent = &mut self.table[id];
        (extent.queue, extent.queued) = (queue.base(), sequence as u32);
        self.queue_bytes[queue.base() as usize] += extent.bytes();
        self.queues[queue.base() as usize].push_back(&mut self.table, id, in_queue);
    }

    #[inline]
    fn dequeue(&mut self, id: u32) {
        let extent = &self.table[id];
        if extent.state == ExtentState::Live {
            let queue = extent.queue as usize;
            self.queue_bytes[queue] -= extent.bytes();
            self.queues[queue].remove(&mut self.table, id, in_queue);
        }
    }

    /// Moves a live record to the end of a queue. It keeps its place in memory and in the log.
    pub(crate) fn requeue(&mut self, id: ExtentId, queue: Queue, next_sequence: u64) {
        assert_eq!(self.get(id).state, ExtentState::Live, "only live extents are in a queue");
        self.dequeue(id.0);
        self.enqueue(id.0, queue, next_sequence);
        self.catalog.iter().for_each(|it| it.list(self.get(id).listing()));
    }

    /// Takes an extent out of its queue for good.
    pub(crate) fn set_aside(&mut self, id: ExtentId, state: ExtentState) {
        self.dequeue(id.0);
        self.get_mut(id).state = state;
    }

    /// Records that the record was copied to `memory`. It keeps its place in the log and its queue.
    pub(crate) fn move_to(&mut self, arena: &Arena, id: ExtentId, memory: (HeapKind, Span)) {
        let old = self.get(id).offset;
        self.get_mut(id).place(memory);
        self.list_new(id.0);
        self.catalog.iter().for_each(|it| it.unlist(old));
        arena.set_tag(memory.1.offset, id.0);
    }

    #[inline]
    pub(crate) fn remove(&mut self, id: ExtentId) -> Extent {
        self.dequeue(id.0);
        self.catalog.iter().for_each(|it| it.unlist(self.get(id).offset));
        let group = self.get(id).sequence / GROUP_SEQUENCES;
        let links = self.get(id).in_log;
        let is_in_group = |other: &u32| self.table[*other].sequence / GROUP_SEQUENCES == group;
        if links.previous().filter(is_in_group).is_none() {
            match links.next().filter(is_in_group) {
                Some(next) => self.group(group).first = next,
                None => _ = self.groups.remove(&group),
            }
        }
        self.log.remove(&mut self.table, id.0, in_log);
        self.table.remove(id.0)
    }

    fn group(&mut self, group: u64) -> &mut Group {
        self.groups.get_mut(&group).expect("every extent is in a group")
    }

    /// The extent whose record starts at `offset`, if its tag is intact. The word before `offset`
    /// must be in a heap.
    #[inline]
    pub(crate) fn at(&self, arena: &Arena, offset: u64) -> Option<ExtentId> {
        let id = arena.tag(offset - TAG_BYTES);
        (self.table.get(id)?.offset == offset).then_some(ExtentId(id))
    }

    /// Prefetches what removing an extent and freeing its memory will access.
    #[inline]
    pub(crate) fn prefetch_neighbours(&self, arena: &Arena, id: ExtentId) {
        let Extent { in_log, in_queue, .. } = self.get(id);
        let neighbours = [in_log.previous(), in_log.next(), in_queue.previous(), in_queue.next()];
        neighbours.into_iter().flatten().for_each(|other| self.table.prefetch(other));
        let span = self.get(id).span();
        let tags = [span.offset - TAG_BYTES, span.end() - TAG_BYTES, span.end()];
        tags.into_iter().for_each(|tag| arena.prefetch(tag));
    }

    /// Prefetches the record that a queue would evict next.
    #[inline]
    pub(crate) fn prefetch_oldest(&self, arena: &Arena, queue: Queue) {
        if let Some(id) = self.oldest(queue) {
            arena.prefetch(self.get(id).offset - TAG_BYTES);
            arena.prefetch(self.get(id).offset + LINE_BYTES);
            self.prefetch_neighbours(arena, id);
        }
    }

    /// The extent of a record in the log.
    #[inline]
    pub(crate) fn of(&self, arena: &Arena, location: Location) -> ExtentId {
        self.at(arena, location.offset()).unwrap_or_else(|| self.repair_tag(arena, location))
    }

    /// Cost: a pass over the table.
    #[cold]
    fn repair_tag(&self, arena: &Arena, location: Location) -> ExtentId {
        let is_there = |id: &u32| self.table.get(*id).is_some_and(|it| it.location() == location);
        let id = (0..self.table.end()).find(is_there).expect("a record is in a slab or an extent");
        arena.set_tag(location.offset() - TAG_BYTES, id);
        ExtentId(id)
    }

    /// The oldest record of the small or the main queue.
    #[inline]
    pub(crate) fn oldest(&self, queue: Queue) -> Option<ExtentId> {
        self.queues[queue as usize].first().map(ExtentId)
    }

    /// The log, starting at a sequence. Cost: O(log n).
    #[inline]
    pub(crate) fn log_from(&self, sequence: u64) -> impl Iterator<Item = (ExtentId, &Extent)> {
        let group = self.groups.range(sequence / GROUP_SEQUENCES..).next();
        let first = group.map(|(_, group)| group.first);
        let ids = std::iter::successors(first, |id| self.table[*id].in_log.next());
        let extents = ids.map(|id| (ExtentId(id), &self.table[id]));
        extents.skip_while(move |(_, extent)| extent.sequence < sequence)
    }

    /// The next extent in the log. `None`: there is none, or `id` no longer refers to the extent
    /// with this sequence.
    #[inline]
    pub(crate) fn successor(&self, id: ExtentId, sequence: u64) -> Option<ExtentId> {
        self.table.get(id.0).filter(|it| it.sequence == sequence)?.in_log.next().map(ExtentId)
    }

    /// The present id of the extent that had this id and sequence, if it is still in the log.
    #[inline]
    pub(crate) fn in_log(&self, id: ExtentId, sequence: u64) -> Option<ExtentId> {
        if self.table.get(id.0).is_some_and(|extent| extent.sequence == sequence) {
            return Some(id);
        }
        self.log_from(sequence).next().filter(|(_, it)| it.sequence == sequence).map(|(id, _)| id)
    }

    pub(crate) fn set_expiry(&mut self, id: ExtentId, expiry: Expiry) {
        let extent = self.get_mut(id);
        extent.expiry = expiry;
        let group = extent.sequence / GROUP_SEQUENCES;
        self.group(group).expiry.include(expiry);
        self.expiry.include(expiry);
    }

    /// Continues the search for records that may be expired or flushed, and adds those of the next
    /// group that has any to `found`. The caller removes each, or calls [`Extents::set_expiry`].
    /// A pass starts at most once per second if a record has expired, and at once after a flush.
    #[inline]
    pub(crate) fn find_expired(&mut self, flushed: Version, now: Now, found: &mut Vec<ExtentId>) {
        let pass = &mut self.pass;
        let is_due = || pass.began != now.seconds.0 && self.expiry.overdue_seconds(now).is_some();
        if pass.flushed != flushed || pass.next.is_none() && is_due() {
            *pass = SweepPass { next: Some(0), flushed, began: now.seconds.0, ..*pass };
            self.expiry = ExpirySpan::EMPTY;
        }
        if let Some(from) = pass.next {
            self.continue_pass(from, now, found);
        }
    }

    fn continue_pass(&mut self, from: u64, now: Now, found: &mut Vec<ExtentId>) {
        let takes_all = self.pass.swept != self.pass.flushed;
        let mut groups = self.groups.range_mut(from..);
        for _ in 0..SWEEP_GROUPS {
            let Some((&number, group)) = groups.next() else {
                (self.pass.next, self.pass.swept) = (None, self.pass.flushed);
                return;
            };
            self.pass.next = Some(number + 1);
            if takes_all || group.expiry.overdue_seconds(now).is_some() {
                group.expiry = ExpirySpan::EMPTY;
                let ids =
                    std::iter::successors(Some(group.first), |id| self.table[*id].in_log.next());
                let members = ids
                    .map(|id| (id, &self.table[id]))
                    .take_while(|(_, extent)| extent.sequence / GROUP_SEQUENCES == number);
                for (id, extent) in members.filter(|(_, it)| it.state == ExtentState::Live) {
                    match takes_all || extent.expiry.is_past(now) {
                        true => found.push(ExtentId(id)),
                        false => group.expiry.include(extent.expiry),
                    }
                }
            }
            self.expiry.merge(group.expiry);
            if !found.is_empty() {
                return;
            }
        }
    }

    /// Whether [`Extents::find_expired`] has not seen this flushed version yet.
    #[inline]
    pub(crate) fn is_new_flush(&self, flushed: Version) -> bool {
        self.pass.flushed != flushed
    }

    /// The latest flushed version for which [`Extents::find_expired`] has returned every record.
    pub(crate) fn swept(&self) -> Version {
        self.pass.swept
    }

    /// Shortens the table by up to `entries` if it is sparse. Returns whether more can be done now.
    #[inline]
    pub(crate) fn shrink(&mut self, arena: &Arena, entries: usize) -> bool {
        for _ in 0..entries {
            // Others remember the ids of held and damaged extents.
            let is_fixed = |last: &Extent| last.state != ExtentState::Live;
            if !self.table.is_sparse() || self.table.get(self.table.end() - 1).is_some_and(is_fixed)
            {
                return false;
            }
            let Some(id) = self.table.shrink() else { continue };
            let (before, Extent { offset, sequence, queue, .. }) =
                (self.table.end(), &self.table[id]);
            let (group, queue) = (sequence / GROUP_SEQUENCES, *queue as usize);
            arena.set_tag(offset - TAG_BYTES, id);
            self.log.attach(&mut self.table, id, in_log);
            self.queues[queue].attach(&mut self.table, id, in_queue);
            let first = &mut self.group(group).first;
            *first = if *first == before { id } else { *first };
        }
        true
    }
}
