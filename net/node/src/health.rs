//! The liveness and readiness checks behind `/healthz` and `/readyz`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ringcache_cluster::limits::SLOTS;
use ringcache_cluster::verdict::LocalVerdict;
use ringcache_cluster::{Group, NodeId, Topology};
use ringcache_replication::role::Role;
use ringcache_replication::state::Replication;
use ringcache_replication::state::sources::SourceConnection;
use ringcache_worker::shared::WorkerShared;

use crate::cluster::Cluster;
use crate::limits::LINK_DIAL_TIME;
use crate::proxy::ClusterProxy;

/// `/healthz` fails if a worker or the cluster thread has had no turn for this long.
pub const BLOCKED_AFTER: Duration = Duration::from_secs(10);

/// Why a node is not alive or not ready. The texts name no other node, because anyone may read
/// them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum Unready {
    #[error("a worker is blocked")]
    Blocked,
    #[error("the cluster thread is stuck")]
    Stuck,
    #[error("the node is stopping")]
    Stopping,
    #[error("the node is leaving its cluster")]
    Leaving,
    #[error("the node has not joined its cluster")]
    NotJoined,
    #[error("the node has no role, and its cluster has not recovered yet")]
    NoRole,
    #[error("the node cannot serve: it cannot reach a majority of voters")]
    NoLease,
    #[error("the replica is not in sync")]
    NotInSync,
    #[error("the node cannot reach any other node")]
    CutOff,
    #[error("the proxy has no contact with its cluster")]
    NoContact,
    #[error("commands have just failed at this proxy")]
    CommandsFail,
    #[error("commands for the keys of {0} of {SLOTS} slots fail at this node")]
    KeysFail(u16),
}

/// What a readiness check covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadinessScope {
    /// The node, and all keys that its clients may ask for.
    Keys,
    /// Only the node: keys that fail at all nodes are no reason to prefer another one.
    Node,
}

/// The liveness and readiness checks of a node.
pub struct NodeHealth {
    shared: Arc<WorkerShared>,
    cluster: Option<Arc<Cluster>>,
    proxy: Option<Arc<ClusterProxy>>,
    has_blocked_worker: AtomicBool,
    /// Whether a check has seen it as a replica with a complete copy.
    has_followed: AtomicBool,
}

impl NodeHealth {
    /// Creates the checks of a node without a blocked worker.
    pub fn new(
        shared: Arc<WorkerShared>,
        cluster: Option<Arc<Cluster>>,
        proxy: Option<Arc<ClusterProxy>>,
    ) -> Self {
        Self {
            shared,
            cluster,
            proxy,
            has_blocked_worker: AtomicBool::new(false),
            has_followed: AtomicBool::new(false),
        }
    }

    /// Records whether the watchdog currently sees a blocked worker.
    pub fn set_has_blocked_worker(&self, is_blocked: bool) {
        self.has_blocked_worker.store(is_blocked, Ordering::Relaxed);
    }

    /// Fails only if a restart would help.
    pub fn check_alive(&self) -> Result<(), Unready> {
        require(!self.has_blocked_worker.load(Ordering::Relaxed), Unready::Blocked)?;
        let stuck_for = self.cluster.as_deref().and_then(Cluster::stuck_for);
        require(stuck_for < Some(BLOCKED_AFTER), Unready::Stuck)
    }

    /// Succeeds if clients can use the node. In a cluster, this waits for the cluster thread.
    pub fn check_ready(&self, scope: ReadinessScope) -> Result<(), Unready> {
        self.check_alive()?;
        require(!self.shared.stopping.load(Ordering::Relaxed), Unready::Stopping)?;
        match (&self.cluster, &self.shared.replication) {
            (Some(cluster), _) => check_member(cluster, scope, self.has_followed()),
            (None, Some(replication)) => {
                require(has_caught_up(replication, self.shared.began.elapsed()), Unready::NotInSync)
            }
            (None, None) => self.proxy.as_ref().map_or(Ok(()), |proxy| check_proxy(proxy, scope)),
        }
    }

    fn has_followed(&self) -> bool {
        let mut sources = self.shared.replication.iter().flat_map(|it| it.sources.all());
        let follows = sources.any(|source| source.connection == SourceConnection::Up);
        self.has_followed.fetch_or(follows, Ordering::Relaxed) || follows
    }
}

fn has_caught_up(replication: &Replication, uptime: Duration) -> bool {
    let sources = replication.sources.all();
    let has = |connection| sources.iter().any(|source| source.connection == connection);
    match replication.role() {
        Role::Primary => true,
        Role::Replica => has(SourceConnection::Up),
        // A peer is ready even if the other peers are down, once its attempts to connect have timed
        // out.
        Role::Peer => {
            !has(SourceConnection::Copying)
                && (has(SourceConnection::Up) || uptime > LINK_DIAL_TIME)
        }
    }
}

fn check_proxy(proxy: &ClusterProxy, scope: ReadinessScope) -> Result<(), Unready> {
    require(proxy.is_in_contact(), Unready::NoContact)?;
    if scope == ReadinessScope::Node {
        return Ok(());
    }
    let failing = proxy.routing.routes().lost_slots();
    require(failing == 0, Unready::KeysFail(failing))?;
    require(!proxy.has_failed_commands(), Unready::CommandsFail)
}

fn check_member(
    cluster: &Cluster,
    scope: ReadinessScope,
    has_followed: bool,
) -> Result<(), Unready> {
    require(cluster.stuck_for().is_none(), Unready::Stuck)?;
    let state = cluster.call(|node, now| {
        Some((Arc::clone(node.topology()?), node.id(), LocalVerdict::of(node, now)?))
    });
    let (topology, id, verdict) =
        state.map_err(|_| Unready::Stopping)?.ok_or(Unready::NotJoined)?;
    require(!verdict.is_blocked, Unready::Blocked)?;
    require(!topology.is_drained(id), Unready::Leaving)?;
    check_role(&topology, id)?;
    // The first topology lists all replicas as in sync. One that connects only after the first
    // write needs a full copy, and cannot take over meanwhile.
    let is_founder = topology.group_of(id).is_some_and(|it| it.term == 1 && it.primary != id);
    require(has_followed || !is_founder, Unready::NotInSync)?;
    require(topology.led_by(id).is_none() || cluster.routing.has_lease(), Unready::NoLease)?;
    require(!verdict.is_cut_off, Unready::CutOff)?;
    let failing = verdict.failing_slots;
    require(failing == 0 || scope == ReadinessScope::Node, Unready::KeysFail(failing))
}

fn check_role(topology: &Topology, id: NodeId) -> Result<(), Unready> {
    let member = topology.node(id).filter(|member| member.is_up).ok_or(Unready::NotJoined)?;
    match topology.group_of(id) {
        Some(group) if group.primary == id => Ok(()),
        Some(group) => require(group.in_sync.contains(&id), Unready::NotInSync),
        None if member.is_witness => Ok(()),
        // A restarted node is a spare at first, while its former process may still count as a
        // replica. It is ready when that process has been replaced, by this node or by another.
        None => {
            let processes = topology.nodes.iter().filter(|other| other.address == member.address);
            let is_complete = |group: &Group| {
                topology.is_up(group.primary)
                    && group.in_sync.len() >= usize::from(topology.settings.replicas)
            };
            let has_recovered = processes.count() == 1
                && topology.slots.count(None) == 0
                && topology.groups.iter().all(is_complete);
            require(has_recovered, Unready::NoRole)
        }
    }
}

fn require(holds: bool, otherwise: Unready) -> Result<(), Unready> {
    if holds { Ok(()) } else { Err(otherwise) }
}
