//! The lifecycle of a client connection: open, receive, pause, drain, close. Received bytes enter
//! the session here.

use std::os::fd::{AsRawFd, OwnedFd};

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Outcome, ShardId};
use ringcache_protocol::context::SessionContext;
use ringcache_protocol::dump::DumpStep;
use ringcache_protocol::observe::events::CloseReason;
use ringcache_protocol::session::{Session, SessionProgress};
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::Received;

use super::Worker;
use super::connections::{Connection, Phase, Receiving};
use super::fairness::{Backlog, count_work};
use crate::clients::ClientState;
use crate::limits::{HELD_BYTES_MAX, RESUME_WORK_MIN};
use crate::options::ListenerSettings;

impl Worker {
    /// Opens a new connection, which is already counted in the list of clients.
    pub(super) fn open(&mut self, socket: OwnedFd, settings: ListenerSettings) {
        if let Some(connection_id) = self.register(socket, settings) {
            self.adjust_receiving(connection_id);
        }
    }

    /// Registers a new connection. Returns `None` and closes it if the node is shutting down.
    pub(super) fn register(
        &mut self,
        socket: OwnedFd,
        settings: ListenerSettings,
    ) -> Option<ConnectionId> {
        if self.shutdown.is_some() {
            self.local.shared.clients.unassign(self.local.number);
            self.driver.close(socket);
            return None;
        }
        let connection_id = self.connections.reserve();
        let (number, seconds) = (self.local.number, self.local.now.seconds.0);
        let client = self.local.shared.clients.add(
            number,
            connection_id.connection,
            socket.as_raw_fd(),
            seconds,
        );
        self.note_open(&socket);
        self.connections.insert(connection_id, Connection::new(socket, settings, client));
        self.local.counters().curr_connections.add(1);
        self.local.counters().total_connections.add(1);
        tracing::debug!(
            worker = number,
            connection = connection_id.connection,
            "connection opened"
        );
        Some(connection_id)
    }

    /// Handles the result of a receive on a connection.
    pub(super) fn handle_received(
        &mut self,
        connection_id: ConnectionId,
        received: Received,
        more: bool,
    ) {
        if connection_id.is_peer() {
            return match (connection_id.link_index(), connection_id.forward_index()) {
                (Some(_), _) => self.handle_link_received(connection_id, received, more),
                (_, Some(_)) => self.handle_forward_received(connection_id, received, more),
                _ => self.handle_upstream_received(connection_id, received, more),
            };
        }
        if let Some(connection) = self.connections.find(connection_id)
            && !more
        {
            connection.receiving = Receiving::Off;
        }
        match received {
            Received::Bytes(chunk) => {
                self.local.received_at = self.local.at;
                let bytes = self.driver.bytes(&chunk).len();
                self.local.received_bytes += bytes;
                self.note_transferred(connection_id, bytes);
                self.pass_to_session(connection_id, &chunk);
                self.driver.release(chunk);
            }
            Received::End => self.end_input(connection_id),
            Received::NoBuffer => tracing::trace!("no receive buffer available"),
            Received::Canceled => {}
            Received::Broken(number) => {
                tracing::debug!(connection = connection_id.connection, number, "connection failed");
                self.close(connection_id, CloseReason::Error);
            }
        }
        self.adjust_receiving(connection_id);
        self.close_if_done(connection_id);
    }

    fn pass_to_session(
        &mut self,
        connection_id: ConnectionId,
        chunk: &ringcache_uring::driver::Chunk,
    ) {
        let (reserved, is_crowded) = (self.reserved_output(), self.is_crowded());
        let Some(connection) =
            self.connections.find(connection_id).filter(|c| c.phase == Phase::Open)
        else {
            return;
        };
        if connection.tls.is_some() {
            return self.handle_encrypted(connection_id, chunk);
        }
        let bytes = self.driver.bytes(chunk);
        connection.client.mark_active(self.local.now.seconds.0);
        connection.client.mark(ClientState::Executing);
        connection.held_bytes += bytes.len();
        self.latency.note_input(&mut connection.timing, &connection.session, bytes);
        connection.note_received(self.local.counters().turns.value() as u32, bytes.len());
        self.local.counters().bytes_read.add(bytes.len() as u64);
        let mut outgoing = connection.output.take().unwrap_or_else(|| self.spare.take());
        outgoing.output.reserved = reserved;
        let progress = if connection.must_wait(is_crowded, bytes.len()) {
            connection.session.postpone(bytes)
        } else {
            let before = Backlog::new(&connection.session, &outgoing, bytes.len());
            let mut context = self.local.context(connection_id);
            let progress =
                connection.session.handle_bytes(bytes, &mut context, &mut outgoing.output);
            self.schedule.turn_work += count_work(connection, &outgoing, &before);
            progress
        };
        connection.output = Some(outgoing);
        self.update_connection(connection_id, progress);
    }

    /// Passes the outcome of a write to the session that sent it.
    pub(super) fn handle_outcome(
        &mut self,
        connection_id: ConnectionId,
        shard: ShardId,
        outcome: &Outcome,
    ) {
        if connection_id.is_request() {
            return match (connection_id.datagram_index(), connection_id.relay_index()) {
                (Some(index), _) => {
                    self.handle_datagram_outcome(index, connection_id, shard, outcome)
                }
                (_, index) => {
                    let index = index.expect("it is not a datagram");
                    self.handle_relay_outcome(index, connection_id, shard, outcome);
                }
            };
        }
        self.resume(connection_id, |session, context, output| {
            session.handle_outcome(shard, outcome, context, output)
        });
    }

    /// Returns a dump step, which another worker has run, to its session.
    pub(super) fn handle_step(&mut self, connection_id: ConnectionId, step: Box<DumpStep>) {
        self.resume(connection_id, |session, context, output| {
            session.handle_step(step, context, output)
        });
    }

    /// Resumes sessions that waited for space in their output.
    pub(super) fn resume_sessions(&mut self) {
        let mut resume = std::mem::take(&mut self.schedule.resume);
        let mut at = 0;
        // Resume at least one, because new requests alone could use up the output of every turn.
        while at < resume.len() && (at == 0 || !self.has_worked_enough()) {
            let connection_id = resume[at];
            at += 1;
            if let Some(connection) = self.connections.find(connection_id) {
                connection.is_queued_to_resume = false;
            }
            let work = self.schedule.turn_work;
            self.resume(connection_id, |session, context, output| {
                session.handle_resume(context, output)
            });
            self.schedule.turn_work = self.schedule.turn_work.max(work + RESUME_WORK_MIN);
            // Waiting in the queue does not count as silence.
            self.reset_silence(connection_id);
        }
        // Sessions that were queued in the meantime are resumed in the next turn.
        resume.drain(..at);
        resume.append(&mut self.schedule.resume);
        self.schedule.resume = resume;
    }

    /// Calls `call` with the session of a connection, unless it is closing, and with an output to
    /// write to.
    pub(super) fn resume<F>(&mut self, connection_id: ConnectionId, call: F)
    where
        F: FnOnce(&mut Session, &mut SessionContext<'_>, &mut SendBuffer) -> SessionProgress,
    {
        let reserved = self.reserved_output();
        let Some(connection) =
            self.connections.find(connection_id).filter(|c| c.phase < Phase::Closing)
        else {
            return;
        };
        let mut outgoing = connection.output.take().unwrap_or_else(|| self.spare.take());
        outgoing.output.reserved = reserved;
        connection.client.mark(ClientState::Executing);
        let before = Backlog::new(&connection.session, &outgoing, 0);
        let progress = call(
            &mut connection.session,
            &mut self.local.context(connection_id),
            &mut outgoing.output,
        );
        self.schedule.turn_work += count_work(connection, &outgoing, &before);
        connection.output = Some(outgoing);
        self.update_connection(connection_id, progress);
        self.adjust_receiving(connection_id);
        self.close_if_done(connection_id);
    }

    /// Updates the connection after a call into its session: its phase, sends, receives and memory.
    pub(super) fn update_connection(
        &mut self,
        connection_id: ConnectionId,
        progress: SessionProgress,
    ) {
        let connection = self.connections.find(connection_id).expect("the caller has just used it");
        if let Some(outgoing) = connection.output.take_if(|outgoing| outgoing.output.is_empty()) {
            self.spare.put(outgoing);
        }
        connection.is_paused = progress == SessionProgress::Hold;
        if progress == SessionProgress::WaitForMemory {
            connection.waits_for_memory = true;
            if !std::mem::replace(&mut connection.is_queued_for_memory, true) {
                self.memory.starving.push_back(connection_id);
            }
        }
        // A watcher's input is discarded. Receiving continues so that the end of the connection is
        // noticed.
        if !connection.is_paused || connection.session.is_watching() {
            connection.held_bytes = 0;
        }
        let resumes = matches!(progress, SessionProgress::Hold | SessionProgress::WaitForMemory)
            && !connection.session.is_watching();
        if progress == SessionProgress::Close || (!resumes && connection.phase == Phase::Ended) {
            connection.phase = connection.phase.max(Phase::Draining);
        }
        connection.client.mark(connection.state());
        self.queue_send(connection_id);
        self.queue_resume(connection_id);
        self.suspend_long_request(connection_id);
        self.account(connection_id);
    }

    /// Handles the end of the input: the session executes what it has buffered, its replies are
    /// sent, and then the connection is closed.
    pub(super) fn end_input(&mut self, connection_id: ConnectionId) {
        let Some(connection) = self.connections.find(connection_id) else { return };
        let resumes = (connection.is_paused || connection.is_queued_for_memory)
            && !connection.session.is_watching();
        let end = if resumes { Phase::Ended } else { Phase::Draining };
        connection.phase = connection.phase.max(end);
        self.adjust_receiving(connection_id);
        self.close_if_done(connection_id);
    }

    /// Starts or stops receiving, depending on whether the session accepts input. A paused session
    /// still receives up to `HELD_BYTES_MAX`, because stopping costs two io_uring requests and most
    /// pauses are short.
    pub(super) fn adjust_receiving(&mut self, connection_id: ConnectionId) {
        let lacks_buffers = self.lacks_buffers();
        let held_bytes_max = if lacks_buffers { 1 } else { HELD_BYTES_MAX };
        let Some(connection) = self.connections.find(connection_id) else { return };
        let is_full = connection.is_paused && connection.held_bytes >= held_bytes_max;
        let is_wanted = connection.phase == Phase::Open && !is_full && !connection.waits_for_memory;
        match connection.receiving {
            Receiving::Off if is_wanted => self.receive(connection_id),
            Receiving::On
                if !is_wanted
                    || connection.can_receive_directly()
                    || connection.needs_receive_limit(lacks_buffers) =>
            {
                self.driver.stop_receiving(connection_id);
                connection.receiving = Receiving::Stopping;
            }
            Receiving::Value(request) if !is_wanted => {
                self.driver.stop_receiving_value(request);
                connection.receiving = Receiving::Stopping;
            }
            _ => {}
        }
    }

    /// Closes a connection that has ended and has sent all its replies.
    pub(super) fn close_if_done(&mut self, connection_id: ConnectionId) {
        let end = if self.shutdown.is_some() { CloseReason::Shutdown } else { CloseReason::Normal };
        let Some(connection) = self.connections.find(connection_id) else { return };
        match connection.phase {
            Phase::Draining if connection.is_drained() => {
                let reason = connection.close_reason().unwrap_or(end);
                self.close(connection_id, reason);
            }
            // The reason was reported when the connection started to close.
            Phase::Closing => self.close(connection_id, end),
            _ => {}
        }
    }

    /// Closes a connection in any phase. The socket and the table entry stay until the kernel has
    /// completed every request, so that no request can affect a new connection that reuses them.
    pub(super) fn close(&mut self, connection_id: ConnectionId, reason: CloseReason) {
        let Some(connection) = self.connections.find(connection_id) else { return };
        if connection.phase != Phase::Closing {
            connection.phase = Phase::Closing;
            if let Some(send_in_flight) = connection.send_in_flight {
                self.driver.stop_sending(connection_id, send_in_flight);
            }
            self.note_close(connection_id, reason);
        }
        let connection = self.connections.find(connection_id).expect("found above");
        if let Some(outgoing) = connection.output.take() {
            self.spare.put(outgoing);
        }
        if !connection.is_quiescent() {
            return self.adjust_receiving(connection_id);
        }
        self.forget_held(connection_id);
        let mut connection = self.connections.remove(connection_id).expect("found above");
        if let Some(tls) = &mut connection.tls {
            tls.send_close_notify(&connection.socket);
        }
        self.local.shared.clients.remove(self.local.number, connection_id.connection);
        self.local.counters().curr_connections.sub(1);
        tracing::debug!(
            worker = self.local.number,
            connection = connection_id.connection,
            "connection closed"
        );
        self.driver.close(connection.socket);
    }
}
