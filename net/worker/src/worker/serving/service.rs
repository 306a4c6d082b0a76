//! The steps of serving one client connection: receive, execute, send, close. Received bytes enter
//! the session here.

use std::os::fd::{AsFd, AsRawFd};

use ringcache_engine::limits::OUTPUT_BYTES_HIGH;
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_protocol::context::{LargeValue, SessionContext};
use ringcache_protocol::observe::events::CloseReason;
use ringcache_protocol::session::{Session, SessionProgress};
use ringcache_uring::driver::{Chunk, Driver, Outgoing, Received, ReceivedValue};
use ringcache_uring::sys::{self, SocketEnd};

use super::budget::HeldMemory;
use super::connections::{Connection, Connections, InputTrust, Phase, Receiving};
use super::fairness::{Backlog, Schedule};
use super::latency::LatencySampler;
use super::memory::MemoryAccount;
use super::replies::{SendProgress, has_client_left};
use super::spare::SpareOutputs;
use super::tls;
use super::unfinished::UnfinishedRequests;
use crate::clients::ClientState;
use crate::limits::{BATCH_BYTES_MAX, HELD_BYTES_MAX};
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
    pub unfinished: UnfinishedRequests,
    spare: SpareOutputs,
}

impl Service {
    /// Whether this turn has no more time for heavy clients.
    #[inline]
    pub fn has_worked_enough(&self) -> bool {
        self.schedule.has_worked_enough() || self.memory.has_replied_enough()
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
                connection.memory.transferred += bytes;
                match (connection.phase, &connection.tls) {
                    (Phase::Open | Phase::Leaving, None) => self.execute(connection, &chunk, host),
                    (Phase::Open, Some(_)) => self.decrypt_and_execute(connection, &chunk, host),
                    _ => {}
                }
                connection.pace.note_executed(
                    bytes,
                    connection.is_paused && connection.has_unsent()
                        || connection.replies.is_blocked(),
                );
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
        // Postponing values would copy them, which is all that executing them costs.
        if self.must_wait(connection, bytes.len()) && value_bytes < bytes.len() {
            let progress = connection.session.postpone(bytes);
            return self.update(connection, progress, None, host);
        }
        let before = Backlog::new(connection, bytes.len()).with_values(value_bytes);
        let context = &mut host.local.context(connection.id, host.cluster.as_deref_mut());
        let reserved = self.prepare(connection, context);
        let progress = connection.replies.append(&mut self.spare, |output| {
            output.reserved = reserved;
            connection.session.handle_bytes(bytes, context, output)
        });
        self.schedule.count_work(connection, &before, &context.room);
        self.schedule.note_served(connection);
        self.update(
            connection,
            progress.unwrap_or(SessionProgress::Close),
            context.room.refused,
            host,
        );
    }

    #[inline(never)]
    fn decrypt_and_execute(
        &mut self,
        connection: &mut Connection,
        chunk: &Chunk,
        host: &mut Host<'_>,
    ) {
        let must_wait = self.must_wait(connection, host.driver.bytes(chunk).len());
        let mut before = Backlog::new(connection, 0);
        let context = &mut host.local.context(connection.id, host.cluster.as_deref_mut());
        let reserved = self.prepare(connection, context);
        let Connection { session, tls, replies, timing, is_paused, .. } = connection;
        let tls = tls.as_mut().expect("the caller has checked that it is encrypted");
        let mut progress =
            if *is_paused { SessionProgress::Hold } else { SessionProgress::Receive };
        // The limit on requests applies to all data of one receive, not to each TLS record.
        let joins_records = context.shared.options.requests_limit != u32::MAX;
        let (bytes, result) = tls.decrypt(host.driver.bytes_mut(chunk), joins_records, |plain| {
            self.latency.note_input(timing, session, plain);
            let execute = |output: &mut SendBuffer| {
                output.reserved = reserved;
                if must_wait {
                    session.postpone(plain)
                } else {
                    session.handle_bytes(plain, context, output)
                }
            };
            progress = replies.append(&mut self.spare, execute).unwrap_or(SessionProgress::Close);
        });
        let (has_ended, refused) = (tls.has_ended(), context.room.refused);
        before.add_received(bytes);
        if !must_wait {
            self.schedule.count_work(connection, &before, &context.room);
            self.schedule.note_served(connection);
        }
        connection.held_bytes += bytes;
        connection.client.mark_active(host.local.now.seconds.0);
        host.local.counters().bytes_read.add(bytes as u64);
        self.update(connection, progress, refused, host);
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
            connection.memory.transferred += bytes;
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
        let before = Backlog::new(connection, 0);
        let context = &mut host.context(connection.id);
        let reserved = self.prepare(connection, context);
        let progress = connection.replies.append(&mut self.spare, |output| {
            output.reserved = reserved;
            call(&mut connection.session, context, output)
        });
        self.schedule.count_work(connection, &before, &context.room);
        self.update(
            connection,
            progress.unwrap_or(SessionProgress::Close),
            context.room.refused,
            host,
        );
    }

    /// Lets an upload that is too slow for the express lane take its turn among the slow ones.
    pub fn end_failed_trial(&mut self, connection: &mut Connection, host: &mut Host<'_>) {
        if connection.memory.fails_trial(host.local.now.unix_millis) {
            connection.session.reconsider_request();
            // The request must count as a new one.
            connection.memory.missing = 0;
            self.resume(connection, host, Session::handle_resume);
            connection.memory.quick_since = None;
        }
    }

    /// Prepares a call into the session. Returns the bytes of its output that must stay free,
    /// because the socket would not take them.
    #[inline]
    fn prepare(&self, connection: &mut Connection, context: &mut SessionContext<'_>) -> usize {
        connection.client.mark(ClientState::Executing);
        if connection.trust != InputTrust::Full {
            check_abandoned(connection, context);
        }
        if !connection.replies.is_blocked() {
            let (room, socket) = connection.replies.room_mut();
            room.set_limited(socket, self.sockets.is_exceeded);
            room.renew(socket);
        }
        let output_bytes;
        (output_bytes, context.room) = self.memory.room_of(connection);
        context.room.skips_reads = connection.is_broken;
        // A client that has closed its side cannot be slowed down.
        if self.schedule.writers.is_limiting() && connection.phase == Phase::Open {
            context.room.store_bytes = self.schedule.writers.grant(connection.allowance);
        }
        OUTPUT_BYTES_HIGH - output_bytes.min(self.schedule.output_bytes())
    }

    /// Updates the connection after a call into its session: its phase, queues and memory.
    #[inline]
    fn update(
        &mut self,
        connection: &mut Connection,
        progress: SessionProgress,
        refused: Option<LargeValue>,
        host: &Host<'_>,
    ) {
        self.memory.note_progress(connection, progress, refused, host.local);
        connection.note_progress(progress);
        if connection.is_paused && self.memory.budget().is_short() {
            connection.session.compact();
        }
        let replies = &mut connection.replies;
        // The socket may have more room by now. In a crowd, its contents also decide the order.
        let is_used_up = || replies.queued_bytes() >= replies.room().free();
        if connection.is_paused
            && (is_used_up() || replies.has_queued() && self.schedule.is_crowded())
        {
            replies.room_mut().0.invalidate();
        }
        self.schedule.queue(connection);
        let missing = connection.missing_bytes();
        self.unfinished.note(connection.id, &mut connection.request_wait, missing);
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
        } else if connection.can_leave() {
            self.leave(connection, host);
        }
        self.adjust_receiving(connection, host.driver);
        connection.phase == Phase::Closing && connection.is_quiescent()
    }

    /// Closes a connection in this process only.
    #[cold]
    fn leave(&mut self, connection: &mut Connection, host: &mut Host<'_>) {
        if let Ok(socket) = connection.replies.as_fd().try_clone_to_owned() {
            host.local.shared.decline(socket);
        }
        self.start_closing(connection, CloseReason::Shutdown, host);
    }

    /// Whether a paused session still receives. Most pauses are short, and stopping costs two
    /// requests. A client with a full socket may not read before it has sent everything.
    fn receives_ahead(&mut self, connection: &mut Connection) -> bool {
        let (budget, is_blocked) = (self.memory.budget(), connection.replies.is_blocked());
        let bytes_max = match is_blocked {
            true if budget.is_plentiful() => BATCH_BYTES_MAX,
            false if !budget.is_short() => HELD_BYTES_MAX,
            _ => 1,
        };
        // A list of keys is either answered, or closed as the largest holder when memory runs out.
        connection.held_bytes < bytes_max
            || is_blocked
                && connection.session.awaits_line_end()
                && self.memory.takes_long_line(connection)
    }

    /// Starts or stops receiving, depending on whether the session accepts input.
    #[inline]
    fn adjust_receiving(&mut self, connection: &mut Connection, driver: &mut Driver) {
        let lacks_buffers = self.memory.budget().is_short();
        let is_wanted = connection.takes_input()
            && !connection.waits_for_memory()
            && (!connection.is_paused || self.receives_ahead(connection));
        match connection.receiving {
            Receiving::Off if is_wanted => start_receiving(connection, lacks_buffers, driver),
            Receiving::On
                if !is_wanted
                    || connection.can_receive_directly()
                    || connection.pace.needs_limit(lacks_buffers) =>
            {
                driver.stop_receiving(connection.id, connection.replies.as_fd());
                connection.receiving = Receiving::Stopping;
            }
            Receiving::Value(request) if !is_wanted => {
                driver.stop_receiving_value(request);
                connection.receiving = Receiving::Stopping;
            }
            _ => {}
        }
    }

    /// Prepares sockets for the rest of their requests. Call it at the end of each turn.
    #[inline]
    pub fn await_unfinished(&mut self, connections: &mut Connections) {
        while let Some(id) = self.unfinished.next() {
            let found = connections.find(id);
            let (wait, socket) = found.map(|it| (&mut it.request_wait, it.replies.as_fd())).unzip();
            let Some(update) = self.unfinished.review(wait, self.latency.turn_began) else { break };
            let Some(socket) = socket else { continue };
            // These calls fail only for a kind of socket that works without them.
            if let Some(bytes) = update.low_water {
                let _ = sys::set_low_water(socket, bytes);
            }
            if update.acknowledges {
                let _ = sys::acknowledge_now(socket);
            }
        }
    }

    /// Sends the replies of a connection that has left `Schedule::unsent`, unless a send is in
    /// flight.
    #[inline]
    pub fn send(&mut self, connection: &mut Connection, host: &mut Host<'_>) {
        connection.is_queued_to_send = false;
        if connection.timing.is_some() {
            let (counters, now) = (host.local.counters(), || host.local.elapsed());
            LatencySampler::note_output(&mut connection.timing, &connection.session, counters, now);
        }
        let is_awaited = connection.awaits_send();
        if let Some(tls) = &mut connection.tls {
            let (replies, bytes_max) =
                (&mut connection.replies, host.local.shared.options.tls_send_bytes);
            match replies.send_encrypted(tls, bytes_max, is_awaited, &mut self.spare, host.driver) {
                Ok(bytes) => {
                    host.local.counters().bytes_written.add(bytes as u64);
                    if bytes > 0 && tls.is_exhausted() {
                        connection.end_input();
                    }
                }
                Err(error) => {
                    tls::log_error(host.local, connection.id, &error);
                    self.start_closing(connection, CloseReason::Error, host);
                }
            }
            self.memory.account(connection, host.local.counters());
        } else {
            connection.replies.send(is_awaited, host.driver);
        }
    }

    /// Handles the completion of a send.
    #[inline]
    pub fn handle_sent(
        &mut self,
        connection: &mut Connection,
        outgoing: Box<Outgoing>,
        result: Result<usize, i32>,
        host: &mut Host<'_>,
    ) {
        let sent_bytes = result.unwrap_or(0);
        if connection.tls.is_none() {
            host.local.counters().bytes_written.add(sent_bytes as u64);
        }
        connection.memory.transferred += sent_bytes;
        match connection.replies.handle_sent(outgoing, result, &mut self.spare, host.driver) {
            SendProgress::Failed => self.start_closing(connection, CloseReason::Error, host),
            SendProgress::Undeliverable => self.continue_without_client(connection, host),
            SendProgress::Blocked => {
                connection.session.compact();
                if let Some(tls) = &mut connection.tls {
                    tls.compact();
                }
            }
            SendProgress::Complete if connection.memory.held == HeldMemory::default() => {
                return self.schedule.queue(connection);
            }
            SendProgress::Complete if self.memory.takes_turns(connection) => {
                self.schedule.queue_send(connection)
            }
            SendProgress::Complete => self.schedule.queue(connection),
        }
        self.memory.account(connection, host.local.counters());
    }

    /// Closes a client to free the `bytes` that it holds. It gets no error line, which it would
    /// take for a part of a value, or for the reply to another request.
    #[cold]
    pub fn close_silent(
        &mut self,
        connection: &mut Connection,
        bytes: usize,
        cause: &str,
        host: &mut Host<'_>,
    ) {
        let socket = connection.replies.as_fd();
        // A closed socket would keep its unsent replies for minutes.
        let _ = sys::reset_on_close(socket);
        host.local.counters().silent_kicks.add(1);
        if let Some(unlogged) = host.local.shared.memory_warnings.admit(host.local.now.seconds) {
            let client = sys::socket_address(socket.as_raw_fd(), SocketEnd::Peer);
            tracing::warn!(
                connection = connection.id.connection,
                client = client.map(tracing::field::display),
                bytes,
                silent_seconds = connection.memory.silence.as_secs(),
                unlogged,
                "closed a silent client to free memory that other clients need, the largest \
                 holders first: {cause}"
            );
        }
        self.start_closing(connection, CloseReason::Silent, host);
    }

    /// Ends a connection after a TLS error. The peer receives an alert, and the reason is logged.
    fn abort(&mut self, connection: &mut Connection, error: &ChannelError, host: &Host<'_>) {
        tls::log_error(host.local, connection.id, error);
        connection.phase = connection.phase.max(Phase::Draining);
        self.schedule.queue_send(connection);
    }

    #[cold]
    fn fail(&mut self, connection: &mut Connection, number: i32, host: &mut Host<'_>) {
        tracing::debug!(connection = connection.id.connection, number, "connection failed");
        if !has_client_left(number) {
            return self.start_closing(connection, CloseReason::Error, host);
        }
        connection.end_input();
        self.continue_without_client(connection, host);
    }

    /// Keeps serving a connection until the writes that have arrived are executed, because dropping
    /// one would leave a stale value. A dump or a `watch` only produces output, so it ends at once.
    #[cold]
    fn continue_without_client(&mut self, connection: &mut Connection, host: &mut Host<'_>) {
        connection.is_broken = true;
        if connection.session.is_streaming() {
            self.start_closing(connection, CloseReason::Error, host);
        }
        self.schedule.queue(connection);
    }

    /// Starts to close a connection in any phase. Only the first reason is reported.
    pub fn start_closing(
        &mut self,
        connection: &mut Connection,
        reason: CloseReason,
        host: &mut Host<'_>,
    ) {
        if std::mem::replace(&mut connection.phase, Phase::Closing) != Phase::Closing {
            if !connection.is_drained() || reason == CloseReason::Silent {
                connection.replies.cut(host.driver);
            }
            self.memory.forget(connection, host.local.counters());
            observing::note_close(host.local, &connection.replies.as_fd(), reason);
        }
    }
}

/// Receives the rest of a large value into its record, and other data into the shared buffers.
fn start_receiving(connection: &mut Connection, lacks_buffers: bool, driver: &mut Driver) {
    let (id, socket) = (connection.id, connection.replies.as_fd());
    let is_long = connection.can_receive_directly();
    if connection.tls.is_none()
        && let Some(record) = connection.session.lend_upload()
    {
        connection.pace.start_upload(is_long);
        connection.receiving = Receiving::Value(driver.receive_value(id, socket, record));
        return;
    }
    let mut limit = connection.pace.next_limit(lacks_buffers);
    if connection.phase == Phase::Leaving {
        limit = Some(connection.pace.limit_to(connection.session.missing_bytes_min()));
    }
    match limit {
        Some(bytes) => driver.receive_once(id, socket, bytes),
        None => driver.receive(id, socket),
    }
    connection.receiving = Receiving::On;
}

/// After a lapse of the node, a client that has closed its connection has given up its writes.
#[cold]
#[inline(never)]
fn check_abandoned(connection: &mut Connection, context: &mut SessionContext<'_>) {
    if connection.trust == InputTrust::Unconfirmed && !connection.has_unfinished_request() {
        connection.trust = InputTrust::Full;
        return;
    }
    let socket = connection.replies.as_fd();
    if connection.trust != InputTrust::Abandoned && !sys::has_hung_up(socket) {
        connection.trust = InputTrust::Unconfirmed;
        return;
    }
    connection.trust = InputTrust::Abandoned;
    if let Some(cluster) = &mut context.cluster {
        cluster.abandon(context.session_id, sys::time_since_data(socket).unwrap_or_default());
    }
}
