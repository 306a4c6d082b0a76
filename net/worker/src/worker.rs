//! One worker thread and its event loop.
//!
//! A turn takes all completions and messages, passes each to the part of the worker that it is for,
//! and ends with a call into the kernel, which also sleeps if no work is left. `Worker::turn` lists
//! the steps. Each part is a type in `worker/`, with `has_work` and `next_timeout` if it has work
//! that no event announces.
//!
//! Most turns are *routine*: they only serve clients. Links, forwarding and the shard's maintenance
//! then run only if these requests have left work for them, as if the worker had slept otherwise.

mod accepting;
mod datagrams;
mod deliveries;
mod dispatch;
mod flash;
mod forwarding;
pub mod handshakes;
mod host;
mod links;
mod local;
mod locks;
mod lookahead;
pub mod message;
mod observing;
mod packing;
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
use std::time::Duration;

use ringcache_engine::Shard;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::{Completion, Driver, Wait};
use ringcache_uring::sys;

use crate::limits::TASKS_PER_TURN;
use accepting::Acceptor;
pub use accepting::{AdmittedClient, Listener};
use datagrams::DatagramServer;
use deliveries::Deliveries;
use flash::WorkerFlash;
use forwarding::{ForwardHost, Forwarding};
use host::{Host, host};
use links::Links;
use local::Local;
use message::WorkerInbox;
use packing::PackingPace;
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
    packing: PackingPace,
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
    /// The flash tier, with `-o ext_path`.
    flash: Option<Box<WorkerFlash>>,
    /// The second in which `run_periodic` last ran.
    periodic_second: u32,
    /// Whether it has closed its clients, because the node can serve no key.
    refuses_clients: bool,
    shutdown: Option<Shutdown>,
}

impl Worker {
    /// Creates the worker.
    pub fn new(init: WorkerInit, WorkerIo { driver, datagrams }: WorkerIo) -> Self {
        let WorkerInit { shared, mesh, listeners, .. } = init;
        let options = shared.options.clients;
        let links = shared.replication.clone().map(|replication| Box::new(Links::new(replication)));
        let upstream = WorkerUpstream::of(&shared);
        let flash = WorkerFlash::of(&shared);
        // Flash must learn of every write, so the owner has to wake anyway.
        let lends = flash.is_none() && shared.workers.len() > 1;
        accepting::count_cores(&shared.clients);
        let spin_time = Duration::from_micros(u64::from(options.spin_us));
        let local = Local::new(shared, init.control, init.shard, init.reader, mesh.outbox);
        let mut clients = ClientServer::default();
        if init.has_predecessor {
            clients.suspect_all(local.elapsed());
        }
        Self {
            driver,
            completions: VecDeque::new(),
            inbox: mesh.inbox,
            queues: init.queues,
            sleeper: Sleeper::new(init.wakers, spin_time, lends.then_some(mesh.lender)),
            packing: PackingPace::default(),
            clients,
            acceptor: (!listeners.is_empty())
                .then(|| Acceptor::new(listeners, options, init.handshake_queue)),
            datagrams,
            links,
            upstream,
            flash,
            forwarding: local
                .shared
                .routing
                .clone()
                .map(|routing| Box::new(Forwarding::new(routing, &local.shared.options))),
            periodic_second: local.now.seconds.0,
            refuses_clients: false,
            shutdown: None,
            local,
        }
    }

    /// Serves until the node has stopped, then returns the shard, which nothing accesses any more.
    pub fn run(mut self) -> Shard {
        sys::keep_freed_buffers(self.local.shared.options.queue_bytes);
        while !self.has_stopped() {
            self.turn();
        }
        if let Some(keys) = self.held_keys() {
            tracing::error!(
                event = "maybe_stale",
                keys,
                "stopping before the keys of failed writes are evicted: they may be stale"
            );
        }
        if let Some(flash) = &mut self.flash {
            flash.stop(&mut self.local, &mut self.driver, &self.sleeper.wakers);
        }
        self.local.shard
    }

    fn turn(&mut self) {
        self.begin_turn();
        if !self.inbox.is_empty() {
            self.handle_messages();
        }
        while let Some(waiter) = self.local.reader.next_woken() {
            self.deliveries().woken(ConnectionId::from_bits(waiter));
            // One record can wake thousands of sessions. The limits of memory apply between turns.
            if self.clients.has_replied_enough() {
                break;
            }
        }
        self.handle_completions();
        self.clients.resume_waiting(host!(self));
        self.accept_clients();
        if self.queues.has_work() {
            self.run_tasks();
        }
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
        self.end_turn();
    }

    #[inline(always)]
    fn begin_turn(&mut self) {
        let is_signalled =
            self.driver.take_completions(&mut self.completions, &self.sleeper.wakers);
        self.local.is_routine = !is_signalled && self.flash.is_none() && self.shutdown.is_none();
        // Afterwards, so that no lock counts from before its command or its copy was sent.
        self.local.now = self.local.shared.clock.now();
        self.local.at = self.local.elapsed();
        self.local.counters().turns.add(1);
        self.forward(Forwarding::begin_turn);
        self.local.outbox.begin_turn(self.local.now);
        self.local.delays_writers = self.local.shard.delays_writers()
            || self.links.as_ref().is_some_and(|links| links.delays_writers(self.local.at));
        let is_owner_behind = self.forwarding.as_ref().is_some_and(|it| it.is_owner_behind());
        self.clients.begin_turn(is_owner_behind, host!(self));
        self.flash.iter_mut().for_each(|flash| flash.begin_turn(&mut self.local, &mut self.driver));
    }

    /// Maintains the shard, submits the turn's output, and sleeps if no work is left.
    #[inline(always)]
    fn end_turn(&mut self) {
        let mut needs_maintenance = self.local.maintain();
        if let Some(flash) = &mut self.flash {
            needs_maintenance |= flash.end_turn(&mut self.local, &mut self.driver);
        }
        self.sleeper.send_messages(&mut self.local, &mut self.driver);
        self.local.reader.end_turn();
        let packs = self.local.shard.is_packing_due(self.local.shard.id());
        if packs || self.has_work() {
            self.driver.submit(Wait::No);
            if packs {
                self.packing.step(&mut self.local);
            }
            self.links.iter_mut().for_each(|links| links.yield_core());
        } else {
            let wait = sleeping::wait_for(self.next_timeout(needs_maintenance));
            let Self { sleeper, local, links, upstream, inbox, driver, .. } = self;
            let may_lend = links.as_ref().is_none_or(|links| links.allows_lending)
                && upstream.as_ref().is_none_or(|upstream| upstream.is_idle(local));
            sleeper.sleep(wait, may_lend, local, inbox, driver);
        }
    }

    /// Runs a step of forwarding, if the node is in a cluster.
    #[inline]
    fn forward(&mut self, step: impl FnOnce(&mut Forwarding, &mut ForwardHost<'_>)) {
        if let Self { forwarding: Some(forwarding), local, driver, clients, .. } = self {
            step(forwarding, &mut ForwardHost { local, driver, clients });
        }
    }

    /// Continues to accept connections, and opens those whose TLS handshakes are complete.
    fn accept_clients(&mut self) {
        if let Some(forwarding) = &self.forwarding
            && forwarding.cluster.refuses_clients() != self.refuses_clients
        {
            self.set_refusing(!self.refuses_clients);
        }
        if let Some(acceptor) =
            self.acceptor.as_mut().filter(|it| !it.is_settled && !self.local.is_stopping)
        {
            let (clients, counters) = (&self.local.shared.clients, self.local.counters());
            let admitted = acceptor.poll(&mut self.driver, clients, counters);
            admitted.into_iter().for_each(|client| self.assign(client));
        }
        while let Some(queue) = &self.queues.tls_connections
            && let Ok(connection) = queue.try_recv()
        {
            self.clients.open_encrypted(connection, host!(self));
        }
    }

    /// Clients turn to another server only if they cannot connect.
    #[cold]
    fn set_refusing(&mut self, refuses: bool) {
        let Self { acceptor, driver, .. } = self;
        if acceptor.as_mut().is_none_or(|acceptor| acceptor.set_refusing(refuses, driver)) {
            self.refuses_clients = refuses;
        }
        if refuses {
            self.clients.end_all(host!(self));
        }
    }

    fn held_keys(&self) -> Option<usize> {
        self.forwarding.as_ref()?.held_keys()
    }

    /// Passes a new connection on, or opens it if it is for this worker.
    fn assign(&mut self, client: AdmittedClient) {
        if let Some(own) = self.acceptor.as_mut().expect(PART).pass_on(client, &mut self.local) {
            self.clients.open(own.socket, own.settings, host!(self));
        }
    }

    /// Handles up to `TASKS_PER_TURN` requests of other threads, and as many tasks.
    fn run_tasks(&mut self) {
        self.local.is_routine = false;
        for _ in 0..TASKS_PER_TURN {
            let Some(request) = self.queues.requests.take() else { break };
            self.handle_request(request);
        }
        for _ in 0..TASKS_PER_TURN {
            let Some(task) = self.queues.tasks.take() else { return };
            self.local.outbox.borrowed.return_all();
            let has_installs = self.links.as_ref().is_some_and(|links| links.has_jobs());
            let delays_restore = self.links.iter().any(|links| links.delays_restore(&self.local));
            task(&mut self.local.shard_context(has_installs, delays_restore));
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
        self.local.is_routine = false;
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
        let Some(links) = self.links.as_mut().filter(|links| links.is_due(&self.local)) else {
            return;
        };
        let may_lag = self.forwarding.as_ref().is_some_and(|it| !it.cluster.reads_replicas());
        links.poll(may_lag, &mut self.local, &mut self.driver);
        while let Some(links) = &mut self.links
            && let Some(reply) = links.next_reply(&mut self.local, &mut self.driver)
        {
            self.deliveries().release(reply);
        }
        let Self { links, local, sleeper, .. } = self;
        links.as_mut().expect(PART).end_poll(local, sleeper.terms());
    }

    fn poll_upstream(&mut self) {
        let Self { local, upstream: Some(upstream), forwarding, .. } = self else { return };
        if upstream.is_idle(local) {
            return;
        }
        local.is_routine = false;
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
            || self.local.reader.has_waiters()
            || self.datagrams.as_ref().is_some_and(|datagrams| datagrams.has_work())
            || self.links.as_ref().is_some_and(|links| links.has_work())
            || self.upstream.as_ref().is_some_and(|upstream| upstream.has_work(&self.local))
            || self.forwarding.as_ref().is_some_and(|forwarding| forwarding.has_work())
            || self.local.locks.as_ref().is_some_and(|locks| locks.has_work())
            || self.flash.as_ref().is_some_and(|flash| flash.has_work())
            || self.queues.has_work()
    }

    /// The time until the earliest check that no event triggers; `None` if there is none.
    fn next_timeout(&self, needs_maintenance: bool) -> Option<Duration> {
        let (at, mut earliest) = (self.local.at, Earliest::default());
        earliest.add(self.local.gate.writes.next_timeout(at));
        earliest.add(self.links.as_ref().and_then(|links| links.next_timeout(at)));
        earliest.add(self.upstream.as_ref().and_then(|upstream| upstream.next_timeout(at)));
        earliest.add(self.local.locks.as_ref().and_then(|locks| locks.next_timeout(at)));
        earliest.add(self.forwarding.as_ref().and_then(|part| part.next_timeout(at)));
        earliest.0 = earliest.0.map(|timeout| timeout.max(TIMEOUT_PAUSE_MIN));
        let waits_for_state =
            self.shutdown.is_some() || self.acceptor.as_ref().is_some_and(Acceptor::is_paused);
        earliest.add(self.local.outbox.is_blocked().then_some(FULL_MESH_PAUSE));
        earliest.add(needs_maintenance.then_some(MAINTENANCE_PAUSE));
        earliest.add(waits_for_state.then_some(STATE_CHECK_PAUSE));
        earliest.add(WorkerFlash::next_timeout(&self.local));
        self.clients.add_timeouts(&mut earliest, at);
        earliest.0
    }

    /// Stops accepting connections and requests.
    fn start_shutdown(&mut self) {
        (self.shutdown, self.local.is_stopping) = (Some(Shutdown::begin()), true);
        self.local.is_routine = false;
        // Setting `stopping` does not always wake the other workers.
        self.sleeper.wakers.wake_all();
        let Self { local, driver, acceptor, datagrams, links, .. } = self;
        acceptor.iter_mut().for_each(|acceptor| acceptor.close(driver, &local.shared));
        datagrams.iter().for_each(|datagrams| datagrams.stop(driver));
        links.iter_mut().for_each(|links| links.start_shutdown(local, driver));
        if self.local.shared.kept_connections.is_some() {
            self.clients.leave_all(host!(self));
        } else if self.forwarding.as_ref().is_some_and(|part| part.cluster.may_await_clients()) {
            self.clients.begin_parting(host!(self));
        } else {
            self.clients.end_all(host!(self));
        }
    }

    fn has_stopped(&mut self) -> bool {
        let Some(shutdown) = &mut self.shutdown else { return false };
        self.clients.continue_parting(host!(self));
        self.clients.limit_leaving(host!(self));
        let is_drained = self.clients.is_empty()
            && self.acceptor.as_ref().is_none_or(Acceptor::is_drained)
            && self.forwarding.as_ref().is_none_or(|part| part.held_keys().is_none())
            && self.datagrams.as_ref().is_none_or(|datagrams| datagrams.is_drained())
            && self.local.outbox.is_idle();
        let link_progress = self.links.as_ref().and_then(|links| links.delays_stop());
        shutdown.is_over(&self.local.shared, is_drained, link_progress)
    }
}

/// The shortest of some timeouts. In most turns there is none, which costs one branch for each.
#[derive(Default)]
struct Earliest(Option<Duration>);

impl Earliest {
    #[inline(always)]
    fn add(&mut self, timeout: Option<Duration>) {
        if let Some(timeout) = timeout {
            self.lower(timeout);
        }
    }

    #[cold]
    fn lower(&mut self, timeout: Duration) {
        self.0 = Some(self.0.map_or(timeout, |earlier| earlier.min(timeout)));
    }
}
