//! Lines that are still incomplete after `LINE_BYTES_MAX`. Only lists of keys may be that long.
//! They are answered piece by piece if they would take too much memory.

use memchr::{memchr, memrchr};

use crate::command::text::get::{BAD_EXPTIME, execute_keys, touch_refusal};
use crate::context::{CommandContext, Flow, KeyList};
use crate::limits::{KEY_LINE_BYTES_WHOLE, KEY_LINE_PIECE_BYTES, LEADING_SPACES_MAX};
use crate::observe::events::CloseReason;
use crate::reply::BAD_FORMAT;
use crate::wire::exptime::expiry;
use crate::wire::line::{CommandLine, Tokens, are_keys};
use crate::wire::number::parse_i64;

/// Continues with `input`, which has no line end. `list` is set once the verb has been consumed.
#[cold]
pub(super) fn run<'i>(
    context: &mut CommandContext<'_, 'i, '_>,
    input: &'i [u8],
    list: &mut Option<KeyList>,
) -> Flow {
    let mut tokens = Tokens::of(input);
    let is_indented = input.len() - tokens.rest().len() > LEADING_SPACES_MAX;
    let verb = if list.is_some() { &[] } else { tokens.next().unwrap_or_default() };
    if list.is_none() && (is_indented || !matches!(verb, b"get" | b"gets" | b"gat" | b"gats")) {
        return Flow::Close(CloseReason::Error);
    }
    let is_too_long = input.len() > KEY_LINE_BYTES_WHOLE;
    let wait = Flow::NeedInput(input.len() + 1);
    if !is_too_long && !context.session.room.is_short {
        return wait;
    }
    let exptime = verb.starts_with(b"gat").then(|| tokens.next().and_then(parse_i64));
    let keys_at = input.len() - tokens.rest().len();
    // The last key stays, because it may be incomplete, and because its reply ends the command.
    let end = input.iter().rposition(|byte| !matches!(byte, b' ' | b'\r')).unwrap_or(0);
    let last_at = memrchr(b' ', &input[..end]).map_or(0, |space| space + 1);
    if !are_keys(&input[keys_at.min(end)..end]) || is_too_long && last_at <= keys_at {
        return fail(context, BAD_FORMAT);
    }
    if last_at <= keys_at {
        return wait;
    }
    let keys = &input[keys_at..last_at];
    let begun = match (*list, exptime) {
        (Some(begun), _) => begun,
        (None, Some(None)) => return fail(context, BAD_EXPTIME),
        (None, exptime) => KeyList {
            cas: verb.ends_with(b"s"),
            touch: exptime.flatten().map(|it| expiry(it, context.session.now)),
        },
    };
    if let Some(line) = begun.touch.and_then(|_| touch_refusal(context, keys)) {
        return fail(context, line);
    }
    *list = Some(begun);
    let command = CommandLine { args: keys, input, line_bytes: last_at };
    execute_keys(context, command, keys, begun, false)
}

/// Continues a list of keys with its next piece, if much of it is left. Otherwise each full output
/// would cost a pass over the whole rest of the line.
#[cold]
pub(super) fn run_piece<'i>(
    context: &mut CommandContext<'_, 'i, '_>,
    input: &'i [u8],
    list: KeyList,
) -> Option<Flow> {
    let piece = input.get(..KEY_LINE_PIECE_BYTES).filter(|it| memchr(b'\n', it).is_none())?;
    // The last key stays for the next piece, because its reply may end the command.
    let keys = &piece[..=memrchr(b' ', piece.trim_ascii_end())?];
    let is_plain = list.touch.is_none() && are_keys(keys);
    let command = CommandLine { args: keys, input, line_bytes: keys.len() };
    is_plain.then(|| execute_keys(context, command, keys, list, false))
}

/// Replies with an error and closes the connection: the rest of the line is no command.
pub(super) fn fail(context: &mut CommandContext<'_, '_, '_>, line: &[u8]) -> Flow {
    match context.reply(line, 0) {
        Flow::Consumed(_) => Flow::Close(CloseReason::Error),
        waiting => waiting,
    }
}
