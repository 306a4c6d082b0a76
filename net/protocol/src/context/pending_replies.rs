//! Keeps a session's replies in the order of its commands while other workers execute some of its
//! writes.
//!
//! For each write that was sent to another worker, a template is queued here that turns the outcome
//! into a reply. Replies to later commands are encoded immediately, but into a side buffer.
//! Outcomes from different shards arrive in any order; replies leave in the order of the commands.
//!
//! ```text
//! queue  [set, shard 1]         [delete, shard 2: outcome known]       [set, shard 1]
//! side                 [VALUE..]                                [END..]              [STORED..]
//! ```

mod forwarded;
mod key_filter;
mod line_end;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{KeyHash, Outcome, Reader, ShardId, Slot, SlotSpan, Status, UnreadRecord};

use self::forwarded::ForwardedValues;
use self::key_filter::KeyFilter;
use self::line_end::LineEnd;
use crate::limits::{
    BACKLOG_KEPT_BYTES, BACKLOG_KEPT_REPLIES, FORWARDED_BYTES_INITIAL, OUTPUT_BYTES_HIGH,
    SESSION_READS_WAITING_MAX, SESSION_WRITE_BYTES_WAITING_MAX, SESSION_WRITES_WAITING_MAX,
    SPARE_BACKLOGS_MAX,
};
use crate::node_control::SessionId;
use crate::reply::{ReplyTemplate, Verb};

/// A session's pending replies, in the order of its commands. Usually there are none, and then it
/// holds no buffer.
///
/// After [`PendingReplies::handle_outcome`] or [`PendingReplies::handle_fetched`], encode each
/// reply that [`PendingReplies::next_ready`] returns and call [`PendingReplies::pop_ready`] after
/// each.
pub struct PendingReplies {
    backlog: Option<Box<Backlog>>,
    /// Estimated length of the next forwarded reply that has a value.
    forwarded_bytes: u32,
    /// Whether the latest read was a key that further keys follow, or a quiet binary get.
    pub is_within_multi_get: bool,
    /// How the current text read ends.
    pub line_end: LineEnd,
    /// Set while a command or the oldest reply waits for the flash tier.
    pub flash_wait: Option<FlashWait>,
}

impl Default for PendingReplies {
    fn default() -> Self {
        Self {
            backlog: None,
            forwarded_bytes: FORWARDED_BYTES_INITIAL,
            is_within_multi_get: false,
            line_end: LineEnd::default(),
            flash_wait: None,
        }
    }
}

/// A reply that can be encoded and sent now.
pub struct ReadyReply {
    /// How to create the reply.
    pub template: ReplyTemplate,
    /// The outcome to report.
    pub outcome: Outcome,
    /// Position of the stored text; see [`PendingReplies::text`].
    pub text: Range<usize>,
}

#[derive(Default)]
struct Backlog {
    queue: VecDeque<PendingReply>,
    /// Encoded replies to later commands. The first `side_moved` bytes have been moved to the
    /// output.
    side: SendBuffer,
    side_moved: usize,
    /// Stored texts of the commands in the queue. This buffer and `side` are cleared when the queue
    /// is empty.
    text: Vec<u8>,
    /// Indexed by shard.
    shards: Vec<ShardState>,
    /// Replies that still wait for an outcome.
    unfinished: usize,
    /// Total length of the keys and values of the unfinished writes.
    in_flight_bytes: usize,
    /// Reads that wait for a write or for the upstream.
    reads: usize,
    forwarded: ForwardedValues,
    /// Number of the latest fetch from the upstream or forwarded command.
    last_request_number: u32,
    /// Whether the session parses no command until the queue is empty.
    holds_input: bool,
}

#[derive(Clone, Copy, Default)]
struct ShardState {
    /// Writes to this shard without an outcome.
    unfinished: u32,
    /// Replies in the queue that will read from this shard.
    reading: u32,
    /// Keys of the unfinished writes and pending replies. Empty if there are none.
    written: KeyFilter,
    /// Keys of the replies that `reading` counts. Empty if there are none.
    read: KeyFilter,
}

impl ShardState {
    /// Clears the filters that are no longer needed, which allows reads and writes of these keys
    /// again. A reply that reads its record must be created before later reads, because it reports
    /// whether the value had been fetched before.
    fn clear_unused_filters(&mut self) {
        if self.reading > 0 {
            return;
        }
        self.read = KeyFilter::default();
        if self.unfinished == 0 {
            self.written = KeyFilter::default();
        }
    }
}

/// A write that was sent to another worker.
pub struct RemoteWrite {
    /// The shard that executes it.
    pub shard: ShardId,
    /// The keys that it changes.
    pub written: Keys,
    /// Length of its key and value.
    pub bytes: usize,
}

/// The keys that a read or write accesses.
#[derive(Clone, Copy)]
pub enum Keys {
    /// One key.
    One(KeyHash),
    /// Every key of the shard, as for a flush.
    All,
}

impl Keys {
    fn slot(self) -> Option<Slot> {
        match self {
            Keys::One(hash) => Some(hash.slot()),
            Keys::All => None,
        }
    }
}

struct PendingReply {
    shard: ShardId,
    /// The slot of its key. `None` for a flush, and for commands that the upstream answers.
    slot: Option<Slot>,
    template: ReplyTemplate,
    /// Length of the write's key and value.
    bytes: usize,
    text: Range<usize>,
    outcome: Option<Outcome>,
    /// The number of its fetch, or of its command at another node.
    request_number: Option<u32>,
    /// Offset in `side` of the replies that follow this one.
    side_at: usize,
}

thread_local! {
    /// Empty queues for reuse by this worker's sessions. An idle session holds no queue, and a busy
    /// one allocates none.
    #[expect(clippy::vec_box, reason = "the boxes themselves are reused")]
    static SPARE: RefCell<Vec<Box<Backlog>>> = const { RefCell::new(Vec::new()) };
}

impl PendingReplies {
    /// Whether no reply is pending.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.backlog.is_none()
    }

    /// Number of pending replies that still wait for an outcome, and of waits for flash.
    pub fn writes_waiting(&self) -> usize {
        self.backlog.as_ref().map_or(0, |backlog| backlog.unfinished)
            + usize::from(self.flash_wait.is_some())
    }

    /// Whether a pending reply will read a record of this node in these slots.
    pub fn has_pending_reads(&self, slots: SlotSpan) -> bool {
        let mut queue = self.backlog.iter().flat_map(|backlog| &backlog.queue);
        queue.any(|pending| {
            let verb = pending.template.verb;
            let is_local = verb.reads() && !matches!(verb, Verb::Forwarded { .. });
            is_local && pending.slot.is_some_and(|slot| slots.has(slot))
        })
    }

    /// The buffer for a reply that can be encoded immediately: the side buffer if earlier replies
    /// are pending, otherwise `output`.
    #[inline]
    pub fn sink<'o>(&'o mut self, output: &'o mut SendBuffer) -> &'o mut SendBuffer {
        match &mut self.backlog {
            Some(backlog) => &mut backlog.side,
            None => output,
        }
    }

    /// Whether a read of this key in `shard` would see every earlier write of this session to it.
    #[inline]
    pub fn may_read(&self, shard: ShardId, hash: KeyHash) -> bool {
        self.backlog.as_ref().is_none_or(|backlog| {
            !backlog.shards[usize::from(shard.0)].written.may_contain(Keys::One(hash))
        })
    }

    /// Whether a write of these keys may be sent to `shard`.
    #[inline]
    pub fn may_write(&self, shard: ShardId, written: Keys) -> bool {
        self.backlog.as_ref().is_none_or(|backlog| {
            backlog.queue.len() < SESSION_WRITES_WAITING_MAX
                && backlog.in_flight_bytes < SESSION_WRITE_BYTES_WAITING_MAX
                && !backlog.shards[usize::from(shard.0)].read.may_contain(written)
        })
    }

    /// Whether one more read may be delayed. The limit is low because the values that delayed reads
    /// will return are not yet counted as output.
    pub fn may_defer(&self) -> bool {
        self.backlog.as_ref().is_some_and(|backlog| backlog.reads < SESSION_READS_WAITING_MAX)
    }

    /// Queues a read that must see an earlier, unfinished write. Panics if no reply is pending.
    pub fn defer(&mut self, shard: ShardId, read: Keys, verb: Verb, text: [&[u8]; 3]) {
        let backlog = self.backlog.as_mut().expect("a read is only deferred after a write");
        let text_at = backlog.text.len();
        text.iter().for_each(|part| backlog.text.extend_from_slice(part));
        let state = &mut backlog.shards[usize::from(shard.0)];
        state.reading += 1;
        state.read.insert(read);
        backlog.reads += 1;
        backlog.queue.push_back(PendingReply {
            shard,
            slot: read.slot(),
            template: ReplyTemplate { verb, silent: false },
            bytes: 0,
            text: text_at..backlog.text.len(),
            outcome: Some(Outcome::bare(Status::NotFound)),
            request_number: None,
            side_at: backlog.side.bytes.len(),
        });
    }

    /// Ends a text read whose keys can report a failure, after their replies.
    pub fn end_keys(&mut self, output: &mut SendBuffer) {
        self.line_end.has_lock = false;
        match &mut self.backlog {
            Some(backlog) => backlog.mark(Verb::EndOfKeys),
            None => self.line_end.push(output),
        }
    }

    /// Separates the reply of a pending [`Verb::Expire`] from those of later commands.
    pub fn end_early_reply(&mut self) {
        self.backlog.as_mut().expect("the touch is pending").mark(Verb::Internal);
    }

    /// Bytes buffered for pending replies and stored texts; 0 if they fit into the buffers that are
    /// kept for reuse.
    #[inline]
    pub fn buffered_bytes(&self) -> usize {
        let bytes = self
            .backlog
            .as_ref()
            .map_or(0, |backlog| backlog.side.bytes.len() + backlog.text.len());
        if bytes > BACKLOG_KEPT_BYTES { bytes } else { 0 }
    }

    /// Whether the buffered replies have reached their limit. The session then parses no further
    /// commands.
    pub fn is_full(&self) -> bool {
        self.backlog.as_ref().is_some_and(|backlog| {
            let bytes = backlog.side.len() + backlog.side.reserved + backlog.text.len();
            backlog.holds_input || bytes >= OUTPUT_BYTES_HIGH + backlog.side.extra
        })
    }

    /// Queues the reply to a write that was sent to another shard. `shards` is the node's number of
    /// shards.
    pub fn queue_write(
        &mut self,
        write: RemoteWrite,
        shards: u16,
        template: ReplyTemplate,
        text: &[u8],
    ) {
        let RemoteWrite { shard, written, bytes } = write;
        let backlog = self.backlog.get_or_insert_with(|| Backlog::spare(shards));
        let text_at = backlog.text.len();
        if !template.silent {
            backlog.text.extend_from_slice(text);
        }
        let state = &mut backlog.shards[usize::from(shard.0)];
        state.unfinished += 1;
        state.written.insert(written);
        if template.verb.reads() {
            state.reading += 1;
            state.read.insert(written);
        }
        backlog.unfinished += 1;
        backlog.in_flight_bytes += bytes;
        backlog.queue.push_back(PendingReply {
            shard,
            slot: written.slot(),
            template,
            bytes,
            text: text_at..backlog.text.len(),
            outcome: None,
            request_number: None,
            side_at: backlog.side.bytes.len(),
        });
    }

    /// Whether one more reply may wait for the upstream. As with delayed reads, the value that it
    /// will return is not yet counted as output.
    pub fn may_fetch(&self) -> bool {
        self.backlog.as_ref().is_none_or(|backlog| {
            backlog.reads < SESSION_READS_WAITING_MAX
                && backlog.queue.len() < SESSION_WRITES_WAITING_MAX
        })
    }

    /// Queues a reply that waits for the upstream or for another node, and returns the number of
    /// the request. `shards` is the node's number of shards. Until the reply is created, later
    /// writes of the session to the key wait.
    pub fn queue_request(
        &mut self,
        shard: ShardId,
        key: KeyHash,
        shards: u16,
        verb: Verb,
        text: [&[u8]; 3],
    ) -> u32 {
        let backlog = self.backlog.get_or_insert_with(|| Backlog::spare(shards));
        let text_at = backlog.text.len();
        text.iter().for_each(|part| backlog.text.extend_from_slice(part));
        let state = &mut backlog.shards[usize::from(shard.0)];
        state.unfinished += 1;
        state.reading += 1;
        state.read.insert(Keys::One(key));
        if !verb.is_plain_read() {
            state.written.insert(Keys::One(key));
        }
        backlog.unfinished += 1;
        backlog.reads += usize::from(verb.is_plain_read());
        backlog.last_request_number = backlog.last_request_number.wrapping_add(1);
        backlog.queue.push_back(PendingReply {
            shard,
            slot: None,
            template: ReplyTemplate { verb, silent: false },
            bytes: 0,
            text: text_at..backlog.text.len(),
            outcome: None,
            request_number: Some(backlog.last_request_number),
            side_at: backlog.side.bytes.len(),
        });
        backlog.last_request_number
    }

    /// Records the outcome of the oldest unfinished write to `shard`.
    pub fn handle_outcome(&mut self, shard: ShardId, outcome: &Outcome) {
        let backlog = self.backlog.as_mut().expect("an outcome belongs to a pending write");
        backlog
            .finish(|pending| pending.shard == shard && pending.request_number.is_none(), outcome);
    }

    /// Records the outcome of the fetch with the number `request_number`.
    pub fn handle_fetched(&mut self, request_number: u32, outcome: &Outcome) {
        let backlog = self.backlog.as_mut().expect("an outcome belongs to a pending fetch");
        backlog.finish(|pending| pending.request_number == Some(request_number), outcome);
    }

    /// Returns the oldest reply if its outcome is known. After encoding it, call
    /// [`PendingReplies::pop_ready`].
    pub fn next_ready(&self) -> Option<ReadyReply> {
        let front = self.backlog.as_ref()?.queue.front()?;
        Some(ReadyReply {
            template: front.template,
            outcome: front.outcome?,
            text: front.text.clone(),
        })
    }

    /// The stored text of the command that `ready` replies to.
    pub fn text(&self, ready: &ReadyReply) -> &[u8] {
        self.backlog.as_ref().map_or(&[], |backlog| &backlog.text[ready.text.clone()])
    }

    /// Removes the oldest reply, which the caller has encoded. Moves the replies between it and the
    /// next pending one from the side buffer to `output`.
    pub fn pop_ready(&mut self, output: &mut SendBuffer) {
        let backlog = self.backlog.as_mut().expect("a reply is ready");
        let pending = backlog.queue.pop_front().expect("a reply is ready");
        backlog.release_read(&pending, output);
        self.line_end.pass(&pending, &backlog.text, output);
        let end = backlog.queue.front().map_or(backlog.side.bytes.len(), |next| next.side_at);
        match (pending.template.verb, pending.outcome.map(|it| it.status)) {
            (Verb::Expire(_), Some(Status::Refused(_))) => {
                SendBuffer::default().take(&mut backlog.side, backlog.side_moved..end)
            }
            _ => output.take(&mut backlog.side, backlog.side_moved..end),
        }
        backlog.side_moved = end;
        if backlog.queue.is_empty() {
            let backlog = self.backlog.take().expect("checked above");
            backlog.recycle();
        } else if backlog.text.len() > BACKLOG_KEPT_BYTES
            && backlog.queue.iter().all(|pending| pending.text.is_empty())
        {
            // Otherwise a pipeline would keep all replies that it has got from other nodes.
            backlog.text.clear();
            backlog.text.shrink_to(BACKLOG_KEPT_BYTES);
            backlog.queue.iter_mut().for_each(|pending| pending.text = 0..0);
        }
    }

    /// Starts a wait with `start`, unless one is in progress: its end repeats everything.
    pub(super) fn await_flash(&mut self, wait: FlashWait, start: impl FnOnce()) {
        if self.flash_wait.is_none() {
            self.flash_wait = Some(wait);
            start();
        }
    }

    /// Waits for the record of the oldest reply.
    #[cold]
    pub fn await_record(&mut self, reader: &Reader, session_id: SessionId, unread: UnreadRecord) {
        self.await_flash(FlashWait::Read, || reader.await_flash(session_id.0, unread, []));
    }
}

impl Backlog {
    fn spare(shards: u16) -> Box<Backlog> {
        let mut backlog = SPARE.with_borrow_mut(Vec::pop).unwrap_or_default();
        backlog.shards.resize(usize::from(shards), ShardState::default());
        backlog
    }

    /// Queues an entry that only waits for the earlier ones.
    fn mark(&mut self, verb: Verb) {
        self.queue.push_back(PendingReply {
            shard: ShardId(0),
            slot: None,
            template: ReplyTemplate { verb, silent: false },
            bytes: 0,
            text: 0..0,
            outcome: Some(Outcome::bare(Status::NotFound)),
            request_number: None,
            side_at: self.side.bytes.len(),
        });
    }

    /// Records the outcome in the oldest unfinished reply that matches `matches`.
    fn finish(&mut self, matches: impl Fn(&PendingReply) -> bool, outcome: &Outcome) {
        let at =
            self.queue.iter().position(|pending| pending.outcome.is_none() && matches(pending));
        self.finish_at(at.expect("each write and fetch has one outcome"), outcome);
    }

    #[inline]
    fn finish_at(&mut self, at: usize, outcome: &Outcome) {
        let pending = &mut self.queue[at];
        pending.outcome = Some(*outcome);
        self.in_flight_bytes -= pending.bytes;
        let state = &mut self.shards[usize::from(pending.shard.0)];
        state.unfinished -= 1;
        state.clear_unused_filters();
        self.unfinished -= 1;
    }

    /// Allows later writes of the key after a reply has read its record.
    fn release_read(&mut self, pending: &PendingReply, output: &mut SendBuffer) {
        if !pending.template.verb.reads() {
            return;
        }
        let state = &mut self.shards[usize::from(pending.shard.0)];
        state.reading -= 1;
        state.clear_unused_filters();
        match pending.template.verb {
            Verb::Forwarded { has_value: true, .. } => self.forwarded.pop(pending, output),
            verb => self.reads -= usize::from(verb.returns_value()),
        }
    }

    /// Returns the buffers for reuse. The queue is empty, so every counter is already zero.
    fn recycle(mut self: Box<Self>) {
        self.side.clear();
        self.side.bytes.shrink_to(BACKLOG_KEPT_BYTES);
        (self.side_moved, self.side.extra) = (0, 0);
        self.holds_input = false;
        self.text.clear();
        self.text.shrink_to(BACKLOG_KEPT_BYTES);
        self.queue.shrink_to(BACKLOG_KEPT_REPLIES);
        SPARE.with_borrow_mut(|spare| {
            if spare.len() < SPARE_BACKLOGS_MAX {
                spare.push(self);
            }
        });
    }
}

/// The kind of command that waits for the flash tier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlashWait {
    /// It only reads.
    Read,
    /// It may write.
    Write,
}
