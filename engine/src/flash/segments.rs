//! The segments of a shard: what each one contains, and when it can be written again.
//!
//! ```text
//! free -> open -> closed -> dropped -> retired -> free
//! ```
//!
//! Dropping a segment clears its salt, which hides its entries at once. It is retired when they
//! have left the index and its writes have completed, and is free when all readers have then ended
//! their turns.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::entry::Entry;
use super::lifetimes::Lifetimes;
use super::stats::SegmentStats;
use super::{FlashShard, FlashShared};
use crate::expiry::ExpirySpan;
use crate::flash::mirror::{Mirror, SEGMENT_BYTES};
use crate::hash::ShardId;
use crate::marks::{CopyMark, Marks};
use crate::record::RecordView;
use crate::stats::Counter;
use crate::time::Now;
use crate::turn::Turns;
use crate::version::Version;

/// The part of a segment that other threads read.
#[derive(Default)]
pub(super) struct SharedSegment {
    /// Random, and new at each use. Zero while the segment has no readable record.
    salt: AtomicU32,
    /// Records before this offset are on the disk.
    written: AtomicU32,
    pub(super) sequence: Counter,
    /// Bytes of all its records.
    pub(super) filled: Counter,
    /// The sums of [`Entry::bytes`] of all its records, and of the live ones.
    pub(super) added: Counter,
    pub(super) live: Counter,
}

impl SharedSegment {
    pub(super) fn salt(&self) -> Option<u32> {
        Some(self.salt.load(Ordering::Acquire)).filter(|salt| *salt != 0)
    }

    pub(super) fn written(&self) -> u32 {
        self.written.load(Ordering::Acquire)
    }

    pub(super) fn set_written(&self, bytes: u32) {
        self.written.store(bytes, Ordering::Release);
    }

    fn live_share(&self) -> f64 {
        (self.live.value() as f64 / self.added.value().max(1) as f64).min(1.0)
    }

    pub(super) fn stats(&self) -> SegmentStats {
        if self.salt().is_none() {
            return SegmentStats::default();
        }
        let filled_bytes = self.filled.value();
        let live_bytes = (filled_bytes as f64 * self.live_share()) as u64;
        SegmentStats { sequence: self.sequence.value(), live_bytes, filled_bytes }
    }
}

/// Why the records of a segment are gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    Expired,
    Flushed,
    /// The files or the index were full.
    Evicted,
    /// A read or write failed.
    Failed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SegmentState {
    Free,
    Open,
    Closed,
    Dropped(Loss),
    /// With its stamp from [`Turns::retire`].
    Retired(u64),
}

/// What the owner knows about a segment without reading it.
#[derive(Clone, Copy)]
pub(crate) struct Segment {
    pub(super) state: SegmentState,
    /// The class of time to live for which it was opened.
    pub(super) class: usize,
    /// Entries of the index that refer to it.
    pub(super) entries: u64,
    pub(super) writes_in_flight: u32,
    pub(super) expiry: ExpirySpan,
    /// Empty for a segment of an earlier process.
    pub(super) lifetimes: Lifetimes,
    pub(super) version_min: Version,
    pub(crate) version_max: Version,
    /// The marks of full copies that count on its records. Any other one is read as zero.
    pub(crate) marks: Marks,
    /// A bit for each dictionary of its records.
    pub(super) dictionaries: u64,
}

impl Segment {
    pub(super) fn new(state: SegmentState, class: usize) -> Self {
        Self {
            state,
            class,
            entries: 0,
            writes_in_flight: 0,
            expiry: ExpirySpan::EMPTY,
            lifetimes: Lifetimes::default(),
            version_min: Version(u64::MAX),
            version_max: Version::ZERO,
            marks: Marks::default(),
            dictionaries: 0,
        }
    }

    pub(super) fn is_readable(&self) -> bool {
        matches!(self.state, SegmentState::Open | SegmentState::Closed)
    }

    /// Whether none of its records has expired or was flushed.
    pub(crate) fn is_all_alive(&self, flushed: Version, now: Now) -> bool {
        self.version_min > flushed && self.expiry.overdue_seconds(now).is_none()
    }

    /// Why none of its records is alive, if that is so.
    fn end(&self, flushed: Version, now: Now) -> Option<Loss> {
        match self.version_max <= flushed {
            _ if self.expiry.is_empty() => None,
            true => Some(Loss::Flushed),
            false => self.expiry.is_past(now).then_some(Loss::Expired),
        }
    }
}

/// The records that flash has lost since the shard last counted them.
#[derive(Default)]
pub(crate) struct Losses {
    pub(crate) evicted: u64,
    /// Expired or flushed.
    pub(crate) reclaimed: u64,
    /// At least the highest version among them.
    pub(crate) version: Version,
    /// At least the highest version that was ever evicted. Counting the losses does not reset it.
    pub(crate) evicted_version: Version,
}

impl Losses {
    pub(super) fn add(&mut self, loss: Loss, records: u64, version: Version) {
        match loss {
            Loss::Evicted | Loss::Failed => {
                self.evicted += records;
                self.evicted_version = self.evicted_version.max(version);
            }
            Loss::Expired | Loss::Flushed => self.reclaimed += records,
        }
        self.version = self.version.max(version);
    }
}

pub(super) struct Segments {
    pub(super) flash: Arc<FlashShared>,
    pub(super) shard: ShardId,
    all: Vec<Segment>,
    free: VecDeque<u32>,
    /// Dropped and retired segments.
    freeing: Vec<u32>,
    opened: u64,
    pub(super) losses: Losses,
    pub(super) mirror: Option<Mirror>,
}

impl Segments {
    pub(super) fn new(flash: Arc<FlashShared>, shard: ShardId) -> Self {
        // Alternates between the files, so that their disks share the work.
        let mut order = Vec::new();
        for count in flash.layout.segments_per_file().iter().map(|count| u64::from(*count)) {
            let first = order.len() as u64;
            order.extend((0..count).map(|at| ((at << 32) / count, (first + at) as u32)));
        }
        order.sort_unstable();
        let all = vec![Segment::new(SegmentState::Free, 0); order.len()];
        let free = order.into_iter().map(|(_, number)| number).collect();
        Self {
            flash,
            shard,
            all,
            free,
            freeing: Vec::new(),
            opened: 0,
            mirror: None,
            losses: Losses::default(),
        }
    }

    pub(super) fn part(&self) -> &FlashShard {
        self.flash.shard(self.shard)
    }

    pub(super) fn shared(&self, number: u32) -> &SharedSegment {
        &self.part().segments[number as usize]
    }

    pub(super) fn get(&self, number: u32) -> &Segment {
        &self.all[number as usize]
    }

    pub(super) fn get_mut(&mut self, number: u32) -> &mut Segment {
        &mut self.all[number as usize]
    }

    pub(super) fn number_of(&self, entry: Entry) -> u32 {
        self.flash.layout.split(entry.address()).0
    }

    pub(super) fn of(&self, entry: Entry) -> &Segment {
        self.get(self.number_of(entry))
    }

    pub(super) fn readable(&self) -> impl Iterator<Item = (u32, &Segment)> {
        (0..).zip(&self.all).filter(|(_, segment)| segment.is_readable())
    }

    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    /// Grows whenever a segment is opened.
    pub(super) fn opened(&self) -> u64 {
        self.opened
    }

    pub(super) fn free(&self) -> usize {
        self.free.len()
    }

    pub(super) fn freeing(&self) -> usize {
        self.freeing.len()
    }

    /// Whether the index has entries of dropped segments.
    pub(super) fn needs_sweep(&self) -> bool {
        self.freeing.iter().any(|number| self.get(*number).entries > 0)
    }

    pub(super) fn open(&mut self, class: usize) -> Option<u32> {
        let number = self.free.pop_front()?;
        let unique = [self.opened + 1, self.shard.0.into()].map(u64::to_le_bytes);
        let salt = xxh3_64_with_seed(unique.as_flattened(), self.flash.options.identity) as u32;
        self.begin(number, Segment::new(SegmentState::Open, class), salt.max(1), self.opened + 1);
        self.part().counters.segments_opened.add(1);
        Some(number)
    }

    /// Makes a segment readable. It has no entries yet.
    pub(super) fn begin(&mut self, number: u32, segment: Segment, salt: u32, sequence: u64) {
        self.opened = self.opened.max(sequence);
        *self.get_mut(number) = segment;
        let shared = self.shared(number);
        [&shared.filled, &shared.added, &shared.live].iter().for_each(|bytes| bytes.set(0));
        shared.sequence.set(sequence);
        shared.set_written(0);
        shared.salt.store(salt, Ordering::Release);
    }

    /// Call this after [`Segments::begin`] for segments of an earlier process.
    pub(super) fn update_free(&mut self) {
        self.free.retain(|number| self.all[*number as usize].state == SegmentState::Free);
    }

    /// Accounts for a record that was appended, and for its entry.
    pub(super) fn add_record(&mut self, entry: Entry, view: RecordView<'_>, stored_bytes: u32) {
        let number = self.number_of(entry);
        let segment = self.get_mut(number);
        segment.expiry.include(view.expiry());
        segment.version_min = segment.version_min.min(view.version());
        segment.version_max = segment.version_max.max(view.version());
        segment.marks.add(CopyMark(view.mark()));
        segment.dictionaries |= view.packed_head().map_or(0, |head| 1 << head.dictionary);
        self.shared(number).filled.add(stored_bytes.into());
        self.shared(number).added.add(entry.bytes().into());
        self.add_entry(entry);
        self.mirror.iter_mut().for_each(|mirror| mirror.add(number, entry));
    }

    /// The description of a segment in the format of `saved.rs`.
    pub(super) fn saved(&self, number: u32) -> [u64; SEGMENT_BYTES / 8] {
        let (segment, shared) = (self.get(number), self.shared(number));
        let (pair, expiry) = (
            |low: u32, high: u32| u64::from(high) << 32 | u64::from(low),
            segment.expiry.to_words(),
        );
        [
            pair(number, shared.salt().unwrap_or(0)),
            pair(shared.written(), segment.class as u32),
            pair(expiry[0], expiry[1]),
            pair(expiry[2], expiry[3]),
            shared.sequence.value(),
            shared.filled.value(),
            shared.added.value(),
            segment.version_min.0,
            segment.version_max.0,
        ]
    }

    pub(super) fn add_entry(&mut self, entry: Entry) {
        let number = self.number_of(entry);
        self.get_mut(number).entries += 1;
        self.shared(number).live.add(entry.bytes().into());
        self.part().counters.records.add(1);
    }

    /// Accounts for an entry that has left the index.
    pub(super) fn remove_entry(&mut self, entry: Entry) {
        let number = self.number_of(entry);
        self.get_mut(number).entries -= 1;
        self.mirror.iter().for_each(|mirror| mirror.remove(number, entry));
        if self.get(number).is_readable() {
            self.shared(number).live.sub(entry.bytes().into());
            self.part().counters.records.sub(1);
            self.drop_if_empty(number);
        }
    }

    pub(super) fn close(&mut self, number: u32) {
        if self.get(number).state == SegmentState::Open {
            self.get_mut(number).state = SegmentState::Closed;
            self.drop_if_empty(number);
        }
    }

    fn drop_if_empty(&mut self, number: u32) {
        if self.get(number).state == SegmentState::Closed && self.get(number).entries == 0 {
            self.drop(number, Loss::Expired);
        }
    }

    /// Hides the records of a segment, unless that has been done.
    pub(super) fn drop(&mut self, number: u32, loss: Loss) {
        let Segment { entries, version_max, .. } = *self.get(number);
        if !self.get(number).is_readable() {
            return;
        }
        self.mirror.iter_mut().for_each(|mirror| mirror.clear(number));
        let (shared, counters) = (self.shared(number), &self.part().counters);
        let is_eviction = entries > 0 && matches!(loss, Loss::Evicted | Loss::Failed);
        counters.records.sub(entries);
        if is_eviction {
            counters.evicted.add(entries);
            counters.evicted_bytes.add(shared.stats().live_bytes);
            counters.segments_evicted.add(1);
        } else {
            counters.segments_reclaimed.add(1);
        }
        shared.salt.store(0, Ordering::Release);
        if entries > 0 {
            self.losses.add(loss, entries, version_max);
        }
        self.get_mut(number).state = SegmentState::Dropped(loss);
        self.freeing.push(number);
    }

    /// Drops the segments whose records have all expired or were flushed.
    pub(super) fn drop_ended(&mut self, flushed: Version, now: Now) {
        for number in 0..self.all.len() as u32 {
            if let Some(loss) = self.get(number).end(flushed, now) {
                self.drop(number, loss);
            }
        }
    }

    /// Drops the oldest segment, an open one only if there is no other. Returns false if all are
    /// free or being freed.
    pub(super) fn drop_oldest(&mut self) -> bool {
        let age = |(number, segment): &(u32, &Segment)| {
            (segment.state == SegmentState::Open, self.shared(*number).sequence.value())
        };
        let oldest = self.readable().min_by_key(age).map(|(number, _)| number);
        oldest.inspect(|number| self.drop(*number, Loss::Evicted)).is_some()
    }

    /// The segment on the disk with the lowest share of live bytes, and that share. It assumes
    /// that records are overwritten regardless of their expiry.
    pub(super) fn sparsest(&self, now: Now) -> Option<(u32, f64)> {
        let is_written =
            |it: &Segment| it.state == SegmentState::Closed && it.writes_in_flight == 0;
        let written = self.readable().filter(|(_, segment)| is_written(segment));
        let shares = written.map(|(number, segment)| {
            let (shared, expired) = (self.shared(number), segment.lifetimes.expired_bytes(now));
            let expired_share = expired as f64 / shared.added.value().max(1) as f64;
            // A restart closes segments early, and cleaning frees their empty part. A smaller gap
            // may be left by large records, and would return after cleaning.
            let filled =
                shared.filled.value() as f64 / f64::from(self.flash.layout.segment_bytes());
            let filled_share = if filled < 0.5 { filled } else { 1.0 };
            (number, filled_share * shared.live_share() * (1.0 - expired_share))
        });
        shares.min_by(|one, other| one.1.total_cmp(&other.1))
    }

    /// Removes a mark from all records. No segment with the mark may be open.
    pub(super) fn void_mark(&mut self, mark: CopyMark) {
        for segment in self.all.iter_mut().filter(|segment| segment.marks.has(mark)) {
            segment.marks.remove(mark);
            segment.marks.add(CopyMark(0));
        }
    }

    /// Clears the mark of a record that was read from this segment, if it no longer counts.
    pub(super) fn correct_mark(&self, number: u32, view: RecordView<'_>) {
        if !self.get(number).marks.has(CopyMark(view.mark())) {
            view.set_mark(0);
        }
    }

    /// Retires and frees segments. Returns whether one has become free.
    pub(super) fn recycle(&mut self, turns: &Turns) -> bool {
        let before = self.free.len();
        self.freeing.retain(|number| {
            let segment = &mut self.all[*number as usize];
            let is_unused = segment.entries == 0 && segment.writes_in_flight == 0;
            if is_unused && matches!(segment.state, SegmentState::Dropped(_)) {
                segment.state = SegmentState::Retired(turns.retire());
            }
            if matches!(segment.state, SegmentState::Retired(stamp) if turns.passed(stamp)) {
                segment.state = SegmentState::Free;
                self.free.push_back(*number);
            }
            segment.state != SegmentState::Free
        });
        self.free.len() > before
    }

    /// Whether a segment waits only for the turns of readers.
    pub(super) fn has_retired(&self) -> bool {
        self.freeing.iter().any(|it| matches!(self.get(*it).state, SegmentState::Retired(_)))
    }
}
