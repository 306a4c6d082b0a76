//! The owner's table of its slabs: their state, their place in the queues, and the number of live
//! records in each.
//!
//! A slab is filled front to back (reserve -> fill -> publish) and sealed when the next record does
//! not fit. It is retired when it has no live records, and recycled when no reader can be in it. If
//! followers of the log have not yet read a change that only this slab contains, the dead slab is
//! held until they have. A run is a slab for one large record.
//!
//! Whether a slab is dead is determined by its number of live records. Their total length is only
//! an estimate, because corrupted records may have wrong lengths.

use std::collections::{BTreeMap, VecDeque};

use crate::expiry::{ExpirySpan, TTL_CLASSES};
use crate::pool::SlabNumber;
use crate::version::Version;

/// The two queues of S3-FIFO. The small queue has two parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Queue {
    /// For new records.
    Small = 0,
    /// For records that were accessed again.
    Main = 1,
    /// The part of the small queue for records that the cleaner has moved. They keep their age.
    Moved = 2,
}

impl Queue {
    /// The S3-FIFO queue to which this part belongs.
    pub(crate) fn base(self) -> Queue {
        if self == Queue::Main { Queue::Main } else { Queue::Small }
    }

    /// The queue to which the cleaner moves records from this queue.
    pub(crate) fn when_cleaned(self) -> Queue {
        if self == Queue::Main { Queue::Main } else { Queue::Moved }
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct SlabId(pub(crate) u32);

/// Offset of a run's record from the start of its first page, in bytes. Without it, received values
/// would be a few bytes further into the page than in the sender's memory, and processors copy such
/// data at half the speed.
pub(crate) const RUN_MARGIN: u64 = 64;

/// Where the records of a slab or run start in the arena.
pub(crate) fn records_start(number: SlabNumber, is_run: bool, slab_bytes: u64) -> u64 {
    u64::from(number.0) * slab_bytes + if is_run { RUN_MARGIN } else { 0 }
}

/// One slab or run.
#[derive(Debug)]
pub(crate) struct Slab {
    pub(crate) number: SlabNumber,
    pub(crate) state: SlabState,
    pub(crate) queue: Queue,
    pub(crate) class: usize,
    /// Position of the slab in the log: slabs are numbered in the order in which they were opened.
    /// Never reused.
    pub(crate) sequence: u64,
    /// Identifies the slab's current entry in its queue.
    queued: u64,
    /// Orders slabs by the age of their records: the sequence of the slab in which the newest one
    /// was stored.
    pub(crate) age: u64,
    /// Bytes appended.
    pub(crate) filled: u64,
    /// Number of live records.
    pub(crate) records: u32,
    /// Bytes of the live records; at most `filled`.
    pub(crate) live: u64,
    /// Length of the run and its margin in bytes; zero for an ordinary slab.
    pub(crate) run_bytes: u64,
    pub(crate) expiry: ExpirySpan,
    /// Highest version appended.
    pub(crate) version_max: Version,
    /// Highest version of a dead record that no newer record of its key replaced. Only this slab
    /// contains the change.
    pub(crate) lost_max: Version,
    /// Contains a record that was installed with a version below a position that followers already
    /// had.
    pub(crate) has_late: bool,
    /// Bytes of the tombstones that were appended since the slab was last purged of them.
    pub(crate) tombstone_bytes: u64,
}

impl Slab {
    pub(crate) fn is_run(&self) -> bool {
        self.run_bytes != 0
    }

    /// Where its records start in the arena.
    pub(crate) fn start(&self, slab_bytes: u64) -> u64 {
        records_start(self.number, self.is_run(), slab_bytes)
    }

    /// Bytes charged to the memory budget.
    pub(crate) fn cost(&self, slab_bytes: u64) -> u64 {
        if self.is_run() { crate::memory::whole_pages(self.run_bytes) } else { slab_bytes }
    }
}

/// All slabs of one shard.
pub(crate) struct Slabs {
    slabs: Vec<Option<Slab>>,
    free: Vec<u32>,
    open: [[Option<SlabId>; TTL_CLASSES]; 3],
    /// Sealed slabs, oldest first, with the stamp of their entry. Entries of slabs that have left
    /// the queue are skipped.
    queues: [VecDeque<(SlabId, u64)>; 3],
    /// All slabs that are not retired, in log order.
    log: BTreeMap<u64, SlabId>,
    /// Bytes of the slabs in each queue, including open ones.
    queue_bytes: [u64; 3],
    next_sequence: u64,
    slab_bytes: u64,
    used: u64,
    committed: u64,
}

impl Slabs {
    pub(crate) fn new(slab_bytes: u64) -> Self {
        Self {
            slabs: Vec::new(),
            free: Vec::new(),
            open: [[None; TTL_CLASSES]; 3],
            queues: [const { VecDeque::new() }; 3],
            log: BTreeMap::new(),
            queue_bytes: [0; 3],
            next_sequence: 0,
            slab_bytes,
            used: 0,
            committed: 0,
        }
    }

    pub(crate) fn get(&self, id: SlabId) -> &Slab {
        self.slabs[id.0 as usize]
            .as_ref()
            .expect("an id is used only while its slab is in the table")
    }

    pub(crate) fn get_mut(&mut self, id: SlabId) -> &mut Slab {
        self.slabs[id.0 as usize]
            .as_mut()
            .expect("an id is used only while its slab is in the table")
    }

    /// Number of slabs and runs, without retired ones.
    pub(crate) fn used(&self) -> u64 {
        self.used
    }

    /// Bytes that these slabs and runs use of the memory budget.
    pub(crate) fn committed(&self) -> u64 {
        self.committed
    }

    /// The open slab for records of this queue and class.
    pub(crate) fn open(&self, queue: Queue, class: usize) -> Option<SlabId> {
        self.open[queue as usize][class]
    }

    /// Adds a new open slab, or a sealed run, to the table.
    pub(crate) fn add(
        &mut self,
        number: SlabNumber,
        queue: Queue,
        class: usize,
        run_bytes: u64,
    ) -> SlabId {
        let slab = Slab {
            number,
            state: if run_bytes == 0 { SlabState::Open } else { SlabState::Sealed },
            queue,
            class,
            sequence: self.next_sequence,
            queued: self.next_sequence,
            age: if queue == Queue::Moved { 0 } else { self.next_sequence },
            filled: 0,
            records: 0,
            live: 0,
            run_bytes,
            expiry: ExpirySpan::EMPTY,
            version_max: Version::ZERO,
            lost_max: Version::ZERO,
            has_late: false,
            tombstone_bytes: 0,
        };
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        let cost = slab.cost(self.slab_bytes);
        self.queue_bytes[queue as usize] += cost;
        self.committed += cost;
        self.used += 1;
        let id = self.free.pop().map_or(SlabId(self.slabs.len() as u32), SlabId);
        if id.0 as usize == self.slabs.len() {
            self.slabs.push(None);
        }
        self.slabs[id.0 as usize] = Some(slab);
        self.log.insert(sequence, id);
        if run_bytes == 0 {
            assert!(
                self.open[queue as usize][class].replace(id).is_none(),
                "the previous open slab was sealed"
            );
        } else {
            self.enqueue(id);
        }
        id
    }

    /// Seals the open slab of a queue and class.
    pub(crate) fn seal(&mut self, queue: Queue, class: usize) {
        if let Some(id) = self.open[queue as usize][class].take() {
            self.get_mut(id).state = SlabState::Sealed;
            self.enqueue(id);
        }
    }

    /// The sealed slab with the oldest records of the small or the main queue.
    pub(crate) fn oldest(&mut self, queue: Queue) -> Option<SlabId> {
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

    /// Seals the open slabs of moved records.
    pub(crate) fn seal_moved(&mut self) {
        (0..TTL_CLASSES).for_each(|class| self.seal(Queue::Moved, class));
    }

    fn front(&mut self, queue: Queue) -> Option<SlabId> {
        while let Some(&queued) = self.queues[queue as usize].front() {
            if self.is_queued(queued, queue) {
                return Some(queued.0);
            }
            self.queues[queue as usize].pop_front();
        }
        None
    }

    fn is_queued(&self, (id, stamp): (SlabId, u64), queue: Queue) -> bool {
        self.slabs[id.0 as usize].as_ref().is_some_and(|slab| {
            slab.state == SlabState::Sealed && slab.queue == queue && slab.queued == stamp
        })
    }

    fn enqueue(&mut self, id: SlabId) {
        let slab = self.get(id);
        let (queue, stamp) = (slab.queue, slab.queued);
        if self.queues[queue as usize].len() > 2 * self.used as usize + 64 {
            let mut queued = std::mem::take(&mut self.queues[queue as usize]);
            queued.retain(|&queued| self.is_queued(queued, queue));
            self.queues[queue as usize] = queued;
        }
        self.queues[queue as usize].push_back((id, stamp));
    }

    /// Removes a corrupted slab from its queue.
    pub(crate) fn discard(&mut self, id: SlabId) {
        let Slab { state, queue, class, .. } = *self.get(id);
        if state == SlabState::Open {
            self.seal(queue, class);
        }
        let slab = self.get_mut(id);
        assert_eq!(slab.state, SlabState::Sealed, "only open and sealed slabs hold live records");
        slab.state = SlabState::Damaged;
    }

    /// Moves a run to the end of a queue. Its record keeps its place in memory and in the log.
    pub(crate) fn requeue(&mut self, id: SlabId, queue: Queue) {
        let (stamp, slab_bytes) = (self.next_sequence, self.slab_bytes);
        self.next_sequence += 1;
        let slab = self.get_mut(id);
        assert!(
            slab.is_run() && slab.state == SlabState::Sealed,
            "only sealed runs can be requeued"
        );
        let (before, cost) = (slab.queue, slab.cost(slab_bytes));
        slab.queue = queue;
        slab.queued = stamp;
        slab.age = stamp;
        self.queue_bytes[before as usize] -= cost;
        self.queue_bytes[queue as usize] += cost;
        self.enqueue(id);
    }

    /// The small queue's share of the bytes of both queues, from 0 to 1.
    pub(crate) fn small_share(&self) -> f64 {
        let [small, main, moved] = self.queue_bytes;
        (small + moved) as f64 / (small + main + moved).max(1) as f64
    }

    /// Removes a dead slab from its queue because followers still need it. Its bytes stay charged.
    pub(crate) fn hold(&mut self, id: SlabId) {
        let slab_bytes = self.slab_bytes;
        let slab = self.get_mut(id);
        assert_eq!(slab.records, 0, "only dead slabs are held");
        assert!(
            matches!(slab.state, SlabState::Sealed | SlabState::Damaged),
            "open slabs may receive records"
        );
        slab.state = SlabState::Held;
        let (queue, cost) = (slab.queue as usize, slab.cost(slab_bytes));
        self.queue_bytes[queue] -= cost;
    }

    /// Retires a slab: removes it from its queue and the log, and its bytes from the shard's
    /// memory.
    pub(crate) fn retire(&mut self, id: SlabId) {
        if self.get(id).state != SlabState::Held {
            self.hold(id);
        }
        let slab_bytes = self.slab_bytes;
        let slab = self.get_mut(id);
        assert_eq!(slab.state, SlabState::Held, "only sealed and held slabs are retired");
        slab.state = SlabState::Retired;
        let (sequence, cost) = (slab.sequence, slab.cost(slab_bytes));
        self.log.remove(&sequence);
        self.committed -= cost;
        self.used -= 1;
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

    /// The sequence of the next slab to be opened: the end of the log.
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

    /// All open and sealed slabs in the order in which they can be added again after a restart: the
    /// sealed ones of each queue, oldest first, then the open ones.
    pub(crate) fn in_order(&self) -> Vec<SlabId> {
        let sealed = [Queue::Moved, Queue::Small, Queue::Main].into_iter().flat_map(|queue| {
            let queued = self.queues[queue as usize].iter();
            queued.filter(move |&&queued| self.is_queued(queued, queue)).map(|&(id, _)| id)
        });
        sealed.chain(self.open.iter().flatten().flatten().copied()).collect()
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

    /// The sealed slab that frees the most memory when its live records are copied elsewhere, and
    /// that memory in percent of a slab. Runs are excluded. Of the unused end of the slab, only the
    /// part beyond the largest record (`tail_bytes`) counts, because a copy would leave a similar
    /// gap.
    pub(crate) fn sparsest(&self, tail_bytes: u64) -> Option<(SlabId, u64)> {
        let gain = |slab: &Slab| {
            slab.filled - slab.live + (self.slab_bytes - slab.filled).saturating_sub(tail_bytes)
        };
        let sealed =
            self.iter().filter(|(_, slab)| slab.state == SlabState::Sealed && !slab.is_run());
        let (id, slab) = sealed.max_by_key(|(_, slab)| gain(slab))?;
        Some((id, gain(slab) * 100 / self.slab_bytes))
    }
}
