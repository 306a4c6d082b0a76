//! The reads of the binary protocol: `get`, `getq`, `getk` and `getkq`.
//!
//! ```text
//! request   key
//! response  extras: client flags, 4 bytes · key (getk) · value
//! ```

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{KeyHash, UnreadRecord};

use super::BinaryRequest;
use crate::context::read_batch::ReadReply;
use crate::context::{CommandContext, Flow};
use crate::reply;
use crate::reply::ReadContext;
use crate::wire::frame::RequestTag;

/// Adds the read to the current batch.
#[inline]
pub fn get<'i>(context: &mut CommandContext<'_, 'i, '_>, request: &BinaryRequest<'i>) -> Flow {
    if !context.batch_read(request.key, context.input_at, ReadReply::Binary(request.tag)) {
        return Flow::Wait;
    }
    context.pending_replies.is_within_multi_get = request.tag.quiet;
    Flow::Consumed(request.head_bytes)
}

/// Encodes the reply to a get that waited for a write. `stored` is the stored request data,
/// followed by the key.
pub fn encode_deferred_read(
    stored: &[u8],
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) -> Result<(), UnreadRecord> {
    let (tag, key) = RequestTag::from_bytes(stored);
    let hash = KeyHash::of(key);
    let found = read_context.read(hash, key, None)?;
    read_context.report_read(hash, key, &found);
    reply::binary::encode_reply(found, key, tag, read_context, output);
    Ok(())
}
