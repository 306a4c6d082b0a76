//! The meta delete command: `md <key> <flag>*`.

use ringcache_engine::limits::KEY_BYTES_MAX;
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Delete, KeyHash, Op, Outcome, Status, Write};

use crate::context::{CommandContext, Flow};
use crate::reply::meta::push_echoes;
use crate::reply::{BAD_FORMAT, NO_MEMORY, ReadContext, ReplyTemplate, Verb};
use crate::wire::exptime::expiry;
use crate::wire::flags::{Flags, Key};
use crate::wire::line::{CommandLine, Tokens};

/// Parses and executes the command.
pub fn delete(context: &mut CommandContext<'_, '_, '_>, command: CommandLine<'_>) -> Flow {
    let mut tokens = Tokens::of(command.args);
    let Some(key_token) = tokens.next() else {
        return context.reply(BAD_FORMAT, command.line_bytes);
    };
    let mut key_buffer = [0; KEY_BYTES_MAX];
    let (key, flags) = match Flags::parse(key_token, tokens.rest(), 2, &mut key_buffer) {
        Ok(parsed) => parsed,
        Err(line) => return super::site::delete(context, command, line),
    };
    let read_context = context.read_context();
    let write = Write {
        hash: KeyHash::of(key.bytes),
        key: key.bytes,
        op: Op::Delete(delete_of(&flags, read_context)),
    };
    let template = ReplyTemplate { verb: Verb::MetaDelete, silent: false };
    context.execute(&write, template, command.args, command.line_bytes, |outcome, output| {
        encode_reply(&key, &flags, outcome, read_context, output)
    })
}

/// Encodes the reply to an `md` that another worker has executed. `text` is the line after the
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

fn delete_of(flags: &Flags<'_>, read_context: ReadContext<'_>) -> Delete {
    Delete {
        // With CAS uniques disabled, every record's CAS is 0, which only matches 0.
        compare: flags
            .compare
            .filter(|&cas| read_context.cas || cas != 0)
            .map(|cas| if read_context.cas { cas } else { 0 }),
        explicit_cas: read_context.settable_cas(flags.explicit_cas),
        invalidate: flags.has(b'I'),
        expiry: flags.touch.map(|exptime| expiry(exptime, read_context.now)),
        clear: flags.has(b'x'),
        flags: flags.client_flags,
        is_discard: false,
    }
}

fn encode_reply(
    key: &Key<'_>,
    flags: &Flags<'_>,
    outcome: &Outcome,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    let is_deleted = outcome.status == Status::Deleted;
    match is_deleted {
        // A record that is only marked stale was not deleted.
        true if flags.has(b'I') => {}
        true => read_context.counters.delete_hits.add(1),
        false => read_context.counters.delete_misses.add(1),
    }
    if is_deleted && flags.has(b'q') {
        return;
    }
    output.push(match outcome.status {
        Status::Deleted => b"HD",
        Status::Exists => b"EX",
        Status::NoMemory | Status::TooLarge => return output.push(NO_MEMORY),
        _ => b"NF",
    });
    push_echoes(flags.text(), key, output);
    output.push(b"\r\n");
}
