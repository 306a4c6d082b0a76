//! Handles encrypted client connections: decrypts requests for the session and encrypts its
//! replies.
//!
//! A connection arrives here after its handshake. Replies are encrypted when they are sent, one
//! send at a time, so that a large value does not need twice its size in memory.

use std::os::fd::{AsFd, OwnedFd};

use ringcache_protocol::observe::Streams;
use ringcache_protocol::observe::events::{CloseReason, WatchEvent};
use ringcache_protocol::session::SessionProgress;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::{Chunk, Outgoing};
use ringcache_uring::sys;

use super::connections::{Connection, Phase};
use super::fairness::{Backlog, count_work};
use super::handshakes::TlsConnection;
use super::{Local, Worker};
use crate::clients::ClientState;
use crate::tls::{Channel, ChannelError};

/// The additional state of an encrypted connection.
pub struct ClientTls {
    channel: Box<Channel>,
    /// Replies that are only partly encrypted. Newer replies of the connection follow them.
    plain: Option<Box<Outgoing>>,
}

impl ClientTls {
    fn new(channel: Box<Channel>) -> Box<Self> {
        Box::new(Self { channel, plain: None })
    }

    /// Whether data waits to be sent, in addition to the output of the connection.
    pub fn has_unsent(&self) -> bool {
        self.plain.is_some() || self.channel.has_unsent()
    }

    /// Total size of its buffers in bytes.
    pub fn buffered_bytes(&self) -> usize {
        let plain = self.plain.as_ref().map_or(0, |plain| plain.output.bytes.capacity());
        plain + self.channel.buffered_bytes()
    }

    /// Bytes of values that are encrypted in parts, directly from the engine's memory.
    pub fn pinned_bytes(&self) -> usize {
        self.plain.as_ref().map_or(0, |plain| plain.output.pinned_bytes())
    }

    /// Sends the TLS close notification, if that is possible without waiting.
    pub fn send_close_notify(&mut self, socket: &OwnedFd) {
        let mut last = Vec::new();
        if self.plain.is_none() && self.channel.send_close_notify(&mut last).is_ok() {
            // Best effort: the peer may be gone already.
            let _ = sys::send_now(socket.as_fd(), &last);
        }
    }

    /// Whether the connection has had a TLS error.
    pub fn is_broken(&self) -> bool {
        self.channel.is_broken()
    }
}

impl Worker {
    /// Opens the connections whose handshakes are complete.
    pub(super) fn accept_tls_connections(&mut self) {
        while let Some(connection) =
            self.queues.tls_connections.as_ref().and_then(|queue| queue.try_recv().ok())
        {
            self.open_encrypted(connection);
        }
    }

    fn open_encrypted(&mut self, connection: TlsConnection) {
        let TlsConnection { socket, settings, channel, early } = connection;
        let Some(connection_id) = self.register(socket, settings) else { return };
        let connection = self.connections.find(connection_id).expect("it was just inserted");
        let has_ended = channel.has_ended();
        connection.tls = Some(ClientTls::new(channel));
        if !early.is_empty() {
            let bytes = early.len();
            self.local.counters().bytes_read.add(bytes as u64);
            connection.held_bytes += bytes;
            self.resume(connection_id, |session, context, output| {
                session.handle_bytes(&early, context, output)
            });
        }
        if has_ended {
            self.end_input(connection_id);
        }
        self.adjust_receiving(connection_id);
    }

    /// Decrypts received data and passes it to the session.
    pub(super) fn handle_encrypted(&mut self, connection_id: ConnectionId, chunk: &Chunk) {
        let (reserved, is_crowded) = (self.reserved_output(), self.is_crowded());
        let connection =
            self.connections.find(connection_id).expect("the caller has checked its phase");
        let must_wait = connection.must_wait(is_crowded, self.driver.bytes(chunk).len());
        connection.client.mark(ClientState::Executing);
        let Connection { session, output, tls, timing, .. } = connection;
        let channel =
            &mut tls.as_mut().expect("the caller has checked that it is encrypted").channel;
        let mut outgoing = output.take().unwrap_or_else(|| self.spare.take());
        outgoing.output.reserved = reserved;
        let mut backlog = Backlog::new(session, &outgoing, 0);
        let mut context = self.local.context(connection_id);
        let mut progress = None;
        let mut bytes = 0;
        // The limit on requests applies to all data of one receive, not to each TLS record.
        let is_limited = context.shared.options.requests_limit != u32::MAX;
        let mut combined = Vec::new();
        let mut pass = |plain: &[u8]| {
            self.latency.note_input(timing, session, plain);
            match must_wait {
                true => session.postpone(plain),
                false => session.handle_bytes(plain, &mut context, &mut outgoing.output),
            }
        };
        let result = channel.handle_bytes(self.driver.bytes_mut(chunk), |plain| {
            bytes += plain.len();
            if is_limited {
                return combined.extend_from_slice(plain);
            }
            progress = Some(pass(plain));
        });
        if !combined.is_empty() {
            progress = Some(pass(&combined));
        }
        let has_ended = channel.has_ended();
        backlog.add_received(bytes);
        if !must_wait {
            self.schedule.turn_work += count_work(connection, &outgoing, &backlog);
        }
        connection.output = Some(outgoing);
        connection.held_bytes += bytes;
        connection.client.mark_active(self.local.now.seconds.0);
        self.local.counters().bytes_read.add(bytes as u64);
        let unchanged =
            if connection.is_paused { SessionProgress::Hold } else { SessionProgress::Receive };
        self.update_connection(connection_id, progress.unwrap_or(unchanged));
        match result {
            Err(error) => self.abort(connection_id, &error),
            Ok(()) if has_ended => self.end_input(connection_id),
            Ok(()) => {}
        }
    }

    /// Closes a connection after a TLS error. The peer receives an alert, and the reason is logged.
    fn abort(&mut self, connection_id: ConnectionId, error: &ChannelError) {
        self.log_error(connection_id, error);
        let connection = self.connections.find(connection_id).expect("its data was just processed");
        connection.phase = connection.phase.max(Phase::Draining);
        let tls = connection.tls.as_mut().expect("only encrypted connections have TLS errors");
        let unsent = [connection.output.take(), tls.plain.take()];
        unsent.into_iter().flatten().for_each(|outgoing| self.spare.put(outgoing));
        self.queue_send(connection_id);
    }

    fn log_error(&self, connection_id: ConnectionId, error: &ChannelError) {
        let Local { shared, number, .. } = &self.local;
        if shared.sessions.observers.wants(Streams::CONNEVENTS) {
            let socket = shared.clients.socket(*number, connection_id);
            shared
                .sessions
                .observers
                .emit(*number, &WatchEvent::TlsError { socket, reason: error });
        }
        self.local.counters().ssl_proto_errors.add(1);
        if let Some(unlogged) = shared.tls_warnings.admit(self.local.now.seconds) {
            tracing::warn!(
                connection = connection_id.connection,
                unlogged,
                "TLS connection failed: {error}"
            );
        }
    }

    /// Encrypts and sends the next replies of a connection that has no send in flight.
    pub(super) fn send_encrypted(&mut self, connection_id: ConnectionId) {
        let connection = self.connections.find(connection_id).expect("the caller has found it");
        let tls = connection.tls.as_mut().expect("the caller has checked that it is encrypted");
        if tls.plain.is_none() {
            tls.plain = connection.output.take();
        }
        let mut outgoing = self.spare.take();
        let into = &mut outgoing.output.bytes;
        let mut is_exhausted = false;
        if tls.channel.is_broken() {
            // Send only the alert: replies created after the error cannot be encrypted.
            tls.plain.take().into_iter().for_each(|plain| self.spare.put(plain));
            into.append(&mut tls.channel.take_unsent());
        } else if let Some(mut plain) = tls.plain.take() {
            match tls.channel.encrypt(&mut plain, self.local.shared.options.tls_send_bytes, into) {
                Ok(bytes) => {
                    self.local.counters().bytes_written.add(bytes as u64);
                    is_exhausted = tls.channel.is_exhausted();
                }
                Err(error) => {
                    self.log_error(connection_id, &error);
                    return self.close(connection_id, CloseReason::Error);
                }
            }
            if plain.unsent_bytes() > 0 {
                tls.plain = Some(plain);
            } else {
                self.spare.put(plain);
            }
        } else {
            into.append(&mut tls.channel.take_unsent());
        }
        if outgoing.unsent_bytes() == 0 {
            return self.spare.put(outgoing);
        }
        // The worker must notice the end of this send if another one follows.
        let nonblocking = !is_exhausted
            && !connection.has_unsent()
            && connection.sends_nonblocking(outgoing.unsent_bytes());
        self.start_send(connection_id, outgoing, nonblocking);
        if is_exhausted {
            self.end_input(connection_id);
        }
    }
}
