//! Operator commands that move, pin and drain slots. They only edit a copy of the topology.

use crate::ids::{Address, NodeId};
use crate::observations::Observations;
use crate::plan::forecast;
use crate::topology::limits::PINS_MAX;
use crate::topology::{Balancing, MoveReason, SlotPin, SlotRange, Topology, Transfer};

/// A change of the [`Placement`](crate::Placement).
///
/// Apply it to a copy of the newest topology. Then pass the copy to [`forecast`]
/// to see what would move, or request its settings and placement with
/// [`ClusterNode::request_settings`](crate::ClusterNode::request_settings). Every command is
/// idempotent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlacementCommand {
    /// Moves slots to the group of this node, and pins them there.
    Move(SlotRange, NodeId),
    /// Lets the leader move these slots again.
    Unpin(SlotRange),
    /// Moves the roles and slots of a node away.
    Drain(NodeId),
    /// Ends [`PlacementCommand::Drain`].
    CancelDrain(NodeId),
    /// Stops all moves. Nodes that are not empty yet are no longer drained. Balancing is
    /// switched off if it would begin another move.
    Cancel,
    /// Exchanges replicas until the nodes of each group are spread as well as possible, even if a
    /// group has too few replicas for a while. It needs format 3.
    Repair,
}

/// Why a [`PlacementCommand`] is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    /// The node has been removed from the topology.
    #[error("the node has left the cluster: see `ringctl cluster status`")]
    UnknownNode,
    /// The target is a spare or a witness.
    #[error(
        "{0} belongs to no group, so it cannot have slots; new groups form only while balance is on"
    )]
    NoGroup(Address),
    /// The primary of the target has failed.
    #[error("the group of {0} has no primary at the moment: try again after the failover")]
    Down(Address),
    /// The target is drained.
    #[error("{0} is drained: to keep it, run `ringctl cluster drain --cancel {0}`")]
    Drained(Address),
    /// The target would refuse writes.
    #[error("the group of {0} has fewer replicas in sync than min-replicas: wait for them")]
    LacksReplicas(Address),
    /// These slots are already moving to another group.
    #[error("slots {0} are already moving: wait for them, or run `ringctl cluster cancel`")]
    Moving(SlotRange),
    /// The topology has no space for another pin.
    #[error("at most {} ranges of slots can be pinned: unpin a whole range first", PINS_MAX / 2)]
    TooManyPins,
    /// The cluster has `--client-hashing`.
    #[error("the clients' list decides where slots are: see `ringctl cluster set client-servers`")]
    Listed,
    /// No group would remain.
    #[error(
        "no other node could take over the records of {0}: add a node while balance is on, or stop \
         this one and lose its records"
    )]
    LastNode(Address),
}

impl PlacementCommand {
    /// Changes the settings and the placement of `topology`. After an error, discard it.
    pub fn apply(
        self,
        topology: &mut Topology,
        observations: &Observations,
    ) -> Result<(), PlacementError> {
        match self {
            Self::Move(slots, node) => pin(slots, node, topology)?,
            Self::Unpin(slots) => topology.placement.unpin(slots),
            Self::Drain(node) => drain(node, topology)?,
            Self::CancelDrain(node) => _ = topology.placement.drained.remove(&node),
            Self::Cancel => cancel(topology, observations),
            Self::Repair => topology.settings.fields.set_repair(true),
        }
        let manual = topology.placement.pins.iter().filter(|pin| pin.is_manual);
        if manual.count() > PINS_MAX / 2 { Err(PlacementError::TooManyPins) } else { Ok(()) }
    }
}

fn address(node: NodeId, topology: &Topology) -> Result<Address, PlacementError> {
    topology.node(node).map(|node| node.address.clone()).ok_or(PlacementError::UnknownNode)
}

fn pin(slots: SlotRange, node: NodeId, topology: &mut Topology) -> Result<(), PlacementError> {
    let address = address(node, topology)?;
    let replicas = usize::from(topology.settings.min_replicas);
    let group = match topology.group_of(node) {
        _ if topology.settings.fields.slot_rule().is_some() => Err(PlacementError::Listed),
        _ if topology.is_drained(node) => Err(PlacementError::Drained(address)),
        None => Err(PlacementError::NoGroup(address)),
        Some(group) if topology.is_leaving(group) => {
            Err(PlacementError::Drained(self::address(group.primary, topology)?))
        }
        Some(group) if !topology.is_up(group.primary) => Err(PlacementError::Down(address)),
        Some(group) if group.in_sync.len() < replicas => {
            Err(PlacementError::LacksReplicas(address))
        }
        Some(group) => Ok(group.id),
    }?;
    let moving = topology.handovers.iter().filter_map(|handover| match handover.transfer {
        Transfer::Slots { range, target, .. } => Some((range, target)),
        Transfer::Role { .. } => None,
    });
    let waiting = topology.misplaced().map(|(range, pin, _)| (range, pin.group));
    let conflict = |(range, target)| slots.overlap(range).filter(|_| target != group);
    if let Some(range) = moving.chain(waiting).find_map(conflict) {
        return Err(PlacementError::Moving(range));
    }
    for (range, home) in topology.homes().within(slots) {
        let pin = SlotPin { range, group, home: home.unwrap_or(group), is_manual: true };
        if !topology.placement.pins.contains(&pin) {
            topology.placement.pin(pin);
        }
    }
    Ok(())
}

fn drain(node: NodeId, topology: &mut Topology) -> Result<(), PlacementError> {
    let address = address(node, topology)?;
    topology.placement.drained.insert(node);
    let mut live = topology.groups.iter().filter(|group| topology.is_up(group.primary));
    if live.all(|group| topology.is_leaving(group)) {
        return Err(PlacementError::LastNode(address));
    }
    Ok(())
}

fn cancel(topology: &mut Topology, observations: &Observations) {
    let before = topology.clone();
    topology.settings.fields.set_repair(false);
    for (range, pin, owner) in before.misplaced() {
        match owner == pin.home {
            true => topology.placement.unpin(range),
            false => topology.placement.pin(SlotPin { range, group: owner, ..*pin }),
        }
    }
    topology.placement.drained.retain(|node| before.group_of(*node).is_none());
    let balances = |transfer: &Transfer| {
        matches!(transfer, Transfer::Slots { source: Some(_), reason: MoveReason::Share, .. })
    };
    if before.misplaced().any(|(_, pin, _)| !pin.is_manual)
        || forecast(topology, observations).iter().any(balances)
    {
        topology.settings.balance = Balancing::Off;
    }
}
