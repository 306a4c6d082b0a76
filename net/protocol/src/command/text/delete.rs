//! `delete <key> [0] [noreply]`.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Delete, KeyHash, Op, Outcome, Status, Write};

use crate::context::{CommandContext, Flow};
use crate::counters::CommandCounters;
use crate::reply::{BAD_FORMAT, ReplyTemplate, Verb};
use crate::wire::line::{CommandLine, Tokens, is_key, is_noreply};

const USAGE: &[u8] = b"CLIENT_ERROR bad command line format.  Usage: delete <key> [noreply]\r\n";

/// Parses and executes the command. Extra arguments are an error, as in memcached up to 1.6.39,
/// because test suites of clients expect it. A `0` is accepted: it is the delay that old clients
/// still send.
pub fn delete(context: &mut CommandContext<'_, '_, '_>, command: CommandLine<'_>) -> Flow {
    let mut tokens = Tokens::of(command.args);
    let Some(key) = tokens.next() else {
        return context.reply(BAD_FORMAT, command.line_bytes);
    };
    let surplus = tokens.rest();
    // This also applies if `noreply` is the key.
    let silent = is_noreply(command.args);
    if !surplus.is_empty() && !is_valid_suffix(tokens) {
        return context.reply_unless(silent, USAGE, command.line_bytes);
    }
    if !is_key(key) {
        return context.reply_unless(silent, BAD_FORMAT, command.line_bytes);
    }
    let write = Write { hash: KeyHash::of(key), key, op: Op::Delete(Delete::default()) };
    let (template, counters) =
        (ReplyTemplate { verb: Verb::Delete, silent }, context.session.counters);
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
    let is_deleted = outcome.status == Status::Deleted;
    if is_deleted {
        counters.delete_hits.add(1);
    } else {
        counters.delete_misses.add(1);
    }
    if !silent {
        output.push(if is_deleted { b"DELETED\r\n" } else { b"NOT_FOUND\r\n" });
    }
}

/// Whether the arguments after the key are `0`, `noreply` or `0 noreply`.
fn is_valid_suffix(mut tokens: Tokens<'_>) -> bool {
    match (tokens.next(), tokens.next(), tokens.next()) {
        (Some(only), None, _) => only == b"0" || only == b"noreply",
        (Some(delay), Some(last), None) => delay == b"0" && last == b"noreply",
        _ => false,
    }
}
