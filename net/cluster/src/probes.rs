//! Chooses the members to which a node sends heartbeats if it does not vote and the cluster is too
//! large to reach all of them (docs/internals/large-clusters.md).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::ids::{Address, NodeId, Time};
use crate::topology::limits::FOUNDERS_MAX;
use crate::topology::{Topology, Transfer};

/// The number of members that a node probes in turn in each round.
pub const PROBES_PER_ROUND: usize = 16;
/// Above 64 nodes, a node probes fewer if it still tests all its links in this number of rounds.
const ROUNDS: usize = 9;
/// The number of suspects in a round, and that of invited nodes.
const EXTRAS_MAX: usize = 16;
/// A former neighbour is still probed for this time, so that it hears how a hand-over has ended.
const NEIGHBOUR_TIME: Duration = Duration::from_secs(10);

/// The state of the rounds of one node.
#[derive(Debug, Default)]
pub(crate) struct Probes {
    /// The offset of the last probed member among those that follow this node.
    turn: usize,
    /// The members that are probed in every round, and until when.
    neighbours: BTreeMap<NodeId, Time>,
    /// The nodes that are probed once, in the next round.
    invited: BTreeSet<Address>,
    is_odd_round: bool,
}

impl Probes {
    /// Neighbours are the node's group, the other primary of its hand-over, and the voters.
    /// Returns whether there is a new one.
    pub fn learn(&mut self, me: NodeId, topology: &Topology, now: Time) -> bool {
        self.neighbours.retain(|node, _| topology.node(*node).is_some());
        let before = self.neighbours.len();
        self.neighbours.values_mut().for_each(|end| *end = (now + NEIGHBOUR_TIME).min(*end));
        let own = topology.led_by(me).map(|group| group.id);
        let partners = topology.handovers.iter().filter_map(|handover| match handover.transfer {
            Transfer::Slots { source, target, .. } if Some(target) == own => source,
            Transfer::Slots { source, target, .. } if own.is_some() && source == own => {
                Some(target)
            }
            _ => None,
        });
        let partners = partners.filter_map(|group| Some(topology.group(group)?.primary));
        let group = topology.group_of(me).into_iter().flat_map(|group| group.members());
        let votes = |address: &Address| topology.voters.iter().any(|it| it.address == *address);
        let voters = topology.nodes.iter().filter(|it| votes(&it.address)).map(|it| it.id);
        let all = partners.chain(group).chain(voters).filter(|node| *node != me);
        self.neighbours.extend(all.map(|node| (node, Time::MAX)));
        self.neighbours.len() > before
    }

    /// Returns true and false in turn.
    pub fn alternate(&mut self) -> bool {
        self.is_odd_round = !self.is_odd_round;
        self.is_odd_round
    }

    /// Adds a node to the next round, if there is room.
    pub fn invite(&mut self, address: &Address) {
        if self.invited.len() < EXTRAS_MAX {
            self.invited.insert(address.clone());
        }
    }

    /// Removes the invited nodes.
    pub fn take_invited(&mut self) -> BTreeSet<Address> {
        std::mem::take(&mut self.invited)
    }

    /// The members for the next round: the neighbours, the first `suspects`, and `count` in turn.
    ///
    /// An answer uses the opposite connection, so a probe tests both directions. It is therefore
    /// enough that each member probes the half that follows it. A node that `is_lost` probes all,
    /// also those that are down, because it may have an outdated topology.
    pub fn next_round(
        &mut self,
        (me, is_lost): (NodeId, bool),
        topology: &Topology,
        (count, suspects): (usize, impl Iterator<Item = NodeId>),
        now: Time,
    ) -> BTreeSet<NodeId> {
        self.neighbours.retain(|_, end| now < *end);
        let mut round: BTreeSet<NodeId> = self.neighbours.keys().copied().collect();
        round.extend(suspects.filter(|it| !self.neighbours.contains_key(it)).take(EXTRAS_MAX));
        let (nodes, position) = (&topology.nodes, topology.position(me));
        let window = if is_lost || position.is_none() { nodes.len() } else { nodes.len() / 2 };
        let enough = (nodes.len() / 2).div_ceil(ROUNDS);
        let count = if nodes.len() <= FOUNDERS_MAX { count } else { count.min(enough) };
        let first = position.unwrap_or(me.0 as usize % nodes.len().max(1)) + 1;
        let following = (0..window).map(|_| {
            self.turn = (self.turn + 1) % window;
            &nodes[(first + self.turn) % nodes.len()]
        });
        let others = following.filter(|node| node.id != me && (node.is_up || is_lost));
        round.extend(others.take(count).map(|node| node.id));
        round
    }
}
