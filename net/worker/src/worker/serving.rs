//! The client connections of a worker: opens and removes them, and chooses which one is served
//! next. [`Service`] does the work for the chosen connection.

mod budget;
mod connections;
mod fairness;
mod holding;
mod latency;
mod memory;
mod pace;
mod parting;
mod replies;
mod room;
mod service;
mod spare;
mod stalls;
mod tls;
mod unfinished;
mod writers;

use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;

use ringcache_engine::SlotSpan;
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_protocol::context::SessionContext;
use ringcache_protocol::observe::events::CloseReason;
use ringcache_protocol::session::{Session, SessionProgress};
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::{Outgoing, Received, ReceivedValue};
use ringcache_uring::sys;

use super::handshakes::TlsConnection;
use super::{Earliest, Host, Local, observing};
use crate::forwarding::room::{AwaitedReply, ReplyRoom};
use crate::limits::{
    BACKLOG_TIME, LEAVING_TIME, PACKING_PAUSE, RESUME_WORK_MIN, REVIEW_PAUSE, SHORTENED_PER_TURN,
    STARVING_MANY, STARVING_PER_TURN, WATCH_PAUSE_MILLIS,
};
use crate::options::ListenerSettings;
use crate::socket_memory::SocketShare;
pub(super) use connections::Receiving;
use connections::{Connection, Connections, InputTrust, Phase};
use parting::Parting;
use service::Service;
use stalls::Holder;
use tls::ClientTls;

/// All client connections of a worker.
#[derive(Default)]
pub(super) struct ClientServer {
    connections: Connections,
    service: Service,
    /// While memory for buffers is short: the table index up to which receives have been limited.
    shortened: usize,
    /// When no client could be closed although the reserve was used up, in milliseconds.
    shed_in_vain_at: u64,
    /// Until this time, new connections may have waited in the backlog during a lapse.
    suspects_until: Duration,
    parting: Option<Parting>,
    /// Set by [`ClientServer::leave_all`].
    leaving_until: Option<Duration>,
}

impl ClientServer {
    /// Runs `step` for a connection, unless it is gone. Then starts or stops its receive, and
    /// removes it if it has ended.
    #[inline]
    fn serve(
        &mut self,
        connection_id: ConnectionId,
        host: &mut Host<'_>,
        step: impl FnOnce(&mut Service, &mut Connection, &mut Host<'_>),
    ) {
        let Some(connection) = self.connections.find(connection_id) else { return };
        step(&mut self.service, connection, host);
        if self.service.settle(connection, host) {
            self.remove(connection_id, host);
        }
    }

    /// Opens a new connection, which is already counted in the list of clients.
    pub fn open(&mut self, socket: OwnedFd, settings: ListenerSettings, host: &mut Host<'_>) {
        if let Some(connection_id) = self.register(socket, settings, host) {
            self.serve(connection_id, host, |_, _, _| {});
        }
    }

    /// Opens a connection that needs no login.
    pub fn open_operator(&mut self, socket: OwnedFd, host: &mut Host<'_>) {
        if let Some(id) = self.register(socket, ListenerSettings::default(), host) {
            self.serve(id, host, |_, connection, _| connection.session = Session::of_operator());
        }
    }

    /// Opens a connection whose handshake is complete.
    pub fn open_encrypted(&mut self, new: TlsConnection, host: &mut Host<'_>) {
        let TlsConnection { socket, settings, channel, early } = new;
        let Some(connection_id) = self.register(socket, settings, host) else { return };
        self.serve(connection_id, host, |service, connection, host| {
            let has_ended = channel.has_ended();
            connection.tls = Some(ClientTls::new(channel));
            if !early.is_empty() {
                host.local.counters().bytes_read.add(early.len() as u64);
                connection.held_bytes += early.len();
                service.resume(connection, host, |session, context, output| {
                    session.handle_bytes(&early, context, output)
                });
            }
            if has_ended {
                connection.end_input();
            }
        });
    }

    /// Registers a new connection. Returns `None` and declines it if the node is shutting down.
    fn register(
        &mut self,
        socket: OwnedFd,
        settings: ListenerSettings,
        Host { local, .. }: &mut Host<'_>,
    ) -> Option<ConnectionId> {
        let (clients, worker) = (&local.shared.clients, local.number);
        if local.is_stopping {
            clients.unassign(worker);
            local.shared.decline(socket);
            return None;
        }
        let id = self.connections.reserve();
        let client = clients.add(worker, id.connection, socket.as_raw_fd(), local.now.seconds.0);
        observing::note_open(local, &socket);
        let mut connection = Connection::new(id, socket, settings, client);
        if local.at < self.suspects_until {
            connection.trust = InputTrust::Suspect;
        }
        self.connections.insert(connection);
        local.counters().curr_connections.add(1);
        local.counters().total_connections.add(1);
        tracing::debug!(worker, connection = id.connection, "connection opened");
        Some(id)
    }

    #[cold]
    fn remove(&mut self, connection_id: ConnectionId, Host { local, driver, .. }: &mut Host<'_>) {
        let connection = self.connections.remove(connection_id).expect("it was just served");
        let (worker, index) = (local.number, connection_id.connection);
        local.shared.clients.remove(worker, index);
        local.counters().curr_connections.sub(1);
        tracing::debug!(worker, connection = index, "connection closed");
        connection.replies.close(connection.tls, driver);
    }

    fn close(&mut self, connection_id: ConnectionId, reason: CloseReason, host: &mut Host<'_>) {
        self.serve(connection_id, host, |service, connection, host| {
            service.start_closing(connection, reason, host);
        });
    }

    /// Handles the result of a receive.
    #[inline]
    pub fn handle_received(
        &mut self,
        connection_id: ConnectionId,
        received: Received,
        more: bool,
        host: &mut Host<'_>,
    ) {
        debug_assert!(self.connections.find(connection_id).is_some(), "it had a receive");
        self.serve(connection_id, host, |service, connection, host| {
            service.handle_received(connection, received, more, host);
        });
    }

    /// Handles the completion of one receive of a large value.
    pub fn handle_value(&mut self, id: ConnectionId, value: ReceivedValue, host: &mut Host<'_>) {
        self.serve(id, host, |service, connection, host| {
            service.handle_value(connection, value, host);
        });
    }

    /// Handles the completion of a send.
    #[inline]
    pub fn handle_sent(
        &mut self,
        connection_id: ConnectionId,
        outgoing: Box<Outgoing>,
        result: Result<usize, i32>,
        host: &mut Host<'_>,
    ) {
        self.serve(connection_id, host, |service, connection, host| {
            service.handle_sent(connection, outgoing, result, host);
        });
    }

    /// Calls `call` with the session of a connection, unless it is closing, and with an output to
    /// write to.
    pub fn resume<F>(&mut self, connection_id: ConnectionId, host: &mut Host<'_>, call: F)
    where
        F: FnOnce(&mut Session, &mut SessionContext<'_>, &mut SendBuffer) -> SessionProgress,
    {
        self.serve(connection_id, host, |service, connection, host| {
            service.resume(connection, host, call);
        });
    }

    /// The session of a connection, unless it is closing. Resume it after changing it.
    #[inline]
    pub fn session(&mut self, connection_id: ConnectionId) -> Option<&mut Session> {
        let connection = self.connections.find(connection_id)?;
        (connection.phase != Phase::Closing).then_some(&mut connection.session)
    }

    /// Reviews the clients that hold memory, and closes some if it runs out. Call it at the start
    /// of each turn. `is_owner_behind`: another node has asked that heavy writers wait.
    pub fn begin_turn(&mut self, is_owner_behind: bool, host: &mut Host<'_>) {
        let (Local { shared, delays_writers, .. }, now) = (&*host.local, host.local.at);
        self.service.latency.turn_began = now;
        let limit = shared.options.clients.connections_max;
        let vacant =
            || limit.saturating_sub(shared.clients.count()) as usize / shared.workers.len();
        let waits =
            self.service.schedule.pace_writers(is_owner_behind || *delays_writers, vacant, now);
        waits.inspect(|count| host.local.counters().packing_waits.add(*count as u64));
        self.service.schedule.begin_turn();
        self.service.memory.begin_turn(host.local);
        let reviews = self.service.memory.stalls.begin_turn(now);
        if reviews > 0 {
            self.review(reviews, host);
        }
        if self.service.memory.starving.len() > STARVING_MANY {
            self.protect_from_sockets(host);
        }
        if self.service.memory.budget().is_short() {
            self.shed(host);
            self.shorten_receives(host);
        } else {
            self.shortened = 0;
        }
    }

    fn review(&mut self, count: usize, host: &mut Host<'_>) {
        for _ in 0..count {
            let now_millis = host.local.now.unix_millis;
            if let Some(slow) =
                self.service.memory.stalls.review_next(&mut self.connections, now_millis)
            {
                self.serve(slow, host, Service::end_failed_trial);
            }
        }
        self.service.memory.has_changed = true;
        let memory = &self.service.memory;
        let Some(review) = memory.stalls.finish(host.local.counters()) else { return };
        let slow_values = host.local.shared.workers.iter().map(|worker| worker.slow_values.value());
        host.local.shared.engine.set_slow_sends(slow_values.sum());
        let (lacks_buffers, lacks_values) = (memory.budget().is_short(), memory.has_waiting());
        if review.is_thorough && (lacks_buffers || lacks_values) {
            let overdue = memory.stalls.overdue(&mut self.connections, |it| {
                let buffers = if lacks_buffers { it.memory.held.buffers } else { 0 };
                buffers.max(if lacks_values { it.value_bytes() } else { 0 })
            });
            self.close_holders(overdue, "it has made no progress for too long", host);
        }
        self.protect_from_sockets(host);
    }

    /// Closes the largest holders if the reserve is used up. A worker with less than an equal part
    /// leaves that to the others.
    fn shed(&mut self, host: &mut Host<'_>) {
        let (memory, now) = (&self.service.memory, host.local.now.unix_millis);
        let Some(target) = memory.budget().shed_to().filter(|_| self.shed_in_vain_at != now) else {
            return;
        };
        let own = host.local.counters().held_buffers.value() as usize;
        let above_part = own.saturating_sub(target / host.local.shared.workers.len());
        let excess = above_part.min(memory.budget().buffers - target);
        let largest = memory.stalls.largest(&mut self.connections, excess, |it| {
            let keeps_it = it.is_stalled() || it.replies.is_blocked() || it.waits_for_memory();
            if keeps_it { it.memory.held.buffers } else { 0 }
        });
        if largest.is_empty() {
            self.shed_in_vain_at = now;
        }
        self.close_holders(largest, "the memory for stalled clients is used up", host);
    }

    /// Closes the clients that wait or stall, if their sockets could get the node killed.
    #[cold]
    fn protect_from_sockets(&mut self, host: &mut Host<'_>) {
        let share = host.local.shared.socket_share.as_ref();
        let Some(excess) = share.and_then(SocketShare::dangerous_bytes) else { return };
        let own_part = excess.div_ceil(host.local.shared.workers.len());
        let largest = self.service.memory.stalls.largest(&mut self.connections, own_part, |it| {
            if !(it.waits_for_memory() || it.is_stalled() && it.replies.is_blocked()) {
                return 0;
            }
            let arrived = sys::arrived_bytes(it.replies.as_fd()).unwrap_or(0);
            it.memory.held.buffers + it.replies.room().unacknowledged() + arrived
        });
        self.close_holders(largest, "socket buffers are close to the container's limit", host);
    }

    fn close_holders(&mut self, holders: Vec<Holder>, cause: &str, host: &mut Host<'_>) {
        for (connection_id, bytes) in holders {
            self.serve(connection_id, host, |service, connection, host| {
                service.close_silent(connection, bytes, cause, host);
            });
        }
    }

    /// Replaces multishot receives, which return all that a socket holds, by limited ones.
    fn shorten_receives(&mut self, host: &mut Host<'_>) {
        for _ in 0..SHORTENED_PER_TURN {
            let Some(next) = self.connections.next_from(self.shortened) else {
                self.shortened = u32::MAX as usize;
                return;
            };
            self.shortened = next.connection as usize + 1;
            self.serve(next, host, |_, _, _| {});
        }
    }

    /// Resumes sessions that waited for space in their output, for other clients or for memory.
    pub fn resume_waiting(&mut self, host: &mut Host<'_>) {
        self.service.schedule.promote_lagging();
        if !self.service.schedule.resume.is_empty() {
            self.resume_queued(host);
        }
        if !self.service.memory.starving.is_empty() {
            self.resume_starving(host);
        }
    }

    fn resume_queued(&mut self, host: &mut Host<'_>) {
        // Sessions that are queued in the meantime are resumed in the next turn.
        for _ in 0..self.service.schedule.resume.len() {
            let Some(next) = self.service.schedule.resume.pop_front() else { return };
            let work_min = self.service.schedule.turn_work + RESUME_WORK_MIN;
            self.serve(next, host, |service, connection, host| {
                connection.is_queued_to_resume = false;
                service.resume(connection, host, Session::handle_resume);
            });
            self.service.schedule.turn_work = self.service.schedule.turn_work.max(work_min);
            // Only now, because new requests alone could use up every turn.
            if self.service.has_worked_enough() {
                return;
            }
        }
    }

    /// Retries the newest session, and some others in turn. The longer a client has waited, the
    /// more likely it has stalled, and would keep the memory that it gets.
    fn resume_starving(&mut self, host: &mut Host<'_>) {
        for attempt in 0..self.service.memory.starving.len().min(STARVING_PER_TURN) {
            let at = self.service.memory.next_starving(attempt == 0);
            let mut still_waits = false;
            self.serve(self.service.memory.starving[at], host, |service, connection, host| {
                if connection.phase != Phase::Closing {
                    service.memory.retry(connection, host.local);
                    service.resume(connection, host, Session::handle_resume);
                    still_waits = connection.waits_for_memory();
                    connection.memory.is_queued = still_waits;
                }
            });
            if !still_waits {
                self.service.memory.starving.remove(at);
            }
        }
        self.service.memory.publish_starving(host.local.counters());
    }

    /// Whether a client can take a reply from another node now.
    pub fn room_for(&mut self, reply: AwaitedReply, local: &Local) -> ReplyRoom {
        let connection = self.connections.find(ConnectionId::from_bits(reply.session_id.0));
        let Some(open) = connection.filter(|it| it.phase != Phase::Closing) else {
            return ReplyRoom::Gone;
        };
        match self.service.memory.has_room_for(open, reply, local) {
            true => ReplyRoom::Free,
            false => ReplyRoom::Later,
        }
    }

    /// Whether slow or stalled clients hold a part of the memory for large values.
    pub fn has_slow_values(&self) -> bool {
        let budget = self.service.memory.budget();
        budget.stalled_values + budget.slow_values > 0
    }

    /// Records how many forwarded reads wait for memory.
    #[inline]
    pub fn note_starved_replies(&mut self, count: usize, local: &Local) {
        self.service.memory.note_starved_replies(count, local);
    }

    /// Passes new events to watchers, and starts a send for every connection that has replies and
    /// no send in flight. Call it at the end of each turn.
    pub fn end_turn(&mut self, host: &mut Host<'_>) {
        if !self.service.schedule.watching.is_empty() {
            self.resume_watchers(host);
        }
        self.service.await_unfinished(&mut self.connections);
        let Local { shared, now, .. } = &*host.local;
        if let Some(share) = &shared.socket_share {
            let sent = host.local.counters().bytes_written.value();
            self.service.sockets.update(share, shared.workers.len(), sent, now.seconds.0);
        }
        let mut unsent = std::mem::take(&mut self.service.schedule.unsent);
        for connection_id in unsent.drain(..) {
            let Some(connection) = self.connections.find(connection_id) else { continue };
            self.service.send(connection, host);
            if connection.tls.is_some() {
                // Encryption takes time, and can end the connection.
                host.local.outbox.borrowed.return_wanted();
                self.serve(connection_id, host, |_, _, _| {});
            }
        }
        self.service.schedule.unsent = unsent;
        self.service.memory.publish(host.local);
    }

    fn resume_watchers(&mut self, host: &mut Host<'_>) {
        let mut watching = std::mem::take(&mut self.service.schedule.watching);
        watching.retain(|connection_id| self.connections.find(*connection_id).is_some());
        watching.iter().for_each(|watcher| self.resume(*watcher, host, Session::handle_resume));
        watching.append(&mut self.service.schedule.watching);
        self.service.schedule.watching = watching;
    }

    /// Closes idle connections, and adapts the sampling of latencies. Call it once per second.
    pub fn run_periodic(&mut self, host: &mut Host<'_>) {
        self.service.latency.adapt();
        let limit = host.local.shared.options.clients.idle_timeout_seconds;
        if limit == 0 {
            return;
        }
        let seconds = host.local.now.seconds.0;
        let is_idle =
            |one: &Connection| one.client.idle_seconds(seconds) > limit && one.awaits_request();
        for connection_id in self.connections.connection_ids(is_idle) {
            host.local.counters().idle_kicks.add(1);
            self.close(connection_id, CloseReason::IdleTimeout, host);
        }
    }

    /// Stops receiving requests. Each connection closes after its last reply.
    pub fn end_all(&mut self, host: &mut Host<'_>) {
        for connection_id in self.connections.connection_ids(|one| one.phase == Phase::Open) {
            self.serve(connection_id, host, |_, connection, _| connection.end_input());
        }
    }

    /// Like [`ClientServer::end_all`], but leaves the connections to the next process.
    pub fn leave_all(&mut self, host: &mut Host<'_>) {
        for connection_id in self.connections.connection_ids(|one| one.phase == Phase::Open) {
            self.serve(connection_id, host, |_, connection, host| {
                if connection.session.is_watching() {
                    return connection.end_input();
                }
                connection.phase = Phase::Leaving;
                // The next receives end with the command.
                if connection.receiving == Receiving::On {
                    host.driver.stop_receiving(connection.id, connection.replies.as_fd());
                    connection.receiving = Receiving::Stopping;
                }
            });
        }
        self.leaving_until = Some(host.local.at + LEAVING_TIME);
    }

    /// Closes the connections whose clients delay the next process for too long.
    pub fn limit_leaving(&mut self, host: &mut Host<'_>) {
        if self.leaving_until.is_none_or(|until| host.local.at < until) {
            return;
        }
        let is_late = |one: &Connection| {
            one.phase == Phase::Leaving && (one.replies.is_blocked() || one.takes_input())
        };
        for connection_id in self.connections.connection_ids(is_late) {
            tracing::warn!(
                connection = connection_id.connection,
                "closing a client that is still within a command or a reply: it may lose commands"
            );
            self.close(connection_id, CloseReason::Shutdown, host);
        }
    }

    /// Like [`ClientServer::end_all`], but waits for the last command of each active client. Call
    /// [`ClientServer::continue_parting`] in each turn from now on.
    pub fn begin_parting(&mut self, host: &mut Host<'_>) {
        let seconds = host.local.now.seconds.0;
        let is_silent =
            |one: &Connection| one.phase == Phase::Open && !Parting::awaits(one, seconds);
        for connection_id in self.connections.connection_ids(is_silent) {
            self.serve(connection_id, host, |_, connection, _| connection.end_input());
        }
        self.parting = Some(Parting::begin(&self.connections, host.local.at));
    }

    /// Does nothing unless [`ClientServer::begin_parting`] was called.
    pub fn continue_parting(&mut self, host: &mut Host<'_>) {
        if self.parting.take_if(|parting| host.local.at >= parting.until).is_some() {
            self.end_all(host);
        } else if let Some(parting) = &mut self.parting {
            parting.advance(&mut self.connections);
        }
    }

    /// Notes a lapse of the node: each client may have given up the commands that it has sent.
    pub fn suspect_all(&mut self, at: Duration) {
        self.suspects_until = at + BACKLOG_TIME;
        let may_be_waiting = |connection: &Connection| connection.trust != InputTrust::Abandoned;
        for connection_id in self.connections.connection_ids(may_be_waiting) {
            if let Some(connection) = self.connections.find(connection_id) {
                connection.trust = InputTrust::Suspect;
            }
        }
    }

    /// Closes the connections with replies that the kernel does not have yet. This includes replies
    /// that are queued after a pending write of the same client.
    pub fn close_unanswered(&mut self, host: &mut Host<'_>) {
        let mut unanswered = self.service.schedule.unsent.clone();
        unanswered.extend(self.connections.connection_ids(|one| one.session.writes_waiting() > 0));
        for connection_id in unanswered {
            self.close(connection_id, CloseReason::Error, host);
        }
    }

    /// Whether a pending reply needs a record in these slots. Cost: a pass over all connections.
    pub fn has_pending_reads(&self, slots: SlotSpan) -> bool {
        let reads =
            |one: &Connection| one.phase < Phase::Closing && one.session.has_pending_reads(slots);
        !self.connections.connection_ids(reads).is_empty()
    }

    /// Whether the replies of this turn must be sent before more are created.
    #[inline]
    pub fn has_replied_enough(&self) -> bool {
        self.service.memory.has_replied_enough()
    }

    /// Whether there are no connections.
    pub fn is_empty(&self) -> bool {
        self.connections.is_empty()
    }

    /// Whether there is work that does not wait for an event.
    pub fn has_work(&self) -> bool {
        let Service { schedule, memory, unfinished, .. } = &self.service;
        schedule.has_work() || memory.stalls.has_work() || unfinished.has_work()
    }

    /// Adds the next checks for memory, compression, events of watchers and silent clients.
    #[inline]
    pub fn add_timeouts(&self, earliest: &mut Earliest, at: Duration) {
        let Service { schedule, memory, sockets, unfinished, .. } = &self.service;
        let has_watchers = !schedule.watching.is_empty();
        earliest.add(has_watchers.then_some(Duration::from_millis(WATCH_PAUSE_MILLIS)));
        earliest.add(schedule.writers.is_limiting().then_some(PACKING_PAUSE));
        earliest.add(memory.pause());
        earliest.add(sockets.is_exceeded.then_some(REVIEW_PAUSE));
        earliest.add(unfinished.next_timeout(at));
    }
}
