//! Chooses what is evicted next, and decides which of its records stay.
//!
//! It is the oldest slab or extent of the small queue if that exceeds its share (`balance`), and
//! otherwise that of the main queue, as in S3-FIFO. `price` decides which records stay. Those of a
//! slab are copied to the main queue; an extent changes its queue without a copy.

use crate::extent::ExtentId;
use crate::hash::KeyHash;
use crate::home::Home;
use crate::index::Place;
use crate::record::{CREDIT_OF_A_STORE, CREDIT_OF_AN_ACCESS, RecordView, with_credit};
use crate::shard::flash::Demotion;
use crate::shard::{Owner, RemovalReason};
use crate::shared::Shared;
use crate::slab::Queue;
use crate::time::Now;

/// The newest large records that are passed over, as far as they take at most `1 / FRESH_SHARE` of
/// the shard. One of them can exceed the small queue, and would be evicted before its first read.
const FRESH_RECORDS: usize = 4;
const FRESH_SHARE: u64 = 4;
/// Extents that one choice passes over at most.
const PASSED_MAX: usize = 1024;

/// What a walk at the end of a queue has found, in bytes of records.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) bytes: u64,
    pub(super) kept: u64,
    /// The part of `kept` that was read repeatedly.
    pub(super) in_use: u64,
}

impl Tally {
    pub(super) fn add(&mut self, other: Tally) {
        self.bytes += other.bytes;
        self.kept += other.kept;
        self.in_use += other.in_use;
    }
}

/// The sequences and lengths of the latest large records, newest first.
#[derive(Debug, Default)]
pub(super) struct FreshRecords([(u64, u64); FRESH_RECORDS]);

impl FreshRecords {
    pub(super) fn add(&mut self, sequence: u64, bytes: u64) {
        self.0.rotate_right(1);
        self.0[0] = (sequence, bytes);
    }

    fn contains(&self, sequence: u64, share: u64) -> bool {
        let Some(at) = self.0.iter().position(|it| it.0 == sequence && it.1 > 0) else {
            return false;
        };
        at == 0 || self.0[..=at].iter().map(|it| it.1).sum::<u64>() <= share / FRESH_SHARE
    }
}

impl Owner {
    /// The small queue's share of the bytes of both queues, from 0 to 1.
    fn small_share(&self) -> f64 {
        let (slabs, extents) = (self.slabs.queue_bytes(), self.extents.queue_bytes());
        let [small, main] = [0, 1].map(|queue| slabs[queue] + extents[queue]);
        small as f64 / (small + main).max(1) as f64
    }

    pub(super) fn choose_victim(&mut self, shared: &Shared) -> Option<Home> {
        let (misses, small_share) = (&self.part(shared).ghost_misses, self.small_share());
        let first = self.reclaimer.balance.choose(misses, self.index.keys(), small_share);
        let queues = [first, if first == Queue::Small { Queue::Main } else { Queue::Small }];
        let oldest = |owner: &mut Self, spares_fresh| {
            queues.into_iter().find_map(|queue| owner.oldest(shared, queue, spares_fresh))
        };
        oldest(self, true).or_else(|| self.seal_fullest()).or_else(|| oldest(self, false))
    }

    /// The oldest slab or extent of a queue that can be evicted. Large values that are being sent
    /// move to the end of the queue.
    fn oldest(&mut self, shared: &Shared, queue: Queue, spares_fresh: bool) -> Option<Home> {
        let (slab, end) = (self.slabs.oldest(queue), self.slabs.next_sequence());
        let mut first_passed = None;
        for _ in 0..PASSED_MAX {
            let Some(id) = self.extents.oldest(queue).filter(|id| first_passed != Some(*id)) else {
                break;
            };
            let extent = self.extents.get(id);
            if slab.is_some_and(|slab| self.slabs.get(slab).age <= extent.age(end)) {
                break;
            }
            if extent.bytes() <= shared.medium_bytes_max {
                return Some(Home::Extent(id));
            }
            if spares_fresh && self.reclaimer.fresh.contains(extent.sequence, shared.share_bytes())
            {
                break;
            }
            if !shared.is_pinned(extent.location().offset()) {
                return Some(Home::Extent(id));
            }
            first_passed = first_passed.or(Some(id));
            self.extents.requeue(id, queue, end);
        }
        slab.map(Home::Slab)
    }

    /// Seals the fullest slab, for the case that all slabs are open.
    fn seal_fullest(&mut self) -> Option<Home> {
        let open = self.slabs.all_open().filter(|(_, slab)| slab.filled > 0);
        let (id, slab) = open.max_by_key(|(_, slab)| slab.filled)?;
        let (queue, class) = (slab.queue, slab.class);
        self.slabs.seal(queue, class);
        Some(Home::Slab(id))
    }

    /// Evicts the record of an extent, or moves it to the main queue. With `force`, its credit
    /// does not count.
    pub(super) fn evict_extent(&mut self, shared: &Shared, id: ExtentId, now: Now, force: bool) {
        let Some((view, place)) = self.find_extent(shared, id) else { return };
        let (hash, queue) = (view.hash(), self.extents.get(id).queue);
        if self.remove_if_expired(shared, hash, place, now) {
            return;
        }
        let tally = self.evict_or_keep(shared, (hash, place), queue, now, force);
        self.extents.prefetch_oldest(&shared.arena, queue);
        // One record is too small a sample, so a walk lasts for the bytes of a slab.
        let walk = &mut self.reclaimer.extent_walks[queue as usize];
        walk.add(tally);
        if walk.bytes >= shared.slab_bytes.max(16 * tally.bytes) {
            let walk = std::mem::take(walk);
            self.end_walk(queue, walk);
        }
    }

    /// Adjusts the prices and the balance after a walk at the end of a queue.
    pub(super) fn end_walk(&mut self, queue: Queue, tally: Tally) {
        self.reclaimer.prices.end_walk(tally.kept, tally.bytes);
        if queue == Queue::Main {
            let small_share = self.small_share();
            self.reclaimer.balance.end_main_walk(tally.in_use, tally.bytes, small_share);
        }
    }

    /// Evicts a record at the end of the small or the main queue, or moves it to the main queue if
    /// its credit covers its price.
    #[inline]
    pub(super) fn evict_or_keep(
        &mut self,
        shared: &Shared,
        (hash, place): (KeyHash, Place),
        queue: Queue,
        now: Now,
        force: bool,
    ) -> Tally {
        let view = RecordView::at(&shared.arena, place.location);
        let bytes = view.total() as u64;
        let price = self.reclaimer.prices.price(bytes);
        let factor =
            if queue == Queue::Small { self.reclaimer.balance.promotion_factor() } else { 1.0 };
        let kept_access = match force {
            _ if view.is_held_lock() => Some(view.access()),
            true => None,
            false if self.is_tombstone_needed(shared, view) => Some(view.access()),
            false => self
                .reclaimer
                .prices
                .pay_if_covered(view.credit(), price, factor)
                .map(|left| with_credit(view.access(), left)),
        };
        if let Some(access) = kept_access {
            let is_in_use = view.credit() > CREDIT_OF_A_STORE + CREDIT_OF_AN_ACCESS;
            self.relocate(shared, place, Queue::Main, access, now);
            return Tally { bytes, kept: bytes, in_use: if is_in_use { bytes } else { 0 } };
        }
        match self.flash.is_some().then(|| self.demote(shared, hash, (place, true), now)) {
            Some(Demotion::Done) => {}
            Some(Demotion::Kept) => self.relocate(shared, place, Queue::Main, view.access(), now),
            Some(Demotion::Refused) | None => {
                self.reclaimer.balance.count_eviction(queue);
                self.index.remember_ghost(&self.part(shared).index, hash, queue);
                self.evict_record(shared, hash, place, now);
            }
        }
        Tally { bytes, ..Tally::default() }
    }

    pub(super) fn evict_record(&mut self, shared: &Shared, hash: KeyHash, place: Place, now: Now) {
        self.note_eviction(shared, hash, place.location, RemovalReason::of_eviction(shared), now);
        self.remove_or_tombstone(shared, place, now);
    }
}
