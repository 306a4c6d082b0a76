//! The routing table of a cluster: an immutable snapshot that workers read without a lock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::limits::FOUNDERS_MAX;
use ringcache_cluster::locks::LockView;
use ringcache_cluster::reads::{ReadRules, holders_in};
use ringcache_cluster::{
    Address, ClusterId, Group, Member, NodeId, SlotRange, Topology, Transfer, WithoutMajority,
};
use ringcache_engine::limits::SLOTS;
use ringcache_engine::{Slot, SlotSet};

/// Marks a slot of this node.
const HERE: u16 = u16::MAX;
/// Marks a slot that no node serves at the moment.
const UNKNOWN: u16 = u16::MAX - 1;
/// Marks a slot whose primary has failed and has no replica in sync.
const LOST: u16 = u16::MAX - 2;

/// Maps each slot to the node that serves it.
#[derive(PartialEq, Eq)]
pub struct Routes {
    /// The cluster, once this node has a topology.
    pub cluster: Option<ClusterId>,
    /// Epoch of the topology.
    pub epoch: u64,
    /// The slots that this node serves.
    pub served: SlotSet,
    /// The served slots whose missing keys are read from `warm_from`.
    pub warmed: SlotSet,
    /// The servers of the setting `warm-from`. Empty if this node has no slots to warm.
    pub warm_from: Arc<[Address]>,
    /// The rules and the state of locks. `None`: locks are off.
    pub locks: Option<LockView>,
    /// The setting `lock-prefix`.
    pub lock_prefixes: Vec<String>,
    /// Whether this node serves all slots of its group, that is, no hand-over has fenced any.
    pub is_whole: bool,
    /// Whether reads of [`Destination::Lost`] are misses, as they are when one memcached of a fleet
    /// fails. They are errors in `stop` mode, and while the records are expected to return.
    pub hides_losses: bool,
    /// The rules for reads. `None`: other nodes may know no checks.
    pub reads: Option<ReadRules>,
    /// Whether this node is a `--proxy`.
    pub is_proxy: bool,
    /// Whether the keys had other slots before the first routes, because the proxy did not know the
    /// cluster's `--client-hashing`.
    pub has_late_rule: bool,
    /// The setting `command-wait`, unless it has its default.
    pub command_wait: Option<Duration>,
    /// Whether no reply may leave after the lease has ended: in `stop` mode.
    pub is_strict: bool,
    /// Whether a failover can lose acknowledged writes.
    pub is_lossy: bool,
    /// The last epoch in which such a failover has happened. In `semi-sync` mode, the topology
    /// records no failovers, although they can lose writes in doubt. This is then the last epoch in
    /// which any group has changed.
    pub last_takeover: u64,
    /// Whether a failover may be held up: a primary is down, or this proxy reaches no quorum.
    pub delays_failovers: bool,
    /// Changes whenever the node begins or ceases to be out of touch with its cluster.
    pub lapses: u64,
    /// Whether the node refuses clients, because it can serve no key.
    pub refuses_clients: bool,
    /// The slots of which this node may answer reads as a replica.
    pub readable: SlotSet,
    /// The primary of these slots.
    pub followed: Option<SlotOwner>,
    /// The topology, for proxies.
    pub topology: Option<Arc<Topology>>,
    /// Other nodes that serve slots, and the replicas from which this node reads.
    pub owners: Vec<SlotOwner>,
    /// The index of each of them.
    owner_indexes: BTreeMap<NodeId, u16>,
    /// In a large cluster, the other nodes that may soon serve slots, sorted by ID. Workers connect
    /// to them in advance, because thousands of handshakes would delay a failover.
    pub successors: Vec<SlotOwner>,
    /// All nodes that are up.
    pub live: BTreeSet<NodeId>,
    /// One slot of each group that owns any, whether or not a node serves it at the moment.
    pub group_slots: Vec<Slot>,
    /// By slot: index of its owner, or one of the marks.
    destinations: Box<[u16]>,
    /// By slot: the member of its group in this zone, or else its primary. May be empty.
    near: Box<[u16]>,
    /// The reply to `config get cluster`.
    pub node_list: Vec<u8>,
}

/// Another node that serves slots, or answers reads as their replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotOwner {
    /// The node's ID.
    pub node: NodeId,
    /// Its replication port.
    pub address: Address,
    /// Whether it is the primary of its slots.
    pub is_primary: bool,
    /// Whether it is in another zone.
    pub is_far: bool,
}

impl SlotOwner {
    fn of(member: &Member, group: &Group, zone: Option<&str>) -> Self {
        Self {
            node: member.id,
            address: member.address.clone(),
            is_primary: member.id == group.primary,
            is_far: member.fields.zone().zip(zone).is_some_and(|(other, own)| other != own),
        }
    }
}

/// Where a command for a slot must be executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination<'r> {
    /// On this node.
    Here,
    /// On another node.
    Node(&'r SlotOwner),
    /// No node at the moment, but one is about to take over.
    Unknown,
    /// No node for several seconds: the primary has failed and has no replica in sync.
    Lost,
}

impl Default for Routes {
    /// The routes of a node without a cluster: no node serves any slot.
    fn default() -> Self {
        let destinations = vec![UNKNOWN; SLOTS].into();
        Self {
            cluster: None,
            epoch: 0,
            served: SlotSet::default(),
            warmed: SlotSet::default(),
            warm_from: Arc::default(),
            locks: None,
            lock_prefixes: Vec::new(),
            is_whole: true,
            hides_losses: false,
            reads: None,
            is_proxy: false,
            has_late_rule: false,
            command_wait: None,
            is_strict: false,
            is_lossy: false,
            last_takeover: 0,
            delays_failovers: false,
            lapses: 0,
            refuses_clients: false,
            readable: SlotSet::default(),
            followed: None,
            topology: None,
            owners: Vec::new(),
            owner_indexes: BTreeMap::new(),
            successors: Vec::new(),
            live: BTreeSet::new(),
            group_slots: Vec::new(),
            destinations,
            near: Box::default(),
            node_list: Vec::new(),
        }
    }
}

impl Routes {
    /// Computes the routes of the node `me`. `serves` returns whether the node currently serves a
    /// slot that the topology assigns to it.
    pub fn of(topology: &Topology, me: NodeId, serves: impl Fn(u16) -> bool) -> Self {
        let zone = topology.node(me).and_then(|member| member.fields.zone());
        Self::in_zone(topology, (me, zone), serves)
    }

    /// Like [`Routes::of`], for a node that need not be a member.
    pub fn in_zone(
        topology: &Topology,
        (me, zone): (NodeId, Option<&str>),
        serves: impl Fn(u16) -> bool,
    ) -> Self {
        let mut routes =
            Self { cluster: Some(topology.cluster), epoch: topology.epoch, ..Self::default() };
        routes.live.extend(topology.nodes.iter().filter(|node| node.is_up).map(|node| node.id));
        let is_awaited = |group: &Group| {
            topology.node(group.primary).is_some_and(|it| !it.is_up && it.fields.keeps_records())
        };
        routes.hides_losses = topology.settings.replicas == 0
            && topology.settings.without_majority == WithoutMajority::Serve
            && !topology.groups.iter().any(is_awaited);
        let mut groups = BTreeSet::new();
        for (range, group) in topology.slots.ranges() {
            let group = group.and_then(|group| topology.group(group));
            if group.is_some_and(|group| groups.insert(group.id)) {
                routes.group_slots.extend(range.slots().next().map(Slot));
            }
            let primary = group.and_then(|group| topology.node(group.primary));
            let can_recover =
                group.is_none_or(|group| group.in_sync.iter().any(|node| topology.is_up(*node)));
            let destination = match primary.zip(group) {
                Some((node, _)) if node.id == me => HERE,
                Some((node, group)) if node.is_up => routes.add(SlotOwner::of(node, group, zone)),
                _ if can_recover => UNKNOWN,
                _ => LOST,
            };
            routes.destinations[range.first.into()..range.end().into()].fill(destination);
            for slot in range.slots().take_while(|_| destination == HERE) {
                if serves(slot) {
                    routes.served.insert(Slot(slot));
                } else {
                    routes.destinations[usize::from(slot)] = UNKNOWN;
                    routes.is_whole = false;
                }
            }
        }
        routes.lock_prefixes = topology.settings.fields.lock_prefixes();
        routes.reads = ReadRules::of(topology);
        routes.command_wait = topology.settings.fields.command_wait();
        routes.is_strict = topology.settings.without_majority == WithoutMajority::Stop;
        routes.note_failovers(topology);
        if let Some(rules) = routes.reads.filter(|rules| !rules.lag.is_zero() || zone.is_some()) {
            routes.choose_replicas(topology, &rules, (me, zone));
        }
        if topology.nodes.len() > FOUNDERS_MAX {
            routes.find_successors(topology, (me, zone));
        }
        routes
    }

    fn note_failovers(&mut self, topology: &Topology) {
        let Topology { settings, groups, fields, .. } = topology;
        self.is_lossy = !settings.is_semi_sync && settings.replicas > 0;
        self.last_takeover = if settings.is_semi_sync {
            groups.iter().map(|group| group.term).max().unwrap_or_default()
        } else {
            fields.last_takeover()
        };
        self.delays_failovers = groups.iter().any(|group| !topology.is_up(group.primary));
    }

    /// Lets the commands for these slots wait.
    pub fn withhold(&mut self, ranges: &[SlotRange]) {
        if ranges.is_empty() {
            return;
        }
        self.served = SlotSet::default();
        for (slot, destination) in (0..).zip(&mut self.destinations) {
            if *destination != LOST && ranges.iter().any(|range| range.contains(slot)) {
                *destination = UNKNOWN;
            } else if *destination == HERE {
                self.served.insert(Slot(slot));
            }
        }
        self.is_whole = false;
        self.near = Box::default();
        self.readable = SlotSet::default();
    }

    /// Successors are the replicas that are in sync, and the targets of moves.
    fn find_successors(&mut self, topology: &Topology, (me, zone): (NodeId, Option<&str>)) {
        let groups = topology.groups.iter();
        let replicas = groups.flat_map(|group| group.in_sync.iter().map(move |it| (*it, group)));
        let targets = topology.handovers.iter().filter_map(|handover| match handover.transfer {
            Transfer::Slots { target, .. } => topology.group(target).map(|it| (it.primary, it)),
            Transfer::Role { .. } => None,
        });
        let all: BTreeMap<NodeId, &Group> = replicas.chain(targets).collect();
        let new = all.into_iter().filter(|(node, _)| *node != me && self.index_of(*node).is_none());
        let owners = new.filter_map(|(node, group)| {
            topology.node(node).filter(|it| it.is_up).map(|it| SlotOwner::of(it, group, zone))
        });
        self.successors = owners.collect();
    }

    /// Whether a connection to this node is in use, or may be soon.
    pub fn needs_link(&self, node: NodeId) -> bool {
        self.index_of(node).is_some()
            || self.successors.binary_search_by_key(&node, |successor| successor.node).is_ok()
    }

    /// Spreads the reads of each group over its members in this zone. Each node chooses another one
    /// for a slot, so that a hot key reaches all of them.
    fn choose_replicas(
        &mut self,
        topology: &Topology,
        rules: &ReadRules,
        (me, zone): (NodeId, Option<&str>),
    ) {
        self.near = self.destinations.clone();
        for (range, group) in topology.slots.ranges() {
            let Destination::Node(primary) = self.destination(Slot(range.first)) else { continue };
            let Some(group) = group.and_then(|group| topology.group(group)) else { continue };
            if rules.lag.is_zero() && !primary.is_far {
                continue;
            }
            let members = holders_in(topology, group, zone);
            if members.iter().any(|member| member.id == me) {
                if rules.is_readable(topology, group, me) {
                    self.followed = Some(primary.clone());
                    range.slots().for_each(|slot| self.readable.insert(Slot(slot)));
                }
                self.near[range.first.into()..range.end().into()].fill(HERE);
                continue;
            }
            let owners = members.iter().map(|member| SlotOwner::of(member, group, zone));
            let indexes: Vec<u16> = owners.map(|owner| self.add(owner)).collect();
            for slot in range.slots().map(usize::from).filter(|_| !indexes.is_empty()) {
                self.near[slot] = indexes[(slot + (me.0 >> 8) as u16 as usize) % indexes.len()];
            }
        }
    }

    /// The index in `owners` of another node in this zone that is a replica of a slot.
    #[inline]
    pub fn replica_index(&self, slot: Slot) -> Option<usize> {
        let near = self.near.get(usize::from(slot.0)).map(|near| usize::from(*near));
        near.filter(|near| *near != self.owner_index(slot) && *near != usize::from(HERE))
    }

    /// Whether the primary of a slot is in another zone, while a replica is in this one. Without a
    /// [`Routes::replica_index`], that replica is this node.
    pub fn has_nearer_holder(&self, slot: Slot) -> bool {
        let (near, primary) = (self.near.get(usize::from(slot.0)), self.owner_index(slot));
        near.is_some_and(|near| usize::from(*near) != primary) && self.owners[primary].is_far
    }

    /// Whether a key is a lock.
    #[inline]
    pub fn is_lock(&self, key: &[u8]) -> bool {
        self.lock_prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
    }

    /// The number of slots whose commands fail at once.
    pub fn lost_slots(&self) -> u16 {
        self.destinations.iter().filter(|destination| **destination == LOST).count() as u16
    }

    /// The index in `owners` of the node that serves a slot. Without one, it is beyond their end.
    #[inline]
    pub fn owner_index(&self, slot: Slot) -> usize {
        self.destinations[usize::from(slot.0)].into()
    }

    /// Reads missing keys from `servers`, in the slots that `is_warmable` accepts.
    pub fn warm(&mut self, servers: Vec<Address>, is_warmable: impl Fn(u16) -> bool) {
        if !servers.is_empty() {
            let slots = (0..SLOTS as u16).filter(|slot| is_warmable(*slot));
            slots.for_each(|slot| self.warmed.insert(Slot(slot)));
            self.warm_from = servers.into();
        }
    }

    fn add(&mut self, owner: SlotOwner) -> u16 {
        *self.owner_indexes.entry(owner.node).or_insert_with(|| {
            self.owners.push(owner);
            self.owners.len() as u16 - 1
        })
    }

    /// The index of a node in `owners`.
    pub fn index_of(&self, node: NodeId) -> Option<usize> {
        self.owner_indexes.get(&node).map(|index| usize::from(*index))
    }

    /// Where a command for this slot must be executed.
    #[inline]
    pub fn destination(&self, slot: Slot) -> Destination<'_> {
        match self.destinations[usize::from(slot.0)] {
            HERE => Destination::Here,
            UNKNOWN => Destination::Unknown,
            LOST => Destination::Lost,
            owner => Destination::Node(&self.owners[usize::from(owner)]),
        }
    }
}

#[cfg(test)]
mod tests {
    use ringcache_cluster::{
        ClusterId, Founder, Group, GroupId, Member, NodeId, Settings, SlotRange, VoterId,
        first_topology,
    };
    use ringcache_engine::Slot;

    use super::{Destination, Routes, SlotOwner};

    fn founder(node: u64) -> Founder {
        Founder {
            node: NodeId(node),
            voter: VoterId(node),
            address: format!("host{node}:1").into(),
            client_port: 0,
            is_witness: false,
        }
    }

    #[test]
    fn each_of_a_thousand_primaries_gets_its_slots() {
        let mut topology = first_topology(ClusterId(1), &[founder(0)], Settings::default());
        for number in 1..1024 {
            let (id, primary) = (GroupId(number), NodeId(number.into()));
            let (member, group) = (topology.nodes[0].clone(), topology.groups[0].clone());
            topology.nodes.push(Member { id: primary, number, ..member });
            topology.groups.push(Group { id, primary, ..group });
            topology.slots.assign(SlotRange { first: 16 * number, count: 16 }, Some(id));
        }
        let routes = Routes::of(&topology, NodeId(0), |_| true);
        for slot in 16..16384 {
            let is_right = |owner: &SlotOwner| owner.node.0 == u64::from(slot / 16);
            assert!(
                matches!(routes.destination(Slot(slot)), Destination::Node(it) if is_right(it))
            );
        }
        assert_eq!(routes.group_slots.len(), 1024);
    }

    #[test]
    fn only_a_large_cluster_has_successors() {
        let founders: Vec<Founder> = (0..64).map(founder).collect();
        let settings = Settings { replicas: 1, ..Settings::default() };
        let mut topology = first_topology(ClusterId(1), &founders, settings);
        let replicas: Vec<NodeId> =
            topology.groups.iter().flat_map(|group| group.in_sync.clone()).collect();
        assert!(Routes::of(&topology, replicas[0], |_| true).successors.is_empty());
        let newcomer = Member { id: NodeId(64), number: 64, ..topology.nodes[0].clone() };
        topology.nodes.push(newcomer);
        topology.nodes.iter_mut().for_each(|node| node.is_up = node.id != replicas[1]);
        topology.groups[2].in_sync.clear();
        let routes = Routes::of(&topology, replicas[0], |_| true);
        assert_eq!(routes.successors.len(), 29);
        assert!(replicas[3..].iter().all(|replica| routes.needs_link(*replica)));
        assert!(!replicas[..3].iter().chain([&NodeId(64)]).any(|node| routes.needs_link(*node)));
    }

    #[test]
    fn every_slot_has_a_destination() {
        let founders: Vec<Founder> = (1..=4).map(founder).collect();
        let settings = Settings { replicas: 1, ..Settings::default() };
        let mut topology = first_topology(ClusterId(1), &founders, settings);
        let [mine, other] = [0, 1].map(|at| topology.groups[at].clone());
        let routes = Routes::of(&topology, mine.primary, |slot| slot != 5);
        assert_eq!((routes.served.len(), routes.is_whole), (8191, false));
        assert_eq!(routes.destination(Slot(0)), Destination::Here);
        assert_eq!(routes.destination(Slot(5)), Destination::Unknown, "it is fenced");
        let last = routes.destination(Slot(16383));
        assert!(matches!(last, Destination::Node(owner) if owner.node == other.primary));
        let group_slots = routes.group_slots.clone();
        assert_eq!(group_slots.len(), 2);
        topology
            .nodes
            .iter_mut()
            .filter(|node| node.id == other.primary)
            .for_each(|node| node.is_up = false);
        let routes = Routes::of(&topology, mine.primary, |_| true);
        assert_eq!(routes.destination(Slot(16383)), Destination::Unknown, "its replica takes over");
        topology.groups[1].in_sync.clear();
        let routes = Routes::of(&topology, mine.primary, |_| true);
        assert_eq!(routes.destination(Slot(16383)), Destination::Lost);
        assert_eq!(routes.group_slots, group_slots, "a group without a node still owns its slots");
    }
}
