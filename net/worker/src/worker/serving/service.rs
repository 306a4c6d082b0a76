//! The steps of serving one client connection: receive, execute, send, close. Received bytes enter
//! the session here.

use std::os::fd::AsFd;

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_protocol::context::SessionContext;
use ringcache_protocol::observe::events::CloseReason;
use ringcache_protocol::session::{Session, SessionProgress};
use ringcache_uring::driver::{Chunk, Driver, Outgoing, Received, ReceivedValue};
use ringcache_uring::sys;

use super::connections::{Connection, Phase, Receiving, SpareOutputs};
use super::fairness::{Backlog, Schedule};
use super::latency::LatencySampler;
use super::memory::{HeldMemory, MemoryAccount};
use super::tls;
use crate::clients::ClientState;
use crate::limits::{HELD_BYTES_MAX, OUTPUT_BYTES_SHORT, TURN_WORK_MAX};
use crate::socket_memory::SocketGauge;
use crate::tls::ChannelError;
use crate::worker::{Host, observing};

/// Serves one connection at a time, with the state that all connections of a worker share. Call
/// [`Service::settle`] after each step.
#[derive(Default)]
pub struct Service {
    pub schedule: Schedule,
    pub memory: MemoryAccount,
    pub latency: LatencySampler,
    pub sockets: SocketGauge,
    spare: SpareOutputs,
}

impl Service {
    /// Whether this turn has no more time for heavy clients.
    #[inline]
    pub fn has_worked_enough(&self) -> bool {
        self.schedule.turn_work > TURN_WORK_MAX || self.memory.has_replied_enough()
    }

    /// Whether a client's new requests must wait: it is heavy, and others are already waiting or
    /// the turn's limit is reached.
    #[inline]
    fn must_wait(&self, connection: &Connection, received_bytes: usize) -> bool {
        (!self.schedule.resume.is_empty() || self.has_worked_enough())
            && !connection
                .recent_work
                .stays_light(connection.session.unread_bytes() + received_bytes)
            && connection.session.upload_missing() == 0
    }

    #[inline]
    pub fn handle_received(
        &mut self,
        connection: &mut Connection,
        received: Received,
        more: bool,
        host: &mut Host<'_>,
    ) {
        if !more {
            connection.receiving = Receiving::Off;
        }
        match received {
            Received::Bytes(chunk) => {
                let bytes = host.driver.bytes(&chunk).len();
                host.local.note_request_bytes(bytes);
                self.memory.note_transferred(connection, bytes);
                match (connection.phase, &connection.tls) {
                    (Phase::Open, None) => self.execute(connection, &chunk, host),
                    (Phase::Open, Some(_)) => self.decrypt_and_execute(connection, &chunk, host),
                    _ => {}
                }
                host.driver.release(chunk);
            }
            Received::End => connection.end_input(),
            Received::NoBuffer => tracing::trace!("no receive buffer available"),
            Received::Canceled => {}
            Received::Broken(number) => self.fail(connection, number, host),
        }
    }

    #[inline]
    fn execute(&mut self, connection: &mut Connection, chunk: &Chunk, host: &mut Host<'_>) {
        let (bytes, counters) = (host.driver.bytes(chunk), host.local.counters());
        connection.client.mark_active(host.local.now.seconds.0);
        connection.held_bytes += bytes.len();
        self.latency.note_input(&mut connection.timing, &connection.session, bytes);
        let value_bytes = connection.session.value_bytes_in(bytes);
        connection.pace.note_received(counters.turns.value() as u32, bytes.len(), value_bytes);
        counters.bytes_read.add(bytes.len() as u64);
        let mut outgoing = self.take_output(connection);
        // Postponing values would copy them, which is all that executing them costs.
        let progress = if self.must_wait(connection, bytes.len()) && value_bytes < bytes.len() {
            connection.session.postpone(bytes)
        } else {
            let before =
                Backlog::new(&connection.session, &outgoing, bytes.len()).with_values(value_bytes);
            let context = &mut host.local.context(connection.id, host.cluster.as_deref_mut());
            let progress = connection.session.handle_bytes(bytes, context, &mut outgoing.output);
            self.schedule.count_work(connection, &outgoing, &before);
            progress
        };
        self.update(connection, outgoing, progress, host);
    }

    #[inline(never)]
    fn decrypt_and_execute(
        &mut self,
        connection: &mut Connection,
        chunk: &Chunk,
        host: &mut Host<'_>,
    ) {
        let must_wait = self.must_wait(connection, host.driver.bytes(chunk).len());
        let mut outgoing = self.take_output(connection);
        let Connection { id, session, tls, timing, is_paused, .. } = connection;
        let tls = tls.as_mut().expect("the caller has checked that it is encrypted");
        let mut before = Backlog::new(session, &outgoing, 0);
        let context = &mut host.local.context(*id, host.cluster.as_deref_mut());
        let mut progress =
            if *is_paused { SessionProgress::Hold } else { SessionProgress::Receive };
        // The limit on requests applies to all data of one receive, not to each TLS record.
        let joins_records = context.shared.options.requests_limit != u32::MAX;
        let (bytes, result) = tls.decrypt(host.driver.bytes_mut(chunk), joins_records, |plain| {
            self.latency.note_input(timing, session, plain);
            progress = match must_wait {
                true => session.postpone(plain),
                false => session.handle_bytes(plain, context, &mut outgoing.output),
            };
        });
        let has_ended = tls.has_ended();
        before.add_received(bytes);
        if !must_wait {
            self.schedule.count_work(connection, &outgoing, &before);
        }
        connection.held_bytes += bytes;
        connection.client.mark_active(host.local.now.seconds.0);
        host.local.counters().bytes_read.add(bytes as u64);
        self.update(connection, outgoing, progress, host);
        match result {
            Err(error) => self.abort(connection, &error, host),
            Ok(()) if has_ended => connection.end_input(),
            Ok(()) => {}
        }
    }

    /// Handles the completion of one receive of a large value.
    pub fn handle_value(
        &mut self,
        connection: &mut Connection,
        ReceivedValue { mut record, next, result }: ReceivedValue,
        host: &mut Host<'_>,
    ) {
        connection.receiving = Receiving::Off;
        let bytes = result.unwrap_or(0);
        let value_bytes = bytes.min(record.missing());
        record.advance(value_bytes);
        if bytes > 0 {
            connection.client.mark_active(host.local.now.seconds.0);
            self.latency.note_input(&mut connection.timing, &connection.session, &[]);
            host.local.note_request_bytes(bytes);
            host.local.counters().bytes_read.add(bytes as u64);
            self.memory.note_transferred(connection, bytes);
        }
        match result {
            Ok(0) => connection.end_input(),
            Ok(_) | Err(libc::ECANCELED | libc::EINTR | libc::EAGAIN) => {}
            Err(number) => self.fail(connection, number, host),
        }
        self.resume(connection, host, |session, context, output| {
            session.handle_upload(record, &next[..bytes - value_bytes], context, output)
        });
    }

    /// Calls `call` with the session, unless the connection is closing.
    pub fn resume<F>(&mut self, connection: &mut Connection, host: &mut Host<'_>, call: F)
    where
        F: FnOnce(&mut Session, &mut SessionContext<'_>, &mut SendBuffer) -> SessionProgress,
    {
        if connection.phase == Phase::Closing {
            return;
        }
        let mut outgoing = self.take_output(connection);
        let before = Backlog::new(&connection.session, &outgoing, 0);
        let context = &mut host.context(connection.id);
        let progress = call(&mut connection.session, context, &mut outgoing.output);
        self.schedule.count_work(connection, &outgoing, &before);
        self.update(connection, outgoing, progress, host);
    }

    /// Resumes a session that has waited in a queue, which does not count as silence.
    pub fn resume_after_wait(&mut self, connection: &mut Connection, host: &mut Host<'_>) {
        self.resume(connection, host, Session::handle_resume);
        self.memory.reset_silence(connection);
    }

    /// Prepares a call into the session, and returns the buffer for its replies.
    #[inline]
    fn take_output(&mut self, connection: &mut Connection) -> Box<Outgoing> {
        connection.client.mark(ClientState::Executing);
        let mut outgoing = connection.output.take().unwrap_or_else(|| self.spare.take());
        outgoing.output.reserved = self.memory.reserved_output();
        outgoing
    }

    /// Updates the connection after a call into its session: its phase, queues and memory.
    #[inline]
    fn update(
        &mut self,
        connection: &mut Connection,
        outgoing: Box<Outgoing>,
        progress: SessionProgress,
        host: &Host<'_>,
    ) {
        if outgoing.output.is_empty() {
            self.spare.put(outgoing);
        } else {
            connection.output = Some(outgoing);
        }
        if progress == SessionProgress::WaitForMemory {
            self.memory.add_starving(connection);
        }
        connection.note_progress(progress);
        self.schedule.queue(connection);
        self.schedule.queue_ack(connection);
        self.memory.suspend_long_request(connection);
        self.memory.account(connection, host.local.counters());
    }

    /// Closes a connection that has ended and has sent all its replies, and starts or stops its
    /// receive. Returns whether the connection can be removed. It stays until the kernel has
    /// completed every request, so that none can affect a new connection with the same socket.
    #[inline]
    pub fn settle(&mut self, connection: &mut Connection, host: &mut Host<'_>) -> bool {
        if connection.phase == Phase::Draining && connection.is_drained() {
            let end =
                if host.local.is_stopping { CloseReason::Shutdown } else { CloseReason::Normal };
            self.start_closing(connection, connection.close_reason().unwrap_or(end), host);
        }
        self.adjust_receiving(connection, host.driver);
        connection.phase == Phase::Closing && connection.is_quiescent()
    }

    /// Starts or stops receiving, depending on whether the session accepts input. A paused session
    /// still receives up to `HELD_BYTES_MAX`, because stopping costs two requests and most pauses
    /// are short.
    #[inline]
    fn adjust_receiving(&self, connection: &mut Connection, driver: &mut Driver) {
        let lacks_buffers = self.memory.lacks_buffers();
        let held_bytes_max = if lacks_buffers { 1 } else { HELD_BYTES_MAX };
        let is_full = connection.is_paused && connection.held_bytes >= held_bytes_max;
        let is_wanted = connection.phase == Phase::Open && !is_full && !connection.waits_for_memory;
        match connection.receiving {
            Receiving::Off if is_wanted => start_receiving(connection, lacks_buffers, driver),
            Receiving::On
                if !is_wanted
                    || connection.can_receive_directly()
                    || connection.pace.needs_limit(lacks_buffers) =>
            {
                driver.stop_receiving(connection.id, connection.socket.as_fd());
                connection.receiving = Receiving::Stopping;
            }
            Receiving::Value(request) if !is_wanted => {
                driver.stop_receiving_value(request);
                connection.receiving = Receiving::Stopping;
            }
            _ => {}
        }
    }

    /// Sends the replies of a connection that has left `Schedule::unsent`, unless a send is in
    /// flight.
    #[inline]
    pub fn send(&mut self, connection: &mut Connection, host: &mut Host<'_>) {
        connection.is_queued_to_send = false;
        if connection.timing.is_some() {
            let counters = host.local.counters();
            self.latency.note_output(&mut connection.timing, &connection.session, counters);
        }
        if connection.send_in_flight.is_some() || connection.phase == Phase::Closing {
            return;
        }
        if connection.tls.is_some() {
            self.encrypt_and_send(connection, host);
        } else if let Some(outgoing) = connection.output.take() {
            let nonblocking = connection.sends_nonblocking(outgoing.unsent_bytes());
            self.start_send(connection, outgoing, nonblocking, host);
        }
    }

    fn encrypt_and_send(&mut self, connection: &mut Connection, host: &mut Host<'_>) {
        let tls = connection.tls.as_mut().expect("the caller has checked that it is encrypted");
        let (mut outgoing, bytes_max) =
            (self.spare.take(), host.local.shared.options.tls_send_bytes);
        let into = &mut outgoing.output.bytes;
        let bytes = match tls.encrypt(&mut connection.output, bytes_max, into, &mut self.spare) {
            Ok(bytes) => bytes,
            Err(error) => {
                tls::log_error(host.local, connection.id, &error);
                return self.start_closing(connection, CloseReason::Error, host);
            }
        };
        host.local.counters().bytes_written.add(bytes as u64);
        if outgoing.unsent_bytes() == 0 {
            return self.spare.put(outgoing);
        }
        let is_exhausted = bytes > 0 && tls.is_exhausted();
        // The worker must notice the end of this send if another one follows.
        let nonblocking = !is_exhausted
            && !connection.has_unsent()
            && connection.sends_nonblocking(outgoing.unsent_bytes());
        self.start_send(connection, outgoing, nonblocking, host);
        if is_exhausted {
            connection.end_input();
        }
    }

    /// Starts a send. Unless it is `nonblocking`, it may wait for the client to read, so its memory
    /// counts towards the limits of connections.
    #[inline]
    fn start_send(
        &mut self,
        connection: &mut Connection,
        outgoing: Box<Outgoing>,
        nonblocking: bool,
        host: &mut Host<'_>,
    ) {
        let sending = if nonblocking { HeldMemory::default() } else { HeldMemory::of(&outgoing) };
        let socket = connection.socket.as_fd();
        if connection.limits_unsent != self.sockets.is_exceeded {
            connection.limits_unsent = self.sockets.is_exceeded;
            let bytes = if connection.limits_unsent { OUTPUT_BYTES_SHORT as u16 } else { 0 };
            // It fails for a Unix socket, whose buffer is small.
            let _ = sys::limit_unsent(socket, bytes);
        }
        connection.send_in_flight =
            Some(host.driver.send(connection.id, socket, outgoing, nonblocking));
        self.memory.note_sending(connection, sending, host.local.counters());
    }

    /// Handles the completion of a send. Data that did not fit into the socket buffer is sent again
    /// when the kernel reports space.
    #[inline]
    pub fn handle_sent(
        &mut self,
        connection: &mut Connection,
        outgoing: Box<Outgoing>,
        result: Result<usize, i32>,
        host: &mut Host<'_>,
    ) {
        connection.send_in_flight = None;
        let (sent_bytes, is_complete) = (result.unwrap_or(0), outgoing.unsent_bytes() == 0);
        if connection.tls.is_none() {
            host.local.counters().bytes_written.add(sent_bytes as u64);
        }
        self.memory.note_transferred(connection, sent_bytes);
        let is_open = connection.phase < Phase::Closing;
        if connection.memory.end_probe(sent_bytes) && is_open && !is_complete {
            self.spare.put(outgoing);
            return self.close_silent(connection, host);
        }
        if !is_open || !matches!(result, Ok(_) | Err(libc::EAGAIN | libc::EINTR)) {
            self.spare.put(outgoing);
            return self.start_closing(connection, CloseReason::Error, host);
        }
        connection.reads_slowly = !is_complete;
        if !is_complete {
            return self.start_send(connection, outgoing, false, host);
        }
        self.spare.put(outgoing);
        self.memory.note_sending(connection, HeldMemory::default(), host.local.counters());
        if self.memory.must_yield(connection) {
            self.memory.add_starving(connection);
            return self.schedule.queue_send(connection);
        }
        self.schedule.queue(connection);
    }

    /// Closes a client that seems silent. The kernel reports the bytes sent only when a send
    /// completes, so a send in flight is canceled first to find out.
    pub fn probe_or_close(&mut self, connection: &mut Connection, host: &mut Host<'_>) {
        match connection.send_in_flight {
            Some(send) if connection.memory.start_probe() => {
                host.driver.stop_sending(connection.id, send);
            }
            Some(_) => {}
            None => self.close_silent(connection, host),
        }
    }

    /// Closes a silent client to free its memory. It gets no error line, which it would take for
    /// a part of a value, or for the reply to another request.
    #[cold]
    fn close_silent(&mut self, connection: &mut Connection, host: &mut Host<'_>) {
        if self.sockets.is_exceeded {
            // A closed socket would keep its unsent replies for minutes.
            let _ = sys::reset_on_close(connection.socket.as_fd());
        }
        host.local.counters().silent_kicks.add(1);
        if let Some(unlogged) = host.local.shared.memory_warnings.admit(host.local.now.seconds) {
            tracing::warn!(
                connection = connection.id.connection,
                unlogged,
                "closed a silent client to free memory that other clients need"
            );
        }
        self.start_closing(connection, CloseReason::Silent, host);
    }

    /// Ends a connection after a TLS error. The peer receives an alert, and the reason is logged.
    fn abort(&mut self, connection: &mut Connection, error: &ChannelError, host: &Host<'_>) {
        tls::log_error(host.local, connection.id, error);
        connection.phase = connection.phase.max(Phase::Draining);
        let tls = connection.tls.as_mut().expect("only encrypted connections have TLS errors");
        let unsent = [connection.output.take(), tls.take_plain()];
        unsent.into_iter().flatten().for_each(|outgoing| self.spare.put(outgoing));
        self.schedule.queue_send(connection);
    }

    #[cold]
    fn fail(&mut self, connection: &mut Connection, number: i32, host: &mut Host<'_>) {
        tracing::debug!(connection = connection.id.connection, number, "connection failed");
        self.start_closing(connection, CloseReason::Error, host);
    }

    /// Starts to close a connection in any phase. Only the first reason is reported.
    pub fn start_closing(
        &mut self,
        connection: &mut Connection,
        reason: CloseReason,
        host: &mut Host<'_>,
    ) {
        if std::mem::replace(&mut connection.phase, Phase::Closing) != Phase::Closing {
            if let Some(send) = connection.send_in_flight {
                host.driver.stop_sending(connection.id, send);
            }
            if matches!(reason, CloseReason::Silent | CloseReason::Error) {
                // A close notification could land inside a record that was sent in part.
                connection.tls = None;
            }
            observing::note_close(host.local, &connection.socket, reason);
        }
        if let Some(outgoing) = connection.output.take() {
            self.spare.put(outgoing);
        }
    }
}

/// Receives the rest of a large value into its record, and other data into the shared buffers.
fn start_receiving(connection: &mut Connection, lacks_buffers: bool, driver: &mut Driver) {
    let (id, socket) = (connection.id, connection.socket.as_fd());
    let is_long = connection.can_receive_directly();
    if connection.tls.is_none()
        && let Some(record) = connection.session.lend_upload()
    {
        connection.pace.start_upload(is_long);
        connection.receiving = Receiving::Value(driver.receive_value(id, socket, record));
        return;
    }
    match connection.pace.next_limit(lacks_buffers) {
        Some(bytes) => driver.receive_once(id, socket, bytes),
        None => driver.receive(id, socket),
    }
    connection.receiving = Receiving::On;
}
