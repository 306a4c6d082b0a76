//! Read-through: fetches missing keys from the upstream. Replies still leave in the order of their
//! commands.

use ringcache_engine::{Expiry, KeyHash};

use super::command::CommandContext;
use super::pending_replies::Keys;
use super::read_batch::BatchedRead;
use crate::fetch::FetchRequest;
use crate::reply::Verb;
use crate::wire::frame::TAG_BYTES;

/// Whether a read with a touch needs a fetch from the upstream.
pub enum FetchProgress {
    /// No fetch is needed: the key is here, or the upstream is not used for it.
    Unneeded,
    /// The fetch has been requested. The touch follows when the upstream has replied.
    Pending,
    /// The fetch could not be requested yet; the command must wait.
    Wait,
}

impl<'i> CommandContext<'_, 'i, '_> {
    /// Whether the key is missing here, and the upstream may have it. This also matters if an
    /// earlier write of the session seems to concern the key: that test has false positives.
    pub(super) fn needs_fetch(&self, hash: KeyHash, key: &[u8]) -> bool {
        let context = self.read_context();
        context.should_fetch(hash, key) && !context.reader.contains(hash, key, context.now)
    }

    /// Requests the missing key of a read from the upstream. Returns false if the read has to wait;
    /// nothing has been requested then.
    pub(super) fn fetch_missing(&mut self, read: &BatchedRead<'i>) -> bool {
        if !self.pending_replies.may_fetch() {
            return false;
        }
        let mut tag_buffer = [0; TAG_BYTES];
        let (verb, text) = read.reply.to_stored(read.key, &mut tag_buffer);
        self.start_fetch(read.hash, read.key, None, verb, text);
        true
    }

    /// Requests the key of a read with a touch from the upstream if it is missing here. `verb` and
    /// `text` produce the reply. The batch of reads must be empty.
    pub fn fetch_and_touch(
        &mut self,
        key: &[u8],
        expiry: Expiry,
        verb: Verb,
        text: &[u8],
    ) -> FetchProgress {
        let hash = KeyHash::of(key);
        // A touch with an expiry in the past removes the record, so fetching it would be useless.
        if !self.needs_fetch(hash, key) || expiry.is_past(self.session.now) {
            return FetchProgress::Unneeded;
        }
        if !self.may_read(hash)
            || !self.pending_replies.may_fetch()
            || !self.pending_replies.may_write(self.shard_of(hash), Keys::One(hash))
        {
            return FetchProgress::Wait;
        }
        self.start_fetch(hash, key, Some(expiry), verb, [text, b"", b""]);
        FetchProgress::Pending
    }

    fn start_fetch(
        &mut self,
        hash: KeyHash,
        key: &[u8],
        touch: Option<Expiry>,
        verb: Verb,
        text: [&[u8]; 3],
    ) {
        let shards = self.session.reader.shards();
        let number =
            self.pending_replies.queue_request(self.shard_of(hash), hash, shards, verb, text);
        let upstream = self.session.upstream.as_mut().expect("the node has an upstream");
        upstream.fetch(FetchRequest::new(self.session.session_id, number, hash, key, touch));
    }
}
