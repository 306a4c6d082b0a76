//! Forwards the commands of a worker's clients to the nodes that serve their keys, and executes the
//! commands that other nodes forward. All commands of a turn leave in one send per node.

mod intake;
mod links;
mod local_cluster;
mod missed_log;
mod positions;
mod queries;
mod relays;
mod replies;

use intake::{Intake, IntakeBuffers};
use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::NodeId;
use ringcache_engine::{KeyHash, Reader, SlotSpan, Version};
use ringcache_protocol::context::SessionContext;
use ringcache_protocol::session::relayed::{RelayStage, RelayedCommand};
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::{Driver, Outgoing, Received};

use super::serving::ClientServer;
use super::{Host, Local};
use crate::endpoint::Endpoint;
use crate::forwarding::frame::{
    ForwardHeader, ForwardKind, InvalidFrame, PACE_NUMBER, parse_flush,
};
use crate::forwarding::proxy::{Errand, SendableCommand};
use crate::forwarding::{frame::TERMS_REVISION, terms::RequestTerms};
use crate::limits::{FLUSH_AHEAD_MILLIS, FORWARD_REDIAL_PAUSE};
use crate::options::WorkerOptions;
use crate::routes::Destination;
use crate::routing::Routing;
use crate::worker::message::{ForwardEnd, NewForwardLink};
use links::{ForwardLink, ForwardLinks};
use local_cluster::Lapse;
pub use local_cluster::LocalCluster;
use missed_log::MissedLog;
use positions::Positions;
use relays::{Origin, Relays};
use replies::Replies;

/// Number of forwarded commands whose records are prefetched together.
const PREFETCH_FRAMES: usize = Reader::PREFETCH_KEYS_MAX;

/// A worker's part in a cluster. In each turn, call [`Forwarding::begin_turn`], then
/// [`Forwarding::serve`], and [`Forwarding::end_turn`] last.
pub(super) struct Forwarding {
    pub cluster: LocalCluster,
    links: ForwardLinks,
    relays: Relays,
    buffers: IntakeBuffers,
    replies: Replies,
    positions: Positions,
    missed_log: MissedLog,
    /// The newest epoch in the frames of owners.
    heard_epoch: u64,
    /// There is more work than fits into one turn.
    has_more: bool,
    /// The last [`Forwarding::end_turn`] has left nothing that waits for a reply or a time.
    is_resting: bool,
}

/// The other parts of the worker that forwarding uses.
pub(super) struct ForwardHost<'w> {
    pub local: &'w mut Local,
    pub driver: &'w mut Driver,
    pub clients: &'w mut ClientServer,
}

impl Forwarding {
    pub fn new(routing: Arc<Routing>, options: &WorkerOptions) -> Self {
        let mut cluster = LocalCluster::new(routing, options.copy_bytes);
        cluster.router.proxy.bytes_max = 2 * options.queue_bytes;
        cluster.router.proxy.missed.bytes_max = 2 * options.queue_bytes;
        Self {
            cluster,
            links: ForwardLinks::default(),
            relays: Relays::default(),
            buffers: IntakeBuffers::default(),
            replies: Replies::default(),
            positions: Positions::default(),
            missed_log: MissedLog::default(),
            heard_epoch: 0,
            has_more: false,
            is_resting: false,
        }
    }

    /// Whether there is work that does not wait for an event.
    #[inline]
    pub fn has_work(&self) -> bool {
        self.has_more || self.cluster.router.has_work()
    }

    /// Whether a node to which this worker forwards has asked that heavy writers wait.
    pub fn is_owner_behind(&self) -> bool {
        self.links.owners_behind > 0
    }

    /// The time until a forwarded command must be retried or times out, or a check is due.
    #[inline]
    pub fn next_timeout(&self, at: Duration) -> Option<Duration> {
        if self.is_resting { None } else { self.find_timeout(at) }
    }

    fn find_timeout(&self, at: Duration) -> Option<Duration> {
        let router = &self.cluster.router;
        let of_commands = router.proxy.next_timeout(at).into_iter().chain(router.next_review(at));
        of_commands.chain(Positions::next_timeout(&self.cluster)).min()
    }

    /// Whether a pending reply to another node needs a record in these slots.
    pub fn has_pending_reads(&self, slots: SlotSpan) -> bool {
        self.relays.has_pending_reads(slots)
    }

    /// Starts to use a new connection. A node that is shutting down accepts no more commands, but
    /// still forwards the last ones of its clients.
    pub fn open(&mut self, new: NewForwardLink, local: &Local, driver: &mut Driver) {
        if local.is_stopping && new.end == ForwardEnd::Proxy {
            return driver.close(new.socket);
        }
        let old_node = new.end.owner().filter(|_| new.peer.worker < Some(TERMS_REVISION));
        self.cluster.router.proxy.old_nodes.extend(old_node);
        self.links.open(new, local, &self.cluster.routing, driver);
    }

    /// Handles a failed attempt to connect to `node`: delays the next one.
    pub fn handle_dial_failure(&mut self, node: NodeId, at: Duration) {
        self.links.set_redial_time(node, at + FORWARD_REDIAL_PAUSE);
    }

    pub fn handle_received(
        &mut self,
        connection_id: ConnectionId,
        received: Received,
        more: bool,
        ForwardHost { local, driver, .. }: &mut ForwardHost<'_>,
    ) {
        let proxy = &mut self.cluster.router.proxy;
        self.links.handle_received(connection_id, (received, more), proxy, local, driver);
    }

    pub fn handle_sent(
        &mut self,
        connection_id: ConnectionId,
        outgoing: Box<Outgoing>,
        result: Result<usize, i32>,
        driver: &mut Driver,
    ) {
        let link = self.links.find(connection_id).expect("it stays until its send has ended");
        link.connection.handle_sent(connection_id, outgoing, result, driver);
    }

    /// Continues a relayed command with the outcome of its write or its fetch.
    pub fn resume_relay(
        &mut self,
        index: u32,
        host: &mut ForwardHost<'_>,
        step: impl FnOnce(&mut RelayedCommand, &mut SessionContext<'_>) -> RelayStage,
    ) {
        if let Some((origin, relayed)) = self.relays.resume(index, host.local, step) {
            self.finish_relay(origin, relayed, host);
        }
    }

    /// Switches to the newest routes and checks the lease.
    pub fn begin_turn(&mut self, host: &mut ForwardHost<'_>) {
        host.local.now.unix_millis =
            self.cluster.routing.site_clock.limit(host.local.now.unix_millis);
        let version = self.cluster.version;
        if let Some(lapse) = self.cluster.begin_turn(host.local.at) {
            self.handle_lapse(lapse, host);
        }
        host.local.is_routine &= version == self.cluster.version;
        host.local.locks.iter_mut().for_each(|locks| locks.update_routes());
        self.positions.note_reached(&mut self.cluster, host.local);
    }

    #[cold]
    fn handle_lapse(&mut self, lapse: Lapse, host: &mut ForwardHost<'_>) {
        host.local.is_routine = false;
        host.clients.suspect_all(host.local.at);
        self.cluster.router.proxy.withhold_outdated();
        if lapse == Lapse::StrictLease {
            self.drop_late_replies(host);
        }
    }

    /// The number of keys that must still be evicted after missed writes. `None`: nothing must be.
    pub fn held_keys(&self) -> Option<usize> {
        let missed = &self.cluster.router.proxy.missed;
        (!missed.is_empty()).then(|| missed.len())
    }

    /// Executes the commands that other nodes have forwarded, and passes the replies of other nodes
    /// to the waiting sessions.
    #[inline]
    pub fn serve(&mut self, host: &mut ForwardHost<'_>) {
        self.has_more = false;
        for at in 0..self.links.active.len() {
            self.take_frames(self.links.active[at], host);
        }
        if self.relays.has_starving() {
            self.resume_starving(host);
        }
    }

    /// Sends commands and replies to other nodes.
    #[inline]
    pub fn end_turn(&mut self, host: &mut ForwardHost<'_>) {
        if !(host.local.is_routine && self.is_resting && self.cluster.router.is_idle()) {
            self.run_proxy(host);
        }
        // The lease must be checked before any reply to another node reaches the kernel.
        if self.cluster.has_lost_lease() {
            self.drop_late_replies(host);
        }
        if !(self.is_resting && self.links.active.is_empty()) {
            self.has_more |= self.links.poll_all(&mut self.cluster, host.local.number, host.driver);
            self.is_resting = self.cluster.router.is_idle()
                && !self.missed_log.is_holding
                && self.find_timeout(host.local.at).is_none();
        }
        host.local.counters().overwrites.set(host.local.shard.overwrites());
    }

    /// Expires, retries and sends the commands of this worker's clients.
    fn run_proxy(&mut self, host: &mut ForwardHost<'_>) {
        let LocalCluster { routing, routes, router, .. } = &mut self.cluster;
        router.proxy.expire(|node, sent_at| self.links.close_if_silent(node, sent_at));
        router.proxy.late.drain(..).for_each(|node| routing.failures.note(routes, node));
        router.suspects().for_each(|node| routing.suspects.note(routes, node));
        // A session that resumes may execute writes that the replication links must send.
        self.has_more |= self.replies.fail_commands(&mut self.cluster, host);
        let proxy = &mut self.cluster.router.proxy;
        let starved = proxy.wake(|reply| host.clients.room_for(reply, host.local));
        host.clients.note_starved_replies(starved, host.local);
        self.has_more |= self.replies.settle_copies(&mut self.cluster, host);
        let LocalCluster { routing, router, .. } = &mut self.cluster;
        if !router.proxy.missed.is_empty() || self.missed_log.is_holding {
            router.proxy.start_evictions();
            self.missed_log.update(&router.proxy.missed, routing, host.local);
        }
        self.send_commands(host);
        let LocalCluster { routing, routes, .. } = &self.cluster;
        self.links.prepare(&routes.successors, routing, (host.local.number, host.local.at));
        Positions::ask(&mut self.cluster, &mut self.links, host.local);
        self.has_more |= self.replies.fail_commands(&mut self.cluster, host);
        self.is_resting = false;
        let (router, counters) = (&self.cluster.router, host.local.counters());
        counters.forwards_waiting.set(router.proxy.waiting() as u64);
        counters.copy_bytes.set(router.copy_bytes() as u64);
        counters.other_zone_reads.set(router.proxy.far_replies.0);
        counters.other_zone_bytes.set(router.proxy.far_replies.1);
    }

    /// Handles the frames that a connection has received.
    fn take_frames(&mut self, index: u32, host: &mut ForwardHost<'_>) {
        let connection_id = Endpoint::Forward(index).id(self.links.table.generation(index));
        // Taken out of the table, so that the frames can be borrowed while sessions handle them.
        let Some(mut link) = self.links.table.value(index).take() else { return };
        // Handle at least one frame, because the node's own clients alone could use up the output
        // of every turn.
        let mut taken = 0;
        while !link.connection.is_closing() && (taken == 0 || !host.clients.has_replied_enough()) {
            if taken % PREFETCH_FRAMES == 0 && link.end == ForwardEnd::Proxy {
                prefetch_commands(link.reader.upcoming(), &host.local.reader);
            }
            taken += 1;
            match self.take_frame(&mut link, connection_id, host) {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => link.connection.start_closing(error.to_string()),
            }
        }
        self.has_more |= link.has_work();
        link.report_pace(host.local.delays_writers, self.cluster.routes.epoch);
        link.report_progress(host.local.at, self.cluster.routes.epoch);
        *self.links.table.value(index) = Some(link);
        self.replies.resume_answered(&mut self.cluster, host);
    }

    /// Handles one frame. Returns false if there is none, or if the other node has to wait.
    fn take_frame(
        &mut self,
        link: &mut ForwardLink,
        connection_id: ConnectionId,
        host: &mut ForwardHost<'_>,
    ) -> Result<bool, InvalidFrame> {
        if link.is_blocked() {
            return Ok(false);
        }
        if link.end == ForwardEnd::Proxy {
            let Self { cluster, relays, buffers, .. } = self;
            return Intake { from: connection_id, cluster, relays, local: host.local }
                .take(link, buffers);
        }
        let Some((header, payload)) = link.reader.next_frame()? else { return Ok(false) };
        if (header.kind, header.number) == (ForwardKind::Reply, PACE_NUMBER) {
            self.links.owners_behind -= usize::from(link.is_behind);
            link.is_behind = payload == [1];
            self.links.owners_behind += usize::from(link.is_behind);
            self.has_more = true;
            return Ok(true);
        }
        self.take_answer(header, payload, host).map(|()| true)
    }

    /// Handles a frame from a node to which this one forwards.
    fn take_answer(
        &mut self,
        header: ForwardHeader,
        payload: &[u8],
        host: &mut ForwardHost<'_>,
    ) -> Result<(), InvalidFrame> {
        let (ForwardHeader { number, epoch, .. }, cluster) = (header, &mut self.cluster);
        if epoch > cluster.routes.epoch && std::mem::replace(&mut self.heard_epoch, epoch) != epoch
        {
            cluster.routing.report_epoch(epoch);
        }
        match header.kind {
            ForwardKind::ReplicaRead(_) if !cluster.router.admit_replica_reply(number, payload) => {
            }
            ForwardKind::Reply | ForwardKind::ReplicaRead(_) => {
                self.replies.receive((header, payload), cluster, host)?;
            }
            ForwardKind::UnconfirmedReply => {
                cluster.router.proxy.mark_unconfirmed(number);
                self.replies.receive((header, payload), cluster, host)?;
            }
            ForwardKind::Value => cluster.router.handle_value(number, payload),
            ForwardKind::NotServed => {
                let latest = parse_flush(payload).map_or(Version::ZERO, |(latest, _)| latest);
                cluster.router.proxy.retry(number, latest);
                host.local.counters().forward_retries.add(1);
            }
            ForwardKind::Check(_) => {
                cluster.router.handle_checked((number, epoch), payload, host.local.now.seconds)?;
            }
            ForwardKind::Positions => {
                self.positions.handle_answer((header, payload), cluster, host.local)?;
            }
            _ => return Err(InvalidFrame),
        }
        Ok(())
    }

    /// Sends the commands that can be sent now. Commands for slots that have moved to this node in
    /// the meantime are executed here.
    fn send_commands(&mut self, host: &mut ForwardHost<'_>) {
        let (worker, at, counters) = (host.local.number, host.local.at, host.local.counters());
        let soon = Version::last_of(host.local.now.unix_millis + FLUSH_AHEAD_MILLIS);
        let newest = soon.max(host.local.shard.latest());
        let LocalCluster { routing, routes, router, has_lease, .. } = &mut self.cluster;
        let mut local_commands = Vec::new();
        let send = |destination: Destination<'_>, sendable: SendableCommand<'_>| {
            let Destination::Node(owner) = destination else {
                let SendableCommand { number, slot, errand, flush, command, .. } = sendable;
                let origin = Origin { connection_id: None, number, slot, terms: None };
                local_commands.push((origin, errand, flush, command.to_vec()));
                return true;
            };
            let link = self.links.reach(owner, routing, (worker, at));
            let is_sent = link.is_some_and(|link| link.send(&sendable, routes.epoch));
            counters.forwarded.add(u64::from(is_sent && !sendable.command.is_empty()));
            is_sent
        };
        router.dispatch(
            (*has_lease, newest),
            |reply| host.clients.room_for(reply, host.local),
            send,
        );
        for (origin, errand, flush, command) in local_commands {
            // The command may be a write that the replication links must send.
            self.has_more = true;
            if let Errand::Check(_) = errand {
                let seconds = host.local.now.seconds;
                // An empty answer is valid. The reads that have waited for it follow.
                _ = self.cluster.router.handle_checked((origin.number, 0), &[], seconds);
            } else if let Some(Err(latest)) =
                flush.map(|version| self.cluster.admit_flush(version, None, host.local))
            {
                self.cluster.router.proxy.retry(origin.number, latest);
            } else if let Ok(reply) = self.relays.begin(origin, &command, host.local) {
                self.finish_relay(origin, reply, host);
            }
        }
    }

    /// Resumes the relayed commands that waited for memory.
    fn resume_starving(&mut self, host: &mut ForwardHost<'_>) {
        for (index, origin) in self.relays.take_starving() {
            if self.refuse_if_outdated(origin) {
                self.relays.discard(index);
                continue;
            }
            // Other nodes must not wait for this node's slow clients. The link bounds the copies.
            let link = origin.connection_id.and_then(|id| self.links.find(id));
            let is_admitted =
                host.clients.has_slow_values() && link.is_some_and(|link| link.has_room());
            self.resume_relay(index, host, |command, context| {
                context.room.is_admitted = is_admitted;
                command.resume(context)
            });
        }
        self.has_more |= self.relays.has_starving();
    }

    /// Refuses a waiting command if this node no longer serves its slot, so that the proxy retries
    /// it, or if the proxy has given it up. Returns whether it was refused.
    fn refuse_if_outdated(&mut self, origin: Origin) -> bool {
        let is_awaited = match origin.connection_id {
            Some(id) => self.links.find(id).is_some_and(|link| !link.connection.is_closing()),
            None => self.cluster.router.proxy.is_pending(origin.number),
        };
        if is_awaited && self.cluster.serves(origin.slot) {
            return false;
        }
        match origin.connection_id.map(|connection_id| self.links.find(connection_id)) {
            None => self.cluster.router.proxy.retry(origin.number, Version::ZERO),
            Some(None) => {}
            Some(Some(link)) => {
                link.relayed -= 1;
                let (epoch, output) = (self.cluster.routes.epoch, &mut link.output.output);
                origin.answer(epoch, None, &mut link.sequences, output);
                self.has_more |= link.has_work();
            }
        }
        true
    }

    /// Sends the reply of a command that has waited, or that a client of this worker has sent.
    fn finish_relay(
        &mut self,
        origin: Origin,
        mut relayed: Box<RelayedCommand>,
        host: &mut ForwardHost<'_>,
    ) {
        match origin.connection_id.map(|connection_id| self.links.find(connection_id)) {
            None => {
                let reply = relayed.reply.pieces().collect::<Vec<_>>().concat();
                self.replies.complete((origin.number, &reply), &mut self.cluster, host);
                self.replies.resume_answered(&mut self.cluster, host);
            }
            // The connection has closed in the meantime.
            Some(None) => {}
            Some(Some(link)) => {
                link.relayed -= 1;
                let (epoch, output) = (self.cluster.routes.epoch, &mut link.output.output);
                origin.answer(epoch, Some(&mut relayed), &mut link.sequences, output);
                self.has_more |= link.has_work();
            }
        }
        self.relays.recycle(relayed);
    }

    /// Closes the connections of clients and nodes whose replies may contain old values, because
    /// the lease of this node has expired.
    fn drop_late_replies(&mut self, ForwardHost { local, driver, clients }: &mut ForwardHost<'_>) {
        clients.close_unanswered(&mut Host { local, driver, cluster: Some(&mut self.cluster) });
        self.links.drop_replies("the lease of this node has expired");
    }
}

/// Prefetches the buckets and whole records of the next commands. They are executed one by one, so
/// their cache misses would not overlap otherwise.
fn prefetch_commands<'c>(commands: impl Iterator<Item = &'c [u8]>, reader: &Reader) {
    let terms = commands.take(PREFETCH_FRAMES).filter_map(|it| RequestTerms::parse(it).ok());
    let hashes = terms.map(|(terms, _)| KeyHash(terms.sequence.1));
    let mut buckets = [None; PREFETCH_FRAMES];
    for (bucket, hash) in buckets.iter_mut().zip(hashes) {
        *bucket = Some((reader.prefetch_bucket(hash), hash));
    }
    let candidates = buckets.map(|found| found.map(|(bucket, hash)| reader.probe(bucket, hash)));
    candidates.into_iter().flatten().for_each(|candidate| reader.prefetch_record(candidate));
}
