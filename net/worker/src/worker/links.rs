//! The connections of a worker's replication links.
//!
//! The replication logic is in `net/replication`, which the simulator runs too. This module
//! connects it to sockets and to the other workers.

use std::mem;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Shard, Version};
use ringcache_replication::links::{LinkContext, LinkHost, LinkMessage, WorkerLinks};
use ringcache_replication::log_receiver::shard_job::LinkId;
use ringcache_replication::state::Replication;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::{Driver, Outgoing, Received};

use super::Local;
use super::message::{LinkPermit, NewLink, WorkerMessage, WorkerOutbox};
use super::peer_connection::PeerConnection;
use super::writes::{PendingOutcome, ReplicationGate};
use crate::endpoint::Endpoint;
use crate::limits::{LENT_PRIMARY_BYTES_MIN, LINK_YIELD_BACKOFF, LINK_YIELD_TIME_MAX};
use crate::mesh::loans::LoanTerms;
use crate::shared::WorkerShared;
use crate::tls::ends::EstablishedChannel;

/// All replication links of a worker with their connections.
pub(super) struct Links {
    state: WorkerLinks,
    connections: LinkConnections,
    /// The earliest time for [`Links::yield_core`].
    yield_at: Instant,
    /// The state of the shard at the last poll. `None`: the links have had an event since, or need
    /// every turn.
    rests_at: Option<ShardProgress>,
    polled_at: ShardProgress,
    /// When the links have work that no event announces.
    due: Option<Duration>,
    /// See [`WorkerLinks::allows_lending`]. The shard must also be large enough.
    pub allows_lending: bool,
}

/// What tells that a shard has news for its links.
type ShardProgress = (u64, Version);

#[inline]
fn progress_of(shard: &Shard) -> ShardProgress {
    (shard.changes(), shard.latest())
}

/// The connections of links, indexed like the links.
#[derive(Default)]
struct LinkConnections {
    open: Vec<Option<LinkConnection>>,
    /// Wraps a link's output while it is passed to the connection.
    scratch: Option<Box<Outgoing>>,
}

struct LinkConnection {
    connection: PeerConnection,
    /// Counts the link towards the limits of the replication port until it is closed.
    _permit: Option<LinkPermit>,
}

impl LinkConnections {
    fn find(&mut self, link: LinkId) -> &mut PeerConnection {
        let open = self.open[link.index as usize].as_mut();
        &mut open.expect("a link stays until its connection is closed").connection
    }

    fn insert(
        &mut self,
        link: LinkId,
        socket: OwnedFd,
        channel: Option<Box<dyn EstablishedChannel>>,
        admitted: Option<LinkPermit>,
        driver: &mut Driver,
    ) {
        let mut connection = PeerConnection::open(socket, channel, connection_id(link), driver);
        connection.zero_copy = Some(Rc::default());
        let place = link.index as usize;
        if place == self.open.len() {
            self.open.push(None);
        }
        self.open[place] = Some(LinkConnection { connection, _permit: admitted });
    }
}

fn connection_id(link: LinkId) -> ConnectionId {
    Endpoint::Link(link.index).id(link.generation)
}

/// Gives the links access to the worker's driver and to its queues to other workers.
struct LinkAccess<'a> {
    connections: &'a mut LinkConnections,
    driver: &'a mut Driver,
    outbox: &'a mut WorkerOutbox,
    shared: &'a WorkerShared,
    number: u16,
}

impl LinkHost for LinkAccess<'_> {
    fn transfer(
        &mut self,
        link: LinkId,
        output: &mut SendBuffer,
        is_full: bool,
    ) -> Result<bool, String> {
        let mut scratch = self.connections.scratch.take().unwrap_or_default();
        let (id, connection) = (connection_id(link), self.connections.find(link));
        connection.apply_backpressure(id, is_full, self.driver);
        mem::swap(&mut scratch.output, output);
        connection.send(id, &mut scratch, self.driver);
        // The connection accepts nothing while it is still sending earlier output.
        mem::swap(&mut scratch.output, output);
        let result = match connection.close_reason() {
            Some(reason) => Err(reason.to_owned()),
            None => Ok(connection.has_sent_all() && output.is_empty()),
        };
        self.connections.scratch = Some(scratch);
        result
    }

    fn close(&mut self, link: LinkId) -> bool {
        let connection = self.connections.find(link);
        if !connection.is_closing() {
            connection.start_closing("closed by this node".to_owned());
        }
        if !connection.cancel_requests(connection_id(link), self.driver) {
            return false;
        }
        let open = self.connections.open[link.index as usize].take().expect("it was found");
        open.connection.close(self.driver);
        true
    }

    fn send(&mut self, worker: u16, message: LinkMessage) {
        self.outbox.send(worker, WorkerMessage::Link(message));
    }

    fn note_full_copy(&mut self) {
        // Records removed by the copy are not written to the log, so incremental backups must start
        // a new history.
        self.shared.backups.renew_history();
    }

    fn log_needed_after(&self) -> Option<Version> {
        self.shared.backups.followed(self.number)
    }
}

impl Links {
    pub fn new(replication: Arc<Replication>) -> Self {
        Self {
            state: WorkerLinks::new(replication),
            connections: LinkConnections::default(),
            yield_at: Instant::now(),
            rests_at: None,
            due: None,
            polled_at: ShardProgress::default(),
            allows_lending: false,
        }
    }

    /// Whether there is work that does not wait for an event.
    #[inline]
    pub fn has_work(&self) -> bool {
        self.rests_at.is_none() && self.state.has_more()
    }

    /// Whether this turn must call [`Links::poll`].
    #[inline]
    pub fn is_due(&self, local: &Local) -> bool {
        !local.is_routine
            || self.rests_at != Some(progress_of(&local.shard))
            || local.gate.writes.has_waiting()
            || self.due.is_some_and(|due| due <= local.at)
    }

    /// Notes what the poll has left, also in the `terms` for borrowers of the shard.
    pub fn end_poll(&mut self, local: &Local, terms: Option<&mut LoanTerms>) {
        let Local { shard, gate, shared, at, .. } = local;
        let may_rest = gate.writes.refusal().is_none()
            && !self.state.has_more()
            && !self.state.delays_writers(*at)
            && self.state.has_only_replicas();
        self.rests_at = may_rest.then_some(self.polled_at);
        self.due = self.state.next_timeout(*at).map(|timeout| *at + timeout);
        let Some(terms) = terms else { return };
        let share = shared.engine.memory_limit() / shared.workers.len() as u64;
        self.allows_lending =
            share >= LENT_PRIMARY_BYTES_MIN && self.state.allows_lending(&gate.writes, shard);
        terms.idle_links.clear();
        terms.idle_links.extend(self.state.idle_links(shard).cloned());
        terms.holds_fills = self.state.holds_fills(shard);
    }

    /// The time until there is such work.
    #[inline]
    pub fn next_timeout(&self, at: Duration) -> Option<Duration> {
        self.due.map(|due| due.saturating_sub(at))
    }

    /// Lets other threads run during a copy. A worker that copies never sleeps, so clients and
    /// nodes on its core would wait for a whole time slice. If a thread keeps the core for long,
    /// the worker stops yielding for a while, because its own clients would wait instead.
    pub fn yield_core(&mut self) {
        let Some(began) = self.has_work().then(Instant::now).filter(|now| *now >= self.yield_at)
        else {
            return;
        };
        std::thread::yield_now();
        let elapsed = began.elapsed();
        if elapsed > LINK_YIELD_TIME_MAX {
            self.yield_at = began + elapsed * LINK_YIELD_BACKOFF;
        }
    }

    /// Whether records from other nodes wait to be installed.
    pub fn has_jobs(&self) -> bool {
        self.state.has_jobs()
    }

    /// See [`WorkerLinks::delays_writers`].
    #[inline]
    pub fn delays_writers(&self, at: Duration) -> bool {
        self.rests_at.is_none() && self.state.delays_writers(at)
    }

    /// See [`WorkerLinks::delays_restore`].
    pub fn delays_restore(&self, local: &Local) -> bool {
        self.state.delays_restore(&local.shard, local.reader.has_flash())
    }

    /// See [`WorkerLinks::delays_stop`].
    pub fn delays_stop(&self) -> Option<u64> {
        self.state.delays_stop()
    }

    /// Calls `call` with the links and their context.
    fn with_context<T>(
        &mut self,
        local: &mut Local,
        driver: &mut Driver,
        call: impl FnOnce(&mut WorkerLinks, &mut ReplicationGate, &mut LinkContext<'_>) -> T,
    ) -> T {
        let Self { state, connections, .. } = self;
        let moment = local.moment();
        let Local { shard, reader, outbox, shared, number, gate, .. } = local;
        let mut host = LinkAccess { connections, driver, outbox, shared, number: *number };
        call(state, gate, &mut LinkContext { shard, reader, host: &mut host, moment })
    }

    /// Opens a link whose handshake is complete.
    pub fn open(&mut self, new: NewLink, local: &Local, driver: &mut Driver) {
        let NewLink { socket, channel, admitted, link } = new;
        match self.state.open(link, local.shard.id(), local.value_bytes_max(), local.moment()) {
            Some(link) => self.connections.insert(link, socket, channel, admitted, driver),
            None => driver.close(socket),
        }
    }

    /// Handles the result of a receive on a link.
    pub fn handle_received(
        &mut self,
        link: LinkId,
        received: Received,
        more: bool,
        local: &Local,
        driver: &mut Driver,
    ) {
        self.rests_at = None;
        let connection = self.connections.find(link);
        connection.handle_received(connection_id(link), received, more, driver, |bytes| {
            self.state.handle_bytes(link, bytes, local.moment());
            Ok(())
        });
        if let Some(reason) = connection.close_reason() {
            self.state.handle_failure(link, reason);
        }
    }

    /// Handles the completion of a send on a link.
    pub fn handle_sent(
        &mut self,
        link: LinkId,
        outgoing: Box<Outgoing>,
        result: Result<usize, i32>,
        local: &Local,
        driver: &mut Driver,
    ) {
        self.rests_at = None;
        let connection = self.connections.find(link);
        connection.handle_sent(connection_id(link), outgoing, result, driver);
        let saved = connection.zero_copy.as_ref().map_or(0, |state| state.take_saved_bytes());
        local.counters().zero_copy_bytes.add(saved);
        if let Some(reason) = connection.close_reason() {
            self.state.handle_failure(link, reason);
        }
    }

    /// Handles a message from the links of another worker.
    pub fn handle_message(
        &mut self,
        worker: u16,
        message: LinkMessage,
        local: &mut Local,
        driver: &mut Driver,
    ) {
        self.with_context(local, driver, |links, _, context| {
            links.handle_message(worker, message, context);
        });
    }

    /// Does all work of the links for one turn. Call [`Links::next_reply`] afterwards, and then
    /// [`Links::end_poll`]. `may_lag`: no client reads from replicas.
    pub fn poll(&mut self, may_lag: bool, local: &mut Local, driver: &mut Driver) {
        // Jobs and the records of sources change a shard in more ways than writes do.
        local.is_routine &= self.state.has_only_replicas();
        self.state.may_hold_fills = may_lag && local.is_routine;
        let turn_bytes = local.link_turn_bytes();
        self.with_context(local, driver, |links, gate, context| {
            links.poll(&mut gate.writes, context, turn_bytes);
        });
        local.received_bytes = 0;
        self.polled_at = progress_of(&local.shard);
    }

    /// The next reply that replicas have acknowledged, or that has waited too long for them.
    pub fn next_reply(&mut self, local: &mut Local, driver: &mut Driver) -> Option<PendingOutcome> {
        let (mut reply, is_in_doubt) =
            self.with_context(local, driver, |links, gate, context| {
                links.next_reply(&mut gate.writes, context)
            })?;
        if is_in_doubt {
            local.counters().writes_in_doubt.add(reply.mark_in_doubt());
        }
        Some(reply)
    }

    /// Closes the links to replicas, to sources or both.
    pub fn close(&mut self, to_replicas: bool, to_sources: bool) {
        self.state.close(to_replicas, to_sources);
    }

    /// Closes the links to sources during shutdown.
    pub fn start_shutdown(&mut self, local: &mut Local, driver: &mut Driver) {
        self.with_context(local, driver, |links, _, context| links.start_shutdown(context.host));
    }
}
