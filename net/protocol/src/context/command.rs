//! The environment in which a session executes its commands: the engine, the output, pending
//! replies and the current batch of reads.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{
    IncomingRecord, KeyHash, Op, Outcome, Receive, ShardId, SiteOrigin, Status, Store, Write,
};

use super::upload::Upload;
use crate::context::pending_replies::{Keys, PendingReplies, RemoteWrite};
use crate::context::read_batch::{BatchedRead, ReadBatch, ReadReply, ReplyDelay};
use crate::context::stream::Stream;
use crate::context::write_prefetch::WritePrefetch;
use crate::context::{LargeValue, SessionContext, WriteDispatch};
use crate::dump;
use crate::dump::{Crawl, Dump};
use crate::observe::events::CloseReason;
use crate::reply::{ReadContext, ReplyTemplate, Verb, refused};
use crate::wire::frame::TAG_BYTES;

/// The result of parsing and executing one command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    /// The command is complete; consume this many bytes of input.
    Consumed(usize),
    /// Consume `consumed` bytes, then discard the next `bytes`: the data block of a refused
    /// command.
    Swallow {
        /// Length of the command line.
        consumed: usize,
        /// Length of the data block, including its final `\r\n`.
        bytes: u64,
    },
    /// The command is incomplete and has not been executed. It needs this many bytes of input in
    /// total.
    NeedInput(usize),
    /// The value is large and is received into `CommandContext::upload`. The command has not been
    /// executed.
    Upload,
    /// No memory is free for the value at the moment. The command has not been executed.
    WaitForMemory,
    /// The command must wait for an earlier write or for space in the output. It has not been
    /// executed.
    Wait,
    /// As `Wait`, but the first `consumed` bytes of the line have been executed. The rest is a list
    /// of keys.
    WaitInKeys {
        /// Bytes that have been executed.
        consumed: usize,
        /// How to execute the remaining keys.
        keys: KeyList,
    },
    /// Consume this many bytes. The stream in `CommandContext::stream` now owns the connection.
    TakeOver(usize),
    /// Close the connection after sending the replies to all earlier commands.
    Close(CloseReason),
}

/// The authentication state of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Login {
    /// The client must authenticate before it can use other commands.
    Needed,
    /// The client has selected a SASL mechanism but has not sent its credentials.
    AwaitingCredentials,
    /// The client is authenticated, or authentication is not required.
    Done,
}

/// How to execute the rest of a `get`, `gets`, `gat` or `gats` line that has been executed in part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyList {
    /// Include CAS uniques in the reply.
    pub cas: bool,
    /// Set this expiry on each key.
    pub touch: Option<ringcache_engine::Expiry>,
}

/// The result of sending a write to its shard.
pub enum WriteProgress {
    /// The write was executed.
    Done(Outcome),
    /// The write was sent to another worker and its reply is pending; or it was refused, and the
    /// refusal is already in the output.
    Pending,
    /// The write has not been sent; the command must wait.
    Wait,
}

/// Everything that commands use during one call into a session. Created for each call.
pub struct CommandContext<'e, 'i, 'r> {
    /// The engine, the mesh and the node.
    pub session: &'e mut SessionContext<'r>,
    /// The state that reads need.
    pub read_context: ReadContext<'r>,
    /// Replies that are sent next.
    pub output: &'e mut SendBuffer,
    /// Replies that wait for other workers.
    pub pending_replies: &'e mut PendingReplies,
    /// Reads that are parsed but not yet executed.
    pub reads: ReadBatch<'e, 'i, 'r>,
    /// Prefetches the records of upcoming writes.
    pub write_prefetch: WritePrefetch,
    /// Offset of the current command in the input.
    pub input_at: usize,
    /// The first read of the batch that could not be answered. Parsing resumes there later.
    pub unanswered: Option<BatchedRead<'i>>,
    /// Whether a command must be retried in a later turn, because too many large values are being
    /// sent or the forwarder is full.
    pub waits_for_sends: bool,
    /// The stream that takes over the connection after this command.
    pub stream: Option<Box<Stream>>,
    /// The large value of the first command in the input, if it was received separately. The input
    /// then does not contain it.
    pub uploaded: Option<&'i IncomingRecord>,
    /// Receives the large value of the current command.
    pub upload: Upload,
    /// Whether the commands came in a datagram. They can then neither start a stream nor wait for
    /// memory.
    pub is_datagram: bool,
}

impl<'i, 'r> CommandContext<'_, 'i, 'r> {
    /// The state that reads need.
    #[inline]
    pub fn read_context(&self) -> ReadContext<'r> {
        self.read_context
    }

    /// Returns the buffer for the next reply. All earlier reads of the batch must have been
    /// executed.
    #[inline]
    pub fn sink(&mut self) -> &mut SendBuffer {
        self.pending_replies.sink(self.output)
    }

    /// Prefetches the buckets and records of upcoming writes. `rest` begins with the current
    /// command.
    #[inline]
    pub fn prefetch_writes(&mut self, rest: &[u8]) {
        self.write_prefetch.advance(rest, self.input_at, self.session.reader);
    }

    /// Executes the reads of the batch. Returns false if one of them has to wait; the current
    /// command must then return [`Flow::Wait`].
    #[inline]
    pub fn finish_reads(&mut self) -> bool {
        self.reads.is_empty() || self.answer_reads()
    }

    fn answer_reads(&mut self) -> bool {
        loop {
            let output = self.pending_replies.sink(self.output);
            let Err(delay) = self.reads.finish_reads(&self.read_context, output) else {
                return true;
            };
            if let ReplyDelay::NeedsFetch(read) = &delay
                && self.fetch_missing(read)
            {
                continue;
            }
            if let ReplyDelay::NeedsFlash(_, unread) = delay {
                self.await_reads(unread);
            }
            if let ReplyDelay::PinLimit(read) = &delay {
                self.await_sends(read.hash, read.key);
            }
            let (ReplyDelay::OutputFull(read)
            | ReplyDelay::NeedsFetch(read)
            | ReplyDelay::NeedsFlash(read, _)
            | ReplyDelay::PinLimit(read)) = delay;
            self.reads.discard_pending();
            self.unanswered = Some(read);
            return false;
        }
    }

    /// Lets a read wait, because too many other large values are being sent.
    #[cold]
    pub(super) fn await_sends(&mut self, hash: KeyHash, key: &[u8]) {
        self.waits_for_sends = true;
        self.session.room.refused =
            self.session.reader.record_bytes(hash, key).map(LargeValue::Reply);
    }

    /// Replies with `line`, which includes its `\r\n`, and consumes `consumed` bytes.
    pub fn reply(&mut self, line: &[u8], consumed: usize) -> Flow {
        if !self.finish_reads() {
            return Flow::Wait;
        }
        self.sink().push(line);
        Flow::Consumed(consumed)
    }

    /// As [`CommandContext::reply`], without the reply if `silent`.
    pub fn reply_unless(&mut self, silent: bool, line: &[u8], consumed: usize) -> Flow {
        if silent { Flow::Consumed(consumed) } else { self.reply(line, consumed) }
    }

    /// As [`CommandContext::reply_unless`], and discards the command's data block.
    pub fn refuse_data(
        &mut self,
        silent: bool,
        line: &[u8],
        line_bytes: usize,
        data_bytes: usize,
    ) -> Flow {
        match self.reply_unless(silent, line, line_bytes) {
            Flow::Consumed(consumed) => Flow::Swallow { consumed, bytes: data_bytes as u64 + 2 },
            other => other,
        }
    }

    /// Starts a dump as the reply to the command. The dump owns the connection until it ends.
    /// Requires [`CommandContext::may_take_over`].
    pub fn dump(
        &mut self,
        format: dump::DumpFormat,
        crawl: Option<Crawl>,
        consumed: usize,
    ) -> Flow {
        let shards = self.session.reader.shards();
        let dump = Dump::begin(format, shards, self.session.shared.options.cas, crawl, self.output);
        self.take_over(Stream::Dump(dump), consumed)
    }

    /// Hands the connection over to `stream`. Requires [`CommandContext::may_take_over`].
    pub fn take_over(&mut self, stream: Stream, consumed: usize) -> Flow {
        self.stream = Some(Box::new(stream));
        Flow::TakeOver(consumed)
    }

    /// Whether a stream may take over the connection: no earlier reply is pending.
    pub fn may_take_over(&self) -> bool {
        self.pending_replies.is_empty()
    }

    /// Adds a read to the batch. Returns false if the command has to wait; nothing has been
    /// executed then.
    #[inline]
    pub fn batch_read(&mut self, key: &'i [u8], input_at: usize, reply: ReadReply<'i>) -> bool {
        if self.session.room.skips_reads {
            return true;
        }
        let hash = KeyHash::of(key);
        if self.bypasses_batch(hash, key, &reply) {
            return self.forward_read(hash, key, reply);
        }
        if !self.may_read(hash) {
            return self.defer(hash, key, reply);
        }
        if self.reads.is_full() && !self.answer_reads() {
            return false;
        }
        self.reads.add(BatchedRead { hash, key, input_at, reply }, self.read_context.reader);
        true
    }

    /// Delays a read until this session's earlier write to the same key is done. Later commands are
    /// not delayed, unless the key needs a fetch, which a delayed read cannot start.
    fn defer(&mut self, hash: KeyHash, key: &[u8], reply: ReadReply<'_>) -> bool {
        if !self.finish_reads()
            || !self.pending_replies.may_defer()
            || self.needs_fetch(hash, key)
            || reply.has_value() && self.has_to_wait(hash, key)
        {
            return false;
        }
        let mut tag_buffer = [0; TAG_BYTES];
        let (verb, text) = reply.to_stored(key, &mut tag_buffer);
        self.pending_replies.defer(self.shard_of(hash), Keys::One(hash), verb, text);
        true
    }

    /// Whether a read of the key would see every earlier write of this session to it.
    #[inline]
    pub fn may_read(&self, hash: KeyHash) -> bool {
        self.pending_replies.is_empty() || self.pending_replies.may_read(self.shard_of(hash), hash)
    }

    /// Sends a write to the shard of its key. If the outcome arrives later, `template` and `text`
    /// produce the reply. The batch of reads must be empty: see [`CommandContext::finish_reads`].
    #[inline(always)]
    pub fn send(
        &mut self,
        write: &Write<'_>,
        template: ReplyTemplate,
        text: &[u8],
    ) -> WriteProgress {
        self.send_to(self.shard_of(write.hash), write, template, text)
    }

    /// As [`CommandContext::send`], to the given shard.
    #[inline(always)]
    pub fn send_to(
        &mut self,
        shard: ShardId,
        write: &Write<'_>,
        template: ReplyTemplate,
        text: &[u8],
    ) -> WriteProgress {
        self.dispatch(
            shard,
            write,
            (template, text),
            #[inline(always)]
            |session, is_observed| match session.is_lock(write.key) {
                true => session.write_to_lock(shard, write),
                false => session.write_to(shard, write, is_observed),
            },
        )
    }

    /// As [`CommandContext::send`], for a write of another site.
    pub fn send_from_site(
        &mut self,
        write: &Write<'_>,
        origin: SiteOrigin,
        template: ReplyTemplate,
        text: &[u8],
    ) -> WriteProgress {
        let shard = self.shard_of(write.hash);
        self.dispatch(shard, write, (template, text), |session, _| {
            session.write_from_site(shard, write, origin)
        })
    }

    /// Calls `start` once the write may begin, with whether observers see it.
    #[inline(always)]
    fn dispatch(
        &mut self,
        shard: ShardId,
        write: &Write<'_>,
        (template, text): (ReplyTemplate, &[u8]),
        start: impl FnOnce(&mut SessionContext<'r>, bool) -> WriteDispatch,
    ) -> WriteProgress {
        // Observers see only writes of single keys that a client has requested.
        let (written, is_observed) = match write.op {
            Op::Flush { .. } => (Keys::All, false),
            _ => {
                (Keys::One(write.hash), !matches!(template.verb, Verb::Internal | Verb::Expire(_)))
            }
        };
        if !self.pending_replies.may_write(shard, written)
            || matches!(write.op, Op::Store(_)) && !self.session.room.admit_store()
        {
            return WriteProgress::Wait;
        }
        match start(self.session, is_observed) {
            WriteDispatch::Done(outcome @ Outcome { status: Status::Refused(_), .. }) => {
                refused::encode_reply(&outcome, template, text, self.sink());
                WriteProgress::Pending
            }
            WriteDispatch::Done(outcome @ Outcome { status: Status::TryAgain, .. })
                if outcome.is_stalled() =>
            {
                refused::encode_reply(&refused::STALLED, template, text, self.sink());
                WriteProgress::Pending
            }
            WriteDispatch::Done(Outcome { status: Status::TryAgain, .. })
                if self.await_shard() || !self.is_datagram =>
            {
                WriteProgress::Wait
            }
            WriteDispatch::Done(mut outcome) => {
                if outcome.status == Status::TryAgain {
                    // A datagram cannot wait for memory.
                    outcome.status = Status::NoMemory;
                }
                self.count(write, is_observed);
                if is_observed && let Some(observer) = self.session.observer() {
                    observer.observe_write(
                        write.key,
                        &write.op,
                        write.value_bytes(),
                        &outcome,
                        self.session.now,
                    );
                }
                WriteProgress::Done(outcome)
            }
            WriteDispatch::Pending(shard) => {
                self.count(write, is_observed);
                let remote = RemoteWrite { shard, written, bytes: write.bytes() };
                self.pending_replies.queue_write(
                    remote,
                    self.session.reader.shards(),
                    template,
                    text,
                );
                self.pending_replies.limit_later_replies(self.session.room.ahead_bytes);
                WriteProgress::Pending
            }
        }
    }

    /// Counts a write that has begun. The sampler gets one that is part of a read with the reply,
    /// when the length of the value is known.
    #[inline(always)]
    fn count(&mut self, write: &Write<'_>, is_observed: bool) {
        if let Op::Store(_) = write.op {
            self.session.room.count_store(write.bytes());
        }
        if is_observed && !matches!(write.op, Op::Touch { fetches: false, .. } | Op::Vivify { .. })
        {
            self.session.sampler.count_write(write);
        }
    }

    /// Executes a command that consists of one write and is `command_bytes` long. `encode_reply`
    /// encodes the reply if the outcome is known at once; otherwise see [`CommandContext::send`].
    #[inline]
    pub fn execute(
        &mut self,
        write: &Write<'_>,
        template: ReplyTemplate,
        text: &[u8],
        command_bytes: usize,
        encode_reply: impl FnOnce(&Outcome, &mut SendBuffer),
    ) -> Flow {
        match self.send(write, template, text) {
            WriteProgress::Wait => return Flow::Wait,
            WriteProgress::Pending => {}
            WriteProgress::Done(outcome) => encode_reply(&outcome, self.sink()),
        }
        Flow::Consumed(command_bytes)
    }

    /// The complete large value of the current command, if it has one.
    #[inline]
    pub fn uploaded(&self) -> Option<&'i IncomingRecord> {
        self.uploaded.filter(|_| self.input_at == 0)
    }

    /// Receives the rest of a value of `value_bytes`, which starts after the first `head_bytes` of
    /// the command. The whole command is `bytes` long. A large value is received into its final
    /// memory, a small one into the input buffer. Returns `None` if there is no memory for the
    /// value and eviction is disabled.
    #[cold]
    pub fn receive_value(
        &mut self,
        write: &Write<'_>,
        store: &Store<'_>,
        value_bytes: usize,
        head_bytes: usize,
        bytes: usize,
    ) -> Option<Flow> {
        if self.uploaded().is_some() {
            return Some(Flow::NeedInput(bytes - value_bytes));
        }
        if self.is_datagram {
            return Some(Flow::NeedInput(bytes));
        }
        match self.session.shard.receive(write, store, value_bytes, self.session.now) {
            Receive::Into(record) => {
                self.upload = Upload::Allocated { record, head_bytes };
                Some(Flow::Upload)
            }
            Receive::Small => Some(Flow::NeedInput(bytes)),
            Receive::Later if self.session.room.is_admitted => Some(Flow::NeedInput(bytes)),
            Receive::Later => {
                self.session.room.refused = Some(LargeValue::Request(bytes));
                Some(Flow::WaitForMemory)
            }
            Receive::Full => None,
        }
    }

    /// Reports to watchers that a store was refused before its value arrived.
    pub fn report_refused(&self, key: &[u8], store: Store<'_>, value_bytes: usize, status: Status) {
        if let Some(observer) = self.session.observer() {
            let outcome = Outcome::bare(status);
            observer.observe_write(key, &Op::Store(store), value_bytes, &outcome, self.session.now);
        }
    }

    /// Whether too many replies are waiting to be sent.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.output.is_full() || self.pending_replies.is_full()
    }

    #[inline]
    pub(super) fn shard_of(&self, hash: KeyHash) -> ShardId {
        hash.shard(self.session.reader.shards())
    }
}
