//! The shapes of the clusters that the rows start.

use std::path::Path;

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::etcd::EtcdCluster;
use ringcache_test_support::network::VirtualNetwork;
use ringcache_test_support::server::{Directory, Listen};
use ringcache_test_support::writers::client::OperationClient;
use ringcache_test_support::writers::records::{FetchedRecord, key, value_key_number};

use super::ClusterSetup;
use crate::child::{campaign_node, pinned};
use crate::error::BenchError;

/// How the nodes are started.
#[derive(Clone, Debug)]
pub struct ClusterPlan {
    /// Number of nodes.
    pub count: usize,
    /// Flags of all nodes, separated by spaces. `{node}` becomes a path for the node's files.
    pub flags: String,
    /// Whether the nodes have a virtual network whose links can be cut.
    pub has_network: bool,
    /// Whether clients connect over TCP instead of Unix sockets.
    pub has_ports: bool,
    /// The CPUs that the nodes are pinned to; empty if they are not pinned.
    pub cpus: Vec<usize>,
    /// The `etcd://` URL, if etcd stores the topology.
    pub etcd: Option<String>,
}

impl ClusterPlan {
    /// Three groups of a primary and a replica, on loopback. With six nodes, there are five voters,
    /// so a primary and the leader can fail together.
    pub fn replicated(flags: &str) -> ClusterPlan {
        ClusterPlan { count: 6, flags: format!("--replicas 1 {flags}"), ..ClusterPlan::default() }
    }

    /// Chooses the addresses, but does not start any node.
    pub fn prepare(self, setup: &ClusterSetup) -> Result<Cluster, BenchError> {
        let mut launch = campaign_node(&setup.ringcached, &Directory::try_create()?, &self.flags)?;
        launch.wrapper = pinned(&self.cpus)?;
        if self.has_ports {
            launch.listen = Listen::Port(0);
        }
        let mut cluster = Cluster::of(self.count, launch);
        cluster.network = self.has_network.then(|| VirtualNetwork::new(self.count)).transpose()?;
        cluster.etcd = self.etcd;
        Ok(cluster)
    }
}

impl Default for ClusterPlan {
    /// Three nodes without replicas, on loopback.
    fn default() -> ClusterPlan {
        ClusterPlan {
            count: 3,
            flags: "--replicas 0".to_string(),
            has_network: false,
            has_ports: false,
            cpus: Vec::new(),
            etcd: None,
        }
    }
}

/// Starts all nodes, and waits until the cluster is healthy. The kernel kills a node when the
/// thread that started it ends.
pub fn start_cluster(setup: &ClusterSetup, plan: ClusterPlan) -> Result<Cluster, BenchError> {
    let count = plan.count;
    let mut cluster = plan.prepare(setup)?;
    (0..count).try_for_each(|at| cluster.try_start(at, &cluster.list(count)))?;
    cluster.await_healthy()?;
    Ok(cluster)
}

/// Starts `count` members of etcd, with their data in `parent`. Call this only from the main
/// thread.
pub fn start_etcd(program: &Path, count: usize, parent: &Path) -> Result<EtcdCluster, BenchError> {
    let mut etcd = EtcdCluster::prepare(program, count, parent)?;
    for member in &mut etcd.members {
        member.launch.wrapper = pinned(&[])?;
    }
    etcd.start()?;
    Ok(etcd)
}

/// The number of a key that this node serves and that is not a counter.
pub fn key_number_of(nodes: &Cluster, index: usize) -> Result<u32, BenchError> {
    let (found, _) = nodes.first_key_of(index, (0..).map(value_key_number).map(key))?;
    Ok(value_key_number(found as u32))
}

/// Reads keys through the first node.
pub fn read_keys(
    nodes: &Cluster,
    numbers: impl Iterator<Item = u32>,
) -> Result<Vec<(u32, Option<FetchedRecord>)>, BenchError> {
    Ok(OperationClient::connect(nodes.node(0).address())?.read(numbers)?)
}
