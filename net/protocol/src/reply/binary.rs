//! The replies of the binary protocol to reads, and to writes that are refused.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Lookup, RecordParts, RecordRef};

use super::push_data;
use super::read_context::ReadContext;
use crate::wire::frame::{FrameStatus, Opcode, RequestTag, Response, push_error, push_error_text};

/// Updates the counters and encodes the reply.
#[inline]
pub fn encode_reply(
    found: Lookup<'_>,
    key: &[u8],
    tag: RequestTag,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    read_context.counters.cmd_get.add(1);
    match found {
        Lookup::Hit(record) => {
            read_context.counters.get_hits.add(1);
            push_record(&record, tag, read_context, output);
        }
        Lookup::Miss(miss) => {
            read_context.counters.count_miss(miss);
            push_miss(key, tag, output);
        }
    }
}

/// Encodes a record, for reads with and without a touch.
#[inline]
pub fn push_record(
    record: &RecordRef<'_>,
    tag: RequestTag,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    let RecordParts { flags, key, value } = record.parts();
    let response = Response {
        cas: read_context.visible_cas(record.cas()),
        extras: &flags.to_be_bytes(),
        key: if returns_key(tag) { key } else { &[] },
        value_bytes: value.len(),
        ..Response::SUCCESS
    };
    response.push(tag, output);
    push_data(record, value, output);
    record.mark_access(read_context.now.seconds);
}

/// Encodes a miss, for reads with and without a touch: nothing for quiet commands, otherwise the
/// key or the error text.
pub fn push_miss(key: &[u8], tag: RequestTag, output: &mut SendBuffer) {
    if tag.quiet {
        return;
    }
    if returns_key(tag) {
        return Response { status: FrameStatus::NotFound, key, ..Response::SUCCESS }
            .push(tag, output);
    }
    push_error(tag, FrameStatus::NotFound, output);
}

#[inline]
fn returns_key(tag: RequestTag) -> bool {
    matches!(tag.opcode, Opcode::GetKey | Opcode::GetKeyAndTouch)
}

/// Encodes the reply to a write that the node refused, even for quiet commands. `line` is the reply
/// in the text protocol, and `stored` the stored text of the request.
pub fn refuse_write(line: &[u8], stored: &[u8], output: &mut SendBuffer) {
    let (tag, _) = RequestTag::from_bytes(stored);
    let (error, text) = line.trim_ascii_end().split_at(b"SERVER_ERROR ".len());
    let status = match error {
        b"CLIENT_ERROR " => FrameStatus::Invalid,
        _ if text.starts_with(b"out of memory") => FrameStatus::NoMemory,
        _ => FrameStatus::Temporary,
    };
    push_error_text(tag, status, text, output);
}
