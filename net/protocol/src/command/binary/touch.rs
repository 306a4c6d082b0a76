//! `touch`, and reads with a touch: `gat`, `gatq`, `gatk` and `gatkq`.
//!
//! ```text
//! request   extras: exptime, 4 bytes · key
//! response  touch: extras: client flags, 4 bytes
//!           gat:   as get
//! ```

use ringcache_engine::limits::KEY_BYTES_MAX;
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Expiry, Lookup, Op, Outcome, Status, UnreadRecord};

use super::BinaryRequest;
use crate::context::touching::read_after_touch;
use crate::context::{CommandContext, Flow};
use crate::reply::binary::{push_miss, push_record};
use crate::reply::{ReadContext, ReplyTemplate, Verb};
use crate::wire::exptime::expiry;
use crate::wire::frame::{FrameStatus, RequestTag, Response, TAG_BYTES, push_error};

/// Length of the exptime.
pub const EXTRAS_BYTES: usize = 4;

/// Executes `touch`. A value after the key is treated as the next request.
pub fn touch(context: &mut CommandContext<'_, '_, '_>, request: &BinaryRequest<'_>) -> Flow {
    let read_context = context.read_context();
    let op = Op::Touch { expiry: requested_expiry(context, request), fetches: true };
    request.execute(context, op, |outcome, output| {
        encode_reply(request.tag, outcome, read_context, output)
    })
}

/// Updates the counters and encodes the reply to `touch`.
pub fn encode_reply(
    tag: RequestTag,
    outcome: &Outcome,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    let is_touched = outcome.status == Status::Touched;
    read_context.counters.count_touch(is_touched);
    if !is_touched {
        return push_error(tag, FrameStatus::NotFound, output);
    }
    let extras = &outcome.flags.to_be_bytes();
    Response { cas: read_context.visible_cas(outcome.cas), extras, ..Response::SUCCESS }
        .push(tag, output);
}

/// Executes the reads with a touch.
pub fn get_and_touch(
    context: &mut CommandContext<'_, '_, '_>,
    request: &BinaryRequest<'_>,
) -> Flow {
    let mut buffer = [0; TAG_BYTES + KEY_BYTES_MAX];
    let (tag, key) = buffer.split_at_mut(TAG_BYTES);
    tag.copy_from_slice(&request.tag.to_bytes());
    key[..request.key.len()].copy_from_slice(request.key);
    let stored = &buffer[..TAG_BYTES + request.key.len()];
    let template = ReplyTemplate { verb: Verb::BinaryGetAndTouch, silent: false };
    let (expiry, read_context) = (requested_expiry(context, request), context.read_context());
    let encode = |found, output: &mut _| {
        encode_lookup(found, request.key, request.tag, read_context, output)
    };
    if !context.read_and_touch(request.key, expiry, template, stored, encode) {
        return Flow::Wait;
    }
    Flow::Consumed(request.head_bytes)
}

/// Encodes the reply to a read with a touch that another worker has executed. `stored` is the
/// stored request data, followed by the key.
pub fn encode_deferred_reply(
    stored: &[u8],
    outcome: &Outcome,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) -> Result<(), UnreadRecord> {
    let (tag, key) = RequestTag::from_bytes(stored);
    encode_lookup(read_after_touch(key, outcome, read_context)?, key, tag, read_context, output);
    Ok(())
}

fn encode_lookup(
    found: Lookup<'_>,
    key: &[u8],
    tag: RequestTag,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    read_context.counters.count_touch(matches!(found, Lookup::Hit(_)));
    match found {
        Lookup::Hit(record) => push_record(&record, tag, read_context, output),
        Lookup::Miss(_) => push_miss(key, tag, output),
    }
}

fn requested_expiry(context: &CommandContext<'_, '_, '_>, request: &BinaryRequest<'_>) -> Expiry {
    let exptime = request.extras.try_into().expect("the length of the extras was checked");
    expiry(i64::from(u32::from_be_bytes(exptime)), context.session.now)
}
