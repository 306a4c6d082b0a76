//! Starts the nodes of a new machine, and waits until they have their places in the cluster.

use std::net::{TcpStream, ToSocketAddrs};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use ringcache_cluster::status::{ClusterStatus, FormedCluster};
use ringcache_cluster::verdict::ClusterHealth;
use ringcache_monitor::admin::{AdminRequest, MoveOptions, StatusQuery};
use serde::Deserialize;

use super::system::{SERVICE, systemctl};
use crate::bundle::{BundleManifest, NodePorts, PlannedMachine, RETIRED_MAX};
use crate::cluster::wait::until_restart_is_safe;
use crate::connection::NodeConnection;
use crate::error::RequestError;
use crate::printer::Printer;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time in which a node finds its cluster, if the other machines answer.
const CONTACT_TIME_MAX: Duration = Duration::from_secs(20);
const CONNECT_TIME_MAX: Duration = Duration::from_secs(2);
/// The replicas of a full cluster may need a full sync.
const READY_TIME_MAX: Duration = Duration::from_secs(1800);

/// A machine whose files are installed.
pub struct NewMachine<'a> {
    pub manifest: &'a BundleManifest,
    pub machine: &'a PlannedMachine,
    pub printer: &'a Printer,
}

/// The state of the cluster after a machine has entered it.
pub enum EntryOutcome {
    Ready,
    /// These machines must join before the cluster is formed.
    WaitsFor(Vec<String>),
    /// The text names other machines that are down.
    OthersDown(String),
}

pub fn start(unit: &str) -> Result<(), RequestError> {
    let advice = "`journalctl -u 'ringcached*'` has the reason. Then run this command again";
    systemctl(&["start", unit]).map_err(|error| RequestError::Failed(format!("{error} {advice}")))
}

/// Starts a proxy, and waits until it has found its cluster.
pub fn start_proxy(port: u16) -> Result<(), RequestError> {
    start(SERVICE)?;
    let socket = PathBuf::from(format!("/run/ringcached/{port}.sock"));
    await_contact("the proxy does not reach its cluster", || {
        let status = NodeConnection::open(Some(&socket), port)?.ask(&StatusQuery)?;
        let proxy = status.proxy.unwrap_or_default();
        Ok(proxy.trouble.or(proxy.cluster.is_none().then(|| "no node answers".to_owned())))
    })
}

/// Polls until `obstacle` returns `None`.
fn await_contact(
    failure: &str,
    obstacle: impl Fn() -> Result<Option<String>, RequestError>,
) -> Result<(), RequestError> {
    let began = Instant::now();
    while let Some(reason) = obstacle()? {
        if began.elapsed() >= CONTACT_TIME_MAX {
            return Err(RequestError::Failed(format!(
                "{failure}: {reason}. It keeps trying: correct that, and run this command again"
            )));
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

impl NewMachine<'_> {
    pub fn enter(&self) -> Result<EntryOutcome, RequestError> {
        if self.machine.since == 1 {
            start(SERVICE)?;
            let missing = self.silent_machines();
            if !missing.is_empty() && self.status()?.formed().is_none() {
                return Ok(EntryOutcome::WaitsFor(missing));
            }
            self.await_member(self.nodes()[0])?;
        } else {
            self.take_places()?;
        }
        // The cluster cannot become ready then.
        let status = self.status()?;
        let down = status.verdict().and_then(|verdict| verdict.machines_down.as_ref());
        if let Some(down) = down.filter(|down| down.health >= ClusterHealth::Degraded) {
            return Ok(EntryOutcome::OthersDown(down.text.clone()));
        }
        let socket = self.socket();
        let connect = move || NodeConnection::open(Some(&socket), 0);
        until_restart_is_safe(READY_TIME_MAX, connect, self.printer)?;
        Ok(EntryOutcome::Ready)
    }

    /// Two spares would form a new group. So a replacement starts one node at a time, and each
    /// takes over from one node of the old machine.
    fn take_places(&self) -> Result<(), RequestError> {
        for (at, ports) in self.nodes().into_iter().enumerate() {
            start(&format!("ringcached@{}.service", at + 1))?;
            self.await_member(ports)?;
            self.end_retirement(ports)?;
            if at == 0 && !self.machine.is_witness {
                self.enter_list()?;
            }
            for old in self.manifest.replaced_machines() {
                self.drain(&format!("{old}:{}", ports.replication), false)?;
            }
        }
        self.change_retired(|retired| {
            retired.retain(|name| !self.machine.replaces.contains(name));
            retired.splice(0..0, self.manifest.replaced_machines().cloned());
        })?;
        start(SERVICE)
    }

    /// Lets a node of a machine that was replaced or removed earlier get roles again.
    fn end_retirement(&self, ports: NodePorts) -> Result<(), RequestError> {
        self.change_retired(|retired| retired.retain(|name| *name != self.machine.name))?;
        let address = format!("{}:{}", self.machine.name, ports.replication);
        if self.formed()?.nodes.iter().any(|node| node.address == address && node.is_drained) {
            self.drain(&address, true)?;
        }
        Ok(())
    }

    fn change_retired(&self, change: impl Fn(&mut Vec<String>)) -> Result<(), RequestError> {
        let Some(before) = self.formed()?.settings.get("retired-machines") else { return Ok(()) };
        let mut retired =
            Vec::from_iter(before.split(',').filter(|name| *name != "off").map(str::to_owned));
        change(&mut retired);
        retired.truncate(RETIRED_MAX);
        let after = if retired.is_empty() { "off".to_owned() } else { retired.join(",") };
        if after == before { Ok(()) } else { self.set("retired-machines", after) }
    }

    fn set(&self, name: &str, value: String) -> Result<(), RequestError> {
        let request = AdminRequest::ClusterSet { name: name.to_owned(), value, evict: false };
        self.connect()?.execute(&request, self.printer).map(drop)
    }

    /// Adds this machine to the list of direct clients, if the cluster has one.
    fn enter_list(&self) -> Result<(), RequestError> {
        let cluster = self.formed()?;
        let listed = cluster.client_hashing.and(cluster.settings.get("client-servers"));
        let Some(listed) = listed else { return Ok(()) };
        let entry = |name: &String| format!("{name}:{}", self.manifest.port);
        let own = entry(&self.machine.name);
        let mut servers = Vec::from_iter(listed.split(',').map(str::to_owned));
        if servers.contains(&own) {
            return Ok(());
        }
        let old = Vec::from_iter(self.manifest.replaced_machines().map(entry));
        match servers.iter().position(|server| old.contains(server)) {
            Some(at) => servers[at] = own,
            None => servers.push(own),
        }
        self.set("client-servers", servers.join(","))
    }

    fn drain(&self, address: &str, cancel: bool) -> Result<(), RequestError> {
        if self.formed()?.nodes.iter().any(|node| node.address == address) {
            let node = Some(address.to_owned());
            let request =
                AdminRequest::ClusterDrain { node, cancel, options: MoveOptions::default() };
            self.connect()?.execute(&request, self.printer)?;
        }
        Ok(())
    }

    fn await_member(&self, ports: NodePorts) -> Result<(), RequestError> {
        let address = format!("{}:{}", self.machine.name, ports.replication);
        await_contact(&format!("{address} has not joined the cluster"), || {
            let status = self.status()?;
            let mut nodes = status.formed().into_iter().flat_map(|cluster| &cluster.nodes);
            let reason = status.verdict().and_then(|verdict| verdict.restart_waits_for.clone());
            let is_member = nodes.any(|node| node.is_up && node.address == address);
            Ok((!is_member).then(|| reason.unwrap_or_else(|| "no voter hears it".to_owned())))
        })
    }

    fn silent_machines(&self) -> Vec<String> {
        let port = self.nodes()[0].replication;
        let is_silent = |name: &String| {
            let mut addresses = (name.as_str(), port).to_socket_addrs().into_iter().flatten();
            !addresses.any(|address| TcpStream::connect_timeout(&address, CONNECT_TIME_MAX).is_ok())
        };
        let others = self.manifest.machines.iter().filter(|name| **name != self.machine.name);
        others.filter(|name| is_silent(name)).cloned().collect()
    }

    fn nodes(&self) -> Vec<NodePorts> {
        self.machine.nodes(self.manifest.port)
    }

    fn socket(&self) -> PathBuf {
        format!("/run/ringcached-1/{}.sock", self.manifest.port).into()
    }

    fn connect(&self) -> Result<NodeConnection, RequestError> {
        NodeConnection::open(Some(&self.socket()), self.manifest.port)
    }

    fn status(&self) -> Result<ClusterStatus, RequestError> {
        let status = self.connect()?.execute(&AdminRequest::ClusterStatus {}, self.printer)?;
        Ok(ClusterStatus::deserialize(status)?)
    }

    fn formed(&self) -> Result<FormedCluster, RequestError> {
        let formed = self.status()?.formed().cloned();
        formed.ok_or_else(|| RequestError::Failed("the node has lost its cluster".to_owned()))
    }
}
