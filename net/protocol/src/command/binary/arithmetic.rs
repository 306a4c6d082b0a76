//! `increment`, `decrement` and their quiet forms.
//!
//! ```text
//! request   extras: delta, 8 bytes · initial value, 8 bytes · exptime, 4 bytes · key
//! response  the new number, 8 bytes
//! ```

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Arithmetic, Op, Outcome, Status};

use super::BinaryRequest;
use crate::context::{CommandContext, Flow};
use crate::reply::ReadContext;
use crate::wire::exptime::expiry;
use crate::wire::frame::{FrameStatus, Opcode, RequestTag, Response, push_error, push_error_text};

/// Length of the delta, the initial value and the exptime.
pub const EXTRAS_BYTES: usize = 20;

/// This exptime means that a missing record is not created.
const DO_NOT_CREATE: u32 = u32::MAX;
const NO_MEMORY: &[u8] = b"Out of memory incrementing value";

/// Executes `increment` or `decrement`.
pub fn arithmetic(context: &mut CommandContext<'_, '_, '_>, request: &BinaryRequest<'_>) -> Flow {
    let (delta, initial, exptime) = read_extras(request.extras);
    let read_context = context.read_context();
    let create =
        (exptime != DO_NOT_CREATE).then(|| (expiry(i64::from(exptime), read_context.now), initial));
    let op = Arithmetic {
        delta,
        decrement: request.tag.opcode == Opcode::Decrement,
        compare: (request.cas != 0).then(|| read_context.comparable_cas(request.cas)),
        explicit_cas: None,
        create,
        expiry: None,
    };
    request.execute(context, Op::Arithmetic(op), |outcome, output| {
        encode_reply(request.tag, outcome, read_context, output)
    })
}

/// Updates the counters and encodes the reply.
pub fn encode_reply(
    tag: RequestTag,
    outcome: &Outcome,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    read_context.counters.count_arithmetic(outcome.status, tag.opcode == Opcode::Decrement);
    match outcome.status {
        Status::Stored | Status::Created if tag.quiet => {}
        Status::Stored | Status::Created => {
            let number = outcome.number.to_be_bytes();
            let (cas, value_bytes) = (read_context.visible_cas(outcome.cas), number.len());
            Response { cas, value_bytes, ..Response::SUCCESS }.push(tag, output);
            output.push(&number);
        }
        Status::NotFound => push_error(tag, FrameStatus::NotFound, output),
        Status::Exists => push_error(tag, FrameStatus::Exists, output),
        Status::NonNumeric => push_error(tag, FrameStatus::NonNumeric, output),
        _ => push_error_text(tag, FrameStatus::NoMemory, NO_MEMORY, output),
    }
}

fn read_extras(extras: &[u8]) -> (u64, u64, u32) {
    let checked = "the length of the extras was checked";
    let (delta, rest) = extras.split_first_chunk().expect(checked);
    let (initial, rest) = rest.split_first_chunk().expect(checked);
    let exptime = rest.try_into().expect(checked);
    (u64::from_be_bytes(*delta), u64::from_be_bytes(*initial), u32::from_be_bytes(exptime))
}
