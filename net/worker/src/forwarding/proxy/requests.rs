//! The forwarded commands of a worker that have no reply yet. Each one is counted in a lane.

use std::time::Duration;

use ringcache_cluster::NodeId;
use ringcache_engine::Slot;
use ringcache_protocol::forward::{ForwardError, ForwardedCommand};
use ringcache_protocol::node_control::SessionId;

use super::lanes::{Lane, LaneId, Lanes, STARVED};
use crate::limits::{FORWARD_BYTES_MAX, FORWARD_REQUESTS_MAX, FORWARD_TIME_MAX};

/// Buffer capacity that the entry of a finished command keeps for the next one.
const KEPT_COMMAND_BYTES: usize = 4096;

#[derive(Default)]
pub(super) struct Request {
    /// Distinguishes the command from earlier ones at the same index.
    generation: u32,
    pub state: RequestState,
    pub session_id: u64,
    pub session_number: u32,
    pub slot: u16,
    pub is_read: bool,
    /// See [`ForwardedCommand::earlier_values`].
    pub earlier_values: Option<u16>,
    pub is_repeated: bool,
    /// Whether it is a part of a command to all nodes.
    pub is_part: bool,
    /// The node that has last answered that it does not serve the slot.
    pub refused_by: Option<NodeId>,
    /// When it was added, or last waited for memory.
    pub added_at: Duration,
    /// When it was added, or was last seen to wait only for a link.
    pub served_at: Duration,
    /// The lane that counts it, and its part of [`Lane::requested_bytes`].
    pub lane: LaneId,
    requested_bytes: usize,
    pub command: Vec<u8>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum RequestState {
    #[default]
    Free,
    Unsent {
        not_before: Duration,
    },
    /// It waits for the window of its lane.
    Queued,
    /// It waits until there is memory for its reply.
    Starved,
    Sent {
        node: NodeId,
        at: Duration,
    },
}

impl Request {
    /// Identifies the client's command. All parts of a flush have the same ID.
    pub fn id(&self) -> (SessionId, u32) {
        (SessionId(self.session_id), self.session_number)
    }

    pub fn slot(&self) -> Slot {
        Slot(self.slot)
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
                // If later commands were answered, the node is delaying this write, not the link.
                let passed = lane.answered_up_to.saturating_sub(at) * u32::from(!self.is_read);
                silence(at) + passed < FORWARD_TIME_MAX
            }
            _ => {
                let is_served =
                    lane.node != NodeId::default() && self.refused_by != Some(lane.node);
                is_served && silence(Duration::ZERO) < FORWARD_TIME_MAX
            }
        }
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
    }

    /// Takes a part of the lane's window, until the state changes.
    pub fn request_bytes(&mut self, bytes: usize, lanes: &mut Lanes) {
        self.requested_bytes = bytes;
        lanes[self.lane].requested_bytes += bytes;
    }

    /// Use this to leave [`RequestState::Sent`].
    #[inline]
    pub fn set_state(&mut self, state: RequestState, lanes: &mut Lanes) {
        self.state = state;
        lanes[self.lane].requested_bytes -= std::mem::take(&mut self.requested_bytes);
    }
}

/// A request is identified by a number, also to other nodes: its index and a generation, which is
/// long enough that a late reply never belongs to a newer request.
#[derive(Default)]
pub(super) struct Requests {
    all: Vec<Request>,
    free: Vec<u32>,
    /// Total length of the commands.
    bytes: usize,
}

impl Requests {
    /// A node may hold only as much as is still free, so silent ones leave room for the others.
    /// Commands that wait for memory are limited for each session instead.
    #[inline]
    pub fn has_room(&self, lane: LaneId, lanes: &Lanes) -> bool {
        let (lane, starved) = (&lanes[lane], &lanes[STARVED]);
        self.len() - starved.commands + lane.commands < FORWARD_REQUESTS_MAX
            && self.bytes - starved.command_bytes + lane.command_bytes < FORWARD_BYTES_MAX
    }

    pub fn len(&self) -> usize {
        self.all.len() - self.free.len()
    }

    /// Adds an unsent request, and returns its number.
    #[inline]
    pub fn add(
        &mut self,
        command: &ForwardedCommand<'_>,
        (slot, is_part): (Slot, bool),
        (lane, lanes): (LaneId, &mut Lanes),
        at: Duration,
    ) -> u64 {
        let index = self.free.pop().unwrap_or_else(|| {
            self.all.push(Request::default());
            (self.all.len() - 1) as u32
        });
        let request = &mut self.all[index as usize];
        request.generation = request.generation.wrapping_add(1);
        request.state = RequestState::Unsent { not_before: Duration::ZERO };
        (request.session_id, request.session_number) = (command.session_id.0, command.number);
        (request.slot, request.is_read, request.is_part) = (slot.0, command.is_read, is_part);
        (request.is_repeated, request.refused_by) = (false, None);
        (request.earlier_values, request.added_at, request.served_at) =
            (command.earlier_values, at, at);
        command.parts.iter().for_each(|part| request.command.extend_from_slice(part));
        request.enter_lane(lane, lanes);
        self.bytes += request.command.len();
        number(index, request.generation)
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
