//! Limits the memory that all connections of a node hold together.
//!
//! | memory | limit | when exceeded |
//! |---|---|---|
//! | buffers: open requests, unsent replies | `-m` / `BUFFERS_SHARE` | backpressure |
//! | large values being received | a quarter of `-m` (engine) | clients wait |
//! | large values being sent | a quarter of `-m` (engine) | reads wait |
//! | those from other nodes | `WorkerOptions::reply_bytes` | reads wait |
//!
//! In each case, silent clients that hold this kind of memory are then closed.
//!
//! A client is *silent* if it has sent and received less than `TRANSFERRED_BYTES_MIN` within
//! `SILENT_TICKS` (about a second) while others needed memory. Clients that hold memory are kept
//! in a queue. Each turn checks at most `HOLDERS_PER_TURN` of them, which bounds the length of a
//! turn.

use std::collections::VecDeque;
use std::time::Duration;

use ringcache_engine::limits::OUTPUT_BYTES_HIGH;
use ringcache_protocol::limits::PINNED_VALUE_BYTES_MIN;
use ringcache_protocol::session::AwaitedInput;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::Outgoing;

use super::connections::{Connection, Connections, Phase, Receiving};
use crate::counters::Counters;
use crate::forwarding::room::{AwaitedReply, ReplyRoom};
use crate::limits::{
    FORWARD_CLIENT_BYTES_MAX, HOLDERS_PAUSE, HOLDERS_PER_TURN, NONBLOCKING_SEND_BYTES_MAX,
    OUTPUT_BYTES_SHORT, PINNED_SHARE, SILENT_TICKS, STARVING_PAUSE, STARVING_PER_TURN,
    TRANSFERRED_BYTES_MIN, UNFINISHED_BYTES_SHORT, buffer_bytes_max,
};
use crate::worker::Local;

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
    /// Sessions that wait for memory for a large value: by their speed, and then by their age.
    pub starving: VecDeque<(ConnectionId, ReadSpeed)>,
    /// The one of them that was last retried in turn.
    starving_at: usize,
    prefers_new: bool,
    /// Forwarded reads that wait for this memory, and the last tick in which a client that had read
    /// everything found none.
    starved_replies: usize,
    starved_at: Option<u32>,
    /// Connections that may not receive the rest of a long request yet, with the bytes that each
    /// holds.
    suspended: VecDeque<(ConnectionId, usize)>,
    suspended_bytes: usize,
    resumes_newest: bool,
    /// Number of ticks so far. A tick lasts 256 ms.
    tick: u32,
    tick_of_clock: u64,
    /// Which kinds of memory are over their limit in this turn.
    lacks_buffers: bool,
    lacks_pins: bool,
    lacks_uploads: bool,
    /// Many clients wait, or backpressure was not enough: silent clients get less time.
    is_urgent: bool,
    /// The kernel may kill the node soon: clients that do not read get no time at all.
    is_critical: bool,
    /// Buffers are far above their limit: clients that hold more than a short reply are closed,
    /// except for admitted writers.
    is_exhausted: bool,
    is_in_cluster: bool,
    buffers_limit: usize,
    /// The table index at which `next_to_shorten` continues; `None` after the last connection.
    shortening: Option<usize>,
    /// Bytes of long replies created in this turn.
    replied_bytes: usize,
    replied_bytes_max: usize,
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
    /// The tick since which it has held large values.
    pinned_at: u32,
    speed: ReadSpeed,
    /// Whether the send was canceled to find out how much the client has received.
    is_probed: bool,
}

/// `Slow` if a client has needed more than a tick to read its last large values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadSpeed {
    Slow,
    #[default]
    Unknown,
    Fast,
}

impl HeldMemory {
    /// The memory of unsent replies.
    pub fn of(outgoing: &Outgoing) -> Self {
        Self { buffers: outgoing.output.bytes.capacity(), pinned: outgoing.output.pinned_bytes() }
    }
}

impl ConnectionMemory {
    /// Records that the send in flight is canceled to check the client. Returns false if it already
    /// was.
    pub fn start_probe(&mut self) -> bool {
        !std::mem::replace(&mut self.is_probed, true)
    }

    /// Whether a completed send was a probe, and has found the client silent.
    #[inline]
    pub fn end_probe(&mut self, sent_bytes: usize) -> bool {
        std::mem::take(&mut self.is_probed) && sent_bytes < TRANSFERRED_BYTES_MIN
    }
}

#[inline]
fn held_by(connection: &Connection) -> HeldMemory {
    let mut held = connection.memory.sending;
    held.buffers += connection.session.buffered_bytes();
    // If only received bytes counted, any number of long requests could begin below the limit.
    if !connection.waits_for_memory {
        held.buffers += connection.session.announced_bytes();
    }
    if let Some(outgoing) = &connection.output
        && (connection.send_in_flight.is_some()
            || outgoing.unsent_bytes() > NONBLOCKING_SEND_BYTES_MAX)
    {
        held.buffers += outgoing.output.bytes.capacity();
        held.pinned += outgoing.output.pinned_bytes();
    }
    if let Some(tls) = &connection.tls {
        held.buffers += tls.buffered_bytes();
        held.pinned += tls.pinned_bytes();
    }
    held
}

fn is_uploading(connection: &Connection) -> bool {
    matches!(connection.receiving, Receiving::Value(_)) || connection.session.upload_missing() > 0
}

impl MemoryAccount {
    /// Checks which memory limits the node exceeds. Returns how often to call
    /// [`MemoryAccount::review_holder`] in this turn, or `None` if no connection holds memory.
    pub fn begin_turn(&mut self, local: &Local) -> Option<usize> {
        (self.replied_bytes, self.replied_bytes_max) = (0, local.shared.options.queue_bytes);
        let clock = local.now.unix_millis >> 8;
        if std::mem::replace(&mut self.tick_of_clock, clock) != clock {
            self.tick = self.tick.wrapping_add(1);
        }
        let memory_limit = local.shared.engine.memory_limit() as usize;
        self.buffers_limit = buffer_bytes_max(memory_limit as u64);
        if self.holders.is_empty() {
            (self.lacks_buffers, self.lacks_pins, self.lacks_uploads) = (false, false, false);
            return None;
        }
        let (mut buffers, mut pinned, mut starving) = (0, 0, 0);
        for counters in &local.shared.workers {
            buffers += counters.held_buffers.value() as usize;
            pinned += counters.held_pins.value() as usize;
            starving += counters.starving.value();
        }
        let lacked_buffers =
            std::mem::replace(&mut self.lacks_buffers, buffers > self.buffers_limit);
        if self.lacks_buffers && !lacked_buffers {
            self.shortening = Some(0);
        }
        self.lacks_pins = pinned > memory_limit / PINNED_SHARE;
        self.lacks_uploads = starving > 0;
        self.is_in_cluster = local.shared.routing.is_some();
        self.is_critical = buffers > self.buffers_limit.saturating_add(local.shared.spare_bytes);
        // Two workers can each admit requests up to the limit before they see each other.
        let item_bytes = local.shared.sessions.options.item_bytes_max as usize;
        let admitted = self.buffers_limit.max(item_bytes) * (local.shared.workers.len().min(2) + 1);
        self.is_exhausted = buffers > admitted.saturating_add(local.shared.spare_bytes);
        self.is_urgent = buffers > 2 * self.buffers_limit || starving > HOLDERS_PER_TURN as u64;
        Some(self.holders.len().min(if self.is_short() { HOLDERS_PER_TURN } else { 2 }))
    }

    /// Whether any kind of memory exceeds its limit.
    #[inline]
    pub fn is_short(&self) -> bool {
        self.lacks_buffers || self.lacks_pins || self.lacks_uploads
    }

    /// Whether more clients wait for memory than one turn retries.
    #[inline]
    pub fn has_many_waiting(&self) -> bool {
        self.starving.len() + self.suspended.len() > STARVING_PER_TURN
    }

    /// Checks the next connection in the queue, and drops it from there if it no longer holds
    /// memory. Returns it if it is silent and holds memory of a kind that is short.
    pub fn review_holder(&mut self, connections: &mut Connections) -> Option<ConnectionId> {
        let connection = connections.find(self.holders.pop_front()?)?;
        let (held, uploads) = (connection.memory.held, is_uploading(connection));
        if held == HeldMemory::default() && !uploads {
            connection.memory.is_listed = false;
            return None;
        }
        self.holders.push_back(connection.id);
        let holds_scarce_memory = held.buffers > 0 && self.lacks_buffers
            || held.pinned > 0 && (self.lacks_pins || self.lacks_uploads)
            || uploads && self.lacks_uploads;
        let timeout = if self.is_urgent { 1 } else { SILENT_TICKS };
        // The comparison is strict because that tick may have ended just now.
        let is_silent = self.tick.wrapping_sub(connection.memory.transferred_at) > timeout
            || self.is_critical && connection.memory.sending.buffers > 0 && held.pinned == 0;
        let has_read_all = connection.memory.sending == HeldMemory::default();
        // A value for another node is buffered whole, so a few healthy writers can fill the
        // buffers. They must not be closed for that.
        let is_writer =
            || has_read_all && connection.session.awaited_input() == AwaitedInput::Value;
        let waits_for_node = connection.session.writes_waiting() > 0 && has_read_all
            || connection.is_queued_to_resume
            || connection.waits_for_memory
                && (!self.is_urgent || self.is_in_cluster && is_writer());
        // The value of an admitted writer may alone exceed the limit.
        let is_shed = self.is_exhausted
            && held.buffers > NONBLOCKING_SEND_BYTES_MAX
            && (connection.waits_for_memory || !is_writer());
        ((holds_scarce_memory && is_silent && !waits_for_node || is_shed)
            && connection.phase != Phase::Closing)
            .then_some(connection.id)
    }

    /// The next connection whose multishot receive must be replaced by a limited one, while memory
    /// for buffers is short. A multishot receive returns all bytes that a client has sent, up to
    /// the size of its socket buffer.
    pub fn next_to_shorten(&mut self, connections: &Connections) -> Option<ConnectionId> {
        let next = connections.next_from(self.shortening.filter(|_| self.lacks_buffers)?);
        self.shortening = next.map(|found| found.connection as usize + 1);
        next
    }

    /// Bytes of each output that must stay free: replies are shorter while memory is short.
    #[inline]
    pub fn reserved_output(&self) -> usize {
        if self.lacks_buffers { OUTPUT_BYTES_HIGH - OUTPUT_BYTES_SHORT } else { 0 }
    }

    /// Whether the replies of this turn must be sent before more are created.
    #[inline]
    pub fn has_replied_enough(&self) -> bool {
        self.replied_bytes > self.replied_bytes_max
    }

    /// Whether buffers are over their limit. Connections with unsent replies then may not create
    /// more replies or receive more input.
    #[inline]
    pub fn lacks_buffers(&self) -> bool {
        self.lacks_buffers
    }

    /// Updates the memory accounting of a connection. Call after anything that may have changed it.
    #[inline]
    pub fn account(&mut self, connection: &mut Connection, counters: &Counters) {
        let held = held_by(connection);
        if held != connection.memory.held
            || !connection.memory.is_listed && is_uploading(connection)
        {
            self.note_held(connection, held, counters);
        }
    }

    #[cold]
    fn note_held(&mut self, connection: &mut Connection, held: HeldMemory, counters: &Counters) {
        let before = std::mem::replace(&mut connection.memory.held, held);
        let memory = &mut connection.memory;
        match (before.pinned, held.pinned) {
            (0, _) => memory.pinned_at = self.tick,
            _ if self.tick.wrapping_sub(memory.pinned_at) > 1 => memory.speed = ReadSpeed::Slow,
            (_, 0) => memory.speed = ReadSpeed::Fast,
            _ => {}
        }
        self.replied_bytes += held.buffers.saturating_sub(before.buffers);
        self.held.buffers = self.held.buffers + held.buffers - before.buffers;
        self.held.pinned = self.held.pinned + held.pinned - before.pinned;
        if !self.lacks_buffers && self.held.buffers > self.buffers_limit {
            (self.lacks_buffers, self.shortening) = (true, Some(0));
        }
        let is_listed = std::mem::replace(&mut connection.memory.is_listed, true);
        if !is_listed || before == HeldMemory::default() {
            (connection.memory.transferred_at, connection.memory.transferred_bytes) =
                (self.tick, 0);
        }
        if !is_listed {
            self.holders.push_back(connection.id);
        }
        counters.held_buffers.set(self.held.buffers as u64);
        counters.held_pins.set(self.held.pinned as u64);
    }

    /// Removes a closed connection from the memory accounting.
    pub fn forget(&mut self, connection: &mut Connection, counters: &Counters) {
        if connection.memory.held != HeldMemory::default() {
            self.note_held(connection, HeldMemory::default(), counters);
        }
    }

    /// Records the memory that the send in flight uses: the default value once it has completed.
    #[inline]
    pub fn note_sending(
        &mut self,
        connection: &mut Connection,
        sending: HeldMemory,
        counters: &Counters,
    ) {
        connection.memory.sending = sending;
        self.account(connection, counters);
    }

    /// Counts bytes that a connection has sent or received.
    #[inline]
    pub fn note_transferred(&self, connection: &mut Connection, bytes: usize) {
        let memory = &mut connection.memory;
        memory.transferred_bytes += bytes;
        if memory.transferred_bytes >= TRANSFERRED_BYTES_MIN {
            (memory.transferred_at, memory.transferred_bytes) = (self.tick, 0);
        }
    }

    /// Restarts the silence timer of a client that no longer waits for memory, so that the wait
    /// does not count as silence.
    pub fn reset_silence(&self, connection: &mut Connection) {
        if !connection.waits_for_memory {
            (connection.memory.transferred_at, connection.memory.transferred_bytes) =
                (self.tick, 0);
        }
    }

    /// Queues a session that has found no memory for a large value.
    pub fn add_starving(&mut self, connection: &mut Connection) {
        connection.waits_for_memory = true;
        if !std::mem::replace(&mut connection.is_queued_for_memory, true) {
            let speed = connection.memory.speed;
            let at = self.starving.partition_point(|(_, other)| *other <= speed);
            self.starving.insert(at, (connection.id, speed));
        }
    }

    /// Publishes the number of commands that wait for memory for a large value.
    pub fn publish_starving(&self, counters: &Counters) {
        counters.starving.set((self.starving.len() + self.starved_replies) as u64);
    }

    /// Publishes the forwarded reads that wait, but only while the node lacks memory for them.
    #[inline]
    pub fn note_starved_replies(&mut self, count: usize, counters: &Counters) {
        let is_short = self.starved_at.is_some_and(|at| self.tick.wrapping_sub(at) <= 1);
        let count = if is_short { count } else { 0 };
        if std::mem::replace(&mut self.starved_replies, count) != count {
            self.publish_starving(counters);
        }
    }

    /// Whether a client can take a reply from another node. Replies that can be sent at once
    /// always get half of the memory for large values, because the others may wait for them.
    pub fn room_for(
        &mut self,
        connection: &Connection,
        reply: AwaitedReply,
        local: &Local,
    ) -> ReplyRoom {
        let Connection { session, memory, .. } = connection;
        let is_awaited = memory.sending == HeldMemory::default()
            && !connection.has_unsent()
            && session.is_next_reply(reply.number);
        let has_room = if reply.bytes < PINNED_VALUE_BYTES_MIN {
            is_awaited || !self.lacks_buffers || reply.has_arrived && !self.is_urgent
        } else {
            let limit = local.shared.options.reply_bytes;
            let needed = reply.bytes_ahead + reply.bytes;
            let pinned = local.reader.pinned_copy_bytes() as usize + needed;
            if is_awaited {
                let sending = local.shared.workers.iter().map(|it| it.held_pins.value() as usize);
                let sending = sending.sum::<usize>() + needed;
                let fits = pinned <= limit || sending <= reply.bytes.max(limit / 2);
                self.starved_at = if fits { self.starved_at } else { Some(self.tick) };
                fits
            } else {
                let own = memory.held.pinned + session.forwarded_bytes() + reply.bytes;
                let is_fast = memory.speed != ReadSpeed::Slow;
                is_fast && own <= FORWARD_CLIENT_BYTES_MAX && pinned <= limit / 2
            }
        };
        if has_room { ReplyRoom::Free } else { ReplyRoom::Later }
    }

    /// Whether a client that has read its replies must queue for the next ones. Otherwise slow
    /// readers would keep the memory for large values to themselves.
    #[inline]
    pub fn must_yield(&self, connection: &Connection) -> bool {
        connection.memory.speed == ReadSpeed::Slow
            && self.lacks_uploads
            && connection.is_paused
            && connection.session.writes_waiting() == 0
    }

    /// The newest of the fastest waiting sessions, or the next one in turn, with its index. There
    /// must be one.
    pub fn next_starving(&mut self, is_newest: bool) -> (usize, ConnectionId) {
        self.starving_at = (self.starving_at + usize::from(!is_newest)) % self.starving.len();
        // Clients that never read seem fast until their sockets are full. Where hundreds of those
        // wait, a new client gets every second turn, or it would wait until all of them are closed.
        let fast_from = self.starving.partition_point(|(_, speed)| *speed < ReadSpeed::Fast);
        self.prefers_new ^= is_newest;
        let is_crowded = self.starving.len() - fast_from > STARVING_PER_TURN;
        let is_new = |at: &usize| self.starving[*at].1 == ReadSpeed::Unknown;
        let new =
            fast_from.checked_sub(1).filter(|at| is_crowded && self.prefers_new && is_new(at));
        let at = if is_newest { new.unwrap_or(self.starving.len() - 1) } else { self.starving_at };
        (at, self.starving[at].0)
    }

    /// Stops receiving for a connection that has started a long request while buffers are over
    /// their limit. Connections that started earlier continue.
    #[inline]
    pub fn suspend_long_request(&mut self, connection: &mut Connection) {
        if !self.lacks_buffers || connection.is_paused || connection.waits_for_memory {
            return;
        }
        // For a large value, only the command itself is buffered.
        let is_upload = connection.session.upload_missing() > 0;
        let bytes = if is_upload { 0 } else { connection.session.buffered_bytes() };
        let is_new = connection.memory.held.buffers <= UNFINISHED_BYTES_SHORT;
        if is_new && bytes > UNFINISHED_BYTES_SHORT {
            connection.waits_for_memory = true;
            self.suspended.push_back((connection.id, bytes));
            self.suspended_bytes += bytes;
        }
    }

    /// Takes the oldest or the newest suspended connection in turn, if there is memory for it. Many
    /// of the others may have stalled.
    pub fn next_to_resume(&mut self, workers: usize) -> Option<ConnectionId> {
        let active_bytes = self.held.buffers.saturating_sub(self.suspended_bytes);
        if self.lacks_buffers && active_bytes > self.buffers_limit / workers / 2 {
            return None;
        }
        let at = if self.resumes_newest { self.suspended.len().saturating_sub(1) } else { 0 };
        let (connection_id, bytes) = self.suspended.remove(at)?;
        self.resumes_newest = !self.resumes_newest;
        self.suspended_bytes -= bytes;
        Some(connection_id)
    }

    /// The longest time that the worker may sleep while memory is short; `None` if it is not.
    pub fn pause(&self) -> Option<Duration> {
        if !self.starving.is_empty() {
            return Some(STARVING_PAUSE);
        }
        (self.is_short() || !self.suspended.is_empty()).then_some(HOLDERS_PAUSE)
    }
}
