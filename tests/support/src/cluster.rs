//! The nodes of a cluster on this machine. A node is identified by its index in the list of
//! `--cluster`.

pub mod health;
mod permit;

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::error::{KitError, or_panic};
use crate::network::VirtualNetwork;
use crate::ports::free_port;
use crate::proxy::Proxy;
use crate::server::{Directory, Launch, Listen, Server, ServerAddress, skip};
use crate::text;
use crate::wait::{await_condition, poll};
use crate::writers::client::OperationClient;
use health::{imbalance, is_formed, unhealthy_reason};

/// Longest wait for a change of the cluster. A passing test waits for some seconds at most.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// The nodes of one cluster.
///
/// A cluster is *formed* when a primary serves each slot. It is *healthy* when, in addition, all
/// nodes are up, all replicas are in sync and nothing moves.
pub struct Cluster {
    /// All nodes, also those that do not run.
    pub nodes: Vec<Server>,
    /// Their replication ports.
    pub ports: Vec<u16>,
    /// An `etcd://` URL that replaces the list.
    pub etcd: Option<String>,
    /// The flags of the nodes that [`Cluster::start`] starts from now on.
    pub flags: Vec<String>,
    /// If not empty, the other nodes reach each node through its proxy.
    pub proxies: Vec<Proxy>,
    /// The network between the nodes, whose clients then need [`Listen::Socket`]. `None` on
    /// loopback. It is dropped after the nodes.
    pub network: Option<VirtualNetwork>,
    template: Launch,
}

impl Cluster {
    /// Chooses the ports of `count` nodes with these flags, and starts none of them. Waits while
    /// too many other tests run clusters.
    pub fn new(count: usize, flags: &[&str]) -> Self {
        permit::await_permit();
        Self::of(count, Launch::ringcached(flags))
    }

    /// Like [`Cluster::new`], for nodes that are started like `template`. If that has a fixed port,
    /// each node gets its own. It does not wait, because campaigns choose their number of clusters.
    pub fn of(count: usize, template: Launch) -> Self {
        let (nodes, ports, proxies) = (Vec::new(), Vec::new(), Vec::new());
        let flags = template.flags.clone();
        let mut cluster =
            Self { nodes, ports, etcd: None, flags, proxies, network: None, template };
        (0..count).for_each(|_| cluster.prepare_next());
        cluster
    }

    /// Like [`Cluster::new`], with `--client-hashing` for a client that lists the first nodes.
    pub fn hashing(count: usize, (client, listed): (&str, usize), flags: &[&str]) -> Self {
        permit::await_permit();
        let mut cluster =
            Self::of(count, Launch { listen: Listen::Port(0), ..Launch::ringcached(flags) });
        cluster.place_for(client, listed);
        cluster
    }

    /// Like [`Cluster::new`], on a [`Cluster::network`] with room for a proxy, and with the files
    /// in memory. Returns `None` if this process may not create networks.
    pub fn on_network(count: usize, flags: &str) -> Option<Self> {
        VirtualNetwork::check().inspect_err(|error| skip(&error.to_string())).ok()?;
        permit::await_permit();
        let mut launch = Launch::ringcached(&Vec::from_iter(flags.split_whitespace()));
        launch.listen = Listen::Socket;
        launch.directory = or_panic(Directory::inside("/dev/shm".as_ref()));
        let secret = launch.directory.write_secret("secret", "a secret for the nodes of a test");
        launch.flags.push(format!("--replication-secret={}", secret.display()));
        let mut cluster = Self::of(count, launch);
        cluster.network = Some(or_panic(VirtualNetwork::new(count + 1)));
        Some(cluster)
    }

    /// Adds the flags for such a client. The nodes must have fixed ports.
    pub fn place_for(&mut self, client: &str, listed: usize) {
        let servers = format!("--client-servers={}", self.client_list(listed));
        self.flags.retain(|flag| !flag.starts_with("--client-"));
        self.flags.extend([format!("--client-hashing={client}"), servers]);
    }

    /// The addresses for clients of the first `count` nodes.
    pub fn client_list(&self, count: usize) -> String {
        let address = |node: &Server| match node.launch.listen {
            Listen::Port(port) => format!("127.0.0.1:{port}"),
            _ => panic!("the node has no fixed port"),
        };
        Vec::from_iter(self.nodes[..count].iter().map(address)).join(",")
    }

    /// The commands that the running nodes have forwarded.
    pub fn forwarded(&self) -> u64 {
        self.running().map(|node| node.stat_number("ringcache_forwarded")).sum()
    }

    fn prepare_next(&mut self) {
        let mut launch = self.template.clone();
        launch.name = format!("node{}", self.nodes.len());
        if let Listen::Port(port) = &mut launch.listen {
            *port = free_port();
        }
        self.nodes.push(Server::prepare(launch));
        self.ports.push(free_port());
    }

    /// Starts `count` nodes, and waits until they have formed a cluster.
    pub fn formed(count: usize, flags: &[&str]) -> Self {
        let mut cluster = Self::new(count, flags);
        cluster.form();
        cluster
    }

    /// Starts all nodes, and waits until they have formed a cluster.
    pub fn form(&mut self) {
        self.form_first(self.nodes.len());
    }

    /// Starts the first `count` nodes, and waits until they have formed a cluster.
    pub fn form_first(&mut self, count: usize) {
        let list = self.list(count);
        (0..count).for_each(|at| self.start_with(at, &list));
        self.await_formed();
    }

    /// The value of `--cluster`: the first `count` addresses, or the URL of etcd.
    pub fn list(&self, count: usize) -> String {
        let addresses = || Vec::from_iter((0..count).map(|at| self.address(at))).join(",");
        self.etcd.clone().unwrap_or_else(addresses)
    }

    /// The flags that make a node a member of the cluster with this list.
    pub fn member_flags(&self, at: usize, list: &str) -> Vec<String> {
        let mut flags = vec!["-v".to_owned(), "--cluster".to_owned(), list.to_owned()];
        let mut add = |name: &str, value: String| flags.extend([name.to_owned(), value]);
        add("--replication-port", self.ports[at].to_string());
        if self.etcd.is_none() {
            add("--cluster-dir", self.voter_directory(at).display().to_string());
        }
        if let Some(proxy) = self.proxies.get(at) {
            add("--advertise", proxy.address());
        }
        if let Some(network) = &self.network {
            add("-l", network.host(at));
        }
        flags
    }

    /// The command of a node whose start is expected to fail. It has `flags` instead of
    /// [`Cluster::flags`].
    pub fn command_of(&self, at: usize, flags: &[&str]) -> Command {
        let mut launch = self.nodes[at].launch.clone();
        launch.flags = self.member_flags(at, &self.list(self.ports.len()));
        launch.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        launch.command()
    }

    /// Starts a node with the list of all nodes.
    pub fn start(&mut self, at: usize) {
        self.start_with(at, &self.list(self.ports.len()));
    }

    /// Starts a node with this value of `--cluster`.
    pub fn start_with(&mut self, at: usize, list: &str) {
        or_panic(self.try_start(at, list));
    }

    /// Like [`Cluster::start_with`], but returns the error.
    pub fn try_start(&mut self, at: usize, list: &str) -> Result<(), KitError> {
        self.nodes[at].launch.flags = [self.member_flags(at, list), self.flags.clone()].concat();
        if let Some(network) = &self.network {
            let wrapper = [self.template.wrapper.clone(), network.wrapper(at)];
            self.nodes[at].launch.wrapper = wrapper.concat();
        }
        self.nodes[at].try_restart()
    }

    /// Starts an additional node on loopback, which joins the cluster.
    pub fn add(&mut self) -> Result<(), KitError> {
        let count = self.nodes.len();
        self.prepare_next();
        self.try_start(count, &self.list(count))
    }

    /// Starts a `ringcached --proxy` for all nodes, and waits until it has their routes. A
    /// [`Cluster::network`] needs a further namespace for it.
    pub fn start_proxy(&self, flags: &[&str]) -> Server {
        let list = Vec::from_iter((0..self.nodes.len()).map(|at| self.address(at))).join(",");
        let mut launch =
            Launch::ringcached(&[&["-v", "--proxy", "--cluster", &list], flags].concat());
        if let Some(network) = &self.network {
            let secret = self.flags.iter().find(|flag| flag.starts_with("--replication-secret="));
            launch.flags.extend(secret.cloned());
            launch.listen = Listen::Socket;
            launch.wrapper = network.wrapper(self.nodes.len());
        }
        let proxy = Server::start(launch);
        crate::wait::await_value(|| proxy.status(), |it| it["proxy"]["cluster"].is_string());
        proxy
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, at: usize) {
        self.nodes[at].kill();
    }

    /// The directory with the files of all nodes.
    pub fn directory(&self) -> &Directory {
        &self.template.directory
    }

    /// A node's `--cluster-dir`.
    pub fn voter_directory(&self, at: usize) -> PathBuf {
        self.directory().path().join(format!("votes{at}"))
    }

    /// The address of a node in the topology.
    pub fn address(&self, at: usize) -> String {
        let host = self.network.as_ref().map_or("127.0.0.1".to_owned(), |it| it.host(at));
        format!("{host}:{}", self.proxies.get(at).map_or(self.ports[at], Proxy::port))
    }

    /// The node with this address in the topology.
    pub fn index_of(&self, address: &str) -> Option<usize> {
        (0..self.ports.len()).find(|at| self.address(*at) == address)
    }

    /// A node.
    pub fn node(&self, at: usize) -> &Server {
        &self.nodes[at]
    }

    /// The nodes that were started and not killed.
    pub fn running(&self) -> impl Iterator<Item = &Server> {
        self.nodes.iter().filter(|node| node.is_started())
    }

    /// Their addresses for clients.
    pub fn targets(&self) -> Vec<ServerAddress> {
        self.running().map(|node| node.address().clone()).collect()
    }

    /// The newest topology that a running node knows.
    pub fn topology(&self) -> Result<Value, KitError> {
        let replying = self.nodes.iter().filter(|node| node.can_reply());
        let known: Vec<Value> = replying.map(|it| it.admin.cluster()).collect::<Result<_, _>>()?;
        let newest = known.into_iter().max_by_key(|topology| topology["epoch"].as_u64());
        newest.ok_or_else(|| KitError::Violation("no node is running".to_string()))
    }

    /// The primary and the replicas of each group. The primary comes first.
    pub fn groups(&self) -> Result<Vec<Vec<usize>>, KitError> {
        let topology = self.topology()?;
        let groups = topology["groups"].as_array().into_iter().flatten();
        let members = groups.map(|group| {
            let replicas = group["replicas"].as_array().into_iter().flatten();
            let members = std::iter::once(&group["primary"]).chain(replicas);
            members.filter_map(|address| self.index_of(address.as_str()?)).collect()
        });
        Ok(members.collect())
    }

    /// The primary with the highest index. With two groups, it is never the first node.
    pub fn primary(&self) -> usize {
        let groups = or_panic(self.groups());
        *groups.iter().filter_map(|group| group.first()).max().expect("there is a primary")
    }

    /// The node that leads the changes of the topology.
    pub fn leader(&self) -> Result<usize, KitError> {
        let topology = self.topology()?;
        let leader = topology["leader"].as_str().and_then(|address| self.index_of(address));
        leader.ok_or_else(|| KitError::Violation(format!("the cluster has no leader: {topology}")))
    }

    /// The first of `keys` that this node serves, with its index.
    pub fn first_key_of(
        &self,
        at: usize,
        keys: impl Iterator<Item = String>,
    ) -> Result<(usize, String), KitError> {
        for (index, key) in keys.enumerate().take(10_000) {
            if self.nodes[at].admin.owner(&key)? == self.address(at) {
                return Ok((index, key));
            }
        }
        Err(KitError::Violation(format!("{} serves no key", self.address(at))))
    }

    /// A key that this node serves.
    pub fn key_of(&self, at: usize) -> String {
        or_panic(self.first_key_of(at, (0..).map(|number| format!("key{number}")))).1
    }

    /// The output of `ringctl cluster` at the first node, or its error.
    pub fn command(&self, words: &str) -> Result<String, String> {
        let output = self.node(0).ringctl(&Vec::from_iter(format!("cluster {words}").split(' ')));
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    /// The result of such a command, which must succeed.
    pub fn json(&self, words: &str) -> Value {
        serde_json::from_str(&self.command(&format!("{words} --json")).expect(words)).expect("JSON")
    }

    /// Changes a setting of the cluster.
    pub fn set(&self, name: &str, value: &str) {
        self.node(0).control(&["cluster", "set", name, value]);
    }

    /// Waits until all nodes that can reply see the cluster in this state.
    #[track_caller]
    pub fn await_that(&self, what: &str, condition: impl Fn(&Value) -> bool) {
        let replying = || self.nodes.iter().filter(|node| node.can_reply());
        let dissent = || replying().map(status).find(|status| !condition(status));
        if let Err(Some(status)) = poll(CHANGE_TIMEOUT, dissent, Option::is_none) {
            panic!("timed out waiting until {what}; {status}");
        }
    }

    /// Waits until the running nodes have formed a cluster.
    #[track_caller]
    pub fn await_formed(&self) {
        let count = self.running().count();
        self.await_that("the cluster is formed", |status| is_formed(status, count));
    }

    /// Waits until the cluster is healthy, and a voter that has stopped is replaced.
    pub fn await_healthy(&self) -> Result<(), KitError> {
        await_condition(|| {
            self.running().find_map(|node| {
                let reason = match node.admin.cluster() {
                    Ok(topology) => unhealthy_reason(&topology, self.running().count())?,
                    Err(error) => error.to_string(),
                };
                Some(format!("the cluster is not healthy: {}: {reason}", node.launch.name))
            })
        })
    }

    /// Waits until the cluster is healthy and no role is about to change.
    pub fn await_calm(&self) {
        or_panic(self.await_healthy());
        self.await_that("a node may stop", |status| {
            // This reason is the last one. It depends on the test's clients, and on no role.
            let reason = status["verdict"]["restart_waits_for"].as_str();
            reason.is_none_or(|reason| reason.ends_with("clients probably still skip it"))
        });
    }

    /// Waits until the slots are evenly divided among the nodes. The cluster must have no replicas.
    pub fn await_shares(&self) -> Result<(), KitError> {
        await_condition(|| match self.nodes[0].admin.cluster() {
            Ok(topology) => imbalance(&topology, self.nodes.len()),
            Err(error) => Some(error.to_string()),
        })
    }

    /// Waits until no group has the node `failed` as its primary. With `with_replicas`, also waits
    /// until no group is degraded.
    #[track_caller]
    pub fn await_groups(&self, what: &str, failed: Option<usize>, with_replicas: bool) {
        let failed = failed.map(|at| self.address(at));
        let is_right = |group: &Value| {
            failed.as_deref().is_none_or(|failed| group["primary"] != failed)
                && (!with_replicas || group["is_degraded"] == false)
        };
        self.await_that(what, |it| it["groups"].as_array().expect("a list").iter().all(is_right));
    }

    /// Describes the panics of all nodes, and the processes that have exited.
    pub fn crashes(&mut self) -> Vec<String> {
        let mut crashes = Vec::new();
        for (index, node) in self.nodes.iter_mut().enumerate() {
            crashes.extend(node.panic().map(|panic| format!("node{index}: {panic}")));
            if node.has_failed() {
                crashes.push(format!("node{index} has exited"));
            }
        }
        crashes
    }

    /// Describes the failures of all nodes: crashes, and evictions, which would look like lost
    /// records.
    pub fn failures(&mut self) -> Result<Vec<String>, KitError> {
        let mut failures = self.crashes();
        for (index, node) in self.nodes.iter_mut().enumerate() {
            if node.has_failed() {
                continue;
            }
            if OperationClient::connect(node.address())?.stat("evictions")? > 0 {
                failures.push(format!("node{index} has evicted records"));
            }
        }
        Ok(failures)
    }
}

/// `ringctl cluster status` of a node. Its exit code must match its verdict.
pub fn status(node: &Server) -> Value {
    let output = node.ringctl(&["cluster", "status", "--json"]);
    let status: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let code = match status["verdict"]["health"].as_str() {
        Some("degraded") => 4,
        Some("failing") => 5,
        _ => 0,
    };
    assert_eq!(output.status.code(), Some(code), "{status}");
    status
}
