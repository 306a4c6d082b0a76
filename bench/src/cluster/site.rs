//! A cluster on several machines, each of which is a network namespace. Nodes can stop and return,
//! also at other addresses or without their directories. Each step is written to `events.log`,
//! next to the logs of the nodes.

pub mod healing;
pub mod holds;
pub mod key_ledger;
pub mod parallel;
pub mod plan;
pub mod recovery;
pub mod timed_rounds;

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use ringcache_test_support::network::VirtualNetwork;
use ringcache_test_support::server::{Directory, Server, ServerAddress};
use ringcache_test_support::writers::client::unix_millis;
use rustix::process::{Pid, Signal, setpriority_process};
use serde_json::Value;

use super::ClusterSetup;
use crate::child::campaign_node;
use crate::error::BenchError;
use plan::{Naming, SitePlan};

/// The machines and their nodes. The kernel kills a node when the thread that started it ends, so
/// one thread must own a site.
pub struct ClusterSite {
    /// The nodes. They are dropped before the network.
    pub nodes: Vec<Server>,
    /// The shape of the cluster.
    pub plan: SitePlan,
    network: VirtualNetwork,
    folder: Directory,
    ringcached: PathBuf,
    /// The machine whose name does not resolve.
    nameless: Option<usize>,
    /// Where the logs are saved.
    log_folder: PathBuf,
}

impl ClusterSite {
    /// Creates the machines, but starts no node. `name` is the folder for saved logs.
    pub fn new(
        setup: &ClusterSetup,
        name: &str,
        plan: SitePlan,
    ) -> Result<ClusterSite, BenchError> {
        let (folder, mut network) = (Directory::try_create()?, VirtualNetwork::new(plan.machines)?);
        network.resolve_in(folder.path())?;
        let (ringcached, log_folder) = (setup.ringcached.clone(), setup.log_folder.join(name));
        let site = ClusterSite {
            nodes: vec![],
            plan,
            network,
            folder,
            ringcached,
            nameless: None,
            log_folder,
        };
        site.write_names()?;
        Ok(site)
    }

    /// Starts all nodes for the first time, and waits until the cluster is whole.
    pub fn form(&mut self) -> Result<(), BenchError> {
        self.plan.nodes().try_for_each(|node| self.start(node))?;
        healing::await_whole(self).map(drop)
    }

    /// Starts a node with the current addresses of all machines.
    pub fn start(&mut self, node: usize) -> Result<(), BenchError> {
        let (machine, port) = (self.plan.machine_of(node), self.plan.port_of(node));
        self.note(&format!("node{node} starts at {}:{port}", self.network.host(machine)));
        let entry = |other| match self.plan.naming {
            Naming::Addresses => self.addresses_of(other)[0].clone(),
            Naming::Names | Naming::SharedName => self.addresses_of(other)[1].clone(),
        };
        let list = match self.plan.naming {
            Naming::SharedName => format!("{SHARED_NAME}:{port}"),
            _ => self.plan.nodes().map(entry).collect::<Vec<_>>().join(","),
        };
        let mut flags = format!(
            "--cluster {list} --cluster-dir {} --replication-port {port} --replicas 1 \
             --replication-mode {}",
            self.directory(node).display(),
            self.plan.mode()
        );
        if self.plan.zones > 0 {
            flags += &format!(" --zone z{}", self.plan.domain_of(node));
        }
        flags += &format!(" -l {}", self.network.host(machine));
        let mut launch = campaign_node(&self.ringcached, &self.folder, &flags)?;
        launch.name = format!("node{node}");
        launch.wrapper.extend(self.network.wrapper(machine));
        let process = Server::try_start(launch)?;
        // With its low priority, this thread would answer after seconds on a busy machine.
        if let Some(admin) = holds::find_thread(process.pid(), "admin").and_then(Pid::from_raw) {
            let _ = setpriority_process(Some(admin), 0);
        }
        match self.nodes.get_mut(node) {
            Some(stopped) => *stopped = process,
            None => self.nodes.push(process),
        }
        Ok(())
    }

    /// Kills nodes at the same moment.
    pub fn kill(&mut self, nodes: &[usize]) -> Result<(), BenchError> {
        self.kill_and(nodes, || Ok(()))
    }

    /// Kills nodes, and calls `watch` at once. On a busy machine, their exit can take seconds.
    pub fn kill_and<T>(
        &mut self,
        nodes: &[usize],
        watch: impl FnOnce() -> Result<T, BenchError>,
    ) -> Result<T, BenchError> {
        self.note(&format!("nodes {nodes:?} get SIGKILL"));
        self.check_processes()?;
        nodes.iter().for_each(|node| self.nodes[*node].signal("KILL"));
        let result = watch();
        nodes.iter().for_each(|node| self.nodes[*node].kill());
        result
    }

    /// Stops a node with SIGTERM.
    pub fn terminate(&mut self, node: usize) -> Result<(), BenchError> {
        self.note(&format!("node{node} gets SIGTERM"));
        Ok(self.nodes[node].stop_with(Signal::TERM)?)
    }

    /// Removes the directory of a node that does not run.
    pub fn remove_directory(&self, node: usize) -> Result<(), BenchError> {
        self.note(&format!("node{node} loses its directory"));
        fs::remove_dir_all(self.directory(node))
            .map_err(BenchError::os_error("cannot remove the directory of a node"))
    }

    /// Gives a machine whose nodes do not run a new IP address. Its name follows.
    pub fn change_address(&mut self, machine: usize) -> Result<(), BenchError> {
        self.network.change_address(machine)?;
        self.write_names()
    }

    /// Makes the names of all machines resolve, except for that of `machine`.
    pub fn set_nameless(&mut self, machine: Option<usize>) -> Result<(), BenchError> {
        self.note(&format!("machine without a name: {machine:?}"));
        self.nameless = machine;
        self.write_names()
    }

    /// Breaks or repairs the link between two machines.
    pub fn set_link(&self, machines: [usize; 2], works: bool) -> Result<(), BenchError> {
        let state = if works { "is repaired" } else { "breaks" };
        self.note(&format!("the link between machines {machines:?} {state}"));
        Ok(self.network.set_link(machines, works)?)
    }

    /// The addresses for clients. They reach every node that runs.
    pub fn targets(&self) -> Vec<ServerAddress> {
        self.nodes.iter().map(|node| node.address().clone()).collect()
    }

    /// The node that has this address of a status now.
    pub fn node_at(&self, address: &Value) -> Option<usize> {
        self.plan.nodes().find(|node| self.addresses_of(*node).iter().any(|own| address == own))
    }

    /// Errors: a node has panicked, or has exited by itself.
    pub fn check_processes(&mut self) -> Result<(), BenchError> {
        let Some(node) = self.nodes.iter_mut().position(Server::has_failed) else {
            return Ok(());
        };
        let panic = self.nodes[node].panic().unwrap_or_default();
        Err(BenchError::Violation(format!("node{node} has exited {panic}")))
    }

    /// Adds a line to `events.log`, with the time of day as in the logs of the nodes.
    pub fn note(&self, event: &str) {
        let now = Duration::from_millis(unix_millis());
        let [hours, minutes, seconds] =
            [(3600, 24), (60, 60), (1, 60)].map(|(unit, count)| now.as_secs() / unit % count);
        let line =
            format!("{hours:02}:{minutes:02}:{seconds:02}.{:03} {event}\n", now.subsec_millis());
        let path = self.folder.path().join("events.log");
        let file = OpenOptions::new().create(true).append(true).open(path);
        // No result depends on this file.
        let _ = file.and_then(|mut file| file.write_all(line.as_bytes()));
    }

    /// Saves the logs and each node's status, and returns `problem` with their folder.
    pub fn save_logs(&self, problem: &str) -> String {
        self.note(problem);
        for (node, process) in self.nodes.iter().enumerate() {
            if let Ok(status) = process.admin.cluster() {
                self.note(&format!("status of node{node}: {status}"));
            }
        }
        let problem = format!("{}: {problem}", self.plan);
        match self.folder.save_logs(&self.log_folder, &problem) {
            Ok(()) => format!("{problem}; the logs are in {}", self.log_folder.display()),
            Err(error) => format!("{problem}; {error}"),
        }
    }

    /// The replication port of a node, by IP address and by name.
    fn addresses_of(&self, node: usize) -> [String; 2] {
        let (machine, port) = (self.plan.machine_of(node), self.plan.port_of(node));
        [format!("{}:{port}", self.network.host(machine)), format!("machine{machine}:{port}")]
    }

    fn directory(&self, node: usize) -> PathBuf {
        self.folder.path().join(format!("node{node}.cluster"))
    }

    /// The nodes have mounted the file, so it must change in place. Its length stays the same, so
    /// that they never read an empty one.
    fn write_names(&self) -> Result<(), BenchError> {
        let named = (0..self.plan.machines).filter(|machine| Some(*machine) != self.nameless);
        let line =
            |machine| format!("{} machine{machine} {SHARED_NAME}\n", self.network.host(machine));
        let text = format!("127.0.0.1 localhost\n{}", named.map(line).collect::<String>());
        let path = self.folder.path().join("hosts");
        let file = OpenOptions::new().create(true).write(true).truncate(false).open(path);
        file.and_then(|file| file.write_all_at(format!("{text:\n<1024}").as_bytes(), 0))
            .map_err(BenchError::os_error("cannot write the names of the machines"))
    }
}

/// A name with the addresses of all machines.
const SHARED_NAME: &str = "cache";
