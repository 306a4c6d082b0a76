//! The nodes, groups and slots of a cluster, reduced to what the page and `ringctl top` show.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// A cluster as one node sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ClusterLayout {
    /// The cluster's ID, in hexadecimal digits.
    pub id: String,
    /// The epoch of the topology.
    pub epoch: u64,
    /// Whether the voters, or etcd, can change the topology.
    pub has_majority: bool,
    /// Replicas that each group should have.
    pub replicas: u8,
    /// All processes. An address appears twice for a moment after a restart.
    #[serde(skip)]
    pub members: Vec<MemberLayout>,
    /// All slots, in order.
    pub ranges: Vec<OwnedSlots>,
    /// Moves in progress.
    pub moves: Vec<SlotMove>,
    /// Slots that grant no locks at the moment. `None` if locks are off, and from older nodes.
    pub quiet_slots: Option<u16>,
    /// What only events need.
    #[serde(skip)]
    pub record: LayoutRecord,
}

/// The parts of a topology that the page does not show, but whose changes are events.
#[derive(Clone, Debug, Default)]
pub struct LayoutRecord {
    /// The cluster's format.
    pub format: u16,
    /// The values of the settings, by name.
    pub settings: BTreeMap<String, String>,
    /// Their term.
    pub settings_term: u64,
    /// The term of the former settings, and who has changed them.
    pub author: Option<(u64, String)>,
    /// The addresses of the voters.
    pub voters: BTreeSet<String>,
    /// The last epoch in which slots lost their records, unless the cluster does not record that.
    pub last_loss: Option<u64>,
    /// The last epoch of a failover that may have lost writes.
    pub last_takeover: u64,
    /// The live nodes that the clients' list names, with `--client-hashing`.
    pub listed: BTreeSet<u64>,
    /// The nodes of releases that do not evict the keys of missed writes.
    pub outdated: BTreeSet<u64>,
}

/// A node of a cluster.
#[derive(Clone, Debug, Default)]
pub struct MemberLayout {
    /// ID of the process.
    pub id: u64,
    /// Its replication port.
    pub address: String,
    /// Its role.
    pub role: ShownRole,
    /// Its group, if it is a primary or a replica.
    pub group: Option<u16>,
    /// Its `--zone`.
    pub zone: Option<String>,
    /// Whether the topology has it as up. Events follow this.
    pub is_up: bool,
    /// Its state by the verdict, which is current even if the topology cannot change.
    pub condition: MemberCondition,
    /// Whether it is a replica that may take over.
    pub is_in_sync: bool,
    /// Whether it was already down when the roles of its group last changed.
    pub has_failed: bool,
    /// Whether it is down because it was stopped.
    pub has_exited: bool,
    /// Whether it was a primary when it went down.
    pub was_primary: bool,
    /// The process whose records it has taken over at its start.
    pub resumed: Option<u64>,
    /// The requests per second in its last heartbeat.
    pub requests: u64,
    /// The size of its records in that heartbeat.
    pub record_bytes: u64,
}

/// What the verdict says about a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemberCondition {
    /// It does its work.
    #[default]
    Working,
    /// It is a primary that runs, but its reads or writes fail.
    NotServing,
    /// Its workers are blocked.
    Blocked,
    /// It does not answer.
    Down,
}

/// The role of a node, with or without a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "docs/concepts.md and docs/replication.md define the roles")]
pub enum ShownRole {
    #[default]
    Standalone,
    Primary,
    Peer,
    Replica,
    Spare,
    Witness,
    Proxy,
    /// A role of a newer version.
    #[serde(other)]
    Unknown,
}

impl ShownRole {
    /// The name in lower case.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// Consecutive slots with the same owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedSlots {
    /// The first slot.
    pub first: u16,
    /// The number of slots.
    pub count: u16,
    /// Their group, if they have one.
    pub group: Option<u16>,
}

/// Slots whose records are being copied to another group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SlotMove {
    /// Number of the hand-over.
    pub number: u64,
    /// The first slot.
    pub first: u16,
    /// The number of slots.
    pub count: u16,
    /// The group that owns them.
    pub from: u16,
    /// The group that receives them.
    pub to: u16,
    /// The progress of the copy. Only voters know it.
    pub progress: Option<MoveProgress>,
}

/// The progress of a move.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct MoveProgress {
    /// Bytes that have arrived.
    pub received_bytes: u64,
    /// The estimated total, at least `received_bytes`.
    pub expected_bytes: u64,
    /// The average since the start.
    pub bytes_per_second: u64,
    /// Remaining time at this rate. `None` in the first second, and before the first bytes.
    pub seconds_left: Option<u64>,
}

impl MoveProgress {
    /// The progress of a move that has lasted for `seconds`.
    pub fn new(received_bytes: u64, expected_bytes: u64, seconds: f64) -> Self {
        let expected_bytes = expected_bytes.max(received_bytes);
        let rate = (received_bytes as f64 / seconds.max(0.1)) as u64;
        let seconds_left =
            (rate > 0 && seconds >= 1.0).then(|| (expected_bytes - received_bytes).div_ceil(rate));
        Self { received_bytes, expected_bytes, bytes_per_second: rate, seconds_left }
    }
}

impl ClusterLayout {
    /// The process with this ID.
    pub fn member(&self, id: u64) -> Option<&MemberLayout> {
        self.members.iter().find(|member| member.id == id)
    }

    /// The primary of each group.
    pub fn primaries(&self) -> BTreeMap<u16, &MemberLayout> {
        let primaries = self.members.iter().filter(|member| member.role == ShownRole::Primary);
        primaries.filter_map(|member| Some((member.group?, member))).collect()
    }

    /// The number of slots of a group, or of those without one.
    pub fn slots_of(&self, group: Option<u16>) -> u16 {
        self.ranges.iter().filter(|range| range.group == group).map(|range| range.count).sum()
    }

    /// The owner of each slot.
    pub(crate) fn owners(&self) -> impl Iterator<Item = Option<u16>> {
        self.ranges.iter().flat_map(|range| std::iter::repeat_n(range.group, range.count.into()))
    }
}
