//! The topology record: which node serves which slots (section 4 of docs/internals/cluster.md). It
//! changes only as a whole, by compare-and-set.

mod indexed;
mod placement;
mod slots;

use std::collections::BTreeSet;
use std::time::Duration;

pub use indexed::IndexedList;
use indexed::{ListEntry, ListKey};
pub use placement::{Placement, SlotPin};
pub use slots::{SlotMap, SlotRange};

use crate::format::{MemberFields, OptionalFields, SettingFields, TopologyFields};
use crate::ids::{Address, ClusterId, Epoch, GroupId, NodeId, VoterId};

/// Bounds of a topology.
pub mod limits {
    /// Parts of the key space.
    pub const SLOTS: u16 = 16384;
    /// Nodes of a cluster that are up.
    pub const NODES_MAX: usize = 1024;
    /// The same with an external store, which every node may read ten times a second.
    pub const STORE_NODES_MAX: usize = 256;
    /// Nodes that form a cluster, and nodes of a cluster before format 4.
    pub const FOUNDERS_MAX: usize = 64;
    /// From this size on, voting is too much work for a node that also has clients.
    pub const WITNESSES_ADVISED_FROM: usize = 257;
    /// Voters of a cluster.
    pub const VOTERS_MAX: usize = 5;
    /// Ranges of pinned slots. Half of them are reserved for operators.
    pub const PINS_MAX: usize = 250;
    /// Busy slots that a node names in its report.
    pub const HOT_SLOTS_MAX: usize = 16;
    /// Bytes of an address: the longest host name, a colon and a port.
    pub const ADDRESS_BYTES_MAX: usize = 259;
    /// Highest valid epoch. It is never reached, and low enough that arithmetic cannot overflow.
    pub const EPOCH_MAX: u64 = 1 << 48;

    /// Entries in each list of a topology. A restarted node is listed twice for a while.
    pub const fn entries_max(format: u16) -> usize {
        if format < crate::format::LARGE { FOUNDERS_MAX } else { 2 * NODES_MAX }
    }

    /// Bytes of an encoded topology in a format.
    pub const fn topology_bytes_max(format: u16) -> usize {
        if format < crate::format::WIDE { 64 << 10 } else { 1 << 20 }
    }
}

/// The record that the nodes of a cluster agree on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    /// Number of this topology.
    pub epoch: Epoch,
    /// The cluster that this topology describes.
    pub cluster: ClusterId,
    /// The format of this topology, and of the messages of all nodes that have it.
    pub format: u16,
    /// Where this topology is stored.
    pub control_plane: ControlPlane,
    /// The operators' settings for the whole cluster.
    pub settings: Settings,
    /// Drained nodes and pinned slots.
    pub placement: Placement,
    /// Epoch in which the settings or the placement last changed.
    pub settings_term: Epoch,
    /// The voters that decide on the **next** topology.
    pub voters: Vec<VoterEntry>,
    /// Epoch in which the set of voters last changed.
    pub voters_term: Epoch,
    /// The voter that plans changes.
    pub leader: VoterId,
    /// All nodes, also those that are down.
    pub nodes: IndexedList<Member>,
    /// All groups. A node belongs to one at most; a node without a group is a spare.
    pub groups: IndexedList<Group>,
    /// The group of each slot.
    pub slots: SlotMap,
    /// Transfers that have begun and have neither been committed nor cancelled.
    pub handovers: Vec<Handover>,
    /// The generation of tokens, quiet slots, and fields of later versions.
    pub fields: TopologyFields,
}

/// The system that stores the topology and orders its changes (section 11).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ControlPlane {
    /// The voters, which are a Paxos register.
    #[default]
    Register,
    /// An external store, such as etcd. The voters only watch the nodes and provide the leader.
    Store,
}

/// Settings of the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Replicas of each group.
    pub replicas: u8,
    /// Whether a write is acknowledged only when every in-sync replica has it (`semi-sync`).
    pub is_semi_sync: bool,
    /// In-sync replicas without which a primary refuses writes.
    pub min_replicas: u8,
    /// The behaviour of a node when no majority of voters answers it.
    pub without_majority: WithoutMajority,
    /// Shortens the times after which a silent voter is replaced, and no longer counts.
    pub voter_timeout: Duration,
    /// A node without a role is removed after it was down for this time.
    pub removal_timeout: Duration,
    /// A hand-over that copies no data is cancelled after this time.
    pub copy_timeout: Duration,
    /// A node is up for this time before slots or roles move to it to balance the cluster.
    pub settling_time: Duration,
    /// Which slots move without a command of an operator.
    pub balance: Balancing,
    /// Rate limit for the slots that a primary receives, in megabytes per second. 0 means no limit.
    pub move_rate: u64,
    /// Settings of later versions.
    pub fields: SettingFields,
}

impl Settings {
    /// The oldest format that can hold these settings.
    pub fn format_needed(&self) -> u16 {
        let fields = &self.fields;
        let needs_reads = fields.has_read_settings() || fields.site().is_some();
        match fields.slot_rule() {
            Some(_) => crate::format::HASHING,
            None if needs_reads => crate::format::READS,
            None => fields.format_needed(),
        }
    }

    /// What decides the shares of the groups. The clients' list leaves nothing to decide.
    pub(crate) fn sharing(&self) -> Balancing {
        if self.fields.slot_rule().is_some() { Balancing::Off } else { self.balance }
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            replicas: 0,
            is_semi_sync: false,
            min_replicas: 0,
            without_majority: WithoutMajority::Serve,
            voter_timeout: Duration::from_secs(60),
            removal_timeout: Duration::from_secs(600),
            copy_timeout: Duration::from_secs(30),
            settling_time: Duration::from_secs(10),
            balance: Balancing::Load,
            move_rate: 0,
            fields: OptionalFields::default(),
        }
    }
}

/// Which slots the leader moves without a command of an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Balancing {
    /// Only slots without a group.
    Off,
    /// Each group gets slots in proportion to its memory.
    Memory,
    /// In addition, hot slots move from busy groups to idle ones.
    Load,
}

/// The behaviour of a node when no majority of voters answers it (section 2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WithoutMajority {
    /// It serves its slots until it learns of a newer topology. Its clients may read old values.
    Serve,
    /// It stops when its lease expires, so that no client ever reads an old value.
    Stop,
}

/// A voter and the node that it runs on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoterEntry {
    /// Id in the voter file.
    pub id: VoterId,
    /// Address of the node that has the file.
    pub address: Address,
    /// Fields of later versions.
    pub fields: OptionalFields,
}

impl VoterEntry {
    /// An entry without optional fields.
    pub fn new(id: VoterId, address: Address) -> Self {
        Self { id, address, fields: OptionalFields::default() }
    }
}

/// A node as the topology shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Id of the process.
    pub id: NodeId,
    /// Where other nodes reach it.
    pub address: Address,
    /// Port for clients on the same host, or 0 if it has none.
    pub client_port: u16,
    /// Smallest number that no other node had when this one was added. Not part of
    /// versions yet.
    pub number: u16,
    /// Whether the node votes but never holds data.
    pub is_witness: bool,
    /// False after a majority of voters has reported the node as silent, or after it has exited.
    pub is_up: bool,
    /// Epoch in which `is_up` last changed.
    pub term: Epoch,
    /// Its zone, its machine and more. Format 2 omits them.
    pub fields: MemberFields,
}

impl ListEntry for Member {
    fn keys(&self) -> impl Iterator<Item = ListKey> {
        [ListKey::Node(self.id)].into_iter()
    }
}

/// A primary and its replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// Number of the group.
    pub id: GroupId,
    /// The node that serves the group's slots.
    pub primary: NodeId,
    /// All other nodes of the group.
    pub replicas: BTreeSet<NodeId>,
    /// The replicas that may become primary.
    pub in_sync: BTreeSet<NodeId>,
    /// Epoch in which the primary or the in-sync set last changed, or a replica was removed.
    pub term: Epoch,
}

impl Group {
    /// Whether the node is the primary or a replica of this group.
    pub fn contains(&self, node: NodeId) -> bool {
        self.primary == node || self.replicas.contains(&node)
    }

    /// The primary and the replicas.
    pub fn members(&self) -> impl Iterator<Item = NodeId> + Clone {
        [self.primary].into_iter().chain(self.replicas.iter().copied())
    }
}

impl ListEntry for Group {
    fn keys(&self) -> impl Iterator<Item = ListKey> {
        self.members().map(ListKey::Node).chain([ListKey::Group(Some(self.id))])
    }
}

/// A planned transfer of slots or of a primary's role (section 7).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handover {
    /// Identifies the hand-over. No number is used twice.
    pub number: u64,
    /// The slots or the role that it transfers.
    pub transfer: Transfer,
}

/// The object of a hand-over: slots or a primary's role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Transfer {
    /// Slots of one group, or slots without a group, to another group.
    Slots {
        /// Consecutive slots with the same owner.
        range: SlotRange,
        /// The group that owns them until the hand-over is committed.
        source: Option<GroupId>,
        /// The group that receives them.
        target: GroupId,
        /// The hand-over is cancelled when this no longer applies.
        reason: MoveReason,
    },
    /// The primary's role to an in-sync replica of the same group.
    Role {
        /// The group whose primary changes.
        group: GroupId,
        /// The next primary.
        target: NodeId,
    },
}

/// Why slots move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveReason {
    /// The target has less than its share.
    Share,
    /// The primary of the source is drained.
    Drain,
    /// They are pinned to the target.
    Pin,
}

/// One attempt at a hand-over. A fence or a "ready" report that names it is void as soon as the
/// topology shows other values, for example after a failover in one of the groups (section 7).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HandoverToken {
    /// Number of the hand-over.
    pub number: u64,
    /// Term of the source group, or 0 if the slots have none.
    pub source_term: Epoch,
    /// Term of the target group.
    pub target_term: Epoch,
}

impl Topology {
    /// The last epoch in which slots lost their records, or 0. `None` if an older leader may have
    /// left a loss unrecorded. Older nodes are recognized by their missing memory size.
    pub fn last_loss(&self) -> Option<Epoch> {
        let is_recorded = self.nodes.iter().all(|node| node.fields.memory_bytes().is_some());
        is_recorded.then(|| self.fields.last_loss().unwrap_or(0))
    }

    /// How many nodes may be up in a format.
    pub fn nodes_max_in(&self, format: u16) -> usize {
        match self.control_plane {
            _ if format < crate::format::LARGE => limits::FOUNDERS_MAX,
            ControlPlane::Register => limits::NODES_MAX,
            ControlPlane::Store => limits::STORE_NODES_MAX,
        }
    }

    /// The number of nodes that are up.
    pub fn up_count(&self) -> usize {
        self.nodes.iter().filter(|node| node.is_up).count()
    }

    /// The entry of a node.
    pub fn node(&self, id: NodeId) -> Option<&Member> {
        self.nodes.find(ListKey::Node(id))
    }

    /// The position of a node in `nodes`.
    pub(crate) fn position(&self, id: NodeId) -> Option<usize> {
        self.nodes.positions(ListKey::Node(id)).next()
    }

    /// Whether the node is known and marked as up.
    pub fn is_up(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|node| node.is_up)
    }

    /// Whether a member that was stopped with the cluster is still up, or still a primary.
    pub fn is_stopped(&self) -> bool {
        let mut stopped = self.nodes.iter().filter(|node| node.fields.is_stopped());
        stopped.any(|node| node.is_up || self.led_by(node.id).is_some())
    }

    /// Whether the node's roles and slots should move away.
    pub fn is_drained(&self, id: NodeId) -> bool {
        self.placement.drained.contains(&id)
    }

    /// Whether the group must give up its slots: its primary is drained, and so is every replica
    /// that could take over.
    pub fn is_leaving(&self, group: &Group) -> bool {
        group.in_sync.iter().chain([&group.primary]).all(|node| self.is_drained(*node))
    }

    /// Maps each slot to the group in whose share it counts: its owner, or [`SlotPin::home`] if it
    /// is pinned.
    pub fn homes(&self) -> SlotMap {
        let mut homes = self.slots.clone();
        self.placement.pins.iter().for_each(|pin| homes.assign(pin.range, Some(pin.home)));
        homes
    }

    /// The pinned slots that have not arrived yet, each range with its pin and its present owner.
    pub fn misplaced(&self) -> impl Iterator<Item = (SlotRange, &SlotPin, GroupId)> {
        let parts = self.placement.pins.iter().flat_map(|pin| {
            self.slots
                .within(pin.range)
                .filter_map(move |(range, owner)| Some((range, pin, owner?)))
        });
        parts.filter(|(_, pin, owner)| pin.group != *owner)
    }

    /// Whether the group must refuse writes, because too few replicas are up and in sync.
    pub fn lacks_replicas(&self, group: &Group) -> bool {
        let live = group.in_sync.iter().filter(|replica| self.is_up(**replica));
        live.count() < usize::from(self.settings.min_replicas)
    }

    /// The group with this number.
    pub fn group(&self, id: GroupId) -> Option<&Group> {
        self.groups.find(ListKey::Group(Some(id)))
    }

    /// The group that a node belongs to.
    pub fn group_of(&self, node: NodeId) -> Option<&Group> {
        self.groups.find(ListKey::Node(node))
    }

    /// The group whose primary the node is.
    pub fn led_by(&self, node: NodeId) -> Option<&Group> {
        self.group_of(node).filter(|group| group.primary == node)
    }

    /// The group that owns a slot.
    pub fn owner(&self, slot: u16) -> Option<&Group> {
        self.slots.owner(slot).and_then(|id| self.group(id))
    }

    /// The entry of a voter.
    pub fn voter(&self, id: VoterId) -> Option<&VoterEntry> {
        self.voters.iter().find(|voter| voter.id == id)
    }

    /// Whether `set` contains more than half of the voters. Others in the set don't count.
    pub fn is_majority(&self, set: &BTreeSet<VoterId>) -> bool {
        self.voters.iter().filter(|voter| set.contains(&voter.id)).count() > self.voters.len() / 2
    }

    /// The current attempt at a hand-over, or `None` if one of its groups no longer exists.
    pub fn token(&self, handover: &Handover) -> Option<HandoverToken> {
        let term = |id| self.group(id).map(|group| group.term);
        let (source_term, target_term) = match &handover.transfer {
            Transfer::Slots { source, target, .. } => {
                (source.map_or(Some(0), term)?, term(*target)?)
            }
            Transfer::Role { group, .. } => (term(*group)?, term(*group)?),
        };
        Some(HandoverToken { number: handover.number, source_term, target_term })
    }

    /// The hand-over that the token names, if this is still the current attempt.
    pub fn handover(&self, token: HandoverToken) -> Option<&Handover> {
        self.handovers.iter().find(|handover| self.token(handover) == Some(token))
    }
}
