//! Keeps a large value off the network if the reader already has the same bytes.
//!
//! A request names the digest of the bytes that its sender has, whatever their age and source. The
//! node executes the command as usual, and leaves the value out of the reply if it has that digest.
//! So every spelling of a read saves its bytes, and none of them returns anything but what that
//! node has read.

use std::sync::Arc;

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_protocol::wire::replies::value_range;

use super::frame::ForwardHeader;
use super::terms::{RequestTerms, ValueDigest};

/// A large value that a key has had.
#[derive(Clone)]
pub struct KnownValue {
    pub digest: ValueDigest,
    pub bytes: Arc<[u8]>,
}

/// Moves a reply into a frame, without its value if the sender of the `terms` has it.
pub fn push_reply(
    header: ForwardHeader,
    terms: Option<&RequestTerms>,
    reply: &mut SendBuffer,
    output: &mut SendBuffer,
) {
    if let Some(parts) = terms.and_then(|terms| around_held_value(reply, terms)) {
        header.push(&parts, output);
    } else {
        output.push(&ForwardHeader { payload_bytes: reply.len() as u32, ..header }.to_bytes());
        output.take(reply, 0..reply.bytes.len());
    }
    reply.clear();
}

fn around_held_value<'r>(reply: &'r SendBuffer, terms: &RequestTerms) -> Option<[&'r [u8]; 2]> {
    let range = terms.held.and_then(|_| value_range(&reply.bytes))?;
    let (head, rest) = reply.bytes.split_at_checked(range.start)?;
    let (value, tail) = match reply.pinned.front() {
        Some(pinned) => (pinned.value.bytes(), rest),
        None => rest.split_at_checked(range.len())?,
    };
    terms.holds(value).then_some([head, tail])
}
