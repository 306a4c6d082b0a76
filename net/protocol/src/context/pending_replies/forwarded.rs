//! The pending replies to commands that were forwarded to another node.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{KeyHash, Outcome, PinnedValue, Reader, ShardId, Status, WriteRefusal};

use super::line_end::REPORTED;
use super::{Keys, PendingReplies, PendingReply};
use crate::forward::ForwardError;
use crate::limits::{
    FORWARDED_READS_MAX, OUTPUT_BYTES_HIGH, PINNED_VALUE_BYTES_MIN,
    SESSION_WRITE_BYTES_WAITING_MAX, SESSION_WRITES_WAITING_MAX,
};
use crate::reply::binary::push_miss;
use crate::reply::text::END;
use crate::reply::{KeyPlace, ReplyTemplate, Verb, refused};
use crate::wire::frame::{self, RequestTag};

/// The pending replies from other nodes that can contain a value.
#[derive(Default)]
pub(super) struct ForwardedValues {
    count: usize,
    /// The large ones that have arrived, with the numbers of their commands.
    large: Vec<(u32, PinnedValue)>,
    large_bytes: usize,
}

impl ForwardedValues {
    /// Removes the oldest one, and appends it to `output` if it is large.
    pub(super) fn pop(&mut self, pending: &PendingReply, output: &mut SendBuffer) {
        self.count -= 1;
        if let Some(at) = self.large.iter().position(|it| Some(it.0) == pending.request_number) {
            let (_, reply) = self.large.swap_remove(at);
            self.large_bytes -= reply.bytes().len();
            output.push_pinned(reply);
        }
    }
}

impl PendingReplies {
    /// Whether a command for this key must wait for an earlier one before it is forwarded. If it
    /// `may_follow` those that were forwarded, only the commands of this node count.
    pub fn blocks_forwarding(&self, shard: ShardId, hash: KeyHash, may_follow: bool) -> bool {
        let Some(backlog) = &self.backlog else { return false };
        let (state, keys) = (&backlog.shards[usize::from(shard.0)], Keys::One(hash));
        if !state.written.may_contain(keys) && !state.read.may_contain(keys) {
            return false;
        }
        // With a hundred keys, the filters alone would often be wrong.
        backlog.queue.iter().any(|it| {
            !(may_follow && matches!(it.template.verb, Verb::Forwarded { .. }))
                && it.template.verb != Verb::EndOfKeys
                && it.slot.is_none_or(|slot| slot == hash.slot())
        })
    }

    /// Whether the replies would fit if one more command were forwarded. They are not counted as
    /// output before they arrive, so their length is estimated. Only reads get more room than an
    /// output has, because their replies can be dropped.
    pub fn may_forward(&self, verb: Verb, ahead_bytes: usize) -> bool {
        let Some(backlog) = &self.backlog else { return true };
        let is_read = matches!(verb, Verb::Forwarded { is_read: true, .. });
        let bytes_max = if is_read { ahead_bytes } else { ahead_bytes.min(OUTPUT_BYTES_HIGH) };
        let values = backlog.forwarded.count;
        let fits = values < FORWARDED_READS_MAX
            && (values + 1) * self.forwarded_bytes as usize <= bytes_max;
        backlog.queue.len() < SESSION_WRITES_WAITING_MAX
            && backlog.in_flight_bytes < SESSION_WRITE_BYTES_WAITING_MAX
            && self.buffered_bytes() <= ahead_bytes
            && (!verb.returns_value() || values == 0 || fits)
    }

    /// The number of pending replies from other nodes that can contain a value.
    pub fn values(&self) -> u16 {
        self.backlog.as_ref().map_or(0, |backlog| backlog.forwarded.count as u16)
    }

    /// Whether all pending replies are those of writes that their shards execute in order.
    pub fn has_only_writes(&self) -> bool {
        let mut queue = self.backlog.iter().flat_map(|backlog| &backlog.queue);
        self.flash_wait.is_none()
            && queue.all(|it| !it.template.verb.reads() && it.request_number.is_none())
    }

    /// The length of the large replies from other nodes that wait for earlier ones.
    pub fn forwarded_large_bytes(&self) -> usize {
        self.backlog.as_ref().map_or(0, |backlog| backlog.forwarded.large_bytes)
    }

    /// Frees the unused parts of the buffers.
    pub fn compact(&mut self) {
        if let Some(backlog) = &mut self.backlog {
            backlog.side.bytes.shrink_to_fit();
            backlog.text.shrink_to_fit();
            backlog.queue.shrink_to_fit();
        }
    }

    /// The memory that [`PendingReplies::buffered_bytes`] leaves out, with an estimate for the
    /// forwarder's state of each command.
    pub fn state_bytes(&self) -> usize {
        const COMMAND_BYTES: usize = 512;
        self.backlog.as_ref().map_or(0, |backlog| {
            let buffers = backlog.side.bytes.capacity() + backlog.text.capacity();
            buffers - self.buffered_bytes() + backlog.queue.len() * COMMAND_BYTES
        })
    }

    /// The number of pending replies.
    pub fn count(&self) -> usize {
        self.backlog.as_ref().map_or(0, |backlog| backlog.queue.len())
    }

    /// Roughly how many pending replies precede that of the command with this number. It is zero
    /// only for the oldest one.
    pub fn count_before(&self, number: u32) -> usize {
        let oldest = self.backlog.as_ref().and_then(|it| it.queue.front()?.request_number);
        oldest.map_or(1, |oldest| number.wrapping_sub(oldest) as usize)
    }

    /// Lowers the limit for the replies that are buffered behind a pending one.
    #[inline]
    pub fn limit_later_replies(&mut self, ahead_bytes: usize) {
        let backlog = self.backlog.as_mut().expect("a reply is pending");
        backlog.side.reserved = OUTPUT_BYTES_HIGH.saturating_sub(ahead_bytes);
    }

    /// Lowers or raises that limit. A multi-get can then forward all of its other keys at once.
    pub fn allow_later_replies(&mut self, ahead_bytes: usize) {
        self.limit_later_replies(ahead_bytes);
        let backlog = self.backlog.as_mut().expect("a reply is pending");
        backlog.side.extra = ahead_bytes.saturating_sub(OUTPUT_BYTES_HIGH);
    }

    /// Updates the estimate. It rises immediately with a longer reply, and falls by at most an
    /// eighth with a shorter one.
    fn update_estimate(&mut self, bytes: usize) {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.forwarded_bytes = bytes.max(self.forwarded_bytes - self.forwarded_bytes / 8);
    }

    /// Queues the reply to a command that another node executes, and returns the number of the
    /// command. Until the reply arrives, this node executes no later command of the session for the
    /// key. `shard` is the local shard that the key hashes to. `stored` is the encoded
    /// [`RequestTag`] of a binary command, followed by the key of a get. It is empty for a text
    /// command.
    pub fn forward(
        &mut self,
        shard: ShardId,
        key: KeyHash,
        shards: u16,
        template: ReplyTemplate,
        stored: &[u8],
    ) -> u32 {
        let number = self.queue_request(shard, key, shards, template.verb, [stored, b"", b""]);
        let backlog = self.backlog.as_mut().expect("its reply was just queued");
        let pending = backlog.queue.back_mut().expect("its reply was just queued");
        (pending.template, pending.slot) = (template, Some(key.slot()));
        backlog.forwarded.count += usize::from(template.verb.returns_value());
        number
    }

    /// Makes all later commands of the session wait until every reply has been sent.
    pub fn hold_input(&mut self) {
        self.backlog.as_mut().expect("a reply is pending").holds_input = true;
    }

    /// Records the reply to the command with this number.
    pub fn handle_forwarded(
        &mut self,
        number: u32,
        reply: Result<&[u8], ForwardError>,
        reader: &Reader,
    ) {
        let backlog = self.backlog.as_mut().expect("a reply belongs to a pending command");
        // Numbers are consecutive, so this skips only earlier commands.
        let first = backlog.queue.front().and_then(|pending| pending.request_number);
        let skipped = first.map_or(0, |first| number.wrapping_sub(first) as usize);
        let mut later = backlog.queue.iter().skip(skipped);
        let at = later.position(|pending| pending.request_number == Some(number));
        let at = skipped + at.expect("each forwarded command has one reply");
        let pending = &mut backlog.queue[at];
        let Verb::Forwarded { place, is_read, has_value } = pending.template.verb else {
            unreachable!("the number belongs to a forwarded command");
        };
        let returns_value = pending.template.verb.returns_value();
        let text_at = backlog.text.len();
        let is_text = pending.text.is_empty();
        let is_reported = match (place, reply) {
            (KeyPlace::InnerLock, _) => !reply.is_ok_and(|reply| reply.ends_with(END)),
            _ if place != KeyPlace::Inner || is_read || !has_value => false,
            (_, Ok(reply)) => reply == refused::line(WriteRefusal::InDoubt),
            (_, Err(error)) => error == ForwardError::InDoubt,
        };
        let place = if is_reported { KeyPlace::Alone } else { place };
        match (reply, place) {
            (Ok(reply), _) => {
                let reply = match place {
                    // More keys of the line follow, so `END` is removed. An error counts as a miss.
                    KeyPlace::Inner | KeyPlace::InnerLock => {
                        reply.strip_suffix(END).unwrap_or_default()
                    }
                    KeyPlace::Last if is_text && !reply.ends_with(END) => END,
                    KeyPlace::Last | KeyPlace::Alone => reply,
                };
                if returns_value && reply.len() >= PINNED_VALUE_BYTES_MIN {
                    backlog.forwarded.large_bytes += reply.len();
                    backlog.forwarded.large.push((number, reader.pin_copy(reply)));
                } else {
                    backlog.text.extend_from_slice(reply);
                }
            }
            (Err(_), _) if place == KeyPlace::Inner || pending.template.silent => {}
            (Err(error), _) => {
                let stored = &backlog.text[pending.text.clone()];
                let is_miss = place == KeyPlace::Last;
                let reply = if is_miss { encode_miss(stored) } else { encode(error, stored) };
                backlog.text.extend_from_slice(&reply);
            }
        }
        pending.text = text_at..backlog.text.len();
        backlog.finish_at(at, &Outcome::bare(if is_reported { REPORTED } else { Status::Stored }));
        if let (true, Ok(reply)) = (returns_value, reply) {
            self.update_estimate(reply.len());
        }
    }
}

/// Encodes an error for the protocol of the command. `stored` as for [`PendingReplies::forward`].
#[cold]
fn encode(error: ForwardError, stored: &[u8]) -> Vec<u8> {
    if stored.is_empty() {
        return [b"SERVER_ERROR ", error.text(), b"\r\n"].concat();
    }
    let mut output = SendBuffer::default();
    let (tag, _) = RequestTag::from_bytes(stored);
    frame::push_error_text(tag, frame::FrameStatus::Temporary, error.text(), &mut output);
    output.bytes
}

/// Encodes a miss of the last key of a multi-get. `stored` as for [`PendingReplies::forward`].
#[cold]
fn encode_miss(stored: &[u8]) -> Vec<u8> {
    if stored.is_empty() {
        return END.to_vec();
    }
    let mut output = SendBuffer::default();
    let (tag, key) = RequestTag::from_bytes(stored);
    push_miss(key, tag, &mut output);
    output.bytes
}
