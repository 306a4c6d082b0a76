//! The part of a worker's state that its sessions and replication links borrow.

use std::sync::Arc;
use std::time::Duration;

use ringcache_engine::limits::ITEM_BYTES_MAX;
use ringcache_engine::{Now, Reader, Shard};
use ringcache_protocol::context::SessionContext;
use ringcache_protocol::fetch::Upstream;
use ringcache_protocol::node_control::{NodeControl, SessionId};
use ringcache_protocol::observe::Streams;
use ringcache_replication::wire::liveness::Moment;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::sys;

use super::forwarding::LocalCluster;
use super::locks::WorkerLocks;
use super::message::WorkerOutbox;
use super::writes::ReplicationGate;
use crate::counters::Counters;
use crate::limits::{
    BUSY_LINK_TURN_BYTES, BUSY_LINK_TURN_RECORDS, LINK_QUIET_TIME, LINK_TURN_BYTES,
};
use crate::shared::WorkerShared;
use crate::tasks::ShardContext;
use crate::traffic::WorkerTraffic;
use crate::upstream::FetchContext;

/// The shard, and everything else that commands need. It is separate from `Worker`, so that it can
/// be borrowed together with a connection.
pub struct Local {
    pub number: u16,
    pub shared: Arc<WorkerShared>,
    control: Arc<dyn NodeControl>,
    pub shard: Shard,
    pub reader: Reader,
    pub outbox: WorkerOutbox,
    pub now: Now,
    pub traffic: WorkerTraffic,
    /// Refuses writes to this shard, or delays their replies until replicas have them.
    pub gate: ReplicationGate,
    /// Pending fetch requests and written keys, with `--warm-from` or `--cluster`.
    pub fetch_context: Option<Box<FetchContext>>,
    /// Lock commands and their waiters, with `--cluster`.
    pub locks: Option<Box<WorkerLocks>>,
    /// Whether the worker has begun to shut down.
    pub is_stopping: bool,
    /// Whether compression was behind at the start of the turn, on this node or on a follower.
    pub delays_writers: bool,
    /// Whether this turn has had no event that could give any part work without its knowledge.
    pub is_routine: bool,
    /// Time from the start of the node to the start of the turn.
    pub at: Duration,
    /// The start of the node, by [`sys::monotonic_time`].
    began: Duration,
    /// When a client last sent data, on the same clock as `at`.
    received_at: Duration,
    /// Bytes received from clients since links were last polled.
    pub received_bytes: usize,
}

impl Local {
    /// Creates the state of a worker before its first turn.
    pub fn new(
        shared: Arc<WorkerShared>,
        control: Arc<dyn NodeControl>,
        mut shard: Shard,
        reader: Reader,
        outbox: WorkerOutbox,
    ) -> Self {
        let now = shared.clock.now();
        // The filter of a node in a cluster grows when the cluster begins to warm.
        let share = shared.engine.memory_limit() / shared.workers.len() as u64;
        let memory_bytes = if shared.routing.is_some() { 0 } else { share };
        let fetch_context = shared
            .upstream
            .as_ref()
            .map(|upstream| Box::new(FetchContext::new(memory_bytes, upstream)));
        let moment = Moment { now, at: Duration::ZERO };
        let gate = ReplicationGate::new(&mut shard, shared.replication.as_deref(), moment);
        Self {
            number: shard.id().0,
            traffic: WorkerTraffic::new(&shared.traffic),
            locks: WorkerLocks::of(&shared, shard.id()),
            began: sys::monotonic_time().saturating_sub(shared.began.elapsed()),
            is_stopping: false,
            is_routine: false,
            delays_writers: false,
            shared,
            control,
            shard,
            reader,
            outbox,
            now,
            gate,
            fetch_context,
            at: Duration::ZERO,
            received_at: Duration::ZERO,
            received_bytes: 0,
        }
    }

    /// The context for one call into a session. Without `cluster`, no command is forwarded.
    #[inline]
    pub fn context<'a>(
        &'a mut self,
        connection_id: ConnectionId,
        cluster: Option<&'a mut LocalCluster>,
    ) -> SessionContext<'a> {
        self.context_and_shared(connection_id, cluster).0
    }

    /// As [`Local::context`], with the shared state and this worker's counters.
    #[inline]
    pub fn context_and_shared<'a>(
        &'a mut self,
        connection_id: ConnectionId,
        cluster: Option<&'a mut LocalCluster>,
    ) -> (SessionContext<'a>, &'a WorkerShared, &'a Counters) {
        self.outbox.borrowed.return_wanted();
        let moment = self.moment();
        let (shared, counters) = (&*self.shared, &*self.shared.workers[usize::from(self.number)]);
        let context = SessionContext {
            room: Default::default(),
            shard: &mut self.shard,
            reader: &self.reader,
            outbox: &mut self.outbox,
            gate: self.gate.lend(moment),
            upstream: self
                .fetch_context
                .as_deref_mut()
                .map(|upstream| upstream as &mut dyn Upstream),
            cluster: cluster.map(LocalCluster::lend),
            locks: self.locks.as_deref_mut().and_then(WorkerLocks::lend),
            shared: &shared.sessions,
            node: &*self.control,
            counters: &counters.commands,
            sampler: &self.traffic.sampler,
            now: self.now,
            session_id: SessionId(connection_id.to_bits()),
        };
        (context, shared, counters)
    }

    /// Borrows the state that a task may use.
    pub fn shard_context(&mut self, has_installs: bool, delays_restore: bool) -> ShardContext<'_> {
        let (number, now, unconfirmed) = (self.number, self.now, &self.gate.writes.unconfirmed);
        let Self { shard, reader, .. } = self;
        ShardContext { shard, reader, number, now, has_installs, delays_restore, unconfirmed }
    }

    /// Does the background work of the worker's shard, and of those that it has borrowed, which it
    /// gives back. Returns whether work is left.
    #[inline]
    pub fn maintain(&mut self) -> bool {
        let borrowed_have_work = !self.outbox.borrowed.is_unused() && self.maintain_borrowed();
        let has_work = match self.is_routine {
            true => self.shard.maintain_if_due(self.now),
            false => self.shard.maintain(self.now),
        };
        has_work || borrowed_have_work
    }

    fn maintain_borrowed(&mut self) -> bool {
        let writes = self.outbox.borrowed.take_count();
        self.counters().borrowed_writes.add(writes);
        let is_watched = self.shared.sessions.observers.wants(Streams::EVICTIONS);
        self.outbox.borrowed.end_turn(self.now, is_watched)
    }

    /// The numbers of all other workers.
    pub fn other_workers(&self) -> impl Iterator<Item = u16> + use<> {
        let own = self.number;
        (0..self.reader.shards()).filter(move |worker| *worker != own)
    }

    /// Counts received requests, which limit replication's share of a turn.
    #[inline]
    pub fn note_request_bytes(&mut self, bytes: usize) {
        self.received_at = self.at;
        self.received_bytes += bytes;
    }

    /// How many bytes a link may send or install in this turn. The limit is low while clients are
    /// active, because they would wait for it. It is always at least twice the bytes received from
    /// clients, so that a full copy can finish.
    pub fn link_turn_bytes(&self) -> usize {
        let is_quiet = self.at.saturating_sub(self.received_at) > LINK_QUIET_TIME;
        let [shortest, longest] = BUSY_LINK_TURN_BYTES;
        let records = || BUSY_LINK_TURN_RECORDS * self.shard.mean_record_bytes() as usize;
        let least = if is_quiet { LINK_TURN_BYTES } else { records().clamp(shortest, longest) };
        least.max(2 * self.received_bytes)
    }

    /// The largest value to accept from a primary. The primary has already accepted it, so this is
    /// the largest `-I` that this node's memory allows.
    pub fn value_bytes_max(&self) -> u32 {
        (self.shared.engine.memory_limit() / 2).min(u64::from(ITEM_BYTES_MAX)) as u32
    }

    /// The present time, on the clock of `at`.
    #[inline]
    pub fn elapsed(&self) -> Duration {
        sys::monotonic_time() - self.began
    }

    /// The time of the turn in the form that links use.
    pub fn moment(&self) -> Moment {
        Moment { now: self.now, at: self.at }
    }

    pub fn counters(&self) -> &Counters {
        &self.shared.workers[usize::from(self.number)]
    }
}
