//! The forwarded commands of a worker that have no reply yet. Each one is counted in a lane.

use rustc_hash::FxHashMap;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::NodeId;
use ringcache_engine::{KeyHash, Slot};
use ringcache_protocol::forward::{ForwardError, ForwardedCommand};
use ringcache_protocol::node_control::SessionId;
use ringcache_protocol::{forward::PrimaryNeed, lock};

use super::Errand;
use super::lanes::BEHIND;
use super::lanes::{Lane, LaneId, Lanes, STARVED};
use super::missed::EvictionTicket;
use crate::forwarding::room::AwaitedReply;
use crate::forwarding::terms::SequenceId;
use crate::limits::{FORWARD_REQUESTS_MAX, FORWARD_TIME_MAX};
use crate::routes::{Destination, Routes};

/// Buffer capacity that the entry of a finished command keeps for the next one.
const KEPT_COMMAND_BYTES: usize = 4096;

#[derive(Default)]
pub struct Request {
    /// Distinguishes the command from earlier ones at the same index.
    generation: u32,
    pub state: RequestState,
    pub session_id: u64,
    pub session_number: u32,
    pub slot: u16,
    /// The hash of its key.
    pub hash: u64,
    pub is_read: bool,
    pub may_miss: bool,
    pub is_lock: bool,
    pub need: PrimaryNeed,
    /// See [`ForwardedCommand::earlier_values`].
    pub earlier_values: Option<u16>,
    pub is_repeated: bool,
    /// Whether its reply has arrived before, and has found no memory.
    pub was_dropped: bool,
    pub errand: Errand,
    /// The pending commands of its key and session directly before and after it.
    pub earlier: Option<u64>,
    pub later: Option<u64>,
    /// Whether it was sent before the earlier one had its reply.
    pub has_followed: bool,
    /// When that reply arrived.
    pub first_at: Duration,
    /// A reply up to this length cannot be dropped, because the later command is executed after it.
    pub kept_bytes: u32,
    /// The value whose digest was sent, and its length once the reply has left it out.
    pub held: Option<Arc<[u8]>>,
    pub saved_bytes: usize,
    /// The node that has last answered that it does not serve the slot.
    pub refused_by: Option<NodeId>,
    /// When it was added.
    pub arrived_at: Duration,
    /// When it was added, or last waited for memory.
    pub added_at: Duration,
    /// When it was added, or was last seen to wait only for a link.
    pub served_at: Duration,
    /// The lane that counts it, and its part of [`Lane::requested_bytes`].
    pub lane: LaneId,
    requested_bytes: usize,
    pub command: Vec<u8>,
    /// The length of the command without its value.
    head_bytes: u16,
    /// Whether an earlier write of its key may have been executed after this request had arrived.
    /// The record of the earlier write can then look newer than this request.
    pub follows_write: bool,
    /// Whether a later write of its sequence has failed. The eviction for the failed write may
    /// reach the primary before this request stores its record.
    pub is_overtaken: bool,
    /// Whether its primary has answered with an error, and the replicas may lack its change.
    pub is_unconfirmed: bool,
    /// Set if no client waits for it, because it evicts after a missed write.
    pub eviction: Option<EvictionTicket>,
    /// Empty unless its reply can contain a value.
    pub key: Vec<u8>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum RequestState {
    #[default]
    Free,
    Unsent {
        not_before: Duration,
    },
    /// It waits for the window of its lane.
    Queued,
    /// It waits until there is memory for its reply.
    Starved,
    /// It waits for the check of a copy.
    Held,
    /// It waits for [`Request::earlier`], or else in [`Requests::woken`].
    Behind,
    /// Its session is about to get an error.
    Failed,
    Sent {
        node: NodeId,
        at: Duration,
    },
}

impl Request {
    /// Its reply before it is requested, with an estimated length.
    pub fn expected_reply(&self, bytes: usize, bytes_ahead: usize) -> AwaitedReply {
        let is_guess = self.is_read && !self.was_dropped;
        AwaitedReply { is_guess, ..AwaitedReply::of(self.id(), bytes, bytes_ahead) }
    }

    /// Identifies the client's command. All parts of a flush have the same ID.
    pub fn id(&self) -> (SessionId, u32) {
        (SessionId(self.session_id), self.session_number)
    }

    pub fn slot(&self) -> Slot {
        Slot(self.slot)
    }

    /// The command without its value.
    pub fn head(&self) -> &[u8] {
        &self.command[..self.command.len().min(self.head_bytes.into())]
    }

    /// Whether it is a client's command that may change a key other than a lock.
    #[inline]
    pub fn is_plain_write(&self) -> bool {
        !self.is_read && !self.is_lock && self.errand == Errand::Command && self.eviction.is_none()
    }

    /// The key and the time of a check.
    pub fn check_time(&self) -> Option<(KeyHash, Duration)> {
        if let Errand::Check(at) = self.errand { Some((KeyHash(self.hash), at)) } else { None }
    }

    #[inline]
    fn replica_index(&self, routes: &Routes) -> Option<usize> {
        self.is_for_replica().then(|| routes.replica_index(self.slot()))?
    }

    /// Where it would be sent now.
    #[inline]
    pub fn destination<'r>(&self, routes: &'r Routes) -> Destination<'r> {
        let replica = self.replica_index(routes).map(|at| Destination::Node(&routes.owners[at]));
        replica.unwrap_or_else(|| routes.destination(self.slot()))
    }

    /// The lane of [`Request::destination`].
    #[inline]
    pub fn next_lane(&self, routes: &Routes, lanes: &Lanes) -> LaneId {
        lanes.of_owner(self.replica_index(routes).unwrap_or(routes.owner_index(self.slot())))
    }

    /// Makes a read for a replica one for the primary. Returns false for other requests.
    pub fn leave_replica(&mut self) -> bool {
        let is_for_replica = self.is_for_replica();
        if is_for_replica {
            self.errand = Errand::Command;
        }
        is_for_replica
    }

    pub fn sequence(&self) -> SequenceId {
        (self.session_id, self.hash)
    }

    pub fn is_for_replica(&self) -> bool {
        matches!(self.errand, Errand::ReplicaRead | Errand::Value)
    }

    /// Whether its node delays the reply until a lock is free.
    pub fn waits_for_lock(&self) -> bool {
        lock::is_wait(&self.command)
    }

    pub fn is_sent_to(&self, node: NodeId) -> bool {
        matches!(self.state, RequestState::Sent { node: to, .. } if to == node)
    }

    /// The error if a node may have received the command.
    pub fn lost_error(&self) -> ForwardError {
        if self.is_read { ForwardError::NoReply } else { ForwardError::InDoubt }
    }

    /// Whether the command is only delayed by a link that works. `lane` is the one that it was sent
    /// on, or would be.
    pub fn is_advancing(&self, lane: &Lane, now: Duration) -> bool {
        let silence = |since: Duration| now.saturating_sub(lane.heard_at.max(since));
        match self.state {
            RequestState::Sent { at, .. } => {
                let passed = self.passed_by(lane, at) * u32::from(!self.is_read);
                silence(at) + passed < FORWARD_TIME_MAX
            }
            _ => {
                let is_served =
                    lane.node != NodeId::default() && self.refused_by != Some(lane.node);
                is_served && silence(Duration::ZERO) < FORWARD_TIME_MAX
            }
        }
    }

    /// For how long the node has answered commands that were sent after this one, at `sent_at`. It
    /// is then the node that delays the command, and not the link.
    pub fn passed_by(&self, lane: &Lane, sent_at: Duration) -> Duration {
        lane.answered_up_to.saturating_sub(sent_at.max(self.first_at))
            * u32::from(self.earlier.is_none())
    }

    /// Counts the command in another lane.
    #[inline]
    pub fn move_to(&mut self, lane: LaneId, lanes: &mut Lanes) {
        if lane != self.lane {
            self.leave_lane(lanes);
            self.enter_lane(lane, lanes);
        }
    }

    fn enter_lane(&mut self, lane: LaneId, lanes: &mut Lanes) {
        self.lane = lane;
        lanes[lane].commands += 1;
        lanes[lane].command_bytes += self.command.len();
    }

    fn leave_lane(&mut self, lanes: &mut Lanes) {
        self.set_state(self.state, lanes);
        lanes[self.lane].commands -= 1;
        lanes[self.lane].command_bytes -= self.command.len();
    }

    /// Lets the command wait until there is memory for its reply.
    pub fn starve(&mut self, lanes: &mut Lanes) {
        self.move_to(STARVED, lanes);
        self.state = RequestState::Starved;
        self.leave_replica();
    }

    /// Takes a part of the lane's window, until the state changes.
    pub fn request_bytes(&mut self, bytes: usize, lanes: &mut Lanes) {
        self.requested_bytes = bytes;
        lanes[self.lane].requested_bytes += bytes;
    }

    /// Use this to leave [`RequestState::Sent`].
    #[inline]
    pub fn set_state(&mut self, state: RequestState, lanes: &mut Lanes) {
        (self.state, self.held) = (state, None);
        lanes[self.lane].requested_bytes -= std::mem::take(&mut self.requested_bytes);
    }
}

/// A request is identified by a number, also to other nodes: its index and a generation, which is
/// long enough that a late reply never belongs to a newer request.
#[derive(Default)]
pub struct Requests {
    all: Vec<Request>,
    free: Vec<u32>,
    /// Total length of the commands.
    bytes: usize,
    /// The newest command of each sequence.
    last: FxHashMap<SequenceId, u64>,
    /// The commands that wait for nothing but the choice of who answers them.
    pub woken: VecDeque<u64>,
}

impl Requests {
    /// A node may hold only as much as is still free, so silent ones leave room for the others.
    /// Commands that wait for memory are limited for each session instead.
    #[inline]
    pub fn has_room(&self, lane: LaneId, lanes: &Lanes, bytes_max: usize) -> bool {
        let [lane, starved, behind] = [lane, STARVED, BEHIND].map(|lane| &lanes[lane]);
        let bytes = self.bytes - starved.command_bytes - behind.command_bytes;
        self.len() - starved.commands - behind.commands + lane.commands < FORWARD_REQUESTS_MAX
            && (lane.commands == 0 || bytes + lane.command_bytes < bytes_max)
    }

    pub fn len(&self) -> usize {
        self.all.len() - self.free.len()
    }

    /// Adds a request at the end of its sequence, and returns it with its number.
    #[inline]
    pub fn add(
        &mut self,
        command: &ForwardedCommand<'_>,
        (slot, errand): (Slot, Errand),
        (routes, lanes): (&Routes, &mut Lanes),
        at: Duration,
    ) -> (u64, &mut Request) {
        let index = self.free.pop().unwrap_or_else(|| {
            self.all.push(Request::default());
            (self.all.len() - 1) as u32
        });
        let request = &mut self.all[index as usize];
        request.generation = request.generation.wrapping_add(1);
        let number = number(index, request.generation);
        (request.state, request.is_lock, request.need) =
            (RequestState::Behind, command.is_lock, command.need);
        request.key.clear();
        request.key.extend_from_slice(command.earlier_values.map_or(&[], |_| command.key));
        (request.session_id, request.session_number) = (command.session_id.0, command.number);
        (request.slot, request.hash, request.errand) = (slot.0, command.hash.0, errand);
        (request.is_read, request.may_miss) = (command.is_read, command.may_miss);
        request.was_dropped = false;
        request.eviction = None;
        request.follows_write = false;
        request.is_overtaken = false;
        request.is_unconfirmed = false;
        request.head_bytes = match command.parts {
            [head, _value, _end] => head.len().try_into().unwrap_or(u16::MAX),
            _ => u16::MAX,
        };
        (request.is_repeated, request.refused_by, request.arrived_at) = (false, None, at);
        (request.earlier_values, request.added_at, request.served_at) =
            (command.earlier_values, at, at);
        command.parts.iter().for_each(|part| request.command.extend_from_slice(part));
        let earlier = (errand == Errand::Command)
            .then(|| self.last.insert(request.sequence(), number))
            .flatten();
        request.enter_lane(
            if earlier.is_some() { BEHIND } else { request.next_lane(routes, lanes) },
            lanes,
        );
        request.earlier = earlier;
        self.bytes += request.command.len();
        if let Some(earlier) = earlier.and_then(|earlier| self.find(earlier)) {
            earlier.later = Some(number);
        }
        (number, &mut self.all[index as usize])
    }

    /// Sets [`Request::follows_write`] in a whole sequence. It starts at the newest request, and
    /// stops at the first marked one, because all earlier ones are marked too.
    pub fn mark_followers(&mut self, sequence: SequenceId) {
        let mut next = self.last.get(&sequence).copied();
        while let Some(request) = next.and_then(|number| self.find(number))
            && !request.follows_write
        {
            request.follows_write = true;
            next = request.earlier;
        }
    }

    /// Marks the requests before this one in its sequence as [overtaken](Request::is_overtaken).
    pub fn overtake_earlier(&mut self, number: u64) {
        let mut next = self.find(number).and_then(|request| request.earlier);
        while let Some(request) = next.and_then(|number| self.find(number))
            && !request.is_overtaken
        {
            request.is_overtaken = true;
            next = request.earlier;
        }
    }

    /// Whether a command of this sequence has no reply yet.
    pub fn has_pending(&self, sequence: SequenceId) -> bool {
        self.last.contains_key(&sequence)
    }

    /// Lets a command wait for the earlier ones, and then choose anew who answers it.
    pub fn requeue(&mut self, number: u64, lanes: &mut Lanes) {
        let Some(request) = self.find(number) else { return };
        request.move_to(BEHIND, lanes);
        request.state = RequestState::Behind;
        if request.earlier.is_none() {
            self.woken.push_back(number);
        }
    }

    /// Makes `later` the command that follows `earlier`.
    fn link(&mut self, earlier: Option<u64>, later: Option<u64>) {
        if let Some(request) = earlier.and_then(|number| self.find(number)) {
            request.later = later;
        }
        if let Some(request) = later.and_then(|number| self.find(number)) {
            request.earlier = earlier;
            let is_free = earlier.is_none() && request.state == RequestState::Behind;
            self.woken.extend(later.filter(|_| is_free));
        }
    }

    /// Frees the entry of a request that [`Requests::find`] has found.
    #[inline]
    pub fn release(&mut self, number: u64, lanes: &mut Lanes) {
        let request = &mut self.all[number as u32 as usize];
        request.leave_lane(lanes);
        request.state = RequestState::Free;
        self.bytes -= request.command.len();
        request.command.clear();
        request.command.shrink_to(KEPT_COMMAND_BYTES);
        self.free.push(number as u32);
        if request.later.is_none() && !matches!(request.errand, Errand::Part | Errand::Check(_)) {
            match request.earlier {
                Some(earlier) => self.last.insert(request.sequence(), earlier),
                None => self.last.remove(&request.sequence()),
            };
        }
        if request.earlier.or(request.later).is_some() {
            let (earlier, later) = (request.earlier.take(), request.later.take());
            self.link(earlier, later);
        }
    }

    /// Returns the request with this number, unless it is complete.
    #[inline]
    pub fn find(&mut self, number: u64) -> Option<&mut Request> {
        let (index, generation) = (number as u32, (number >> 32) as u32);
        let request = self.all.get_mut(index as usize)?;
        (request.generation == generation && request.state != RequestState::Free).then_some(request)
    }

    /// All requests with their numbers.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (u64, &mut Request)> {
        let used = (0..).zip(&mut self.all).filter(|(_, it)| it.state != RequestState::Free);
        used.map(|(index, request)| (number(index, request.generation), request))
    }

    pub fn any_sent_to(&self, node: NodeId) -> bool {
        self.all.iter().any(|request| request.is_sent_to(node))
    }
}

fn number(index: u32, generation: u32) -> u64 {
    u64::from(generation) << 32 | u64::from(index)
}
