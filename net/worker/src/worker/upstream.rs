//! Runs a worker's connection to the upstream, and forwards fetch requests and their results
//! between workers.
//!
//! The protocol and its policy are in `upstream/`; this module does the I/O. The fetch requests of
//! sessions are collected once per turn, after the requests of clients, so that they are sent in
//! the same system call.

use std::sync::Arc;
use std::time::Duration;

use ringcache_engine::ShardId;
use ringcache_replication::role::Role;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::{Driver, Outgoing, Received};

use super::Local;
use super::message::WorkerMessage;
use super::peer_connection::PeerConnection;
use crate::endpoint::Endpoint;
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
    pub fn has_work(&self) -> bool {
        self.has_more
    }

    /// Time until the next timeout.
    pub fn next_timeout(&self, at: Duration) -> Option<Duration> {
        self.client.next_timeout(at)
    }

    fn connection_id(&self) -> ConnectionId {
        Endpoint::Upstream.id(self.generation)
    }

    /// Starts a fetch for a key of this worker's shard.
    pub fn request(&mut self, waiting: FetchWaiter, local: &mut Local) {
        self.client.request(waiting, &mut client_context(local), &mut self.output.output.bytes);
    }

    /// Runs the client for this turn, and starts to close a connection that has failed.
    fn poll_client(&mut self, local: &mut Local) {
        let mut context = client_context(local);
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

    /// Starts to use a new connection to the upstream.
    pub fn connect(&mut self, new: UpstreamConnection, driver: &mut Driver) {
        if self.connection.is_some() {
            return driver.close(new.socket);
        }
        self.generation = self.generation.wrapping_add(1);
        self.client.connect(new.dialect);
        self.connection =
            Some(PeerConnection::open(new.socket, None, self.connection_id(), driver));
    }

    /// Handles the result of a receive from the upstream.
    pub fn handle_received(
        &mut self,
        received: Received,
        more: bool,
        local: &Local,
        driver: &mut Driver,
    ) {
        let connection_id = self.connection_id();
        let connection = self.connection.as_mut().expect("it stays until its receive has ended");
        connection.handle_received(connection_id, received, more, driver, |bytes| {
            self.client.handle_bytes(bytes, local.at);
            Ok(())
        });
    }

    /// Handles the completion of a send to the upstream.
    pub fn handle_sent(
        &mut self,
        outgoing: Box<Outgoing>,
        result: Result<usize, i32>,
        driver: &mut Driver,
    ) {
        let connection_id = self.connection_id();
        let connection = self.connection.as_mut().expect("it stays until its send has ended");
        connection.handle_sent(connection_id, outgoing, result, driver);
    }

    /// Runs the client for one turn. Returns the completed fetches of this worker's sessions; pass
    /// them on, and then call [`WorkerUpstream::end_turn`].
    pub fn poll(&mut self, local: &mut Local) -> Vec<FetchWaiter> {
        self.collect_requests(local);
        stop_fetching_unless_primary(local);
        self.poll_client(local);
        let mut complete = self.client.take_complete();
        let number = local.number;
        for (worker, request) in complete.extract_if(.., |(worker, _)| *worker != number) {
            local.outbox.send(worker, WorkerMessage::Fetched(request));
        }
        complete
    }

    /// Sends the requests of this turn, including those of sessions that have just resumed.
    pub fn end_turn(&mut self, local: &mut Local, driver: &mut Driver) {
        self.collect_requests(local);
        self.has_more |= self.client.has_complete();
        self.update_connection(local, driver);
    }

    /// Collects the fetch requests of this worker's sessions and sends each to the worker that owns
    /// its key.
    fn collect_requests(&mut self, local: &mut Local) {
        let Some(fetch_context) = &mut local.fetch_context else { return };
        for request in std::mem::take(&mut fetch_context.requests) {
            let ShardId(owner) = request.hash.shard(local.reader.shards());
            if owner == local.number {
                self.request((owner, request), local);
            } else {
                local.outbox.send(owner, WorkerMessage::Fetch(request));
            }
        }
    }
}

/// Borrows the state that the upstream client needs.
fn client_context(local: &mut Local) -> ClientContext<'_> {
    let fetch_context = local.fetch_context.as_mut().expect("the node has an upstream");
    ClientContext {
        shard: &mut local.shard,
        reader: &local.reader,
        written: &mut fetch_context.written,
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
