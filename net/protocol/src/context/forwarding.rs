//! Forwards commands whose keys another node of the cluster serves.

use ringcache_engine::limits::KEY_BYTES_MAX;
use ringcache_engine::{Expiry, KeyHash};

use super::command::CommandContext;
use super::nearby;
use super::read_batch::ReadReply;
use crate::context::Flow;
use crate::forward::{DISCARD, ForwardedCommand, NODE_LIST_KEY, Nearby, PrimaryNeed, Target};
use crate::limits::PINNED_VALUE_BYTES_MIN;
use crate::reply::{KeyPlace, ReplyTemplate, Verb};
use crate::wire::exptime::RELATIVE_SECONDS_MAX;
use crate::wire::frame::{Opcode, RequestTag, Response, TAG_BYTES};

impl CommandContext<'_, '_, '_> {
    /// Whether another node serves the key. Cost: one branch without a cluster, and one load with
    /// it.
    #[inline]
    pub fn is_served_elsewhere(&self, hash: KeyHash) -> bool {
        self.session.cluster.as_ref().is_some_and(|cluster| !cluster.served.has(hash.slot()))
    }

    /// Whether a read is for another node's key or for the list of nodes. Costs as much as
    /// [`CommandContext::is_served_elsewhere`], and with a cluster a comparison of the key's
    /// length.
    #[inline]
    pub(super) fn bypasses_batch(&self, hash: KeyHash, key: &[u8], reply: &ReadReply<'_>) -> bool {
        self.session.cluster.as_ref().is_some_and(|cluster| {
            let is_node_list = key == NODE_LIST_KEY && !matches!(reply, ReadReply::Meta(_));
            is_node_list || !cluster.served.has(hash.slot())
        })
    }

    /// Forwards a command for one key, which is the concatenation of `parts`. The verb of
    /// `template` must be [`Verb::Forwarded`]. `stored` is the encoded
    /// [`RequestTag`] of a binary command. Returns false if the
    /// command has to wait; nothing has been sent then.
    pub fn forward(
        &mut self,
        (hash, key): (KeyHash, &[u8]),
        parts: &[&[u8]],
        template: ReplyTemplate,
        stored: &[u8],
    ) -> bool {
        self.finish_reads()
            && !self.is_blocked(hash)
            && self.forward_in_order((hash, key, PrimaryNeed::Execution), parts, template, stored)
    }

    /// Like [`CommandContext::forward`], when earlier commands need not finish first.
    fn forward_in_order(
        &mut self,
        key: (KeyHash, &[u8], PrimaryNeed),
        parts: &[&[u8]],
        template: ReplyTemplate,
        stored: &[u8],
    ) -> bool {
        self.pending_replies.may_forward(template.verb, self.session.room.ahead_bytes)
            && self.send_to_forwarder(Target::Slot(key.0.slot()), key, parts, template, stored)
    }

    /// Forwards a command to the primaries of all groups. Later commands wait for the reply.
    /// Requires that no reply is pending.
    pub fn forward_to_all(
        &mut self,
        command: &[u8],
        template: ReplyTemplate,
        stored: &[u8],
    ) -> Flow {
        if !self.send_to_forwarder(
            Target::AllNodes,
            (KeyHash(0), &[], PrimaryNeed::Execution),
            &[command],
            template,
            stored,
        ) {
            return Flow::Wait;
        }
        self.pending_replies.hold_input();
        Flow::Consumed(command.len())
    }

    fn send_to_forwarder(
        &mut self,
        target: Target,
        (hash, key, need): (KeyHash, &[u8], PrimaryNeed),
        parts: &[&[u8]],
        mut template: ReplyTemplate,
        stored: &[u8],
    ) -> bool {
        let is_lock = self.session.cluster.as_ref().is_some_and(|it| it.forwarder.is_lock(key));
        if let Verb::Forwarded { has_value: true, place, .. } = &mut template.verb
            && is_lock
        {
            // A miss would show the lock as free.
            template.silent = false;
            let is_inner = *place == KeyPlace::Inner;
            *place = if is_inner { KeyPlace::InnerLock } else { KeyPlace::Alone };
            self.pending_replies.line_end.has_lock |= is_inner;
        }
        let cluster =
            self.session.cluster.as_mut().expect("only a node of a cluster forwards commands");
        if !cluster.forwarder.has_room(target) {
            // Without a pending reply, only a later turn can resume this session.
            self.waits_for_sends = self.pending_replies.is_empty();
            return false;
        }
        let (shard, shards) =
            (hash.shard(self.session.reader.shards()), self.session.reader.shards());
        let earlier_values = template.verb.returns_value().then(|| self.pending_replies.values());
        let number = self.pending_replies.forward(shard, hash, shards, template, stored);
        self.pending_replies.allow_later_replies(self.session.room.ahead_bytes);
        let is_read = matches!(template.verb, Verb::Forwarded { is_read: true, .. });
        let is_alone = matches!(template.verb, Verb::Forwarded { place: KeyPlace::Alone, .. });
        cluster.forwarder.forward(&ForwardedCommand {
            session_id: self.session.session_id,
            number,
            target,
            hash,
            is_read,
            may_miss: is_read && !is_lock && (template.silent || !is_alone),
            key,
            is_lock,
            need,
            earlier_values,
            parts,
        });
        true
    }

    /// Forwards a read that would otherwise join the batch, unless this node has recent data.
    #[inline(never)]
    pub(super) fn forward_read(&mut self, hash: KeyHash, key: &[u8], reply: ReadReply<'_>) -> bool {
        match reply {
            ReadReply::Value { last, .. } if key == NODE_LIST_KEY => {
                return self.push_node_list(last);
            }
            ReadReply::Binary(tag) if key == NODE_LIST_KEY => {
                return self.push_binary_node_list(tag, key);
            }
            _ if !self.finish_reads() || self.is_blocked(hash) => return false,
            _ => {}
        }
        let need = if self.session.is_lock(key) {
            PrimaryNeed::Execution
        } else {
            nearby::need_of(&reply)
        };
        if need == PrimaryNeed::Nothing
            && let Some(is_answered) = self.answer_nearby(hash, key, reply)
        {
            return is_answered;
        }
        let read = (hash, key, need);
        let template = |place, silent| ReplyTemplate {
            verb: Verb::Forwarded { is_read: true, has_value: true, place },
            silent,
        };
        match reply {
            ReadReply::Value { cas, last } => {
                let verb: &[u8] = if cas { b"gets " } else { b"get " };
                let template = template(self.place(last), false);
                self.forward_in_order(read, &[verb, key, b"\r\n"], template, &[])
            }
            ReadReply::Meta(plain) => self.forward_in_order(
                read,
                &[b"mg ", key, b" ", plain.text(), b"\r\n"],
                template(KeyPlace::Alone, plain.quiet),
                &[],
            ),
            ReadReply::Binary(tag) => {
                // The reply to a miss may contain the key.
                let mut stored = [0; TAG_BYTES + KEY_BYTES_MAX];
                stored[..TAG_BYTES].copy_from_slice(&tag.to_bytes());
                stored[TAG_BYTES..][..key.len()].copy_from_slice(key);
                let template = template(self.place(true), tag.quiet);
                let stored = &stored[..TAG_BYTES + key.len()];
                self.forward_in_order(read, &[&tag.request(key.len()), key], template, stored)
            }
        }
    }

    fn is_blocked(&self, hash: KeyHash) -> bool {
        let may_follow = self.session.cluster.as_ref().is_some_and(|it| it.forwarder.may_follow());
        self.pending_replies.blocks_forwarding(self.shard_of(hash), hash, may_follow)
    }

    /// Answers a read from a copy or from this node's records. Returns false if it has to wait, and
    /// `None` if it must be forwarded.
    #[inline]
    fn answer_nearby(&mut self, hash: KeyHash, key: &[u8], reply: ReadReply<'_>) -> Option<bool> {
        let found =
            self.session.cluster.as_mut()?.forwarder.nearby(self.session.session_id, hash, key)?;
        let output = self.pending_replies.sink(self.output);
        if output.is_full() {
            return Some(false);
        }
        let Nearby::Copy(copy) = found else {
            let record = self.session.replicated_record(hash, key)?;
            self.read_context.counters.replica_reads.add(1);
            nearby::encode_plain(record, (hash, key, reply), &self.read_context, output);
            return Some(true);
        };
        let pinned = match copy.value.len() >= PINNED_VALUE_BYTES_MIN {
            true => Some(self.read_context.reader.pin_shared(&copy.value)?),
            false => None,
        };
        nearby::count_copy_read(copy, key, &self.read_context);
        nearby::encode_copy((copy, pinned), (key, &reply), &self.read_context, output);
        Some(true)
    }

    /// The place of the current key. `last` is set if no key follows in its command.
    fn place(&self, last: bool) -> KeyPlace {
        match (last, self.pending_replies.is_within_multi_get) {
            (false, _) => KeyPlace::Inner,
            (true, true) => KeyPlace::Last,
            (true, false) => KeyPlace::Alone,
        }
    }

    /// Replies to a binary request with the list of nodes, in the form of a record of `key`.
    /// Returns false if the command has to wait.
    pub fn push_binary_node_list(&mut self, tag: RequestTag, key: &[u8]) -> bool {
        if !self.finish_reads() {
            return false;
        }
        let list = self.session.cluster.as_ref().map_or(&[][..], |cluster| cluster.node_list);
        let key = if tag.opcode == Opcode::GetKey { key } else { &[] };
        let sink = self.pending_replies.sink(self.output);
        Response { extras: &[0; 4], key, value_bytes: list.len(), ..Response::SUCCESS }
            .push(tag, sink);
        sink.push(list);
        true
    }

    /// Replies with the list of nodes as the value of a key. `last` is set for the last key of a
    /// line.
    fn push_node_list(&mut self, last: bool) -> bool {
        if !self.finish_reads() {
            return false;
        }
        let list = self.session.cluster.as_ref().map_or(&[][..], |cluster| cluster.node_list);
        let sink = self.pending_replies.sink(self.output);
        sink.push(b"VALUE ");
        sink.push(NODE_LIST_KEY);
        sink.push(format!(" 0 {}\r\n", list.len()).as_bytes());
        sink.push(list);
        sink.push(if last { b"\r\nEND\r\n" } else { b"\r\n" });
        true
    }

    /// Forwards one key of a `gat` or `gats`. Only a key that `is_alone` also gets the `END`.
    #[cold]
    pub fn forward_touch(&mut self, key: &[u8], expiry: Expiry, cas: bool, is_alone: bool) -> bool {
        let now = self.session.now;
        let exptime = match expiry.left(now) {
            None => 0,
            Some(_) if expiry.is_past(now) => -1,
            Some(seconds) if i64::from(seconds) <= RELATIVE_SECONDS_MAX => i64::from(seconds),
            Some(_) => i64::from(expiry.unix_seconds(now)),
        };
        let verb = if cas { "gats" } else { "gat" };
        let head = format!("{verb} {exptime} ");
        let template = ReplyTemplate {
            verb: Verb::Forwarded { is_read: false, has_value: true, place: self.place(is_alone) },
            silent: false,
        };
        self.forward((KeyHash::of(key), key), &[head.as_bytes(), key, b"\r\n"], template, &[])
    }

    /// Removes the key of a refused store at the node that serves it, without a reply.
    #[cold]
    pub fn forward_removal(&mut self, hash: KeyHash, key: &[u8]) -> bool {
        // `KeyPlace::Inner` suppresses the reply in every case, even if the other node reports an
        // error.
        let template = ReplyTemplate {
            verb: Verb::Forwarded { is_read: false, has_value: false, place: KeyPlace::Inner },
            silent: true,
        };
        self.forward((hash, key), &[DISCARD, key], template, &[])
    }
}
