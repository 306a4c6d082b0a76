//! Replies to writes that the node refuses before they reach a shard, for every protocol.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Outcome, Status, WriteRefusal};

use super::binary;
use super::template::{ReplyTemplate, TouchSyntax, Verb};
use crate::lock::LockRefusal;

const STALLED_LINE: &[u8] =
    b"SERVER_ERROR the disk with this record is not responding: nothing was written\r\n";

/// The outcome of a write that would have to wait for a stalled disk. As with a [`LockRefusal`],
/// the number tells it from other refusals.
pub const STALLED: Outcome =
    Outcome { number: u64::MAX, ..Outcome::bare(Status::Refused(WriteRefusal::Replica)) };

/// The text protocol's reply, which contains the reason.
pub fn line(refusal: WriteRefusal) -> &'static [u8] {
    match refusal {
        WriteRefusal::Replica => b"SERVER_ERROR this node is a replica: write to its primary\r\n",
        WriteRefusal::TooFewReplicas => {
            b"SERVER_ERROR not enough replicas are connected: nothing was written\r\n"
        }
        WriteRefusal::ReplicasLag => {
            b"SERVER_ERROR replicas lag too far behind: nothing was written\r\n"
        }
        WriteRefusal::InDoubt => {
            b"SERVER_ERROR write in doubt: done here, not confirmed by enough replicas in time\r\n"
        }
    }
}

/// Encodes the reply to a refused write. `stored` is the stored text of the request; see [`Verb`].
#[cold]
pub fn encode_reply(
    outcome: &Outcome,
    template: ReplyTemplate,
    stored: &[u8],
    output: &mut SendBuffer,
) {
    let line = match (LockRefusal::of(outcome), outcome.status) {
        (Some(refusal), _) => refusal.line(),
        (None, _) if *outcome == STALLED => STALLED_LINE,
        (None, Status::Refused(refusal)) => line(refusal),
        (None, status) => unreachable!("{status:?} is no refusal"),
    };
    match template.verb {
        // `Internal` has no reply. A key of a text read misses, or reports at the end of its line.
        Verb::Internal
        | Verb::Expire(TouchSyntax::Text)
        | Verb::GetAndTouch { .. }
        | Verb::Forwarded { .. } => {}
        Verb::Binary | Verb::BinaryGetAndTouch | Verb::Expire(TouchSyntax::Binary) => {
            binary::refuse_write(line, stored, output)
        }
        _ if template.silent => {}
        _ => output.push(line),
    }
}
