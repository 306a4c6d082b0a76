//! The result of `status`. Versions and positions are strings, because they exceed the integers of
//! JavaScript. Unknown fields and words of newer nodes are accepted.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::BackupResult;
use crate::layout::ShownRole;
use crate::memory::FlashUsage;

/// The main figures of a node, and the state of its replication.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStatus {
    /// The fingerprints of the secrets that are in use, the older one first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
    /// Ringcache's version.
    pub version: String,
    /// The version that clients are told.
    pub memcached_version: String,
    /// The ID of the process.
    pub pid: u32,
    /// Time since the start.
    pub uptime_seconds: u64,
    /// Worker threads, and so shards.
    pub workers: u16,
    /// Connected clients.
    pub connections: u64,
    /// Live records, in memory and on flash.
    pub records: u64,
    /// Their keys, values and headers.
    pub record_bytes: u64,
    /// Records that were evicted since the start.
    pub evictions: u64,
    /// With `--compress`: those of them that faster compression would have kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compression_evictions: Option<u64>,
    /// Records that were lost to corrupted memory since the start.
    pub damaged_records: u64,
    /// The memory that counts towards `-m`.
    pub memory_used_bytes: u64,
    /// `-m`.
    pub memory_limit_bytes: u64,
    /// The most memory that the whole process can take with its flags.
    pub memory_needed_bytes: Option<u64>,
    /// The lowest limit of its machine, its cgroup and `ulimit`.
    pub memory_allowed_bytes: Option<u64>,
    /// The part of `-m` that the node can use, while the file system of `-e` is full.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_usable_bytes: Option<u64>,
    /// With a flash tier.
    pub flash: Option<FlashStatus>,
    /// The first of the node's own certificates to expire, if it has any.
    pub certificate: Option<CertificateStatus>,
    /// The Unix time at which its certificate for other nodes expires, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication_certificate_end: Option<u64>,
    /// The last backup since the start.
    pub last_backup: Option<BackupResult>,
    /// Whether the log keeps what an incremental backup needs.
    pub logs_changes: bool,
    /// The flags and saved records that the start has left out, each with its reason.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub omissions: Vec<String>,
    /// Whether the node is stopping.
    pub stopping: bool,
    /// `replicating` if there is a `replication`, `proxy`, or else `standalone`.
    pub role: String,
    /// With `--proxy`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy: Option<ProxyStatus>,
    /// `None` if the node does not replicate.
    pub replication: Option<ReplicationStatus>,
}

/// What a proxy knows about its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyStatus {
    /// The cluster's ID, once a node has answered.
    pub cluster: Option<String>,
    /// The epoch of the routes.
    pub epoch: u64,
    /// `--zone`.
    pub zone: Option<String>,
    /// The setting `read-lag`.
    pub read_lag_ms: u64,
    /// Slots whose primary has failed and has no replica in sync.
    pub lost_slots: u16,
    /// Its TCP port for the clients of its machine, as HOST:PORT.
    pub client_address: Option<String>,
    /// Set while it has no contact with its cluster or with most voters, finds two clusters, or
    /// commands fail.
    pub trouble: Option<String>,
    /// The memory of the copies.
    pub copy_bytes: u64,
}

/// The state of a flash tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlashStatus {
    /// Its records and its size.
    #[serde(flatten)]
    pub usage: FlashUsage,
    /// Whether a shard writes nothing, after several disk errors.
    pub paused: bool,
    /// Whether a shard has reached `--flash-write-limit`.
    pub limited: bool,
    /// Whether a read or write has taken over a second.
    pub stalled: Option<bool>,
}

/// How long a certificate is valid.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateStatus {
    /// 0 if it has expired.
    pub seconds_left: u64,
    /// The time for which it was issued.
    pub lifetime_seconds: u64,
}

/// The role, sources and links of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicationStatus {
    /// Primary, replica or peer.
    pub role: ShownRole,
    /// The node's ID in hexadecimal.
    pub node: String,
    /// Distinguishes the processes with this ID.
    pub incarnation: u64,
    /// `--node-number`.
    pub node_number: u8,
    /// Its replication port.
    pub port: Option<u16>,
    /// The value of `--replication-mode` that is in force.
    pub mode: String,
    /// The nodes that it follows.
    pub follows: Vec<SourceStatus>,
    /// `--link-via`: the tunnel for each of these nodes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub link_via: BTreeMap<String, String>,
    /// Whether its links are encrypted.
    pub tls: bool,
    /// The history of its own writes.
    pub history: String,
    /// The history that it follows, or followed last.
    pub followed_history: Option<String>,
    /// The history that it followed before its promotion.
    pub former_history: Option<String>,
    /// A replica has every write up to this version.
    pub position: Option<String>,
    /// The age of that write.
    pub position_age_ms: Option<u64>,
    /// The position in each shard of the primary.
    pub positions: Vec<String>,
    /// Whether it keeps its records because its primary has restarted empty.
    pub refuses_empty_primary: bool,
    /// One link for each shard of each primary, replica and subscriber.
    pub links: Vec<LinkStatus>,
}

/// A node that this one follows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SourceStatus {
    /// Its replication port.
    pub address: String,
    /// The state of all links to it.
    pub connection: ConnectionStatus,
    /// Time since that has changed.
    pub for_seconds: u64,
    /// For how long writes may have been missed.
    pub lag_ms: u64,
    /// The last failure, unless the connection is up.
    pub reason: Option<String>,
}

/// The state of all links to a source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConnectionStatus {
    /// New writes arrive at once.
    Up,
    /// A full copy is in progress.
    Copying,
    /// At least one link is down.
    #[default]
    #[serde(other)]
    Down,
}

/// The link of one shard, by the role of its other end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "link", rename_all = "snake_case")]
pub enum LinkStatus {
    /// This node sends to a replica or peer.
    Replica(ReplicaLinkStatus),
    /// This node sends to a program such as the bridge.
    Subscriber(SendingStatus),
    /// This node receives.
    Primary(ReceivingStatus),
    /// A kind of a newer version.
    #[serde(other)]
    Unknown,
}

/// The progress of a link that sends the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SendingStatus {
    /// The other end of the connection.
    pub address: String,
    /// The shard of this node.
    pub shard: u16,
    /// The version that the other end has confirmed.
    pub position: String,
    /// Whether its full copy is complete.
    pub following: bool,
    /// The age of `position` if newer changes exist. `None` until it has caught up once.
    pub lag_ms: Option<u64>,
    /// Changes that it has not confirmed.
    pub lag_records: Option<u64>,
    /// Bytes of records on the wire.
    pub sent_bytes: u64,
    /// The estimated share of the shard's hits that a replica would keep in a failover.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hits_kept_percent: Option<u64>,
    /// Whether it is a replica of 0.4.0 or older, which evicts without knowing the reads.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub evicts_alone: bool,
    /// If the writes are too fast for its copy: their bytes per second, and those of all its links.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outrun: Option<[u64; 2]>,
}

/// A link to a replica or peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaLinkStatus {
    /// The other node's ID in hexadecimal.
    pub node: String,
    /// Its progress.
    #[serde(flatten)]
    pub sending: SendingStatus,
    /// Sent bytes that it has not confirmed.
    pub lag_bytes: u64,
    /// The time of the last heartbeat and its answer.
    pub round_trip_us: u64,
    /// Bytes of the sent records before compression.
    pub record_bytes: u64,
    /// Batches that it has requested again.
    pub damaged_batches: u64,
    /// Starts without a full copy.
    pub resumes: u64,
    /// Full copies by cause, without those that never happened.
    pub full_copies: BTreeMap<String, u64>,
    /// The time until writes were confirmed.
    pub lag_percentiles_ms: LagPercentiles,
}

/// Percentiles of a link's lag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(missing_docs, reason = "the names are the percentiles")]
pub struct LagPercentiles {
    pub p50: u64,
    pub p99: u64,
    pub max: u64,
}

/// A link from a primary or peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReceivingStatus {
    /// The other node's ID in hexadecimal.
    pub node: String,
    /// Its replication port.
    pub address: String,
    /// The shard of the other node.
    pub shard: u16,
    /// All its writes up to this version are applied.
    pub position: String,
    /// The age of that write.
    pub position_age_ms: Option<u64>,
    /// Whether a full copy is in progress.
    pub copying: bool,
    /// Records that were installed.
    pub applied: u64,
    /// Records that were dropped for lack of memory.
    pub no_memory: u64,
    /// Records that were corrupted before they were sent.
    pub damaged_records: u64,
    /// Records that were invalid or too large.
    pub refused_records: u64,
    /// Batches that were requested again.
    pub damaged_batches: u64,
    /// Bytes on the wire.
    pub received_bytes: u64,
    /// Completed full copies.
    pub copies: u64,
}

/// The result of `watch`, which ends only when the node stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchEnd {
    /// Always true.
    pub stopping: bool,
}
