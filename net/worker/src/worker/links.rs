//! The connections of a worker's replication links.
//!
//! The replication logic is in `net/replication`, which the simulator runs too. This module
//! connects it to sockets and to the other workers.

use std::mem;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use ringcache_engine::Version;
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_replication::links::{LinkContext, LinkHost, LinkMessage, WorkerLinks};
use ringcache_replication::log_receiver::shard_job::LinkId;
use ringcache_replication::state::Replication;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::{Driver, Outgoing, Received};

use super::message::{LinkPermit, NewLink, WorkerMessage, WorkerOutbox};
use super::peer_connection::PeerConnection;
use super::writes::ReplicationGate;
use super::{Local, Worker};
use crate::limits::{LINK_YIELD_BACKOFF, LINK_YIELD_TIME_MAX};
use crate::shared::WorkerShared;
use crate::tls::ends::EstablishedChannel;

/// All replication links of a worker with their connections.
pub struct Links {
    state: WorkerLinks,
    connections: LinkConnections,
    /// The earliest time for [`Links::yield_core`].
    yield_at: Instant,
}

/// The connections of links, indexed like the links.
#[derive(Default)]
struct LinkConnections {
    open: Vec<Option<LinkConnection>>,
    /// Wraps a link's output while it is passed to the connection.
    scratch: Box<Outgoing>,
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
    ConnectionId::of_link(link.index, link.generation)
}

fn link_id(connection_id: ConnectionId) -> LinkId {
    let index = connection_id.link_index().expect("only links have such IDs");
    LinkId { index, generation: connection_id.generation }
}

/// Gives the links access to the worker's ring and to its queues to other workers.
struct Host<'a> {
    connections: &'a mut LinkConnections,
    driver: &'a mut Driver,
    outbox: &'a mut WorkerOutbox,
    shared: &'a WorkerShared,
    number: u16,
}

impl LinkHost for Host<'_> {
    fn transfer(
        &mut self,
        link: LinkId,
        output: &mut SendBuffer,
        is_full: bool,
    ) -> Result<bool, String> {
        let mut scratch = mem::take(&mut self.connections.scratch);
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
        self.connections.scratch = scratch;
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
        }
    }

    /// Whether there is work that does not wait for an event.
    pub fn has_more(&self) -> bool {
        self.state.has_more()
    }

    /// Lets other threads run during a copy. A worker that copies never sleeps, so clients and
    /// nodes on its core would wait for a whole time slice. If a thread keeps the core for long,
    /// the worker stops yielding for a while, because its own clients would wait instead.
    pub fn yield_core(&mut self) {
        let Some(began) = self.has_more().then(Instant::now).filter(|now| *now >= self.yield_at)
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

    /// Whether the links allow the node to exit.
    pub fn may_stop(&self) -> bool {
        self.state.may_stop()
    }
}

impl Worker {
    /// Calls `call` with the links and their context. Returns `None` if the node does not
    /// replicate.
    fn with_links<T>(
        &mut self,
        call: impl FnOnce(&mut WorkerLinks, &mut ReplicationGate, &mut LinkContext<'_>) -> T,
    ) -> Option<T> {
        let Self { links: Some(links), local, driver, .. } = self else { return None };
        let Links { state, connections, .. } = &mut **links;
        let moment = local.moment();
        let Local { shard, reader, outbox, shared, number, gate, .. } = local;
        let mut host = Host { connections, driver, outbox, shared, number: *number };
        Some(call(state, gate, &mut LinkContext { shard, reader, host: &mut host, moment }))
    }

    /// Opens a link whose handshake is complete.
    pub(super) fn open_link(&mut self, new: NewLink) {
        let NewLink { socket, channel, admitted, link } = new;
        let (shard, moment) = (self.local.shard.id(), self.local.moment());
        let value_bytes_max = self.local.value_bytes_max();
        let links = self.links.as_mut().expect("only replicating nodes have links");
        match links.state.open(link, shard, value_bytes_max, moment) {
            Some(link) => {
                links.connections.insert(link, socket, channel, admitted, &mut self.driver)
            }
            None => self.driver.close(socket),
        }
    }

    /// Handles the result of a receive on a link.
    pub(super) fn handle_link_received(
        &mut self,
        connection_id: ConnectionId,
        received: Received,
        more: bool,
    ) {
        let moment = self.local.moment();
        let Links { state, connections, .. } =
            &mut **self.links.as_mut().expect("only links have such IDs");
        let link = link_id(connection_id);
        let connection = connections.find(link);
        connection.handle_received(connection_id, received, more, &mut self.driver, |bytes| {
            state.handle_bytes(link, bytes, moment);
            Ok(())
        });
        if let Some(reason) = connection.close_reason() {
            state.handle_failure(link, reason);
        }
    }

    /// Handles the completion of a send on a link.
    pub(super) fn handle_link_sent(
        &mut self,
        connection_id: ConnectionId,
        outgoing: Box<Outgoing>,
        result: Result<usize, i32>,
    ) {
        let Links { state, connections, .. } =
            &mut **self.links.as_mut().expect("only links have such IDs");
        let link = link_id(connection_id);
        let connection = connections.find(link);
        connection.handle_sent(connection_id, outgoing, result, &mut self.driver);
        let saved = connection.zero_copy.as_ref().map_or(0, |state| state.take_saved_bytes());
        self.local.counters().zero_copy_bytes.add(saved);
        if let Some(reason) = connection.close_reason() {
            state.handle_failure(link, reason);
        }
    }

    /// Handles a message from the links of another worker.
    pub(super) fn handle_link_message(&mut self, worker: u16, message: LinkMessage) {
        self.with_links(|links, _, context| links.handle_message(worker, message, context));
    }

    /// Does all work of the links for one turn, and sends the replies that replicas have
    /// acknowledged.
    pub(super) fn poll_links(&mut self) {
        let turn_bytes = self.local.link_turn_bytes();
        self.with_links(|links, gate, context| links.poll(&mut gate.writes, context, turn_bytes));
        self.local.received_bytes = 0;
        let next = |worker: &mut Self| {
            worker
                .with_links(|links, gate, context| links.next_reply(&mut gate.writes, context))
                .flatten()
        };
        while let Some((reply, in_doubt)) = next(self) {
            self.send_delayed(reply, in_doubt);
        }
    }

    /// Closes the links to replicas, to sources or both.
    pub(super) fn close_links(&mut self, to_replicas: bool, to_sources: bool) {
        if let Some(links) = &mut self.links {
            links.state.close(to_replicas, to_sources);
        }
    }

    /// Closes the links to sources during shutdown.
    pub(super) fn close_source_links(&mut self) {
        self.with_links(|links, _, context| links.start_shutdown(context.host));
    }
}
