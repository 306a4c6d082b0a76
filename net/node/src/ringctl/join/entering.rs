//! Starts the nodes of a new machine, and waits until they have their places in the cluster.

use std::net::{TcpStream, ToSocketAddrs};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use ringcache_cluster::verdict::ClusterHealth;
use ringcache_monitor::admin::StatusQuery;

use super::system::{SERVICE, systemctl};
use crate::bundle::{BundleManifest, NodePorts, PlannedMachine};
use crate::cluster::operator::ClusterOperator;
use crate::cluster::wait::{READY_TIME_MAX, until_restart_is_safe};
use crate::connection::NodeConnection;
use crate::error::RequestError;
use crate::printer::Printer;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time in which a node finds its cluster, if the other machines answer.
const CONTACT_TIME_MAX: Duration = Duration::from_secs(20);
const CONNECT_TIME_MAX: Duration = Duration::from_secs(2);

/// A machine whose files are installed.
struct NewMachine<'a> {
    manifest: &'a BundleManifest,
    machine: &'a PlannedMachine,
    printer: &'a Printer,
}

/// The state of the cluster after a machine has entered it.
pub enum EntryOutcome {
    Ready,
    /// These machines must join before the cluster is formed.
    WaitsFor(Vec<String>),
    /// The text names other machines that are down.
    OthersDown(String),
}

/// Starts the nodes or the proxy of an installed bundle. `has_joined` says that an earlier run has
/// done that, so that no roles must be taken over.
pub fn start_all(
    manifest: &BundleManifest,
    has_joined: bool,
    printer: &Printer,
) -> Result<EntryOutcome, RequestError> {
    let Some(machine) = &manifest.machine else { return start_proxy(manifest.port) };
    let machine = NewMachine { manifest, machine, printer };
    if has_joined { machine.resume() } else { machine.enter() }
}

fn start(unit: &str) -> Result<(), RequestError> {
    let advice = "`journalctl -u 'ringcached*'` has the reason. Then run this command again";
    systemctl(&["start", unit]).map_err(|error| RequestError::Failed(format!("{error} {advice}")))
}

/// Starts a proxy, and waits until it has found its cluster.
fn start_proxy(port: u16) -> Result<EntryOutcome, RequestError> {
    start(SERVICE)?;
    let socket = proxy_socket(port);
    await_contact("the proxy does not reach its cluster", || {
        let status = NodeConnection::open(Some(&socket), port)?.ask(&StatusQuery)?;
        let proxy = status.proxy.unwrap_or_default();
        Ok(proxy.trouble.or(proxy.cluster.is_none().then(|| "no node answers".to_owned())))
    })?;
    Ok(EntryOutcome::Ready)
}

/// Waits until the nodes of this machine, or its proxy, have loaded the bundle's certificate.
pub fn await_certificate(manifest: &BundleManifest) -> Result<(), RequestError> {
    let sockets = match &manifest.machine {
        Some(machine) => {
            machine.nodes(manifest.port).into_iter().enumerate().map(node_socket).collect()
        }
        None => vec![proxy_socket(manifest.port)],
    };
    sockets.iter().try_for_each(|socket| {
        await_contact("the new certificate is not in use", || {
            let status = NodeConnection::open(Some(socket), manifest.port)?.ask(&StatusQuery)?;
            let is_loaded = status.replication_certificate_end == Some(manifest.valid_until);
            Ok((!is_loaded)
                .then(|| "the flags name another file, or the log has the reason".to_owned()))
        })
    })
}

fn proxy_socket(port: u16) -> PathBuf {
    format!("/run/ringcached/{port}.sock").into()
}

fn node_socket((at, ports): (usize, NodePorts)) -> PathBuf {
    format!("/run/ringcached-{}/{}.sock", at + 1, ports.clients).into()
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
    /// Starts the nodes, and waits until they are members or the cluster lacks other machines.
    fn resume(&self) -> Result<EntryOutcome, RequestError> {
        start(SERVICE)?;
        let missing = self.silent_machines();
        if !missing.is_empty() && self.operator().status()?.formed().is_none() {
            return Ok(EntryOutcome::WaitsFor(missing));
        }
        self.nodes().into_iter().try_for_each(|ports| self.await_member(ports))?;
        Ok(EntryOutcome::Ready)
    }

    /// For the first start. It also waits until the cluster can lose a machine.
    fn enter(&self) -> Result<EntryOutcome, RequestError> {
        if self.machine.since > 1 {
            self.take_places()?;
        }
        if let waiting @ EntryOutcome::WaitsFor(_) = self.resume()? {
            return Ok(waiting);
        }
        // The cluster cannot become ready then.
        let status = self.operator().status()?;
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
        let operator = self.operator();
        let name = &self.machine.name;
        for (at, ports) in self.nodes().into_iter().enumerate() {
            start(&format!("ringcached@{}.service", at + 1))?;
            self.await_member(ports)?;
            // This machine may have been replaced or removed earlier.
            operator.change_retired(|retired| retired.retain(|other| other != name))?;
            operator.cancel_drain(&format!("{name}:{}", ports.replication))?;
            if at == 0 && !self.machine.is_witness {
                operator.change_client_servers(|servers| self.enter_list(servers))?;
            }
            for old in self.manifest.replaced_machines() {
                operator.drain(&format!("{old}:{}", ports.replication))?;
            }
        }
        operator.change_retired(|retired| {
            retired.retain(|name| !self.machine.replaces.contains(name));
            retired.splice(0..0, self.manifest.replaced_machines().cloned());
        })
    }

    /// Adds this machine to the list of direct clients.
    fn enter_list(&self, servers: &mut Vec<String>) {
        let entry = |name: &String| format!("{name}:{}", self.manifest.port);
        let own = entry(&self.machine.name);
        if servers.contains(&own) {
            return;
        }
        let old = Vec::from_iter(self.manifest.replaced_machines().map(entry));
        match servers.iter().position(|server| old.contains(server)) {
            Some(at) => servers[at] = own,
            None => servers.push(own),
        }
    }

    fn await_member(&self, ports: NodePorts) -> Result<(), RequestError> {
        let address = format!("{}:{}", self.machine.name, ports.replication);
        await_contact(&format!("{address} has not joined the cluster"), || {
            let status = self.operator().status()?;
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
        node_socket((0, self.nodes()[0]))
    }

    fn operator(&self) -> ClusterOperator<'_> {
        let connect = || NodeConnection::open(Some(&self.socket()), self.manifest.port);
        ClusterOperator { connect: Box::new(connect), evicts: false, printer: self.printer }
    }
}
