//! `me <key> [b] [A<age>]`: shows a record's metadata without marking the record as used. With `A`,
//! it first backdates the record.

use ringcache_engine::limits::KEY_BYTES_MAX;
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{KeyHash, Lookup, RecordRef};

use crate::client::CopyAge;
use crate::context::{CommandContext, Flow};
use crate::reply::{BAD_FORMAT, ReadContext};
use crate::wire::base64;
use crate::wire::flags::are_letters;
use crate::wire::line::{CommandLine, Tokens, is_key};
use crate::wire::number::push_u64;

/// Parses and executes the command.
pub fn debug(context: &mut CommandContext<'_, '_, '_>, command: CommandLine<'_>) -> Flow {
    let mut tokens = Tokens::of(command.args);
    let Some(key_token) = tokens.next().filter(|key_token| is_key(key_token)) else {
        return context.reply(BAD_FORMAT, command.line_bytes);
    };
    if !are_letters(tokens.rest()) {
        return context.reply(BAD_FORMAT, command.line_bytes);
    }
    let mut key_buffer = [0; KEY_BYTES_MAX];
    let key = if has_base64_key(tokens.rest()) {
        match base64::decode(key_token, &mut key_buffer) {
            Some(length) => &key_buffer[..length],
            None => return context.reply(BAD_FORMAT, command.line_bytes),
        }
    } else {
        key_token
    };
    let hash = KeyHash::of(key);
    if !context.may_read(hash) {
        return Flow::Wait;
    }
    let Some(found) = context.read_or_wait(hash, key, None) else { return Flow::Wait };
    let read_context = context.read_context();
    read_context.counters.cmd_meta.add(1);
    match found {
        Lookup::Hit(record) => {
            if let Some(age) = Tokens::of(tokens.rest()).find_map(CopyAge::parse)
                && age.unique == record.cas()
            {
                let turnovers = f64::from(age.newer_percent) / 100.0;
                record.backdate(
                    turnovers,
                    age.idle_seconds,
                    age.was_read,
                    read_context.now.seconds,
                );
            }
            let has_site = context.session.shard.site().is_some();
            push_record(&record, key_token, has_site, read_context, context.sink())
        }
        Lookup::Miss(_) => context.sink().push(b"EN\r\n"),
    }
    Flow::Consumed(command.line_bytes)
}

/// Whether `flags` mark the key as base64. Unlike other meta commands, `me` reads only its first
/// flag.
pub fn has_base64_key(flags: &[u8]) -> bool {
    Tokens::of(flags).next() == Some(b"b")
}

/// Appends the reply. `key_token` is the key as the client sent it.
fn push_record(
    record: &RecordRef<'_>,
    key_token: &[u8],
    has_site: bool,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    output.push(b"ME ");
    output.push(key_token);
    output.push(b" exp=");
    match record.expiry().left(read_context.now) {
        Some(seconds) => push_u64(&mut output.bytes, u64::from(seconds)),
        None => output.push(b"-1"),
    }
    output.push(b" la=");
    push_u64(&mut output.bytes, u64::from(record.idle_seconds(read_context.now.seconds)));
    output.push(b" cas=");
    push_u64(&mut output.bytes, read_context.visible_cas(record.cas()));
    output.push(if record.fetched() { b" fetch=yes" } else { b" fetch=no" });
    // There are no size classes; clients expect the field.
    output.push(b" cls=1 size=");
    push_u64(&mut output.bytes, record.footprint() as u64);
    if has_site {
        output.push(b" version=");
        push_u64(&mut output.bytes, record.identity().0.0);
    }
    output.push(b"\r\n");
}
