//! The reads of the classic text protocol: `get`, `gets`, `gat` and `gats`.
//!
//! ```text
//! get <key>+                    VALUE <key> <flags> <bytes>[ <cas>]
//! gat <exptime> <key>+          <data>
//!                               END
//! ```

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Expiry, KeyHash, Lookup, Outcome, UnreadRecord};

use crate::context::read_batch::ReadReply;
use crate::context::touching::read_after_touch;
use crate::context::{CommandContext, Flow, KeyList};
use crate::lock::LockRefusal;
use crate::reply::{BAD_FORMAT, ReadContext, ReplyTemplate, Verb, refused, text};
use crate::wire::exptime::expiry;
use crate::wire::line::{CommandLine, Tokens, are_keys};
use crate::wire::number::parse_i64;

pub(crate) const BAD_EXPTIME: &[u8] = b"CLIENT_ERROR invalid exptime argument\r\n";

/// Parses and executes `get`, or `gets` if `cas` is set.
#[inline]
pub fn get<'i>(
    context: &mut CommandContext<'_, 'i, '_>,
    command: CommandLine<'i>,
    cas: bool,
) -> Flow {
    let keys = Tokens::of(command.args).rest();
    if keys.is_empty() || !are_keys(keys) {
        return context.reply(BAD_FORMAT, command.line_bytes);
    }
    execute_keys(context, command, keys, KeyList { cas, touch: None }, true)
}

/// Parses and executes `gat`, or `gats` if `cas` is set.
pub fn get_and_touch<'i>(
    context: &mut CommandContext<'_, 'i, '_>,
    command: CommandLine<'i>,
    cas: bool,
) -> Flow {
    let mut tokens = Tokens::of(command.args);
    let Some(exptime) = tokens.next() else {
        return context.reply(BAD_FORMAT, command.line_bytes);
    };
    let keys = tokens.rest();
    if keys.is_empty() {
        return context.reply(BAD_FORMAT, command.line_bytes);
    }
    let Some(exptime) = parse_i64(exptime) else {
        return context.reply(BAD_EXPTIME, command.line_bytes);
    };
    if !are_keys(keys) {
        return context.reply(BAD_FORMAT, command.line_bytes);
    }
    if let Some(line) = touch_refusal(context, keys) {
        return context.reply(line, command.line_bytes);
    }
    let touch = Some(expiry(exptime, context.session.now));
    execute_keys(context, command, keys, KeyList { cas, touch }, true)
}

/// The reply to a `gat` of these keys, if it must not be executed.
pub fn touch_refusal(context: &CommandContext<'_, '_, '_>, keys: &[u8]) -> Option<&'static [u8]> {
    if context.session.locks.is_some() && Tokens::of(keys).any(|key| context.session.is_lock(key)) {
        return Some(context.session.refuse_lock_write(LockRefusal::NoLockCommand).line());
    }
    // A refusal applies only to keys that this node serves. The others are forwarded.
    let is_served = Tokens::of(keys).any(|key| !context.is_served_elsewhere(KeyHash::of(key)));
    is_served.then(|| context.session.check_refusal())?.map(refused::line)
}

/// Executes the command for each of `keys`. `is_end`: they are the rest of its line.
#[inline(always)]
pub fn execute_keys<'i>(
    context: &mut CommandContext<'_, 'i, '_>,
    command: CommandLine<'i>,
    keys: &'i [u8],
    list: KeyList,
    is_end: bool,
) -> Flow {
    let mut tokens = Tokens::of(keys);
    loop {
        let rest = tokens.rest();
        let Some(key) = tokens.next() else {
            return Flow::Consumed(command.line_bytes);
        };
        let last = tokens.rest().is_empty() && is_end;
        // `rest` is part of the command's input, so the difference of their addresses is the key's
        // offset.
        let consumed = rest.as_ptr().addr() - command.input.as_ptr().addr();
        let is_done = match list.touch {
            None if last && context.pending_replies.line_end.has_lock => {
                read_last_after_lock(context, key, consumed, list.cas)
            }
            None => context.batch_read(
                key,
                context.input_at + consumed,
                ReadReply::Value { cas: list.cas, last },
            ),
            Some(expiry) => touch_one(context, key, expiry, list.cas, last),
        };
        if !is_done {
            return Flow::WaitInKeys { consumed, keys: list };
        }
        context.pending_replies.is_within_multi_get = !last;
    }
}

/// Returns false if the command has to wait.
#[cold]
fn read_last_after_lock<'i>(
    context: &mut CommandContext<'_, 'i, '_>,
    key: &'i [u8],
    consumed: usize,
    cas: bool,
) -> bool {
    let reply = ReadReply::Value { cas, last: false };
    let is_read =
        context.batch_read(key, context.input_at + consumed, reply) && context.finish_reads();
    if is_read {
        context.pending_replies.end_keys(context.output);
    }
    is_read
}

/// Encodes the reply for a key of get or gets that waited for a write.
pub fn encode_deferred_read(
    key: &[u8],
    cas: bool,
    last: bool,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) -> Result<(), UnreadRecord> {
    let hash = KeyHash::of(key);
    let found = read_context.read(hash, key, None)?;
    read_context.report_read(hash, key, &found);
    text::encode_reply(found, cas, read_context, output);
    if last {
        output.push(text::END);
    }
    Ok(())
}

/// Encodes the reply for a key of gat or gats after another worker has touched it.
pub fn encode_deferred_touch(
    key: &[u8],
    outcome: &Outcome,
    cas: bool,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) -> Result<(), UnreadRecord> {
    push_touched(read_after_touch(key, outcome, read_context)?, cas, read_context, output);
    Ok(())
}

/// Executes one key of `gat` or `gats`. Returns false if the command has to wait.
fn touch_one(
    context: &mut CommandContext<'_, '_, '_>,
    key: &[u8],
    expiry: Expiry,
    cas: bool,
    last: bool,
) -> bool {
    if context.is_served_elsewhere(KeyHash::of(key)) {
        let is_alone = last && !context.pending_replies.is_within_multi_get;
        let is_sent = context.forward_touch(key, expiry, cas, is_alone);
        if is_sent && last && !is_alone {
            context.pending_replies.end_keys(context.output);
        }
        return is_sent;
    }
    if !context.finish_reads() {
        return false;
    }
    let template = ReplyTemplate { verb: Verb::GetAndTouch { cas }, silent: false };
    let read_context = context.read_context();
    let encode = |found, output: &mut _| push_touched(found, cas, read_context, output);
    if !context.read_and_touch(key, expiry, template, key, encode) {
        return false;
    }
    if last {
        context.pending_replies.end_keys(context.output);
    }
    true
}

fn push_touched(
    found: Lookup<'_>,
    cas: bool,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    read_context.counters.count_touch(matches!(found, Lookup::Hit(_)));
    if let Lookup::Hit(record) = found {
        text::push_record(&record, cas, read_context, output);
    }
}
