//! Refuses writes, or delays the replies to them until replicas have acknowledged them.

use ringcache_engine::{Outcome, Shard, Status, Write, WriteRefusal};
use ringcache_protocol::context::WriteGate;
use ringcache_protocol::fetch::FetchRequest;
use ringcache_protocol::lock::Locks;
use ringcache_protocol::node_control::SessionId;
use ringcache_replication::links::WriteAdmission;
use ringcache_replication::state::Replication;
use ringcache_replication::wire::liveness::Moment;
use ringcache_uring::connection::ConnectionId;

use crate::mesh::batch::WriteBatch;
use crate::worker::{Local, observing};

/// A reply that waits for replicas.
pub enum PendingOutcome {
    /// To a session on this worker.
    Session(ConnectionId, Outcome),
    /// To another worker, for a whole batch of writes.
    Batch(u16, Box<WriteBatch>),
    /// To a session on the worker with this number, for a read from the upstream.
    Fetch(u16, Box<FetchRequest>),
}

/// The [`WriteGate`] of a worker's sessions: applies the replication mode to their writes.
pub struct ReplicationGate {
    /// Decides whether a write is refused, and when its reply may be sent.
    pub writes: WriteAdmission<PendingOutcome>,
    /// The time of the latest call of [`ReplicationGate::lend`].
    moment: Moment,
}

impl ReplicationGate {
    /// Creates the state before the first turn.
    pub fn new(shard: &mut Shard, replication: Option<&Replication>, moment: Moment) -> Self {
        let writes = replication.map(|replication| WriteAdmission::new(shard, replication, moment));
        Self { writes: writes.unwrap_or_default(), moment }
    }

    /// Lends the gate to a session, or returns `None` if writes need no special treatment.
    #[inline]
    pub fn lend(&mut self, moment: Moment) -> Option<&mut dyn WriteGate> {
        if self.writes.is_free() {
            return None;
        }
        self.moment = moment;
        Some(self)
    }
}

impl WriteGate for ReplicationGate {
    fn refusal(&self) -> Option<WriteRefusal> {
        self.writes.refusal()
    }

    fn refuse(&mut self, shard: &mut Shard, write: &Write<'_>) {
        self.writes.refuse(shard, write, self.moment.now);
    }

    fn apply(
        &mut self,
        shard: &mut Shard,
        session_id: SessionId,
        write: &Write<'_>,
    ) -> Option<Outcome> {
        let connection_id = ConnectionId::from_bits(session_id.0);
        self.writes.apply(shard, write, self.moment, |outcome| {
            PendingOutcome::Session(connection_id, outcome)
        })
    }

    fn confirm(
        &mut self,
        shard: &Shard,
        session_id: SessionId,
        outcome: Outcome,
    ) -> Option<Outcome> {
        let reply = PendingOutcome::Session(ConnectionId::from_bits(session_id.0), outcome);
        self.writes.admit_reply(shard, true, reply, self.moment.at).map(|_| outcome)
    }
}

impl PendingOutcome {
    /// Replaces successful outcomes by `WriteRefusal::InDoubt`, after the wait for replicas has
    /// timed out. Returns their number.
    pub fn mark_in_doubt(&mut self) -> u64 {
        let outcome = match self {
            PendingOutcome::Session(_, outcome) => outcome,
            PendingOutcome::Fetch(_, request) => &mut request.outcome,
            PendingOutcome::Batch(_, batch) => return batch.mark_in_doubt(),
        };
        outcome.status = Status::Refused(WriteRefusal::InDoubt);
        1
    }
}

/// Executes another worker's writes, and returns their outcomes to it once replicas allow that.
///
/// Errors: the batch, if the shard is out of memory until the next turn.
pub fn execute_batch(
    local: &mut Local,
    worker: u16,
    mut batch: Box<WriteBatch>,
) -> Result<(), Box<WriteBatch>> {
    observing::follow_watchers(local);
    local.outbox.borrowed.return_wanted();
    if local.gate.writes.refusal().is_some() {
        local.counters().commands.writes_refused.add(batch.writes().count() as u64);
        for write in batch.plain_writes() {
            local.gate.writes.refuse(&mut local.shard, &write, local.now);
        }
    }
    let Local { shard, reader, outbox, gate, fetch_context, locks, now, at, .. } = local;
    if let Some(fetch_context) = fetch_context {
        batch.writes().for_each(|(hash, op)| fetch_context.written.insert(hash, op));
    }
    let apply_to_lock = |shard: &mut Shard, write: &Write<'_>| {
        locks.as_mut().expect("only a cluster has locks").apply(shard, write, *now)
    };
    let before = shard.latest();
    if !batch.apply(shard, reader, gate.writes.refusal(), *now, apply_to_lock) {
        return Err(batch);
    }
    // A write that misses can log a tombstone.
    let has_changes = batch.has_changes() || shard.latest() != before;
    if has_changes && !gate.writes.is_free() {
        batch
            .changes()
            .for_each(|(hash, op)| gate.writes.unconfirmed.add(shard.latest(), hash, op));
    }
    let relies_on_changes =
        has_changes || !gate.writes.unconfirmed.is_empty() && batch.changes().next().is_some();
    let reply = PendingOutcome::Batch(worker, batch);
    if let Some(PendingOutcome::Batch(worker, batch)) =
        gate.writes.admit_reply(shard, relies_on_changes, reply, *at)
    {
        outbox.return_batch(worker, batch);
    }
    Ok(())
}
