//! Starts the receive requests of clients. Large values (uploads) are received directly into their
//! records, and wait while there is no memory for them.

use std::mem;
use std::os::fd::AsFd;

use ringcache_protocol::observe::events::CloseReason;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::ReceivedValue;
use ringcache_uring::limits::UPLOAD_HEAD_BYTES;

use super::Worker;
use super::connections::Receiving;
use crate::limits::{FAST_RECEIVE_BYTES, SCARCE_RECEIVE_BYTES, STARVING_PER_TURN};

impl Worker {
    /// Starts receiving for a connection: the rest of a large value into its record, other data
    /// into the shared buffers.
    pub(super) fn receive(&mut self, connection_id: ConnectionId) {
        let lacks_buffers = self.lacks_buffers();
        let connection = self.connections.find(connection_id).expect("the caller has found it");
        let socket = connection.socket.as_fd();
        let record = if connection.tls.is_none() { connection.session.lend_upload() } else { None };
        let uploaded = mem::replace(&mut connection.had_upload, record.is_some());
        connection.receives_at_most = match record {
            Some(_) => None,
            None if uploaded => Some(UPLOAD_HEAD_BYTES),
            None if lacks_buffers => Some(SCARCE_RECEIVE_BYTES),
            None => connection.sends_fast.then_some(FAST_RECEIVE_BYTES),
        };
        connection.receiving = match record {
            Some(record) => {
                Receiving::Value(self.driver.receive_value(connection_id, socket, record))
            }
            None => {
                match connection.receives_at_most {
                    Some(bytes) => self.driver.receive_once(connection_id, socket, bytes),
                    None => self.driver.receive(connection_id, socket),
                }
                Receiving::On
            }
        };
    }

    /// Handles the completion of one receive of a large value.
    pub(super) fn handle_value(&mut self, connection_id: ConnectionId, value: ReceivedValue) {
        let connection = self
            .connections
            .find(connection_id)
            .expect("a connection stays until its receive has ended");
        connection.receiving = Receiving::Off;
        let ReceivedValue { mut record, next, result } = value;
        let bytes = result.unwrap_or(0);
        let value_bytes = bytes.min(record.missing());
        record.advance(value_bytes);
        if bytes > 0 {
            connection.client.mark_active(self.local.now.seconds.0);
            self.latency.note_input(&mut connection.timing, &connection.session, &[]);
            self.local.received_at = self.local.at;
            self.local.received_bytes += bytes;
            self.local.counters().bytes_read.add(bytes as u64);
            self.note_transferred(connection_id, bytes);
        }
        match result {
            Ok(0) => self.end_input(connection_id),
            Ok(_) | Err(libc::ECANCELED | libc::EINTR | libc::EAGAIN) => {}
            Err(number) => {
                tracing::debug!(connection = connection_id.connection, number, "connection failed");
                self.close(connection_id, CloseReason::Error);
            }
        }
        let next = &next[..bytes - value_bytes];
        self.resume(connection_id, |session, context, output| {
            session.handle_upload(record, next, context, output)
        });
        self.adjust_receiving(connection_id);
        self.close_if_done(connection_id);
    }

    /// Resumes up to `STARVING_PER_TURN` sessions that waited for memory.
    pub(super) fn resume_starving(&mut self) {
        let count = self.memory.starving.len();
        if count == 0 {
            return;
        }
        for _ in 0..count.min(STARVING_PER_TURN) {
            let connection_id = self.memory.starving.pop_front().expect("counted above");
            let Some(connection) = self.connections.find(connection_id) else { continue };
            (connection.waits_for_memory, connection.is_queued_for_memory) = (false, false);
            // A session that still finds no memory goes to the end of the queue.
            self.resume(connection_id, |session, context, output| {
                session.handle_resume(context, output)
            });
            self.reset_silence(connection_id);
        }
        self.local.counters().starving.set(self.memory.starving.len() as u64);
    }
}
