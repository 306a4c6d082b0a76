//! Replies to writes that the node refuses before they reach a shard, for every protocol.

use ringcache_engine::WriteRefusal;
use ringcache_engine::send_buffer::SendBuffer;

use super::binary;
use super::template::{ReplyTemplate, Verb};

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

/// Encodes the reply. `stored` is the stored text of the request; see [`Verb`].
pub fn encode_reply(
    refusal: WriteRefusal,
    template: ReplyTemplate,
    stored: &[u8],
    output: &mut SendBuffer,
) {
    match template.verb {
        // `Internal` has no reply. For `gat`, a refused key counts as a miss among the other keys
        // of its line.
        Verb::Internal | Verb::GetAndTouch { .. } => {}
        Verb::Binary | Verb::BinaryGetAndTouch => binary::refuse_write(refusal, stored, output),
        _ if template.silent => {}
        _ => output.push(line(refusal)),
    }
}
