//! The primary's end of a link: sends the log of one shard in batches, within a window.
//!
//! ```text
//!            Follow: needs a full copy             first pass ends
//! Greeted ---------------------------> Copying ----------------------> Following
//!         \                                                             ^
//!          `-----------------------------------------------------------'
//!            Follow: the log has everything after the replica's position
//! ```
//!
//! Nothing is buffered for a replica. A batch is read from the log when it is sent. Until it is
//! acknowledged, the sender keeps only the cursor after it, a few hundred bytes. A batch that was
//! damaged or lost with its link is read from the log again. So a slow replica costs the primary no
//! memory: the log contains live records only.

mod compression;
mod follower;
mod options;
mod pace;
mod rate_limit;
mod relay;
mod sending;
pub mod slow_links;
pub mod suspended;
mod unread;
mod usage;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{HashSeed, LogCursor, ReadNote, Shard, SlotSpan, Version};

use crate::counters::SenderCounters;
use crate::history::{Cause, HistoryId, HistoryStart};
use crate::limits::{LINK_COLLECTED_BYTES, LINK_NACKS_MAX, MOVE_WINDOW_DIVISOR};
use crate::log_sender::compression::AdaptiveCompression;
use crate::wire::frame::{self, Frame, FrameKind, FrameReader};
use crate::wire::link_error::LinkError;
use crate::wire::liveness::{Liveness, Moment};
use crate::wire::message::{Ack, FollowRequest, Refuse, RelayRequest, Welcome};
use crate::wire::usage::UsageReply;
pub(crate) use follower::Follower;
pub use options::SenderOptions;
use pace::LinkPace;
use rate_limit::RateLimiter;
use relay::Relay;
use sending::InFlight;
use unread::UnreadLog;
use usage::UsageSender;

/// The result of a frame, for the owner of a [`LogSender`].
#[derive(Debug, PartialEq, Eq)]
pub enum SenderEvent {
    /// No action is needed.
    None,
    /// The replica has sent its position. Decide how it continues, then call [`LogSender::start`],
    /// [`LogSender::resume`] or [`LogSender::refuse`].
    Follow(FollowRequest),
    /// The replica's position or the free space in the window may have changed.
    Acked,
    /// The replica has answered these reads.
    Read(Vec<ReadNote>),
}

/// Sends the log of one shard to one replica.
///
/// Pass received frames to [`LogSender::handle_frame`] and answer a [`SenderEvent::Follow`] with
/// [`LogSender::start`], [`LogSender::resume`] or [`LogSender::refuse`]. Call [`LogSender::poll`]
/// in each turn in which the previous output has been sent, and [`LogSender::check_alive`] in the
/// others.
pub struct LogSender {
    options: SenderOptions,
    phase: Phase,
    /// Start of the next batch.
    cursor: LogCursor,
    /// End of the last acknowledged batch: the place to resume from.
    acked: LogCursor,
    in_flight: VecDeque<InFlight>,
    in_flight_bytes: usize,
    /// Sequence of the last frame of records.
    sequence: u64,
    is_rewound: bool,
    pub(crate) follower: Follower,
    rate_limiter: Option<RateLimiter>,
    /// Damaged batches since the last acknowledgement.
    nacks: u32,
    /// A batch on this link was ever damaged.
    has_had_nack: bool,
    /// The replica has applied everything up to this version.
    position: Version,
    /// The shard's change count and the time when the newest acknowledged batch reached the end of
    /// the log. `None` before the replica has caught up once.
    pub(crate) applied: Option<(u64, Duration)>,
    /// Records were sent after the last position, so a new position must follow.
    owes_position: bool,
    /// The last read reached the end of the log.
    is_caught_up: bool,
    unread: UnreadLog,
    /// See [`WorkerLinks::may_hold_fills`](crate::links::WorkerLinks::may_hold_fills).
    pub(crate) may_hold_fills: bool,
    /// When the fills that are held back must be sent.
    pub(crate) fills_due: Option<Duration>,
    pace: LinkPace,
    usage: Option<UsageSender>,
    /// The last position that was sent.
    last_position: Version,
    liveness: Liveness,
    /// Frames received, except for pings and pongs.
    received_frames: u64,
    compression: AdaptiveCompression,
    pub(crate) counters: Arc<SenderCounters>,
    /// Relays the writes of nodes that the peer can't reach.
    relay: Option<Relay>,
    /// When the replica has said that its compression is behind, unless it has caught up.
    pub(crate) behind_at: Option<Duration>,
    /// The replica is shutting down.
    pub(crate) is_leaving: bool,
    /// The replica's index in the watermarks.
    pub(crate) replica_index: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Greeted,
    /// Sending the full copy with this ID.
    Copying {
        copy_id: u64,
    },
    Following,
    Refused,
}

impl LogSender {
    /// Creates the sender for a new link. The replica must send the first frame.
    pub fn new(
        options: SenderOptions,
        timeout: Duration,
        moment: Moment,
        counters: Arc<SenderCounters>,
    ) -> Self {
        Self {
            options,
            phase: Phase::Greeted,
            cursor: LogCursor::new(Version::ZERO),
            acked: LogCursor::new(Version::ZERO),
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            sequence: 0,
            is_rewound: false,
            follower: Follower::greeted(false),
            rate_limiter: None,
            nacks: 0,
            has_had_nack: false,
            position: Version::ZERO,
            applied: None,
            owes_position: true,
            is_caught_up: false,
            unread: UnreadLog::default(),
            may_hold_fills: false,
            fills_due: None,
            pace: LinkPace::default(),
            usage: None,
            last_position: Version::ZERO,
            liveness: Liveness::new(timeout, moment),
            received_frames: 0,
            compression: AdaptiveCompression::default(),
            counters,
            relay: None,
            behind_at: None,
            is_leaving: false,
            replica_index: None,
        }
    }

    /// Processes a frame from the replica.
    ///
    /// Errors: a frame that is invalid or unexpected, or a refusal by the replica. The link must be
    /// closed.
    pub fn handle_frame(
        &mut self,
        frame: &Frame<'_>,
        moment: Moment,
    ) -> Result<SenderEvent, LinkError> {
        self.liveness.reset_timeout(moment);
        self.received_frames +=
            u64::from(!matches!(frame.header.kind, FrameKind::Ping | FrameKind::Pong));
        match frame.header.kind {
            FrameKind::Follow if self.phase == Phase::Greeted => {
                Ok(SenderEvent::Follow(FollowRequest::parse(frame.payload)?))
            }
            FrameKind::Ack => {
                self.behind_at = (frame.header.sequence == 1).then_some(moment.at);
                self.handle_ack(Ack::parse(frame.payload)?, moment)
            }
            FrameKind::Nack => self.handle_nack(frame.header.sequence),
            FrameKind::Ping if frame.header.sequence != self.received_frames => {
                Err(LinkError::Order(frame.header.sequence))
            }
            FrameKind::Ping => {
                self.liveness.handle_ping(frame.payload, moment)?;
                Ok(SenderEvent::None)
            }
            FrameKind::Pong => {
                self.liveness.handle_pong(moment);
                Ok(SenderEvent::None)
            }
            FrameKind::Relay if self.follower == Follower::Peer => {
                self.relay = Relay::of(RelayRequest::parse(frame.payload)?);
                Ok(SenderEvent::Acked)
            }
            FrameKind::UsageReply => {
                let usage = self.usage.as_mut().ok_or(LinkError::Unexpected(frame.header.kind))?;
                let reply = UsageReply::parse(frame.payload)?;
                self.counters.note_hits(usage.handle_reply(&reply));
                Ok(SenderEvent::Read(reply.read))
            }
            FrameKind::Refuse => {
                let why = Refuse::parse(frame.payload)?;
                self.is_leaving = why == Refuse::Leaving;
                Err(LinkError::Refused(why))
            }
            kind => Err(LinkError::Unexpected(kind)),
        }
    }

    /// Processes the frames that arrived just before the link was closed: the last
    /// acknowledgements, and whether the replica is shutting down.
    pub fn handle_last_frames(&mut self, reader: &mut FrameReader, moment: Moment) {
        while let Ok(Some(frame)) = reader.front(0) {
            let bytes = frame.header.frame_bytes();
            if self.handle_frame(&frame, moment).is_err() {
                return;
            }
            reader.advance(bytes);
        }
    }

    /// Starts to send at `start`. `copy_id` identifies the copy if this is a full copy, and must
    /// not be 0.
    pub fn start(
        &mut self,
        start: HistoryStart,
        request: &FollowRequest,
        history: HistoryId,
        copy_id: u64,
        shard: &mut Shard,
        out: &mut SendBuffer,
    ) {
        assert!(copy_id != 0, "a full copy has an ID");
        self.accept(request, copy_id);
        let (phase, cursor, copy) = match start {
            HistoryStart::After(position) => {
                self.counters.note_resume();
                self.position = position;
                (Phase::Following, self.filter_origins(LogCursor::new(position)), 0)
            }
            HistoryStart::Copy(cause) => {
                self.note_copy(cause);
                let slots = request.slots.unwrap_or(SlotSpan::ALL);
                (Phase::Copying { copy_id }, LogCursor::new(Version::ZERO).of_slots(slots), copy_id)
            }
        };
        self.phase = phase;
        let mut cursor = self.follower.adapt(cursor, request, history);
        // Needed before the cursor is cloned: a clone without a start would begin later when it is
        // used to rewind.
        cursor.begin_confirming(shard);
        self.acked = cursor.clone();
        self.cursor = cursor;
        self.welcome(history, copy, false, shard, out);
    }

    fn accept(&mut self, request: &FollowRequest, copy_id: u64) {
        self.follower = self.follower.asking(request, copy_id);
        if matches!(self.follower, Follower::Replica { .. }) {
            self.usage = request.shares_usage.then(UsageSender::default);
            self.counters.evicts_alone.store(!request.shares_usage, Ordering::Relaxed);
        }
        self.rate_limiter = RateLimiter::of(request.bytes_per_second);
        if self.follower.is_import() {
            self.options.window_bytes = self.options.window_bytes.div_ceil(MOVE_WINDOW_DIVISOR);
        }
    }

    fn welcome(
        &self,
        history: HistoryId,
        copy: u64,
        resumes: bool,
        shard: &Shard,
        out: &mut SendBuffer,
    ) {
        let (flushed, keys, lost) = (shard.flushed(), shard.keys(), shard.lost());
        let (guarantee, seed) = (self.options.guarantee, HashSeed::own());
        let shares_usage = self.usage.is_some();
        let welcome =
            Welcome { history, copy, resumes, shares_usage, flushed, keys, lost, guarantee, seed };
        frame::push(&mut out.bytes, FrameKind::Welcome, 0, 0, &welcome.to_bytes());
    }

    /// Refuses the replica. Close the link when `out` has been sent.
    pub fn refuse(&mut self, why: Refuse, out: &mut SendBuffer) {
        self.phase = Phase::Refused;
        frame::push(&mut out.bytes, FrameKind::Refuse, 0, 0, &[why as u8]);
    }

    /// Restricts the cursor to the records that the other end needs. A peer gets only the writes of
    /// this node, because the others send theirs themselves.
    fn filter_origins(&self, cursor: LogCursor) -> LogCursor {
        if self.follower == Follower::Peer {
            cursor.of_origins(1 << self.options.own_node)
        } else {
            cursor
        }
    }

    fn note_copy(&self, cause: Cause) {
        self.counters.note_copy(cause);
        tracing::info!(cause = cause.name(), "starting a full copy");
        if self.follower == Follower::Peer && cause == Cause::Forgotten {
            tracing::warn!(
                "a peer was disconnected for too long: this node no longer has all deletes and \
                 evictions since then, so deleted keys may reappear. To prevent this, start the \
                 peer empty"
            );
        }
    }

    fn handle_ack(&mut self, ack: Ack, moment: Moment) -> Result<SenderEvent, LinkError> {
        if ack.sequence > self.sequence {
            return Err(LinkError::Order(ack.sequence));
        }
        while self.in_flight.front().is_some_and(|front| front.sequence <= ack.sequence) {
            let applied = self.in_flight.pop_front().expect("the queue is not empty");
            self.in_flight_bytes -= applied.bytes;
            self.pace.acknowledged += applied.bytes as u64;
            self.acked = applied.after;
            self.applied = applied.changes.or(self.applied);
            self.nacks = 0;
            if applied.ends_copy && matches!(self.phase, Phase::Copying { .. }) {
                self.phase = Phase::Following;
                self.cursor = self.filter_origins(self.cursor.clone());
            }
        }
        self.publish_counters();
        self.counters.acknowledgements.fetch_add(1, Ordering::Relaxed);
        self.position = self.position.max(ack.position);
        self.counters.note_ack(self.position, self.applied, self.liveness.round_trip(), moment);
        Ok(SenderEvent::Acked)
    }

    /// Rewinds to the damaged frame `sequence` and sends everything after it again.
    fn handle_nack(&mut self, sequence: u64) -> Result<SenderEvent, LinkError> {
        let Some(index) = self.in_flight.iter().position(|frame| frame.sequence == sequence) else {
            return Err(LinkError::Order(sequence));
        };
        (self.nacks, self.has_had_nack) = (self.nacks + 1, true);
        self.counters.note_nack();
        if self.nacks > LINK_NACKS_MAX {
            return Err(LinkError::Damaged);
        }
        self.cursor = match index {
            0 => self.acked.clone(),
            index => self.in_flight[index - 1].after.clone(),
        };
        if self.is_following() {
            // The cursor may be from the time of the full copy.
            self.cursor = self.filter_origins(self.cursor.clone());
        }
        self.cursor.expect_corruption();
        if let Some(relay) = &mut self.relay {
            relay.restart();
        }
        let repeated: usize = self.in_flight.drain(index..).map(|frame| frame.bytes).sum();
        self.in_flight_bytes -= repeated;
        self.publish_counters();
        self.sequence = sequence - 1;
        self.is_rewound = true;
        self.owes_position = true;
        self.is_caught_up = false;
        Ok(SenderEvent::Acked)
    }

    /// Checks the timeout. Call this instead of [`LogSender::poll`] while earlier output is still
    /// unsent.
    pub fn check_alive(&self, moment: Moment) -> Result<(), LinkError> {
        if self.liveness.has_expired(moment) { Err(LinkError::Silent) } else { Ok(()) }
    }

    /// Appends new batches to `out`, at most about `turn_bytes`, because client requests wait
    /// meanwhile. Returns true if there is more to send and the window has space.
    pub fn poll(
        &mut self,
        shard: &mut Shard,
        moment: Moment,
        turn_bytes: usize,
        out: &mut SendBuffer,
    ) -> Result<bool, LinkError> {
        self.check_alive(moment)?;
        let sent = self.sequence + u64::from(self.phase != Phase::Greeted);
        self.liveness.poll(moment, sent, &mut out.bytes);
        if !matches!(self.phase, Phase::Copying { .. } | Phase::Following) {
            return Ok(false);
        }
        self.acked.confirm(shard);
        if let Some((applied, _)) = self.applied {
            self.counters.note_lag(shard.changes() - applied);
        }
        if self.awaits_acknowledgement(shard) || self.holds_fills(shard, moment.at) {
            return Ok(false);
        }
        // A site gets one batch for each acknowledgement of the replicas.
        let collected = if self.collects_writes() || self.follower == Follower::Site {
            LINK_COLLECTED_BYTES
        } else {
            0
        };
        let has_more = self.send_log(shard, moment, turn_bytes.max(collected), out)?;
        Ok(has_more || self.relay(shard, moment, turn_bytes, out))
    }

    fn publish_counters(&self) {
        self.counters.following.store(u64::from(self.is_following()), Ordering::Relaxed);
        self.counters.unacknowledged_bytes.store(self.in_flight_bytes as u64, Ordering::Relaxed);
    }

    /// How long the replica has been behind. `None` before its first position is known.
    pub fn lag(&self, moment: Moment) -> Option<Duration> {
        let (_, at) = self.applied?;
        let lag_records = self.counters.lag_records()?;
        Some(if lag_records == 0 { Duration::ZERO } else { moment.at.saturating_sub(at) })
    }

    /// The version up to which the replica has applied everything.
    pub fn position(&self) -> Version {
        self.position
    }

    /// Whether the last read reached the end of the log, and the replica has acknowledged all of
    /// it. After a full copy, a replica has a position only when it has swept its old records.
    pub fn is_up_to_date(&self) -> bool {
        let is_sweeping = !self.follower.is_subscriber() && self.position == Version::ZERO;
        self.is_caught_up && self.in_flight.is_empty() && !is_sweeping
    }

    /// Whether the replica's first frame has been answered.
    pub fn has_started(&self) -> bool {
        self.phase != Phase::Greeted
    }

    /// Whether the replica has a full copy and receives new writes.
    pub fn is_following(&self) -> bool {
        self.phase == Phase::Following
    }

    /// Whether the other end has a full copy, and counts for the acknowledgement of writes.
    pub fn confirms_writes(&self) -> bool {
        self.is_following() && !self.follower.is_subscriber()
    }

    /// The log must keep all changes after this version. `None` if nothing is being sent.
    pub fn needs_after(&self) -> Option<Version> {
        match self.phase {
            Phase::Greeted | Phase::Refused => None,
            Phase::Copying { .. } | Phase::Following => {
                let relay = self.relay.as_ref().map(Relay::needs_after);
                // A subscriber acknowledges frames before it has delivered their records.
                let delivered = (self.follower.is_subscriber() && self.position != Version::ZERO)
                    .then_some(self.position);
                relay.into_iter().chain(delivered).chain([self.acked.followed()]).min()
            }
        }
    }

    /// Whether the replica was refused. The link ends when all output has been sent.
    pub fn is_refused(&self) -> bool {
        self.phase == Phase::Refused
    }

    /// Number of bytes in flight.
    pub fn unacknowledged(&self) -> usize {
        self.in_flight_bytes
    }
}

#[cfg(test)]
mod tests;
