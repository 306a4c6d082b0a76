//! The binary protocol: frames instead of lines, one command per frame.
//!
//! ```text
//! [header, 24 bytes][extras][key][value]
//! ```
//!
//! A quiet command has no reply if it succeeds, and a quiet read has none on a miss. Errors are
//! always reported. A frame with inconsistent lengths closes the connection, because the start of
//! the next frame is unknown.

use ringcache_engine::limits::{ITEM_BYTES_MAX, KEY_BYTES_MAX};
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{KeyHash, Op, Outcome, Write};

use crate::context::{CommandContext, Flow, Login};
use crate::observe::events::CloseReason;
use crate::reply::{KeyPlace, ReadContext, ReplyTemplate, Verb};

pub mod admin;
pub mod arithmetic;
pub mod delete;
pub mod get;
pub mod sasl;
pub mod stat;
pub mod store;
pub mod touch;

use super::routing::forward;
use crate::wire::frame::{
    BinaryHeader, FrameStatus, HEADER_BYTES, Opcode, REQUEST, RequestTag, push_error,
};

/// A request whose header, extras and key have been received.
#[derive(Clone, Copy)]
pub struct BinaryRequest<'i> {
    /// The parts of the header that the reply needs.
    pub tag: RequestTag,
    /// The CAS unique to compare with, or 0 for none.
    pub cas: u64,
    /// The command's extra arguments.
    pub extras: &'i [u8],
    /// The key, which may contain any bytes.
    pub key: &'i [u8],
    /// The length of the value according to the header.
    pub value_bytes: usize,
    /// Length of header, extras and key: the offset of the value.
    pub head_bytes: usize,
    /// The received input, starting at this header.
    pub input: &'i [u8],
}

impl<'i> BinaryRequest<'i> {
    /// The value, or `None` if it is incomplete.
    #[inline]
    pub fn value(&self) -> Option<&'i [u8]> {
        self.input.get(self.head_bytes..self.bytes())
    }

    /// Length of the whole request.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.head_bytes + self.value_bytes
    }

    /// Executes the request as one write to its key, and consumes no value. `encode_reply` is
    /// called if the outcome is known immediately.
    #[inline]
    fn execute(
        &self,
        context: &mut CommandContext<'_, '_, '_>,
        op: Op<'_>,
        encode_reply: impl FnOnce(&Outcome, &mut SendBuffer),
    ) -> Flow {
        let write = Write { hash: KeyHash::of(self.key), key: self.key, op };
        let template = ReplyTemplate { verb: Verb::Binary, silent: false };
        context.execute(&write, template, &self.tag.to_bytes(), self.head_bytes, encode_reply)
    }

    /// Replies with an error and discards the value.
    pub fn refuse(&self, context: &mut CommandContext<'_, '_, '_>, status: FrameStatus) -> Flow {
        push_error(self.tag, status, context.sink());
        Flow::Swallow { consumed: self.head_bytes, bytes: self.value_bytes as u64 }
    }

    /// Whether the command allows extras, key and value of these lengths. As in memcached, an
    /// unexpected value after a touch or `stat` is parsed as the next request.
    #[inline]
    fn is_well_formed(&self) -> bool {
        let (extras, key, value) = (self.extras.len(), self.key.len(), self.value_bytes);
        match self.tag.opcode {
            Opcode::Get | Opcode::GetKey | Opcode::Delete => extras == 0 && key > 0 && value == 0,
            Opcode::Set | Opcode::Add | Opcode::Replace => extras == store::EXTRAS_BYTES && key > 0,
            Opcode::Append | Opcode::Prepend | Opcode::SaslAuth | Opcode::SaslStep => {
                extras == 0 && key > 0
            }
            Opcode::Increment | Opcode::Decrement => {
                extras == arithmetic::EXTRAS_BYTES && key > 0 && value == 0
            }
            Opcode::Touch | Opcode::GetAndTouch | Opcode::GetKeyAndTouch => {
                extras == touch::EXTRAS_BYTES && key > 0
            }
            Opcode::Flush => {
                (extras == 0 || extras == admin::FLUSH_EXTRAS_BYTES) && key == 0 && value == 0
            }
            Opcode::Stat => extras == 0,
            Opcode::Noop | Opcode::Version | Opcode::Quit | Opcode::SaslMechanisms => {
                extras == 0 && key == 0 && value == 0
            }
            Opcode::GetConfig | Opcode::Unknown => true,
        }
    }
}

/// Executes the request at the start of `input`, which must not be empty.
#[inline]
pub fn run<'i>(
    context: &mut CommandContext<'_, 'i, '_>,
    input: &'i [u8],
    login: &mut Login,
) -> Flow {
    if input[0] != REQUEST {
        return Flow::Close(CloseReason::Error);
    }
    let Some(header) = BinaryHeader::read(input) else { return Flow::NeedInput(HEADER_BYTES) };
    let key_at = HEADER_BYTES + header.extras_bytes;
    let head_bytes = key_at + header.key_bytes;
    // Checked before the key has arrived, because an invalid one can have up to 64 KiB.
    if let Some(status) = refusal(&header, *login) {
        return close_with(context, header.tag, status);
    }
    let Some(head) = input.get(..head_bytes) else { return Flow::NeedInput(head_bytes) };
    let request = BinaryRequest {
        tag: header.tag,
        cas: header.cas,
        extras: &head[HEADER_BYTES..key_at],
        key: &head[key_at..],
        value_bytes: header.body_bytes - header.extras_bytes - header.key_bytes,
        head_bytes,
        input,
    };
    if !request.is_well_formed() {
        return close_with(context, header.tag, FrameStatus::Invalid);
    }
    run_request(context, &request, login)
}

/// Dispatches a request to its command.
#[inline]
fn run_request<'i>(
    context: &mut CommandContext<'_, 'i, '_>,
    request: &BinaryRequest<'i>,
    login: &mut Login,
) -> Flow {
    if let Opcode::Get | Opcode::GetKey = request.tag.opcode {
        return get::get(context, request);
    }
    // All other commands depend on the order of execution, so earlier reads are executed first.
    if !context.finish_reads() {
        return Flow::Wait;
    }
    if context.session.cluster.is_some()
        && let Some(flow) = forward_request(context, request)
    {
        return flow;
    }
    context.prefetch_writes(request.input);
    match request.tag.opcode {
        Opcode::Get | Opcode::GetKey => get::get(context, request),
        Opcode::Set | Opcode::Add | Opcode::Replace => store::store(context, request),
        Opcode::Append | Opcode::Prepend => store::concatenate(context, request),
        Opcode::Delete => delete::delete(context, request),
        Opcode::Increment | Opcode::Decrement => arithmetic::arithmetic(context, request),
        Opcode::Touch => touch::touch(context, request),
        Opcode::GetAndTouch | Opcode::GetKeyAndTouch => touch::get_and_touch(context, request),
        Opcode::Flush => admin::flush(context, request),
        Opcode::Noop => admin::noop(context, request),
        Opcode::Version => admin::version(context, request),
        Opcode::Quit => admin::quit(context, request),
        Opcode::Stat => stat::stat(context, request),
        Opcode::SaslMechanisms => sasl::mechanisms(context, request, login),
        Opcode::SaslAuth => sasl::auth(context, request, login),
        Opcode::SaslStep => sasl::step(context, request, login),
        Opcode::GetConfig => admin::get_config(context, request),
        Opcode::Unknown => request.refuse(context, FrameStatus::UnknownCommand),
    }
}

/// Encodes the reply to a write that another worker has executed. `stored` is the stored text of
/// the request.
pub fn encode_deferred_reply(
    stored: &[u8],
    outcome: &Outcome,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    let (tag, _) = RequestTag::from_bytes(stored);
    encode_reply(tag, outcome, read_context, output);
}

/// Updates the counters and encodes the reply to a write.
#[inline]
fn encode_reply(
    tag: RequestTag,
    outcome: &Outcome,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    match tag.opcode {
        Opcode::Delete => delete::encode_reply(tag, outcome, read_context.counters, output),
        Opcode::Increment | Opcode::Decrement => {
            arithmetic::encode_reply(tag, outcome, read_context, output)
        }
        Opcode::Touch => touch::encode_reply(tag, outcome, read_context, output),
        Opcode::Flush => admin::encode_reply(tag, output),
        _ => store::encode_reply(tag, outcome, read_context, output),
    }
}

/// Runs the checks that apply to all commands. Returns the error to send before closing the
/// connection, if a check fails.
#[inline]
fn refusal(header: &BinaryHeader, login: Login) -> Option<FrameStatus> {
    if header.key_bytes + header.extras_bytes > header.body_bytes {
        return Some(FrameStatus::UnknownCommand);
    }
    if header.body_bytes > ITEM_BYTES_MAX as usize {
        return Some(FrameStatus::Invalid);
    }
    if login != Login::Done && !sasl::is_allowed_before_login(header.tag.opcode) {
        return Some(FrameStatus::Unauthenticated);
    }
    (header.key_bytes > KEY_BYTES_MAX).then_some(FrameStatus::Invalid)
}

fn close_with(
    context: &mut CommandContext<'_, '_, '_>,
    tag: RequestTag,
    status: FrameStatus,
) -> Flow {
    if !context.finish_reads() {
        return Flow::Wait;
    }
    push_error(tag, status, context.sink());
    Flow::Close(CloseReason::Error)
}

/// Forwards a command of the binary protocol. Returns `None` if this node executes it.
fn forward_request(
    context: &mut CommandContext<'_, '_, '_>,
    request: &BinaryRequest<'_>,
) -> Option<Flow> {
    let value_bytes = match request.tag.opcode {
        Opcode::Set | Opcode::Add | Opcode::Replace | Opcode::Append | Opcode::Prepend => {
            Some(request.value_bytes)
        }
        Opcode::Delete | Opcode::Increment | Opcode::Decrement => None,
        Opcode::Touch | Opcode::GetAndTouch | Opcode::GetKeyAndTouch => None,
        _ => return None,
    };
    let hash = KeyHash::of(request.key);
    let fits =
        value_bytes.is_none_or(|bytes| context.session.shared.options.fits(request.key, 0, bytes));
    if !context.is_served_elsewhere(hash) || !fits {
        return None;
    }
    let has_value = matches!(request.tag.opcode, Opcode::GetAndTouch | Opcode::GetKeyAndTouch);
    let verb = Verb::Forwarded { is_read: false, has_value, place: KeyPlace::Alone };
    let template = ReplyTemplate { verb, silent: has_value && request.tag.quiet };
    let (data_bytes, stored) = (value_bytes.map(|bytes| (bytes, 0)), request.tag.to_bytes());
    Some(forward(
        context,
        (hash, request.key),
        request.input,
        request.head_bytes,
        data_bytes,
        template,
        &stored,
    ))
}
