//! Sends writes to locks, and waits for locks.

use ringcache_engine::{KeyHash, Outcome, ShardId, Status, Write};

use super::command::CommandContext;
use super::{SessionContext, WriteDispatch};
use crate::fetch::FetchRequest;
use crate::lock::{LockRefusal, lock_command};
use crate::reply::Verb;

const HAS_LOCKS: &str = "only a cluster with a lock prefix has locks";

impl SessionContext<'_> {
    /// Whether the key is a lock. Cost without a lock prefix: one branch.
    #[inline]
    pub fn is_lock(&self, key: &[u8]) -> bool {
        self.locks.as_ref().is_some_and(|it| it.filter.may_match(key) && it.executor.is_lock(key))
    }

    /// Counts a write to a lock that is not executed, and returns the reason.
    #[cold]
    pub fn refuse_lock_write(&self, refusal: LockRefusal) -> LockRefusal {
        self.locks.as_ref().expect(HAS_LOCKS).executor.count_invalid();
        refusal
    }

    /// Like [`SessionContext::write_to`], for a key that is a lock.
    #[cold]
    pub fn write_to_lock(&mut self, owner: ShardId, write: &Write<'_>) -> WriteDispatch {
        let ttl_max = self.locks.as_ref().expect(HAS_LOCKS).executor.ttl_max();
        let write = match lock_command(write.op, ttl_max, self.now) {
            Ok(op) if self.shared.options.cas && !self.shared.options.small_cas => {
                Write { op, ..*write }
            }
            Ok(_) => {
                return WriteDispatch::Done(self.refuse_lock_write(LockRefusal::NoCas).outcome());
            }
            Err(refusal) => return WriteDispatch::Done(self.refuse_lock_write(refusal).outcome()),
        };
        if owner != self.shard.id() {
            self.outbox.send_lock(owner, self.session_id, &write);
            return WriteDispatch::Pending(owner);
        }
        if let Some(refusal) = self.check_refusal() {
            return WriteDispatch::Done(Outcome::bare(Status::Refused(refusal)));
        }
        let outcome =
            self.locks.as_mut().expect(HAS_LOCKS).executor.apply(self.shard, &write, self.now);
        let confirmed = match self.gate.as_mut().filter(|_| outcome.status.is_change()) {
            Some(gate) => gate.confirm(self.shard, self.session_id, outcome),
            None => Some(outcome),
        };
        confirmed.map_or(WriteDispatch::Pending(owner), WriteDispatch::Done)
    }
}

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
