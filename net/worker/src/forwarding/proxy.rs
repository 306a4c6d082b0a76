//! Tracks the commands that a worker's sessions have forwarded, until their replies arrive.
//!
//! A command that was not executed is sent again, possibly to another node after a failover. A
//! command whose connection was lost may have been executed: a read is retried once, and a write
//! fails as in doubt. After a timeout, commands with the same destination fail without waiting.
//! A command that only waits for a full link, or for memory for its reply, has no such timeout.

mod broadcast;
mod commands;
mod deadlines;
mod lanes;
mod outages;
mod patience;
mod requests;
mod starved;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::NodeId;
use ringcache_engine::{Slot, Version};
use ringcache_protocol::forward::{ForwardError, ForwardedCommand, Forwarder, Target};
use ringcache_protocol::lock;
use ringcache_protocol::session::relayed::miss_of;

use super::room::{AwaitedReply, ReplyRoom};
use crate::limits::{
    FORWARD_PROBE_PAUSE, FORWARD_REPLY_BYTES_SMALL, FORWARD_RETRY_PAUSE, FORWARD_TIME_MAX,
};
use crate::routes::{Destination, Routes};
use broadcast::Broadcast;
pub(super) use commands::FailedCommand;
pub use commands::{CompleteCommand, Errand, SendableCommand};
use deadlines::Deadlines;
use lanes::{Lanes, NO_NODE};
use outages::{Outages, Passage};
use patience::Patience;
pub(super) use requests::RequestState;
use requests::{Request, Requests};
use starved::Starved;

const SEND_NOW: RequestState = RequestState::Unsent { not_before: Duration::ZERO };

/// The forwarded commands of a worker.
///
/// Begin each turn with [`Proxy::begin_turn`], pass every reply to [`Proxy::complete`], and end the
/// turn with [`Proxy::expire`], [`Proxy::wake`], [`Proxy::dispatch`] and [`Proxy::dispatch_large`].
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
    /// The replies to reads that have come from other zones, and their length.
    pub far_replies: (u64, u64),
}

impl Forwarder for Proxy {
    fn has_room(&self, target: Target) -> bool {
        let lane = match target {
            Target::Slot(slot) => self.lanes.of_slot(&self.routes, slot),
            Target::AllNodes => NO_NODE,
        };
        self.requests.has_room(lane, &self.lanes, self.bytes_max)
    }

    fn forward(&mut self, command: &ForwardedCommand<'_>) {
        match command.target {
            Target::Slot(slot) => _ = self.add(command, slot, Errand::Command),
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
        }
    }

    /// Uses newer routes. Commands that wait are tried again at once.
    pub fn set_routes(&mut self, routes: Arc<Routes>) {
        let has_new_groups = self.routes.epoch != routes.epoch;
        self.outages.note_routes(&routes);
        self.lanes.set_routes(&routes);
        self.routes = routes;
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

    /// Adds a request, and returns its number unless it is a miss at once. An [`Errand::Held`] is
    /// sent only after [`Proxy::send_now`].
    #[inline]
    pub(super) fn add(
        &mut self,
        command: &ForwardedCommand<'_>,
        slot: Slot,
        errand: Errand,
    ) -> Option<u64> {
        let Self { routes, requests, lanes, outages, at, .. } = self;
        let (number, request) = requests.add(command, (slot, errand), (routes, lanes), *at);
        self.deadlines.add(number, *at);
        if !self.patience.admit((number, request), (routes, lanes), outages, *at) {
            self.failed.push(FailedCommand {
                number,
                error: ForwardError::NoReply,
                is_early: true,
            });
            return None;
        }
        match errand {
            Errand::Held { .. } => request.state = RequestState::Held,
            _ => self.unsent.push_back(number),
        }
        Some(number)
    }

    /// Sends a request that has waited for something else, or that its replica has not answered.
    pub(super) fn send_now(&mut self, number: u64) {
        let Some(request) = self.requests.find(number) else { return };
        request.leave_replica();
        if !matches!(request.state, RequestState::Unsent { .. } | RequestState::Queued) {
            request.set_state(SEND_NOW, &mut self.lanes);
            (request.added_at, request.served_at) = (self.at, self.at);
            self.unsent.push_back(number);
        }
    }

    /// Lets a read wait until there is memory for its reply.
    pub(super) fn starve(&mut self, number: u64) {
        let Some(request) = self.requests.find(number) else { return };
        request.starve(&mut self.lanes);
        self.starved.queue.push_back((request.arrived_at, number));
    }

    /// Passes each command that may be sent now to `send`, which returns false if there is no
    /// connection to that node, or if its output is full; the command is then retried later.
    /// Commands whose replies may be large are left for [`Proxy::dispatch_large`].
    ///
    /// `serves` is true if this node may execute commands for its own slots. A new flush deletes
    /// the records up to the version `newest`.
    pub fn dispatch(
        &mut self,
        serves: bool,
        newest: Version,
        mut send: impl FnMut(Destination<'_>, SendableCommand<'_>) -> bool,
    ) {
        self.outages.probe(&self.routes, self.at, &mut send);
        let mut left = self.unsent.len();
        while left > 0
            && let Some(number) = self.unsent.pop_front()
        {
            left -= 1;
            // It may have expired.
            let Some(request) = self.requests.find(number) else { continue };
            let RequestState::Unsent { not_before } = request.state else { continue };
            let destination = request.destination(&self.routes);
            let node = match destination {
                Destination::Here if serves => Some(NodeId::default()),
                Destination::Node(owner) => Some(owner.node),
                Destination::Here | Destination::Unknown | Destination::Lost => None,
            };
            let passage = match destination {
                Destination::Lost => Passage::Fail,
                _ => self.outages.admit(node, request.refused_by == node, self.at),
            };
            if passage == Passage::Fail {
                self.failed.push(FailedCommand::of(number, ForwardError::NotServed));
                continue;
            }
            let is_given_up = request.refused_by == node
                && request.refused_by.is_some()
                && self.at >= request.served_at + FORWARD_TIME_MAX;
            let is_due = not_before <= self.at && passage == Passage::Send && !is_given_up;
            let slot = request.slot();
            request.move_to(request.next_lane(&self.routes, &self.lanes), &mut self.lanes);
            if let Some(earlier) =
                request.earlier_values.filter(|_| is_due && request.lane != NO_NODE)
                && self.lanes.expected_bytes(slot) > FORWARD_REPLY_BYTES_SMALL
                && !lock::is_wait(&request.command)
            {
                (request.state, self.has_queued) = (RequestState::Queued, true);
                self.lanes[request.lane].push(number, earlier);
                continue;
            }
            let flush = (request.errand == Errand::Part)
                .then(|| Broadcast::agree_on(&mut self.broadcasts, request, newest));
            match node.filter(|_| is_due && send(destination, request.sendable(number, flush))) {
                Some(node) => request.state = RequestState::Sent { node, at: self.at },
                None if request.leave_replica() => {
                    self.unsent.push_front(number);
                    left += 1;
                }
                None => self.unsent.push_back(number),
            }
        }
    }

    /// Like [`Proxy::dispatch`], for the commands that wait for a window, and for `room`.
    pub fn dispatch_large(
        &mut self,
        mut room: impl FnMut(AwaitedReply) -> ReplyRoom,
        mut send: impl FnMut(Destination<'_>, SendableCommand<'_>) -> bool,
    ) {
        if !std::mem::take(&mut self.has_queued) {
            return;
        }
        for lane in self.lanes.ids() {
            while let Some(number) = self.lanes[lane].peek() {
                if !self.send_large(number, &mut room, &mut send) {
                    self.has_queued = true;
                    break;
                }
                self.lanes[lane].pop();
            }
        }
    }

    /// Returns false if the request stays in its queue.
    fn send_large(
        &mut self,
        number: u64,
        room: &mut impl FnMut(AwaitedReply) -> ReplyRoom,
        send: &mut impl FnMut(Destination<'_>, SendableCommand<'_>) -> bool,
    ) -> bool {
        let Some(request) = self.requests.find(number) else { return true };
        let (slot, lane) = (request.slot(), &self.lanes[request.lane]);
        let (node, bytes) = (lane.node, self.lanes.expected_bytes(slot));
        if self.outages.is_late(node, self.at) {
            request.leave_replica();
        }
        if request.next_lane(&self.routes, &self.lanes) != request.lane
            || self.outages.admit(Some(node), false, self.at) != Passage::Send
        {
            request.state = SEND_NOW;
            self.unsent.push_back(number);
            return true;
        }
        if !lane.has_window_for(bytes) {
            return false;
        }
        let reply = AwaitedReply::of(request.id(), bytes, lane.requested_bytes);
        match if request.check_time().is_some() { ReplyRoom::Free } else { room(reply) } {
            ReplyRoom::Gone if request.is_read => self.requests.release(number, &mut self.lanes),
            ReplyRoom::Later => self.starve(number),
            ReplyRoom::Free | ReplyRoom::Gone => {
                if !send(request.destination(&self.routes), request.sendable(number, None)) {
                    return request.leave_replica() && self.send_large(number, room, send);
                }
                request.state = RequestState::Sent { node, at: self.at };
                request.request_bytes(bytes, &mut self.lanes);
            }
        }
        true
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
            match room(AwaitedReply::of(request.id(), bytes, ahead)) {
                ReplyRoom::Later => return false,
                ReplyRoom::Free => woken_bytes += bytes,
                ReplyRoom::Gone => {}
            }
            match request.errand {
                Errand::Held { .. } => self.requests.woken.push_back(number),
                _ => self.send_now(number),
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
        if !is_sent || room(reply) != ReplyRoom::Later {
            return false;
        }
        self.lanes.note_reply(request.slot(), bytes);
        self.starve(number);
        true
    }

    /// Completes a command with its reply. Returns `None` if the command has expired, or if it went
    /// to several nodes and others have not replied yet.
    pub fn complete(
        &mut self,
        number: u64,
        reply: Result<&[u8], ForwardError>,
    ) -> Option<CompleteCommand> {
        let request = self.requests.find(number)?;
        let (id, is_part) = (request.id(), request.errand == Errand::Part);
        if let (RequestState::Sent { at, .. }, Ok(reply)) = (request.state, reply) {
            let lane = &mut self.lanes[request.lane];
            lane.answered_up_to = lane.answered_up_to.max(at);
            if lane.is_far && request.is_read {
                self.far_replies =
                    (self.far_replies.0 + 1, self.far_replies.1 + reply.len() as u64);
            }
            if request.earlier_values.is_some() {
                self.lanes.note_reply(request.slot(), reply.len());
            }
        }
        self.requests.release(number, &mut self.lanes);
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
        // Newer records are no sign of an outage.
        request.refused_by = Some(node).filter(|_| latest == Version::ZERO);
        request.set_state(RequestState::Unsent { not_before }, &mut self.lanes);
        self.unsent.push_back(number);
        if request.errand == Errand::Part {
            let command = request.id();
            self.restart_broadcast(command, latest);
        }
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
        for (number, request) in self.requests.iter_mut().filter(|it| it.1.is_sent_to(node)) {
            if request.leave_replica()
                || request.is_read && !std::mem::replace(&mut request.is_repeated, true)
            {
                request.set_state(SEND_NOW, &mut self.lanes);
                self.unsent.push_back(number);
                continue;
            }
            self.failed.push(FailedCommand::of(number, request.lost_error()));
        }
    }

    /// Sets the time of the turn.
    pub fn begin_turn(&mut self, at: Duration) {
        self.at = at;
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
            let failed = FailedCommand { number, error: ForwardError::NoReply, is_early: true };
            if may_fall_back { self.send_now(number) } else { self.failed.push(failed) }
        }
    }

    /// The present owner of the key of the command that [`Proxy::take_failed`] returns next, unless
    /// the command was sent to a former one.
    pub fn owner_of_failed(&mut self) -> Option<NodeId> {
        let request = self.requests.find(self.failed.last().filter(|it| !it.is_early)?.number)?;
        let Destination::Node(owner) = self.routes.destination(request.slot()) else { return None };
        match request.state {
            RequestState::Sent { node, .. } if node != owner.node => None,
            _ => Some(owner.node),
        }
    }

    /// Removes one failed command. Returns its error, and the client's command unless other parts
    /// of it are still pending.
    pub fn take_failed(&mut self) -> Option<(ForwardError, Option<CompleteCommand>)> {
        let FailedCommand { number, error, .. } = self.failed.pop()?;
        let is_lost = |it: &&mut Request| {
            it.is_read && self.routes.destination(it.slot()) == Destination::Lost
        };
        let lost = self.requests.find(number).filter(is_lost);
        let miss = lost.filter(|_| self.routes.hides_losses).map(|it| miss_of(&it.command));
        let mut command = self.complete(number, Err(error));
        command.iter_mut().zip(miss).for_each(|(command, miss)| command.reply = Some(Ok(miss)));
        Some((error, command))
    }

    /// The time until [`Proxy::expire`] and [`Proxy::dispatch`] must be called again.
    pub fn next_timeout(&self, at: Duration) -> Option<Duration> {
        if !self.unsent.is_empty() || !self.failed.is_empty() || !self.starved.queue.is_empty() {
            return Some(FORWARD_RETRY_PAUSE);
        }
        let next = self.deadlines.next().into_iter().chain(self.patience.next());
        // A link that could not be opened or was full causes no event.
        let polls = self.has_queued || self.outages.has_silent_nodes();
        next.map(|it| it.saturating_sub(at)).chain(polls.then_some(FORWARD_PROBE_PAUSE)).min()
    }
}

#[cfg(test)]
mod tests;
