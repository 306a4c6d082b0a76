//! Tracks the commands that a worker's sessions have forwarded, until their replies arrive.
//!
//! A command that was not executed is sent again, possibly to another node after a failover. A
//! command whose connection was lost may have been executed: a read is retried once, and a write
//! fails as in doubt. After a timeout, commands with the same destination fail without waiting.

mod broadcast;
mod outages;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::NodeId;
use ringcache_engine::{Slot, Version};
use ringcache_protocol::forward::{ForwardError, ForwardedCommand, Forwarder, Target};
use ringcache_protocol::lock;
use ringcache_protocol::node_control::SessionId;
use ringcache_protocol::session::relayed::miss_of;

use crate::limits::{
    FORWARD_BYTES_MAX, FORWARD_PROBE_PAUSE, FORWARD_REQUESTS_MAX, FORWARD_RETRY_PAUSE,
    FORWARD_TIME_MAX,
};
use crate::routes::{Destination, Routes};
use broadcast::Broadcast;
use outages::{Outages, Passage};

/// Buffer capacity that the entry of a finished command keeps for the next one.
const KEPT_COMMAND_BYTES: usize = 4096;

/// The forwarded commands of a worker.
///
/// Begin each turn with [`Proxy::begin_turn`], pass every reply to [`Proxy::complete`], and end the
/// turn with [`Proxy::expire`] and [`Proxy::dispatch`].
pub struct Proxy {
    routes: Arc<Routes>,
    requests: Vec<Request>,
    free: Vec<u32>,
    /// Requests that must be sent, some of them again.
    unsent: VecDeque<u64>,
    /// All requests in the order of their deadlines. Completed ones are removed lazily.
    deadlines: VecDeque<(Duration, u64)>,
    /// Commands to all nodes.
    broadcasts: Vec<Broadcast>,
    /// Total length of the commands in flight.
    bytes: usize,
    /// The time of the turn.
    at: Duration,
    failed: Vec<FailedCommand>,
    outages: Outages,
}

struct Request {
    /// Distinguishes the command from earlier ones at the same index.
    generation: u32,
    state: RequestState,
    session_id: SessionId,
    session_number: u32,
    slot: Slot,
    is_read: bool,
    is_repeated: bool,
    /// Whether it has a second deadline.
    is_extended: bool,
    /// The node that has last answered that it does not serve the slot.
    refused_by: Option<NodeId>,
    /// Whether it is a part of a command to all nodes.
    is_part: bool,
    command: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestState {
    Free,
    Unsent { not_before: Duration },
    Sent { node: NodeId, at: Duration },
}

/// A command that can be sent now.
pub struct SendableCommand<'c> {
    /// Identifies the command and its reply.
    pub number: u64,
    /// The slot of its key.
    pub slot: Slot,
    /// For a flush, the version up to which all nodes delete their records.
    pub flush: Option<Version>,
    /// The command of the client.
    pub command: &'c [u8],
}

/// A command whose reply must be passed to its session.
#[derive(Debug, PartialEq, Eq)]
pub struct CompleteCommand {
    /// The session.
    pub session_id: SessionId,
    /// Number of the command within the session.
    pub number: u32,
    /// The combined reply of a command to all nodes, or the miss of a key whose node has failed.
    /// `None`: use the reply that has just arrived.
    pub reply: Option<Result<Vec<u8>, ForwardError>>,
}

/// A command that has failed, and whose session has not been notified yet.
struct FailedCommand {
    number: u64,
    error: ForwardError,
}

impl Forwarder for Proxy {
    fn has_room(&self) -> bool {
        self.requests.len() - self.free.len() < FORWARD_REQUESTS_MAX
            && self.bytes < FORWARD_BYTES_MAX
    }

    fn forward(&mut self, command: &ForwardedCommand<'_>) {
        match command.target {
            Target::Slot(slot) => self.add(command, slot, false),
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
            routes,
            requests: Vec::new(),
            free: Vec::new(),
            unsent: VecDeque::new(),
            deadlines: VecDeque::new(),
            broadcasts: Vec::new(),
            bytes: 0,
            at: Duration::ZERO,
            failed: Vec::new(),
            outages: Outages::default(),
        }
    }

    /// Uses newer routes. Commands that wait are tried again at once.
    pub fn set_routes(&mut self, routes: Arc<Routes>) {
        let has_new_groups = self.routes.epoch != routes.epoch;
        self.outages.note_routes(&routes);
        self.routes = routes;
        if has_new_groups {
            self.restart_broadcasts();
        }
        for request in &mut self.requests {
            if let RequestState::Unsent { not_before } = &mut request.state {
                *not_before = Duration::ZERO;
            }
        }
    }

    fn add(&mut self, command: &ForwardedCommand<'_>, slot: Slot, is_part: bool) {
        let index = self.free.pop().unwrap_or_else(|| {
            self.requests.push(Request::free());
            (self.requests.len() - 1) as u32
        });
        let request = &mut self.requests[index as usize];
        request.generation = request.generation.wrapping_add(1);
        request.state = RequestState::Unsent { not_before: Duration::ZERO };
        (request.session_id, request.session_number) = (command.session_id, command.number);
        (request.slot, request.is_read, request.is_part) = (slot, command.is_read, is_part);
        (request.is_repeated, request.is_extended, request.refused_by) = (false, false, None);
        command.parts.iter().for_each(|part| request.command.extend_from_slice(part));
        self.bytes += request.command.len();
        let number = number(index, request.generation);
        self.deadlines.push_back((self.at + FORWARD_TIME_MAX, number));
        self.unsent.push_back(number);
    }

    /// Passes each command that may be sent now to `send`, which returns false if there is no
    /// connection to that node, or if its output is full; the command is then retried later.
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
        for _ in 0..self.unsent.len() {
            let Some(number) = self.unsent.pop_front() else { return };
            // It may have expired.
            let Some(request) = find(&mut self.requests, number) else { continue };
            let RequestState::Unsent { not_before } = request.state else { continue };
            let destination = self.routes.destination(request.slot);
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
                self.failed.push(FailedCommand { number, error: ForwardError::NotServed });
                continue;
            }
            let is_due = not_before <= self.at && passage == Passage::Send;
            let sendable = SendableCommand {
                number,
                slot: request.slot,
                flush: request
                    .is_part
                    .then(|| Broadcast::agree_on(&mut self.broadcasts, request, newest)),
                command: &request.command,
            };
            match node.filter(|_| is_due && send(destination, sendable)) {
                Some(node) => request.state = RequestState::Sent { node, at: self.at },
                None => self.unsent.push_back(number),
            }
        }
    }

    /// Completes a command with its reply. Returns `None` if the command has expired, or if it went
    /// to several nodes and others have not replied yet.
    pub fn complete(
        &mut self,
        number: u64,
        reply: Result<&[u8], ForwardError>,
    ) -> Option<CompleteCommand> {
        let request = find(&mut self.requests, number)?;
        let (id, is_part) = (request.id(), request.is_part);
        self.release(number as u32);
        if is_part {
            return self.complete_part(id, reply);
        }
        Some(CompleteCommand { session_id: id.0, number: id.1, reply: None })
    }

    /// Frees the entry of a command.
    fn release(&mut self, index: u32) {
        let request = &mut self.requests[index as usize];
        request.state = RequestState::Free;
        self.bytes -= request.command.len();
        request.command.clear();
        request.command.shrink_to(KEPT_COMMAND_BYTES);
        self.free.push(index);
    }

    /// Schedules a retry of a command that a node has refused because it does not serve the slot.
    /// For a refused flush, `latest` is the version of that node's newest record, or zero.
    pub fn retry(&mut self, number: u64, latest: Version) {
        let not_before = self.at + FORWARD_RETRY_PAUSE;
        let request = find(&mut self.requests, number);
        let Some(request) = request else { return };
        let RequestState::Sent { node, .. } = request.state else { return };
        // Newer records are no sign of an outage.
        request.refused_by = Some(node).filter(|_| latest == Version::ZERO);
        request.state = RequestState::Unsent { not_before };
        self.unsent.push_back(number);
        if request.is_part {
            let command = request.id();
            self.restart_broadcast(command, latest);
        }
    }

    /// Whether a command was sent to this node and has no reply. Cost: a pass over all commands.
    pub fn is_waiting_for(&self, node: NodeId) -> bool {
        self.requests.iter().any(|request| request.is_sent_to(node))
    }

    /// Whether the session of this command still waits for its reply.
    pub fn is_pending(&mut self, number: u64) -> bool {
        find(&mut self.requests, number).is_some()
    }

    /// Records that data has arrived from `node`, which ends its outage.
    #[inline]
    pub fn handle_heard(&mut self, node: NodeId) {
        self.outages.note_heard(node);
    }

    /// Handles the loss of the connection to `node`: retries its reads once, and fails all other
    /// commands in flight.
    pub fn handle_lost(&mut self, node: NodeId) {
        self.outages.note_lost(node);
        for (index, request) in (0..).zip(&mut self.requests) {
            if !request.is_sent_to(node) {
                continue;
            }
            let number = number(index, request.generation);
            if request.is_read && !std::mem::replace(&mut request.is_repeated, true) {
                request.state = RequestState::Unsent { not_before: Duration::ZERO };
                self.unsent.push_back(number);
                continue;
            }
            self.failed.push(FailedCommand { number, error: request.lost_error() });
        }
    }

    /// Sets the time of the turn.
    pub fn begin_turn(&mut self, at: Duration) {
        self.at = at;
    }

    /// Fails the commands whose deadline has passed. `unanswered` is called with the node of each
    /// command that was sent, and the time of sending.
    pub fn expire(&mut self, mut unanswered: impl FnMut(NodeId, Duration)) {
        self.outages.expire(self.at, &mut unanswered);
        while let Some((deadline, number)) = self.deadlines.front().copied() {
            let Some(request) = find(&mut self.requests, number) else {
                self.deadlines.pop_front();
                continue;
            };
            if deadline > self.at {
                return;
            }
            // A wait for a lock that was sent late is no sign of a silent node.
            if let RequestState::Sent { at, .. } = request.state
                && self.at < at + FORWARD_TIME_MAX
                && lock::is_wait(&request.command)
                && !std::mem::replace(&mut request.is_extended, true)
            {
                self.deadlines.pop_front();
                self.deadlines.push_back((self.at + FORWARD_TIME_MAX, number));
                continue;
            }
            let error = match request.state {
                RequestState::Sent { node, at } => {
                    unanswered(node, at);
                    request.lost_error()
                }
                _ => ForwardError::NotServed,
            };
            match (self.routes.destination(request.slot), request.state) {
                (Destination::Node(owner), state) => {
                    // The command may have gone to an earlier owner of the slot.
                    if !matches!(state, RequestState::Sent { node, .. } if node != owner.node) {
                        let is_refused = request.refused_by == Some(owner.node);
                        self.outages.note_timeout(Some(owner.node), is_refused, self.at);
                    }
                }
                (_, RequestState::Sent { .. }) => {}
                _ => self.outages.note_timeout(None, false, self.at),
            }
            self.failed.push(FailedCommand { number, error });
            self.deadlines.pop_front();
        }
    }

    /// The present owner of the key of the command that [`Proxy::take_failed`] returns next, unless
    /// the command was sent to a former one.
    pub fn owner_of_failed(&mut self) -> Option<NodeId> {
        let request = find(&mut self.requests, self.failed.last()?.number)?;
        let Destination::Node(owner) = self.routes.destination(request.slot) else { return None };
        match request.state {
            RequestState::Sent { node, .. } if node != owner.node => None,
            _ => Some(owner.node),
        }
    }

    /// Removes one failed command. Returns its error, and the client's command unless other parts
    /// of it are still pending.
    pub fn take_failed(&mut self) -> Option<(ForwardError, Option<CompleteCommand>)> {
        let FailedCommand { number, error } = self.failed.pop()?;
        let is_lost =
            |it: &&mut Request| it.is_read && self.routes.destination(it.slot) == Destination::Lost;
        let lost = find(&mut self.requests, number).filter(is_lost);
        let miss = lost.filter(|_| self.routes.hides_losses).map(|it| miss_of(&it.command));
        let mut command = self.complete(number, Err(error));
        command.iter_mut().zip(miss).for_each(|(command, miss)| command.reply = Some(Ok(miss)));
        Some((error, command))
    }

    /// The time until [`Proxy::expire`] and [`Proxy::dispatch`] must be called again.
    pub fn next_timeout(&self, at: Duration) -> Option<Duration> {
        if !self.unsent.is_empty() || !self.failed.is_empty() {
            return Some(FORWARD_RETRY_PAUSE);
        }
        if self.outages.has_silent_nodes() {
            return Some(FORWARD_PROBE_PAUSE);
        }
        self.deadlines.front().map(|(deadline, _)| deadline.saturating_sub(at))
    }
}

impl Request {
    fn free() -> Self {
        Self {
            generation: 0,
            state: RequestState::Free,
            session_id: SessionId(0),
            session_number: 0,
            slot: Slot(0),
            is_read: false,
            is_repeated: false,
            is_extended: false,
            refused_by: None,
            is_part: false,
            command: Vec::new(),
        }
    }

    /// Identifies the client's command. All parts of a flush have the same ID.
    fn id(&self) -> (SessionId, u32) {
        (self.session_id, self.session_number)
    }

    fn is_sent_to(&self, node: NodeId) -> bool {
        matches!(self.state, RequestState::Sent { node: to, .. } if to == node)
    }

    /// The error if a node may have received the command.
    fn lost_error(&self) -> ForwardError {
        if self.is_read { ForwardError::NoReply } else { ForwardError::InDoubt }
    }
}

/// The number that identifies a request to other nodes. The generation is long enough that a late
/// reply never belongs to a newer request.
fn number(index: u32, generation: u32) -> u64 {
    u64::from(generation) << 32 | u64::from(index)
}

/// Returns the request with this number, unless it is complete.
fn find(requests: &mut [Request], number: u64) -> Option<&mut Request> {
    let (index, generation) = (number as u32, (number >> 32) as u32);
    let request = requests.get_mut(index as usize)?;
    (request.generation == generation && request.state != RequestState::Free).then_some(request)
}

#[cfg(test)]
mod tests;
