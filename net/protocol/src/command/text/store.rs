//! `set`, `add`, `replace`, `append`, `prepend` and `cas`.
//!
//! ```text
//! set <key> <flags> <exptime> <bytes> [noreply]       STORED | NOT_STORED | EXISTS | NOT_FOUND
//! cas <key> <flags> <exptime> <bytes> <cas> [noreply]
//! <data>
//! ```

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{
    Delete, Expiry, IncomingRecord, KeyHash, Op, Outcome, Status, Store, StoreMode, Write,
};

use crate::context::{CommandContext, Flow, WriteProgress};
use crate::counters::CommandCounters;
use crate::limits::DATA_BYTES_MAX;
use crate::reply::{BAD_DATA, BAD_FORMAT, NO_MEMORY_TO_STORE, ReplyTemplate, TOO_LARGE, Verb};
use crate::wire::exptime::expiry;
use crate::wire::line::{CommandLine, Tokens, is_key, is_noreply};
use crate::wire::number::{parse_exptime, parse_flags, parse_i64, parse_u64};

/// Parses the length of a data block. Returns `None` if it is not a number or too large.
#[inline]
pub fn parse_data_bytes(token: &[u8]) -> Option<usize> {
    let bytes = parse_i64(token)?;
    (0..=i64::from(DATA_BYTES_MAX)).contains(&bytes).then_some(bytes as usize)
}

/// The state of a command's data block.
pub enum DataBlock<'i> {
    /// The data is complete and ends with `\r\n`. Contains the value and the length of the whole
    /// command in the input.
    Complete(&'i [u8], usize),
    /// The data does not end with `\r\n`. Contains the length of the whole command.
    BadTerminator(usize),
    /// The data is incomplete.
    Incomplete,
}

impl<'i> DataBlock<'i> {
    /// Reads the data block of `bytes` bytes after the command's line. If a large value was
    /// received separately, it is in `uploaded` and the input contains only the final `\r\n`.
    #[inline]
    pub fn of(
        command: CommandLine<'i>,
        bytes: usize,
        uploaded: Option<&'i IncomingRecord>,
    ) -> Self {
        let value_bytes = if uploaded.is_some() { 0 } else { bytes };
        let end = command.line_bytes + value_bytes + 2;
        match command.input.get(command.line_bytes..end) {
            Some([value @ .., b'\r', b'\n']) => {
                DataBlock::Complete(uploaded.map_or(value, IncomingRecord::value), end)
            }
            Some(_) => DataBlock::BadTerminator(end),
            None => DataBlock::Incomplete,
        }
    }
}

/// Parses and executes all of these commands except `cas`.
#[inline]
pub fn store(
    context: &mut CommandContext<'_, '_, '_>,
    command: CommandLine<'_>,
    mode: StoreMode,
) -> Flow {
    let verb = match mode {
        StoreMode::Append | StoreMode::Prepend => Verb::Concatenate,
        StoreMode::Set | StoreMode::Add | StoreMode::Replace => Verb::Store,
    };
    store_with(context, command, mode, verb)
}

/// Parses and executes `cas`.
pub fn compare_and_store(
    context: &mut CommandContext<'_, '_, '_>,
    command: CommandLine<'_>,
) -> Flow {
    store_with(context, command, StoreMode::Set, Verb::CompareAndStore)
}

#[inline]
fn store_with(
    context: &mut CommandContext<'_, '_, '_>,
    command: CommandLine<'_>,
    mode: StoreMode,
    verb: Verb,
) -> Flow {
    let mut tokens = Tokens::of(command.args);
    let (Some(key), Some(flags), Some(exptime), Some(bytes)) =
        (tokens.next(), tokens.next(), tokens.next(), tokens.next())
    else {
        return context.reply(BAD_FORMAT, command.line_bytes);
    };
    let Some(bytes) = parse_data_bytes(bytes) else {
        return context.reply(BAD_FORMAT, command.line_bytes);
    };
    let silent = !tokens.rest().is_empty() && is_noreply(tokens.rest());
    // Only the classic stores accept the lenient number syntax of C's `strtol`.
    let (Some(flags), Some(exptime), true) =
        (parse_flags(flags), parse_exptime(exptime), is_key(key))
    else {
        return context.refuse_data(silent, BAD_FORMAT, command.line_bytes, bytes);
    };
    let compare = match verb {
        Verb::CompareAndStore => match tokens.next().and_then(parse_u64) {
            Some(cas) => Some(cas),
            None => return context.refuse_data(silent, BAD_FORMAT, command.line_bytes, bytes),
        },
        _ => None,
    };
    let hash = KeyHash::of(key);
    let without_value = |status| {
        let removes_old_value = mode == StoreMode::Set && verb == Verb::Store;
        let store = Store { mode, compare, ..Store::set(&[], flags, Expiry::NEVER) };
        IncompleteStore { hash, key, store, removes_old_value, bytes, status }
    };
    if !context.session.shared.options.fits(key, flags, bytes) {
        return refuse(context, &without_value(Status::TooLarge), silent, command.line_bytes);
    }
    let uploaded = context.uploaded();
    let (value, command_bytes) = match DataBlock::of(command, bytes, uploaded) {
        DataBlock::Complete(value, command_bytes) => (value, command_bytes),
        DataBlock::Incomplete => {
            return receive(context, &without_value(Status::NoMemory), silent, command.line_bytes);
        }
        DataBlock::BadTerminator(command_bytes) => {
            context.session.counters.cmd_set.add(1);
            return context.reply_unless(silent, BAD_DATA, command_bytes);
        }
    };
    let read_context = context.read_context();
    let compare = compare.map(|cas| read_context.comparable_cas(cas));
    let expiry = expiry(exptime, read_context.now);
    let store = Store { mode, compare, incoming: uploaded, ..Store::set(value, flags, expiry) };
    let write = Write { hash, key, op: Op::Store(store) };
    send_store(context, &write, ReplyTemplate { verb, silent }, command_bytes)
}

/// Executes a parsed store that is `command_bytes` long.
#[inline(always)]
pub fn send_store(
    context: &mut CommandContext<'_, '_, '_>,
    write: &Write<'_>,
    template: ReplyTemplate,
    command_bytes: usize,
) -> Flow {
    let counters = context.session.counters;
    match context.send(write, template, &[]) {
        WriteProgress::Wait => return Flow::Wait,
        WriteProgress::Pending => {}
        WriteProgress::Done(outcome) => {
            encode_reply(&outcome, template.verb, template.silent, counters, context.sink());
        }
    }
    counters.cmd_set.add(1);
    Flow::Consumed(command_bytes)
}

/// A store whose value has not been received yet, with everything needed to refuse it.
pub struct IncompleteStore<'k> {
    /// The key's hash.
    pub hash: KeyHash,
    /// The key.
    pub key: &'k [u8],
    /// The operation, without the value.
    pub store: Store<'static>,
    /// Whether a refusal removes the key's old value.
    pub removes_old_value: bool,
    /// Length of the value.
    pub bytes: usize,
    /// The status to report on a refusal: `TooLarge` or `NoMemory`.
    pub status: Status,
}

/// Receives the rest of a value, or refuses the store if there is no memory.
#[cold]
pub fn receive(
    context: &mut CommandContext<'_, '_, '_>,
    store: &IncompleteStore<'_>,
    silent: bool,
    line_bytes: usize,
) -> Flow {
    let IncompleteStore { hash, key, store: requested, bytes, .. } = *store;
    let write = Write { hash, key, op: Op::Store(requested) };
    context
        .receive_value(&write, &requested, bytes, line_bytes, line_bytes + bytes + 2)
        .unwrap_or_else(|| refuse(context, store, silent, line_bytes))
}

/// Refuses a store and discards its data. For a `set`, also removes the key's old value, so that
/// clients cannot mistake it for the new one.
pub fn refuse(
    context: &mut CommandContext<'_, '_, '_>,
    store: &IncompleteStore<'_>,
    silent: bool,
    line_bytes: usize,
) -> Flow {
    if store.removes_old_value && !remove(context, store.hash, store.key) {
        return Flow::Wait;
    }
    context.report_refused(store.key, store.store, store.bytes, store.status);
    context.session.counters.count_refusal(store.status);
    let line = if store.status == Status::TooLarge { TOO_LARGE } else { NO_MEMORY_TO_STORE };
    context.refuse_data(silent, line, line_bytes, store.bytes)
}

/// Removes the key of a refused store, without a reply. Returns false if the command has to wait.
pub fn remove(context: &mut CommandContext<'_, '_, '_>, hash: KeyHash, key: &[u8]) -> bool {
    if context.is_served_elsewhere(hash) {
        return context.forward_removal(hash, key);
    }
    let delete = Delete { is_discard: true, ..Delete::default() };
    let write = Write { hash, key, op: Op::Delete(delete) };
    !matches!(
        context.send(&write, ReplyTemplate { verb: Verb::Internal, silent: true }, &[]),
        WriteProgress::Wait
    )
}

/// Updates the counters and encodes the reply.
#[inline(always)]
pub fn encode_reply(
    outcome: &Outcome,
    verb: Verb,
    silent: bool,
    counters: &CommandCounters,
    output: &mut SendBuffer,
) {
    let line: &[u8] = match (outcome.status, verb) {
        (Status::Stored | Status::Created, _) => b"STORED\r\n",
        (Status::Exists, _) => b"EXISTS\r\n",
        (Status::NotFound, Verb::CompareAndStore) => b"NOT_FOUND\r\n",
        (Status::TooLarge, Verb::Store | Verb::CompareAndStore) => TOO_LARGE,
        (Status::NoMemory, Verb::Store | Verb::CompareAndStore) => NO_MEMORY_TO_STORE,
        _ => b"NOT_STORED\r\n",
    };
    if verb == Verb::CompareAndStore {
        counters.count_compare(outcome.status);
    }
    if verb != Verb::Concatenate {
        counters.count_refusal(outcome.status);
    }
    if !silent {
        output.push(line);
    }
}
