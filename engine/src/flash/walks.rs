//! Reads records on flash for cursors, ahead of their positions.
//!
//! A cursor has no state here. A step uses the records that have been read, ends before the first
//! one that has not, and asks for the next ones.

use std::cell::{Cell, RefCell};

use super::entry::{Entry, FlashPlace};
use super::index::FlashIndex;
use super::io::{FlashIo, Origin};
use super::log::FlashLog;
use super::reads::{Reads, SlotMask, slots_in};
use super::segments::Segment;
use crate::record::RecordView;
use crate::time::Seconds;
use crate::turn::Turns;

/// Records that are read ahead of one cursor. They may use a quarter of the buffers.
const AHEAD_RECORDS: usize = 32;
/// Pages of the index that a step searches for them.
const PAGES_PER_STEP: usize = 8;
const WISHES_MAX: usize = 4 * AHEAD_RECORDS;

/// The next entries that a cursor wants.
pub(crate) struct Ahead {
    /// In the order of their keys.
    pub(crate) entries: Vec<Entry>,
    /// The first rank that may have others; `None` if there are no others.
    pub(crate) end: Option<u32>,
}

/// A record that has been read for a cursor.
#[derive(Clone, Copy)]
pub(crate) struct Walked<'w> {
    pub(crate) view: RecordView<'w>,
    slot: usize,
    used: &'w Cell<SlotMask>,
}

impl Walked<'_> {
    /// Releases the record's buffer for reuse after this step.
    pub(crate) fn consume(self) {
        self.used.set(self.used.get() | 1 << self.slot);
    }
}

pub(super) struct Walks {
    reads: Reads,
    /// Records to read, and whether a cursor waits for each.
    wishes: RefCell<Vec<(FlashPlace, bool)>>,
    used: Cell<SlotMask>,
    /// Slots that cursors wait for. They are not displaced, so that each cursor advances.
    awaited: SlotMask,
}

impl Walks {
    pub(super) fn new(bytes_max: u64) -> Self {
        let reads = Reads::new(Origin::Walk, bytes_max);
        Self { reads, wishes: RefCell::default(), used: Cell::new(0), awaited: 0 }
    }

    /// The first live entries from the rank `from` on for which `is_wanted` returns true.
    pub(super) fn ahead(
        log: &FlashLog,
        from: u32,
        is_wanted: impl Fn(Entry, &Segment) -> bool,
    ) -> Ahead {
        let (mut entries, mut end) = (Vec::new(), Some(from));
        for _ in 0..PAGES_PER_STEP {
            let Some(from) = end.filter(|_| entries.len() < AHEAD_RECORDS) else { break };
            end = FlashIndex::scan(log.directory(), from, |entry| {
                let segment = log.segments.of(entry);
                if segment.is_readable() && is_wanted(entry, segment) {
                    entries.push(entry);
                }
            });
        }
        if entries.len() > AHEAD_RECORDS {
            let last = entries.select_nth_unstable_by_key(AHEAD_RECORDS, |it| it.key()).1.rank;
            entries.retain(|entry| entry.rank <= last);
            end = last.checked_add(1);
        }
        entries.sort_unstable_by_key(|entry| entry.key());
        let mut left = log.flash.read_bytes / 4;
        let last = entries.iter().find(|entry| {
            left = left.saturating_sub(entry.bytes().into());
            left == 0
        });
        if let Some(last) = last.map(|entry| entry.rank) {
            entries.retain(|entry| entry.rank <= last);
            end = last.checked_add(1);
        }
        Ahead { entries, end }
    }

    /// The record of a live entry. If it has not been read, asks for it.
    pub(super) fn record(&self, log: &FlashLog, entry: Entry, waits: bool) -> Option<Walked<'_>> {
        let place = log.flash.place_of(log.shard, entry).expect("its segment is readable");
        let slot = self.reads.find(place);
        let Some((slot, view)) = slot.and_then(|slot| Some((slot, self.reads.record(slot)?)))
        else {
            let mut wishes = self.wishes.borrow_mut();
            if wishes.len() < WISHES_MAX && (waits || slot.is_none()) {
                wishes.push((place, waits));
            }
            return None;
        };
        log.segments.correct_mark(log.segments.number_of(entry), view);
        if entry.is_fetched() {
            view.set_fetched();
        }
        Some(Walked { view, slot, used: &self.used })
    }

    /// Frees the records that were used, and starts the reads that were wished for. Returns whether
    /// a cursor can advance without waiting for one of them.
    pub(super) fn poll(&mut self, log: &mut FlashLog, turns: &Turns, now: Seconds) -> bool {
        slots_in(self.used.take()).for_each(|slot| self.reads.free(slot));
        self.reads.expire(0, now);
        let mut has_advanced = false;
        for (place, waits) in self.wishes.get_mut().drain(..) {
            self.awaited &= self.reads.occupied();
            let started = match self.reads.find(place) {
                _ if !log.flash.is_current(place) => {
                    has_advanced = true;
                    continue;
                }
                Some(slot) => Ok(Some(slot)),
                None => log.start_read(&mut self.reads, place, (waits, self.awaited), now),
            };
            match started {
                Ok(Some(slot)) => {
                    self.awaited |= SlotMask::from(waits) << slot;
                    has_advanced |= self.reads.ready() & 1 << slot != 0;
                }
                Ok(None) => {}
                Err(fault) => {
                    log.discard(place, fault, turns, now);
                    has_advanced = true;
                }
            }
        }
        has_advanced
    }

    /// Whether a cursor has asked for a record that has not arrived.
    pub(super) fn is_waiting(&self) -> bool {
        self.awaited & self.reads.occupied() & !self.reads.ready() != 0
            || self.wishes.borrow().iter().any(|(_, waits)| *waits)
    }

    pub(super) fn next_io(&mut self) -> Option<FlashIo> {
        self.reads.next_io()
    }

    pub(super) fn finish_io(
        &mut self,
        log: &mut FlashLog,
        (io, length): (FlashIo, Option<usize>),
        turns: &Turns,
        now: Seconds,
    ) {
        if let (slot, Err(fault)) = self.reads.finish(io, length) {
            log.discard(self.reads.place(slot), fault, turns, now);
            self.reads.free(slot);
        }
    }
}
