//! Sends the output of sessions: one send per connection at a time, with handling of partial sends
//! and slow readers.

use std::os::fd::AsFd;

use ringcache_engine::limits::OUTPUT_BYTES_HIGH;
use ringcache_protocol::observe::events::CloseReason;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::Outgoing;

use super::Worker;
use super::connections::Phase;
use super::memory::HeldMemory;

impl Worker {
    /// Starts a send for every connection that has replies and no send in flight. Called once per
    /// turn.
    pub(super) fn start_sends(&mut self) {
        let mut unsent = std::mem::take(&mut self.schedule.unsent);
        for connection_id in unsent.drain(..) {
            let Some(connection) = self.connections.find(connection_id) else { continue };
            connection.is_queued_to_send = false;
            if connection.timing.is_some() {
                let counters = self.local.counters();
                self.latency.note_output(&mut connection.timing, &connection.session, counters);
            }
            if connection.send_in_flight.is_some() {
                continue;
            }
            if connection.tls.is_some() {
                self.send_encrypted(connection_id);
            } else if let Some(outgoing) = connection.output.take() {
                let nonblocking = connection.sends_nonblocking(outgoing.unsent_bytes());
                self.start_send(connection_id, outgoing, nonblocking);
            }
        }
        self.schedule.unsent = unsent;
        if let Some(datagrams) = &mut self.datagrams {
            datagrams.start_sends(&mut self.driver);
        }
    }

    /// Starts a send to a client. Unless it is `nonblocking`, it may wait for the client to read,
    /// so its memory counts towards the limits of connections.
    #[inline]
    pub(super) fn start_send(
        &mut self,
        connection_id: ConnectionId,
        outgoing: Box<Outgoing>,
        nonblocking: bool,
    ) {
        let connection = self.connections.find(connection_id).expect("the caller has found it");
        let sending = if nonblocking { HeldMemory::default() } else { held_by(&outgoing) };
        connection.send_in_flight =
            Some(self.driver.send(connection_id, connection.socket.as_fd(), outgoing, nonblocking));
        self.note_sending(connection_id, sending);
    }

    /// Handles the completion of a send. Data that did not fit into the socket buffer is sent again
    /// when the kernel reports space.
    pub(super) fn handle_sent(
        &mut self,
        connection_id: ConnectionId,
        outgoing: Box<Outgoing>,
        result: Result<usize, i32>,
    ) {
        if connection_id.is_peer() {
            return match (connection_id.link_index(), connection_id.forward_index()) {
                (Some(_), _) => self.handle_link_sent(connection_id, outgoing, result),
                (_, Some(_)) => self.handle_forward_sent(connection_id, outgoing, result),
                _ => self.handle_upstream_sent(connection_id, outgoing, result),
            };
        }
        let connection = self
            .connections
            .find(connection_id)
            .expect("a connection stays until its send has ended");
        connection.send_in_flight = None;
        if connection.tls.is_none() {
            self.local.counters().bytes_written.add(result.unwrap_or(0) as u64);
        }
        self.note_transferred(connection_id, result.unwrap_or(0));
        if self.probe_shows_silence(connection_id, result.unwrap_or(0), outgoing.unsent_bytes()) {
            self.spare.put(outgoing);
            return self.close_silent(connection_id);
        }
        let connection = self.connections.find(connection_id).expect("found above");
        let has_failed = !matches!(result, Ok(_) | Err(libc::EAGAIN | libc::EINTR));
        if has_failed || connection.phase == Phase::Closing {
            self.spare.put(outgoing);
            return self.close(connection_id, CloseReason::Error);
        }
        connection.reads_slowly = outgoing.unsent_bytes() > 0;
        if outgoing.unsent_bytes() > 0 {
            return self.start_send(connection_id, outgoing, false);
        }
        self.spare.put(outgoing);
        self.note_sending(connection_id, HeldMemory::default());
        self.queue_send(connection_id);
        self.queue_resume(connection_id);
        self.close_if_done(connection_id);
    }

    /// Queues a connection for [`Worker::start_sends`] if it has data to send.
    pub(super) fn queue_send(&mut self, connection_id: ConnectionId) {
        let Some(connection) = self.connections.find(connection_id) else { return };
        if connection.has_unsent() && !connection.is_queued_to_send {
            connection.is_queued_to_send = true;
            self.schedule.unsent.push(connection_id);
        }
    }

    /// Queues a session for the next turn if it has paused because its output is full or because
    /// other sessions must run first. A session that waits for an outcome is resumed by that
    /// outcome.
    pub(super) fn queue_resume(&mut self, connection_id: ConnectionId) {
        let Some(connection) = self.connections.find(connection_id) else { return };
        if connection.is_paused
            && connection.phase <= Phase::Ended
            && !connection.is_queued_to_resume
            && connection.session.writes_waiting() == 0
        {
            connection.is_queued_to_resume = true;
            let list = if connection.session.is_watching() {
                &mut self.schedule.watching
            } else {
                &mut self.schedule.resume
            };
            list.push(connection_id);
        }
    }

    /// Removes sessions whose output is still full from the resume queue. The completion of their
    /// send queues them again.
    pub(super) fn drop_blocked_resumes(&mut self) {
        let lacks_buffers = self.lacks_buffers();
        let connections = &mut self.connections;
        self.schedule.resume.retain(|connection_id| {
            let Some(connection) = connections.find(*connection_id) else { return false };
            let waiting = connection.output.as_ref().map_or(0, |outgoing| outgoing.unsent_bytes());
            connection.is_queued_to_resume = connection.send_in_flight.is_none()
                || (waiting < OUTPUT_BYTES_HIGH && !lacks_buffers);
            connection.is_queued_to_resume
        });
    }
}

/// The memory that a send keeps in use until it completes.
fn held_by(outgoing: &Outgoing) -> HeldMemory {
    HeldMemory { buffers: outgoing.output.bytes.capacity(), pinned: outgoing.output.pinned_bytes() }
}
