//! The heartbeat that each node sends to the voters every 100 ms, and at once when its report
//! changes (sections 4 and 5 of docs/internals/cluster.md).

use std::collections::BTreeSet;

use crate::format::HeartbeatFields;
use crate::ids::{Address, ClusterId, Epoch, GroupId, NodeId, VoterId};
use crate::topology::{HandoverToken, Member, Placement, Settings, Topology};

/// A node's message to the voters, and less often to all others. It renews the node's lease and
/// contains its report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// The cluster that the node belongs to.
    pub cluster: ClusterId,
    /// The sender.
    pub node: NodeId,
    /// Where other nodes reach the sender.
    pub address: Address,
    /// Port for clients on the same host, or 0 if it has none.
    pub client_port: u16,
    /// Id of the sender's voter file. `None`: the node cannot vote, because its disk doesn't accept
    /// writes.
    pub voter: Option<VoterId>,
    /// Whether the node votes but never holds data.
    pub is_witness: bool,
    /// Newest format that the node accepts for its cluster.
    pub format: u16,
    /// Ascending for each node, so that late heartbeats can be ignored.
    pub number: u64,
    /// Newest topology that the node has applied.
    pub epoch: Epoch,
    /// Term of the node in that topology. `None`: the topology doesn't contain the node.
    pub node_term: Option<Epoch>,
    /// Term of the voters in that topology.
    pub voters_term: Epoch,
    /// The node can send but apparently not receive: no majority of voters has answered it for 500
    /// ms. It gets no lease and no new topology, so it counts as silent.
    pub is_deaf: bool,
    /// State of the node's data and the changes that it needs.
    pub report: NodeReport,
    /// Nodes and voters that the sender's voter has not heard for 500 ms.
    pub silence: Silence,
    /// The sender's profile, its condition and its broken links. Format 2 omits them.
    pub fields: HeartbeatFields,
}

impl Topology {
    /// The member whose place the sender of a heartbeat may take. A claim is void once its sender
    /// is a member, or its former process has no role.
    pub(crate) fn claimed_by(&self, heartbeat: &Heartbeat) -> Option<&Member> {
        let former = self.node(heartbeat.fields.claimed()?)?;
        let is_open = self.node(heartbeat.node).is_none() && self.group_of(former.id).is_some();
        (is_open && !heartbeat.is_witness).then_some(former)
    }
}

/// The answer to a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeartbeatAnswer {
    /// The sender.
    pub voter: VoterId,
    /// The node that sent the heartbeat. A restarted node must not use the lease of its
    /// predecessor.
    pub node: NodeId,
    /// Number of the heartbeat.
    pub number: u64,
    /// Whether the answer renews the node's lease.
    pub renews_lease: bool,
}

/// State of a node and the changes of the topology that it needs.
///
/// A report is repeated until the topology shows its effect. It names the terms that it is based on
/// and is ignored when these have changed, so repeated and late reports are harmless.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// Whether the node keeps running, restarts or exits.
    pub intent: Intent,
    /// Log position of the node's slowest shard. The replica with the highest one is promoted.
    pub position: u64,
    /// In-sync set that a primary needs.
    pub in_sync: Option<InSyncRequest>,
    /// Hand-over that can be committed: all data has arrived, also at the in-sync replicas.
    pub ready: Option<HandoverToken>,
    /// Hand-over to cancel: its fence has lasted for too long, or its copy differs.
    pub stalled: Option<HandoverToken>,
    /// Settings and placement that an operator wants.
    pub settings: Option<SettingsRequest>,
    /// How busy and how full the node is.
    pub activity: NodeActivity,
    /// The busiest slots, at most [`HOT_SLOTS_MAX`](crate::limits::HOT_SLOTS_MAX).
    pub hot_slots: Vec<(u16, RequestRate)>,
}

/// The load and copy progress in a report. The leader passes them on to the nodes that do not vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeActivity {
    /// How busy and how full the node is.
    pub load: NodeLoad,
    /// The progress of the latest hand-over of slots to this node.
    pub copy: Option<CopyProgress>,
}

/// How busy and how full a node is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeLoad {
    /// Requests for the slots that the node serves.
    pub rate: RequestRate,
    /// CPU time of the process. 100 means one core for each worker.
    pub cpu_percent: u8,
    /// Size of all records.
    pub record_bytes: u64,
    /// The memory limit. 0: the node has not reported yet.
    pub memory_bytes: u64,
}

impl NodeLoad {
    /// The part of the memory limit that is `reachable`. It is rounded down to sixteenths of the
    /// limit, because every change of this number moves slots.
    pub fn usable_bytes(limit: u64, reachable: Option<u64>) -> u64 {
        let step = (limit / 16).max(1);
        reachable.filter(|bytes| *bytes < limit).map_or(limit, |bytes| (bytes / step).max(1) * step)
    }

    /// The bytes of a primary with this load for which a smaller replica has no room.
    pub(crate) fn excess_over(self, replica: Self) -> u64 {
        let room = replica.memory_bytes;
        // Zero is no report. Nodes of about the same size differ as two full caches always do.
        let is_smaller = room > 0 && room < self.memory_bytes / 10 * 9;
        if is_smaller { self.record_bytes.saturating_sub(room) } else { 0 }
    }
}

/// Requests and their bytes per second, estimated from samples.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestRate {
    /// Keys that were read or written.
    pub requests: u64,
    /// Size of their values.
    pub bytes: u64,
}

impl RequestRate {
    /// Below this [`cost`](Self::cost), no slots move away from a node: it is not busy, and has too
    /// few samples.
    pub const BUSY_COST: u64 = 1000;

    /// The work per second, in small requests: transferring 4 KiB costs about as much as one
    /// request.
    pub fn cost(self) -> u64 {
        self.requests.saturating_add(self.bytes / 4096)
    }
}

/// The progress of a hand-over, as its target reports it. A hand-over without progress is
/// cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyProgress {
    /// Number of the hand-over.
    pub handover: u64,
    /// Size of the records that have arrived.
    pub received_bytes: u64,
    /// The source's estimate of the total size.
    pub expected_bytes: u64,
}

/// The announcement of a node that it keeps running, restarts or exits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Intent {
    /// It keeps running.
    #[default]
    Stay,
    /// It exits soon and will probably be restarted (SIGTERM): a primary hands its role to a
    /// replica, and a voter gives its vote back.
    Restart,
    /// It no longer serves and exits now.
    Exit,
    /// Like [`Restart`](Self::Restart), but it returns with its records (SIGUSR1), so its group
    /// waits for `restart-wait`. Heartbeats carry it as `Restart` and an optional field.
    Suspend,
}

/// A primary's request to change the in-sync set of its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InSyncRequest {
    /// The primary's group.
    pub group: GroupId,
    /// Term of the group. The request is void in any other term.
    pub term: Epoch,
    /// The whole new set.
    pub replicas: BTreeSet<NodeId>,
}

/// An operator's request to change the settings of the cluster or its placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingsRequest {
    /// Term of the settings that the request replaces.
    pub term: Epoch,
    /// The new settings.
    pub settings: Settings,
    /// The new placement.
    pub placement: Placement,
}

impl SettingsRequest {
    /// Requests the settings and the placement of a changed copy of the newest topology.
    pub fn of(wanted: Topology) -> Self {
        Self { term: wanted.settings_term, settings: wanted.settings, placement: wanted.placement }
    }
}

/// Nodes and voters that a voter has not heard for 500 ms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Silence {
    /// Nodes of the topology.
    pub nodes: BTreeSet<NodeId>,
    /// Voters of the topology.
    pub voters: BTreeSet<VoterId>,
}
