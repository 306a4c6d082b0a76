//! The replies of the classic text protocol to reads.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Lookup, RecordParts, RecordRef};

use super::read_context::ReadContext;
use super::{push_short, push_value};
use crate::wire::number::{SHORT_END, format_short, push_u64};

/// Follows the last value of a reply.
pub const END: &[u8] = b"END\r\n";
/// Maximum length of a `VALUE` line, not counting the key and the value.
const VALUE_LINE_BYTES_MAX: usize = 64;

/// Counts and encodes the reply for one key, without `END`.
#[inline]
pub fn encode_reply(
    found: Lookup<'_>,
    cas: bool,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    read_context.counters.cmd_get.add(1);
    match &found {
        Lookup::Hit(record) => {
            read_context.counters.get_hits.add(1);
            push_record(record, cas, read_context, output);
        }
        Lookup::Miss(miss) => read_context.counters.count_miss(*miss),
    }
}

/// Encodes a record, for reads with and without a touch.
#[inline]
pub fn push_record(
    record: &RecordRef<'_>,
    cas: bool,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    let RecordParts { flags, key, value } = record.parts();
    let bytes = &mut output.bytes;
    bytes.reserve(VALUE_LINE_BYTES_MAX + key.len());
    bytes.extend_from_slice(b"VALUE ");
    push_short(bytes, key);
    push_sizes(bytes, flags, value.len() as u64);
    if cas {
        bytes.push(b' ');
        push_u64(bytes, read_context.visible_cas(record.cas()));
    }
    bytes.extend_from_slice(b"\r\n");
    push_value(record, value, output);
    record.mark_access(read_context.now.seconds);
}

/// Appends the flags and the length of a value, each after a space. Optimized for values without
/// flags and below 10,000 bytes.
#[inline]
fn push_sizes(bytes: &mut Vec<u8>, flags: u32, value_bytes: u64) {
    if flags != 0 || value_bytes >= SHORT_END {
        bytes.push(b' ');
        push_u64(bytes, u64::from(flags));
        bytes.push(b' ');
        return push_u64(bytes, value_bytes);
    }
    let (digits, length) = format_short(value_bytes);
    let end = bytes.len() + 3 + length;
    bytes.extend_from_slice(&(u64::from(digits) << 24 | 0x20_30_20).to_le_bytes());
    bytes.truncate(end);
}
