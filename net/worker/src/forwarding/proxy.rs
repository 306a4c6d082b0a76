//! Tracks the commands that a worker's sessions have forwarded, until their replies arrive.
//!
//! A command that was not executed is sent again, possibly to another node after a failover. A
//! command whose connection was lost may have been executed: a read is retried once, and a write
//! fails as in doubt. After a timeout, commands with the same destination fail without waiting.
//! A command that only waits for a full link, or for memory for its reply, has no such timeout.
//!
//! The key of a `set`, `replace` or `delete` that fails is held until its primary has evicted it.
//! That of any other store in doubt is held until the store can no longer be executed.

mod broadcast;
mod commands;
mod deadlines;
mod dispatch;
mod lanes;
mod missed;
mod outages;
mod patience;
mod recent;
mod requests;
mod starved;

use std::collections::BTreeSet;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::NodeId;
use ringcache_engine::{KeyHash, Slot, Version};
use ringcache_protocol::forward::PrimaryNeed;
use ringcache_protocol::forward::{ForwardError, ForwardedCommand, Forwarder, Target};
use ringcache_protocol::node_control::SessionId;
use ringcache_protocol::session::relayed::miss_of;

use super::room::{AwaitedReply, ReplyRoom};
use crate::limits::FORWARD_REQUESTS_MAX;
use crate::limits::{EVICTION_PAUSE, FORWARD_PROBE_PAUSE, FORWARD_RETRY_PAUSE, FORWARD_TIME_MAX};
use crate::routes::{Destination, Routes};
use broadcast::Broadcast;
pub(super) use commands::FailedCommand;
use commands::FailureCause;
pub use commands::{CompleteCommand, Errand, SendableCommand};
use deadlines::Deadlines;
pub(super) use dispatch::Dispatch;
use lanes::BEHIND;
use lanes::{Lanes, NO_NODE};
pub use missed::MissedWrites;
use missed::{MissedWrite, PendingEviction, primary_of};
use outages::Outages;
use patience::Patience;
use recent::RecentWrites;
pub(super) use requests::RequestState;
use requests::{Request, Requests};
use starved::Starved;

const SEND_NOW: RequestState = RequestState::Unsent { not_before: Duration::ZERO };

/// The forwarded commands of a worker.
///
/// Begin each turn with [`Proxy::begin_turn`], pass every reply to [`Proxy::complete`], and end the
/// turn with [`Proxy::expire`], [`Proxy::wake`], [`Proxy::start_evictions`] and a [`Dispatch`].
pub struct Proxy {
    routes: Arc<Routes>,
    pub(super) requests: Requests,
    /// The limit for the total length of commands. A node without pending commands is exempt.
    pub bytes_max: usize,
    pub(super) lanes: Lanes,
    /// Requests that must be sent, some of them again.
    unsent: VecDeque<u64>,
    /// Whether any lane may have a queue.
    has_queued: bool,
    starved: Starved,
    deadlines: Deadlines,
    patience: Patience,
    /// Commands to all nodes.
    broadcasts: Vec<Broadcast>,
    /// The time of the turn.
    pub(super) at: Duration,
    pub(super) failed: Vec<FailedCommand>,
    /// The nodes for which a command has become overdue. Clients may have given up by then.
    pub late: Vec<NodeId>,
    outages: Outages,
    /// The connected nodes that know no terms. They get one command of a sequence at a time.
    pub old_nodes: BTreeSet<NodeId>,
    /// The replies to reads that have come from other zones, and their length.
    pub far_replies: (u64, u64),
    pub missed: MissedWrites,
    recent: RecentWrites,
    /// A session whose writes fail in this turn, and when they had arrived.
    abandoned: Option<(SessionId, Duration)>,
}

impl Forwarder for Proxy {
    fn has_room(&self, target: Target) -> bool {
        let lane = match target {
            Target::Slot(slot) => self.lanes.of_slot(&self.routes, slot),
            Target::AllNodes => NO_NODE,
        };
        self.requests.has_room(lane, &self.lanes, self.bytes_max)
    }

    fn may_follow(&self) -> bool {
        let behind = &self.lanes[BEHIND];
        behind.commands < FORWARD_REQUESTS_MAX && behind.command_bytes < self.bytes_max
    }

    fn abandon(&mut self, session_id: SessionId, age: Duration) {
        self.abandoned = Some((session_id, self.at.saturating_sub(age)));
    }

    fn forward(&mut self, command: &ForwardedCommand<'_>) {
        if (self.abandoned.is_some() || !self.missed.is_empty()) && self.intercept(command) {
            return;
        }
        match command.target {
            Target::Slot(slot)
                if command.earlier_values.is_some() && self.routes.reads.is_some() =>
            {
                let number = self.add(command, slot, Errand::Command);
                self.requests.woken.extend(number);
            }
            Target::Slot(slot) => self.add_unsent(command, slot, Errand::Command),
            Target::AllNodes => {
                self.broadcasts.push(Broadcast::new(command, self.at));
                self.add_parts(command);
            }
        }
    }
}

impl Proxy {
    /// Creates the state of a worker without commands.
    pub fn new(routes: Arc<Routes>) -> Self {
        Self {
            lanes: Lanes::new(&routes),
            routes,
            requests: Requests::default(),
            bytes_max: usize::MAX,
            unsent: VecDeque::new(),
            has_queued: false,
            starved: Starved::default(),
            deadlines: Deadlines::default(),
            patience: Patience::default(),
            broadcasts: Vec::new(),
            at: Duration::ZERO,
            failed: Vec::new(),
            late: Vec::new(),
            outages: Outages::default(),
            far_replies: (0, 0),
            old_nodes: BTreeSet::new(),
            missed: MissedWrites::default(),
            recent: RecentWrites::default(),
            abandoned: None,
        }
    }

    /// Uses newer routes. Commands that wait are tried again at once.
    pub fn set_routes(&mut self, routes: Arc<Routes>) {
        if routes.has_late_rule && self.routes.cluster.is_none() {
            self.withhold_if(|request| request.errand != Errand::Part);
            self.missed.rehash();
        }
        let has_new_groups = self.routes.epoch != routes.epoch;
        self.outages.note_routes(&routes);
        self.lanes.set_routes(&routes);
        let has_takeover = self.routes.last_takeover < routes.last_takeover;
        self.routes = routes;
        self.recent.note_routes(&self.routes, self.at);
        if has_takeover {
            self.recent.note_takeover(self.at);
            self.doubt_recent_writes();
        }
        self.missed.set_routes(&self.routes);
        if has_new_groups {
            self.restart_broadcasts();
        }
        for (_, request) in self.requests.iter_mut() {
            if let RequestState::Unsent { not_before } = &mut request.state {
                *not_before = Duration::ZERO;
            }
            if !matches!(request.state, RequestState::Sent { .. }) {
                request.leave_replica();
            }
        }
    }

    fn doubt_recent_writes(&mut self) {
        for write in self.recent.take_missed(&self.routes) {
            self.missed.add(write, &self.routes);
        }
    }

    /// Fails the write of an abandoned session, and returns true. Any other write of a key that is
    /// held follows its eviction, because it could use the stale record.
    #[cold]
    fn intercept(&mut self, command: &ForwardedCommand<'_>) -> bool {
        let Target::Slot(slot) = command.target else { return false };
        if command.is_read || command.is_lock {
            return false;
        }
        if let Some((_, since)) = self.abandoned.filter(|(id, _)| *id == command.session_id) {
            let Self { routes, requests, lanes, .. } = self;
            let (number, _) =
                requests.add(command, (slot, Errand::Command), (routes, lanes), since);
            self.withhold(number);
            return true;
        }
        // A node that is late gets no eviction, so the write waits for one, or fails unsent.
        let primary = primary_of(slot, &self.routes);
        if !primary.is_some_and(|node| self.outages.is_late(node, self.at))
            && let Some(eviction) = self.missed.evict(command.hash, &self.routes)
        {
            self.add_eviction(&eviction, command.session_id);
        }
        false
    }

    /// Fails a request that was not sent.
    fn withhold(&mut self, number: u64) {
        let Some(request) = self.requests.find(number) else { return };
        request.set_state(RequestState::Failed, &mut self.lanes);
        let error = ForwardError::NotServed;
        self.failed.push(FailedCommand { number, error, cause: FailureCause::Withheld });
    }

    /// Fails the unsent writes whose clients may have given up while this node was paused.
    pub fn withhold_outdated(&mut self) {
        let at = self.at;
        self.withhold_if(|request| {
            request.is_plain_write() && request.arrived_at + FORWARD_TIME_MAX <= at
        });
    }

    fn withhold_if(&mut self, applies: impl Fn(&Request) -> bool) {
        let unsent = self.requests.iter_mut().filter(|(_, request)| {
            matches!(request.state, RequestState::Unsent { .. } | RequestState::Behind)
                && applies(request)
        });
        for number in Vec::from_iter(unsent.map(|(number, _)| number)) {
            self.withhold(number);
        }
    }

    /// Begins to evict the held keys whose primaries can be reached.
    pub fn start_evictions(&mut self) {
        let Self { routes, missed, outages, at, .. } = self;
        let is_reachable =
            |slot| primary_of(slot, routes).is_some_and(|node| !outages.is_late(node, *at));
        for eviction in missed.take_due(routes, *at, is_reachable) {
            self.add_eviction(&eviction, SessionId(0));
        }
    }

    /// Later commands of the session for that key follow the eviction.
    fn add_eviction(&mut self, eviction: &PendingEviction, session_id: SessionId) {
        let slot = eviction.hash.slot();
        let command = ForwardedCommand {
            session_id,
            number: 0,
            target: Target::Slot(slot),
            hash: eviction.hash,
            is_read: false,
            may_miss: false,
            key: &[],
            is_lock: false,
            need: PrimaryNeed::Execution,
            earlier_values: None,
            parts: &[&eviction.command],
        };
        let Self { routes, requests, lanes, at, .. } = self;
        let (number, request) =
            requests.add(&command, (slot, Errand::Command), (routes, lanes), *at);
        request.eviction = Some(eviction.ticket);
        self.deadlines.add(number, *at);
        if request.earlier.is_none() {
            self.missed.note_started(eviction.hash);
            self.queue(number);
        }
    }

    /// Adds a request, and returns its number unless it waits for an earlier one.
    fn add(&mut self, command: &ForwardedCommand<'_>, slot: Slot, errand: Errand) -> Option<u64> {
        let Self { routes, requests, lanes, at, .. } = self;
        let (number, request) = requests.add(command, (slot, errand), (routes, lanes), *at);
        self.deadlines.add(number, *at);
        self.patience.watch((number, request), routes, *at);
        let is_first = request.earlier.is_none();
        let sequence = request.sequence();
        if !command.is_read && self.missed.has_store_in_doubt(command.hash) {
            requests.mark_followers(sequence);
        }
        is_first.then_some(number)
    }

    pub(super) fn add_unsent(
        &mut self,
        command: &ForwardedCommand<'_>,
        slot: Slot,
        errand: Errand,
    ) {
        if let Some(number) = self.add(command, slot, errand) {
            self.start(number, errand);
        }
    }

    /// Sends a request that waits for nothing else, unless it fails at once.
    pub(super) fn start(&mut self, number: u64, errand: Errand) {
        if self.admit(number, errand) {
            self.queue(number);
        }
    }

    /// Lets a read wait for the check of a copy. Returns false if it fails at once.
    pub(super) fn hold(&mut self, number: u64) -> bool {
        let is_admitted = self.admit(number, Errand::Command);
        let Some(request) = self.requests.find(number).filter(|_| is_admitted) else {
            return false;
        };
        request.move_to(request.next_lane(&self.routes, &self.lanes), &mut self.lanes);
        (request.state, request.added_at) = (RequestState::Held, self.at);
        true
    }

    /// Gives a request its errand. If it would wait little for a node that is late, it goes to the
    /// primary instead of a replica, or fails. The read of a key whose write has failed misses.
    fn admit(&mut self, number: u64, errand: Errand) -> bool {
        let Self { routes, requests, lanes, outages, at, .. } = self;
        let Some(request) = requests.find(number) else { return false };
        request.errand = errand;
        if self.missed.hides(KeyHash(request.hash))
            && request.is_read
            && !request.is_lock
            && request.check_time().is_none()
        {
            self.withhold(number);
            return false;
        }
        while patience::limit(request, routes).is_some()
            && outages.is_late(lanes[request.next_lane(routes, lanes)].node, *at)
        {
            if !request.leave_replica() {
                self.fail_early(number);
                return false;
            }
        }
        if request.is_for_replica() {
            self.patience.watch((number, request), routes, *at);
        }
        true
    }

    /// Fails a request after `read-wait`, and the later ones of its sequence that wait no longer.
    fn fail_early(&mut self, first: u64) {
        let mut next = Some(first);
        while let Some(number) = next
            && let Some(request) = self.requests.find(number)
            && request.state != RequestState::Failed
            && patience::limit(request, &self.routes).is_some()
        {
            let is_sent = matches!(request.state, RequestState::Sent { .. });
            let error = if is_sent || request.is_read {
                request.lost_error()
            } else {
                ForwardError::NotServed
            };
            request.set_state(RequestState::Failed, &mut self.lanes);
            self.failed.push(FailedCommand { number, error, cause: FailureCause::Impatience });
            next = request.later;
        }
    }

    /// Sends a request to its primary once the earlier ones of its sequence have their replies.
    pub(super) fn send_now(&mut self, number: u64) {
        let Some(request) = self.requests.find(number) else { return };
        request.leave_replica();
        match request.state {
            RequestState::Unsent { .. } | RequestState::Queued | RequestState::Failed => {}
            _ if request.earlier.is_some() => self.requests.requeue(number, &mut self.lanes),
            _ => self.queue(number),
        }
    }

    fn queue(&mut self, number: u64) {
        let Some(request) = self.requests.find(number) else { return };
        request.set_state(SEND_NOW, &mut self.lanes);
        (request.added_at, request.served_at) = (self.at, self.at);
        self.unsent.push_back(number);
    }

    /// Lets a read wait until there is memory for its reply.
    pub(super) fn starve(&mut self, number: u64) {
        let Some(request) = self.requests.find(number) else { return };
        request.starve(&mut self.lanes);
        self.starved.queue.push_back((request.arrived_at, number));
    }

    /// Checks some of the commands that wait for memory. Returns how many there are.
    pub fn wake(&mut self, mut room: impl FnMut(AwaitedReply) -> ReplyRoom) -> usize {
        if self.starved.queue.is_empty() {
            return 0;
        }
        let (mut starved, mut woken_bytes) = (std::mem::take(&mut self.starved), 0);
        starved.review(self.at, |number| {
            let Some(request) = self.requests.find(number) else { return true };
            let bytes = self.lanes.expected_bytes(request.slot());
            let lane = self.lanes.of_slot(&self.routes, request.slot());
            let ahead = self.lanes[lane].requested_bytes + woken_bytes;
            match room(request.expected_reply(bytes, ahead)) {
                ReplyRoom::Later => return false,
                ReplyRoom::Free => woken_bytes += bytes,
                ReplyRoom::Gone => {}
            }
            match request.need {
                PrimaryNeed::Execution => self.send_now(number),
                _ => self.requests.requeue(number, &mut self.lanes),
            }
            true
        });
        self.starved = starved;
        self.starved.queue.len()
    }

    /// Drops the reply to a read if there is no `room` for it, and returns whether it has. The read
    /// is sent again when there is. Waiting would hold up all later replies on the link.
    pub fn postpone(
        &mut self,
        number: u64,
        bytes: usize,
        room: impl FnOnce(AwaitedReply) -> ReplyRoom,
    ) -> bool {
        let Some(request) = self.requests.find(number).filter(|it| it.is_read) else {
            return false;
        };
        let reply = AwaitedReply { has_arrived: true, ..AwaitedReply::of(request.id(), bytes, 0) };
        let is_sent = matches!(request.state, RequestState::Sent { .. });
        if !is_sent || bytes <= request.kept_bytes as usize || room(reply) != ReplyRoom::Later {
            return false;
        }
        request.was_dropped = true;
        self.lanes.note_reply(request.slot(), bytes);
        self.starve(number);
        true
    }

    /// Notes that the replicas have not confirmed a command. Call [`Proxy::complete`] afterwards.
    #[cold]
    pub fn mark_unconfirmed(&mut self, number: u64) {
        if let Some(request) = self.requests.find(number) {
            request.is_unconfirmed = true;
        }
    }

    /// Completes a command with its reply. Returns `None` if the command has expired or has no
    /// client, or if it went to several nodes and others have not replied yet.
    pub fn complete(
        &mut self,
        number: u64,
        reply: Result<&[u8], ForwardError>,
    ) -> Option<CompleteCommand> {
        let request = self.requests.find(number)?;
        let (id, is_part) = (request.id(), request.errand == Errand::Part);
        let slot = request.slot();
        let eviction = request.eviction.map(|ticket| (KeyHash(request.hash), ticket));
        let sequence = request.sequence();
        let is_followed_write = request.later.is_some() && request.is_plain_write();
        if let (RequestState::Sent { node, at }, Ok(reply)) = (request.state, reply) {
            let is_doubted = recent::may_be_lost(request, reply, &self.routes)
                && self.recent.add(request, node, at..self.at, reply, &self.routes);
            if request.is_overtaken
                && let Some(missed) = MissedWrite::of(request, Some(node), self.at)
            {
                self.missed.add(missed, &self.routes);
            }
            let lane = &mut self.lanes[request.lane];
            lane.answered_up_to = lane.answered_up_to.max(at);
            if lane.is_far && request.is_read {
                self.far_replies = (
                    self.far_replies.0 + 1,
                    self.far_replies.1 + (reply.len() - request.saved_bytes) as u64,
                );
            }
            if request.earlier_values.is_some() {
                self.lanes.note_reply(request.slot(), reply.len());
            }
            if let Some(later) = request.later.and_then(|later| self.requests.find(later)) {
                later.first_at = self.at;
            }
            if is_doubted && primary_of(slot, &self.routes) != Some(node) {
                self.doubt_recent_writes();
            }
        }
        if is_followed_write && matches!(reply, Ok(_) | Err(ForwardError::InDoubt)) {
            self.requests.mark_followers(sequence);
        }
        self.requests.release(number, &mut self.lanes);
        if let Some((hash, ticket)) = eviction {
            self.missed.finish(hash, ticket, reply.ok(), &self.routes, self.at);
            return None;
        }
        if is_part {
            return self.complete_part(id, reply);
        }
        Some(CompleteCommand { session_id: id.0, number: id.1, reply: None })
    }

    /// Schedules a retry of a command that a node has refused because it does not serve the slot.
    /// For a refused flush, `latest` is the version of that node's newest record, or zero.
    pub fn retry(&mut self, number: u64, latest: Version) {
        let not_before = self.at + FORWARD_RETRY_PAUSE;
        let Some(request) = self.requests.find(number) else { return };
        let RequestState::Sent { node, .. } = request.state else { return };
        if request.has_followed {
            return self.requests.requeue(number, &mut self.lanes);
        }
        // Newer records are no sign of an outage.
        request.refused_by = (latest == Version::ZERO).then_some(node);
        request.set_state(RequestState::Unsent { not_before }, &mut self.lanes);
        self.unsent.push_back(number);
        let deadline =
            patience::limit(request, &self.routes).filter(|_| patience::is_deadline(&self.routes));
        if deadline.is_some_and(|limit| self.at >= request.added_at + limit) {
            self.fail_early(number);
        } else if request.errand == Errand::Part {
            let command = request.id();
            self.restart_broadcast(command, latest);
        }
    }

    /// Whether it has no command.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.requests.len() == 0 && self.broadcasts.is_empty()
    }

    /// The number of commands that have no reply yet, without the evictions.
    #[inline]
    pub fn waiting(&self) -> usize {
        self.requests.len().saturating_sub(self.missed.pending)
    }

    /// Whether a command was sent to this node and has no reply. Cost: a pass over all commands.
    pub fn is_waiting_for(&self, node: NodeId) -> bool {
        self.requests.any_sent_to(node)
    }

    /// Whether the session of this command still waits for its reply.
    pub fn is_pending(&mut self, number: u64) -> bool {
        self.requests.find(number).is_some()
    }

    /// Records that data has arrived from `node`, which ends its outage.
    #[inline]
    pub fn handle_heard(&mut self, node: NodeId) {
        self.outages.note_heard(node);
        self.lanes.note_heard(node, self.at);
    }

    /// Handles the loss of the connection to `node`: retries its reads once, and fails all other
    /// commands in flight.
    pub fn handle_lost(&mut self, node: NodeId) {
        self.outages.note_lost(node);
        self.old_nodes.remove(&node);
        let mut followers = Vec::new();
        for (number, request) in self.requests.iter_mut().filter(|it| it.1.is_sent_to(node)) {
            let is_repeated = request.leave_replica()
                || request.is_read && !std::mem::replace(&mut request.is_repeated, true);
            if !is_repeated {
                self.failed.push(FailedCommand::of(number, request.lost_error()));
            } else if request.earlier.is_some() {
                followers.push(number);
            } else {
                request.set_state(SEND_NOW, &mut self.lanes);
                self.unsent.push_back(number);
            }
        }
        followers.into_iter().for_each(|number| self.requests.requeue(number, &mut self.lanes));
    }

    /// Sets the time of the turn.
    pub fn begin_turn(&mut self, at: Duration) {
        self.at = at;
        self.abandoned = None;
    }

    /// Fails the commands whose deadline has passed. `unanswered` is called with the node of each
    /// command that was sent, and the time of sending.
    pub fn expire(&mut self, mut unanswered: impl FnMut(NodeId, Duration)) {
        let Self { routes, requests, lanes, outages, at, late, .. } = self;
        outages.expire(*at, |node, sent_at| {
            late.push(node);
            unanswered(node, sent_at);
        });
        while let Some((number, has_time)) =
            self.deadlines.pop(requests, (routes, lanes), late, *at)
        {
            let request = requests.find(number).expect("only pending requests are due");
            let mut error = ForwardError::NotServed;
            if let RequestState::Sent { node, at } = request.state {
                unanswered(node, at);
                error = request.lost_error();
            }
            if !has_time {
                outages.note_timeout(request, routes, *at);
            }
            self.failed.push(FailedCommand::of(number, error));
        }
        while let Some((number, may_fall_back)) = self.patience.pop(
            &mut self.requests,
            (&self.routes, &self.lanes),
            &mut self.outages,
            self.at,
        ) {
            if may_fall_back { self.send_now(number) } else { self.fail_early(number) }
        }
    }

    /// The present owner of the key of the command that [`Proxy::take_failed`] returns next, unless
    /// the command was sent to a former one.
    pub fn owner_of_failed(&mut self) -> Option<NodeId> {
        let is_telling = |failed: &&FailedCommand| match failed.cause {
            FailureCause::Outage => true,
            FailureCause::Impatience => patience::is_deadline(&self.routes),
            FailureCause::Withheld => false,
        };
        let request = self.requests.find(self.failed.last().filter(is_telling)?.number)?;
        let Destination::Node(owner) = self.routes.destination(request.slot()) else { return None };
        match request.state {
            RequestState::Sent { node, .. } if node != owner.node => None,
            _ => Some(owner.node),
        }
    }

    /// Whether the command that [`Proxy::take_failed`] returns next has failed a waiting client.
    pub fn is_next_an_error(&mut self) -> bool {
        let failed = self.failed.last().filter(|failed| failed.cause != FailureCause::Withheld);
        failed
            .is_some_and(|it| self.requests.find(it.number).is_none_or(|it| it.eviction.is_none()))
    }

    /// Removes one failed command. Returns its error, and the client's command unless other parts
    /// of it are still pending.
    pub fn take_failed(&mut self) -> Option<(ForwardError, Option<CompleteCommand>)> {
        let FailedCommand { number, error, cause } = self.failed.pop()?;
        let Some(request) = self.requests.find(number) else { return Some((error, None)) };
        let sent_to = (error == ForwardError::InDoubt).then(|| self.lanes[request.lane].node);
        let missed = MissedWrite::of(request, sent_to, self.at);
        let is_lost = self.routes.destination(request.slot()) == Destination::Lost;
        let is_hidden = cause == FailureCause::Withheld
            || self.routes.command_wait.is_some()
            || is_lost && self.routes.hides_losses;
        let is_miss = is_hidden && request.is_read && !request.is_lock;
        let miss = is_miss.then(|| miss_of(&request.command));
        if let Some(missed) = missed {
            if !missed.write.is_conditional {
                self.requests.overtake_earlier(number);
            }
            self.missed.add(missed, &self.routes);
        }
        let mut command = self.complete(number, Err(error));
        command.iter_mut().zip(miss).for_each(|(command, miss)| command.reply = Some(Ok(miss)));
        Some((error, command))
    }

    /// The time until [`Proxy::expire`] and a [`Dispatch`] are due again.
    pub fn next_timeout(&self, at: Duration) -> Option<Duration> {
        if !self.unsent.is_empty() || !self.failed.is_empty() || !self.starved.queue.is_empty() {
            return Some(FORWARD_RETRY_PAUSE);
        }
        let next = self.deadlines.next().into_iter().chain(self.patience.next());
        // A link that could not be opened or was full causes no event.
        let polls = self.has_queued || self.outages.has_silent_nodes();
        let pause = match polls {
            true => Some(FORWARD_PROBE_PAUSE),
            false => (!self.missed.is_empty()).then_some(EVICTION_PAUSE),
        };
        next.map(|it| it.saturating_sub(at)).chain(pause).min()
    }
}

#[cfg(test)]
mod tests;
