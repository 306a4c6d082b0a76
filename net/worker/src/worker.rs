//! One worker thread and its event loop.
//!
//! A turn takes all completions and messages, passes each to the part of the worker that it is for,
//! and ends with a call into the kernel, which also sleeps if no work is left. `Worker::turn` lists
//! the steps. Each part is a type in `worker/`, with `has_work` and `next_timeout` if it has work
//! that no event announces.

mod accepting;
mod datagrams;
mod deliveries;
mod forwarding;
pub mod handshakes;
mod host;
mod links;
mod local;
mod locks;
mod lookahead;
pub mod message;
mod observing;
mod peer_connection;
mod serving;
mod sleeping;
mod spin;
mod start;
mod stopping;
mod table;
mod tasks;
mod upstream;
mod writes;

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ringcache_engine::{Shard, ShardId};
use ringcache_protocol::session::Session;
use ringcache_replication::log_receiver::shard_job::LinkId;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::{Completion, Driver, Outgoing, Received, Wait};

use crate::endpoint::Endpoint;
use crate::limits::{MESH_QUEUE_MESSAGES, TASKS_PER_TURN};
use crate::mesh::Message;
use accepting::Acceptor;
pub use accepting::{AdmittedClient, Listener};
use datagrams::DatagramServer;
use deliveries::Deliveries;
use forwarding::{ForwardHost, Forwarding};
use host::{Host, host};
use links::Links;
use local::Local;
use message::{WorkerInbox, WorkerMessage, WorkerRequest};
use serving::ClientServer;
use sleeping::Sleeper;
pub use start::{WorkerInit, WorkerIo};
use stopping::Shutdown;
pub use tasks::ThreadQueues;
use upstream::WorkerUpstream;

/// Longest sleep while a message waits for space in the queue to another worker.
const FULL_MESH_PAUSE: Duration = Duration::from_micros(100);
/// Longest sleep while a shard has maintenance work left.
const MAINTENANCE_PAUSE: Duration = Duration::from_millis(1);
/// Longest sleep during a shutdown, or while accepting is paused. No event signals their end.
const STATE_CHECK_PAUSE: Duration = Duration::from_millis(10);
/// Shortest sleep before a timeout.
const TIMEOUT_PAUSE_MIN: Duration = Duration::from_millis(1);

/// Only a part of the worker that exists has sockets and sessions, and gets messages.
const PART: &str = "the node was started with this part";

/// A worker: call [`Worker::new`] on the thread of its [`WorkerIo`], then [`Worker::run`].
pub struct Worker {
    local: Local,
    driver: Driver,
    /// Completions taken from the driver but not yet handled.
    completions: VecDeque<Completion>,
    inbox: WorkerInbox,
    queues: ThreadQueues,
    sleeper: Sleeper,
    clients: ClientServer,
    /// The listeners, on worker 0.
    acceptor: Option<Acceptor>,
    /// The UDP sockets, with `-U`.
    datagrams: Option<Box<DatagramServer>>,
    /// Replication links, if the node replicates.
    links: Option<Box<Links>>,
    /// The connections to the upstream, with `--warm-from` or `--cluster`.
    upstream: Option<Box<WorkerUpstream>>,
    /// Forwarded commands, with `--cluster`.
    forwarding: Option<Box<Forwarding>>,
    /// The second in which `run_periodic` last ran.
    periodic_second: u32,
    shutdown: Option<Shutdown>,
}

impl Worker {
    /// Creates the worker.
    pub fn new(init: WorkerInit, WorkerIo { driver, datagrams }: WorkerIo) -> Self {
        let WorkerInit { shared, mesh, listeners, .. } = init;
        let options = shared.options.clients;
        let links = shared.replication.clone().map(|replication| Box::new(Links::new(replication)));
        let upstream = WorkerUpstream::of(&shared);
        // Links and the upstream must learn of every write, so the owner has to wake anyway.
        let lends = links.is_none() && upstream.is_none() && shared.workers.len() > 1;
        accepting::count_cores(&shared.clients);
        let spin_time = Duration::from_micros(u64::from(options.spin_us));
        let local = Local::new(shared, init.control, init.shard, init.reader, mesh.outbox);
        Self {
            driver,
            completions: VecDeque::new(),
            inbox: mesh.inbox,
            queues: init.queues,
            sleeper: Sleeper::new(init.wakers, spin_time, lends.then_some(mesh.lender)),
            clients: ClientServer::default(),
            acceptor: (!listeners.is_empty())
                .then(|| Acceptor::new(listeners, options, init.handshake_queue)),
            datagrams,
            links,
            upstream,
            forwarding: local
                .shared
                .routing
                .clone()
                .map(|routing| Box::new(Forwarding::new(routing))),
            periodic_second: local.now.seconds.0,
            shutdown: None,
            local,
        }
    }

    /// Serves until the node has stopped, then returns the shard, which nothing accesses any more.
    pub fn run(mut self) -> Shard {
        while !self.has_stopped() {
            self.turn();
            self.clients.note_turn_start(Instant::now());
        }
        self.local.shard
    }

    fn turn(&mut self) {
        self.driver.take_completions(&mut self.completions, &self.sleeper.wakers);
        // Afterwards, so that no lock counts from before its command or its copy was sent.
        self.local.now = self.local.shared.clock.now();
        self.local.counters().turns.add(1);
        if self.links.is_some() || self.upstream.is_some() {
            self.local.at = self.local.shared.began.elapsed();
        }
        self.forward(Forwarding::begin_turn);
        self.clients.begin_turn(host!(self));
        self.handle_messages();
        self.handle_completions();
        self.clients.resume_waiting(host!(self));
        self.accept_clients();
        self.run_tasks();
        self.run_periodic();
        // Before the links, so that the writes of other nodes reach the replicas in this turn.
        self.forward(Forwarding::serve);
        self.poll_links();
        self.poll_upstream();
        self.poll_locks();
        self.forward(Forwarding::end_turn);
        observing::publish_events(&mut self.local);
        self.clients.end_turn(host!(self));
        self.datagrams.iter_mut().for_each(|datagrams| datagrams.start_sends(&mut self.driver));
        let needs_maintenance = self.local.maintain();
        self.sleeper.send_messages(&mut self.local, &mut self.driver);
        self.local.reader.end_turn();
        if self.has_work() {
            self.driver.submit(Wait::No);
            self.links.iter_mut().for_each(|links| links.yield_core());
        } else {
            let wait = self.next_timeout(needs_maintenance).map_or(Wait::Alarm, Wait::UpTo);
            self.sleeper.sleep(wait, &mut self.local, &mut self.inbox, &mut self.driver);
        }
    }

    /// Runs a step of forwarding, if the node is in a cluster.
    #[inline]
    fn forward(&mut self, step: impl FnOnce(&mut Forwarding, &mut ForwardHost<'_>)) {
        if let Self { forwarding: Some(forwarding), local, driver, clients, .. } = self {
            step(forwarding, &mut ForwardHost { local, driver, clients });
        }
    }

    fn handle_completions(&mut self) {
        while !self.completions.is_empty() {
            for _ in 0..lookahead::prefetch(&self.completions, &self.driver, &self.local.reader) {
                let completion = self.completions.pop_front().expect("it was counted");
                self.handle_completion(completion);
                if self.clients.has_replied_enough() {
                    return;
                }
            }
        }
    }

    fn handle_completion(&mut self, completion: Completion) {
        match completion {
            Completion::Received { connection_id, received, more } => {
                self.handle_received(connection_id, received, more)
            }
            Completion::ReceivedValue { connection_id, value } => {
                self.clients.handle_value(connection_id, value, host!(self))
            }
            Completion::Sent { connection_id, outgoing, result } => {
                self.handle_sent(connection_id, outgoing, result)
            }
            Completion::Datagram { socket, received, more } => {
                let datagrams = self.datagrams.as_mut().expect(PART);
                datagrams.handle_received(socket, received, more, host!(self));
            }
            Completion::DatagramSent { datagram, result } => {
                let datagrams = self.datagrams.as_mut().expect(PART);
                datagrams.handle_sent(datagram, result, &self.local, &mut self.driver);
            }
            Completion::Accepted { listener, socket } => {
                let (clients, counters) = (&self.local.shared.clients, self.local.counters());
                let acceptor = self.acceptor.as_mut().expect(PART);
                let admitted = acceptor.handle_accepted(listener, socket, clients, counters);
                admitted.into_iter().for_each(|client| self.assign(client));
            }
        }
    }

    fn handle_received(&mut self, id: ConnectionId, received: Received, more: bool) {
        let Self { local, driver, links, upstream, .. } = self;
        match Endpoint::of(id) {
            Endpoint::Client(_) => self.clients.handle_received(id, received, more, host!(self)),
            Endpoint::Link(index) => {
                let link = LinkId { index, generation: id.generation };
                links.as_mut().expect(PART).handle_received(link, received, more, local, driver);
            }
            Endpoint::Upstream(server) => {
                upstream.as_mut().expect(PART).handle_received(
                    server,
                    (received, more),
                    local,
                    driver,
                );
            }
            Endpoint::Forward(_) => {
                self.forward(|part, host| part.handle_received(id, received, more, host))
            }
            Endpoint::Datagram(_) | Endpoint::Relay(_) => unreachable!("they have no connection"),
        }
    }

    fn handle_sent(&mut self, id: ConnectionId, sent: Box<Outgoing>, result: Result<usize, i32>) {
        let Self { local, driver, links, upstream, .. } = self;
        match Endpoint::of(id) {
            Endpoint::Client(_) => self.clients.handle_sent(id, sent, result, host!(self)),
            Endpoint::Link(index) => {
                let link = LinkId { index, generation: id.generation };
                links.as_mut().expect(PART).handle_sent(link, sent, result, local, driver);
            }
            Endpoint::Upstream(server) => {
                upstream.as_mut().expect(PART).handle_sent(server, sent, result, driver)
            }
            Endpoint::Forward(_) => {
                self.forward(|part, host| part.handle_sent(id, sent, result, host.driver))
            }
            Endpoint::Datagram(_) | Endpoint::Relay(_) => unreachable!("they have no connection"),
        }
    }

    /// Handles the messages of every other worker, at most `MESH_QUEUE_MESSAGES` from each.
    fn handle_messages(&mut self) {
        for worker in 0..self.inbox.workers() {
            for _ in 0..MESH_QUEUE_MESSAGES {
                match self.inbox.take(worker) {
                    None => break,
                    Some(Message::Writes(batch)) => {
                        if let Err(rest) = writes::execute_batch(&mut self.local, worker, batch) {
                            self.inbox.put_back(worker, Message::Writes(rest));
                            break;
                        }
                    }
                    Some(Message::Outcomes(batch)) => {
                        observing::note_executed(&self.local, &batch);
                        for (connection_id, outcome) in batch.outcomes() {
                            self.deliveries().outcome(connection_id, ShardId(worker), outcome);
                        }
                        self.local.outbox.recycle(worker, batch);
                    }
                    Some(Message::Other(message)) => self.handle_message(worker, message),
                }
            }
        }
    }

    fn handle_message(&mut self, worker: u16, message: WorkerMessage) {
        let Self { local, driver, links, upstream, forwarding, .. } = self;
        match message {
            WorkerMessage::Dump(id, mut step) => {
                local.outbox.borrowed.return_all();
                step.run(&local.shard, local.now);
                local.outbox.send(worker, WorkerMessage::Dumped(id, step));
            }
            WorkerMessage::Dumped(id, step) => {
                self.clients.resume(id, host!(self), |session, context, output| {
                    session.handle_step(step, context, output)
                });
            }
            WorkerMessage::Link(message) => {
                links.as_mut().expect(PART).handle_message(worker, message, local, driver);
            }
            WorkerMessage::Fetch(request) => {
                upstream.as_mut().expect(PART).request(
                    (worker, request),
                    local,
                    forwarding.as_deref(),
                );
            }
            WorkerMessage::Fetched(request) => self.deliveries().fetched(&request),
            WorkerMessage::AwaitLock(request) => {
                local.locks.as_mut().expect(PART).park((worker, request), local.at)
            }
            WorkerMessage::AwaitedLock(request) => self.deliveries().awaited_lock(&request),
            WorkerMessage::Connection(socket, settings) => {
                self.clients.open(socket, settings, host!(self))
            }
            WorkerMessage::WritesFinished(done) => drop(done),
        }
    }

    /// Continues to accept connections, and opens those whose TLS handshakes are complete.
    fn accept_clients(&mut self) {
        if let Some(acceptor) = self.acceptor.as_mut().filter(|_| !self.local.is_stopping) {
            let (clients, counters) = (&self.local.shared.clients, self.local.counters());
            let admitted = acceptor.poll(&mut self.driver, clients, counters);
            admitted.into_iter().for_each(|client| self.assign(client));
        }
        for connection in self.queues.tls_connections.iter().flat_map(|queue| queue.try_iter()) {
            self.clients.open_encrypted(connection, host!(self));
        }
    }

    /// Passes a new connection on, or opens it if it is for this worker.
    fn assign(&mut self, client: AdmittedClient) {
        if let Some(own) = self.acceptor.as_ref().expect(PART).pass_on(client, &mut self.local) {
            self.clients.open(own.socket, own.settings, host!(self));
        }
    }

    /// Handles up to `TASKS_PER_TURN` requests of other threads, and as many tasks.
    fn run_tasks(&mut self) {
        for _ in 0..TASKS_PER_TURN {
            let Some(request) = self.queues.requests.take() else { break };
            self.handle_request(request);
        }
        for _ in 0..TASKS_PER_TURN {
            let Some(task) = self.queues.tasks.take() else { return };
            self.local.outbox.borrowed.return_all();
            let has_installs = self.links.as_ref().is_some_and(|links| links.has_jobs());
            task(&mut self.local.shard_context(has_installs));
        }
    }

    fn handle_request(&mut self, request: WorkerRequest) {
        let Self { local, driver, links, upstream, forwarding, clients, .. } = self;
        match request {
            WorkerRequest::OpenLink(new) => links.as_mut().expect(PART).open(*new, local, driver),
            WorkerRequest::CloseLinks { to_replicas, to_sources } => {
                links.iter_mut().for_each(|links| links.close(to_replicas, to_sources));
            }
            WorkerRequest::ConnectUpstream(new) => {
                upstream.as_mut().expect(PART).connect(new, local, driver)
            }
            WorkerRequest::OpenForwardLink(new) => {
                self.forward(|part, host| part.open(*new, host.local, host.driver))
            }
            WorkerRequest::DialFailed(node) => {
                self.forward(|part, host| part.handle_dial_failure(node, host.local.at))
            }
            WorkerRequest::FinishWrites(done) => {
                forwarding.iter_mut().for_each(|forwarding| forwarding.cluster.update_routes());
                for worker in local.other_workers() {
                    local.outbox.send(worker, WorkerMessage::WritesFinished(done.clone()));
                }
            }
            WorkerRequest::FindReads(slots, found) => {
                let is_relayed = forwarding.iter().any(|part| part.has_pending_reads(slots));
                if is_relayed || clients.has_pending_reads(slots) {
                    // Fails if another worker was faster.
                    let _ = found.send(());
                }
            }
            WorkerRequest::Resume(id) => {
                self.clients.resume(id, host!(self), Session::handle_resume)
            }
        }
    }

    /// Starts a requested shutdown, and does the work that is due once per second.
    fn run_periodic(&mut self) {
        if self.local.shared.stopping.load(Ordering::Relaxed) && self.shutdown.is_none() {
            self.start_shutdown();
        }
        let now = self.local.now;
        sleeping::wake_at_next_second(now, &mut self.driver);
        if std::mem::replace(&mut self.periodic_second, now.seconds.0) == now.seconds.0 {
            return;
        }
        self.local.outbox.borrowed.return_all();
        self.local.traffic.publish(&self.local.shared.traffic, self.local.number);
        self.sleeper.measure_load();
        self.acceptor.iter().for_each(|_| accepting::count_cores(&self.local.shared.clients));
        if let Some(datagrams) = &mut self.datagrams {
            datagrams.keep_receiving(host!(self));
        }
        self.clients.run_periodic(host!(self));
    }

    /// Runs the links, and sends the replies that replicas have acknowledged.
    fn poll_links(&mut self) {
        let Some(links) = &mut self.links else { return };
        links.poll(&mut self.local, &mut self.driver);
        while let Some(links) = &mut self.links
            && let Some(reply) = links.next_reply(&mut self.local, &mut self.driver)
        {
            self.deliveries().release(reply);
        }
    }

    fn poll_upstream(&mut self) {
        let Self { local, upstream: Some(upstream), forwarding, .. } = self else { return };
        if upstream.is_idle(local) {
            return;
        }
        for reply in upstream.poll(local, forwarding.as_deref()) {
            self.deliveries().release(reply);
        }
        let Self { local, driver, upstream, forwarding, .. } = self;
        upstream.as_mut().expect(PART).end_turn(local, forwarding.as_deref(), driver);
    }

    fn poll_locks(&mut self) {
        while let Some(request) = locks::next_woken(&mut self.local) {
            self.deliveries().awaited_lock(&request);
        }
    }

    #[inline]
    fn deliveries(&mut self) -> Deliveries<'_> {
        let Self { local, driver, clients, datagrams, forwarding, .. } = self;
        Deliveries { local, driver, clients, datagrams, forwarding }
    }

    /// Whether work is left that does not wait for an event.
    fn has_work(&self) -> bool {
        !self.completions.is_empty()
            || self.clients.has_work()
            || self.datagrams.as_ref().is_some_and(|datagrams| datagrams.has_work())
            || self.links.as_ref().is_some_and(|links| links.has_work())
            || self.upstream.as_ref().is_some_and(|upstream| upstream.has_work(&self.local))
            || self.forwarding.as_ref().is_some_and(|forwarding| forwarding.has_work())
            || self.local.locks.as_ref().is_some_and(|locks| locks.has_work())
            || self.queues.has_work()
    }

    /// The time until the earliest check that no event triggers; `None` if there is none.
    fn next_timeout(&self, needs_maintenance: bool) -> Option<Duration> {
        let (at, at_least) = (self.local.at, |timeout: Duration| timeout.max(TIMEOUT_PAUSE_MIN));
        let waits_for_state =
            self.shutdown.is_some() || self.acceptor.as_ref().is_some_and(Acceptor::is_paused);
        let timeouts = [
            self.local.outbox.is_blocked().then_some(FULL_MESH_PAUSE),
            needs_maintenance.then_some(MAINTENANCE_PAUSE),
            waits_for_state.then_some(STATE_CHECK_PAUSE),
            self.clients.next_timeout(),
            self.local.gate.writes.next_timeout(at).map(at_least),
            self.upstream.as_ref().and_then(|upstream| upstream.next_timeout(at)).map(at_least),
            self.local.locks.as_ref().and_then(|locks| locks.next_timeout(at)).map(at_least),
            self.forwarding.as_ref().and_then(|part| part.next_timeout(at)).map(at_least),
        ];
        timeouts.into_iter().flatten().min()
    }

    /// Stops accepting connections and requests.
    fn start_shutdown(&mut self) {
        (self.shutdown, self.local.is_stopping) = (Some(Shutdown::begin()), true);
        // Setting `stopping` does not always wake the other workers.
        self.sleeper.wakers.wake_all();
        let Self { local, driver, acceptor, datagrams, links, .. } = self;
        acceptor.iter_mut().for_each(|acceptor| acceptor.close(driver, &local.shared.clients));
        datagrams.iter().for_each(|datagrams| datagrams.stop(driver));
        links.iter_mut().for_each(|links| links.start_shutdown(local, driver));
        self.clients.end_all(host!(self));
    }

    fn has_stopped(&mut self) -> bool {
        let Some(shutdown) = &mut self.shutdown else { return false };
        let is_drained = self.clients.is_empty()
            && self.datagrams.as_ref().is_none_or(|datagrams| datagrams.is_drained())
            && self.local.outbox.is_idle();
        let has_replicated = self.links.as_ref().is_none_or(|links| links.may_stop());
        shutdown.is_over(&self.local.shared, is_drained, has_replicated)
    }
}
