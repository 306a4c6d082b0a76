//! The flash tier of one shard: decides which records it accepts and which segments it frees, and
//! passes each I/O to the part that it belongs to.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::FlashShared;
use super::cleaner::Cleaner;
use super::entry::{Entry, FlashPlace};
use super::index::FlashIndex;
use super::io::{FlashIo, Origin};
use super::lateness::{Lateness, elapsed};
use super::layout::SEGMENTS_FEW;
use super::loads::{FlashRequest, Loads, Purpose, Returning};
use super::log::FlashLog;
use super::segments::{Loss, Losses, Segment, SegmentState};
use super::walks::{Ahead, Walked, Walks};
use super::wear::Allowance;
use super::writer::class_of;
use crate::hash::{KeyHash, ShardId};
use crate::marks::CopyMark;
use crate::record::{RecordView, exported};
use crate::time::{Now, Seconds};
use crate::turn::Turns;
use crate::version::Version;

/// One in this many segments is kept free or being freed.
const FREE_SHARE: usize = 64;
/// Cleaning has to free at least a twentieth of a segment.
const LIVE_SHARE_MAX: f64 = 0.95;
/// Pages of the index that a turn sweeps, and while demotion waits for the sweep.
const SWEEP_PAGES: usize = 8;
const SWEEP_PAGES_URGENT: usize = 64;
/// At most this much of the time between two polls counts as a wait for the disk. A waiting worker
/// polls more often, so a longer time means that the process was paused.
const POLL_GAP_MAX: Duration = Duration::from_millis(20);

/// Whether freeing the next segment can wait. With few segments, an empty one wastes much space.
fn has_time(log: &FlashLog) -> bool {
    let segment_bytes = log.flash.layout.segment_bytes();
    log.segments.count() as u64 <= SEGMENTS_FEW
        && log.writer.fullest().is_some_and(|filled| filled < segment_bytes / 4 * 3)
}

/// Whether the tier accepts a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// Call [`FlashTier::demote`].
    Ready,
    /// The tier will have room when the disk has caught up.
    Later,
    /// The disk is too slow or failing, the wear limit is reached, or a peer may lack the record.
    Skipped,
    /// Its value is shorter than the setting.
    TooSmall,
    TooLarge,
}

pub(crate) struct FlashTier {
    pub(super) log: FlashLog,
    loads: Loads,
    walks: Walks,
    cleaner: Cleaner,
    lateness: Lateness,
    /// A record has been refused with [`Admission::Later`], and nothing has changed since.
    is_blocked: bool,
    /// Whether a record has asked for room. Until then, a full file keeps all that it has loaded.
    needs_room: bool,
    /// The age of the oldest I/O that demotion depends on, without pauses of the process.
    waited: Duration,
    /// Something has happened that a write, a request or a cursor may have waited for.
    has_advanced: bool,
    /// The time and the flush for which the segments were last checked.
    checked: (Seconds, Version),
    /// Whether to look for a segment to clean.
    may_clean: bool,
    /// [`Segments::opened`](super::segments::Segments::opened) at the last poll.
    opened: u64,
}

impl FlashTier {
    pub(crate) fn new(flash: Arc<FlashShared>, shard: ShardId) -> Self {
        Self {
            loads: Loads::new(flash.read_bytes),
            walks: Walks::new(flash.read_bytes),
            cleaner: Cleaner::new(),
            lateness: Lateness::default(),
            log: FlashLog::new(flash, shard),
            is_blocked: false,
            needs_room: false,
            waited: Duration::ZERO,
            has_advanced: false,
            checked: (Seconds(0), Version::ZERO),
            may_clean: false,
            opened: 0,
        }
    }

    pub(crate) fn find(&self, hash: KeyHash) -> Option<FlashPlace> {
        self.log.flash.find(self.log.shard, hash)
    }

    pub(crate) fn is_current(&self, place: FlashPlace) -> bool {
        self.log.flash.is_current(place)
    }

    pub(crate) fn segment_of(&self, entry: Entry) -> &Segment {
        self.log.segments.of(entry)
    }

    pub(crate) fn records(&self) -> u64 {
        self.log.counters().records.value()
    }

    pub(crate) fn corrupted(&self) -> u64 {
        self.log.counters().corrupted.value()
    }

    /// The records that were removed because they could not be read.
    pub(crate) fn unreadable(&self) -> u64 {
        self.log.counters().unreadable.value() + self.corrupted()
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.lateness.is_stalled()
    }

    pub(crate) fn is_writing(&self) -> bool {
        !self.log.writer.is_idle()
    }

    /// Tells readers and the statistics whether the disk has stalled.
    fn publish_stall(&self, newly_late: u32) {
        let part = self.log.flash.shard(self.log.shard);
        part.is_stalled.store(self.is_stalled(), Ordering::Relaxed);
        part.counters.reads.note_late(newly_late, self.is_stalled());
    }

    pub(crate) fn is_too_small(&self, view: RecordView<'_>) -> bool {
        (view.plain_len() as u64) < self.log.flash.settings.value_bytes_min().into()
    }

    pub(crate) fn index_bytes(&self) -> u64 {
        self.log.index_bytes()
    }

    /// A bit for each dictionary that its records may need.
    pub(crate) fn dictionaries(&self) -> u64 {
        self.log.segments.readable().fold(0, |all, (_, segment)| all | segment.dictionaries)
    }

    /// Decides about a record that memory would evict. The index may use `index_bytes_max`.
    pub(crate) fn admit(
        &mut self,
        view: RecordView<'_>,
        hash: KeyHash,
        index_bytes_max: u64,
        now: Now,
    ) -> Admission {
        if self.is_too_small(view) {
            return Admission::TooSmall;
        }
        let index_bytes = self.log.index_bytes();
        let FlashLog { flash, segments, writer, wear, shard, .. } = &mut self.log;
        let bytes = flash.layout.stored_bytes(view.total());
        if bytes > flash.layout.segment_bytes() {
            return Admission::TooLarge;
        }
        let is_allowed = match wear.allowance() {
            Allowance::All => true,
            Allowance::Fetched => view.fetched(),
            Allowance::Nothing => false,
        };
        if !is_allowed || !FlashIndex::has_room(&flash.shard(*shard).directory, Entry::key_of(hash))
        {
            return Admission::Skipped;
        }
        self.needs_room = true;
        // Cleaning needs the last free segment, and all of it.
        let is_cleaning = self.cleaner.is_running();
        let may_clean = self.may_clean || segments.opened() != self.opened;
        let kept_free = usize::from(is_cleaning || may_clean);
        let has_index_room = index_bytes <= index_bytes_max + index_bytes_max / 8;
        if (has_index_room || !segments.needs_sweep())
            && (segments.free() > 0 || !is_cleaning)
            && writer.prepare(segments, (class_of(view.expiry(), now), bytes), kept_free, now)
        {
            return Admission::Ready;
        }
        let delay = writer.delay(now).max(self.cleaner.delay(now)).unwrap_or_default();
        if delay.min(self.waited) >= Duration::from_millis(flash.options.wait_millis) {
            return Admission::Skipped;
        }
        if !std::mem::replace(&mut self.is_blocked, true) {
            self.log.counters().waits.add(1);
        }
        Admission::Later
    }

    /// Copies a record to flash after [`Admission::Ready`]. Remove it from memory afterwards.
    pub(crate) fn demote(&mut self, view: RecordView<'_>, hash: KeyHash, turns: &Turns, now: Now) {
        let record = (view, exported(view.access(), now.seconds));
        self.log.append(class_of(view.expiry(), now), Entry::key_of(hash), record, (turns, now));
        self.log.counters().demoted.add(1);
    }

    pub(crate) fn count_skipped(&self) {
        self.log.counters().skipped.add(1);
    }

    /// Call this with the key before memory may get a record of it, and with `None` afterwards.
    pub(crate) fn doubt(&self, hash: Option<KeyHash>) {
        self.log.segments.mirror.iter().for_each(|mirror| mirror.doubt(hash.map(Entry::key_of)));
    }

    /// Removes the entry of a key that memory may have by now.
    pub(crate) fn remove(&mut self, entry: Entry, turns: &Turns) {
        self.log.flash.shard(self.log.shard).moves.count();
        self.log.remove(entry.key(), turns);
    }

    pub(crate) fn load(&mut self, place: FlashPlace, purpose: Purpose) {
        self.loads.request(place, purpose);
    }

    pub(crate) fn serve(&mut self, request: &mut FlashRequest, turns: &Turns, now: Now) -> bool {
        self.loads.serve(&mut self.log, request, turns, now.seconds)
    }

    /// A record to put into memory. Pass it to [`FlashTier::end_load`] or
    /// [`FlashTier::postpone_load`].
    pub(crate) fn next_returning(&mut self) -> Option<Returning> {
        self.loads.next_returning(&self.log)
    }

    /// Ends a load. If `is_stored`, the record has left flash. Otherwise it stays if it was only
    /// fetched, and is lost if a command needs it.
    pub(crate) fn end_load(&mut self, returning: Returning, is_stored: bool, turns: &Turns) {
        let place = returning.place();
        if is_stored {
            self.log.counters().loaded.add(1);
            self.remove(place.entry, turns);
        } else if returning.purpose() == Purpose::Command && self.is_current(place) {
            self.log.lose(place, Loss::Evicted, turns);
        }
        self.loads.end(returning);
        self.has_advanced = true;
    }

    pub(crate) fn postpone_load(&mut self, returning: Returning) {
        self.loads.postpone(returning);
    }

    /// See [`Walks::ahead`].
    pub(crate) fn ahead(&self, from: u32, is_wanted: impl Fn(Entry, &Segment) -> bool) -> Ahead {
        Walks::ahead(&self.log, from, is_wanted)
    }

    /// See [`Walks::record`].
    pub(crate) fn walked(&self, entry: Entry, waits: bool) -> Option<Walked<'_>> {
        self.walks.record(&self.log, entry, waits)
    }

    /// Visits the live entries from the rank `from` to the end of its page. Returns the next rank.
    pub(crate) fn scan(&self, from: u32, mut visit: impl FnMut(Entry, &Segment)) -> Option<u32> {
        FlashIndex::scan(self.log.directory(), from, |entry| {
            let segment = self.log.segments.of(entry);
            if segment.is_readable() {
                visit(entry, segment);
            }
        })
    }

    /// Makes sure that no record on flash has this mark.
    pub(crate) fn void_mark(&mut self, mark: CopyMark, now: Now) {
        let FlashLog { writer, segments, .. } = &mut self.log;
        let is_open = |segment: &Segment| segment.state == SegmentState::Open;
        if segments.readable().any(|(_, segment)| is_open(segment) && segment.marks.has(mark)) {
            writer.close_all(segments, now);
        }
        segments.void_mark(mark);
    }

    /// Starts to write all buffers, however full they are.
    pub(crate) fn write_buffers(&mut self, now: Now) {
        self.log.writer.write_all(&mut self.log.segments, now);
    }

    /// Drops the segments that have expired or were flushed. Cost: a comparison, unless a second
    /// has passed or there was a flush.
    pub(crate) fn check_segments(&mut self, flushed: Version, now: Now) {
        let (seconds, before) = self.checked;
        if seconds >= now.seconds && before == flushed {
            return;
        }
        self.checked = (now.seconds, flushed);
        let log = &mut self.log;
        log.segments.drop_ended(flushed, now);
        log.wear.tick(now.seconds);
        let newly_late = self.lateness.tick(now.seconds);
        self.publish_stall(newly_late);
        (self.may_clean, self.has_advanced) = (true, true);
    }

    /// Starts reads, and does a bounded amount of cleaning and sweeping. Returns whether work is
    /// left that does not wait for the disk.
    pub(crate) fn poll(
        &mut self,
        flushed: Version,
        index_bytes_max: u64,
        turns: &Turns,
        now: Now,
    ) -> bool {
        self.check_segments(flushed, now);
        let log = &mut self.log;
        self.has_advanced |= self.loads.poll(log, turns, now.seconds);
        self.has_advanced |= self.walks.poll(log, turns, now.seconds);
        let has_cleaned = self.cleaner.step(log, flushed, turns, now);
        log.sweep(if self.is_blocked { SWEEP_PAGES_URGENT } else { SWEEP_PAGES }, turns);
        log.writer.forget_dropped(&log.segments);
        let has_freed = log.segments.recycle(turns);
        self.may_clean |= has_cleaned || has_freed;
        self.has_advanced |=
            has_cleaned || has_freed || self.is_blocked && log.segments.needs_sweep();
        self.free_segments(flushed, index_bytes_max, turns, now);
        self.is_blocked &= !self.has_advanced;
        let index_bytes = self.log.index_bytes();
        let FlashLog { flash, shard, index, segments, wear, .. } = &mut self.log;
        let part = flash.shard(*shard);
        let has_retired = index.recycle(&part.directory, turns);
        part.counters.index_bytes.set(index_bytes);
        part.counters.paused_shards.set(wear.is_paused().into());
        let is_limited = !wear.is_paused() && wear.allowance() != Allowance::All;
        part.counters.limited_shards.set(is_limited.into());
        has_retired || segments.has_retired() || segments.needs_sweep()
    }

    /// Starts to clean a segment, or drops the oldest ones, if few are free or the index is too
    /// large.
    fn free_segments(&mut self, flushed: Version, index_bytes_max: u64, turns: &Turns, now: Now) {
        let log = &mut self.log;
        let reserve = (log.segments.count() / FREE_SHARE).max(2);
        if log.index_bytes() > index_bytes_max && !log.segments.needs_sweep() {
            let excess = log.segments.readable().count().div_ceil(2 * FREE_SHARE);
            (0..excess).for_each(|_| _ = log.segments.drop_oldest());
        }
        let available = |log: &FlashLog| log.segments.free() + log.segments.freeing();
        let opened = log.segments.opened();
        self.may_clean |= std::mem::replace(&mut self.opened, opened) != opened;
        if self.cleaner.is_running() || available(log) > reserve {
            return;
        }
        if log.segments.free() > 0
            && std::mem::take(&mut self.may_clean)
            && log.wear.allowance() == Allowance::All
            && let Some((segment, live_share)) = log.segments.sparsest(now)
            && live_share < f64::from(log.flash.settings.live_share_max()).min(LIVE_SHARE_MAX)
        {
            self.cleaner.start(log, segment);
            self.cleaner.step(log, flushed, turns, now);
        } else if self.needs_room
            && available(log) < reserve / 2
            && (self.is_blocked || !has_time(log))
        {
            // One sweep serves several segments of a large file.
            while available(log) < (reserve - reserve / 4).min(reserve - 1)
                && log.segments.drop_oldest()
            {}
        }
    }

    pub(crate) fn next_io(&mut self) -> Option<FlashIo> {
        let io = self.loads.next_io().or_else(|| self.log.writer.next_io());
        let io = io.or_else(|| self.cleaner.next_io()).or_else(|| self.walks.next_io())?;
        self.log.counters().reads.note_started(&io);
        Some(self.lateness.start(io))
    }

    pub(crate) fn finish_io(
        &mut self,
        io: FlashIo,
        length: Option<usize>,
        turns: &Turns,
        now: Now,
    ) {
        self.lateness.finish(&io);
        self.publish_stall(0);
        let log = &mut self.log;
        let is_complete = length == Some(io.length as usize);
        log.counters().reads.note_finished();
        if is_complete {
            log.wear.note_success();
        }
        match io.origin {
            Origin::Load => self.loads.finish_io(log, (io, length), turns, now.seconds),
            Origin::Walk => self.walks.finish_io(log, (io, length), turns, now.seconds),
            Origin::Cleaner => self.cleaner.finish_io(log, (io, length), now),
            Origin::Writer => {
                match is_complete {
                    true => log.counters().written_bytes.add(io.length.into()),
                    false => log.note_error(now.seconds),
                }
                log.writer.finish(&mut log.segments, io, is_complete);
            }
            Origin::Reader => panic!("the read of a reader was returned to a shard"),
        }
        self.has_advanced = true;
    }

    /// Whether a write that was told to try again should wait until the tier has advanced.
    pub(crate) fn is_waiting(&self) -> bool {
        self.is_blocked || !self.loads.is_empty() && !self.is_stalled()
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Ends the wait of demotion if the disk has become too slow to wait for.
    pub(crate) fn review_wait(&mut self, last_poll: Now, now: Now) {
        let delay = self.log.writer.delay(now).max(self.cleaner.delay(now));
        let limit = Duration::from_millis(self.log.flash.options.wait_millis);
        let gap = elapsed(last_poll, now).min(POLL_GAP_MAX);
        self.waited = delay.unwrap_or_default().min(self.waited + gap);
        self.has_advanced |= self.is_blocked && (delay.is_none() || self.waited >= limit);
    }

    pub(crate) fn is_walk_waiting(&self) -> bool {
        self.walks.is_waiting()
    }

    pub(crate) fn take_advanced(&mut self) -> bool {
        std::mem::take(&mut self.has_advanced)
    }

    /// At least the highest version among all records that were evicted.
    pub(crate) fn evicted_version(&self) -> Version {
        self.log.segments.losses.evicted_version
    }

    pub(crate) fn take_losses(&mut self) -> Losses {
        let next = Losses { evicted_version: self.evicted_version(), ..Losses::default() };
        std::mem::replace(&mut self.log.segments.losses, next)
    }

    /// The entries that were lost since the last call.
    pub(crate) fn take_removed(&mut self) -> impl Iterator<Item = (Entry, Loss)> {
        self.log.removed.drain(..)
    }
}
