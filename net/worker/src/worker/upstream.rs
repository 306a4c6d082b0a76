//! Runs a worker's connections to the upstream, and forwards fetch requests and their results
//! between workers.
//!
//! The protocol and its policy are in `upstream/`; this module does the I/O. The fetch requests of
//! sessions are collected once per turn, after the requests of clients, so that they are sent in
//! the same system call.

mod connections;

use std::sync::Arc;
use std::time::Duration;

use ringcache_engine::{ShardId, Status};
use ringcache_protocol::fetch::FetchRequest;
use ringcache_protocol::lock::Locks;
use ringcache_replication::role::Role;
use ringcache_uring::driver::{Driver, Outgoing, Received};

use super::Local;
use super::forwarding::Forwarding;
use super::message::WorkerMessage;
use super::writes::PendingOutcome;
use crate::shared::WorkerShared;
use crate::upstream::client::{ClientContext, UpstreamClient};
use crate::upstream::fetches::FetchWaiter;
use crate::upstream::{LostConnection, UpstreamConnections, UpstreamState};
use connections::ServerConnections;

/// A worker's use of the upstream. Its methods take the worker's part in a cluster, if it has one.
pub(super) struct WorkerUpstream {
    client: UpstreamClient,
    upstream_state: Arc<UpstreamState>,
    connections: Option<ServerConnections>,
    /// Requests of this worker's sessions that need no fetch.
    #[expect(clippy::vec_box, reason = "requests are passed on as boxes")]
    skipped: Vec<Box<FetchRequest>>,
    /// Distinguishes connections from earlier ones.
    generation: u32,
    /// There is more work than fits into one turn.
    has_more: bool,
}

impl WorkerUpstream {
    /// Creates the state, or returns `None` if the node can have no upstream.
    pub fn of(shared: &WorkerShared) -> Option<Box<Self>> {
        let upstream_state = Arc::clone(shared.upstream.as_ref()?);
        let client = UpstreamClient::new(
            shared.options.upstream_timeout,
            shared.sessions.options.item_bytes_max,
        );
        let (connections, generation, has_more) = (None, 0, false);
        Some(Box::new(Self {
            client,
            upstream_state,
            connections,
            skipped: Vec::new(),
            generation,
            has_more,
        }))
    }

    /// Whether there is work that does not wait for an event.
    pub fn has_work(&self, local: &Local) -> bool {
        self.has_more || local.fetch_context.as_ref().is_some_and(|it| !it.requests.is_empty())
    }

    /// Whether this turn needs no [`WorkerUpstream::poll`], as in a cluster that is not warming.
    #[inline]
    pub fn is_idle(&self, local: &Local) -> bool {
        local.shared.routing.is_some()
            && self.connections.is_none()
            && !self.client.has_complete()
            && !self.has_work(local)
    }

    /// Time until the next timeout.
    pub fn next_timeout(&self, at: Duration) -> Option<Duration> {
        self.client.next_timeout(at)
    }

    /// Starts a fetch for a key of this worker's shard.
    pub fn request(&mut self, waiting: FetchWaiter, local: &mut Local, part: Option<&Forwarding>) {
        let outputs = self.connections.iter_mut().flat_map(ServerConnections::outputs);
        self.client.request(waiting, &mut client_context(local, part), outputs);
    }

    /// Runs the client for this turn, and starts to close connections that have failed or that
    /// lead to a former list of servers.
    fn poll_client(&mut self, local: &mut Local, part: Option<&Forwarding>) {
        let mut context = client_context(local, part);
        let result = self.client.poll(&mut context);
        self.has_more = result == Ok(true);
        if let Some(connections) = &mut self.connections {
            if let Err((server, error)) = result {
                connections.get(server).1.start_closing(error.to_string());
            }
            connections.is_obsolete |=
                part.is_some_and(|part| *part.cluster.warm_from() != connections.servers);
        }
        if self.connections.as_ref().is_none_or(ServerConnections::is_closing) {
            self.client.disconnect(&mut context);
        }
        let open = self.client.is_open(&context);
        self.set_open(open, local);
    }

    /// Tells the sessions and the cluster whether this worker fetches.
    fn set_open(&self, open: bool, local: &Local) {
        let fetchable = local.shared.sessions.fetchable.as_ref().expect("the node has an upstream");
        if open != fetchable.has(local.shard.id()) {
            fetchable.set(local.shard.id(), open);
            let servers = self.connections.as_ref().map(|it| Arc::clone(&it.servers));
            self.upstream_state.set_answering(local.number, servers.filter(|_| open));
        }
    }

    /// Sends the output. Closes failed connections once their kernel requests have completed.
    fn update_connections(&mut self, local: &Local, driver: &mut Driver) {
        let Some(connections) = &mut self.connections else { return };
        if !connections.is_closing() {
            return connections.send(|server| self.client.is_full(server), driver);
        }
        if !connections.cancel_requests(driver) {
            return;
        }
        if let Some((server, reason)) = self.connections.take().and_then(|all| all.close(driver)) {
            local.counters().warm_errors.add(1);
            let (worker, upstream) = (local.number, &*server);
            tracing::warn!(worker, upstream, "connection to the upstream closed: {reason}");
        }
        self.upstream_state.report_lost(LostConnection { worker: local.number });
    }

    /// Starts to use new connections to the upstream.
    pub fn connect(&mut self, new: UpstreamConnections, local: &mut Local, driver: &mut Driver) {
        if self.connections.is_some() {
            return new.connections.into_iter().for_each(|new| driver.close(new.socket));
        }
        let memory_bytes = local.shared.engine.memory_limit() / local.shared.workers.len() as u64;
        if let Some(context) = local.fetch_context.as_mut().filter(|_| self.generation == 0) {
            context.written.grow(memory_bytes);
        }
        self.generation = self.generation.wrapping_add(1);
        self.client.connect(new.connections.iter().map(|new| new.dialect));
        self.connections = Some(ServerConnections::open(new, self.generation, driver));
    }

    /// Handles the result of a receive from a server.
    pub fn handle_received(
        &mut self,
        server: u32,
        (received, more): (Received, bool),
        local: &Local,
        driver: &mut Driver,
    ) {
        let connections = self.connections.as_mut().expect("they stay until a receive has ended");
        let (id, connection) = connections.get(server as usize);
        connection.handle_received(id, received, more, driver, |bytes| {
            self.client.handle_bytes(server as usize, bytes, local.at);
            Ok(())
        });
    }

    /// Handles the completion of a send to a server.
    pub fn handle_sent(
        &mut self,
        server: u32,
        outgoing: Box<Outgoing>,
        result: Result<usize, i32>,
        driver: &mut Driver,
    ) {
        let connections = self.connections.as_mut().expect("they stay until a send has ended");
        let (id, connection) = connections.get(server as usize);
        connection.handle_sent(id, outgoing, result, driver);
    }

    /// Runs the client for one turn. Returns the completed fetches; pass them on, and then call
    /// [`WorkerUpstream::end_turn`]. Like other writes, a touch may first wait for replicas.
    pub fn poll(&mut self, local: &mut Local, part: Option<&Forwarding>) -> Vec<PendingOutcome> {
        self.collect_requests(local, part);
        if part.is_none() {
            stop_fetching_unless_primary(local);
        }
        self.poll_client(local, part);
        let mut complete = self.client.take_complete();
        // The replication links must send what was stored.
        self.has_more |= !complete.is_empty() && local.shared.replication.is_some();
        complete.extend(self.skipped.drain(..).map(|request| (local.number, request)));
        let admit = |(worker, request): FetchWaiter| {
            let has_changes = request.outcome.status == Status::Touched;
            let reply = PendingOutcome::Fetch(worker, request);
            match has_changes {
                true => local.gate.writes.admit_reply(&local.shard, true, reply, local.at),
                false => Some(reply),
            }
        };
        complete.into_iter().filter_map(admit).collect()
    }

    /// Sends the requests of this turn, including those of sessions that have just resumed.
    pub fn end_turn(&mut self, local: &mut Local, part: Option<&Forwarding>, driver: &mut Driver) {
        self.collect_requests(local, part);
        self.has_more |= self.client.has_complete() || !self.skipped.is_empty();
        self.update_connections(local, driver);
    }

    /// Collects the fetch requests of this worker's sessions and sends each to the worker that owns
    /// its key.
    fn collect_requests(&mut self, local: &mut Local, part: Option<&Forwarding>) {
        let Some(fetch_context) = &mut local.fetch_context else { return };
        for request in std::mem::take(&mut fetch_context.requests) {
            let ShardId(owner) = request.hash.shard(local.reader.shards());
            // A lock of the upstream has no token. The session reads the key again and misses.
            if local.locks.as_ref().is_some_and(|locks| locks.is_lock(&request.key)) {
                self.skipped.push(request);
            } else if owner == local.number {
                self.request((owner, request), local, part);
            } else {
                local.outbox.send(owner, WorkerMessage::Fetch(request));
            }
        }
    }
}

/// Borrows the state that the upstream client needs.
fn client_context<'a>(local: &'a mut Local, part: Option<&'a Forwarding>) -> ClientContext<'a> {
    let fetch_context = local.fetch_context.as_mut().expect("the node has an upstream");
    ClientContext {
        shard: &mut local.shard,
        reader: &local.reader,
        written: &mut fetch_context.written,
        slots: part.map(|part| part.cluster.slots()),
        refusal: local.gate.writes.refusal(),
        options: &local.shared.sessions.options,
        counters: &local.shared.workers[usize::from(local.number)],
        now: local.now,
        at: local.at,
    }
}

/// Stops using the upstream while the node is not a primary. Writes from other nodes are not
/// recorded key by key, so a fetched value could replace a newer one.
fn stop_fetching_unless_primary(local: &Local) {
    let replicating = local.shared.replication.as_ref();
    if let Some(fetch_context) = &local.fetch_context
        && replicating.is_some_and(|replicating| replicating.role() != Role::Primary)
    {
        fetch_context.written.insert_all();
    }
}
