//! Frees a sparse segment: reads it in order, and appends its live records again.

use std::time::Duration;

use super::entry::Entry;
use super::io::{FlashBuffer, FlashIo, Origin, SpareBuffers};
use super::lateness::elapsed;
use super::log::FlashLog;
use super::options::FLASH_BLOCK_BYTES;
use super::seal::{SEAL_BYTES, SEALED_HEADER_BYTES, sealed_length};
use super::segments::Loss;
use crate::record::RecordView;
use crate::time::Now;
use crate::turn::Turns;
use crate::version::Version;

/// The bytes of one read, unless a record is longer. One step processes them.
const CHUNK_BYTES: u32 = 256 * 1024;

/// A part of the segment that has been read.
struct Chunk {
    buffer: FlashBuffer,
    start: u32,
    end: u32,
}

struct Job {
    segment: u32,
    salt: u32,
    /// The offset of the next record.
    offset: u32,
    chunk: Option<Chunk>,
    /// When the read of the next chunk was started.
    reading_since: Option<Now>,
}

/// How the work on a chunk has ended.
enum Stop {
    /// The next chunk must have at least this many bytes after the job's offset.
    NeedsBytes(u32),
    /// No write buffer or segment is available.
    NeedsRoom,
}

pub(super) struct Cleaner {
    job: Option<Job>,
    /// Number of the latest read.
    reads: u64,
    unsent: Option<FlashIo>,
    spare: SpareBuffers,
}

impl Cleaner {
    pub(super) fn new() -> Self {
        Self { job: None, reads: 0, unsent: None, spare: SpareBuffers::new(CHUNK_BYTES.into()) }
    }

    pub(super) fn is_running(&self) -> bool {
        self.job.is_some()
    }

    /// The time that the read in flight has taken.
    pub(super) fn delay(&self, now: Now) -> Option<Duration> {
        Some(elapsed(self.job.as_ref()?.reading_since?, now))
    }

    /// Starts with a closed segment that has been written. Its records need one free segment.
    pub(super) fn start(&mut self, log: &FlashLog, segment: u32) {
        let salt = log.segments.shared(segment).salt().expect("a closed segment is readable");
        self.job = Some(Job { segment, salt, offset: 0, chunk: None, reading_since: None });
    }

    /// Processes the chunk that has been read, and asks for the next. Returns whether the job has
    /// ended.
    pub(super) fn step(
        &mut self,
        log: &mut FlashLog,
        flushed: Version,
        turns: &Turns,
        now: Now,
    ) -> bool {
        let Some(job) = &mut self.job else { return false };
        let written = log.segments.shared(job.segment).written();
        let stop = match job.reading_since {
            _ if !job.is_needed(log) => return self.end(log),
            Some(_) => return false,
            None => job.copy_records(log, flushed, turns, now),
        };
        let bytes = match stop {
            Stop::NeedsBytes(bytes) if job.is_needed(log) && job.offset + bytes <= written => bytes,
            Stop::NeedsRoom if log.writer.delay(now).is_some() || log.segments.freeing() > 0 => {
                return false;
            }
            Stop::NeedsBytes(_) | Stop::NeedsRoom => return self.end(log),
        };
        job.chunk.take().into_iter().for_each(|chunk| self.spare.put(chunk.buffer));
        let start = job.offset / FLASH_BLOCK_BYTES * FLASH_BLOCK_BYTES;
        let end = (job.offset + bytes).next_multiple_of(FLASH_BLOCK_BYTES).max(start + CHUNK_BYTES);
        let length = end.min(written) - start;
        let Some(buffer) = self.spare.take(length) else { return self.end(log) };
        let position = log.flash.layout.position(log.shard, job.segment, start);
        self.reads += 1;
        job.reading_since = Some(now);
        self.unsent = Some(FlashIo::new((Origin::Cleaner, self.reads), position, buffer, length));
        false
    }

    /// Drops the segment with the records that it still has. Returns true.
    fn end(&mut self, log: &mut FlashLog) -> bool {
        self.unsent = None;
        let Some(job) = self.job.take() else { return true };
        if job.is_needed(log) {
            log.counters().not_rescued.add(log.segments.get(job.segment).entries);
            log.segments.drop(job.segment, Loss::Failed);
        }
        job.chunk.into_iter().for_each(|chunk| self.spare.put(chunk.buffer));
        true
    }

    pub(super) fn next_io(&mut self) -> Option<FlashIo> {
        self.unsent.take()
    }

    pub(super) fn finish_io(
        &mut self,
        log: &mut FlashLog,
        (io, length): (FlashIo, Option<usize>),
        now: Now,
    ) {
        let is_awaited = |job: &&mut Job| job.reading_since.is_some() && io.number == self.reads;
        let Some(job) = self.job.as_mut().filter(is_awaited) else {
            return self.spare.put(io.buffer);
        };
        let start = job.offset / FLASH_BLOCK_BYTES * FLASH_BLOCK_BYTES;
        job.chunk = Some(Chunk { buffer: io.buffer, start, end: start + io.length });
        job.reading_since = None;
        if length != Some(io.length as usize) {
            log.note_error(now.seconds);
            self.end(log);
        }
    }
}

impl Job {
    /// Whether the segment has not been dropped, as it is when its last record is gone.
    fn is_needed(&self, log: &FlashLog) -> bool {
        log.segments.shared(self.segment).salt() == Some(self.salt)
    }

    fn copy_records(
        &mut self,
        log: &mut FlashLog,
        flushed: Version,
        turns: &Turns,
        now: Now,
    ) -> Stop {
        while let Some(chunk) = self.chunk.as_ref().filter(|_| self.is_needed(log)) {
            if self.offset + SEALED_HEADER_BYTES as u32 > chunk.end {
                break;
            }
            let at = (self.offset - chunk.start) as usize;
            let address = log.flash.layout.address(self.segment, self.offset);
            let Some(length) = sealed_length(&chunk.buffer.bytes()[at..], self.salt, address)
            else {
                // The padding at the end of a write buffer, or corruption.
                self.offset = (self.offset + 1).next_multiple_of(FLASH_BLOCK_BYTES);
                continue;
            };
            let bytes = log.flash.layout.stored_bytes(length);
            if bytes > chunk.end - self.offset {
                return Stop::NeedsBytes(bytes);
            }
            let view = chunk.buffer.record(at + SEAL_BYTES);
            if !self.rescue(log, (view, address), flushed, turns, now) {
                return Stop::NeedsRoom;
            }
            self.offset += bytes;
        }
        Stop::NeedsBytes(SEALED_HEADER_BYTES as u32)
    }

    /// Appends a record again if it is live. Returns false if there is no room.
    fn rescue(
        &self,
        log: &mut FlashLog,
        (view, address): (RecordView<'_>, u32),
        flushed: Version,
        turns: &Turns,
        now: Now,
    ) -> bool {
        let hash = view.hash();
        // The segment can also have an older record of the key.
        let place = log.flash.find(log.shard, hash).filter(|it| it.entry.address() == address);
        let Some(place) = place else { return true };
        if view.is_flushed(flushed) || view.expiry().is_past(now) {
            let loss = if view.is_flushed(flushed) { Loss::Flushed } else { Loss::Expired };
            log.lose(place, loss, turns);
            return true;
        }
        let class = log.segments.get(self.segment).class;
        let bytes = log.flash.layout.stored_bytes(view.total());
        if !log.writer.prepare(&mut log.segments, (class, bytes), 0, now) {
            return false;
        }
        log.segments.correct_mark(self.segment, view);
        if place.entry.is_fetched() {
            view.set_fetched();
        }
        log.append(class, Entry::key_of(hash), (view, view.access()), (turns, now));
        log.counters().rescued.add(1);
        true
    }
}
