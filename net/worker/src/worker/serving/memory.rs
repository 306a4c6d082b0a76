//! Counts the memory of a worker's connections, and lets those wait that the [`ClientBudget`] has
//! no room for.

use std::collections::VecDeque;
use std::os::fd::AsFd;
use std::time::Duration;

use ringcache_engine::Counter;
use ringcache_protocol::context::{LargeValue, SessionRoom};
use ringcache_protocol::limits::PINNED_VALUE_BYTES_MIN;
use ringcache_protocol::session::SessionProgress;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::sys;

use super::budget::{ClientBudget, HeldMemory, Readiness};
use super::connections::{Connection, Phase};
use super::holding::MemoryWait;
use super::stalls::StallWatch;
use crate::client_memory::ClientUsage;
use crate::counters::Counters;
use crate::forwarding::room::AwaitedReply;
use crate::limits::{
    FORWARD_CLIENT_BYTES_MAX, MISSING_BYTES_SHORT, REVIEW_PAUSE, STARVING_PAUSE,
    TRANSFERRED_BYTES_MIN, TRIAL_BYTES_MIN,
};
use crate::worker::Local;

/// The memory that a worker's connections hold, and the connections that wait for memory.
#[derive(Default)]
pub struct MemoryAccount {
    /// The figures of other workers are those from the start of the turn.
    budget: ClientBudget,
    /// This worker's part of the node's sum.
    published: ClientUsage,
    /// Whether the worker's counters may have changed since.
    pub has_changed: bool,
    /// When they were read, in milliseconds.
    read_at: u64,
    /// Whether a client of any worker waited for memory then.
    has_waiting: bool,
    pub stalls: StallWatch,
    /// The connections that wait, the newest last.
    pub starving: VecDeque<ConnectionId>,
    /// The one of them that was last retried in turn.
    starving_at: usize,
    /// Forwarded reads that wait, and when a client that had read everything last found no memory
    /// for one, in milliseconds.
    starved_replies: usize,
    starved_at: u64,
    /// See [`MemoryAccount::takes_long_line`].
    long_line: Option<ConnectionId>,
    /// Bytes of long replies created in this turn.
    replied_bytes: usize,
    replied_bytes_max: usize,
}

impl MemoryAccount {
    #[inline]
    pub fn begin_turn(&mut self, local: &Local) {
        (self.replied_bytes, self.replied_bytes_max) = (0, local.shared.options.queue_bytes);
        if self.read_at != local.now.unix_millis || local.counters().held_buffers.value() > 0 {
            self.read_budget(local);
        }
    }

    /// Tells the other workers what this one holds. Call it at the end of each turn.
    #[inline]
    pub fn publish(&mut self, local: &Local) {
        if std::mem::take(&mut self.has_changed) {
            let present = ClientUsage::of(local.counters());
            let step = self.budget.step(local.shared.workers.len());
            local.shared.client_usage.publish(&mut self.published, present, step);
        }
    }

    fn read_budget(&mut self, local: &Local) {
        self.publish(local);
        let Local { shared, now, .. } = local;
        // Two workers can each admit a value before they see each other.
        let oversize =
            shared.sessions.options.item_bytes_max as usize * shared.workers.len().min(2);
        let spare_bytes = shared.spare_bytes.load(std::sync::atomic::Ordering::Relaxed);
        self.budget = ClientBudget::new(shared.engine.memory_limit(), spare_bytes, oversize);
        let total = shared.client_usage.total();
        let own_buffers = local.counters().held_buffers.value() as usize;
        self.budget.buffers = total.buffers - self.published.buffers + own_buffers;
        self.budget.admitted = total.admitted;
        self.budget.express = total.express;
        self.budget.slow_values = total.slow_values;
        self.budget.slow_uploads = total.slow_uploads;
        self.budget.stalled_buffers = total.stalled_buffers;
        self.budget.stalled_values = total.stalled_values;
        self.has_waiting = total.starving > 0;
        self.read_at = now.unix_millis;
    }

    #[inline]
    pub fn budget(&self) -> &ClientBudget {
        &self.budget
    }

    /// Whether any client of the node waits for memory.
    #[inline]
    pub fn has_waiting(&self) -> bool {
        self.has_waiting
    }

    /// Whether the replies of this turn must be sent before more are created.
    #[inline]
    pub fn has_replied_enough(&self) -> bool {
        self.replied_bytes > self.replied_bytes_max
    }

    /// The limit for the output of the next call into a session, and its other room.
    #[inline]
    pub fn room_of(&self, connection: &Connection) -> (usize, SessionRoom) {
        let Connection { replies, memory, tls, .. } = connection;
        // An admission is for one value.
        let free = if memory.has_pass { 0 } else { replies.room().free() };
        let output = if replies.is_blocked() { 0 } else { self.budget.output_bytes(free) };
        let room = SessionRoom {
            ahead_bytes: if memory.has_pass { 0 } else { self.budget.ahead_bytes(free) },
            is_short: self.budget.is_short(),
            is_admitted: memory.has_pass,
            ..SessionRoom::default()
        };
        (output.saturating_sub(tls.as_ref().map_or(0, |tls| tls.plain_bytes())), room)
    }

    /// Decides after a call into the session whether the connection has to wait for memory.
    #[inline]
    pub fn note_progress(
        &mut self,
        connection: &mut Connection,
        progress: SessionProgress,
        refused: Option<LargeValue>,
        local: &Local,
    ) {
        let Connection { session, memory, .. } = connection;
        let missing = session.missing_bytes();
        let last_missing = std::mem::replace(&mut memory.missing, missing);
        let last_wait = memory.wait.take();
        let lacked_buffer = matches!(last_wait, Some(MemoryWait::Buffer(_)));
        let had_pass = memory.has_pass;
        // A value from flash is taken in a later call.
        memory.has_pass =
            had_pass && session.waits_for_record() && !connection.replies.has_queued();
        if progress == SessionProgress::WaitForMemory {
            self.add_starving(connection, refused.map_or(MemoryWait::Turn, MemoryWait::Value));
        } else if missing > MISSING_BYTES_SHORT && (missing > last_missing || lacked_buffer) {
            let bytes = session.unread_bytes() + missing;
            if !had_pass || bytes > memory.admitted.max(memory.express) {
                self.begin_long_request(connection, bytes, local);
            }
        }
        if connection.waits_for_memory() && connection.memory.wait != last_wait {
            self.begin_wait(connection, local);
        }
    }

    /// Of the express lane, a connection that waits keeps only the bytes that have arrived.
    #[cold]
    fn begin_wait(&mut self, connection: &mut Connection, local: &Local) {
        let arrived = connection.memory.express.min(connection.session.unread_bytes());
        self.set_express(connection, arrived, local.counters());
        connection.memory.quick_since = Some(local.now.unix_millis);
    }

    /// A request counts with its announced length, or any number could begin below the limit.
    #[cold]
    fn begin_long_request(&mut self, connection: &mut Connection, bytes: usize, local: &Local) {
        self.set_admitted(connection, 0, local.counters());
        if !self.admit(connection, bytes, Readiness::Unknown, local) {
            self.add_starving(connection, MemoryWait::Buffer(bytes));
        }
    }

    fn admit(
        &mut self,
        connection: &mut Connection,
        bytes: usize,
        readiness: Readiness,
        local: &Local,
    ) -> bool {
        self.read_budget(local);
        let is_admitted = self.budget.admits(bytes, readiness);
        if is_admitted {
            self.set_admitted(connection, bytes, local.counters());
            self.set_express(connection, 0, local.counters());
            connection.memory.blocked = Duration::ZERO;
            self.publish(local);
        }
        is_admitted
    }

    /// Admits the value that a connection waits for, if it can. Resume the session in any case.
    pub fn retry(&mut self, connection: &mut Connection, local: &Local) {
        let now_millis = local.now.unix_millis;
        let has_slow_clients = self.budget.has_slow_clients();
        if !has_slow_clients {
            // The time for a trial begins when the express lane opens.
            connection.memory.quick_since = connection.memory.quick_since.and(Some(now_millis));
        }
        let (bytes, readiness, may_buffer) = match connection.memory.wait {
            None | Some(MemoryWait::Turn) => return,
            // The engine's memory is about to be free again.
            Some(MemoryWait::Value(_)) if !has_slow_clients => return,
            Some(MemoryWait::Value(LargeValue::Reply(bytes))) => {
                (bytes, readiness_for_reply(connection, bytes, local), self.may_copy(connection))
            }
            Some(MemoryWait::Value(LargeValue::Request(bytes))) => {
                (bytes, readiness_of_request(connection, bytes), self.budget.stalled_values > 0)
            }
            Some(MemoryWait::Buffer(bytes)) => {
                (bytes, readiness_of_request(connection, bytes), true)
            }
        };
        let is_certain = readiness == Readiness::Certain;
        // The copy of a reply could not be taken back.
        let is_reply =
            matches!(connection.memory.wait, Some(MemoryWait::Value(LargeValue::Reply(_))));
        let deserves_trial = !is_reply
            && connection.memory.deserves_trial(now_millis)
            && arrived_bytes(connection) >= TRIAL_BYTES_MIN;
        let is_admitted =
            (is_certain || may_buffer) && self.admit(connection, bytes, readiness, local);
        let may_pass = has_slow_clients && (is_certain || deserves_trial);
        connection.memory.has_pass =
            is_admitted || may_pass && self.admit_express(connection, bytes, readiness, local);
    }

    /// Whether a large reply may be copied instead of waiting for those of other clients.
    fn may_copy(&self, connection: &Connection) -> bool {
        self.budget.stalled_values > 0
            || self.budget.slow_values > 0 && !connection.memory.has_read_slowly()
    }

    fn admit_express(
        &mut self,
        connection: &mut Connection,
        bytes: usize,
        readiness: Readiness,
        local: &Local,
    ) -> bool {
        self.read_budget(local);
        let is_admitted = self.budget.admits_express(bytes, readiness);
        if is_admitted {
            self.set_express(connection, bytes, local.counters());
            connection.memory.quick_since = Some(local.now.unix_millis);
            self.publish(local);
        }
        is_admitted
    }

    fn set_admitted(&mut self, connection: &mut Connection, bytes: usize, counters: &Counters) {
        let before = std::mem::replace(&mut connection.memory.admitted, bytes);
        self.budget.admitted = self.budget.admitted + bytes - before;
        replace_part(&counters.admitted_values, before, bytes);
        self.has_changed = true;
    }

    fn set_express(&mut self, connection: &mut Connection, bytes: usize, counters: &Counters) {
        let before = std::mem::replace(&mut connection.memory.express, bytes);
        self.budget.express = self.budget.express + bytes - before;
        replace_part(&counters.express_values, before, bytes);
        self.has_changed = true;
    }

    /// Updates the memory accounting of a connection. Call after anything that may have changed it.
    #[inline]
    pub fn account(&mut self, connection: &mut Connection, counters: &Counters) {
        let Connection { session, replies, tls, memory, .. } = &*connection;
        let mut held =
            tls.as_ref().map_or_else(|| replies.memory(), |it| replies.memory() + it.memory());
        held.buffers += session.buffered_bytes();
        if self.budget.is_short() || replies.is_blocked() {
            held.buffers += session.pending_state_bytes();
        }
        if held != memory.held || memory.admitted + memory.express > 0 || session.upload_bytes() > 0
        {
            self.note_held(connection, held, counters);
        }
    }

    /// Removes a connection that is closing from the memory accounting.
    pub fn forget(&mut self, connection: &mut Connection, counters: &Counters) {
        self.note_held(connection, HeldMemory::default(), counters);
    }

    #[cold]
    fn note_held(&mut self, connection: &mut Connection, held: HeldMemory, counters: &Counters) {
        let is_open = connection.phase != Phase::Closing;
        let held = if is_open { held } else { HeldMemory::default() };
        let memory = &mut connection.memory;
        let before = std::mem::replace(&mut memory.held, held);
        if before.pinned == 0 && held.pinned > 0 {
            memory.blocked = Duration::ZERO;
        }
        self.replied_bytes += held.buffers.saturating_sub(before.buffers);
        self.budget.buffers = self.budget.buffers + held.buffers - before.buffers;
        replace_part(&counters.held_buffers, before.buffers, held.buffers);
        replace_part(&counters.held_pins, before.pinned, held.pinned);
        self.has_changed = true;
        if is_open && !std::mem::replace(&mut memory.is_listed, true) {
            (memory.transferred, memory.silence) = (TRANSFERRED_BYTES_MIN, Duration::ZERO);
            self.stalls.add(connection.id);
        }
        self.long_line.take_if(|id| *id == connection.id && !(is_open && connection.is_paused));
        if !is_open || !memory.has_pass {
            let values = held.pinned + connection.session.forwarded_bytes() + memory.missing;
            let left = if is_open { held.buffers + values } else { 0 };
            self.set_admitted(connection, connection.memory.admitted.min(left), counters);
            self.set_express(connection, connection.memory.express.min(left), counters);
        }
    }

    #[cold]
    fn add_starving(&mut self, connection: &mut Connection, wait: MemoryWait) {
        connection.memory.wait = Some(wait);
        connection.session.compact();
        if !std::mem::replace(&mut connection.memory.is_queued, true) {
            match connection.replies.reads_slowly() {
                true => self.starving.push_front(connection.id),
                false => self.starving.push_back(connection.id),
            }
        }
    }

    /// Queues a slow reader that has just released large values behind the clients that wait, or it
    /// would keep that memory to itself. Returns whether it has.
    #[inline]
    pub fn takes_turns(&mut self, connection: &mut Connection) -> bool {
        let must_wait = self.has_waiting
            && connection.replies.reads_slowly()
            && connection.memory.held.pinned > 0
            && connection.is_paused
            && connection.session.writes_waiting() == 0;
        if must_wait {
            self.add_starving(connection, MemoryWait::Turn);
        }
        must_wait
    }

    /// The index of the newest waiting connection, or of the next one in turn. There must be one.
    pub fn next_starving(&mut self, is_newest: bool) -> usize {
        self.starving_at = (self.starving_at + usize::from(!is_newest)) % self.starving.len();
        if is_newest { self.starving.len() - 1 } else { self.starving_at }
    }

    /// Publishes the number of commands that wait for memory.
    pub fn publish_starving(&mut self, counters: &Counters) {
        self.has_changed = true;
        counters.starving.set((self.starving.len() + self.starved_replies) as u64);
    }

    /// Publishes the forwarded reads that wait, but only while the node lacks memory for them.
    #[inline]
    pub fn note_starved_replies(&mut self, count: usize, local: &Local) {
        let age = Duration::from_millis(local.now.unix_millis.abs_diff(self.starved_at));
        let count = if count > 0 && age <= 3 * REVIEW_PAUSE { count } else { 0 };
        if std::mem::replace(&mut self.starved_replies, count) != count {
            self.publish_starving(local.counters());
        }
    }

    /// Whether a client can take a reply from another node. Replies that can be sent at once
    /// always get half of the memory for large values, because the others may wait for them.
    pub fn has_room_for(
        &mut self,
        connection: &mut Connection,
        reply: AwaitedReply,
        local: &Local,
    ) -> bool {
        let Connection { session, replies, memory, .. } = &*connection;
        let (budget, is_small) = (&self.budget, reply.bytes < PINNED_VALUE_BYTES_MIN);
        if replies.is_blocked() {
            return reply.has_arrived && is_small && budget.is_plentiful();
        }
        let earlier = session.replies_before(reply.number);
        let is_awaited = earlier == 0 && !connection.has_unsent();
        let own_bytes = replies.queued_bytes() + (earlier + 1) * reply.bytes;
        if is_small {
            return is_awaited
                || own_bytes <= budget.ahead_bytes(replies.room().free())
                || reply.has_arrived && budget.has_leeway();
        }
        let (limit, needed) = (local.shared.options.reply_bytes, reply.bytes_ahead + reply.bytes);
        let pinned = local.reader.pinned_copy_bytes() as usize + needed;
        let fits = if is_awaited {
            let sending = local.shared.workers.iter().map(|it| it.held_pins.value() as usize);
            pinned <= limit || sending.sum::<usize>() + needed <= reply.bytes.max(limit / 2)
        } else {
            let own = memory.held.pinned + session.forwarded_bytes() + reply.bytes;
            !replies.reads_slowly() && own <= FORWARD_CLIENT_BYTES_MAX && pinned <= limit / 2
        };
        if fits {
            return true;
        }
        self.starved_at = if is_awaited { local.now.unix_millis } else { self.starved_at };
        if !self.may_copy(connection) {
            return false;
        }
        // Slow and stalled clients may hold that memory for long, so the others use buffers.
        let readiness = match is_awaited {
            true if reply.is_guess => return true,
            true => readiness_for_reply(connection, reply.bytes, local),
            false if own_bytes <= budget.output_bytes(replies.room().free()) => Readiness::Unknown,
            false => return false,
        };
        let is_admitted = budget.admits(reply.bytes, readiness);
        if is_admitted && reply.has_arrived {
            self.set_admitted(
                connection,
                connection.memory.admitted + reply.bytes,
                local.counters(),
            );
        }
        is_admitted
    }

    /// Whether a client that reads nothing may send more of a long list of keys. When much of the
    /// reserve is in use, only one may at a time, so that they do not get each other closed.
    pub fn takes_long_line(&mut self, connection: &Connection) -> bool {
        !self.budget.is_short()
            || !connection.memory.silence.is_zero()
                && (self.budget.has_leeway()
                    || *self.long_line.get_or_insert(connection.id) == connection.id)
    }

    /// The longest time that the worker may sleep while memory is short; `None` if it is not.
    pub fn pause(&self) -> Option<Duration> {
        if !self.starving.is_empty() {
            // Memory that stalled clients hold is unlikely to be free within a millisecond.
            return Some(STARVING_PAUSE * if self.budget.stalled_values > 0 { 5 } else { 1 });
        }
        (self.budget.is_short() || self.has_waiting).then_some(REVIEW_PAUSE)
    }
}

/// With one store, so that other workers never see both parts.
fn replace_part(sum: &Counter, before: usize, after: usize) {
    sum.set(sum.value() + after as u64 - before as u64);
}

fn readiness_of_request(connection: &Connection, bytes: usize) -> Readiness {
    // The connection of a client that has given up ends only when its input has been read.
    let has_ended =
        arrived_bytes(connection) >= bytes || sys::has_hung_up(connection.replies.as_fd());
    if has_ended { Readiness::Certain } else { Readiness::Unknown }
}

/// The bytes of an unfinished request, in the session and in the socket.
fn arrived_bytes(connection: &Connection) -> usize {
    connection.session.unread_bytes() + sys::arrived_bytes(connection.replies.as_fd()).unwrap_or(0)
}

fn readiness_for_reply(connection: &mut Connection, bytes: usize, local: &Local) -> Readiness {
    if connection.has_unsent() || connection.replies.is_blocked() {
        return Readiness::Behind;
    }
    let (room, socket) = connection.replies.room_mut();
    room.poll(socket, local.now.unix_millis);
    match room.unacknowledged() {
        _ if room.free() >= bytes => Readiness::Certain,
        // The client may delay the acknowledgement of its last segment.
        ..=MISSING_BYTES_SHORT => Readiness::Unknown,
        _ => Readiness::Behind,
    }
}
