//! `delete` and `deleteq`. The request has a key; the response has no body.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Delete, Op, Outcome, Status};

use super::BinaryRequest;
use crate::context::{CommandContext, Flow};
use crate::counters::CommandCounters;
use crate::wire::frame::{FrameStatus, RequestTag, Response, push_error};

/// Executes the command.
pub fn delete(context: &mut CommandContext<'_, '_, '_>, request: &BinaryRequest<'_>) -> Flow {
    let read_context = context.read_context();
    let compare = (request.cas != 0).then(|| read_context.comparable_cas(request.cas));
    let op = Op::Delete(Delete { compare, ..Delete::default() });
    request.execute(context, op, |outcome, output| {
        encode_reply(request.tag, outcome, read_context.counters, output)
    })
}

/// Updates the counters and encodes the reply. A record with another CAS unique counts as neither a
/// hit nor a miss.
pub fn encode_reply(
    tag: RequestTag,
    outcome: &Outcome,
    counters: &CommandCounters,
    output: &mut SendBuffer,
) {
    match outcome.status {
        Status::Deleted => {
            counters.delete_hits.add(1);
            if !tag.quiet {
                Response::SUCCESS.push(tag, output);
            }
        }
        Status::Exists => push_error(tag, FrameStatus::Exists, output),
        _ => {
            counters.delete_misses.add(1);
            push_error(tag, FrameStatus::NotFound, output);
        }
    }
}
