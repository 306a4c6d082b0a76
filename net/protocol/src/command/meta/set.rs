//! The meta set command: `ms <key> <bytes> <flag>*`, followed by a data block.

use ringcache_engine::limits::KEY_BYTES_MAX;
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{KeyHash, Op, Outcome, Status, Store, StoreMode, Write};

use crate::command::text::store;
use crate::command::text::store::{DataBlock, IncompleteStore};
use crate::context::{CommandContext, Flow, WriteProgress};
use crate::lock::LockRefusal;
use crate::reply::meta::{push_key, push_number, push_token};
use crate::reply::{
    BAD_DATA, BAD_FORMAT, NO_MEMORY_TO_STORE, ReadContext, ReplyTemplate, TOO_LARGE, Verb,
};
use crate::wire::exptime::expiry;
use crate::wire::flags::{Flags, Key, are_letters};
use crate::wire::line::{CommandLine, Tokens};

const BAD_MODE: &[u8] = b"CLIENT_ERROR invalid mode for ms M token\r\n";
/// Number of tokens before the flags.
const TOKENS_BEFORE_FLAGS: usize = 3;

/// Parses and executes the command.
pub fn set(context: &mut CommandContext<'_, '_, '_>, command: CommandLine<'_>) -> Flow {
    let mut tokens = Tokens::of(command.args);
    let (Some(key_token), Some(bytes)) = (tokens.next(), tokens.next()) else {
        return context.reply(BAD_FORMAT, command.line_bytes);
    };
    let Some(bytes) = store::parse_data_bytes(bytes) else {
        return context.reply(BAD_FORMAT, command.line_bytes);
    };
    let mut key_buffer = [0; KEY_BYTES_MAX];
    let (key, flags) =
        match Flags::parse(key_token, tokens.rest(), TOKENS_BEFORE_FLAGS, &mut key_buffer) {
            Ok(parsed) => parsed,
            Err(line) if !are_letters(tokens.rest()) => {
                return context.reply(line, command.line_bytes);
            }
            Err(line) => return super::site::set(context, command, bytes, line),
        };
    let Some(mode) = mode(&flags) else {
        return context.refuse_data(false, BAD_MODE, command.line_bytes, bytes);
    };
    if context.session.is_lock(key.bytes) && (flags.has(b'I') || flags.has(b'N')) {
        let line = context.session.refuse_lock_write(LockRefusal::NoLockCommand).line();
        return context.refuse_data(false, line, command.line_bytes, bytes);
    }
    let hash = KeyHash::of(key.bytes);
    if !context.session.shared.options.fits(key.bytes, flags.client_flags, bytes) {
        let store = store_of(&flags, mode, &[], context.read_context());
        let status = Status::TooLarge;
        let refused =
            IncompleteStore { hash, key: key.bytes, store, removes_old_value: true, bytes, status };
        return store::refuse(context, &refused, false, command.line_bytes);
    }
    let (read_context, uploaded) = (context.read_context(), context.uploaded());
    let (value, command_bytes) = match DataBlock::of(command, bytes, uploaded) {
        DataBlock::Complete(value, command_bytes) => (value, command_bytes),
        DataBlock::Incomplete => {
            let store = store_of(&flags, mode, &[], read_context);
            let (removes_old_value, status) = (mode == StoreMode::Set, Status::NoMemory);
            let store =
                IncompleteStore { hash, key: key.bytes, store, removes_old_value, bytes, status };
            return store::receive(context, &store, false, command.line_bytes);
        }
        DataBlock::BadTerminator(command_bytes) => {
            context.session.counters.cmd_set.add(1);
            return context.reply(BAD_DATA, command_bytes);
        }
    };
    let store = Store { incoming: uploaded, ..store_of(&flags, mode, value, read_context) };
    let write = Write { hash, key: key.bytes, op: Op::Store(store) };
    match context.send(&write, ReplyTemplate { verb: Verb::MetaSet, silent: false }, command.args) {
        WriteProgress::Wait => return Flow::Wait,
        WriteProgress::Pending => {}
        WriteProgress::Done(outcome) => {
            encode_reply(&key, &flags, bytes, &outcome, read_context, context.sink())
        }
    }
    context.session.counters.cmd_set.add(1);
    Flow::Consumed(command_bytes)
}

/// Encodes the reply to an `ms` that another worker has executed. `text` is the line after the
/// verb.
pub fn encode_deferred_reply(
    text: &[u8],
    outcome: &Outcome,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    let mut tokens = Tokens::of(text);
    let key_token = tokens.next().unwrap_or_default();
    let bytes = tokens.next().and_then(store::parse_data_bytes).unwrap_or_default();
    let mut key_buffer = [0; KEY_BYTES_MAX];
    let (key, flags) = Flags::parse(key_token, tokens.rest(), TOKENS_BEFORE_FLAGS, &mut key_buffer)
        .expect("the same text was parsed before its write was sent");
    encode_reply(&key, &flags, bytes, outcome, read_context, output);
}

fn mode(flags: &Flags<'_>) -> Option<StoreMode> {
    match flags.mode {
        None | Some(b'S') => Some(StoreMode::Set),
        Some(b'E') => Some(StoreMode::Add),
        Some(b'A') => Some(StoreMode::Append),
        Some(b'P') => Some(StoreMode::Prepend),
        Some(b'R') => Some(StoreMode::Replace),
        Some(_) => None,
    }
}

fn concatenates(mode: StoreMode) -> bool {
    matches!(mode, StoreMode::Append | StoreMode::Prepend)
}

fn store_of<'v>(
    flags: &Flags<'_>,
    mode: StoreMode,
    value: &'v [u8],
    read_context: ReadContext<'_>,
) -> Store<'v> {
    let compare = flags.compare.map(|cas| read_context.comparable_cas(cas));
    Store {
        value,
        incoming: None,
        flags: flags.client_flags,
        expiry: expiry(flags.touch.unwrap_or(0), read_context.now),
        // With a comparison, replace does the same as set: a missing record is reported as `NF`.
        mode: if compare.is_some() && mode == StoreMode::Replace { StoreMode::Set } else { mode },
        // For an append, 0 means "no comparison". An add never compares.
        compare: match mode {
            StoreMode::Append | StoreMode::Prepend => compare.filter(|_| flags.compare != Some(0)),
            StoreMode::Add => None,
            StoreMode::Set | StoreMode::Replace => compare,
        },
        explicit_cas: read_context.settable_cas(flags.explicit_cas),
        invalidate: flags.has(b'I') && !concatenates(mode) && mode != StoreMode::Add,
        vivify: flags
            .vivify
            .filter(|_| concatenates(mode))
            .map(|exptime| expiry(exptime, read_context.now)),
    }
}

/// Updates the counters and encodes the reply. `bytes` is the length of the data that the client
/// sent.
fn encode_reply(
    key: &Key<'_>,
    flags: &Flags<'_>,
    bytes: usize,
    outcome: &Outcome,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    let mode = mode(flags).unwrap_or(StoreMode::Set);
    if flags.compare.is_some() && !concatenates(mode) && mode != StoreMode::Add {
        read_context.counters.count_compare(outcome.status);
    }
    if !concatenates(mode) {
        read_context.counters.count_refusal(outcome.status);
    }
    let code: &[u8] = match outcome.status {
        Status::Stored | Status::Created if flags.has(b'q') => return,
        Status::Stored | Status::Created => b"HD",
        Status::Exists => b"EX",
        Status::NotFound if !concatenates(mode) => b"NF",
        Status::TooLarge if !concatenates(mode) => return output.push(TOO_LARGE),
        Status::NoMemory if !concatenates(mode) => return output.push(NO_MEMORY_TO_STORE),
        _ => b"NS",
    };
    output.push(code);
    let is_stored = code == b"HD";
    for token in flags.tokens() {
        match token[0] {
            b'c' => push_number(
                b'c',
                if is_stored { read_context.visible_cas(outcome.cas) } else { 0 },
                output,
            ),
            b's' => push_number(
                b's',
                if is_stored { u64::from(outcome.value_bytes) } else { bytes as u64 },
                output,
            ),
            b'O' => push_token(token, output),
            b'k' => push_key(key, output),
            _ => {}
        }
    }
    output.push(b"\r\n");
}
