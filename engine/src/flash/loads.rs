//! Records on their way from flash to memory, and the requests of readers to a record's owner.

use super::entry::FlashPlace;
use super::io::{FlashIo, Origin};
use super::log::FlashLog;
use super::reads::{ReadFault, ReadRecord, Reads};
use crate::hash::ShardId;
use crate::record::RecordView;
use crate::time::Seconds;
use crate::turn::Turns;

/// Further loads are ignored. The write or request that needs one repeats it.
const LOADS_MAX: usize = 128;
/// With this many loads, records are not returned to memory only because they were fetched.
const RECACHES_MAX: usize = 16;

/// What a reader needs from the owner of a record.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Need {
    /// The record is in a write buffer.
    Write,
    Load,
    Removal(ReadFault),
}

/// A request of a [`Reader`](crate::Reader) to the owner of a record on flash. Pass it to
/// [`Shard::serve_flash_request`](crate::Shard::serve_flash_request).
pub struct FlashRequest {
    place: FlashPlace,
    need: Need,
    /// The record, if the reader has it.
    record: Option<ReadRecord>,
    /// The reader's slot that waits for the reply.
    pub(super) slot: Option<usize>,
}

impl FlashRequest {
    pub(super) fn new(
        place: FlashPlace,
        need: Need,
        record: Option<ReadRecord>,
        slot: Option<usize>,
    ) -> Self {
        Self { place, need, record, slot }
    }

    /// The shard that has the record.
    pub fn shard(&self) -> ShardId {
        self.place.shard
    }

    /// Whether it asks to move a record to memory.
    pub fn is_load(&self) -> bool {
        matches!(self.need, Need::Load)
    }

    /// Whether the request must be returned to its reader when it is done.
    pub fn needs_reply(&self) -> bool {
        self.slot.is_some()
    }
}

/// Why a record is loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Purpose {
    /// A client has fetched the record, and may fetch it again.
    Recache,
    /// A command needs it in memory.
    Command,
    /// A follower has lost it, so it must be new in the log.
    Repeat,
}

struct Load {
    place: FlashPlace,
    purpose: Purpose,
    slot: Option<usize>,
    record: Option<ReadRecord>,
}

/// A record that was read, and is to be put into memory.
pub(crate) struct Returning(Load);

impl Returning {
    pub(crate) fn place(&self) -> FlashPlace {
        self.0.place
    }

    pub(crate) fn purpose(&self) -> Purpose {
        self.0.purpose
    }

    pub(crate) fn view(&self) -> RecordView<'_> {
        self.0.record.as_ref().expect("it has been read").view()
    }
}

pub(super) struct Loads {
    reads: Reads,
    pending: Vec<Load>,
}

impl Loads {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self { reads: Reads::new(Origin::Load, bytes_max), pending: Vec::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Adds a load, unless the record has one.
    pub(super) fn request(&mut self, place: FlashPlace, purpose: Purpose) {
        self.add(Load { place, purpose, slot: None, record: None });
    }

    fn add(&mut self, load: Load) {
        let limit = if load.purpose == Purpose::Recache { RECACHES_MAX } else { LOADS_MAX };
        match self.pending.iter().position(|other| other.place == load.place) {
            Some(at) => self.pending[at].purpose = self.pending[at].purpose.max(load.purpose),
            None if self.pending.len() < limit => self.pending.push(load),
            None => {}
        }
    }

    /// Works on a reader's request. Returns true when it is done.
    pub(super) fn serve(
        &mut self,
        log: &mut FlashLog,
        request: &mut FlashRequest,
        turns: &Turns,
        now: Seconds,
    ) -> bool {
        let place = request.place;
        let (segment, offset) = log.flash.layout.split(place.entry.address());
        match request.need {
            _ if !log.flash.is_current(place) => {}
            Need::Removal(fault) => log.discard(place, fault, turns, now),
            // The reader's lookup then misses.
            _ if log.flash.is_stalled(log.shard) => {}
            Need::Write if log.flash.is_written(place) => {}
            Need::Write if log.writer.buffered(segment, offset).is_none() => return false,
            Need::Write | Need::Load => {
                let waits = request.needs_reply();
                let purpose = if waits { Purpose::Command } else { Purpose::Recache };
                self.add(Load { place, purpose, slot: None, record: request.record.take() });
                return !waits;
            }
        }
        true
    }

    /// Starts reads, and ends the loads whose records have moved or cannot be read. Returns whether
    /// one has ended.
    pub(super) fn poll(&mut self, log: &mut FlashLog, turns: &Turns, now: Seconds) -> bool {
        let (before, reads) = (self.pending.len(), &mut self.reads);
        self.pending.retain_mut(|load| {
            if load.slot.is_none() && load.record.is_none() {
                let started = match log.flash.is_current(load.place) {
                    true => log.start_read(reads, load.place, (true, !0), now),
                    false => return false,
                };
                match started {
                    Ok(slot) => load.slot = slot,
                    Err(fault) => {
                        log.discard(load.place, fault, turns, now);
                        return false;
                    }
                }
            }
            if let Some(slot) = load.slot.filter(|slot| reads.ready() & 1 << slot != 0) {
                load.record = reads.take(slot);
            }
            true
        });
        self.pending.len() < before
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
            self.pending.retain(|load| load.slot != Some(slot));
        }
    }

    /// The oldest load whose record has been read. Pass it to [`Loads::end`] or
    /// [`Loads::postpone`].
    pub(super) fn next_returning(&mut self, log: &FlashLog) -> Option<Returning> {
        let at = self.pending.iter().position(|load| load.record.is_some())?;
        let returning = Returning(self.pending.remove(at));
        log.segments
            .correct_mark(log.segments.number_of(returning.0.place.entry), returning.view());
        Some(returning)
    }

    pub(super) fn end(&mut self, Returning(load): Returning) {
        load.slot.into_iter().for_each(|slot| self.reads.free(slot));
        load.record.into_iter().for_each(|record| self.reads.recycle(record));
    }

    pub(super) fn postpone(&mut self, Returning(load): Returning) {
        self.pending.insert(0, load);
    }
}
