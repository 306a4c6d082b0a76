//! The replica's end of a link: applies the log of one shard of the primary in order, and
//! acknowledges it.
//!
//! ```text
//!            Welcome, full copy              copy complete           swept
//! Greeted ------------------> Copying -------------------> Sweeping -----------> Following
//!            Welcome, no copy                                                       ^
//!         `-------------------------------------------------------------------------'
//! ```
//!
//! During a full copy the node continues to serve its old records. Each copied record gets a mark,
//! and the final sweep removes all records without it. Records that belong to other shards of this
//! node are sent to their workers. A frame is acknowledged when its last record has been applied.

mod ack_pace;
mod batch;
pub mod shard_job;
mod shards;
mod usage;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Authority, InstallMode, Now, ShardId, SourceShard, Version};

use crate::counters::ReceiverCounters;
use crate::guarantee::AckMode;
use crate::history::{Progress, ReplicationState, ShardOffset};
use crate::limits::{LINK_REWIND_PINGS_MAX, link_waiting_bytes_max};
use crate::log_receiver::batch::{Batch, BatchProgress};
use crate::log_receiver::shard_job::{JobId, NewCopy, ShardJob};
use crate::wire::frame::{self, FLAG_COPY_END, FLAG_REWOUND, Frame, FrameKind, FrameReader};
use crate::wire::link_error::LinkError;
use crate::wire::liveness::{Liveness, Moment};
use crate::wire::message::{Ack, FollowRequest, Refuse, RelayRequest, Welcome, parse_clear};
use ack_pace::AckPace;
pub(crate) use batch::unpack;
use usage::UsageReceiver;

pub use shards::Shards;

/// An event for the owner of a [`LogReceiver`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiverEvent {
    /// The primary has accepted the link.
    Welcomed(Welcome),
    /// The position has changed.
    Applied(Version),
}

/// Applies the log of one shard of a primary or peer.
///
/// Pass received bytes to [`LogReceiver::handle_bytes`], then call [`LogReceiver::poll`]. When
/// another shard has finished a job, call [`LogReceiver::handle_done`]. After the link has ended,
/// [`LogReceiver::into_progress`] returns the state from which the next link resumes.
pub struct LogReceiver {
    part: SourceShard,
    /// Both ends accept writes: there is no sweep, and the newer version wins.
    is_peer: bool,
    /// This node is a primary that imports slots from the other node. An import has no sweep.
    is_import: bool,
    /// Maximum length of a value, in bytes.
    value_bytes_max: u32,
    reader: FrameReader,
    phase: Phase,
    /// State of the whole history that the node followed last.
    state: ReplicationState,
    progress: Progress,
    /// Sequence of the last accepted frame of records.
    accepted: u64,
    /// Set after a damaged frame: frames are discarded until it is sent again. Counts the pings
    /// since then.
    pings_since_damage: Option<u32>,
    /// Sequence of a damaged frame that must be requested again.
    damaged: Option<u64>,
    /// The frame at the front of `reader`, while some of its records are not installed.
    current: Option<CurrentFrame>,
    /// By shard: records of the current frame for other shards. The vector is reused.
    for_others: Vec<Vec<u8>>,
    pending: VecDeque<PendingFrame>,
    /// Total length of the frames in `pending`.
    pending_bytes: usize,
    /// All frames up to this sequence have been applied.
    applied: u64,
    /// The last acknowledgement that was sent.
    last_ack: Ack,
    ack_pace: AckPace,
    usage: Option<UsageReceiver>,
    /// The highest position in the installed frames. The primary may have sent it to other replicas
    /// too.
    known_position: Version,
    /// The last relay request that was sent.
    relay_request: RelayRequest,
    /// Frames sent, except for pings and pongs.
    sent: u64,
    /// The frame at the front of `reader` is incomplete.
    is_mid_frame: bool,
    liveness: Liveness,
    opened: Now,
    counters: Arc<ReceiverCounters>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Greeted,
    /// All shards are preparing for the full copy.
    Beginning,
    Copying,
    Sweeping {
        position: Version,
    },
    Following,
}

struct CurrentFrame {
    sequence: u64,
    batch: Batch,
    pending: PendingFrame,
}

/// A frame, or a step of a full copy, that waits for jobs in the shards.
struct PendingFrame {
    id: JobId,
    bytes: usize,
    position: Version,
    ends_copy: bool,
    /// Jobs in other shards that have not finished.
    jobs: u32,
}

impl LogReceiver {
    /// Creates the receiver for a new link and sends `request`. If a record's value is longer than
    /// `value_bytes_max` bytes, the record is not installed and its key is deleted.
    #[expect(clippy::too_many_arguments, reason = "called once, with all parts of a link")]
    pub fn new(
        part: SourceShard,
        mut request: FollowRequest,
        progress: Progress,
        value_bytes_max: u32,
        timeout: Duration,
        moment: Moment,
        counters: Arc<ReceiverCounters>,
        out: &mut SendBuffer,
    ) -> Self {
        request.copy = progress.copy.map_or(0, |(copy_id, _)| copy_id);
        frame::push(&mut out.bytes, FrameKind::Follow, 0, 0, &request.to_bytes());
        Self {
            part,
            is_peer: request.is_peer,
            is_import: request.slots.is_some(),
            value_bytes_max,
            reader: FrameReader::default(),
            phase: Phase::Greeted,
            state: request.state,
            progress,
            accepted: 0,
            pings_since_damage: None,
            damaged: None,
            current: None,
            for_others: Vec::new(),
            pending: VecDeque::new(),
            pending_bytes: 0,
            applied: 0,
            last_ack: Ack { sequence: 0, position: Version::ZERO },
            ack_pace: AckPace::default(),
            usage: None,
            known_position: Version::ZERO,
            relay_request: RelayRequest::default(),
            sent: 1,
            is_mid_frame: false,
            opened: moment.now,
            liveness: Liveness::new(timeout, moment),
            counters,
        }
    }

    /// Stores received bytes for [`LogReceiver::poll`].
    pub fn handle_bytes(&mut self, bytes: &[u8], moment: Moment) {
        self.liveness.note_bytes(bytes.len(), self.is_mid_frame, moment);
        self.ack_pace.note_partial(if self.is_mid_frame { bytes.len() } else { 0 });
        self.counters.received_bytes.add(bytes.len() as u64);
        self.reader.push(bytes);
    }

    /// Adds the counters of a job that another shard has finished.
    pub fn note_job(&mut self, job: &ShardJob) {
        self.usage.iter_mut().for_each(|usage| usage.coverage.add(&job.coverage));
        self.counters.no_memory.add(job.no_memory);
        self.counters.damaged.add(job.damaged);
    }

    /// Records that a shard has finished its part of the job `id`.
    pub fn handle_done(&mut self, id: JobId, shards: &mut impl Shards) {
        let current = self.current.as_mut().map(|current| &mut current.pending);
        let mut waiting = self.pending.iter_mut().chain(current);
        let frame = waiting.find(|frame| frame.id == id);
        frame.expect("the job belongs to a pending frame").jobs -= 1;
        self.finish_applied(shards);
    }

    /// Processes frames of about `turn_bytes` at most, because client requests wait meanwhile, and
    /// passes events to `on_event`. Returns true if it must be called again even if nothing
    /// arrives.
    ///
    /// Replies are written only if `out` is empty. Until then the latest reply of each kind waits,
    /// so a primary that does not read costs no memory.
    pub fn poll(
        &mut self,
        shards: &mut impl Shards,
        moment: Moment,
        turn_bytes: usize,
        out: &mut SendBuffer,
        mut on_event: impl FnMut(ReceiverEvent),
    ) -> Result<bool, LinkError> {
        // While the queue is full this node does not read, so silence does not mean that the
        // primary has failed.
        if self.liveness.has_expired(moment) && !self.is_full() {
            return Err(LinkError::Silent);
        }
        let may_reply = out.is_empty();
        let mut turn_left = turn_bytes;
        let has_more = loop {
            if self.phase == Phase::Beginning || !shards.has_room() {
                break self.phase != Phase::Beginning
                    && (self.current.is_some() || !self.reader.is_empty());
            }
            if self.current.is_some() {
                if self.install_some(shards, moment) {
                    continue;
                }
                // The turn's budget or the memory is used up. Both recover between turns.
                break true;
            }
            if self.pending_bytes > link_waiting_bytes_max(self.value_bytes_max) {
                // Backpressure: resumes when other shards have applied some of the pending frames.
                break false;
            }
            if turn_left == 0 {
                break !self.reader.is_empty();
            }
            let reader = std::mem::take(&mut self.reader);
            let consumed = match reader.front(self.value_bytes_max) {
                Ok(Some(frame)) => {
                    let bytes = frame.header.frame_bytes();
                    self.handle_frame(&frame, shards, moment, &mut on_event).map(|()| Some(bytes))
                }
                Ok(None) => Ok(None),
                Err(error) => Err(error.into()),
            };
            self.reader = reader;
            let consumed = consumed?;
            self.is_mid_frame = consumed.is_none() && !self.reader.is_empty();
            if let Some(bytes) = consumed {
                self.liveness.reset_timeout(moment);
                turn_left = turn_left.saturating_sub(bytes);
            }
            match consumed {
                // The records are read from the reader's buffer, so the frame stays there.
                Some(_) if self.current.is_some() => {}
                Some(bytes) => self.reader.advance(bytes),
                None => break false,
            }
        };
        self.finish_applied(shards);
        if may_reply {
            self.reply(shards, moment, out, &mut on_event);
        }
        Ok(has_more)
    }

    /// The time until [`LogReceiver::poll`] must be called to send a delayed acknowledgement.
    pub fn next_timeout(&self, at: Duration) -> Option<Duration> {
        self.ack_pace.next_timeout(at)
    }

    fn handle_frame(
        &mut self,
        frame: &Frame<'_>,
        shards: &mut impl Shards,
        moment: Moment,
        on_event: &mut impl FnMut(ReceiverEvent),
    ) -> Result<(), LinkError> {
        match frame.header.kind {
            FrameKind::Welcome if self.phase == Phase::Greeted => {
                self.handle_welcome(Welcome::parse(frame.payload)?, shards, on_event)
            }
            FrameKind::Records | FrameKind::Large if self.phase != Phase::Greeted => {
                self.begin(frame, shards, moment)
            }
            FrameKind::Clear if self.phase != Phase::Greeted => self.clear(frame, shards),
            FrameKind::Usage => self.follow_usage(frame, shards),
            FrameKind::Ping => {
                self.check_order(frame.header.sequence)?;
                Ok(self.liveness.handle_ping(frame.payload, moment)?)
            }
            FrameKind::Pong => {
                self.liveness.handle_pong(moment);
                Ok(())
            }
            FrameKind::Refuse => Err(LinkError::Refused(Refuse::parse(frame.payload)?)),
            kind => Err(LinkError::Unexpected(kind)),
        }
    }

    fn handle_welcome(
        &mut self,
        welcome: Welcome,
        shards: &mut impl Shards,
        on_event: &mut impl FnMut(ReceiverEvent),
    ) -> Result<(), LinkError> {
        let copies = welcome.copy != 0;
        self.ack_pace.is_awaited = self.is_import || welcome.guarantee.ack_mode != AckMode::Async;
        if self.is_peer {
            shards.observe_flushed(welcome.flushed);
        }
        self.counters.history.store(welcome.history.0 as u64, Ordering::Relaxed);
        self.part.seed = welcome.seed;
        self.usage = welcome.shares_usage.then(UsageReceiver::default);
        shards.note_history(welcome.history);
        on_event(ReceiverEvent::Welcomed(welcome));
        if !copies {
            self.phase = Phase::Following;
            self.progress.copy = None;
            if welcome.history != self.state.history {
                self.progress.offset =
                    self.state.offset(self.part.shard.0, self.part.shards, self.part.seed);
            }
            self.progress.history = welcome.history;
            return Ok(());
        }
        self.progress.history = welcome.history;
        self.counters.copying.store(1, Ordering::Relaxed);
        let resumed =
            self.progress.copy.filter(|(copy_id, _)| welcome.resumes && *copy_id == welcome.copy);
        if resumed.is_some() {
            self.phase = Phase::Copying;
            return Ok(());
        }
        if welcome.resumes {
            return Err(LinkError::Unexpected(FrameKind::Welcome));
        }
        let mark = shards.next_mark();
        self.progress.offset = ShardOffset { position: Version::ZERO, reached: welcome.flushed };
        self.progress.copy = Some((welcome.copy, mark));
        if self.keeps_records() {
            self.phase = Phase::Copying;
            return Ok(());
        }
        self.phase = Phase::Beginning;
        self.expect_job_per_shard(JobId::BeginCopy, shards);
        let number = shards.authority(welcome.history);
        let authority = Authority { number, flushed: welcome.flushed, lost: welcome.lost };
        let all_keys = welcome.keys.saturating_mul(u64::from(self.part.shards));
        let keys = all_keys / u64::from(shards.count());
        shards.begin_copy(NewCopy { part: self.part, mark, authority, keys }, JobId::BeginCopy);
        Ok(())
    }

    /// Adds a pending step that completes when every shard has finished its job.
    fn expect_job_per_shard(&mut self, id: JobId, shards: &impl Shards) {
        let jobs = u32::from(shards.count());
        self.pending.push_back(PendingFrame {
            id,
            bytes: 0,
            position: Version::ZERO,
            ends_copy: false,
            jobs,
        });
    }

    /// Installs records of the current frame. Returns false if the rest must wait for the next
    /// turn.
    fn install_some(&mut self, shards: &mut impl Shards, moment: Moment) -> bool {
        let mut current = self.current.take().expect("checked by the caller");
        let mode = self.mode().received_at(moment.now);
        let progress = current.batch.install(
            &self.reader,
            mode,
            shards,
            &self.counters,
            &mut self.for_others,
            moment.now,
        );
        self.progress.offset.reached = self.progress.offset.reached.max(current.batch.reached());
        match progress {
            BatchProgress::Partial => {
                self.current = Some(current);
                return false;
            }
            BatchProgress::Damaged => {
                self.reader.advance(current.batch.frame_bytes());
                self.accepted = current.sequence - 1;
                self.report_damage(current.sequence);
                return true;
            }
            BatchProgress::Complete => self.reader.advance(current.batch.frame_bytes()),
        }
        for (number, records) in (0..).zip(&mut self.for_others) {
            if !records.is_empty() {
                current.pending.jobs += 1;
                let records = std::mem::take(records);
                shards.send_records(ShardId(number), records, mode, current.pending.id);
            }
        }
        self.known_position = self.known_position.max(current.pending.position);
        self.pending_bytes += current.pending.bytes;
        self.pending.push_back(current.pending);
        true
    }

    /// Whether this node keeps the records that a full copy does not include.
    fn keeps_records(&self) -> bool {
        self.is_peer || self.is_import
    }

    /// Records are marked until the sweep after a full copy has ended, so that it does not remove
    /// them.
    fn mode(&self) -> InstallMode {
        let is_marked =
            matches!(self.phase, Phase::Copying | Phase::Sweeping { .. }) && !self.keeps_records();
        let copy = self.progress.copy.filter(|_| is_marked).map(|(_, mark)| mark);
        InstallMode::of_link(copy, self.liveness.gap())
            .after(self.known_position)
            .following_since(self.opened)
    }

    /// Processes the frames and jobs that all shards have finished.
    fn finish_applied(&mut self, shards: &mut impl Shards) {
        while self.pending.front().is_some_and(|front| front.jobs == 0) {
            let applied = self.pending.pop_front().expect("the queue is not empty");
            self.pending_bytes -= applied.bytes;
            self.ack_pace.note_applied(applied.bytes);
            match (applied.id, self.phase) {
                (JobId::BeginCopy, _) => self.phase = Phase::Copying,
                (JobId::Sweep, Phase::Sweeping { position }) => self.end_copy(position),
                (JobId::Sweep, phase) => unreachable!("a sweep ended in {phase:?}"),
                (JobId::Frame(sequence), Phase::Copying) => {
                    self.applied = sequence;
                    if applied.ends_copy && self.keeps_records() {
                        self.end_copy(applied.position);
                    } else if applied.ends_copy {
                        self.phase = Phase::Sweeping { position: applied.position };
                        let (_, mark) = self.progress.copy.expect("a copy has a mark");
                        self.expect_job_per_shard(JobId::Sweep, shards);
                        shards.sweep(self.part, mark, applied.position, JobId::Sweep);
                    }
                }
                (JobId::Frame(sequence), Phase::Sweeping { position }) => {
                    self.applied = sequence;
                    self.phase = Phase::Sweeping { position: position.max(applied.position) };
                }
                (JobId::Frame(sequence), _) => {
                    self.applied = sequence;
                    self.progress.offset.position =
                        self.progress.offset.position.max(applied.position);
                }
            }
        }
    }

    fn end_copy(&mut self, position: Version) {
        self.phase = Phase::Following;
        self.progress.offset.position = position;
        self.progress.copy = None;
        self.counters.copies.add(1);
        self.counters.copying.store(0, Ordering::Relaxed);
    }

    /// Returns the state for the next link. Frames that are not applied completely will be sent
    /// again.
    pub fn into_progress(self) -> Progress {
        self.progress
    }

    /// Whether to stop reading from the socket because too much data is waiting. The frame at the
    /// front is always received completely.
    pub fn is_full(&self) -> bool {
        self.reader.len() > link_waiting_bytes_max(self.value_bytes_max) && self.reader.has_frame()
    }

    /// Checks whether this is the next frame, and counts it. Returns false if it must be ignored:
    /// it is damaged or follows a damaged one, so the primary sends it again.
    fn accept(&mut self, frame: &Frame<'_>) -> Result<bool, LinkError> {
        let header = frame.header;
        if self.pings_since_damage.is_some() && header.flags & FLAG_REWOUND == 0 {
            return Ok(false);
        }
        self.pings_since_damage = None;
        if header.sequence != self.accepted + 1 {
            return Err(LinkError::Order(header.sequence));
        }
        if frame.is_intact {
            self.accepted = header.sequence;
        } else {
            self.report_damage(header.sequence);
        }
        Ok(frame.is_intact)
    }

    /// Number of accepted frames that the primary counts: the welcome and the records.
    fn received_frames(&self) -> u64 {
        self.accepted + u64::from(self.phase != Phase::Greeted)
    }

    /// Compares the `sequence` of a ping, the number of frames that the primary has sent, with the
    /// number received. After a damaged frame they differ until it is sent again. If the `Nack` was
    /// lost, that never happens, so only `LINK_REWIND_PINGS_MAX` pings are tolerated.
    pub(super) fn check_order(&mut self, sequence: u64) -> Result<(), LinkError> {
        let is_in_order = match &mut self.pings_since_damage {
            Some(pings) => {
                *pings += 1;
                *pings < LINK_REWIND_PINGS_MAX
            }
            None => sequence == self.received_frames(),
        };
        if is_in_order { Ok(()) } else { Err(LinkError::Order(sequence)) }
    }

    /// Evicts what the primary has evicted, and counts its reads.
    pub(super) fn follow_usage(
        &mut self,
        frame: &Frame<'_>,
        shards: &mut impl Shards,
    ) -> Result<(), LinkError> {
        if self.accept(frame)? {
            let usage = self.usage.as_mut().ok_or(LinkError::Unexpected(frame.header.kind))?;
            let (id, bytes) = (JobId::Frame(frame.header.sequence), frame.header.frame_bytes());
            let (jobs, position) = (usage.apply(frame.payload, id, shards)?, Version::ZERO);
            self.pending_bytes += bytes;
            self.pending.push_back(PendingFrame { id, bytes, position, ends_copy: false, jobs });
        }
        Ok(())
    }

    /// Begins to install a frame of records.
    pub(super) fn begin(
        &mut self,
        frame: &Frame<'_>,
        shards: &impl Shards,
        moment: Moment,
    ) -> Result<(), LinkError> {
        let header = frame.header;
        if !self.accept(frame)? {
            return Ok(());
        }
        if frame.is_too_large() {
            shards.note_too_large();
            let bytes = header.payload_bytes;
            self.counters.note_refused(
                moment.now,
                &format_args!("{bytes} bytes are too large for this node (-m)"),
            );
        }
        let (batch, position) = Batch::open(frame, moment.now)?;
        let ends_copy = header.flags & FLAG_COPY_END != 0;
        let bytes = header.frame_bytes();
        let sequence = header.sequence;
        let pending =
            PendingFrame { id: JobId::Frame(sequence), bytes, position, ends_copy, jobs: 0 };
        self.for_others.resize_with(usize::from(shards.count()), Vec::new);
        self.current = Some(CurrentFrame { sequence, batch, pending });
        Ok(())
    }

    /// Removes the records of some slots from all shards. Records that arrive later are installed
    /// after that.
    pub(super) fn clear(
        &mut self,
        frame: &Frame<'_>,
        shards: &mut impl Shards,
    ) -> Result<(), LinkError> {
        if self.accept(frame)? {
            let (clear, id) = (parse_clear(frame.payload)?, JobId::Frame(frame.header.sequence));
            self.progress.offset.reached = self.progress.offset.reached.max(clear.version);
            self.expect_job_per_shard(id, shards);
            shards.clear(self.part, clear, id);
        }
        Ok(())
    }

    /// Appends new replies to `out`. Must only be called when the previous output has been sent.
    pub(super) fn reply(
        &mut self,
        shards: &impl Shards,
        moment: Moment,
        out: &mut SendBuffer,
        on_event: &mut impl FnMut(ReceiverEvent),
    ) {
        if let Some(sequence) = self.damaged.take() {
            self.sent += 1;
            frame::push(&mut out.bytes, FrameKind::Nack, 0, sequence, &[]);
        }
        let relay_request = shards.relay_request();
        if self.is_peer && self.phase != Phase::Greeted && self.relay_request != relay_request {
            self.relay_request = relay_request;
            self.sent += 1;
            frame::push(&mut out.bytes, FrameKind::Relay, 0, 0, &relay_request.to_bytes());
        }
        if let Some(reply) = self.usage.as_mut().and_then(|usage| usage.reply(shards, moment.at)) {
            self.sent += 1;
            frame::push(&mut out.bytes, FrameKind::UsageReply, 0, 0, &reply.to_bytes());
        }
        self.acknowledge(shards, moment, out, on_event);
        self.liveness.poll(moment, self.sent, &mut out.bytes);
    }

    /// Acknowledges everything that was applied since the last acknowledgement, in one frame.
    fn acknowledge(
        &mut self,
        shards: &impl Shards,
        moment: Moment,
        out: &mut SendBuffer,
        on_event: &mut impl FnMut(ReceiverEvent),
    ) {
        let is_following = self.phase == Phase::Following;
        let position = if is_following { self.progress.offset.position } else { Version::ZERO };
        let ack = Ack { sequence: self.applied, position };
        let is_behind = self.phase != Phase::Greeted && shards.delays_writers();
        let is_news = self.ack_pace.note_behind(is_behind, moment.at);
        if ack == self.last_ack && !is_news && !self.ack_pace.repeats(moment.at) {
            return;
        }
        self.counters.position.store(position.0, std::sync::atomic::Ordering::Release);
        if !self.ack_pace.admit(moment.at, is_news || !is_following || shards.is_semi_sync()) {
            return;
        }
        self.last_ack = ack;
        self.sent += 1;
        frame::push(&mut out.bytes, FrameKind::Ack, 0, is_behind.into(), &ack.to_bytes());
        on_event(ReceiverEvent::Applied(position));
    }

    /// Tells the primary that this node is shutting down, so that writes do not wait for it.
    pub fn announce_shutdown(&self, out: &mut SendBuffer) {
        frame::push(&mut out.bytes, FrameKind::Refuse, 0, 0, &[Refuse::Leaving as u8]);
    }

    pub(super) fn report_damage(&mut self, sequence: u64) {
        self.counters.nacks.add(1);
        self.pings_since_damage = Some(0);
        self.damaged = Some(sequence);
    }
}

#[cfg(test)]
mod tests;
