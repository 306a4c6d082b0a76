//! Runs a worker's connection to the upstream, and forwards fetch requests and their results
//! between workers.
//!
//! The protocol and its policy are in `upstream/`; this module does the I/O. The fetch requests of
//! sessions are collected once per turn, after the requests of clients, so that they are sent in
//! the same system call.

use std::sync::Arc;
use std::time::Duration;

use ringcache_engine::ShardId;
use ringcache_protocol::fetch::FetchRequest;
use ringcache_replication::role::Role;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::{Driver, Outgoing, Received};

use super::message::WorkerMessage;
use super::peer_connection::PeerConnection;
use super::{Local, Worker};
use crate::shared::WorkerShared;
use crate::upstream::client::{ClientContext, UpstreamClient};
use crate::upstream::fetches::FetchWaiter;
use crate::upstream::{LostConnection, UpstreamConnection, UpstreamState};

/// A worker's connection to the upstream.
pub(super) struct WorkerUpstream {
    client: UpstreamClient,
    upstream_state: Arc<UpstreamState>,
    connection: Option<PeerConnection>,
    /// Distinguishes a connection from earlier ones.
    generation: u32,
    /// Data that is sent next.
    output: Box<Outgoing>,
    /// There is more work than fits into one turn.
    has_more: bool,
}

impl WorkerUpstream {
    /// Creates the state, or returns `None` if the node has no upstream.
    pub fn of(shared: &WorkerShared) -> Option<Box<Self>> {
        let upstream_state = Arc::clone(shared.upstream.as_ref()?);
        let client = UpstreamClient::new(
            shared.options.upstream_timeout,
            shared.sessions.options.item_bytes_max,
        );
        Some(Box::new(Self {
            client,
            upstream_state,
            connection: None,
            generation: 0,
            output: Box::default(),
            has_more: false,
        }))
    }

    /// Whether there is work that does not wait for an event.
    pub fn has_more(&self) -> bool {
        self.has_more
    }

    /// Time until the next timeout.
    pub fn next_timeout(&self, at: Duration) -> Option<Duration> {
        self.client.next_timeout(at)
    }

    fn connection_id(&self) -> ConnectionId {
        ConnectionId::of_upstream(self.generation)
    }

    fn request(&mut self, waiting: FetchWaiter, local: &mut Local) {
        self.client.request(waiting, &mut local.client_context(), &mut self.output.output.bytes);
    }

    /// Runs the client for this turn, and starts to close a connection that has failed.
    fn poll_client(&mut self, local: &mut Local) {
        let mut context = local.client_context();
        self.has_more = false;
        match self.client.poll(&mut context) {
            Ok(has_more) => self.has_more = has_more,
            Err(error) => {
                if let Some(connection) = &mut self.connection {
                    connection.start_closing(error.to_string());
                }
            }
        }
        if self.connection.as_ref().is_none_or(PeerConnection::is_closing) {
            self.client.disconnect(&mut context);
            self.output.clear();
        }
        let (open, shard) = (self.client.is_open(&context), context.shard.id());
        let fetchable = local.shared.sessions.fetchable.as_ref().expect("the node has an upstream");
        if open != fetchable.has(shard) {
            fetchable.set(shard, open);
        }
    }

    /// Sends the output. Closes a failed connection once its kernel requests have completed.
    fn update_connection(&mut self, local: &Local, driver: &mut Driver) {
        let connection_id = self.connection_id();
        let Some(connection) = &mut self.connection else { return };
        if !connection.is_closing() {
            connection.apply_backpressure(connection_id, self.client.is_full(), driver);
            return connection.send(connection_id, &mut self.output, driver);
        }
        if !connection.cancel_requests(connection_id, driver) {
            return;
        }
        let reason = self.connection.take().expect("checked above").close(driver);
        local.counters().warm_errors.add(1);
        tracing::warn!(worker = local.number, "connection to the upstream closed: {reason}");
        self.upstream_state.report_lost(LostConnection { worker: local.number });
    }
}

impl Worker {
    /// Starts to use a new connection to the upstream.
    pub(super) fn connect_upstream(&mut self, connection: UpstreamConnection) {
        let UpstreamConnection { socket, dialect } = connection;
        let Some(upstream) =
            self.upstream.as_mut().filter(|upstream| upstream.connection.is_none())
        else {
            return self.driver.close(socket);
        };
        upstream.generation = upstream.generation.wrapping_add(1);
        upstream.client.connect(dialect);
        upstream.connection =
            Some(PeerConnection::open(socket, None, upstream.connection_id(), &mut self.driver));
    }

    /// Handles the result of a receive from the upstream.
    pub(super) fn handle_upstream_received(
        &mut self,
        connection_id: ConnectionId,
        received: Received,
        more: bool,
    ) {
        let upstream = self.upstream.as_mut().expect("only the upstream connection has such IDs");
        let connection =
            upstream.connection.as_mut().expect("a connection stays until its receive has ended");
        let (client, at) = (&mut upstream.client, self.local.at);
        connection.handle_received(connection_id, received, more, &mut self.driver, |bytes| {
            client.handle_bytes(bytes, at);
            Ok(())
        });
    }

    /// Handles the completion of a send to the upstream.
    pub(super) fn handle_upstream_sent(
        &mut self,
        connection_id: ConnectionId,
        outgoing: Box<Outgoing>,
        result: Result<usize, i32>,
    ) {
        let upstream = self.upstream.as_mut().expect("only the upstream connection has such IDs");
        let connection =
            upstream.connection.as_mut().expect("a connection stays until its send has ended");
        connection.handle_sent(connection_id, outgoing, result, &mut self.driver);
    }

    /// Handles a fetch request from a session of another worker.
    pub(super) fn handle_fetch_request(&mut self, worker: u16, request: Box<FetchRequest>) {
        let upstream =
            self.upstream.as_mut().expect("fetches are only requested if there is an upstream");
        upstream.request((worker, request), &mut self.local);
    }

    /// Passes a completed fetch to the session of this worker that requested it.
    pub(super) fn handle_fetched(&mut self, request: &FetchRequest) {
        self.resume(ConnectionId::from_bits(request.session_id.0), |session, context, output| {
            session.handle_fetched(request, context, output)
        });
    }

    /// Does all work for the upstream in one turn.
    pub(super) fn poll_upstream(&mut self) {
        self.collect_requests();
        let Self { upstream: Some(upstream), local, .. } = self else { return };
        local.stop_fetching_unless_primary();
        upstream.poll_client(local);
        for (worker, request) in upstream.client.take_complete() {
            if worker == self.local.number {
                self.handle_fetched(&request);
            } else {
                self.local.outbox.send(worker, WorkerMessage::Fetched(request));
            }
        }
        // Sessions that have resumed may have requested more.
        self.collect_requests();
        let Self { upstream: Some(upstream), local, driver, .. } = self else { return };
        upstream.has_more |= upstream.client.has_complete();
        upstream.update_connection(local, driver);
    }

    /// Collects the fetch requests of this worker's sessions and sends each to the worker that owns
    /// its key.
    fn collect_requests(&mut self) {
        let Self { upstream: Some(upstream), local, .. } = self else { return };
        let Some(fetch_context) = &mut local.fetch_context else { return };
        for request in std::mem::take(&mut fetch_context.requests) {
            let ShardId(owner) = request.hash.shard(local.reader.shards());
            if owner == local.number {
                upstream.request((owner, request), local);
            } else {
                local.outbox.send(owner, WorkerMessage::Fetch(request));
            }
        }
    }
}

impl Local {
    /// Borrows the state that the upstream client needs.
    fn client_context(&mut self) -> ClientContext<'_> {
        let fetch_context = self.fetch_context.as_mut().expect("the node has an upstream");
        ClientContext {
            shard: &mut self.shard,
            reader: &self.reader,
            written: &mut fetch_context.written,
            refusal: self.gate.writes.refusal(),
            options: &self.shared.sessions.options,
            counters: &self.shared.workers[usize::from(self.number)],
            now: self.now,
            at: self.at,
        }
    }

    /// Stops using the upstream while the node is not a primary. Writes from other nodes are not
    /// recorded key by key, so a fetched value could replace a newer one.
    fn stop_fetching_unless_primary(&self) {
        let replicating = self.shared.replication.as_ref();
        if let Some(fetch_context) = &self.fetch_context
            && replicating.is_some_and(|replicating| replicating.role() != Role::Primary)
        {
            fetch_context.written.insert_all();
        }
    }
}
