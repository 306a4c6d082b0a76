//! The results of the commands about a cluster. Their JSON is a promise to users.
//!
//! They also decode the results of other versions: unknown fields are ignored, and a field that
//! older nodes lack is an `Option`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::Epoch;
use crate::settings::SettingValues;
use crate::topology::{Member, Topology};
use crate::verdict::VerdictStatus;

/// A cluster as one node sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged, expecting = "not the status of a cluster")]
pub enum ClusterStatus {
    /// The node has a topology.
    Formed(Box<FormedCluster>),
    /// The node has none yet.
    Unformed(Box<UnformedCluster>),
}

impl ClusterStatus {
    /// The details, if the cluster is formed.
    pub fn formed(&self) -> Option<&FormedCluster> {
        match self {
            Self::Formed(cluster) => Some(cluster),
            Self::Unformed(_) => None,
        }
    }

    /// Like [`ClusterStatus::formed`], by value.
    pub fn into_formed(self) -> Option<FormedCluster> {
        match self {
            Self::Formed(cluster) => Some(*cluster),
            Self::Unformed(_) => None,
        }
    }

    /// The cluster's health; `None` from older nodes.
    pub fn verdict(&self) -> Option<&VerdictStatus> {
        match self {
            Self::Formed(cluster) => cluster.verdict.as_ref(),
            Self::Unformed(cluster) => cluster.verdict.as_ref(),
        }
    }
}

/// The status of a node that waits for its cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UnformedCluster {
    /// Null, in place of the cluster's ID.
    pub cluster: (),
    /// What the node waits for.
    pub waits_for: Option<String>,
    /// `None` from older nodes.
    pub verdict: Option<VerdictStatus>,
}

/// The status of a formed cluster. Nodes are named by the address of their replication port.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FormedCluster {
    /// The cluster's ID in hexadecimal.
    pub cluster: String,
    /// `None` from older nodes.
    pub verdict: Option<VerdictStatus>,
    /// The epoch of the node's topology.
    pub epoch: Epoch,
    /// The voter that plans changes.
    pub leader: Option<String>,
    /// The format of the topology; `None` from older nodes.
    pub format: Option<u16>,
    /// The newest format of each node, where it is known. Only voters have this list.
    pub node_formats: Option<BTreeMap<String, Option<u16>>>,
    /// Whether the topology can change.
    pub has_majority: bool,
    /// Whether `cluster stop` is in force; `None` from older nodes.
    pub is_stopped: Option<bool>,
    /// The state of etcd as a clause, if it stores the topology.
    pub etcd: Option<String>,
    /// Why the cluster does not accept this node.
    pub rejected: Option<String>,
    /// The node that has answered, if it is a member.
    pub this_node: Option<String>,
    /// All settings.
    pub settings: SettingValues,
    /// `--client-hashing`, a space, and the list with which the cluster was formed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_hashing: Option<String>,
    /// The share of the recent commands that members have forwarded. `None` if there were few.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forwarded_share: Option<f64>,
    /// `None` if warming is off.
    pub warming: Option<WarmingStatus>,
    /// `None` if locks are off.
    pub locks: Option<QuietSlots>,
    /// The last epoch of a failover that may have lost writes, if there was one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_takeover: Option<Epoch>,
    /// The last epoch in which a group has lost its records, if there was one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_loss: Option<Epoch>,
    /// All members. A restarted node comes after its predecessor.
    pub nodes: Vec<MemberStatus>,
    /// All groups.
    pub groups: Vec<GroupStatus>,
    /// Slots that nobody owns.
    pub slots_without_group: u16,
    /// Slots that stay with a group.
    pub pins: Vec<PinStatus>,
    /// Hand-overs in progress.
    pub handovers: Vec<HandoverStatus>,
    /// Only in the result of `cluster repair`: its outcome as a sentence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repair: Option<String>,
}

/// The role of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "docs/concepts.md defines the roles")]
pub enum MemberRole {
    Primary,
    Replica,
    Spare,
    Witness,
    /// A role of a newer version.
    #[default]
    #[serde(other)]
    Unknown,
}

impl MemberRole {
    /// The role that the topology gives a member.
    pub fn of(topology: &Topology, member: &Member) -> Self {
        match topology.group_of(member.id) {
            Some(group) if group.primary == member.id => Self::Primary,
            Some(_) => Self::Replica,
            None if member.is_witness => Self::Witness,
            None => Self::Spare,
        }
    }

    /// The name in lower case.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// One process of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberStatus {
    /// Its replication port.
    pub address: String,
    /// 0 if it has no TCP port for clients.
    pub client_port: u16,
    /// Whether it answers and executes commands.
    pub is_up: bool,
    /// Whether the node that has answered has a link to it; `None` from older nodes.
    pub is_reachable: Option<bool>,
    /// Whether its workers are blocked; `None` from older nodes.
    pub is_blocked: Option<bool>,
    /// Its release, such as `0.4.0`; `None` for releases before 0.4.0.
    pub release: Option<String>,
    /// Its `--zone`.
    pub zone: Option<String>,
    /// The ID of its machine in hexadecimal.
    pub machine: Option<String>,
    /// Its role.
    pub role: MemberRole,
    /// The group of a primary or replica.
    pub group: Option<u16>,
    /// The number of slots of a primary.
    pub slots: Option<u16>,
    /// Whether a replica could take over.
    pub is_in_sync: Option<bool>,
    /// The lag of a replica. Only it and its primary know that.
    pub lag_ms: Option<u64>,
    /// Whether it is drained or being drained.
    pub is_drained: bool,
    /// How far it has come in a restart that keeps its records, in one word.
    pub restart: Option<String>,
    /// Whether a new process runs at its address, and has not joined yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_successor: bool,
    /// `None` if it is down, or has not reported to the node that has answered.
    pub load: Option<LoadStatus>,
    /// Whether it votes.
    pub is_voter: bool,
}

/// The load that a member has reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadStatus {
    /// Keys that are read or written.
    pub requests_per_second: u64,
    /// The size of their values.
    pub bytes_per_second: u64,
    /// 100 means one core for each worker.
    pub cpu_percent: u8,
    /// The size of all records.
    pub record_bytes: u64,
    /// Its `-m`.
    pub memory_bytes: u64,
}

/// A primary with its replicas and slots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GroupStatus {
    /// Its number.
    pub group: u16,
    /// Its primary.
    pub primary: String,
    /// Its replicas.
    pub replicas: Vec<String>,
    /// The number of replicas that could take over.
    pub in_sync: usize,
    /// Whether its primary works.
    pub is_served: bool,
    /// Whether its primary or a replica is missing.
    pub is_degraded: bool,
    /// The number of its slots.
    pub slots: u16,
    /// Its slots, such as `7` and `100-199`.
    pub ranges: Vec<String>,
    /// The epoch in which its primary took over.
    pub term: Epoch,
}

/// Slots that stay with a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PinStatus {
    /// The slots.
    pub range: String,
    /// The group.
    pub group: u16,
    /// Who has pinned them, in one word.
    pub reason: String,
    /// Whether the group has all of them.
    pub has_arrived: bool,
}

/// A hand-over in progress.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum HandoverStatus {
    /// Slots go to another group.
    Slots(SlotsHandover),
    /// A group gets another primary.
    Role {
        /// The number of the hand-over.
        number: u64,
        /// The group.
        role_of_group: u16,
        /// The new primary.
        to: Option<String>,
    },
    /// A kind of a newer version.
    Unknown {},
}

/// A hand-over of slots.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SlotsHandover {
    /// The number of the hand-over.
    pub number: u64,
    /// The number of slots.
    pub slots: u16,
    /// `None` if they have no group, and so no records.
    pub from_group: Option<u16>,
    /// The group that receives them.
    pub to_group: u16,
    /// The slots.
    pub range: String,
    /// Why they move, in one word.
    pub reason: String,
    /// Bytes that have arrived. Only voters know the progress.
    pub received_bytes: Option<u64>,
    /// The estimated total.
    pub expected_bytes: Option<u64>,
    /// The time since its start.
    pub seconds: f64,
}

/// The slots whose missing keys are read from the servers of `warm-from`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WarmingStatus {
    /// The number of slots that are still warmed.
    pub slots: u16,
    /// Those of them whose primaries cannot fetch at the moment.
    pub paused_slots: u16,
    /// These primaries.
    pub paused_nodes: Vec<String>,
}

/// The slots in which no lock is granted or renewed at the moment.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct QuietSlots {
    /// Their number.
    pub quiet_slots: u16,
    /// The slots.
    pub quiet_ranges: Vec<String>,
    /// The time until the last of them grants locks again.
    pub quiet_seconds: f64,
    /// The prefixes whose locks work although all slots are quiet for a new prefix.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub spared_prefixes: Vec<String>,
}

/// The result of `locks`. Other nodes get only the two fields about the list.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LockListing {
    /// The number of locks that were sent.
    pub listed: u64,
    /// Whether there are more than the limit allows.
    pub has_more: bool,
    /// What the list lacks.
    pub errors: Vec<String>,
    /// The slots that grant no locks.
    #[serde(flatten)]
    pub quiet: QuietSlots,
}

/// The result of `cluster set`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsChange {
    /// All settings after the change.
    pub settings: SettingValues,
    /// `None` if warming is off.
    pub warming: Option<WarmingStatus>,
    /// `None` if locks are off.
    pub locks: Option<QuietSlots>,
}

/// The result of `cluster leave`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DepartureStatus {
    /// Why the node may not be stopped yet.
    pub waits_for: Option<String>,
    /// Whether its StatefulSet removes it.
    pub is_for_good: bool,
    /// Whether it is the last node and has no memory file, so that the stop loses its records.
    /// `ringctl` also sets it if the other nodes have evicted records, or may have.
    pub loses_records: bool,
    /// Which node has too little room for the records, so that it evicts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub evicts: Option<String>,
    /// Before and after a drain: the `evictions` of each other primary that has answered.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub evictions: BTreeMap<String, u64>,
    /// The records that they have evicted during the drain. `ringctl` computes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub evicted: Option<u64>,
}

/// The result of `cluster explain`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyOwner {
    /// The key as it was requested.
    pub key: String,
    /// Its slot.
    pub slot: u16,
    /// The group of the slot. If there is none, the following fields are `None` too.
    pub group: Option<u16>,
    /// The group's primary.
    pub node: Option<String>,
    /// Whether the primary works.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_up: Option<bool>,
    /// The group's replicas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicas: Option<Vec<String>>,
    /// Whether the node that has answered serves the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_this_node: Option<bool>,
}
