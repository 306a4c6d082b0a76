//! The owner's table of its slabs: their state, their place in the queues, and the number of live
//! records in each.
//!
//! A slab is filled front to back (reserve -> fill -> publish) and sealed when the next record does
//! not fit. It is retired when it has no live records, and recycled when no reader can be in it. If
//! followers of the log have not yet read a change that only this slab contains, the dead slab is
//! held until they have.
//!
//! Whether a slab is dead is determined by its number of live records. Their total length is only
//! an estimate, because corrupted records may have wrong lengths.

mod rankings;

use std::collections::BTreeMap;

use crate::catalog::{Catalog, Listing};
use crate::expiry::{ExpirySpan, TTL_CLASSES};
use crate::limits::SLAB_RECORD_BYTES_MAX;
use crate::pool::SlabNumber;
use crate::time::Now;
use crate::version::Version;
use rankings::{Rank, Rankings};

/// Added to the class of a slab for records that the packer has passed. Among new records, they
/// would be copied again whenever their neighbours are packed.
pub(crate) const SETTLED: usize = TTL_CLASSES;

/// The two queues of eviction, of which the small one has two parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Queue {
    /// For new records.
    Small = 0,
    /// For records that an eviction has kept.
    Main = 1,
    /// The part of the small queue for records that the cleaner has moved. They keep their age.
    Moved = 2,
}

impl Queue {
    /// The queue to which this part belongs.
    pub(crate) fn base(self) -> Queue {
        if self == Queue::Moved { Queue::Small } else { self }
    }

    /// Its number in a memory file. In those of 0.5.0, 2 is a part of the main queue.
    pub(crate) fn number(self) -> u8 {
        if self == Queue::Moved { 3 } else { self as u8 }
    }

    /// The queue to which the cleaner moves records from this queue.
    pub(crate) fn when_cleaned(self) -> Queue {
        if self == Queue::Small { Queue::Moved } else { self }
    }
}

/// The state of a slab.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlabState {
    /// Accepts new records.
    Open,
    /// Full; waits in its queue.
    Sealed,
    /// Contains corrupted memory. Its live records are found through the index and moved elsewhere
    /// (`shard/damage.rs`).
    Damaged,
    /// Has no live records, but followers have not read it yet.
    Held,
    /// Has no live records, and waits until no reader can be in it.
    Retired,
}

/// Index of a slab in the owner's slab table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SlabId(pub(crate) u32);

/// One slab.
#[derive(Debug)]
pub(crate) struct Slab {
    pub(crate) number: SlabNumber,
    /// See [`Catalog::entry`].
    pub(crate) entry: usize,
    pub(crate) state: SlabState,
    pub(crate) queue: Queue,
    pub(crate) class: usize,
    /// Position of the slab in the log: slabs and extents are numbered in the order in which they
    /// were opened. Never reused.
    pub(crate) sequence: u64,
    /// The slab's key in its queue.
    queued: u64,
    /// Orders slabs by the age of their records: the end of the log when the newest one was first
    /// stored.
    pub(crate) age: u64,
    /// Bytes appended.
    pub(crate) filled: u64,
    /// Number of live records.
    pub(crate) records: u32,
    /// Bytes of the live records; at most `filled`.
    pub(crate) live: u64,
    /// [`Slabs::rerank`] is due when `live` leaves these bounds.
    pub(crate) live_min: u64,
    pub(crate) live_max: u64,
    rank: Rank,
    pub(crate) expiry: ExpirySpan,
    /// Highest version or stamp appended.
    pub(crate) version_max: Version,
    /// Highest version of a dead record that no newer record of its key replaced. Only this slab
    /// contains the change.
    pub(crate) lost_max: Version,
    /// Like `lost_max`, but only for the deletes of clients.
    pub(crate) lost_delete_max: Version,
    /// The latest version when a late record was last appended: one with a version below a position
    /// that followers already had. Zero if there is none.
    pub(crate) late_at: Version,
    /// Bytes of the tombstones that were appended since the slab was last purged of them.
    pub(crate) tombstone_bytes: u64,
}

impl Slab {
    /// Where its records start in the arena.
    pub(crate) fn start(&self, slab_bytes: u64) -> u64 {
        u64::from(self.number.0) * slab_bytes
    }
}

/// All slabs of one shard.
pub(crate) struct Slabs {
    slabs: Vec<Option<Slab>>,
    free: Vec<u32>,
    open: [[Option<SlabId>; SETTLED + TTL_CLASSES]; 3],
    /// Sealed slabs in the order in which they were sealed.
    queues: [BTreeMap<u64, SlabId>; 3],
    next_queued: u64,
    rankings: Rankings,
    /// All slabs that are not retired, in log order.
    log: BTreeMap<u64, SlabId>,
    /// Number of slabs in each queue, including open ones.
    queue_slabs: [u64; 3],
    next_sequence: u64,
    slab_bytes: u64,
    used: u64,
    pub(crate) catalog: Option<Catalog>,
}

impl Slabs {
    pub(crate) fn new(slab_bytes: u64, catalog: Option<Catalog>) -> Self {
        Self {
            catalog,
            slabs: Vec::new(),
            free: Vec::new(),
            open: [[None; SETTLED + TTL_CLASSES]; 3],
            queues: [const { BTreeMap::new() }; 3],
            next_queued: 0,
            rankings: Rankings::default(),
            log: BTreeMap::new(),
            queue_slabs: [0; 3],
            next_sequence: 0,
            slab_bytes,
            used: 0,
        }
    }

    #[inline(always)]
    pub(crate) fn get(&self, id: SlabId) -> &Slab {
        self.slabs[id.0 as usize]
            .as_ref()
            .expect("an id is used only while its slab is in the table")
    }

    #[inline(always)]
    pub(crate) fn get_mut(&mut self, id: SlabId) -> &mut Slab {
        self.slabs[id.0 as usize]
            .as_mut()
            .expect("an id is used only while its slab is in the table")
    }

    pub(crate) fn slab_bytes(&self) -> u64 {
        self.slab_bytes
    }

    /// Number of slabs, without retired ones.
    pub(crate) fn used(&self) -> u64 {
        self.used
    }

    /// Bytes that these slabs use of the memory budget.
    pub(crate) fn committed(&self) -> u64 {
        self.used * self.slab_bytes
    }

    /// The open slab for records of this queue and class.
    pub(crate) fn open(&self, queue: Queue, class: usize) -> Option<SlabId> {
        self.open[queue as usize][class]
    }

    /// Adds a new open slab to the table.
    pub(crate) fn add(&mut self, number: SlabNumber, queue: Queue, class: usize) -> SlabId {
        let sequence = self.take_sequence();
        let slab = Slab {
            number,
            entry: Catalog::entry(u64::from(number.0) * self.slab_bytes),
            state: SlabState::Open,
            queue,
            class,
            sequence,
            queued: 0,
            age: 0,
            filled: 0,
            records: 0,
            live: 0,
            live_min: 0,
            live_max: u64::MAX,
            rank: Rank::default(),
            expiry: ExpirySpan::EMPTY,
            version_max: Version::ZERO,
            lost_max: Version::ZERO,
            lost_delete_max: Version::ZERO,
            late_at: Version::ZERO,
            tombstone_bytes: 0,
        };
        self.queue_slabs[queue as usize] += 1;
        self.used += 1;
        let id = self.free.pop().map_or(SlabId(self.slabs.len() as u32), SlabId);
        if id.0 as usize == self.slabs.len() {
            self.slabs.push(None);
        }
        self.slabs[id.0 as usize] = Some(slab);
        self.log.insert(sequence, id);
        assert!(
            self.open[queue as usize][class].replace(id).is_none(),
            "the previous open slab was sealed"
        );
        self.list(id);
        id
    }

    /// Updates the entry of a slab in the catalog of a memory file.
    pub(crate) fn list(&self, id: SlabId) {
        let (Some(catalog), slab) = (&self.catalog, self.get(id)) else { return };
        let is_open = slab.state == SlabState::Open;
        catalog.list(Listing {
            start: slab.start(self.slab_bytes),
            is_extent: false,
            flag: is_open,
            queue: slab.queue.number(),
            detail: slab.class as u8,
            order: if is_open { slab.sequence } else { slab.age } as u32,
            filled: slab.filled as u32,
        });
    }

    /// Extends the log by a slab or an extent, and returns its sequence.
    #[inline]
    pub(crate) fn take_sequence(&mut self) -> u64 {
        self.next_sequence += 1;
        self.next_sequence - 1
    }

    /// Seals the open slab of a queue and class.
    pub(crate) fn seal(&mut self, queue: Queue, class: usize) {
        let Some(id) = self.open[queue as usize][class].take() else { return };
        self.enqueue(id, queue);
    }

    /// Moves a sealed slab to the end of a queue. It keeps its place in the log.
    pub(crate) fn requeue(&mut self, id: SlabId, to: Queue) {
        let Slab { queue, queued, .. } = *self.get(id);
        self.queues[queue as usize].remove(&queued);
        self.queue_slabs[queue as usize] -= 1;
        self.queue_slabs[to as usize] += 1;
        // With equal ages, the slab would stay ahead of the extents of its queue.
        self.take_sequence();
        self.enqueue(id, to);
    }

    fn enqueue(&mut self, id: SlabId, queue: Queue) {
        let (queued, end) = (self.next_queued, self.next_sequence);
        self.next_queued += 1;
        let slab = self.get_mut(id);
        (slab.state, slab.queue, slab.queued) = (SlabState::Sealed, queue, queued);
        slab.age = if queue == Queue::Moved { slab.age } else { end };
        self.queues[queue as usize].insert(queued, id);
        self.list(id);
        self.rerank(id);
    }

    /// Updates the rankings after a slab's state, expiry, tombstones or live bytes have changed.
    #[inline(never)]
    pub(crate) fn rerank(&mut self, id: SlabId) {
        let slab_bytes = self.slab_bytes;
        let slab = self.get_mut(id);
        let (rank, bounds) = match slab.state {
            SlabState::Sealed => Rank::of(slab, slab_bytes, SLAB_RECORD_BYTES_MAX),
            _ => (Rank::default(), (0, u64::MAX)),
        };
        (slab.live_min, slab.live_max) = bounds;
        let old = std::mem::replace(&mut slab.rank, rank);
        self.rankings.update(id, old, rank);
    }

    /// Changes the state of a sealed or damaged slab, which leaves its queue.
    fn set_aside(&mut self, id: SlabId, state: SlabState) {
        let slab = self.get_mut(id);
        let (queue, queued) = (slab.queue, slab.queued);
        slab.state = state;
        self.queues[queue as usize].remove(&queued);
        self.rerank(id);
    }

    /// The sealed slab with the oldest records of the small or the main queue.
    pub(crate) fn oldest(&self, queue: Queue) -> Option<SlabId> {
        let first = self.front(queue);
        let moved = if queue == Queue::Small { self.front(Queue::Moved) } else { None };
        first.into_iter().chain(moved).min_by_key(|&id| self.get(id).age)
    }

    /// Raises the age of this class's open slab in [`Queue::Moved`] to at least `age`, the age of a
    /// slab from which it has received a record.
    pub(crate) fn include_age(&mut self, class: usize, age: u64) {
        if let Some(id) = self.open(Queue::Moved, class) {
            let slab = self.get_mut(id);
            slab.age = slab.age.max(age);
        }
    }

    fn front(&self, queue: Queue) -> Option<SlabId> {
        self.queues[queue as usize].first_key_value().map(|(_, id)| *id)
    }

    /// Removes a corrupted slab from its queue.
    pub(crate) fn discard(&mut self, id: SlabId) {
        let Slab { state, queue, class, .. } = *self.get(id);
        if state == SlabState::Open {
            self.seal(queue, class);
        }
        let state = self.get(id).state;
        assert_eq!(state, SlabState::Sealed, "only open and sealed slabs hold live records");
        self.set_aside(id, SlabState::Damaged);
    }

    /// Bytes of the small and of the main queue.
    pub(crate) fn queue_bytes(&self) -> [u64; 2] {
        let [small, main, moved] = self.queue_slabs;
        [(small + moved) * self.slab_bytes, main * self.slab_bytes]
    }

    /// Removes a dead slab from its queue because followers still need it. Its bytes stay charged.
    pub(crate) fn hold(&mut self, id: SlabId) {
        let slab = self.get(id);
        assert_eq!(slab.records, 0, "only dead slabs are held");
        assert!(
            matches!(slab.state, SlabState::Sealed | SlabState::Damaged),
            "open slabs may receive records"
        );
        self.queue_slabs[slab.queue as usize] -= 1;
        self.set_aside(id, SlabState::Held);
    }

    /// Retires a slab: removes it from its queue and the log, and its bytes from the shard's
    /// memory.
    pub(crate) fn retire(&mut self, id: SlabId) {
        if self.get(id).state != SlabState::Held {
            self.hold(id);
        }
        let slab = self.get_mut(id);
        assert_eq!(slab.state, SlabState::Held, "only sealed and held slabs are retired");
        slab.state = SlabState::Retired;
        let sequence = slab.sequence;
        self.log.remove(&sequence);
        self.used -= 1;
        self.catalog.iter().for_each(|it| it.unlist(self.get(id).start(self.slab_bytes)));
    }

    /// Removes a retired slab from the table.
    pub(crate) fn remove(&mut self, id: SlabId) -> Slab {
        let slab = self.slabs[id.0 as usize].take().expect("a retired slab is removed only once");
        assert_eq!(slab.state, SlabState::Retired, "only retired slabs are removed");
        self.free.push(id.0);
        slab
    }

    /// All open and sealed slabs.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (SlabId, &Slab)> {
        (0..self.slabs.len()).filter_map(|position| self.at(position))
    }

    /// All open slabs.
    pub(crate) fn all_open(&self) -> impl Iterator<Item = (SlabId, &Slab)> {
        self.open.iter().flatten().flatten().map(|&id| (id, self.get(id)))
    }

    /// The sequence of the next slab or extent: the end of the log.
    pub(crate) fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    /// The first slab of the log at or after a sequence. Cost: O(log n).
    pub(crate) fn first_from(&self, sequence: u64) -> Option<(SlabId, &Slab)> {
        self.log.range(sequence..).next().map(|(_, &id)| (id, self.get(id)))
    }

    /// The slab with this id if it still has this sequence and is in the log. Cost: O(1).
    pub(crate) fn in_log(&self, id: SlabId, sequence: u64) -> Option<&Slab> {
        let slab = self.slabs.get(id.0 as usize)?.as_ref()?;
        (slab.sequence == sequence && slab.state != SlabState::Retired).then_some(slab)
    }

    /// Length of the table, including free entries.
    pub(crate) fn len(&self) -> usize {
        self.slabs.len()
    }

    /// The slab at a position of the table, if it is open or sealed.
    pub(crate) fn at(&self, position: usize) -> Option<(SlabId, &Slab)> {
        let slab = self.slabs.get(position)?.as_ref()?;
        matches!(slab.state, SlabState::Open | SlabState::Sealed)
            .then_some((SlabId(position as u32), slab))
    }

    /// One of the sealed slabs that free the most memory when their live records are copied
    /// elsewhere, and the percentage of a slab that it frees at least.
    pub(crate) fn sparsest(&self) -> Option<(SlabId, u64)> {
        self.rankings.sparsest()
    }

    /// The sealed slab with the record that expired first.
    pub(crate) fn most_overdue(&self, now: Now) -> Option<SlabId> {
        self.rankings.most_overdue(now)
    }

    /// Returns the oldest sealed slab with tombstones if all tombstones together exceed
    /// `bytes_max`. Resets the slab's count, because the caller removes them.
    pub(crate) fn take_oldest_tombstones(&mut self, bytes_max: u64) -> Option<SlabId> {
        let id = self.rankings.oldest_with_tombstones(bytes_max)?;
        self.get_mut(id).tombstone_bytes = 0;
        self.rerank(id);
        Some(id)
    }
}
