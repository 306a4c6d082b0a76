//! The state that a session borrows from its worker, and the traits through which it reaches other
//! workers and replication.
//!
//! A worker passes a [`SessionContext`] to every call into a session. The session wraps it in a
//! [`CommandContext`], which adds the state that the commands of this call share.

use locking::HAS_LOCKS;
use ringcache_engine::{
    Now, Outcome, Reader, Shard, ShardId, SiteOrigin, Status, Write, WriteRefusal,
};

use crate::counters::CommandCounters;
use crate::dump::DumpStep;
use crate::fetch::Upstream;
use crate::forward::ClusterContext;
use crate::lock::{LockRefusal, SessionLocks, lock_command};
use crate::node_control::{NodeControl, SessionId};
use crate::observe::{Observer, Streams};
use crate::reply::ReadContext;
use crate::sampler::RequestSampler;
use crate::shared::SharedState;

pub mod command;
pub mod fetching;
pub mod flash;
pub mod forwarding;
pub mod locking;
pub mod nearby;
pub mod pending_replies;
pub mod read_batch;
mod room;
pub mod stream;
pub mod touching;
pub mod upload;
pub mod write_prefetch;

pub use command::{CommandContext, Flow, KeyList, Login, WriteProgress};
pub use room::{LargeValue, SessionRoom};

/// The worker's state that is borrowed for one call into a session.
pub struct SessionContext<'a> {
    /// This worker's shard.
    pub shard: &'a mut Shard,
    /// Reads all shards.
    pub reader: &'a Reader,
    /// Sends writes to other workers.
    pub outbox: &'a mut dyn ShardOutbox,
    /// Refuses writes to this worker's shard, or delays their outcomes. `None` on a node without
    /// replication.
    pub gate: Option<&'a mut dyn WriteGate>,
    /// Fetches missing keys, if the node has an upstream.
    pub upstream: Option<&'a mut dyn Upstream>,
    /// The cluster that the node belongs to, unless another node has forwarded the command.
    pub cluster: Option<ClusterContext<'a>>,
    /// Executes lock commands, if the cluster has a lock prefix.
    pub locks: Option<SessionLocks<'a>>,
    /// State that all sessions of the node share.
    pub shared: &'a SharedState,
    /// The rest of the node, for administrative commands.
    pub node: &'a dyn NodeControl,
    /// This worker's counters.
    pub counters: &'a CommandCounters,
    /// Samples the requests that this worker executes.
    pub sampler: &'a RequestSampler,
    /// Time of the current turn.
    pub now: Now,
    /// Identifies the session to its worker. Outcomes are returned under this id.
    pub session_id: SessionId,
    /// The memory that this call may use.
    pub room: SessionRoom,
}

/// Sends writes to other workers. Implemented by the mesh, and by tests that have no other workers.
pub trait ShardOutbox {
    /// Copies the write into the batch for `shard`. Never fails. If `is_observed` is set, the write
    /// is reported to observers once it has been executed.
    fn send_write(
        &mut self,
        shard: ShardId,
        session_id: SessionId,
        write: &Write<'_>,
        is_observed: bool,
    );

    /// Like [`ShardOutbox::send_write`], for a write to a lock of that shard.
    fn send_lock(&mut self, shard: ShardId, session_id: SessionId, write: &Write<'_>);

    /// Like [`ShardOutbox::send_write`], for a write of another site.
    fn send_from_site(&mut self, _: ShardId, _: SessionId, _: &Write<'_>, _: SiteOrigin) {
        unreachable!("only the workers of a cluster have a site");
    }

    /// Executes the write on `shard` at once, if that is possible without its worker. `None`:
    /// nothing has changed, and the write must be sent.
    fn write_directly(&mut self, _: ShardId, _: &Write<'_>, _: Now) -> Option<Outcome> {
        None
    }

    /// Sends a step of a dump to the worker of `shard`, which returns it through
    /// `Session::handle_step`.
    fn send_step(&mut self, shard: ShardId, session_id: SessionId, step: Box<DumpStep>);
}

/// Lets replication refuse writes to this worker's shard, or delay their outcomes.
pub trait WriteGate {
    /// The reason why writes are currently refused; `None` if they are accepted.
    fn refusal(&self) -> Option<WriteRefusal>;

    /// Learns of a write that is refused.
    fn refuse(&mut self, _: &mut Shard, _: &Write<'_>) {}

    /// Executes a write that is not refused. Returns `None` if its outcome must wait for replicas:
    /// `Session::handle_outcome` gets it later.
    fn apply(
        &mut self,
        shard: &mut Shard,
        session_id: SessionId,
        write: &Write<'_>,
    ) -> Option<Outcome>;

    /// Like [`WriteGate::apply`], for the outcome of the shard's latest change.
    fn confirm(
        &mut self,
        shard: &Shard,
        session_id: SessionId,
        outcome: Outcome,
    ) -> Option<Outcome>;
}

/// The result of [`SessionContext::write_to`].
pub enum WriteDispatch {
    /// Executed by this worker.
    Done(Outcome),
    /// Sent to another worker, or waiting for replicas; `Session::handle_outcome` gets the outcome.
    /// Outcomes of writes to one shard keep the order of the writes.
    Pending(ShardId),
}

impl<'a> SessionContext<'a> {
    /// Borrows the state that reads need.
    #[inline]
    pub fn read_context(&self) -> ReadContext<'a> {
        ReadContext {
            reader: self.reader,
            now: self.now,
            counters: self.counters,
            sampler: self.sampler,
            cas: self.shared.options.cas,
            small_cas: self.shared.options.small_cas,
            observer: self.observer(),
            fetchable: self.shared.fetchable.as_ref(),
            may_wait: true,
        }
    }

    /// The observer to report this session's commands to. Returns `None`, at the cost of one
    /// relaxed load, if neither `watch` nor `stats detail` is active.
    #[inline]
    pub fn observer(&self) -> Option<&'a Observer> {
        if self.shared.observers.wanted() == Streams(0) {
            None
        } else {
            Some(self.prepare_observer())
        }
    }

    #[cold]
    fn prepare_observer(&self) -> &'a Observer {
        let worker = self.shard.id().0;
        self.shared.observers.observer(worker, self.node.socket(worker, self.session_id))
    }

    /// Checks whether this worker's shard refuses writes. If so, counts a refused write and returns
    /// the reason.
    pub fn check_refusal(&self) -> Option<WriteRefusal> {
        let refusal = self.gate.as_ref()?.refusal()?;
        self.counters.writes_refused.add(1);
        Some(refusal)
    }

    /// Executes a write here or sends it to the shard's worker. A local value is not copied; a
    /// remote one is copied once, into the batch. `is_observed` as for [`ShardOutbox::send_write`].
    #[inline(always)]
    pub fn write_to(
        &mut self,
        owner: ShardId,
        write: &Write<'_>,
        is_observed: bool,
    ) -> WriteDispatch {
        if owner == self.shard.id() {
            // `&` instead of `&&`, so that both checks cost a single branch.
            return if self.gate.is_none() & self.upstream.is_none() {
                WriteDispatch::Done(self.shard.apply(write, self.now))
            } else {
                self.write_guarded(write)
            };
        }
        // Only its owner reports the evictions of a shard to watchers. And it may not have seen yet
        // that writes must now wait or fail.
        if self.shared.observers.wanted() == Streams(0)
            && self.gate.is_none()
            && let Some(outcome) = self.outbox.write_directly(owner, write, self.now)
        {
            return WriteDispatch::Done(outcome);
        }
        self.outbox.send_write(owner, self.session_id, write, is_observed);
        WriteDispatch::Pending(owner)
    }

    /// Like [`SessionContext::write_to`], for a write of another site. Its reply waits for replicas
    /// even if nothing has changed, because they may lack the first attempt of this write.
    pub fn write_from_site(
        &mut self,
        owner: ShardId,
        write: &Write<'_>,
        origin: SiteOrigin,
    ) -> WriteDispatch {
        if owner != self.shard.id() {
            self.outbox.send_from_site(owner, self.session_id, write, origin);
            return WriteDispatch::Pending(owner);
        }
        if let Some(refusal) = self.check_refusal() {
            return WriteDispatch::Done(Outcome::bare(Status::Refused(refusal)));
        }
        if let Some(upstream) = &mut self.upstream {
            upstream.note_write(write.hash, &write.op);
        }
        let outcome = self.shard.apply_from_site(write, origin, self.now);
        let confirmed = match self.gate.as_mut().filter(|_| outcome.status != Status::TryAgain) {
            Some(gate) => gate.confirm(self.shard, self.session_id, outcome),
            None => Some(outcome),
        };
        confirmed.map_or(WriteDispatch::Pending(owner), WriteDispatch::Done)
    }

    /// Executes a write on a node that has replicas or an upstream, or is a replica.
    fn write_guarded(&mut self, write: &Write<'_>) -> WriteDispatch {
        if let Some(refusal) = self.check_refusal() {
            if let Some(gate) = &mut self.gate {
                gate.refuse(self.shard, write);
            }
            return WriteDispatch::Done(Outcome::bare(Status::Refused(refusal)));
        }
        if let Some(upstream) = &mut self.upstream {
            upstream.note_write(write.hash, &write.op);
        }
        let outcome = match &mut self.gate {
            Some(gate) => gate.apply(self.shard, self.session_id, write),
            None => Some(self.shard.apply(write, self.now)),
        };
        outcome.map_or(WriteDispatch::Pending(self.shard.id()), WriteDispatch::Done)
    }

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
