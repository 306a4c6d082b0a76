//! The environment in which a session executes its commands: the engine, the output, pending
//! replies and the current batch of reads.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{
    IncomingRecord, KeyHash, Op, Outcome, Receive, ShardId, Status, Store, Write,
};

use super::upload::Upload;
use crate::context::pending_replies::{Keys, PendingReplies, RemoteWrite};
use crate::context::read_batch::{BatchedRead, ReadBatch, ReadReply, ReplyDelay};
use crate::context::stream::Stream;
use crate::context::write_prefetch::WritePrefetch;
use crate::context::{Sent, SessionContext};
use crate::dump;
use crate::dump::{Crawl, Dump};
use crate::reply::{ReadContext, ReplyTemplate, Verb, refused};
use crate::wire::frame::TAG_BYTES;

/// The result of parsing and executing one command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    /// The command is complete; consume this many bytes of input.
    Taken(usize),
    /// Consume `taken` bytes, then discard the next `bytes`: the data block of a refused command.
    Swallow {
        /// Length of the command line.
        taken: usize,
        /// Length of the data block, including its final `\r\n`.
        bytes: u64,
    },
    /// The command is incomplete and has not been executed. It needs this many bytes of input in
    /// total.
    More(usize),
    /// The value is large and is received into `CommandContext::upload`. The command has not been
    /// executed.
    Upload,
    /// No memory is free for the value at the moment. The command has not been executed.
    Starve,
    /// The command must wait for an earlier write or for space in the output. It has not been
    /// executed.
    Wait,
    /// As `Wait`, but the first `taken` bytes of the line have been executed. The rest is a list of
    /// keys.
    WaitInKeys {
        /// Bytes that have been executed.
        taken: usize,
        /// How to execute the remaining keys.
        keys: KeyList,
    },
    /// Consume this many bytes. The stream in `CommandContext::stream` now owns the connection.
    TakeOver(usize),
    /// Close the connection after sending the replies to all earlier commands.
    Close,
}

/// The authentication state of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Login {
    /// The client must authenticate before it can use other commands.
    Needed,
    /// The client has selected a SASL mechanism but has not sent its credentials.
    Begun,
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
    Away,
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
    pub answers: &'e mut PendingReplies,
    /// Reads that are parsed but not yet executed.
    pub reads: ReadBatch<'e, 'i, 'r>,
    /// Prefetches the records of upcoming writes.
    pub write_prefetch: WritePrefetch,
    /// Offset of the current command in the input.
    pub input_at: usize,
    /// The first read of the batch that could not be answered. Parsing resumes there later.
    pub unanswered: Option<BatchedRead<'i>>,
    /// A read has to wait because too many large values are being sent already.
    pub waits_for_sends: bool,
    /// The stream that takes over the connection after this command.
    pub stream: Option<Box<Stream>>,
    /// The large value of the first command in the input. It is received separately, so the input
    /// does not contain it.
    pub arrived: Option<&'i IncomingRecord>,
    /// Receives the large value of the current command.
    pub upload: Upload,
    /// Replies are sent as datagrams. A stream cannot replace a reply, and no command can wait for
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
        self.answers.sink(self.output)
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
        loop {
            let result =
                self.reads.finish_reads(&self.read_context, self.answers.sink(self.output));
            if let Some(done) = self.finish_or_fetch(result) {
                return done;
            }
        }
    }

    /// Handles the result of a batch operation. `Some` is the result for the caller; `None` means
    /// that a missing key is being fetched from the upstream and the operation must be repeated.
    #[inline]
    fn finish_or_fetch(&mut self, result: Result<(), ReplyDelay<'i>>) -> Option<bool> {
        match result {
            Ok(()) => Some(true),
            Err(ReplyDelay::Cold(read)) if self.ask_for(&read) => None,
            Err(delay) => {
                self.waits_for_sends = matches!(delay, ReplyDelay::Unpinned(_));
                let (ReplyDelay::Full(read) | ReplyDelay::Cold(read) | ReplyDelay::Unpinned(read)) =
                    delay;
                self.reads.give_up();
                self.unanswered = Some(read);
                Some(false)
            }
        }
    }

    /// Replies with `line`, which includes its `\r\n`, and consumes `taken` bytes.
    pub fn answer(&mut self, line: &[u8], taken: usize) -> Flow {
        if !self.finish_reads() {
            return Flow::Wait;
        }
        self.sink().push(line);
        Flow::Taken(taken)
    }

    /// As [`CommandContext::answer`], without the reply if `silent`.
    pub fn answer_unless(&mut self, silent: bool, line: &[u8], taken: usize) -> Flow {
        if silent { Flow::Taken(taken) } else { self.answer(line, taken) }
    }

    /// As [`CommandContext::answer_unless`], and discards the command's data block.
    pub fn refuse_data(
        &mut self,
        silent: bool,
        line: &[u8],
        line_bytes: usize,
        data_bytes: usize,
    ) -> Flow {
        match self.answer_unless(silent, line, line_bytes) {
            Flow::Taken(taken) => Flow::Swallow { taken, bytes: data_bytes as u64 + 2 },
            other => other,
        }
    }

    /// Starts a dump as the reply to the command. The dump owns the connection until it ends.
    /// Requires [`CommandContext::may_take_over`].
    pub fn dump(&mut self, form: dump::DumpForm, crawl: Option<Crawl>, taken: usize) -> Flow {
        let shards = self.session.reader.shards();
        let dump = Dump::begin(form, shards, self.session.shared.options.cas, crawl, self.output);
        self.take_over(Stream::Dump(dump), taken)
    }

    /// Hands the connection over to `stream`. Requires [`CommandContext::may_take_over`].
    pub fn take_over(&mut self, stream: Stream, taken: usize) -> Flow {
        self.stream = Some(Box::new(stream));
        Flow::TakeOver(taken)
    }

    /// Whether a stream may take over the connection: no earlier reply is pending.
    pub fn may_take_over(&self) -> bool {
        self.answers.is_empty()
    }

    /// Adds a read to the batch. Returns false if the command has to wait; nothing has been
    /// executed then.
    #[inline]
    pub fn read_later(&mut self, key: &'i [u8], input_at: usize, reply: ReadReply<'i>) -> bool {
        let hash = KeyHash::of(key);
        if self.is_read_elsewhere(hash, key, &reply) {
            return self.forward_read(hash, key, reply);
        }
        if !self.may_read(hash) {
            return self.defer(hash, key, reply);
        }
        let read = BatchedRead { hash, key, input_at, reply };
        loop {
            let added = self.reads.add(read, &self.read_context, self.answers.sink(self.output));
            if let Some(done) = self.finish_or_fetch(added) {
                return done;
            }
        }
    }

    /// Delays a read until this session's earlier write to the same key is done. Later commands are
    /// not delayed.
    fn defer(&mut self, hash: KeyHash, key: &[u8], reply: ReadReply<'_>) -> bool {
        if !self.finish_reads()
            || !self.answers.may_defer()
            || reply.has_value() && self.has_to_wait(hash, key)
        {
            return false;
        }
        let mut room = [0; TAG_BYTES];
        let (verb, text) = reply.kept(key, &mut room);
        self.answers.defer(self.shard_of(hash), Keys::One(hash), verb, text);
        true
    }

    /// Whether a read of the key would see every earlier write of this session to it.
    #[inline]
    pub fn may_read(&self, hash: KeyHash) -> bool {
        self.answers.is_empty() || self.answers.may_read(self.shard_of(hash), hash)
    }

    /// Sends a write to the shard of its key. If the outcome arrives later, `form` and `text`
    /// produce the reply. The batch of reads must be empty: see [`CommandContext::finish_reads`].
    #[inline]
    pub fn send(&mut self, write: &Write<'_>, form: ReplyTemplate, text: &[u8]) -> WriteProgress {
        self.send_to(self.shard_of(write.hash), write, form, text)
    }

    /// As [`CommandContext::send`], to the given shard.
    #[inline]
    pub fn send_to(
        &mut self,
        shard: ShardId,
        write: &Write<'_>,
        form: ReplyTemplate,
        text: &[u8],
    ) -> WriteProgress {
        // Observers are told about keys.
        let (written, is_noted) = match write.op {
            Op::Flush { .. } => (Keys::All, false),
            _ => (Keys::One(write.hash), form.verb != Verb::Unasked),
        };
        if !self.answers.may_write(shard, written) {
            return WriteProgress::Wait;
        }
        match self.session.write_to(shard, write, is_noted) {
            Sent::Done(Outcome { status: Status::Refused(refusal), .. }) => {
                refused::answer(refusal, form, text, self.answers.sink(self.output));
                WriteProgress::Away
            }
            Sent::Done(Outcome { status: Status::TryAgain, .. }) if !self.is_datagram => {
                WriteProgress::Wait
            }
            Sent::Done(mut outcome) => {
                if outcome.status == Status::TryAgain {
                    // A datagram cannot wait for memory.
                    outcome.status = Status::NoMemory;
                }
                self.sample(write, is_noted);
                if is_noted && let Some(observer) = self.session.observer() {
                    observer.wrote(
                        write.key,
                        &write.op,
                        write.value_bytes(),
                        &outcome,
                        self.session.now,
                    );
                }
                WriteProgress::Done(outcome)
            }
            Sent::Away(shard) => {
                self.sample(write, is_noted);
                let away = RemoteWrite { shard, written, bytes: write.bytes() };
                self.answers.wait(away, self.session.reader.shards(), form, text);
                WriteProgress::Away
            }
        }
    }

    /// Reports a write to the sampler. One that is part of a read is reported with the reply, when
    /// the length of the value is known.
    #[inline]
    fn sample(&self, write: &Write<'_>, is_noted: bool) {
        if is_noted && !matches!(write.op, Op::Touch { fetches: false, .. } | Op::Vivify { .. }) {
            self.session.sampler.count(write.key, write.value_bytes(), true);
        }
    }

    /// Executes a command that consists of one write and has `command_bytes`. `answer` encodes the
    /// reply if the outcome is known at once; otherwise see [`CommandContext::send`].
    #[inline]
    pub fn execute(
        &mut self,
        write: &Write<'_>,
        form: ReplyTemplate,
        text: &[u8],
        command_bytes: usize,
        answer: impl FnOnce(&Outcome, &mut SendBuffer),
    ) -> Flow {
        match self.send(write, form, text) {
            WriteProgress::Wait => return Flow::Wait,
            WriteProgress::Away => {}
            WriteProgress::Done(outcome) => answer(&outcome, self.sink()),
        }
        Flow::Taken(command_bytes)
    }

    /// The complete large value of the current command, if it has one.
    #[inline]
    pub fn arrived(&self) -> Option<&'i IncomingRecord> {
        self.arrived.filter(|_| self.input_at == 0)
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
        if self.arrived().is_some() {
            return Some(Flow::More(bytes - value_bytes));
        }
        if self.is_datagram {
            return Some(Flow::More(bytes));
        }
        match self.session.shard.receive(write, store, value_bytes, self.session.now) {
            Receive::Into(record) => {
                self.upload = Upload::Begun { record, head_bytes };
                Some(Flow::Upload)
            }
            Receive::Small => Some(Flow::More(bytes)),
            Receive::Later => Some(Flow::Starve),
            Receive::Full => None,
        }
    }

    /// Reports a store to watchers that is refused before its value has arrived.
    pub fn note_refused(&self, key: &[u8], store: Store<'_>, value_bytes: usize, status: Status) {
        if let Some(observer) = self.session.observer() {
            let outcome = Outcome::bare(status);
            observer.wrote(key, &Op::Store(store), value_bytes, &outcome, self.session.now);
        }
    }

    /// Whether too many replies are waiting to be sent.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.output.is_full() || self.answers.is_full()
    }

    #[inline]
    pub(super) fn shard_of(&self, hash: KeyHash) -> ShardId {
        hash.shard(self.session.reader.shards())
    }
}
