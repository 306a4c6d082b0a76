//! One client connection as a state machine, without a socket or a clock.
//!
//! Reads are collected in a batch (`read_batch`), which every other command finishes first. Writes
//! to another shard are sent to its worker, and their replies are pending (`pending_replies`).
//! Replies keep the order of their commands. A read waits only if the session has a pending write
//! to the same key. It then runs once all earlier replies are complete, and later writes to the key
//! wait for it.

use ringcache_engine::send_buffer::SendBuffer;

use crate::command::{self, binary, text};
use crate::context::pending_replies::PendingReplies;
use crate::context::read_batch::{BatchedRead, ReadBatch, ReadReply, ReadSlots};
use crate::context::stream::Stream;
use crate::context::upload::Upload;
use crate::context::write_prefetch::WritePrefetch;
use crate::context::{CommandContext, Flow, KeyList, Login, SessionContext};
use crate::dump::DumpStep;
use crate::fetch::FetchRequest;
use crate::forward::ForwardError;
use crate::limits::{LINE_BYTES_MAX, LINE_BYTES_MIN};
use crate::node_control::Misuse;
use crate::observe::events::CloseReason;
use crate::options::Binding;
use crate::reply::{BAD_FORMAT, ReadContext};
use crate::wire::frame::{BinaryHeader, HEADER_BYTES};
use crate::wire::line::CommandLine;
use crate::wire::tls::FirstBytes;
use crate::wire::{line, scan};

pub mod datagram;
pub mod dialect;
mod long_line;
pub mod relayed;
mod spare;
#[cfg(test)]
mod tests;
pub mod upload;

use dialect::Dialect;
use ringcache_engine::{Outcome, Reader, ShardId, SlotSpan};

/// The worker's next action for a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionProgress {
    /// Receive more input.
    Receive,
    /// Stop receiving until `handle_outcome` or `handle_resume` has been called.
    Hold,
    /// No memory is free for a large value: stop receiving, and call `handle_resume` in a later
    /// turn.
    WaitForMemory,
    /// Send the output, then close the connection.
    Close,
}

/// The part of a request that a session expects next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AwaitedInput {
    /// A command, or the rest of one.
    Command,
    /// The value of a complete command.
    Value,
    /// The value of a refused command, which is discarded.
    RefusedValue,
}

/// The protocol state of one client connection. An idle session holds no buffer.
#[derive(Default)]
pub struct Session {
    /// Unprocessed input: a command, a data block to discard, or the rest of a line of `keys`.
    input: Vec<u8>,
    /// Processed bytes at the front of `input`. Removed once they are half of it.
    consumed: usize,
    upload: Upload,
    /// Length that `input` must reach before it is worth parsing again.
    needed: usize,
    /// Bytes at the front of `input` without a newline.
    scanned: usize,
    /// Remaining bytes of a data block to discard.
    discard_left: u64,
    keys: Option<KeyList>,
    pending_replies: PendingReplies,
    /// A dump or a stream of events that occupies the connection. Later input waits until it ends.
    stream: Option<Box<Stream>>,
    /// Set by the command that ends the session.
    close_reason: Option<CloseReason>,
    /// Whether this is the session of a datagram, which executes one command per call; see
    /// `session/datagram.rs`.
    is_datagram: bool,
    dialect: Dialect,
}

impl Session {
    /// Creates the session of a new connection.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates the session of a connection to a listener that may set the protocol.
    pub fn with_binding(binding: Option<Binding>) -> Self {
        Self { dialect: Dialect::Unknown(binding), ..Self::default() }
    }

    /// Creates the session of an operator, who has logged in elsewhere.
    pub fn of_operator() -> Self {
        Self { dialect: Dialect::Binary(Login::Done), ..Self::default() }
    }

    fn of_datagram() -> Self {
        Self { is_datagram: true, ..Self::with_binding(Some(Binding::Auto)) }
    }

    /// Executes the complete commands in `input` and buffers the rest. Also accepts bytes after
    /// `SessionProgress::Hold`, if they were already being received: they are only buffered.
    pub fn handle_bytes(
        &mut self,
        input: &[u8],
        context: &mut SessionContext<'_>,
        output: &mut SendBuffer,
    ) -> SessionProgress {
        if self.close_reason.is_some() {
            return self.close();
        }
        if let Some(stream) = &self.stream {
            if !stream.is_watch() {
                self.buffer_input(input);
            }
            return SessionProgress::Hold;
        }
        let mut input = self.upload.fill(input);
        // Finish a buffered write first, so that the rest of a pipeline is parsed without a copy.
        if !self.input.is_empty()
            && let Some(end) = self.rest_of_long_write().filter(|end| *end < input.len())
        {
            self.buffer_input(&input[..end]);
            let progress = self.resume(context, output);
            input = self.upload.fill(&input[end..]);
            if progress != SessionProgress::Receive {
                self.buffer_input(if self.is_watching() { &[] } else { input });
                return progress;
            }
        }
        if self.input.is_empty() {
            let (consumed, progress) = self.run(input, context, output);
            if consumed < input.len() {
                self.buffer_rest(&input[consumed..]);
            }
            return progress;
        }
        self.buffer_input(input);
        self.resume(context, output)
    }

    /// Accepts a completed step of the session's dump from another worker.
    pub fn handle_step(
        &mut self,
        step: Box<DumpStep>,
        context: &mut SessionContext<'_>,
        output: &mut SendBuffer,
    ) -> SessionProgress {
        if let Some(stream) = &mut self.stream {
            stream.handle_step(step, output);
        }
        self.resume(context, output)
    }

    /// Resumes processing buffered input. Call this after the output has been sent, or in a later
    /// turn after [`SessionProgress::WaitForMemory`].
    pub fn handle_resume(
        &mut self,
        context: &mut SessionContext<'_>,
        output: &mut SendBuffer,
    ) -> SessionProgress {
        self.resume(context, output)
    }

    /// Number of operations in flight: writes, fetches, forwarded commands, steps of a stream and
    /// waits for flash. Their results arrive even if the connection has been closed.
    #[inline]
    pub fn writes_waiting(&self) -> usize {
        self.pending_replies.writes_waiting()
            + usize::from(self.stream.as_ref().is_some_and(|stream| stream.is_in_flight()))
    }

    /// Whether all input has been executed and answered, so that the next byte starts a command.
    #[inline]
    pub fn is_idle(&self) -> bool {
        let is_receiving =
            self.has_buffered_input() || self.is_within_command() || self.discard_left > 0;
        !is_receiving && !self.is_streaming() && self.writes_waiting() == 0
    }

    /// The least number of bytes that an unfinished command still lacks.
    pub fn missing_bytes_min(&self) -> usize {
        let discarded = usize::try_from(self.discard_left).unwrap_or(usize::MAX);
        self.needed.saturating_sub(self.unread_bytes()).max(discarded).max(1)
    }

    /// Whether a dump or a stream of events occupies the connection.
    pub fn is_streaming(&self) -> bool {
        self.stream.is_some()
    }

    /// Whether the connection streams events (`watch`). Such a stream ignores input and never ends.
    pub fn is_watching(&self) -> bool {
        self.stream.as_ref().is_some_and(|stream| stream.is_watch())
    }

    /// The reason why the session has ended the connection, if it has.
    pub fn close_reason(&self) -> Option<CloseReason> {
        self.close_reason
    }

    /// The part of a request that the session expects next, if it accepts input.
    #[inline]
    pub fn awaited_input(&self) -> AwaitedInput {
        if self.discard_left > 0 {
            return AwaitedInput::RefusedValue;
        }
        if self.input.is_empty() {
            return AwaitedInput::Command;
        }
        let unread = &self.input[self.consumed..];
        let has_command = match self.dialect {
            Dialect::Binary(_) => BinaryHeader::read(unread).is_some_and(|header| {
                unread.len() >= HEADER_BYTES + header.extras_bytes + header.key_bytes
            }),
            _ => unread.get(self.scanned..).is_some_and(|rest| scan::find(b'\n', rest).is_some()),
        };
        if has_command { AwaitedInput::Value } else { AwaitedInput::Command }
    }

    fn has_buffered_input(&self) -> bool {
        !self.input.is_empty()
    }

    fn is_within_command(&self) -> bool {
        self.keys.is_some()
    }

    fn resume(
        &mut self,
        context: &mut SessionContext<'_>,
        output: &mut SendBuffer,
    ) -> SessionProgress {
        if self.close_reason.is_some() {
            return self.close();
        }
        if let Some(stream) = &mut self.stream {
            if !stream.advance(context, output) {
                return SessionProgress::Hold;
            }
            self.stream = None;
        }
        if self.input.is_empty()
            || self.upload.is_pending()
            || self.input.len() - self.consumed < self.needed
        {
            return SessionProgress::Receive;
        }
        if self.pending_replies.flash_wait.is_some() {
            return SessionProgress::Hold;
        }
        let mut buffered = std::mem::take(&mut self.input);
        let from = std::mem::take(&mut self.consumed);
        let (processed, progress) = self.run(&buffered[from..], context, output);
        let done = from + processed;
        if done == buffered.len() || progress == SessionProgress::Close {
            spare::keep(buffered);
            return progress;
        }
        if progress == SessionProgress::Hold && 2 * done < buffered.len() {
            self.consumed = done;
        } else {
            buffered.drain(..done);
            buffered.shrink_to(self.needed);
        }
        self.input = buffered;
        self.begin_upload();
        progress
    }

    fn close(&mut self) -> SessionProgress {
        (self.input, self.consumed) = (Vec::new(), 0);
        self.upload.cancel();
        if self.pending_replies.is_empty() { SessionProgress::Close } else { SessionProgress::Hold }
    }

    /// Executes the commands in `input`. Returns the number of bytes consumed and the next action.
    fn run(
        &mut self,
        input: &[u8],
        session: &mut SessionContext<'_>,
        output: &mut SendBuffer,
    ) -> (usize, SessionProgress) {
        let mut pending_replies = std::mem::take(&mut self.pending_replies);
        let uploaded = self.upload.take_complete();
        let mut slots = ReadSlots::new();
        let read_context = session.read_context();
        // A datagram is answered immediately or not at all.
        let fetchable = read_context.fetchable.filter(|_| !self.is_datagram);
        let may_wait = !self.is_datagram && !session.room.is_admitted;
        let mut context = CommandContext {
            read_context: ReadContext { fetchable, may_wait, ..read_context },
            session,
            output,
            pending_replies: &mut pending_replies,
            reads: ReadBatch::new(&mut slots),
            write_prefetch: WritePrefetch::default(),
            input_at: 0,
            unanswered: None,
            waits_for_sends: false,
            stream: None,
            uploaded: uploaded.as_deref(),
            upload: Upload::None,
            is_datagram: self.is_datagram,
        };
        let mut progress = self.run_commands(input, &mut context);
        if context.unanswered.is_none() && !context.finish_reads() {
            progress = SessionProgress::Hold;
        }
        let mut consumed = context.input_at;
        progress = if context.waits_for_sends { SessionProgress::WaitForMemory } else { progress };
        if let Some(read) = context.unanswered {
            // No read after this one was executed either: parse them again.
            consumed = read.input_at;
            self.rewind(&read);
        }
        self.stream = context.stream;
        self.upload = context.upload;
        self.pending_replies = pending_replies;
        drop(slots);
        match uploaded {
            Some(record) if consumed == 0 => self.upload = Upload::Receiving(record),
            Some(record) => session.shard.reuse(record),
            None => {}
        }
        if self.close_reason.is_some() {
            progress = self.close();
        }
        (consumed, progress)
    }

    fn run_commands<'i>(
        &mut self,
        input: &'i [u8],
        context: &mut CommandContext<'_, 'i, '_>,
    ) -> SessionProgress {
        let mut requests_left =
            if self.is_datagram { 1 } else { context.session.shared.options.requests_limit };
        loop {
            let rest = &input[context.input_at..];
            if rest.is_empty() {
                return SessionProgress::Receive;
            }
            if self.discard_left > 0 {
                let swallowed = self.discard_left.min(rest.len() as u64);
                self.discard_left -= swallowed;
                context.input_at += swallowed as usize;
                continue;
            }
            if context.is_full() {
                return SessionProgress::Hold;
            }
            if requests_left == 0 {
                context.session.counters.conn_yields.add(u64::from(!self.is_datagram));
                return SessionProgress::Hold;
            }
            requests_left -= 1;
            match self.run_one(rest, context) {
                Flow::Consumed(consumed) => context.input_at += consumed,
                Flow::Swallow { consumed, bytes } => {
                    context.input_at += consumed;
                    self.discard_left = bytes;
                }
                Flow::NeedInput(needed) => {
                    self.needed = needed;
                    return SessionProgress::Receive;
                }
                Flow::Upload => return SessionProgress::Receive,
                Flow::WaitForMemory => return SessionProgress::WaitForMemory,
                Flow::Wait => return SessionProgress::Hold,
                Flow::WaitInKeys { consumed, keys } => {
                    context.input_at += consumed;
                    self.keys = Some(keys);
                    return SessionProgress::Hold;
                }
                Flow::TakeOver(consumed) => {
                    context.input_at += consumed;
                    return SessionProgress::Hold;
                }
                Flow::Close(reason) => {
                    // Earlier reads are still answered, as far as the output has space.
                    if !context.finish_reads() {
                        return SessionProgress::Hold;
                    }
                    self.close_reason = Some(reason);
                    return SessionProgress::Close;
                }
            }
        }
    }

    #[inline]
    fn run_one<'i>(&mut self, rest: &'i [u8], context: &mut CommandContext<'_, 'i, '_>) -> Flow {
        let scanned = std::mem::take(&mut self.scanned).min(rest.len());
        self.needed = 0;
        if self.dialect != Dialect::Text(Login::Done)
            && let Some(flow) = self.run_other_dialect(rest, context)
        {
            return flow;
        }
        if let Some(list) = self.keys
            && let Some(flow) = long_line::run_piece(context, rest, list)
        {
            return flow;
        }
        let Some(end) = scan::find(b'\n', &rest[scanned..]) else {
            let flow = match rest.len() > LINE_BYTES_MAX {
                true => long_line::run(context, rest, &mut self.keys),
                false => Flow::NeedInput(rest.len() + 1),
            };
            self.scanned = if matches!(flow, Flow::NeedInput(_)) { rest.len() } else { 0 };
            return flow;
        };
        let end = scanned + end;
        let line = rest[..end].strip_suffix(b"\r").unwrap_or(&rest[..end]);
        let line_bytes = end + 1;
        match self.keys.take() {
            // The start of this line was answered before its end had arrived.
            keys @ Some(_) if !line::are_keys(line) => {
                self.keys = keys;
                long_line::fail(context, BAD_FORMAT)
            }
            Some(keys) => text::get::execute_keys(
                context,
                CommandLine { args: line, input: rest, line_bytes },
                line,
                keys,
                true,
            ),
            None if line_bytes < LINE_BYTES_MIN => context.reply(BAD_FORMAT, line_bytes),
            None => command::run_line(context, line, rest, line_bytes),
        }
    }

    /// Handles everything but an authenticated text client: protocol detection, binary frames,
    /// logins and relayed commands. Returns `None` if the command is an ordinary text line.
    fn run_other_dialect<'i>(
        &mut self,
        rest: &'i [u8],
        context: &mut CommandContext<'_, 'i, '_>,
    ) -> Option<Flow> {
        let options = &context.session.shared.options;
        if let Dialect::Unknown(binding) = self.dialect {
            match FirstBytes::of(rest) {
                FirstBytes::Incomplete => return Some(Flow::NeedInput(rest.len() + 1)),
                FirstBytes::Tls => return Some(refuse_tls(context.session)),
                FirstBytes::Other => {}
            }
            self.dialect = Dialect::of(rest[0], binding.unwrap_or(options.binding), options);
        }
        match &mut self.dialect {
            Dialect::Binary(login) => Some(binary::run(context, rest, login)),
            Dialect::Text(login) if *login != Login::Done => {
                Some(text::auth::authenticate(context, rest, login))
            }
            // The rest of a line of keys does not begin with a command.
            Dialect::Relayed if self.keys.is_none() => relayed::run(context, rest),
            Dialect::Text(_) | Dialect::Unknown(_) | Dialect::Relayed => None,
        }
    }

    /// Resets the parser so that it resumes at `read`.
    fn rewind(&mut self, read: &BatchedRead<'_>) {
        self.needed = 0;
        self.scanned = 0;
        self.discard_left = 0;
        self.keys = match read.reply {
            ReadReply::Value { cas, .. } => Some(KeyList { cas, touch: None }),
            ReadReply::Meta(_) | ReadReply::Binary(_) => None,
        };
    }

    /// Accepts the outcome of a write that went to `shard`, then resumes processing buffered input.
    pub fn handle_outcome(
        &mut self,
        shard: ShardId,
        outcome: &Outcome,
        context: &mut SessionContext<'_>,
        output: &mut SendBuffer,
    ) -> SessionProgress {
        self.record_outcome(shard, outcome, context, output);
        self.resume(context, output)
    }

    pub(super) fn record_outcome(
        &mut self,
        shard: ShardId,
        outcome: &Outcome,
        context: &mut SessionContext<'_>,
        output: &mut SendBuffer,
    ) {
        self.pending_replies.handle_outcome(shard, outcome);
        self.encode_ready_replies(context, output);
    }

    /// Accepts the result of a read from the upstream, then resumes processing buffered input.
    pub fn handle_fetched(
        &mut self,
        request: &FetchRequest,
        context: &mut SessionContext<'_>,
        output: &mut SendBuffer,
    ) -> SessionProgress {
        self.pending_replies.handle_fetched(request.number, &request.outcome);
        self.encode_ready_replies(context, output);
        self.resume(context, output)
    }

    /// Whether a command waits for [`Session::handle_flash`].
    pub fn waits_for_record(&self) -> bool {
        self.pending_replies.flash_wait.is_some()
    }

    /// Ends a wait for the flash tier, then resumes processing buffered input. Call this when the
    /// worker's reader has woken the session.
    pub fn handle_flash(
        &mut self,
        context: &mut SessionContext<'_>,
        output: &mut SendBuffer,
    ) -> SessionProgress {
        self.end_flash_wait(context, output);
        self.resume(context, output)
    }

    pub(super) fn end_flash_wait(&mut self, context: &SessionContext<'_>, output: &mut SendBuffer) {
        self.pending_replies.flash_wait = None;
        self.encode_ready_replies(context, output);
    }

    pub(super) fn encode_ready_replies(
        &mut self,
        context: &SessionContext<'_>,
        output: &mut SendBuffer,
    ) {
        let read_context = context.read_context();
        while let Some(ready) = self.pending_replies.next_ready() {
            let text = self.pending_replies.text(&ready);
            if let Err(unread) = command::encode_deferred_reply(&ready, text, read_context, output)
            {
                return self.pending_replies.await_record(
                    context.reader,
                    context.session_id,
                    unread,
                );
            }
            self.pending_replies.pop_ready(output);
        }
    }

    /// Whether a pending reply still needs a record in these slots. Such a reply reads its record
    /// when all earlier ones are complete, so the record must stay even if its slot has moved.
    pub fn has_pending_reads(&self, slots: SlotSpan) -> bool {
        self.pending_replies.has_pending_reads(slots)
    }

    /// Accepts the reply to a command that another node has executed. Call
    /// [`Session::handle_forwarded`] after one or several of them.
    #[inline]
    pub fn store_forwarded(
        &mut self,
        number: u32,
        reply: Result<&[u8], ForwardError>,
        reader: &Reader,
    ) {
        self.pending_replies.handle_forwarded(number, reply, reader);
    }

    /// Roughly how many replies precede that of this forwarded command. Zero means that it can be
    /// sent as soon as it arrives.
    pub fn replies_before(&self, number: u32) -> usize {
        self.pending_replies.count_before(number)
    }

    /// The length of the large replies from other nodes that wait for earlier ones.
    pub fn forwarded_bytes(&self) -> usize {
        self.pending_replies.forwarded_large_bytes()
    }

    /// Sends the stored replies that no earlier one holds back, then resumes processing buffered
    /// input.
    pub fn handle_forwarded(
        &mut self,
        context: &mut SessionContext<'_>,
        output: &mut SendBuffer,
    ) -> SessionProgress {
        self.encode_ready_replies(context, output);
        self.resume(context, output)
    }
}

/// Closes without a reply, which a client that expects TLS could not read.
fn refuse_tls(context: &SessionContext<'_>) -> Flow {
    context.node.log_misuse(context.session_id, context.now, Misuse::UnexpectedTls);
    Flow::Close(CloseReason::Error)
}
