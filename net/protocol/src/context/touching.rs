//! Reads that set a new expiry: a touch by the worker that owns the key, then a read.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Expiry, KeyHash, Lookup, Miss, Op, Outcome, Status, UnreadRecord, Write};

use super::command::{CommandContext, WriteProgress};
use super::fetching::FetchProgress;
use crate::limits::{DEFERRED_REPLY_BYTES, PINNED_VALUE_BYTES_MIN};
use crate::reply::{ReadContext, ReplyTemplate, TouchSyntax, Verb};

impl<'r> CommandContext<'_, '_, 'r> {
    /// Whether a read of `key` has to wait until other replies have been sent. It must be
    /// checked before the read is queued after a write: a queued reply cannot wait and would copy
    /// the value. Cost: one load, and a lookup while large values are being sent.
    pub fn has_to_wait(&mut self, hash: KeyHash, key: &[u8]) -> bool {
        let pending_bytes = self.pending_replies.count() * DEFERRED_REPLY_BYTES;
        if self.is_full() || pending_bytes > self.session.room.ahead_bytes {
            return true;
        }
        let read_context = self.read_context();
        if !read_context.may_wait || !read_context.reader.has_pinned() {
            return false;
        }
        let reader = read_context.reader;
        let is_refused = match reader.get_plain(hash, key, read_context.now) {
            Lookup::Hit(record) => {
                record.value().len() >= PINNED_VALUE_BYTES_MIN && record.is_pin_limit_reached()
            }
            Lookup::Miss(_) => {
                reader.on_flash(hash).is_some_and(|it| reader.is_pin_limit_near(it))
                    || reader.lacks_room_to_unpack(hash, key, read_context.now)
            }
        };
        if is_refused {
            self.await_sends(hash, key);
        }
        is_refused
    }

    /// Touches and reads `key`. `encode` writes the reply, unless the outcome arrives later: then
    /// `template` and `text` produce it. Returns false if the command has to wait. The batch of
    /// reads must be empty.
    pub fn read_and_touch(
        &mut self,
        key: &[u8],
        expiry: Expiry,
        template: ReplyTemplate,
        text: &[u8],
        encode: impl FnOnce(Lookup<'r>, &mut SendBuffer),
    ) -> bool {
        let hash = KeyHash::of(key);
        let write = Write { hash, key, op: Op::Touch { expiry, fetches: false } };
        let read_context = self.read_context();
        if self.has_to_wait(hash, key) || self.await_turn() {
            return false;
        }
        // The touch of a lock may be refused, and must not take effect in another way.
        let is_lock = self.session.is_lock(key);
        let fetch = (!is_lock).then(|| self.fetch_and_touch(key, expiry, template.verb, text));
        match fetch.unwrap_or(FetchProgress::Unneeded) {
            FetchProgress::Unneeded => {}
            FetchProgress::Pending => return true,
            FetchProgress::Wait => return false,
        }
        if is_lock || !expiry.is_past(read_context.now) {
            return match self.send(&write, template, text) {
                WriteProgress::Wait => false,
                WriteProgress::Pending => true,
                WriteProgress::Done(outcome) => {
                    // The touch has left the record in the memory of this worker's shard.
                    let found = read_after_touch(key, &outcome, read_context);
                    let found = found
                        .unwrap_or_else(|_| read_context.reader.get(hash, key, read_context.now));
                    encode(found, self.sink());
                    true
                }
            };
        }
        // An expiry in the past removes the record, but the reply must still contain it. So it is
        // read first.
        if !self.may_read(hash) {
            return false;
        }
        let Some(record) = self.read_or_wait(hash, key, None) else { return false };
        let is_binary = template.verb == Verb::BinaryGetAndTouch;
        let syntax = if is_binary { TouchSyntax::Binary } else { TouchSyntax::Text };
        self.expire(&write, syntax, text, |output| {
            read_context.report_read(hash, key, &record);
            encode(record, output);
        })
    }

    /// Sends a touch into the past. `encode` writes the reply from what was read before it. Returns
    /// false if the command has to wait.
    pub fn expire(
        &mut self,
        touch: &Write<'_>,
        syntax: TouchSyntax,
        text: &[u8],
        encode: impl FnOnce(&mut SendBuffer),
    ) -> bool {
        let waiting = self.pending_replies.writes_waiting();
        match self.send(touch, ReplyTemplate { verb: Verb::Expire(syntax), silent: false }, text) {
            WriteProgress::Wait => return false,
            WriteProgress::Done(_) => encode(self.sink()),
            // It was refused at once, and the error is its reply.
            WriteProgress::Pending if self.pending_replies.writes_waiting() == waiting => {}
            WriteProgress::Pending => {
                encode(self.sink());
                self.pending_replies.end_early_reply();
            }
        }
        true
    }
}

/// Reads `key` after its touch has ended with `outcome`.
pub fn read_after_touch<'r>(
    key: &[u8],
    outcome: &Outcome,
    read_context: ReadContext<'r>,
) -> Result<Lookup<'r>, UnreadRecord> {
    let hash = KeyHash::of(key);
    let found = match outcome.status {
        Status::Touched => read_context.read(hash, key, None)?,
        _ => Lookup::Miss(Miss::Absent),
    };
    read_context.sample(hash, key, &found);
    Ok(found)
}
