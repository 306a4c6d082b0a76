//! Commands that wait for locks.

use ringcache_engine::KeyHash;

use super::command::CommandContext;
use crate::fetch::FetchRequest;
use crate::reply::Verb;

pub(super) const HAS_LOCKS: &str = "only a cluster with a lock prefix has locks";

impl CommandContext<'_, '_, '_> {
    /// Delays an `mg` until its lock is free. `arguments` is its line after the verb. Returns false
    /// if the command has to wait for earlier ones; nothing has been queued then.
    pub fn wait_for_lock(&mut self, hash: KeyHash, key: &[u8], arguments: &[u8]) -> bool {
        if !self.may_read(hash) || !self.pending_replies.may_fetch() {
            return false;
        }
        let (shard, shards) = (self.shard_of(hash), self.session.reader.shards());
        let text = [arguments, b"", b""];
        let number = self.pending_replies.queue_request(shard, hash, shards, Verb::MetaRead, text);
        let request = FetchRequest::new(self.session.session_id, number, hash, key, None);
        self.session.locks.as_mut().expect(HAS_LOCKS).executor.wait(request);
        true
    }

    /// Whether another session of this worker may wait for a lock.
    pub fn may_wait_for_lock(&self) -> bool {
        self.session.locks.as_ref().is_some_and(|locks| locks.executor.may_wait())
    }
}
