//! Decides what must happen before a node may be stopped without a loss of records, also while
//! other nodes stop (`ringctl cluster leave`).

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::heartbeat::Intent;
use crate::ids::{NodeId, Time};
use crate::node::ClusterNode;
use crate::topology::{Group, Member, Topology, Transfer};
use crate::verdict::{Sight, awaits_turn};

/// A node that is about to be stopped.
///
/// Until [`Departure::obstacle`] returns `None`, keep requesting the placement that
/// [`Departure::prepare`] computes. All nodes that are removed compute the same one, so any of them
/// can finish the work. Also keep announcing [`Departure::intent`].
#[derive(Clone, Debug)]
pub struct Departure {
    /// The node.
    pub node: NodeId,
    /// Whether it saves its records when it stops.
    pub has_memory_file: bool,
    /// The name and the wanted size of a StatefulSet. Its nodes have the hosts `NAME-0`, `NAME-1`
    /// and so on, and those beyond the size are removed.
    pub stateful_set: Option<(String, u16)>,
}

impl Departure {
    /// Whether the node will not be started again.
    pub fn is_for_good(&self, topology: &Topology) -> bool {
        self.is_removed(self.node, topology)
    }

    /// A node that restarts hands its role over and refuses new ones. But a primary first receives
    /// the slots of groups that leave, because all other primaries may be restarting too.
    pub fn intent(&self, topology: &Topology) -> Intent {
        let has_moves = self.needs_drain(topology) || has_leaving_group(topology);
        let is_needed = has_moves && topology.led_by(self.node).is_some();
        if is_needed || self.is_for_good(topology) { Intent::Stay } else { Intent::Restart }
    }

    fn is_removed(&self, node: NodeId, topology: &Topology) -> bool {
        let (Some((name, size)), Some(member)) = (&self.stateful_set, topology.node(node)) else {
            return false;
        };
        let host = member.address.split(['.', ':']).next().unwrap_or_default();
        let number = host.strip_prefix(name.as_str()).and_then(|rest| rest.strip_prefix('-'));
        number.and_then(|number| number.parse::<u16>().ok()).is_some_and(|it| it >= *size)
    }

    /// The nodes that are up, can hold records, and are not removed.
    fn staying<'a>(&self, topology: &'a Topology) -> impl Iterator<Item = &'a Member> {
        let stays = |it: &&Member| it.is_up && !it.is_witness && !self.is_removed(it.id, topology);
        topology.nodes.iter().filter(stays)
    }

    /// Whether no other node can take the records, now or after its restart.
    fn is_last(&self, topology: &Topology) -> bool {
        let own = topology.node(self.node).map(|member| &member.address);
        let is_other = |it: &Member| !it.is_witness && Some(&it.address) != own;
        match &self.stateful_set {
            Some((_, size)) => {
                *size <= u16::from(!self.is_for_good(topology))
                    && !self.staying(topology).any(is_other)
            }
            None => !topology.nodes.iter().any(is_other),
        }
    }

    /// Whether the stop loses the node's records, because no other node can take them.
    pub fn loses_records(&self, topology: &Topology) -> bool {
        self.is_last(topology) && !self.has_memory_file && topology.led_by(self.node).is_some()
    }

    /// Whether only a drain can keep the records of this node.
    fn needs_drain(&self, topology: &Topology) -> bool {
        topology.settings.replicas == 0 && !self.has_memory_file
    }

    /// Changes the placement of `topology` for the next step. It is idempotent.
    pub fn prepare(&self, topology: &mut Topology) {
        if self.is_last(topology) {
            return;
        }
        if self.is_for_good(topology) {
            self.dissolve_surplus_groups(topology);
            self.replace_removed_members(topology);
        } else if let Some(own) = topology.led_by(self.node)
            && self.needs_drain(topology)
            && remaining_groups(topology).any(|group| group.id != own.id)
        {
            topology.placement.drained.insert(self.node);
        }
    }

    fn count_staying(&self, group: &Group, topology: &Topology) -> usize {
        group.members().filter(|node| !self.is_removed(*node, topology)).count()
    }

    /// Drains the groups for which too few nodes remain.
    fn dissolve_surplus_groups(&self, topology: &mut Topology) {
        let size = self.stateful_set.as_ref().map_or(0, |(_, size)| usize::from(*size));
        let members = usize::from(topology.settings.replicas) + 1;
        let wanted = size.max(self.staying(topology).count()) / members;
        let staying = |group: &Group| self.count_staying(group, topology);
        let mut groups: Vec<&Group> = remaining_groups(topology).collect();
        // Without replicas, a group cannot outlast its node.
        let lasting = groups.iter().filter(|group| members > 1 || staying(group) > 0).count();
        groups.sort_by_key(|group| {
            let has_slots = topology.slots.count(Some(group.id)) > 0;
            Reverse((members > 1 && has_slots, staying(group)))
        });
        let surplus = groups.into_iter().skip(wanted.min(lasting).max(1));
        let drained: Vec<NodeId> = surplus.flat_map(Group::members).collect();
        topology.placement.drained.extend(drained);
    }

    /// Fills the remaining groups with the nodes that the surplus groups have released. Until those
    /// groups are gone, removed nodes keep their roles, so that no group lacks a replica.
    fn replace_removed_members(&self, topology: &mut Topology) {
        let known = topology.clone();
        let is_merged = !has_leaving_group(&known);
        let stays = |node: &NodeId| !self.is_removed(*node, &known);
        let may_go = |node: &NodeId| match known.group_of(*node) {
            Some(group) if group.primary == *node => is_merged && group.in_sync.iter().any(stays),
            Some(_) => is_merged,
            None => true,
        };
        let removed = known.nodes.iter().filter(|it| it.is_up && !stays(&it.id)).map(|it| it.id);
        let removed: BTreeSet<NodeId> = removed.collect();
        topology.placement.drained.extend(removed.iter().copied().filter(may_go));
        if !is_merged {
            return;
        }
        // Too many spares at once would form a group again.
        let members = usize::from(known.settings.replicas) + 1;
        let vacancies = |group: &Group| members.saturating_sub(self.count_staying(group, &known));
        let is_done = removed.iter().all(|node| known.group_of(*node).is_none());
        let needed = if is_done { usize::MAX } else { known.groups.iter().map(vacancies).sum() };
        let spares = self.staying(&known).filter(|it| known.group_of(it.id).is_none());
        let mut spares: Vec<NodeId> = spares.map(|spare| spare.id).collect();
        spares.sort_by_key(|spare| known.is_drained(*spare));
        spares.iter().take(needed.max(1)).for_each(|it| _ = topology.placement.drained.remove(it));
    }

    /// Why the node may not be stopped yet.
    pub fn obstacle(&self, node: &ClusterNode, now: Time) -> Option<&'static str> {
        let topology = node.topology().filter(|known| !self.is_last(known))?;
        if self.is_for_good(topology) {
            return self.obstacle_to_removal(topology);
        }
        // A StatefulSet restarts one pod at a time by itself.
        if self.stateful_set.is_none() && awaits_turn(&Sight::new(node, topology, now)) {
            return Some("clients may be skipping another listed node, and must not skip all");
        }
        let group = topology.group_of(self.node)?;
        let is_receiving = topology.handovers.iter().any(|handover| match handover.transfer {
            Transfer::Slots { target, .. } => target == group.id && group.primary == self.node,
            Transfer::Role { target, .. } => target == self.node,
        });
        if self.intent(topology) == Intent::Stay {
            Some("records have yet to move to other groups")
        } else if !is_receiving && topology.slots.count(Some(group.id)) == 0 {
            None
        } else if group.primary != self.node {
            let has_failed = !Sight::new(node, topology, now).is_working(group.primary);
            let is_next = has_failed && group.in_sync.contains(&self.node);
            (is_receiving || is_next).then_some("this replica is about to become the primary")
        } else {
            (topology.settings.replicas > 0).then_some("no replica has taken over yet")
        }
    }

    fn obstacle_to_removal(&self, topology: &Topology) -> Option<&'static str> {
        let is_needed = |node: NodeId| topology.is_up(node) && self.is_removed(node, topology);
        let own = topology.node(self.node).map(|member| &member.address);
        if has_leaving_group(topology) {
            Some("the records have yet to move to the groups that stay")
        } else if topology.groups.iter().flat_map(Group::members).any(is_needed) {
            Some("the nodes that stay have yet to take over all roles")
        } else {
            let votes = topology.voters.iter().any(|voter| Some(&voter.address) == own);
            votes.then_some("the node has yet to give up its vote")
        }
    }
}

fn has_leaving_group(topology: &Topology) -> bool {
    topology.groups.iter().any(|group| topology.is_leaving(group))
}

/// The groups that can receive slots, now and later.
fn remaining_groups(topology: &Topology) -> impl Iterator<Item = &Group> {
    let remains = |group: &&Group| topology.is_up(group.primary) && !topology.is_leaving(group);
    topology.groups.iter().filter(remains)
}
