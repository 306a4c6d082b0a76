//! Keeps a session's replies in the order of its commands while other workers execute some of its
//! writes.
//!
//! For each write that was sent to another worker, a template is queued here that turns the outcome
//! into a reply. Replies to later commands are encoded immediately, but into a side buffer.
//! Outcomes from different shards arrive in any order; replies leave in the order of the commands.
//!
//! ```text
//! queue  [ A set, shard 1 ]        [ B delete, shard 2: outcome known ]     [ C set, shard 1 ]
//! side                     [VALUE..]                                  [END..]                 [STORED..]
//! ```

mod forwarded;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{KeyHash, Outcome, ShardId, Slot, SlotSpan, Status};

use crate::limits::{
    FORWARDED_BYTES_AT_FIRST, OUTPUT_BYTES_HIGH, SESSION_READS_WAITING_MAX,
    SESSION_WRITE_BYTES_WAITING_MAX, SESSION_WRITES_WAITING_MAX, SPARE_WAITING_MAX,
    WAITING_KEPT_ANSWERS, WAITING_KEPT_BYTES,
};
use crate::reply::{ReplyTemplate, Verb};

/// A session's pending replies, in the order of its commands. Usually empty, and then without a
/// buffer.
///
/// After [`PendingReplies::handle_outcome`] or [`PendingReplies::handle_fetched`], encode each
/// reply that [`PendingReplies::next_ready`] returns and call [`PendingReplies::pop_ready`] after
/// each.
pub struct PendingReplies {
    waiting: Option<Box<Waiting>>,
    /// How long the next forwarded reply with a value is expected to be.
    forwarded_bytes: u32,
}

impl Default for PendingReplies {
    fn default() -> Self {
        Self { waiting: None, forwarded_bytes: FORWARDED_BYTES_AT_FIRST }
    }
}

/// A reply that can be encoded and sent now.
pub struct ReadyReply {
    /// How to create the reply.
    pub form: ReplyTemplate,
    /// The outcome to report.
    pub outcome: Outcome,
    /// Position of the stored text; see [`PendingReplies::text`].
    pub text: Range<usize>,
}

#[derive(Default)]
struct Waiting {
    queue: VecDeque<Answer>,
    /// Replies to later commands, and how many bytes of them have already been moved to the output.
    side: SendBuffer,
    side_taken: usize,
    /// Stored texts of the commands in the queue. This buffer and `side` are cleared when the queue
    /// is empty.
    text: Vec<u8>,
    /// Indexed by shard.
    shards: Vec<ShardState>,
    /// Replies that still wait for an outcome.
    unfinished: usize,
    /// Total length of the keys and values of the unfinished writes.
    away_bytes: usize,
    /// Reads that wait for a write, for the upstream or for another node.
    reads: usize,
    /// Number of fetches from the upstream and of forwarded commands so far, which identifies each
    /// of them.
    asked: u32,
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

/// A Bloom filter of 1024 bits with one bit per key. With 30 keys, the false-positive rate is about
/// 1 in 30.
#[derive(Clone, Copy, Default)]
struct KeyFilter([u64; 16]);

impl KeyFilter {
    fn insert(&mut self, keys: Keys) {
        match keys {
            Keys::One(hash) => self.0[word(hash)] |= bit(hash),
            Keys::All => self.0 = [u64::MAX; 16],
        }
    }

    #[inline]
    fn may_hold(&self, keys: Keys) -> bool {
        match keys {
            Keys::One(hash) => self.0[word(hash)] & bit(hash) != 0,
            Keys::All => self.0 != [0; 16],
        }
    }
}

#[inline]
fn word(hash: KeyHash) -> usize {
    (hash.0 >> 32 & 15) as usize
}

#[inline]
fn bit(hash: KeyHash) -> u64 {
    1 << (hash.0 >> 36 & 63)
}

struct Answer {
    shard: ShardId,
    /// The slot of its key. `None` for commands that another server answers.
    slot: Option<Slot>,
    form: ReplyTemplate,
    /// Length of the write's key and value.
    bytes: usize,
    text: Range<usize>,
    outcome: Option<Outcome>,
    /// The number of its fetch, or of its command at another node.
    ask: Option<u32>,
    /// Offset in `side` of the replies that follow this one.
    side_at: usize,
}

thread_local! {
    /// Empty queues for reuse by this worker's sessions. An idle session holds no queue, and a busy
    /// one allocates none.
    #[expect(clippy::vec_box, reason = "the boxes themselves are reused")]
    static SPARE: RefCell<Vec<Box<Waiting>>> = const { RefCell::new(Vec::new()) };
}

impl PendingReplies {
    /// Whether no reply is pending.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_none()
    }

    /// Number of pending replies that still wait for an outcome.
    pub fn writes_waiting(&self) -> usize {
        self.waiting.as_ref().map_or(0, |waiting| waiting.unfinished)
    }

    /// Whether a pending reply will read a record of this node in these slots.
    pub fn has_pending_reads(&self, slots: SlotSpan) -> bool {
        let mut answers = self.waiting.iter().flat_map(|waiting| &waiting.queue);
        answers.any(|answer| {
            answer.form.verb.reads() && answer.slot.is_some_and(|slot| slots.has(slot))
        })
    }

    /// The buffer for a reply that can be encoded immediately: the side buffer if earlier replies
    /// are pending, otherwise `output`.
    #[inline]
    pub fn sink<'o>(&'o mut self, output: &'o mut SendBuffer) -> &'o mut SendBuffer {
        match &mut self.waiting {
            Some(waiting) => &mut waiting.side,
            None => output,
        }
    }

    /// Whether a read of this key in `shard` would see every earlier write of this session to it.
    #[inline]
    pub fn may_read(&self, shard: ShardId, hash: KeyHash) -> bool {
        self.waiting.as_ref().is_none_or(|waiting| {
            !waiting.shards[usize::from(shard.0)].written.may_hold(Keys::One(hash))
        })
    }

    /// Whether a write of these keys may be sent to `shard`.
    #[inline]
    pub fn may_write(&self, shard: ShardId, written: Keys) -> bool {
        self.waiting.as_ref().is_none_or(|waiting| {
            waiting.queue.len() < SESSION_WRITES_WAITING_MAX
                && waiting.away_bytes < SESSION_WRITE_BYTES_WAITING_MAX
                && !waiting.shards[usize::from(shard.0)].read.may_hold(written)
        })
    }

    /// Whether one more read may be delayed. The limit is low because the values that delayed reads
    /// will return are not yet counted as output.
    pub fn may_defer(&self) -> bool {
        self.waiting.as_ref().is_some_and(|waiting| waiting.reads < SESSION_READS_WAITING_MAX)
    }

    /// Queues a read that must see an earlier, unfinished write. Panics if no reply is pending.
    pub fn defer(&mut self, shard: ShardId, read: Keys, verb: Verb, text: [&[u8]; 3]) {
        let waiting = self.waiting.as_mut().expect("a read is only deferred after a write");
        let text_at = waiting.text.len();
        text.iter().for_each(|part| waiting.text.extend_from_slice(part));
        let state = &mut waiting.shards[usize::from(shard.0)];
        state.reading += 1;
        state.read.insert(read);
        waiting.reads += 1;
        waiting.queue.push_back(Answer {
            shard,
            slot: read.slot(),
            form: ReplyTemplate { verb, silent: false },
            bytes: 0,
            text: text_at..waiting.text.len(),
            outcome: Some(Outcome::bare(Status::NotFound)),
            ask: None,
            side_at: waiting.side.bytes.len(),
        });
    }

    /// Bytes buffered for pending replies and stored texts; 0 if they fit into the buffers that are
    /// kept for reuse.
    #[inline]
    pub fn buffered_bytes(&self) -> usize {
        let bytes = self
            .waiting
            .as_ref()
            .map_or(0, |waiting| waiting.side.bytes.len() + waiting.text.len());
        if bytes > WAITING_KEPT_BYTES { bytes } else { 0 }
    }

    /// Whether the buffered replies have reached their limit. The session then parses no further
    /// commands.
    pub fn is_full(&self) -> bool {
        self.waiting.as_ref().is_some_and(|waiting| {
            waiting.holds_input || waiting.side.len() + waiting.text.len() >= OUTPUT_BYTES_HIGH
        })
    }

    /// Queues the reply to a write that was sent to another shard. `shards` is the node's number of
    /// shards.
    pub fn wait(&mut self, away: RemoteWrite, shards: u16, form: ReplyTemplate, text: &[u8]) {
        let RemoteWrite { shard, written, bytes } = away;
        let waiting = self.waiting.get_or_insert_with(|| Waiting::spare(shards));
        let text_at = waiting.text.len();
        if !form.silent {
            waiting.text.extend_from_slice(text);
        }
        let state = &mut waiting.shards[usize::from(shard.0)];
        state.unfinished += 1;
        state.written.insert(written);
        if form.verb.reads() {
            state.reading += 1;
            state.read.insert(written);
        }
        waiting.unfinished += 1;
        waiting.away_bytes += bytes;
        waiting.queue.push_back(Answer {
            shard,
            slot: written.slot(),
            form,
            bytes,
            text: text_at..waiting.text.len(),
            outcome: None,
            ask: None,
            side_at: waiting.side.bytes.len(),
        });
    }

    /// Whether one more reply may wait for the upstream. As with delayed reads, the value that it
    /// will return is not yet counted as output.
    pub fn may_ask(&self) -> bool {
        self.waiting.as_ref().is_none_or(|waiting| {
            waiting.reads < SESSION_READS_WAITING_MAX
                && waiting.queue.len() < SESSION_WRITES_WAITING_MAX
        })
    }

    /// Queues a reply that waits for a fetch from the upstream, and returns the number of the
    /// fetch. `shards` is the node's number of shards. Until the reply is created, later writes of
    /// the session to the key wait.
    pub fn ask(
        &mut self,
        shard: ShardId,
        key: KeyHash,
        shards: u16,
        verb: Verb,
        text: [&[u8]; 3],
    ) -> u32 {
        let waiting = self.waiting.get_or_insert_with(|| Waiting::spare(shards));
        let text_at = waiting.text.len();
        text.iter().for_each(|part| waiting.text.extend_from_slice(part));
        let state = &mut waiting.shards[usize::from(shard.0)];
        state.unfinished += 1;
        state.reading += 1;
        state.read.insert(Keys::One(key));
        if !verb.waits_for_nothing() {
            state.written.insert(Keys::One(key));
        }
        waiting.unfinished += 1;
        waiting.reads += usize::from(verb.returns_value());
        waiting.asked = waiting.asked.wrapping_add(1);
        waiting.queue.push_back(Answer {
            shard,
            slot: None,
            form: ReplyTemplate { verb, silent: false },
            bytes: 0,
            text: text_at..waiting.text.len(),
            outcome: None,
            ask: Some(waiting.asked),
            side_at: waiting.side.bytes.len(),
        });
        waiting.asked
    }

    /// Records the outcome of the oldest unfinished write to `shard`.
    pub fn handle_outcome(&mut self, shard: ShardId, outcome: &Outcome) {
        let waiting = self.waiting.as_mut().expect("an outcome belongs to a pending write");
        waiting.finish(|answer| answer.shard == shard && answer.ask.is_none(), outcome);
    }

    /// Records the outcome of the fetch with the number `ask`.
    pub fn handle_fetched(&mut self, ask: u32, outcome: &Outcome) {
        let waiting = self.waiting.as_mut().expect("an outcome belongs to a pending fetch");
        waiting.finish(|answer| answer.ask == Some(ask), outcome);
    }

    /// Returns the oldest reply if its outcome is known. After encoding it, call
    /// [`PendingReplies::pop_ready`].
    pub fn next_ready(&self) -> Option<ReadyReply> {
        let front = self.waiting.as_ref()?.queue.front()?;
        Some(ReadyReply { form: front.form, outcome: front.outcome?, text: front.text.clone() })
    }

    /// The stored text of the command that `due` replies to.
    pub fn text(&self, due: &ReadyReply) -> &[u8] {
        self.waiting.as_ref().map_or(&[], |waiting| &waiting.text[due.text.clone()])
    }

    /// Removes the reply that was due, and moves the replies after it to `output` up to the next
    /// pending one.
    pub fn pop_ready(&mut self, output: &mut SendBuffer) {
        let waiting = self.waiting.as_mut().expect("a reply was due");
        let answer = waiting.queue.pop_front().expect("a reply was due");
        waiting.forget_read(&answer);
        let end = waiting.queue.front().map_or(waiting.side.bytes.len(), |next| next.side_at);
        output.take(&mut waiting.side, waiting.side_taken..end);
        waiting.side_taken = end;
        if waiting.queue.is_empty() {
            let waiting = self.waiting.take().expect("checked above");
            waiting.give_back();
        }
    }
}

impl Waiting {
    fn spare(shards: u16) -> Box<Waiting> {
        let mut waiting = SPARE.with_borrow_mut(Vec::pop).unwrap_or_default();
        waiting.shards.resize(usize::from(shards), ShardState::default());
        waiting
    }

    /// Records the outcome in the oldest unfinished reply that matches `is_one`.
    fn finish(&mut self, is_one: impl Fn(&Answer) -> bool, outcome: &Outcome) {
        let mut unfinished = self.queue.iter_mut().filter(|answer| answer.outcome.is_none());
        let answer =
            unfinished.find(|answer| is_one(answer)).expect("each write and fetch has one outcome");
        answer.outcome = Some(*outcome);
        self.away_bytes -= answer.bytes;
        let state = &mut self.shards[usize::from(answer.shard.0)];
        state.unfinished -= 1;
        state.clear_unused_filters();
        self.unfinished -= 1;
    }

    /// Allows later writes of the key after a reply has read its record.
    fn forget_read(&mut self, answer: &Answer) {
        if !answer.form.verb.reads() {
            return;
        }
        let state = &mut self.shards[usize::from(answer.shard.0)];
        state.reading -= 1;
        state.clear_unused_filters();
        self.reads -= usize::from(answer.form.verb.returns_value());
    }

    /// Returns the buffers for reuse. The queue is empty, so every counter is already zero.
    fn give_back(mut self: Box<Self>) {
        self.side.clear();
        self.side.bytes.shrink_to(WAITING_KEPT_BYTES);
        self.side_taken = 0;
        self.holds_input = false;
        self.text.clear();
        self.text.shrink_to(WAITING_KEPT_BYTES);
        self.queue.shrink_to(WAITING_KEPT_ANSWERS);
        SPARE.with_borrow_mut(|spare| {
            if spare.len() < SPARE_WAITING_MAX {
                spare.push(self);
            }
        });
    }
}
