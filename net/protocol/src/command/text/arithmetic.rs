//! `incr <key> <delta> [noreply]` and `decr`.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Arithmetic, KeyHash, Op, Outcome, Status, Write};

use crate::context::{CommandContext, Flow};
use crate::counters::CommandCounters;
use crate::reply::{BAD_FORMAT, NO_MEMORY, NON_NUMERIC, ReplyTemplate, Verb};
use crate::wire::line::{CommandLine, Tokens, is_key, is_noreply};
use crate::wire::number::{parse_u64, push_u64};

const BAD_DELTA: &[u8] = b"CLIENT_ERROR invalid numeric delta argument\r\n";

/// Parses and executes `incr` or `decr`.
pub fn arithmetic(
    context: &mut CommandContext<'_, '_, '_>,
    command: CommandLine<'_>,
    decrement: bool,
) -> Flow {
    let mut tokens = Tokens::of(command.args);
    let (Some(key), Some(delta)) = (tokens.next(), tokens.next()) else {
        return context.reply(BAD_FORMAT, command.line_bytes);
    };
    let silent = is_noreply(command.args);
    if !is_key(key) {
        return context.reply_unless(silent, BAD_FORMAT, command.line_bytes);
    }
    let Some(delta) = parse_u64(delta) else {
        return context.reply_unless(silent, BAD_DELTA, command.line_bytes);
    };
    let op = Arithmetic {
        delta,
        decrement,
        compare: None,
        explicit_cas: None,
        create: None,
        expiry: None,
    };
    let write = Write { hash: KeyHash::of(key), key, op: Op::Arithmetic(op) };
    let verb = if decrement { Verb::Decrement } else { Verb::Increment };
    let (template, counters) = (ReplyTemplate { verb, silent }, context.session.counters);
    context.execute(&write, template, &[], command.line_bytes, |outcome, output| {
        encode_reply(outcome, decrement, silent, counters, output)
    })
}

/// Updates the counters and encodes the reply.
pub fn encode_reply(
    outcome: &Outcome,
    decrement: bool,
    silent: bool,
    counters: &CommandCounters,
    output: &mut SendBuffer,
) {
    counters.count_arithmetic(outcome.status, decrement);
    if silent {
        return;
    }
    match outcome.status {
        Status::Stored => {
            push_u64(&mut output.bytes, outcome.number);
            output.push(b"\r\n");
        }
        Status::NotFound => output.push(b"NOT_FOUND\r\n"),
        Status::NonNumeric => output.push(NON_NUMERIC),
        _ => output.push(NO_MEMORY),
    }
}
