//! `touch <key> <exptime> [noreply]`.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{KeyHash, Op, Outcome, Status, Write};

use crate::context::{CommandContext, Flow};
use crate::counters::CommandCounters;
use crate::reply::{BAD_FORMAT, ReplyTemplate, Verb};
use crate::wire::exptime::expiry;
use crate::wire::line::{CommandLine, Tokens, is_key, is_noreply};
use crate::wire::number::parse_i64;

const BAD_EXPTIME: &[u8] = b"CLIENT_ERROR invalid exptime argument\r\n";

/// Parses and executes the command.
pub fn touch(context: &mut CommandContext<'_, '_, '_>, command: CommandLine<'_>) -> Flow {
    let mut tokens = Tokens::of(command.args);
    let (Some(key), Some(exptime)) = (tokens.next(), tokens.next()) else {
        return context.reply(BAD_FORMAT, command.line_bytes);
    };
    let silent = is_noreply(command.args);
    if !is_key(key) {
        return context.reply_unless(silent, BAD_FORMAT, command.line_bytes);
    }
    let Some(exptime) = parse_i64(exptime) else {
        return context.reply_unless(silent, BAD_EXPTIME, command.line_bytes);
    };
    let expiry = expiry(exptime, context.session.now);
    let write = Write { hash: KeyHash::of(key), key, op: Op::Touch { expiry, fetches: true } };
    let (template, counters) =
        (ReplyTemplate { verb: Verb::Touch, silent }, context.session.counters);
    context.execute(&write, template, &[], command.line_bytes, |outcome, output| {
        encode_reply(outcome, silent, counters, output)
    })
}

/// Updates the counters and encodes the reply.
pub fn encode_reply(
    outcome: &Outcome,
    silent: bool,
    counters: &CommandCounters,
    output: &mut SendBuffer,
) {
    let is_touched = outcome.status == Status::Touched;
    counters.count_touch(is_touched);
    if !silent {
        output.push(if is_touched { b"TOUCHED\r\n" } else { b"NOT_FOUND\r\n" });
    }
}
