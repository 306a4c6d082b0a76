//! One worker thread: its shard, its io_uring ring, its connections, and the event loop.
//!
//! A turn takes all completions and messages, passes them to sessions, starts at most one send per
//! connection and ends with one system call, which also sleeps if no work is left. `Worker::turn`
//! lists the steps; each file in `worker/` implements some of them.

mod accepting;
mod connections;
mod datagrams;
mod fairness;
mod forwarding;
pub mod handshakes;
mod latency;
mod links;
mod local;
mod memory;
pub mod message;
mod observing;
mod peer_connection;
mod sending;
mod serving;
mod sleeping;
mod spin;
mod stopping;
mod table;
mod tasks;
mod tls;
mod uploads;
mod upstream;
mod writes;

use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ringcache_engine::{KeyHash, Reader, Shard, ShardId};
use ringcache_protocol::node_control::NodeControl;
use ringcache_protocol::observe::events::CloseReason;
use ringcache_protocol::wire::peek;
use ringcache_uring::driver::{Completion, Driver, Received, UnsupportedMachine};
use ringcache_uring::wakers::Wakers;

use crate::limits::MESH_QUEUE_MESSAGES;
use crate::mesh::Message;
use crate::shared::WorkerShared;
use accepting::Acceptor;
pub use accepting::{AdmittedClient, Listener};
use connections::{Connections, SpareOutputs};
use datagrams::DatagramServer;
use fairness::Schedule;
use forwarding::Forwarding;
use handshakes::HandshakeQueue;
use latency::LatencySampler;
use links::Links;
use local::Local;
use memory::MemoryAccount;
use message::{WorkerInbox, WorkerMeshEnd, WorkerMessage};
use spin::Spin;
use stopping::Shutdown;
pub use tasks::ThreadQueues;
use upstream::WorkerUpstream;

/// How far the kernel's coarse clock may lag behind the exact time, in milliseconds.
const CLOCK_STEP_MILLIS: u64 = 5;
/// The index bucket of a read is prefetched this many completions in advance.
const BUCKET_PREFETCH_DISTANCE: usize = 8;
/// The record of a read is prefetched this many completions in advance.
const RECORD_PREFETCH_DISTANCE: usize = 4;

/// The parts of a worker that the starting thread creates; the worker's own thread adds the ring.
pub struct WorkerInit {
    /// State that all workers share.
    pub shared: Arc<WorkerShared>,
    /// Executes the commands that concern the whole node, such as `stats` and `shutdown`.
    pub control: Arc<dyn NodeControl + Send + Sync>,
    /// The worker's shard. The worker has the same number.
    pub shard: Shard,
    /// Reads all shards.
    pub reader: Reader,
    /// The worker's queues to and from other workers.
    pub mesh: WorkerMeshEnd,
    /// Wakes other workers.
    pub wakers: Arc<Wakers>,
    /// Sockets to accept connections on; only worker 0 has any.
    pub listeners: Vec<Listener>,
    /// Queue to the handshake thread, for accepted connections with TLS.
    pub handshake_queue: Option<HandshakeQueue>,
    /// Work from other threads.
    pub queues: ThreadQueues,
}

/// An io_uring ring, and the UDP sockets that it receives from.
pub struct WorkerRing {
    driver: Driver,
    datagrams: Option<Box<DatagramServer>>,
}

/// A worker: call [`Worker::prepare`] and [`Worker::new`] on its own thread, then [`Worker::run`]
/// until the node stops.
pub struct Worker {
    local: Local,

    // Sources of work.
    driver: Driver,
    /// Completions taken from the ring but not yet handled.
    completions: VecDeque<Completion>,
    inbox: WorkerInbox,
    queues: ThreadQueues,
    wakers: Arc<Wakers>,

    // Clients.
    acceptor: Option<Acceptor>,
    connections: Connections,
    schedule: Schedule,
    spare: SpareOutputs,
    memory: MemoryAccount,
    latency: LatencySampler,
    /// The UDP sockets, with `-U`.
    datagrams: Option<Box<DatagramServer>>,

    // Other servers.
    /// Replication links, if the node replicates.
    links: Option<Box<Links>>,
    /// The connection to the upstream, with `--warm-from`.
    upstream: Option<Box<WorkerUpstream>>,
    /// The connections for forwarded commands, with `--cluster`.
    forwarding: Option<Box<Forwarding>>,

    /// Busy polling before sleep (`--spin-us`).
    spin: Spin,
    /// The second in which `run_periodic` last ran.
    periodic_second: u32,
    shutdown: Option<Shutdown>,
}

impl Worker {
    /// Starts receiving on the UDP sockets, if there are any. Call it on the worker's own thread.
    ///
    /// Errors: the kernel does not support receiving datagrams through the ring.
    pub fn prepare(
        mut driver: Driver,
        datagram_sockets: Vec<OwnedFd>,
    ) -> Result<WorkerRing, UnsupportedMachine> {
        let mut datagrams = None;
        if !datagram_sockets.is_empty() {
            datagrams.insert(Box::new(DatagramServer::new(datagram_sockets))).poll(&mut driver)?;
        }
        Ok(WorkerRing { driver, datagrams })
    }

    /// Creates the worker. Call it on the thread that called [`Worker::prepare`].
    pub fn new(init: WorkerInit, ring: WorkerRing) -> Self {
        let number = init.shard.id().0;
        let WorkerRing { driver, datagrams } = ring;
        init.wakers.set_ring(number, driver.ring());
        let options = init.shared.options.clients;
        let spin = Spin::new(Duration::from_micros(u64::from(options.spin_us)));
        let upstream = WorkerUpstream::of(&init.shared);
        let links =
            init.shared.replication.clone().map(|replication| Box::new(Links::new(replication)));
        let local =
            Local::new(init.shared, init.control, init.shard, init.reader, init.mesh.outbox);
        let now = local.now;
        Self {
            acceptor: (!init.listeners.is_empty())
                .then(|| Acceptor::new(init.listeners, options, init.handshake_queue)),
            queues: init.queues,
            forwarding: local.cluster.as_ref().map(|_| Box::default()),
            local,
            links,
            upstream,
            driver,
            datagrams,
            inbox: init.mesh.inbox,
            wakers: init.wakers,
            connections: Connections::default(),
            spare: SpareOutputs::default(),
            completions: VecDeque::new(),
            schedule: Schedule::default(),
            memory: MemoryAccount::default(),
            latency: LatencySampler::new(),
            spin,
            periodic_second: now.seconds.0,
            shutdown: None,
        }
    }

    /// Serves until the node has stopped, then returns the shard, which nothing accesses any more.
    /// An idle worker sleeps in the system call of its ring, where a wake-up is cheapest.
    pub fn run(mut self) -> Shard {
        while !self.has_stopped() {
            self.turn();
            self.latency.turn_began = Instant::now();
        }
        self.local.shard
    }

    fn turn(&mut self) {
        self.local.now = self.local.shared.clock.now();
        self.local.counters().turns.add(1);
        if self.links.is_some() || self.upstream.is_some() {
            self.local.at = self.local.shared.began.elapsed();
        }
        self.driver.take_completions(&mut self.completions, &self.wakers);
        if let Some(cluster) = &mut self.local.cluster
            && cluster.begin_turn(self.local.at)
        {
            self.drop_late_replies();
        }
        self.schedule.turn_work = 0;
        self.check_memory();
        self.handle_messages();
        self.handle_completions();
        self.resume_sessions();
        self.resume_starving();
        self.poll_acceptor();
        self.accept_tls_connections();
        self.run_tasks();
        self.run_periodic();
        let now = self.local.now.unix_millis;
        self.driver.set_alarm(|| Duration::from_millis(1000 - now % 1000 + CLOCK_STEP_MILLIS));
        if self.forwarding.is_some() {
            // Before the links, so that the writes of other nodes reach the replicas in this turn.
            self.serve_forwarded();
        }
        if self.links.is_some() {
            self.poll_links();
        }
        if self.upstream.is_some() {
            self.poll_upstream();
        }
        if self.forwarding.is_some() {
            self.poll_forwarding();
        }
        self.serve_observers();
        self.start_sends();
        self.drop_blocked_resumes();
        let shard_has_work = self.local.shard.maintain(self.local.now);
        if self.local.shard.is_memory_short() {
            self.wake_others();
        }
        self.flush_outbox();
        self.local.reader.end_turn();
        self.submit(shard_has_work);
    }

    fn handle_completions(&mut self) {
        (0..BUCKET_PREFETCH_DISTANCE).for_each(|index| self.prefetch_bucket(index));
        (0..RECORD_PREFETCH_DISTANCE).for_each(|index| self.prefetch_record(index));
        while let Some(completion) = self.completions.pop_front() {
            self.prefetch_bucket(BUCKET_PREFETCH_DISTANCE - 1);
            self.prefetch_record(RECORD_PREFETCH_DISTANCE - 1);
            match completion {
                Completion::Received { connection_id, received, more } => {
                    self.handle_received(connection_id, received, more)
                }
                Completion::ReceivedValue { connection_id, value } => {
                    self.handle_value(connection_id, value)
                }
                Completion::Sent { connection_id, outgoing, result } => {
                    self.handle_sent(connection_id, outgoing, result)
                }
                Completion::Datagram { socket, received, more } => {
                    self.handle_datagram(socket, received, more)
                }
                Completion::DatagramSent { datagram, result } => {
                    self.handle_datagram_sent(datagram, result)
                }
                Completion::Accepted { listener, socket } => self.handle_accepted(listener, socket),
            }
            if self.has_replied_enough() {
                break;
            }
        }
    }

    /// Prefetches the index bucket of the first key in the completion at `index`. Within a session
    /// the cache misses of many reads overlap anyway; this overlaps those of several connections.
    #[inline]
    fn prefetch_bucket(&self, index: usize) {
        if let Some(hash) = self.first_key(index) {
            self.local.reader.prefetch_bucket(hash);
        }
    }

    /// Prefetches the record of the first key in the completion at `index`.
    #[inline]
    fn prefetch_record(&self, index: usize) {
        if let Some(hash) = self.first_key(index) {
            self.local.reader.probe(self.local.reader.prefetch_bucket(hash), hash);
        }
    }

    /// The first key that the completion at `index` requests, if it can be found without parsing
    /// the command.
    #[inline]
    fn first_key(&self, index: usize) -> Option<KeyHash> {
        match self.completions.get(index)? {
            Completion::Received { received: Received::Bytes(chunk), .. } => {
                peek::first_key(self.driver.bytes(chunk)).map(KeyHash::of)
            }
            _ => None,
        }
    }

    /// Handles the messages of every other worker, at most `MESH_QUEUE_MESSAGES` from each.
    fn handle_messages(&mut self) {
        for worker in 0..self.inbox.workers() {
            for _ in 0..MESH_QUEUE_MESSAGES {
                let Some(message) = self.inbox.take(worker) else { break };
                self.handle_message(worker, message);
                if self.inbox.has_deferred(worker) {
                    break;
                }
            }
        }
    }

    fn handle_message(&mut self, worker: u16, message: Message<WorkerMessage>) {
        match message {
            Message::Writes(batch) => self.handle_writes(worker, batch),
            Message::Outcomes(batch) => {
                self.note_executed(&batch);
                for (connection_id, outcome) in batch.outcomes() {
                    self.handle_outcome(connection_id, ShardId(worker), outcome);
                }
                self.local.outbox.recycle(worker, batch);
            }
            Message::Other(message) => self.handle_worker_message(worker, message),
        }
    }

    /// Starts a requested shutdown. Once per second, publishes samples and closes idle connections.
    fn run_periodic(&mut self) {
        if self.local.shared.stopping.load(Ordering::Relaxed) && self.shutdown.is_none() {
            self.start_shutdown();
        }
        let seconds = self.local.now.seconds.0;
        if std::mem::replace(&mut self.periodic_second, seconds) == seconds {
            return;
        }
        self.local.traffic.publish(&self.local.shared.traffic, self.local.number);
        self.poll_datagrams();
        self.latency.adapt();
        let limit = self.local.shared.options.clients.idle_timeout_seconds;
        if limit == 0 {
            return;
        }
        for connection_id in self
            .connections
            .connection_ids(|c| c.client.idle_seconds(seconds) > limit && c.awaits_request())
        {
            self.local.counters().idle_kicks.add(1);
            self.close(connection_id, CloseReason::IdleTimeout);
        }
    }

    /// Wakes all other workers, because one of their shards may have to evict.
    #[cold]
    fn wake_others(&mut self) {
        for worker in (0..self.inbox.workers()).filter(|worker| *worker != self.local.number) {
            if self.wakers.sleep_flag(worker).must_wake() {
                self.driver.wake(worker, &self.wakers);
            }
        }
    }

    fn flush_outbox(&mut self) {
        let (driver, wakers) = (&mut self.driver, &self.wakers);
        self.local.outbox.flush(|worker| {
            if wakers.sleep_flag(worker).must_wake() {
                driver.wake(worker, wakers);
            }
        });
        let (writes, batches) = self.local.outbox.take_counts();
        if batches > 0 {
            self.local.counters().mesh_writes.add(writes);
            self.local.counters().mesh_batches.add(batches);
        }
    }
}
