//! What a worker has on its way to each other node, and which large read is sent next.
//!
//! On a link, no reply can pass another. So only a window of large replies is requested at a time,
//! and the other reads wait here, where the first read of a client goes before the later ones of
//! other clients. Small commands never wait for the window.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::ops::{Index, IndexMut};
use std::time::Duration;

use ringcache_cluster::NodeId;
use ringcache_engine::Slot;
use ringcache_engine::limits::SLOTS;

use crate::limits::{FORWARD_REPLY_BYTES_UNKNOWN, FORWARD_SUSPECT_TIME, FORWARD_WINDOW_BYTES};
use crate::routes::Routes;

/// The index of a [`Lane`].
pub(super) type LaneId = u16;
/// For commands without another node.
pub(super) const NO_NODE: LaneId = 0;
/// For commands that wait for memory. A client that does not read can keep them here indefinitely.
pub(super) const STARVED: LaneId = 1;
/// For commands that wait for an earlier one, which may be starved.
pub(super) const BEHIND: LaneId = 2;

/// The number of replies over which their length is averaged.
const MEAN_REPLIES: usize = 64;

/// The commands for one node.
#[derive(Default)]
pub struct Lane {
    pub node: NodeId,
    /// Whether it is in another zone.
    pub is_far: bool,
    /// Its unanswered commands, and their length.
    pub commands: usize,
    pub command_bytes: usize,
    /// The expected length of the large replies that were requested.
    pub requested_bytes: usize,
    /// When data last arrived from the node.
    pub heard_at: Duration,
    /// When the newest command that it has answered was sent.
    pub answered_up_to: Duration,
    /// The round, the order of arrival and the number of each read that waits for the window.
    queue: BinaryHeap<Reverse<(u64, u64, u64)>>,
    round: u64,
    arrivals: u64,
}

impl Lane {
    /// Queues a read whose session has `earlier` reads pending: it waits for that many rounds.
    pub fn push(&mut self, number: u64, earlier: u16) {
        self.arrivals += 1;
        self.queue.push(Reverse((self.round + u64::from(earlier), self.arrivals, number)));
    }

    pub fn peek(&self) -> Option<u64> {
        self.queue.peek().map(|Reverse((.., number))| *number)
    }

    pub fn pop(&mut self) {
        self.round = self.queue.pop().map_or(self.round, |Reverse((round, ..))| round);
    }

    pub fn has_window_for(&self, bytes: usize) -> bool {
        self.requested_bytes == 0 || self.requested_bytes + bytes <= FORWARD_WINDOW_BYTES
    }
}

pub struct Lanes {
    all: Vec<Lane>,
    /// By the index in [`Routes::owners`].
    of_owners: Vec<LaneId>,
    /// The lanes of present and former owners.
    of_nodes: BTreeMap<NodeId, LaneId>,
    /// When [`Lanes::suspects`] looks at the lanes again.
    pub next_review: Duration,
    /// By slot, the length of its last reply in KiB, or zero. Unlike an estimate for each session,
    /// this knows a hot key on a new connection.
    reply_kib: Box<[u16]>,
    /// The moving average of the replies from all slots.
    mean_bytes: usize,
}

impl Lanes {
    pub fn new(routes: &Routes) -> Self {
        let reply_kib = vec![0; SLOTS].into();
        let all = vec![Lane::default(), Lane::default(), Lane::default()];
        let (of_owners, of_nodes, next_review) = Default::default();
        let mut lanes = Self {
            all,
            of_owners,
            of_nodes,
            next_review,
            reply_kib,
            mean_bytes: FORWARD_REPLY_BYTES_UNKNOWN,
        };
        lanes.set_routes(routes);
        lanes
    }

    /// Gives each owner a lane. That of a former owner is reused when it has no commands.
    pub fn set_routes(&mut self, routes: &Routes) {
        let is_unused = |lane: &Lane| lane.commands == 0 && routes.index_of(lane.node).is_none();
        let mut unused = usize::from(BEHIND) + 1..self.all.len();
        self.of_owners.clear();
        for owner in &routes.owners {
            let own = self.of_nodes.get(&owner.node).map(|lane| usize::from(*lane));
            let at = own.unwrap_or_else(|| {
                let at = unused.find(|at| is_unused(&self.all[*at])).unwrap_or(self.all.len());
                self.all.resize_with(self.all.len().max(at + 1), Lane::default);
                self.of_nodes.remove(&self.all[at].node);
                self.of_nodes.insert(owner.node, at as LaneId);
                self.all[at] = Lane { node: owner.node, ..Lane::default() };
                at
            });
            self.all[at].is_far = owner.is_far;
            self.of_owners.push(at as LaneId);
        }
    }

    #[inline]
    pub fn of_slot(&self, routes: &Routes, slot: Slot) -> LaneId {
        self.of_owner(routes.owner_index(slot))
    }

    #[inline]
    pub fn of_owner(&self, index: usize) -> LaneId {
        self.of_owners.get(index).copied().unwrap_or(NO_NODE)
    }

    pub fn ids(&self) -> impl Iterator<Item = LaneId> + use<> {
        0..self.all.len() as LaneId
    }

    pub fn note_heard(&mut self, node: NodeId, at: Duration) {
        if let Some(lane) = self.of_nodes.get(&node) {
            self.all[usize::from(*lane)].heard_at = at;
        }
    }

    /// The nodes that have unanswered commands and have been silent for [`FORWARD_SUSPECT_TIME`].
    /// The lanes are searched only once in that time.
    pub fn suspects(&mut self, at: Duration) -> impl Iterator<Item = NodeId> {
        let is_due = at >= self.next_review;
        if is_due {
            self.next_review = at + FORWARD_SUSPECT_TIME;
        }
        let busy = self.all.iter().take_while(move |_| is_due).filter(|lane| lane.commands > 0);
        busy.filter(move |lane| at >= lane.heard_at + FORWARD_SUSPECT_TIME).map(|lane| lane.node)
    }

    #[inline]
    pub fn expected_bytes(&self, slot: Slot) -> usize {
        match self.reply_kib[usize::from(slot.0)] {
            0 => FORWARD_REPLY_BYTES_UNKNOWN,
            kib => usize::from(kib) << 10,
        }
    }

    /// A lower bound of the length of the last reply from this slot.
    #[inline]
    pub fn known_bytes(&self, slot: Slot) -> usize {
        usize::from(self.reply_kib[usize::from(slot.0)].saturating_sub(1)) << 10
    }

    /// The length that the value of any key in this slot is likely to have.
    pub fn likely_bytes(&self, slot: Slot) -> usize {
        self.known_bytes(slot).max(self.mean_bytes)
    }

    #[inline]
    pub fn note_reply(&mut self, slot: Slot, bytes: usize) {
        self.mean_bytes = (self.mean_bytes * (MEAN_REPLIES - 1) + bytes) / MEAN_REPLIES;
        self.reply_kib[usize::from(slot.0)] = u16::try_from((bytes >> 10) + 1).unwrap_or(u16::MAX);
    }
}

impl Index<LaneId> for Lanes {
    type Output = Lane;

    fn index(&self, id: LaneId) -> &Lane {
        &self.all[usize::from(id)]
    }
}

impl IndexMut<LaneId> for Lanes {
    fn index_mut(&mut self, id: LaneId) -> &mut Lane {
        &mut self.all[usize::from(id)]
    }
}
