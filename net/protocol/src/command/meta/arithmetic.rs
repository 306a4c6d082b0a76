//! The meta arithmetic command: `ma <key> <flag>*`.

use ringcache_engine::limits::KEY_BYTES_MAX;
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Arithmetic, Expiry, KeyHash, Op, Outcome, Status, Write};

use crate::context::{CommandContext, Flow};
use crate::reply::meta::{push_echoes, push_key, push_number, push_token, push_ttl};
use crate::reply::{BAD_FORMAT, NO_MEMORY, NON_NUMERIC, ReadContext, ReplyTemplate, Verb};
use crate::wire::exptime::expiry;
use crate::wire::flags::{Flags, Key, OPAQUE_TOO_LONG, are_letters};
use crate::wire::line::{CommandLine, Tokens};
use crate::wire::number::{digits, push_u64};

const BAD_FLAGS: &[u8] = b"CLIENT_ERROR invalid or duplicate flag\r\n";
const BAD_MODE: &[u8] = b"CLIENT_ERROR invalid mode for ma M token\r\n";

/// Parses and executes the command.
pub fn arithmetic(context: &mut CommandContext<'_, '_, '_>, command: CommandLine<'_>) -> Flow {
    let mut tokens = Tokens::of(command.args);
    let Some(key_token) = tokens.next() else {
        return context.reply(BAD_FORMAT, command.line_bytes);
    };
    let mut key_buffer = [0; KEY_BYTES_MAX];
    let (key, flags) = match Flags::parse(key_token, tokens.rest(), 2, &mut key_buffer) {
        Ok(parsed) => parsed,
        // memcached reports only this error specifically.
        Err(OPAQUE_TOO_LONG) => return context.reply(OPAQUE_TOO_LONG, command.line_bytes),
        Err(line) if !are_letters(tokens.rest()) => {
            return context.reply(line, command.line_bytes);
        }
        Err(_) => return context.reply(BAD_FLAGS, command.line_bytes),
    };
    let Some(decrement) = is_decrement(&flags) else {
        return context.reply(BAD_MODE, command.line_bytes);
    };
    let read_context = context.read_context();
    let op = Op::Arithmetic(arithmetic_of(&flags, decrement, read_context));
    let write = Write { hash: KeyHash::of(key.bytes), key: key.bytes, op };
    let template = ReplyTemplate { verb: Verb::MetaArithmetic, silent: false };
    context.execute(&write, template, command.args, command.line_bytes, |outcome, output| {
        encode_reply(&key, &flags, outcome, read_context, output)
    })
}

/// Encodes the reply to an `ma` that another worker has executed. `text` is the line after the
/// verb.
pub fn encode_deferred_reply(
    text: &[u8],
    outcome: &Outcome,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    let mut key_buffer = [0; KEY_BYTES_MAX];
    let (key, flags) = Flags::parse_again(text, &mut key_buffer);
    encode_reply(&key, &flags, outcome, read_context, output);
}

fn is_decrement(flags: &Flags<'_>) -> Option<bool> {
    match flags.mode {
        None | Some(b'I' | b'+') => Some(false),
        Some(b'D' | b'-') => Some(true),
        Some(_) => None,
    }
}

fn arithmetic_of(flags: &Flags<'_>, decrement: bool, read_context: ReadContext<'_>) -> Arithmetic {
    let expiry = |exptime| expiry(exptime, read_context.now);
    let touch = flags.touch.map(expiry);
    Arithmetic {
        delta: flags.delta.unwrap_or(1),
        decrement,
        // Zero means "no compare".
        compare: flags
            .compare
            .map(|cas| read_context.comparable_cas(cas))
            .filter(|_| flags.compare != Some(0)),
        explicit_cas: read_context.settable_cas(flags.explicit_cas),
        create: flags.vivify.map(|exptime| {
            // The later of T and N on the line sets the expiry.
            let last = touch.filter(|_| flags.is_before(b'N', b'T'));
            (last.unwrap_or(expiry(exptime)), flags.initial)
        }),
        expiry: touch,
    }
}

fn encode_reply(
    key: &Key<'_>,
    flags: &Flags<'_>,
    outcome: &Outcome,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    read_context.counters.count_arithmetic(outcome.status, is_decrement(flags) == Some(true));
    let code: &[u8] = match outcome.status {
        Status::Stored | Status::Created if flags.has(b'q') => return,
        Status::Stored | Status::Created => {
            return push_result(key, flags, outcome, read_context, output);
        }
        Status::NonNumeric => return output.push(NON_NUMERIC),
        Status::NotFound => b"NF",
        Status::Exists => b"EX",
        Status::NotStored => b"NS",
        _ => return output.push(NO_MEMORY),
    };
    output.push(code);
    push_echoes(flags.text(), key, output);
    output.push(b"\r\n");
}

fn push_result(
    key: &Key<'_>,
    flags: &Flags<'_>,
    outcome: &Outcome,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    if flags.has(b'v') {
        output.push(b"VA ");
        push_u64(&mut output.bytes, digits(outcome.number));
    } else {
        output.push(b"HD");
    }
    // N and T affect only the flags after them on the line.
    let at = |exptime: Option<i64>| exptime.map(|exptime| expiry(exptime, read_context.now));
    let is_created = outcome.status == Status::Created;
    let mut shown = if is_created { Expiry::NEVER } else { outcome.expiry_before };
    for token in flags.tokens() {
        match token[0] {
            b'T' => shown = at(flags.touch).unwrap_or(shown),
            b'N' if is_created => shown = at(flags.vivify).unwrap_or(shown),
            b't' => push_ttl(shown.left(read_context.now), output),
            b'c' => push_number(b'c', read_context.visible_cas(outcome.cas), output),
            b'O' => push_token(token, output),
            b'k' => push_key(key, output),
            _ => {}
        }
    }
    if flags.has(b'v') {
        output.push(b"\r\n");
        push_u64(&mut output.bytes, outcome.number);
    }
    output.push(b"\r\n");
}
