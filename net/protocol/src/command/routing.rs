//! Finds the key of a command before it is executed, and forwards the command if another node
//! serves the key. Only nodes of a cluster call this.
//!
//! A malformed command is not forwarded: the function that executes it replies with the error.
//! `get`, `mg` and their binary forms do not pass through here: `context/forwarding.rs` forwards
//! them key by key.

use ringcache_engine::KeyHash;
use ringcache_engine::limits::KEY_BYTES_MAX;

use crate::command::meta::debug::has_base64_key;
use crate::command::text::store::parse_data_bytes;
use crate::context::{CommandContext, Flow};
use crate::reply::{KeyPlace, ReplyTemplate, Verb};
use crate::wire::base64;
use crate::wire::flags::are_letters;
use crate::wire::frame::Opcode;
use crate::wire::line::{CommandLine, Tokens, is_key, is_noreply};
use crate::wire::plain_set::PlainSet;

/// Whether nodes forward the command of the text protocol at the start of `input` to each other.
pub fn is_forwarded_line(input: &[u8]) -> bool {
    let token = Tokens::of(input).next().unwrap_or_default();
    let verb = token.split(|byte| matches!(byte, b'\r' | b'\n')).next();
    let verbs: [&[u8]; 20] = [
        b"get",
        b"gets",
        b"gat",
        b"gats",
        b"mg",
        b"ms",
        b"md",
        b"ma",
        b"me",
        b"set",
        b"add",
        b"replace",
        b"append",
        b"prepend",
        b"cas",
        b"delete",
        b"incr",
        b"decr",
        b"touch",
        b"flush_all",
    ];
    verb.is_some_and(|verb| verbs.contains(&verb))
}

/// Whether nodes forward this command of the binary protocol to each other.
pub fn is_forwarded_request(opcode: Opcode) -> bool {
    !matches!(
        opcode,
        Opcode::Noop
            | Opcode::Version
            | Opcode::Stat
            | Opcode::Quit
            | Opcode::SaslMechanisms
            | Opcode::SaslAuth
            | Opcode::SaslStep
            | Opcode::GetConfig
            | Opcode::Unknown
    )
}

/// Forwards a command of the text protocol. Returns `None` if this node executes it.
pub fn forward_line(
    context: &mut CommandContext<'_, '_, '_>,
    verb: &[u8],
    command: CommandLine<'_>,
) -> Option<Flow> {
    let mut tokens = Tokens::of(command.args);
    let key_token = tokens.next().filter(|key_token| is_key(key_token))?;
    let is_meta = matches!(verb, b"ms" | b"md" | b"ma" | b"me");
    let data_bytes = match verb {
        b"set" | b"add" | b"replace" | b"append" | b"prepend" | b"cas" => {
            Some(parse_data_bytes(tokens.nth(2)?)?)
        }
        b"ms" => {
            let data_bytes = parse_data_bytes(tokens.next()?)?;
            are_letters(tokens.rest()).then_some(data_bytes)
        }
        b"delete" | b"incr" | b"decr" | b"touch" | b"md" | b"ma" | b"me" => None,
        _ => return None,
    };
    if verb == b"ms" && data_bytes.is_none() {
        return None;
    }
    let mut key_buffer = [0; KEY_BYTES_MAX];
    let is_base64 = match verb {
        b"me" => has_base64_key(tokens.rest()),
        _ => is_meta && Tokens::of(tokens.rest()).any(|flag| flag[0] == b'b'),
    };
    let key = if is_base64 {
        base64::decode(key_token, &mut key_buffer).map(|length| &key_buffer[..length])?
    } else {
        key_token
    };
    let hash = KeyHash::of(key);
    // This node refuses an oversized value itself, and forwards only the removal of the old one.
    let fits = data_bytes.is_none_or(|bytes| context.session.shared.options.fits(key, 0, bytes));
    if !context.is_served_elsewhere(hash) || !fits {
        return None;
    }
    let template = ReplyTemplate {
        verb: Verb::Forwarded { is_read: verb == b"me", has_value: false, place: KeyPlace::Alone },
        silent: !is_meta && is_noreply(command.args),
    };
    let data_bytes = data_bytes.map(|bytes| (bytes, 2));
    Some(forward(
        context,
        (hash, key),
        command.input,
        command.line_bytes,
        data_bytes,
        template,
        &[],
    ))
}

/// Forwards the `set` at the start of `input`, whose key another node serves.
pub fn forward_set(
    context: &mut CommandContext<'_, '_, '_>,
    set: &PlainSet<'_>,
    hash: KeyHash,
    input: &[u8],
) -> Flow {
    let verb = Verb::Forwarded { is_read: false, has_value: false, place: KeyPlace::Alone };
    let (template, data) = (ReplyTemplate { verb, silent: set.silent }, (set.value.len(), 2));
    forward(context, (hash, set.key), input, set.line_bytes as usize, Some(data), template, &[])
}

/// Forwards the command at the start of `input`, once it is complete. `head_bytes` is its length up
/// to the value. `data_bytes` holds the lengths of the value and of its terminator, if it has a
/// value.
pub(super) fn forward(
    context: &mut CommandContext<'_, '_, '_>,
    key: (KeyHash, &[u8]),
    input: &[u8],
    head_bytes: usize,
    data_bytes: Option<(usize, usize)>,
    template: ReplyTemplate,
    stored: &[u8],
) -> Flow {
    let (value_bytes, end_bytes) = data_bytes.unwrap_or_default();
    // The value is outside the input if this node still served the key when the upload began.
    let uploaded = context.uploaded().filter(|_| data_bytes.is_some());
    let value_bytes_in_input = if uploaded.is_some() { 0 } else { value_bytes };
    let bytes = head_bytes + value_bytes_in_input + end_bytes;
    let Some(command) = input.get(..bytes) else { return Flow::NeedInput(bytes) };
    let (head, rest) = command.split_at(head_bytes);
    let value = uploaded.map_or(&[][..], |record| record.value());
    if data_bytes.is_some() && !context.session.room.admit_store()
        || !context.forward(key, &[head, value, rest], template, stored)
    {
        return Flow::Wait;
    }
    context.session.room.count_store(data_bytes.map_or(0, |_| key.1.len() + value_bytes));
    Flow::Consumed(bytes)
}
