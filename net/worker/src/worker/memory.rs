//! Limits the memory that all connections of a node hold together.
//!
//! | memory | limit | when exceeded |
//! |---|---|---|
//! | buffers: open requests, unsent replies | `-m` / `BUFFERS_SHARE` | backpressure |
//! | large values being received | a quarter of `-m` (engine) | clients wait |
//! | large values being sent | a quarter of `-m` (engine) | reads wait |
//!
//! In each case, silent clients that hold this kind of memory are then closed.
//!
//! A client is *silent* if it has sent and received less than `TRANSFERRED_BYTES_MIN` within
//! `SILENT_TICKS` (about a second) while others needed memory. Clients that hold memory are kept
//! in a queue. Each turn checks at most `HOLDERS_PER_TURN` of them, which bounds the length of a
//! turn.

use std::collections::VecDeque;
use std::os::fd::AsFd;
use std::time::Duration;

use ringcache_engine::limits::OUTPUT_BYTES_HIGH;
use ringcache_protocol::observe::events::CloseReason;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::sys;

use super::Worker;
use super::connections::{Connection, Phase, Receiving};
use crate::limits::{
    HOLDERS_PAUSE, HOLDERS_PER_TURN, NONBLOCKING_SEND_BYTES_MAX, OUTPUT_BYTES_SHORT, PINNED_SHARE,
    SHORTENED_PER_TURN, SILENT_TICKS, STARVING_PAUSE, TRANSFERRED_BYTES_MIN, TURN_OUTPUT_BYTES_MAX,
    UNFINISHED_BYTES_SHORT, buffer_bytes_max,
};

/// Memory that connections hold, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeldMemory {
    /// Unfinished requests and unsent replies.
    pub buffers: usize,
    /// Values that are sent directly from the engine's memory.
    pub pinned: usize,
}

/// The memory that a worker's connections hold, and the connections that wait for memory.
#[derive(Default)]
pub struct MemoryAccount {
    held: HeldMemory,
    /// Connections that hold memory, roughly in the order in which they started to.
    holders: VecDeque<ConnectionId>,
    /// Sessions that wait for memory for a large value, oldest first.
    pub(super) starving: VecDeque<ConnectionId>,
    /// Connections that may not receive the rest of a long request yet, with the bytes that each
    /// holds.
    suspended: VecDeque<(ConnectionId, usize)>,
    suspended_bytes: usize,
    /// Number of ticks so far. A tick lasts 256 ms.
    tick: u32,
    tick_of_clock: u64,
    /// Which kinds of memory are over their limit in this turn.
    lacks_buffers: bool,
    lacks_pins: bool,
    lacks_uploads: bool,
    buffers_limit: usize,
    /// The table index at which `shorten_receives` continues; `None` after the last connection.
    shortening: Option<usize>,
    /// Bytes of long replies created in this turn.
    replied_bytes: usize,
}

/// The memory accounting of one connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConnectionMemory {
    held: HeldMemory,
    /// The memory used by the send in flight.
    sending: HeldMemory,
    is_listed: bool,
    /// The last tick in which the connection sent or received `TRANSFERRED_BYTES_MIN`, and the
    /// bytes since then.
    transferred_at: u32,
    transferred_bytes: usize,
    /// Whether the send was canceled to find out how much the client has received.
    is_probed: bool,
}

impl Connection {
    #[inline]
    fn held_memory(&self) -> HeldMemory {
        let mut held = self.memory.sending;
        held.buffers += self.session.buffered_bytes();
        if let Some(outgoing) = &self.output
            && (self.send_in_flight.is_some()
                || outgoing.unsent_bytes() > NONBLOCKING_SEND_BYTES_MAX)
        {
            held.buffers += outgoing.output.bytes.capacity();
            held.pinned += outgoing.output.pinned_bytes();
        }
        if let Some(tls) = &self.tls {
            held.buffers += tls.buffered_bytes();
            held.pinned += tls.pinned_bytes();
        }
        held
    }

    fn is_uploading(&self) -> bool {
        matches!(self.receiving, Receiving::Value(_)) || self.session.upload_missing() > 0
    }
}

impl Worker {
    /// Checks which memory limits the node exceeds, and applies backpressure or closes silent
    /// clients. Called once per turn.
    pub(super) fn check_memory(&mut self) {
        let memory = &mut self.memory;
        memory.replied_bytes = 0;
        let clock = self.local.now.unix_millis >> 8;
        if std::mem::replace(&mut memory.tick_of_clock, clock) != clock {
            memory.tick = memory.tick.wrapping_add(1);
        }
        if memory.holders.is_empty() {
            (memory.lacks_buffers, memory.lacks_pins, memory.lacks_uploads) = (false, false, false);
            return;
        }
        let shared = &self.local.shared;
        let memory_limit = shared.engine.memory_limit() as usize;
        let (mut buffers, mut pinned, mut starving) = (0, 0, 0);
        for counters in &shared.workers {
            buffers += counters.held_buffers.value() as usize;
            pinned += counters.held_pins.value() as usize;
            starving += counters.starving.value();
        }
        memory.buffers_limit = buffer_bytes_max(memory_limit as u64);
        let lacked_buffers =
            std::mem::replace(&mut memory.lacks_buffers, buffers > memory.buffers_limit);
        if memory.lacks_buffers && !lacked_buffers {
            memory.shortening = Some(0);
        }
        memory.lacks_pins = pinned > memory_limit / PINNED_SHARE;
        memory.lacks_uploads = starving > 0;
        // Urgent if many clients wait, or if backpressure was not enough.
        let is_urgent = buffers > 2 * memory.buffers_limit || starving > HOLDERS_PER_TURN as u64;
        self.review_holders(is_urgent);
        self.resume_suspended();
        self.shorten_receives();
    }

    /// Replaces multishot receives by limited ones while memory for buffers is short. A multishot
    /// receive returns all bytes that a client has sent, up to the size of its socket buffer.
    fn shorten_receives(&mut self) {
        for _ in 0..SHORTENED_PER_TURN {
            let Some(index) = self.memory.shortening.filter(|_| self.lacks_buffers()) else {
                return;
            };
            let next = self.connections.next_from(index);
            self.memory.shortening = next.map(|found| found.connection as usize + 1);
            if let Some(connection_id) = next {
                self.adjust_receiving(connection_id);
            }
        }
    }

    /// Bytes of each output that must stay free: replies are shorter while memory is short.
    #[inline]
    pub(super) fn reserved_output(&self) -> usize {
        if self.memory.lacks_buffers { OUTPUT_BYTES_HIGH - OUTPUT_BYTES_SHORT } else { 0 }
    }

    /// Whether the replies of this turn must be sent before more are created.
    #[inline]
    pub(super) fn has_replied_enough(&self) -> bool {
        self.memory.replied_bytes > TURN_OUTPUT_BYTES_MAX
    }

    /// Whether buffers are over their limit. Connections with unsent replies then may not create
    /// more replies or receive more input.
    pub(super) fn lacks_buffers(&self) -> bool {
        self.memory.lacks_buffers
    }

    /// Updates the memory accounting of a connection. Call after anything that may have changed it.
    #[inline]
    pub(super) fn account(&mut self, connection_id: ConnectionId) {
        let Some(connection) = self.connections.find(connection_id) else { return };
        let held = connection.held_memory();
        let uploads = !connection.memory.is_listed && connection.is_uploading();
        if held != connection.memory.held || uploads {
            self.note_held(connection_id, held);
        }
    }

    #[cold]
    fn note_held(&mut self, connection_id: ConnectionId, held: HeldMemory) {
        let connection = self.connections.find(connection_id).expect("the caller has found it");
        let before = std::mem::replace(&mut connection.memory.held, held);
        let memory = &mut self.memory;
        memory.replied_bytes += held.buffers.saturating_sub(before.buffers);
        memory.held.buffers = memory.held.buffers + held.buffers - before.buffers;
        memory.held.pinned = memory.held.pinned + held.pinned - before.pinned;
        let is_listed = std::mem::replace(&mut connection.memory.is_listed, true);
        if !is_listed || before == HeldMemory::default() {
            (connection.memory.transferred_at, connection.memory.transferred_bytes) =
                (memory.tick, 0);
        }
        if !is_listed {
            memory.holders.push_back(connection_id);
        }
        let held = memory.held;
        self.local.counters().held_buffers.set(held.buffers as u64);
        self.local.counters().held_pins.set(held.pinned as u64);
    }

    /// Removes a closed connection from the memory accounting.
    pub(super) fn forget_held(&mut self, connection_id: ConnectionId) {
        let Some(connection) = self.connections.find(connection_id) else { return };
        connection.memory.sending = HeldMemory::default();
        if connection.memory.held != HeldMemory::default() {
            self.note_held(connection_id, HeldMemory::default());
        }
    }

    /// Records the memory that the send in flight uses: the default value once it has completed.
    pub(super) fn note_sending(&mut self, connection_id: ConnectionId, sending: HeldMemory) {
        let Some(connection) = self.connections.find(connection_id) else { return };
        connection.memory.sending = sending;
        self.account(connection_id);
    }

    /// Counts bytes that a connection has sent or received.
    #[inline]
    pub(super) fn note_transferred(&mut self, connection_id: ConnectionId, bytes: usize) {
        let tick = self.memory.tick;
        let Some(connection) = self.connections.find(connection_id) else { return };
        let memory = &mut connection.memory;
        memory.transferred_bytes += bytes;
        if memory.transferred_bytes >= TRANSFERRED_BYTES_MIN {
            (memory.transferred_at, memory.transferred_bytes) = (tick, 0);
        }
    }

    /// Restarts the silence timer of a client that no longer waits for memory, so that the wait
    /// does not count as silence.
    pub(super) fn reset_silence(&mut self, connection_id: ConnectionId) {
        let tick = self.memory.tick;
        if let Some(connection) = self.connections.find(connection_id)
            && !connection.waits_for_memory
        {
            (connection.memory.transferred_at, connection.memory.transferred_bytes) = (tick, 0);
        }
    }

    /// Stops receiving for a connection that has started a long request while buffers are over
    /// their limit. Connections that started earlier continue.
    pub(super) fn suspend_long_request(&mut self, connection_id: ConnectionId) {
        let lacks_buffers = self.memory.lacks_buffers;
        let Some(connection) = self.connections.find(connection_id) else { return };
        // For a large value, only the command itself is buffered.
        let is_upload = connection.session.upload_missing() > 0;
        let bytes = if is_upload { 0 } else { connection.session.buffered_bytes() };
        let is_new = connection.memory.held.buffers <= UNFINISHED_BYTES_SHORT;
        let is_long = bytes > UNFINISHED_BYTES_SHORT;
        if lacks_buffers
            && is_new
            && is_long
            && !connection.is_paused
            && !connection.waits_for_memory
        {
            connection.waits_for_memory = true;
            self.memory.suspended.push_back((connection_id, bytes));
            self.memory.suspended_bytes += bytes;
        }
    }

    /// Resumes receiving for suspended connections while there is memory.
    fn resume_suspended(&mut self) {
        let limit = match self.memory.lacks_buffers {
            true => self.memory.buffers_limit / self.local.shared.workers.len() / 2,
            false => usize::MAX,
        };
        while self.memory.held.buffers - self.memory.suspended_bytes.min(self.memory.held.buffers)
            <= limit
        {
            let Some((connection_id, bytes)) = self.memory.suspended.pop_front() else { return };
            self.memory.suspended_bytes -= bytes;
            if let Some(connection) = self.connections.find(connection_id) {
                connection.waits_for_memory = false;
                self.reset_silence(connection_id);
                self.adjust_receiving(connection_id);
            }
        }
    }

    /// The longest time that the worker may sleep while memory is short; `None` if it is not.
    pub(super) fn holders_pause(&self) -> Option<Duration> {
        let MemoryAccount { lacks_buffers, lacks_pins, lacks_uploads, suspended, starving, .. } =
            &self.memory;
        if !starving.is_empty() {
            return Some(STARVING_PAUSE);
        }
        let is_short = *lacks_buffers || *lacks_pins || *lacks_uploads || !suspended.is_empty();
        is_short.then_some(HOLDERS_PAUSE)
    }

    /// Checks the next connections in the queue. Removes those that no longer hold memory, and
    /// closes silent ones that hold memory of a kind that is short.
    fn review_holders(&mut self, is_urgent: bool) {
        let timeout = if is_urgent { 1 } else { SILENT_TICKS };
        let is_short =
            self.memory.lacks_buffers || self.memory.lacks_pins || self.memory.lacks_uploads;
        let count = self.memory.holders.len().min(if is_short { HOLDERS_PER_TURN } else { 2 });
        for _ in 0..count {
            let connection_id = self.memory.holders.pop_front().expect("counted above");
            let tick = self.memory.tick;
            let Some(connection) = self.connections.find(connection_id) else { continue };
            let (held, uploads) = (connection.memory.held, connection.is_uploading());
            if held == HeldMemory::default() && !uploads {
                connection.memory.is_listed = false;
                continue;
            }
            self.memory.holders.push_back(connection_id);
            let connection = self.connections.find(connection_id).expect("found above");
            let holds_scarce_memory = held.buffers > 0 && self.memory.lacks_buffers
                || held.pinned > 0 && (self.memory.lacks_pins || self.memory.lacks_uploads)
                || uploads && self.memory.lacks_uploads;
            // The comparison is strict because that tick may have ended just now.
            let is_silent = tick.wrapping_sub(connection.memory.transferred_at) > timeout;
            let waits_for_node = connection.session.writes_waiting() > 0
                || connection.is_queued_to_resume
                || connection.waits_for_memory && !is_urgent;
            if !holds_scarce_memory
                || !is_silent
                || waits_for_node
                || connection.phase == Phase::Closing
            {
                continue;
            }
            match connection.send_in_flight {
                // The kernel reports the bytes sent only when a send completes, so cancel it to
                // find out.
                Some(send_in_flight) if !connection.memory.is_probed => {
                    connection.memory.is_probed = true;
                    self.driver.stop_sending(connection_id, send_in_flight);
                }
                Some(_) => {}
                None => self.close_silent(connection_id),
            }
        }
    }

    /// Whether a send was canceled to check its client, and the client has received less than
    /// `TRANSFERRED_BYTES_MIN`.
    pub(super) fn probe_shows_silence(
        &mut self,
        connection_id: ConnectionId,
        sent_bytes: usize,
        left_bytes: usize,
    ) -> bool {
        let Some(connection) = self.connections.find(connection_id) else { return false };
        let is_probed = std::mem::take(&mut connection.memory.is_probed);
        is_probed
            && connection.phase < Phase::Closing
            && sent_bytes < TRANSFERRED_BYTES_MIN
            && left_bytes > 0
    }

    /// Closes a silent client to free its memory. A client of the text protocol without TLS first
    /// gets an error line, unless other replies are pending.
    pub(super) fn close_silent(&mut self, connection_id: ConnectionId) {
        let Some(connection) = self.connections.find(connection_id) else { return };
        if connection.tls.is_none()
            && connection.output.is_none()
            && connection.session.speaks_text()
        {
            // Best effort: the client may be gone already.
            let _ = sys::send_now(connection.socket.as_fd(), TOO_SLOW);
        }
        self.local.counters().silent_kicks.add(1);
        if let Some(unlogged) = self.local.shared.memory_warnings.admit(self.local.now.seconds) {
            tracing::warn!(
                connection = connection_id.connection,
                unlogged,
                "closed a silent client to free memory that other clients need"
            );
        }
        self.close(connection_id, CloseReason::Silent);
    }
}

const TOO_SLOW: &[u8] = b"SERVER_ERROR too slow while memory is short\r\n";
