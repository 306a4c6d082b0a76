//! A shard's records on flash: keeps the index, the segments and the write buffers consistent.

use std::sync::Arc;

use super::FlashShared;
use super::entry::{Entry, EntryKey, FlashPlace};
use super::index::{Directory, FlashIndex};
use super::reads::{ReadFault, Reads, SlotMask};
use super::segments::{Loss, SegmentState, Segments};
use super::stats::FlashCounters;
use super::wear::Wear;
use super::writer::Writer;
use crate::hash::ShardId;
use crate::record::RecordView;
use crate::time::{Now, Seconds};
use crate::turn::Turns;

/// A step of the sweep ends after the page in which it has removed this many entries.
const SWEEP_REMOVALS: usize = 2048;

pub(super) struct FlashLog {
    pub(super) flash: Arc<FlashShared>,
    pub(super) shard: ShardId,
    pub(super) index: FlashIndex,
    pub(super) segments: Segments,
    pub(super) writer: Writer,
    pub(super) wear: Wear,
    /// The entries that were lost since the shard last took this list.
    pub(super) removed: Vec<(Entry, Loss)>,
    /// The rank at which the sweep continues.
    swept_to: u32,
}

impl FlashLog {
    pub(super) fn new(flash: Arc<FlashShared>, shard: ShardId) -> Self {
        let segments = Segments::new(Arc::clone(&flash), shard);
        let per_day = flash.options.write_bytes_per_day;
        Self {
            index: FlashIndex::new(&flash.shard(shard).directory),
            writer: Writer::new(&segments),
            wear: Wear::new(per_day.map(|bytes| bytes / flash.shards.len() as u64)),
            removed: Vec::new(),
            swept_to: 0,
            segments,
            flash,
            shard,
        }
    }

    pub(super) fn directory(&self) -> &Directory {
        &self.flash.shard(self.shard).directory
    }

    pub(super) fn counters(&self) -> &FlashCounters {
        &self.flash.shard(self.shard).counters
    }

    /// The memory of the index and of its mirror.
    pub(super) fn index_bytes(&self) -> u64 {
        self.index.bytes() + self.segments.mirror.as_ref().map_or(0, |mirror| mirror.bytes)
    }

    /// Appends a record after [`Writer::prepare`], and points its key's entry to it.
    pub(super) fn append(
        &mut self,
        class: usize,
        key: EntryKey,
        (view, access): (RecordView<'_>, u32),
        (turns, now): (&Turns, Now),
    ) {
        let entry = self.writer.append(&mut self.segments, class, key, (view, access));
        let segment = self.segments.get_mut(self.segments.number_of(entry));
        segment.lifetimes.add(view.expiry(), entry.bytes(), now);
        self.wear.spend(self.flash.layout.stored_bytes(view.total()));
        let directory = &self.flash.shard(self.shard).directory;
        match directory.find(key) {
            Some(old) => {
                self.index.replace(directory, entry);
                self.segments.remove_entry(old);
            }
            None => self.index.insert(directory, entry, turns),
        }
    }

    pub(super) fn remove(&mut self, key: EntryKey, turns: &Turns) {
        let directory = &self.flash.shard(self.shard).directory;
        if let Some(entry) = directory.find(key) {
            self.segments.remove_entry(entry);
            self.index.remove(directory, key, turns);
        }
    }

    /// Removes a record that cannot be read, unless it has moved or is gone.
    pub(super) fn discard(
        &mut self,
        place: FlashPlace,
        fault: ReadFault,
        turns: &Turns,
        now: Seconds,
    ) {
        if !self.flash.is_current(place) {
            return;
        }
        match fault {
            ReadFault::Mismatch => self.counters().corrupted.add(1),
            ReadFault::Unreadable => {
                self.counters().unreadable.add(1);
                self.note_error(now);
            }
        }
        self.lose(place, Loss::Failed, turns);
    }

    /// Removes a record that no write has replaced or deleted.
    pub(super) fn lose(&mut self, place: FlashPlace, loss: Loss, turns: &Turns) {
        let version = self.segments.of(place.entry).version_max;
        self.segments.losses.add(loss, 1, version);
        self.removed.push((place.entry, loss));
        self.remove(place.entry.key(), turns);
    }

    pub(super) fn note_error(&mut self, now: Seconds) {
        self.counters().errors.add(1);
        self.wear.note_error(now);
    }

    /// Removes the entries of dropped segments from up to `pages` pages of the index.
    pub(super) fn sweep(&mut self, pages: usize, turns: &Turns) {
        let first = self.removed.len();
        for _ in 0..pages {
            if !self.segments.needs_sweep() || self.removed.len() - first >= SWEEP_REMOVALS {
                return;
            }
            let (directory, done) = (&self.flash.shard(self.shard).directory, self.removed.len());
            let next = FlashIndex::scan(directory, self.swept_to, |entry| {
                if let SegmentState::Dropped(loss) = self.segments.of(entry).state {
                    self.removed.push((entry, loss));
                }
            });
            self.swept_to = next.unwrap_or(0);
            (done..self.removed.len()).for_each(|at| self.remove(self.removed[at].0.key(), turns));
        }
    }

    /// Starts the owner's read of a record, or copies it from its write buffer. Returns the slot,
    /// or `None` if the caller has to try again later. The last arguments are those of
    /// [`Reads::reserve`].
    pub(super) fn start_read(
        &self,
        reads: &mut Reads,
        place: FlashPlace,
        (is_urgent, kept): (bool, SlotMask),
        now: Seconds,
    ) -> Result<Option<usize>, ReadFault> {
        let (segment, offset) = self.flash.layout.split(place.entry.address());
        let buffered = self.writer.buffered(segment, offset);
        if buffered.is_none() && !self.flash.is_written(place) {
            return Ok(None);
        }
        let sized = Reads::sized(&self.flash, place);
        let Some(slot) = reads.reserve(sized, is_urgent, kept, now) else { return Ok(None) };
        let started = match buffered {
            Some(bytes) => reads.copy(slot, bytes),
            None => reads.start(&self.flash, slot).then_some(()).ok_or(ReadFault::Unreadable),
        };
        started.map(|()| Some(slot)).inspect_err(|_| reads.free(slot))
    }
}
