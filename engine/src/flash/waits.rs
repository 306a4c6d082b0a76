//! The reads of one reader, and the callers that wait for them.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;

use super::FlashShared;
use super::entry::FlashPlace;
use super::io::{FlashIo, Origin};
use super::lateness::Lateness;
use super::loads::{FlashRequest, Need};
use super::reads::{ReadFault, Reads, SlotMask, slots_in};
use super::stats::ReadCounters;
use crate::record::RecordView;
use crate::time::Seconds;

/// A record on flash that a lookup needs: pass it to [`Reader::await_flash`](crate::Reader).
#[derive(Clone, Copy, Debug)]
pub struct UnreadRecord {
    /// `None` for a packed record that only waits for a later turn.
    pub(crate) place: Option<FlashPlace>,
    /// The lookup will change the record, so its owner has to load it.
    pub(crate) needs_load: bool,
}

impl UnreadRecord {
    /// The length of the record, rounded up by at most an eighth.
    pub fn bytes(&self) -> usize {
        self.place.map_or(0, |place| place.entry.bytes() as usize)
    }
}

/// A call of [`FlashWaits::wish`]. Lookups borrow the reader, so they cannot start reads.
struct Wish {
    waiter: u64,
    record: UnreadRecord,
    /// The waiter will probably need the record after its first one.
    is_ahead: bool,
}

struct Waiter {
    id: u64,
    slots: SlotMask,
}

pub(crate) struct FlashWaits {
    pub(crate) flash: Arc<FlashShared>,
    number: usize,
    reads: Reads,
    /// In the order of the calls. Those that find no room stay.
    wishes: RefCell<VecDeque<Wish>>,
    wished_bytes: Cell<u64>,
    lateness: Lateness,
    waiters: Vec<Waiter>,
    woken: VecDeque<u64>,
    /// Waiters for the shard of the same worker.
    blocked: RefCell<Vec<u64>>,
    /// Slots whose records lookups have returned.
    used: Cell<SlotMask>,
    requests: VecDeque<FlashRequest>,
    /// Hits since the last one that returned its record to memory.
    since_recache: u32,
    checked: Seconds,
    /// A slot has become ready or free since the waiters were checked.
    has_changed: bool,
}

impl FlashWaits {
    pub(crate) fn new(flash: Arc<FlashShared>, number: usize) -> Self {
        Self {
            reads: Reads::new(Origin::Reader, flash.read_bytes),
            flash,
            number,
            wishes: RefCell::default(),
            wished_bytes: Cell::new(0),
            lateness: Lateness::default(),
            waiters: Vec::new(),
            woken: VecDeque::new(),
            blocked: RefCell::default(),
            used: Cell::new(0),
            requests: VecDeque::new(),
            since_recache: 0,
            checked: Seconds(0),
            has_changed: false,
        }
    }

    fn counters(&self) -> &ReadCounters {
        &self.flash.readers[self.number]
    }

    /// The record at a place, if it has been read. It stays until [`FlashWaits::poll`].
    pub(crate) fn record(&self, place: FlashPlace) -> Option<RecordView<'_>> {
        let slot = self.reads.find(place)?;
        let view = self.reads.record(slot)?;
        self.used.set(self.used.get() | 1 << slot);
        if place.entry.is_fetched() {
            view.set_fetched();
        }
        Some(view)
    }

    pub(crate) fn count_hit(&self) {
        self.counters().hits.add(1);
    }

    /// Whether a lookup should not wait for this record, because the disk has stalled.
    pub(crate) fn is_stalled(&self, place: FlashPlace) -> bool {
        self.lateness.is_stalled() || self.flash.is_stalled(place.shard)
    }

    pub(crate) fn count_late_miss(&self) {
        self.counters().late_misses.add(1);
    }

    /// The bytes of the records that were wished for, and that no lookup has returned yet.
    pub(crate) fn expected_bytes(&self) -> u64 {
        self.wished_bytes.get() + self.reads.bytes()
    }

    pub(crate) fn wish(&self, waiter: u64, record: UnreadRecord, is_ahead: bool) {
        self.wished_bytes.set(self.wished_bytes.get() + record.bytes() as u64);
        self.wishes.borrow_mut().push_back(Wish { waiter, record, is_ahead });
    }

    pub(crate) fn block(&self, waiter: u64) {
        self.blocked.borrow_mut().push(waiter);
    }

    pub(crate) fn unblock_all(&mut self) {
        self.woken.extend(self.blocked.get_mut().drain(..));
    }

    /// Frees the records that were used, and starts the reads that were wished for.
    pub(crate) fn poll(&mut self, now: Seconds) {
        slots_in(self.used.take()).for_each(|slot| self.release(slot));
        if std::mem::replace(&mut self.checked, now) != now {
            self.reads.expire(self.awaited(), now);
            let late = self.lateness.tick(now);
            self.counters().note_late(late, self.lateness.is_stalled());
        }
        if self.lateness.is_stalled() {
            return self.wake_all();
        }
        if self.wishes.get_mut().is_empty() {
            return;
        }
        let mut awaited = self.awaited();
        while let Some(wish) = self.wishes.get_mut().pop_front() {
            let started = self.start(&wish, awaited, now);
            if started.is_none() && !wish.is_ahead {
                return self.wishes.get_mut().push_front(wish);
            }
            *self.wished_bytes.get_mut() -= wish.record.bytes() as u64;
            match (started, self.waiters.last_mut()) {
                (None, _) => continue,
                (Some(slot), Some(last)) if wish.is_ahead && last.id == wish.waiter => {
                    last.slots |= slot;
                }
                (Some(_), _) if wish.is_ahead => continue,
                (Some(slots), _) => self.waiters.push(Waiter { id: wish.waiter, slots }),
            }
            awaited |= self.waiters.last().map_or(0, |last| last.slots);
        }
    }

    /// Ends all waits for records. The repeated lookups miss those that have not arrived.
    fn wake_all(&mut self) {
        self.woken.extend(self.waiters.drain(..).map(|waiter| waiter.id));
        let wishes = self.wishes.get_mut().drain(..).filter(|wish| !wish.is_ahead);
        self.woken.extend(wishes.map(|wish| wish.waiter));
        self.wished_bytes.set(0);
    }

    fn awaited(&self) -> SlotMask {
        self.waiters.iter().fold(0, |all, waiter| all | waiter.slots)
    }

    /// Returns the slot that the wish waits for, as a mask; `None` if there is no room.
    fn start(&mut self, wish: &Wish, awaited: SlotMask, now: Seconds) -> Option<SlotMask> {
        let (place, needs_load) =
            (wish.record.place.expect("it is on flash"), wish.record.needs_load);
        if !self.flash.is_current(place) {
            self.has_changed = true;
            return Some(0);
        }
        if let Some(slot) = self.reads.find(place) {
            if needs_load && self.reads.record(slot).is_some() {
                self.ask(slot, Need::Load);
            }
            self.has_changed = true;
            return Some(1 << slot);
        }
        let sized = Reads::sized(&self.flash, place);
        let slot = self.reads.reserve(sized, !wish.is_ahead, awaited, now)?;
        if needs_load {
            self.ask(slot, Need::Load);
        } else if !self.flash.is_written(place) {
            self.ask(slot, Need::Write);
        } else if !self.reads.start(&self.flash, slot) {
            self.ask(slot, Need::Removal(ReadFault::Unreadable));
        }
        Some(1 << slot)
    }

    /// Leaves the record of a slot to its owner.
    fn ask(&mut self, slot: usize, need: Need) {
        let (place, record) = (self.reads.place(slot), self.reads.take(slot));
        self.requests.push_back(FlashRequest::new(place, need, record, Some(slot)));
    }

    /// Frees a record after a lookup has returned it, or sends it back to memory.
    fn release(&mut self, slot: usize) {
        let place = self.reads.place(slot);
        let is_fetched = self.reads.record(slot).is_some_and(RecordView::fetched);
        if is_fetched && !place.entry.is_fetched() {
            self.flash.shard(place.shard).directory.set_fetched(place.entry);
        }
        let will_load = |wish: &Wish| wish.record.needs_load && wish.record.place == Some(place);
        if self.awaited() & 1 << slot != 0 || self.wishes.get_mut().iter().any(will_load) {
            return;
        }
        let rate = self.flash.settings.recache_rate();
        if rate != 0 && is_fetched {
            self.since_recache = (self.since_recache + 1) % rate;
            if self.since_recache == 0 {
                let record = self.reads.take(slot);
                self.requests.push_back(FlashRequest::new(place, Need::Load, record, None));
            }
        }
        self.reads.free(slot);
    }

    pub(crate) fn next_io(&mut self) -> Option<FlashIo> {
        let io = self.lateness.start(self.reads.next_io()?);
        self.counters().note_started(&io);
        Some(io)
    }

    pub(crate) fn finish_io(&mut self, io: FlashIo, length: Option<usize>) {
        self.counters().note_finished();
        self.lateness.finish(&io);
        self.counters().note_late(0, self.lateness.is_stalled());
        self.has_changed = true;
        if let (slot, Err(fault)) = self.reads.finish(io, length) {
            self.ask(slot, Need::Removal(fault));
        }
    }

    pub(crate) fn next_request(&mut self) -> Option<FlashRequest> {
        self.requests.pop_front()
    }

    pub(crate) fn finish_request(&mut self, request: &FlashRequest) {
        let Some(slot) = request.slot else { return };
        self.reads.free(slot);
        self.waiters.iter_mut().for_each(|waiter| waiter.slots &= !(1 << slot));
        self.has_changed = true;
    }

    /// A waiter for which no read or request is pending any more.
    pub(crate) fn next_woken(&mut self) -> Option<u64> {
        if std::mem::take(&mut self.has_changed) {
            let pending = self.reads.occupied() & !self.reads.ready();
            let woken = self.waiters.extract_if(.., |waiter| waiter.slots & pending == 0);
            self.woken.extend(woken.map(|waiter| waiter.id));
        }
        self.woken.pop_front()
    }

    pub(crate) fn has_woken(&self) -> bool {
        self.has_changed || !self.woken.is_empty()
    }
}
