//! Packs records into frames. A large record gets its own frame, and the others are sent in
//! batches. Only short values are copied.

use std::time::Duration;

use ringcache_engine::checksum::crc32c;
use ringcache_engine::limits::LOG_HOLD_PERCENT;
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{LargeRecord, LogCursor, LogStep, Shard, SlotClear, Version};

use super::{LogSender, Phase};
use crate::guarantee::AckMode;
use crate::limits::{IMPORT_LEAD_BYTES, LINK_BATCH_BYTES, LINK_EARLY_BYTES, LINK_FILL_DELAY};
use crate::log_sender::slow_links::SlowLinks;
use crate::wire::frame::{
    self, FLAG_COPY_END, FLAG_IN_PART, FLAG_LZ4, FLAG_REWOUND, FrameKind, HEADER_BYTES,
};
use crate::wire::link_error::LinkError;
use crate::wire::liveness::Moment;
use crate::wire::message::clear_to_bytes;
use crate::wire::usage::push_notes;

/// An unacknowledged frame of records.
pub(super) struct InFlight {
    pub(super) sequence: u64,
    pub(super) bytes: usize,
    /// The cursor at the end of its records.
    pub(super) after: LogCursor,
    /// The shard's change count and the time, if the frame reached the end of the log.
    pub(super) changes: Option<(u64, Duration)>,
    pub(super) ends_copy: bool,
}

/// The part of a turn's bytes that the last step of `cursor` has used up.
pub(super) fn step_cost(cursor: &LogCursor, sent_bytes: usize) -> usize {
    sent_bytes.max(cursor.scan_cost()).max(LINK_BATCH_BYTES / 8)
}

impl LogSender {
    pub(super) fn send_log(
        &mut self,
        shard: &mut Shard,
        moment: Moment,
        turn_bytes: usize,
        out: &mut SendBuffer,
    ) -> Result<bool, LinkError> {
        // The rate limit applies only to the initial copy. If it also applied to new writes, the
        // other end might never catch up.
        self.rate_limiter.take_if(|_| self.cursor.has_read_past());
        let mut left = turn_bytes;
        while left > 0 {
            let room = self.options.window_bytes.saturating_sub(self.in_flight_bytes);
            if room == 0 {
                return Ok(false);
            }
            let before = out.len();
            if self.cursor.has_lost(shard) {
                return Err(LinkError::Lost);
            }
            self.send_usage(shard, moment, out);
            let allowed = self.rate_limiter.as_mut().map(|limiter| limiter.allowance(moment.at));
            self.cursor.limit_past(allowed.unwrap_or(usize::MAX).min(self.copy_allowance(shard)));
            let is_done = self.send_some(shard, moment, left.min(room).min(LINK_BATCH_BYTES), out);
            let past_bytes = self.cursor.past_bytes().min(out.len() - before);
            self.rate_limiter.iter_mut().for_each(|limiter| limiter.note_sent(past_bytes));
            if past_bytes > 0 {
                self.pace.copied_sequence = self.sequence;
            }
            if !self.is_following() && self.cursor.has_read_writes(shard) {
                self.unread.note_read(shard, true);
                self.pace.note_writes_sent(moment.at, shard.bytes_written());
            }
            if is_done || self.cursor.waits_for_flash(shard) {
                return Ok(false);
            }
            left = left.saturating_sub(step_cost(&self.cursor, out.len() - before));
        }
        Ok(true)
    }

    /// Sends the evictions and reads. They go ahead of the records, which need their room.
    fn send_usage(&mut self, shard: &Shard, moment: Moment, out: &mut SendBuffer) {
        let Some(usage) = &mut self.usage else { return };
        usage.repeat(&mut self.cursor, shard, moment.at);
        while let Some(notes) = self.usage.as_mut().and_then(|it| it.read(&mut self.cursor, shard))
        {
            if notes.is_empty() {
                continue;
            }
            let start = frame::open(&mut out.bytes);
            push_notes(notes, &mut out.bytes);
            let (flags, payload) = (self.next_frame(), out.measure_after(start + HEADER_BYTES));
            let bytes = frame::seal_measured(
                &mut out.bytes[start..],
                FrameKind::Usage,
                flags,
                self.sequence,
                payload,
            );
            self.counters.sent_bytes.add(bytes as u64);
            self.note_sent(bytes, flags);
            if self.in_flight_bytes >= self.options.window_bytes {
                return;
            }
        }
    }

    fn copy_allowance(&self, shard: &Shard) -> usize {
        if self.is_following() {
            return usize::MAX;
        }
        let oldest = self.in_flight.front().map(|frame| frame.sequence);
        self.pace.copy_allowance(shard, self.in_flight_bytes, oldest)
    }

    /// Tells the node whether this link keeps up with the writes, and learns that of the others.
    pub(crate) fn share_pace(
        &mut self,
        shard: &Shard,
        at: Duration,
        links: &SlowLinks,
        link: (u128, u16),
    ) {
        if self.sequence == 0 {
            return;
        }
        let lag_bytes = self.unread.bytes(shard) as usize + self.in_flight_bytes;
        if let Some(lags) = self.pace.lag_news(shard, lag_bytes) {
            links.note_lag(link, lags, at);
        }
        if matches!(self.phase, Phase::Copying { .. }) {
            self.pace.is_yielding = links.has_lag(link.0, at);
            let rates = self.pace.measure(at, shard.bytes_written(), self.cursor.has_lost(shard));
            rates.into_iter().for_each(|rates| links.note(link, rates, at));
        }
    }

    /// Reads one batch from the log directly into its frame. Returns true at the end of the log.
    pub(super) fn send_some(
        &mut self,
        shard: &mut Shard,
        moment: Moment,
        bytes: usize,
        out: &mut SendBuffer,
    ) -> bool {
        if let Some(clear) = self.cursor.next_clear(shard) {
            self.send_clear(clear, out);
            return false;
        }
        let start = frame::open(&mut out.bytes);
        out.bytes.extend_from_slice(&Version::ZERO.0.to_le_bytes());
        let records = out.bytes.len();
        let step = match self.sends_in_place() {
            true => self.cursor.read_in_place(shard, moment.now, bytes, out),
            false => self.cursor.read(shard, moment.now, bytes, &mut out.bytes),
        };
        let is_empty = out.bytes.len() == records;
        let (position, is_done) = match step {
            LogStep::CaughtUp(position) => (position, true),
            LogStep::Full | LogStep::Large(_) => (Version::ZERO, false),
        };
        if !is_empty || is_done && (self.owes_position || position != self.last_position) {
            self.send_records(start, position, shard.touched(), out);
            let sent = self.in_flight.back_mut().expect("it was just sent");
            sent.changes = is_done.then(|| (shard.changes(), moment.at));
        } else {
            out.bytes.truncate(start);
            // The other end needs none of the changes: a peer has made them itself.
            if let Some(applied) = self.applied.as_mut().filter(|it| it.0 != shard.changes())
                && is_done
                && self.in_flight.is_empty()
            {
                *applied = (shard.changes(), moment.at);
                self.counters.note_lag(0);
            }
        }
        if let LogStep::Large(large) = step {
            if !is_empty {
                self.include_last_frame_in_rewind();
            }
            self.send_large(large, shard.touched(), out);
        }
        self.is_caught_up = is_done;
        self.unread.note_read(shard, is_done);
        is_done
    }

    /// Whether the values in a batch may stay in the log. The frame's checksum is then derived from
    /// those of the records, so a corrupted record damages its frame each time that it is sent. A
    /// replica gets copies after its first `Nack`, and then rejects only that record. A subscriber
    /// always gets copies, because it cannot request a frame again.
    fn sends_in_place(&self) -> bool {
        !(self.options.compress || self.follower.is_subscriber() || self.has_had_nack)
    }

    /// Completes the frame of records that begins at `start`. `position` is the version up to which
    /// the replica then has everything. If it is zero, more records follow, and these may contain
    /// touches up to `touched`.
    pub(super) fn send_records(
        &mut self,
        start: usize,
        position: Version,
        touched: Version,
        out: &mut SendBuffer,
    ) {
        let mut flags = 0;
        self.owes_position = position == Version::ZERO;
        let number = if self.owes_position { touched } else { position };
        if self.owes_position {
            flags |= FLAG_IN_PART;
        } else {
            self.last_position = position;
            let is_copying = matches!(self.phase, Phase::Copying { .. });
            if is_copying && !self.in_flight.iter().any(|frame| frame.ends_copy) {
                flags |= FLAG_COPY_END;
            }
        }
        let records = start + HEADER_BYTES + size_of::<Version>();
        out.bytes[records - size_of::<Version>()..records].copy_from_slice(&number.0.to_le_bytes());
        let raw_bytes = out.bytes.len() - records;
        let compressed = if self.options.compress {
            self.compression.compress(&out.bytes[records..])
        } else {
            None
        };
        if let Some(compressed) = compressed {
            flags |= FLAG_LZ4;
            out.bytes.truncate(records);
            out.bytes.extend_from_slice(&(raw_bytes as u32).to_le_bytes());
            out.bytes.extend_from_slice(compressed);
        }
        flags |= self.next_frame();
        let payload = out.measure_after(start + HEADER_BYTES);
        let frame = &mut out.bytes[start..];
        let bytes = frame::seal_measured(frame, FrameKind::Records, flags, self.sequence, payload);
        let pinned_bytes = bytes - frame.len();
        self.counters.note_records(raw_bytes + pinned_bytes, bytes);
        self.note_sent(bytes, flags);
    }

    /// Advances the sequence. Returns the flag for the first frame after a rewind, or zero.
    fn next_frame(&mut self) -> u8 {
        self.sequence += 1;
        if std::mem::take(&mut self.is_rewound) { FLAG_REWOUND } else { 0 }
    }

    fn send_clear(&mut self, clear: SlotClear, out: &mut SendBuffer) {
        let flags = self.next_frame();
        self.owes_position = true;
        let payload = clear_to_bytes(clear);
        frame::push(&mut out.bytes, FrameKind::Clear, flags, self.sequence, &payload);
        self.note_sent(HEADER_BYTES + payload.len(), flags);
    }

    /// In asynchronous mode, new writes wait for the acknowledgement of the last batch and then
    /// leave as one batch, as in Nagle's algorithm (RFC 896). The acknowledgement triggers the next
    /// call.
    pub(super) fn collects_writes(&self) -> bool {
        self.is_asynchronous() && self.is_caught_up && self.is_following()
    }

    /// Whether no write waits for the other end.
    pub(crate) fn is_asynchronous(&self) -> bool {
        self.options.guarantee.ack_mode == AckMode::Async || self.follower.is_subscriber()
    }

    /// Whether collected writes wait for the acknowledgement. Long values don't: they would leave
    /// the processor's cache meanwhile, which costs more than another send.
    pub(super) fn awaits_acknowledgement(&self, shard: &Shard) -> bool {
        self.collects_writes()
            && !self.in_flight.is_empty()
            && self.unread.new_extent_bytes(shard) < LINK_EARLY_BYTES
    }

    /// Whether the next batch may wait, because it has only fills. A replica that evicts by itself
    /// could have an older value of their keys.
    pub(super) fn holds_fills(&mut self, shard: &Shard, at: Duration) -> bool {
        let may_wait = self.may_hold_fills
            && self.usage.as_ref().is_some_and(|usage| usage.follows_evictions(shard))
            && self.collects_writes()
            && self.unread.has_only_fills(shard)
            && self.unread.bytes(shard) < LINK_EARLY_BYTES;
        let due = self.fills_due.unwrap_or(at + LINK_FILL_DELAY);
        self.fills_due = Some(due).filter(|due| may_wait && at < *due);
        self.fills_due.is_some()
    }

    /// Whether a write can wait for the next poll. The link's counters must already show a lag,
    /// or they would claim that the other end has that write.
    pub(crate) fn can_ignore_writes(&self, shard: &Shard) -> bool {
        self.awaits_acknowledgement(shard) && self.counters.lag_records() != Some(0)
    }

    /// Whether the other end is a replica that lags so much that imports must wait.
    pub(crate) fn is_outrun(&self, shard: &Shard) -> bool {
        // Old records can go to flash at once, and the log holds them until they are acknowledged.
        let held_max = || (shard.memory_share() * LOG_HOLD_PERCENT / 200).max(IMPORT_LEAD_BYTES);
        let unread_max =
            || held_max().saturating_sub(self.in_flight_bytes as u64).min(IMPORT_LEAD_BYTES);
        self.confirms_writes()
            && !self.follower.is_import()
            && self.unread.bytes(shard) >= unread_max()
    }

    fn note_sent(&mut self, bytes: usize, flags: u8) {
        self.in_flight_bytes += bytes;
        let ends_copy = flags & FLAG_COPY_END != 0;
        let after = self.cursor.clone();
        self.in_flight.push_back(InFlight {
            sequence: self.sequence,
            bytes,
            after,
            changes: None,
            ends_copy,
        });
        self.publish_counters();
    }

    /// The last frame contains the touch of the large record that comes next. The two belong
    /// together, so a rewind to the end of this frame goes back to its start.
    fn include_last_frame_in_rewind(&mut self) {
        let last = self.in_flight.len() - 1;
        let before = last.checked_sub(1).map_or(&self.acked, |index| &self.in_flight[index].after);
        self.in_flight[last].after = before.clone();
    }

    pub(super) fn send_large(
        &mut self,
        large: LargeRecord,
        touched: Version,
        out: &mut SendBuffer,
    ) {
        let LargeRecord { head, value, padding } = large;
        let start = frame::open(&mut out.bytes);
        out.push(&touched.0.to_le_bytes());
        out.push(&(head.len() as u32).to_le_bytes());
        out.push(&head);
        let (flags, frame) = (self.next_frame(), &mut out.bytes[start..]);
        let front = &frame[HEADER_BYTES..];
        let payload = (front.len() + value.bytes().len() + usize::from(padding), crc32c(front));
        let bytes = frame::seal_measured(frame, FrameKind::Large, flags, self.sequence, payload);
        self.owes_position = true;
        self.counters.note_records(payload.0, payload.0);
        self.note_sent(bytes, flags);
        out.push_pinned(value);
        out.push(&[0; 8][..usize::from(padding)]);
    }
}
