//! Encodes the replies to reads, and defines the reply lines and helpers that several commands
//! share. A write encodes its own reply, in its file in [`command`](crate::command).

use ringcache_engine::RecordRef;
use ringcache_engine::send_buffer::SendBuffer;

use crate::limits::PINNED_VALUE_BYTES_MIN;

pub mod binary;
pub mod meta;
pub mod read_context;
pub mod refused;
pub mod template;
pub mod text;

pub use read_context::ReadContext;
pub use template::{KeyPlace, ReplyTemplate, TouchSyntax, Verb};

use crate::wire::frame::RESPONSE;
pub use crate::wire::line::BAD_FORMAT;

/// The reply to a successful administrative command.
pub const OK: &[u8] = b"OK\r\n";
/// The reply to commands that `--disable-admin` forbids.
pub const FORBIDDEN: &[u8] = b"CLIENT_ERROR administrative commands are disabled\r\n";
/// The reply to an unknown command.
pub const UNKNOWN: &[u8] = b"ERROR\r\n";
/// The reply if a data block does not end with `\r\n`.
pub const BAD_DATA: &[u8] = b"CLIENT_ERROR bad data chunk\r\n";
/// The reply to a store whose value exceeds `-I`.
pub const TOO_LARGE: &[u8] = b"SERVER_ERROR object too large for cache\r\n";
/// The reply to a store if memory is full and eviction is disabled.
pub const NO_MEMORY_TO_STORE: &[u8] = b"SERVER_ERROR out of memory storing object\r\n";
/// As [`NO_MEMORY_TO_STORE`], for commands other than stores.
pub const NO_MEMORY: &[u8] = b"SERVER_ERROR out of memory\r\n";
/// The reply to `incr` or `decr` on a value that is not a number.
pub const NON_NUMERIC: &[u8] = b"CLIENT_ERROR cannot increment or decrement non-numeric value\r\n";

/// Whether a reply to an administrative command reports success. An empty reply does, because
/// `noreply` and quiet commands send nothing on success.
pub fn is_success(reply: &[u8]) -> bool {
    match reply {
        [RESPONSE, _, _, _, _, _, status @ ..] => status.starts_with(&[0, 0]),
        _ => reply.is_empty() || reply == OK,
    }
}

/// Appends a value of `record` and `\r\n`. A large value is not copied.
#[inline]
pub fn push_value(record: &RecordRef<'_>, value: &[u8], output: &mut SendBuffer) {
    push_data(record, value, output);
    output.push(b"\r\n");
}

/// As [`push_value`], without `\r\n`.
#[inline]
pub fn push_data(record: &RecordRef<'_>, value: &[u8], output: &mut SendBuffer) {
    match value.len() >= PINNED_VALUE_BYTES_MIN {
        true => push_large(*record, output),
        false => output.push(value),
    }
}

/// With a reference, every hit would have to store its record on the stack.
fn push_large(record: RecordRef<'_>, output: &mut SendBuffer) {
    let value = record.value();
    if let Some(pinned) = record.pin() {
        return output.push_pinned(pinned);
    }
    // Otherwise the end of the reply would double the buffer.
    output.bytes.reserve(value.len() + b"\r\nEND\r\n".len());
    output.push(value);
}

/// Appends a text that is nearly always short. For up to 16 bytes, inline copies are faster than a
/// call.
#[inline(always)]
pub fn push_short(bytes: &mut Vec<u8>, text: &[u8]) {
    let (Some(first), Some(last)) = (text.first_chunk::<8>(), text.last_chunk::<8>()) else {
        return bytes.extend_from_slice(text);
    };
    if text.len() > 16 {
        return bytes.extend_from_slice(text);
    }
    // The last eight bytes overlap the end of the first eight.
    let overlap = bytes.len() + text.len() - 8;
    bytes.extend_from_slice(first);
    bytes.truncate(overlap);
    bytes.extend_from_slice(last);
}
