//! What a session can access during a turn.

use ringcache_engine::{Now, Outcome, Reader, Shard, ShardId, Status, Write, WriteRefusal};

use crate::counters::CommandCounters;
use crate::dump::DumpStep;
use crate::fetch::Upstream;
use crate::forward::ClusterContext;
use crate::node_control::{NodeControl, SessionId};
use crate::observe::{Observer, Streams};
use crate::reply::ReadContext;
use crate::sampler::RequestSampler;
use crate::shared::SharedState;

pub mod command;
pub mod fetching;
pub mod forwarding;
pub mod pending_replies;
pub mod read_batch;
pub mod stream;
pub mod touching;
pub mod upload;
pub mod write_prefetch;

pub use command::{CommandContext, Flow, KeyList, Login, WriteProgress};

/// The worker's state that is borrowed for one call into a session.
pub struct SessionContext<'a> {
    /// This worker's shard, the only one that it writes.
    pub shard: &'a mut Shard,
    /// Reads all shards.
    pub reader: &'a Reader,
    /// Sends writes to other workers.
    pub outbox: &'a mut dyn SendAway,
    /// Refuses writes to this worker's shard, or delays their outcomes. Usually there is none.
    pub gate: Option<&'a mut dyn WriteGate>,
    /// Fetches missing keys, if the node has an upstream.
    pub upstream: Option<&'a mut dyn Upstream>,
    /// The cluster that the node belongs to, unless another node has forwarded the command.
    pub cluster: Option<ClusterContext<'a>>,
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
}

/// Sends writes to other workers. Implemented by the mesh, and by tests that have no other workers.
pub trait SendAway {
    /// Copies the write into the batch for `shard`. Never fails. `is_noted`: report the executed
    /// write to observers.
    fn send_away(
        &mut self,
        shard: ShardId,
        session_id: SessionId,
        write: &Write<'_>,
        is_noted: bool,
    );

    /// Sends a step of a dump to the worker of `shard`, which returns it through
    /// `Session::handle_step`.
    fn send_step(&mut self, shard: ShardId, session_id: SessionId, step: Box<DumpStep>);
}

/// Decides about writes to this worker's shard on behalf of replication.
pub trait WriteGate {
    /// Why writes are refused, if they are.
    fn refusal(&self) -> Option<WriteRefusal>;

    /// Executes a write that is not refused. Returns `None` if its outcome must wait for replicas:
    /// `Session::handle_outcome` gets it later.
    fn apply(
        &mut self,
        shard: &mut Shard,
        session_id: SessionId,
        write: &Write<'_>,
    ) -> Option<Outcome>;
}

/// Where a write was executed.
pub enum Sent {
    /// Executed on this worker's shard.
    Done(Outcome),
    /// Sent to another worker, or waiting for replicas; `Session::handle_outcome` gets the outcome.
    /// Outcomes of writes to one shard keep the order of the writes.
    Away(ShardId),
}

impl<'a> SessionContext<'a> {
    /// Borrows what reads need.
    #[inline]
    pub fn read_context(&self) -> ReadContext<'a> {
        ReadContext {
            reader: self.reader,
            now: self.now,
            counters: self.counters,
            sampler: self.sampler,
            cas: self.shared.options.cas,
            observer: self.observer(),
            fetchable: self.shared.fetchable.as_ref(),
            may_wait: true,
        }
    }

    /// The observer to report this session's commands to, if anybody watches. Otherwise it costs
    /// one relaxed load.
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

    /// The reason why this worker's shard refuses writes, for commands that must know before they
    /// begin. Counts as a refused write.
    pub fn refuse(&self) -> Option<WriteRefusal> {
        let refusal = self.gate.as_ref()?.refusal()?;
        self.counters.writes_refused.add(1);
        Some(refusal)
    }

    /// Executes a write here or sends it to the shard's worker. A local value is not copied; a
    /// remote one is copied once, into the batch. `is_noted` as for [`SendAway::send_away`].
    #[inline]
    pub fn write_to(&mut self, owner: ShardId, write: &Write<'_>, is_noted: bool) -> Sent {
        if owner == self.shard.id() {
            // Both in one branch.
            return if self.gate.is_none() & self.upstream.is_none() {
                Sent::Done(self.shard.apply(write, self.now))
            } else {
                self.write_guarded(write)
            };
        }
        self.outbox.send_away(owner, self.session_id, write, is_noted);
        Sent::Away(owner)
    }

    /// Executes a write on a node that has replicas or an upstream, or is a replica.
    fn write_guarded(&mut self, write: &Write<'_>) -> Sent {
        if let Some(refusal) = self.refuse() {
            return Sent::Done(Outcome::bare(Status::Refused(refusal)));
        }
        if let Some(upstream) = &mut self.upstream {
            upstream.note_write(write.hash, &write.op);
        }
        let outcome = match &mut self.gate {
            Some(gate) => gate.apply(self.shard, self.session_id, write),
            None => Some(self.shard.apply(write, self.now)),
        };
        outcome.map_or(Sent::Away(self.shard.id()), Sent::Done)
    }
}
