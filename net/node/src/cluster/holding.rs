//! Watches whether this node keeps all records of some slots while a backup reads them.
//!
//! A node removes records only after it has applied a topology that takes them away. So it has them
//! as long as every topology shows it in the same place. A fence or a pause removes nothing.

use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use ringcache_cluster::{ClusterNode, Epoch, GroupId, NodeId, SlotRange, Time, Topology, Transfer};

/// Why a node does not have the current records of some slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotHeld {
    /// It has no topology, or the topology does not list it.
    #[error("this node has not joined its cluster yet")]
    NoMember,
    /// It is a witness.
    #[error("this node is a witness, which has no records")]
    Witness,
    /// It belongs to no group.
    #[error("this node is a spare, which has no records")]
    Spare,
    /// It is a replica that may lack records.
    #[error("this replica is not in sync with its primary")]
    NotInSync,
    /// The cluster has marked it as down.
    #[error("the cluster has marked this node as down")]
    Down,
    /// Its group has another primary or in-sync set.
    #[error("the roles in this node's group have changed")]
    RoleChanged,
    /// Another group has some of the slots.
    #[error("slots have moved to another group")]
    Moved,
}

/// The place of a node in the topology. While it is unchanged, the node has missed no write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Place {
    node_term: Epoch,
    group: GroupId,
    /// The group's term, for a replica: it may have left the in-sync set in a topology that it has
    /// skipped.
    replica_term: Option<Epoch>,
}

impl Place {
    fn of(topology: &Topology, me: NodeId) -> Result<Self, NotHeld> {
        let member = topology.node(me).ok_or(NotHeld::NoMember)?;
        let idle = if member.is_witness { NotHeld::Witness } else { NotHeld::Spare };
        let group = topology.group_of(me).ok_or(idle)?;
        let replica_term = (group.primary != me).then_some(group.term);
        if !member.is_up {
            Err(NotHeld::Down)
        } else if replica_term.is_some() && !group.in_sync.contains(&me) {
            Err(NotHeld::NotInSync)
        } else {
            Ok(Self { node_term: member.term, group: group.id, replica_term })
        }
    }
}

/// Tracks whether this node has had all records of a set of slots since a point in time.
#[derive(Debug)]
pub struct Holding {
    /// The slots, in order.
    pub slots: Vec<SlotRange>,
    /// The topology at the start.
    pub topology: Arc<Topology>,
    node: NodeId,
    place: Place,
    began: Time,
    end: OnceLock<NotHeld>,
}

impl Holding {
    /// Begins with those of the `wanted` slots that the group of `node` has.
    fn new(
        topology: Arc<Topology>,
        node: NodeId,
        wanted: &[SlotRange],
        began: Time,
    ) -> Result<Self, NotHeld> {
        let place = Place::of(&topology, node)?;
        let ranges = wanted.iter().flat_map(|range| topology.slots.within(*range));
        let own = ranges.filter(|(_, group)| *group == Some(place.group));
        let slots = own.map(|(range, _)| range).collect();
        Ok(Self { slots, topology, node, place, began, end: OnceLock::new() })
    }

    /// Whether this node is the primary of the slots.
    pub fn is_primary(&self) -> bool {
        self.place.replica_term.is_none()
    }

    /// Whether other slots were moving to this node's group at the start.
    pub fn was_receiving(&self) -> bool {
        let own = self.place.group;
        self.topology.handovers.iter().any(
            |handover| matches!(handover.transfer, Transfer::Slots { target, .. } if target == own),
        )
    }

    /// Errors: a topology has ended the holding, even if a later one has returned the slots. Takes
    /// no lock.
    pub fn check(&self) -> Result<(), NotHeld> {
        self.end.get().map_or(Ok(()), |end| Err(*end))
    }

    /// Whether `node` serves all of the slots, or is a replica. Fenced slots may already belong to
    /// another node, and a new primary may still be installing records.
    pub fn is_served(&self, node: &ClusterNode) -> bool {
        let served = node.served_slots();
        !self.is_primary()
            || self.slots.iter().flat_map(|range| range.slots()).all(|slot| served.contains(slot))
    }

    /// Whether the cluster has confirmed `node` since the start. Without that, it may have been
    /// replaced long ago without knowing it.
    pub fn is_confirmed(&self, node: &ClusterNode) -> bool {
        node.confirmed_at() >= Some(self.began)
    }

    fn review(&self, topology: &Topology) {
        let mut ranges = self.slots.iter().flat_map(|range| topology.slots.within(*range));
        let end = match Place::of(topology, self.node) {
            Err(NotHeld::Down | NotHeld::NoMember) => NotHeld::Down,
            Ok(place) if place.node_term != self.place.node_term => NotHeld::Down,
            place if place != Ok(self.place) => NotHeld::RoleChanged,
            _ if ranges.any(|(_, group)| group != Some(self.place.group)) => NotHeld::Moved,
            _ => return,
        };
        self.end.get_or_init(|| end);
    }
}

/// The holdings of the backups that are running. Only the cluster thread uses this.
#[derive(Default)]
pub struct Holdings(Mutex<Vec<Weak<Holding>>>);

impl Holdings {
    /// Begins a holding of those `wanted` slots that the node's group has. Dropping it ends it.
    pub fn begin(
        &self,
        node: &ClusterNode,
        wanted: &[SlotRange],
        now: Time,
    ) -> Result<Arc<Holding>, NotHeld> {
        let topology = node.topology().ok_or(NotHeld::NoMember)?;
        let holding = Arc::new(Holding::new(Arc::clone(topology), node.id(), wanted, now)?);
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&holding));
        Ok(holding)
    }

    /// Must see every topology that the node applies.
    pub(super) fn review(&self, topology: &Topology) {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.iter().filter_map(Weak::upgrade).for_each(|holding| holding.review(topology));
    }
}

#[cfg(test)]
mod tests {
    use ringcache_cluster::{ClusterId, Founder, Settings, VoterId, first_topology};

    use super::*;

    /// Two groups of a primary and a replica in sync.
    fn topology() -> Topology {
        let founder = |node: u64| Founder {
            node: NodeId(node),
            voter: VoterId(node),
            address: format!("host{node}:1").into(),
            client_port: 0,
            is_witness: false,
        };
        let founders: Vec<Founder> = (1..=4).map(founder).collect();
        let settings = Settings { replicas: 1, ..Settings::default() };
        let mut topology = first_topology(ClusterId(1), &founders, settings);
        topology.groups.iter_mut().for_each(|group| group.in_sync = group.replicas.clone());
        topology
    }

    /// The results for the first group's primary and replica, after a change and its reversal.
    fn after(change: impl Fn(&mut Topology)) -> Vec<Result<(), NotHeld>> {
        let (before, mut changed) = (Arc::new(topology()), topology());
        change(&mut changed);
        let results = before.groups[0].members().map(|node| {
            let holding = Holding::new(Arc::clone(&before), node, &[SlotRange::ALL], Time::ZERO)?;
            assert_eq!(holding.slots, [SlotRange { first: 0, count: 8192 }]);
            holding.review(&changed);
            holding.review(&before);
            holding.check()
        });
        results.collect()
    }

    #[test]
    fn a_holding_ends_with_the_first_topology_that_takes_records_away() {
        use NotHeld::{Down, Moved, RoleChanged};
        let slot = |first| SlotRange { first, count: 1 };
        assert_eq!(after(|it| it.slots.assign(slot(9000), Some(it.groups[0].id))), [Ok(()); 2]);
        assert_eq!(after(|it| it.slots.assign(slot(8191), Some(it.groups[1].id))), [Err(Moved); 2]);
        assert_eq!(after(|it| it.groups[0].term += 1), [Ok(()), Err(RoleChanged)]);
        assert_eq!(after(|it| it.groups[0].in_sync.clear()), [Ok(()), Err(RoleChanged)]);
        assert_eq!(after(|it| drop(it.groups.remove(0))), [Err(RoleChanged); 2]);
        assert_eq!(after(|it| it.nodes.iter_mut().for_each(|node| node.term += 2)), [Err(Down); 2]);
        let swap = |it: &mut Topology| {
            let group = &mut it.groups[0];
            let former = std::mem::replace(&mut group.primary, group.replicas.pop_first().unwrap());
            (group.replicas, group.in_sync) = ([former].into(), [former].into());
        };
        assert_eq!(after(swap), [Err(RoleChanged); 2]);
    }

    #[test]
    fn a_replica_that_is_not_in_sync_holds_nothing() {
        let mut topology = topology();
        let replica = topology.groups[0].in_sync.pop_first().unwrap();
        assert_eq!(Place::of(&topology, replica), Err(NotHeld::NotInSync));
    }
}
