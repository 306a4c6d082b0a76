//! Starts the nodes of a cluster on this machine, and queries their topology. A node is identified
//! by its index in the list of `--cluster`.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::ClusterSetup;
use crate::child::free_ports;
use crate::error::BenchError;
use crate::faults::client::OperationClient;
use crate::faults::network::VirtualNetwork;
use crate::faults::nodes::{NodeLaunch, NodeProcess};
use crate::faults::records::{self, FetchedRecord};
use crate::folder::TempFolder;
use crate::target::ServerAddress;

/// The node processes of one cluster. Methods that start a node must be called from the main
/// thread.
pub struct ClusterNodes {
    /// The nodes that were started.
    pub nodes: Vec<NodeProcess>,
    /// The network between them; `None` on loopback. It must be dropped after the nodes.
    pub network: Option<VirtualNetwork>,
    folder: TempFolder,
    plan: ClusterPlan,
    /// The replication address of each node.
    pub addresses: Vec<String>,
}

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

impl ClusterNodes {
    /// Chooses the addresses, but does not start any node.
    pub fn new(plan: ClusterPlan) -> Result<ClusterNodes, BenchError> {
        let network = plan.has_network.then(|| VirtualNetwork::new(plan.count)).transpose()?;
        let addresses = match &network {
            Some(network) => {
                (0..plan.count).map(|index| format!("{}:{PORT}", network.host(index))).collect()
            }
            None => {
                free_ports(plan.count)?.iter().map(|port| format!("127.0.0.1:{port}")).collect()
            }
        };
        static CLUSTERS: AtomicU32 = AtomicU32::new(0);
        let folder =
            TempFolder::new(&format!("cluster{}", CLUSTERS.fetch_add(1, Ordering::Relaxed)))?;
        Ok(ClusterNodes { nodes: Vec::new(), network, folder, plan, addresses })
    }

    /// Starts all nodes, and waits until they have formed the cluster.
    pub fn start(setup: &ClusterSetup, plan: ClusterPlan) -> Result<ClusterNodes, BenchError> {
        let mut nodes = ClusterNodes::new(plan)?;
        (0..nodes.plan.count).try_for_each(|_| nodes.start_next(setup))?;
        nodes.await_healthy()?;
        Ok(nodes)
    }

    /// Starts another node, which joins the cluster.
    pub fn add(&mut self, setup: &ClusterSetup) -> Result<(), BenchError> {
        assert!(self.network.is_none(), "the number of nodes in a network is fixed");
        self.addresses.push(format!("127.0.0.1:{}", free_ports(1)?[0]));
        self.start_next(setup)
    }

    /// Starts the next node of the list, and waits until it accepts connections.
    pub fn start_next(&mut self, setup: &ClusterSetup) -> Result<(), BenchError> {
        let index = self.nodes.len();
        let name = format!("node{index}");
        let directory = self.folder.path().join(format!("{name}.cluster"));
        let port = self.addresses[index].rsplit(':').next().expect("an address has a port");
        let list = self.addresses[..self.plan.count].join(",");
        let with_voters = || format!("{list} --cluster-dir {}", directory.display());
        let cluster = self.plan.etcd.clone().unwrap_or_else(with_voters);
        let files = self.folder.path().join(&name).display().to_string();
        let flags = self.plan.flags.trim().replace("{node}", &files);
        let flags = format!("--cluster {cluster} --replication-port {port} {flags}");
        let start = NodeLaunch {
            ringcached: &setup.ringcached,
            folder: self.folder.path(),
            name,
            workers: 1,
            flags: flags.split(' ').map(str::to_string).collect(),
            port: if self.plan.has_ports { Some(free_ports(1)?[0]) } else { None },
            cpus: &self.plan.cpus,
            network: self.network.as_ref().map(|network| (network, index)),
        };
        self.nodes.push(NodeProcess::start(start, None, None)?);
        Ok(())
    }

    /// The addresses for clients.
    pub fn targets(&self) -> Vec<ServerAddress> {
        self.nodes.iter().map(NodeProcess::target).collect()
    }

    /// The newest topology that a running node knows.
    pub fn topology(&self) -> Result<Value, BenchError> {
        let running = self.nodes.iter().filter(|node| node.can_reply());
        let mut known: Vec<Value> =
            running.map(|node| node.admin.cluster()).collect::<Result<_, _>>()?;
        known.sort_by_key(|topology| topology["epoch"].as_u64());
        known.pop().ok_or_else(|| BenchError::Violation("no node is running".to_string()))
    }

    /// The primary and the replicas of each group. The primary comes first.
    pub fn groups(&self) -> Result<Vec<Vec<usize>>, BenchError> {
        let topology = self.topology()?;
        let groups = topology["groups"].as_array().into_iter().flatten();
        let members = groups.map(|group| {
            let replicas = group["replicas"].as_array().into_iter().flatten();
            let members = std::iter::once(&group["primary"]).chain(replicas);
            members.filter_map(|address| self.index_of(address.as_str()?)).collect()
        });
        Ok(members.collect())
    }

    /// The node that leads the changes of the topology.
    pub fn leader(&self) -> Result<usize, BenchError> {
        let topology = self.topology()?;
        let leader = topology["leader"].as_str().and_then(|address| self.index_of(address));
        leader
            .ok_or_else(|| BenchError::Violation(format!("the cluster has no leader: {topology}")))
    }

    /// The number of a key that this node serves and that is not a counter.
    pub fn key_of(&self, index: usize) -> Result<u32, BenchError> {
        for number in (0..KEYS_TRIED).filter(|number| !records::is_counter(*number)) {
            if self.nodes[index].admin.owner(&records::key(number))? == self.addresses[index] {
                return Ok(number);
            }
        }
        Err(BenchError::Violation(format!("{} serves no key", self.addresses[index])))
    }

    /// Reads keys through the first node.
    pub fn read(
        &self,
        numbers: impl Iterator<Item = u32>,
    ) -> Result<Vec<(u32, Option<FetchedRecord>)>, BenchError> {
        let mut client = OperationClient::connect(&self.nodes[0].target(), REPLY_TIME_MAX)?;
        client.read(numbers).map_err(|source| BenchError::Disconnected { source: Some(source) })
    }

    /// Waits until all nodes are up, all slots are served, all replicas are in sync, and a voter
    /// that has stopped is replaced.
    pub fn await_healthy(&self) -> Result<(), BenchError> {
        await_condition(|| {
            self.nodes.iter().enumerate().find_map(|(index, node)| {
                let reason = match node.admin.cluster() {
                    Ok(topology) => unhealthy_reason(&topology, self.plan.count)?,
                    Err(error) => error.to_string(),
                };
                Some(format!("node{index}: {reason}"))
            })
        })
    }

    /// Waits until the slots are evenly divided among the nodes. The cluster must have no replicas.
    pub fn await_shares(&self) -> Result<(), BenchError> {
        await_condition(|| match self.nodes[0].admin.cluster() {
            Ok(topology) => imbalance(&topology, self.nodes.len()),
            Err(error) => Some(error.to_string()),
        })
    }

    /// Describes the failures of all nodes: panics, processes that have exited, and evictions,
    /// which would look like lost records.
    pub fn failures(&mut self) -> Result<Vec<String>, BenchError> {
        let mut failures = Vec::new();
        for (index, node) in self.nodes.iter_mut().enumerate() {
            failures.extend(node.log().panic().map(|panic| format!("node{index}: {panic}")));
            if node.has_failed() {
                failures.push(format!("node{index} has exited"));
                continue;
            }
            let evictions =
                OperationClient::connect(&node.target(), REPLY_TIME_MAX)?.stat("evictions");
            if evictions.map_err(|source| BenchError::Disconnected { source: Some(source) })? > 0 {
                failures.push(format!("node{index} has evicted records"));
            }
        }
        Ok(failures)
    }

    /// The folder with the logs.
    pub fn folder(&self) -> &TempFolder {
        &self.folder
    }

    /// The node with this replication address.
    pub fn index_of(&self, address: &str) -> Option<usize> {
        self.addresses.iter().position(|known| known == address)
    }
}

/// Polls `pending_reason` until it returns `None`. After a timeout, the error has the last reason.
pub fn await_condition(pending_reason: impl Fn() -> Option<String>) -> Result<(), BenchError> {
    let started = Instant::now();
    while let Some(reason) = pending_reason() {
        if started.elapsed() > SETTLE_TIME_MAX {
            let seconds = SETTLE_TIME_MAX.as_secs();
            return Err(BenchError::Violation(format!(
                "the cluster is not healthy after {seconds} s: {reason}"
            )));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Why the slots are not yet evenly divided among `count` groups.
fn imbalance(topology: &Value, count: usize) -> Option<String> {
    let groups = topology["groups"].as_array().into_iter().flatten();
    let slots: Vec<u64> = groups.filter_map(|group| group["slots"].as_u64()).collect();
    let is_even = slots
        .iter()
        .max()
        .zip(slots.iter().min())
        .is_some_and(|(most, least)| slots.len() == count && most - least <= 1);
    let is_moving = topology["handovers"].as_array().is_none_or(|moves| !moves.is_empty());
    (!is_even || is_moving).then(|| format!("the groups have {slots:?} slots"))
}

/// Why a cluster of `count` nodes is not healthy according to `topology`; `None` if it is healthy.
pub fn unhealthy_reason(topology: &Value, count: usize) -> Option<String> {
    let list = |name: &str| topology[name].as_array().cloned().unwrap_or_default();
    let (nodes, groups) = (list("nodes"), list("groups"));
    let up = nodes.iter().filter(|node| node["is_up"] == true).count();
    let degraded = groups.iter().filter(|group| group["is_degraded"] == true).count();
    let unserved = topology["slots_without_group"].as_u64();
    let voters = nodes.iter().filter(|node| node["is_voter"] == true).count();
    if topology["cluster"].is_null() {
        Some(format!("no cluster: {topology}"))
    } else if topology["has_majority"] != true {
        Some("no majority".to_string())
    } else if (up, nodes.len()) != (count, count) {
        Some(format!("{up} of {} nodes are up", nodes.len()))
    } else if unserved != Some(0) {
        Some(format!("{unserved:?} slots without a group"))
    } else if degraded > 0 {
        Some(format!("{degraded} groups lack a replica in sync"))
    } else if !list("handovers").is_empty() {
        Some("a hand-over is in progress".to_string())
    } else if voters != voter_count(count) {
        Some(format!("{voters} nodes vote"))
    } else if matches!(topology["verdict"]["health"].as_str(), Some("degraded" | "failing")) {
        // Nodes on one machine are never better than "exposed", and 52dbbb8b has no verdict.
        Some(format!("the verdict names {}", topology["verdict"]["problems"]))
    } else {
        None
    }
}

/// The number of voters in a cluster of this many nodes.
pub fn voter_count(nodes: usize) -> usize {
    match nodes {
        0..=2 => 1,
        3..=4 => 3,
        _ => 5,
    }
}

/// The replication port in a virtual network, where each node has its own address.
const PORT: u16 = 12211;
const KEYS_TRIED: u32 = 10_000;
/// Longer than any node is suspended.
pub const REPLY_TIME_MAX: Duration = Duration::from_secs(8);
/// Far longer than a restarted node needs for its copy, even on a busy machine.
const SETTLE_TIME_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{imbalance, unhealthy_reason};

    #[test]
    fn each_defect_makes_a_cluster_unhealthy() {
        let healthy = json!({
            "cluster": "7", "has_majority": true, "slots_without_group": 0, "handovers": [],
            "nodes": [{ "is_up": true, "is_voter": true }], "groups": [{ "is_degraded": false }],
        });
        assert_eq!(unhealthy_reason(&healthy, 1), None);
        assert!(unhealthy_reason(&healthy, 2).is_some());
        for (name, value) in [
            ("cluster", json!(null)),
            ("has_majority", json!(false)),
            ("slots_without_group", json!(1)),
            ("handovers", json!([{}])),
            ("nodes", json!([{ "is_up": false, "is_voter": true }])),
            ("nodes", json!([{ "is_up": true, "is_voter": false }])),
            ("verdict", json!({ "health": "degraded" })),
            ("groups", json!([{ "is_degraded": true }])),
        ] {
            let mut defective = healthy.clone();
            defective[name] = value;
            assert!(unhealthy_reason(&defective, 1).is_some(), "{defective}");
        }
    }

    #[test]
    fn slots_are_even_when_the_last_one_has_moved() {
        let topology = |slots: &[u64], moves| {
            let groups: Vec<_> = slots.iter().map(|slots| json!({ "slots": slots })).collect();
            json!({ "groups": groups, "handovers": moves })
        };
        assert_eq!(imbalance(&topology(&[5461, 5462, 5461], json!([])), 3), None);
        assert!(imbalance(&topology(&[5461, 5462, 5461], json!([])), 4).is_some());
        assert!(imbalance(&topology(&[5461, 5463, 5460], json!([])), 3).is_some());
        assert!(imbalance(&topology(&[5461, 5462, 5461], json!([{}])), 3).is_some());
    }
}
