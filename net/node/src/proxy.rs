//! This node as a proxy (`--proxy`): it forwards all commands to a cluster without joining it.
//!
//! The workers treat it as a node that serves no slots. `following` keeps its routes up to date.

mod following;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ringcache_cluster::reads::RouteFollower;
use ringcache_cluster::{Address, NodeId, Time, Topology, host};
use ringcache_monitor::admin::ProxyStatus;
use ringcache_uring::{queued_stderr, sys};
use ringcache_worker::routes::Routes;
use ringcache_worker::routing::Routing;

use crate::slot_rule;
pub use following::{DialSource, Following};

/// A proxy counts as failing for this time after a command has failed.
const ERROR_MEMORY: Duration = Duration::from_secs(3);
/// `EX_TEMPFAIL`.
const EXIT_TRY_AGAIN: i32 = 75;

/// `--proxy` and the flags that describe its place.
#[derive(Clone, Debug, PartialEq)]
pub struct ProxyOptions {
    /// `--cluster`: the replication ports of some nodes.
    pub listed: Vec<Address>,
    /// Whether all of `listed` has one name that may cover several machines.
    pub has_shared_name: bool,
    /// `--zone`.
    pub zone: Option<String>,
    /// `--advertise-client`.
    pub client_address: Option<Address>,
}

/// What a proxy knows about its cluster.
pub struct ClusterProxy {
    /// The routes of the workers.
    pub routing: Arc<Routing>,
    id: NodeId,
    zone: Option<String>,
    /// The reply to `config get cluster`.
    node_list: Vec<u8>,
    /// Where it listens for the clients of its machine.
    client_address: Option<String>,
    contact: Mutex<Contact>,
}

struct Contact {
    follower: RouteFollower,
    /// Why the last request to a node has failed.
    failures: BTreeMap<Address, String>,
    /// The nodes that have answered with the topology of another cluster.
    foreign: BTreeSet<Address>,
    /// The number of failed commands, and when it was last seen to grow.
    errors: (u64, Option<Time>),
    /// [`Contact::lacks_quorum`] when the routes were computed.
    lacked_quorum: bool,
}

impl ClusterProxy {
    /// Creates a proxy whose clients connect to `listening`.
    pub fn new(options: &ProxyOptions, id: NodeId, listening: &[SocketAddr]) -> Self {
        let client_address = local_address(listening);
        let node_list = node_list(options.client_address.as_deref().or(client_address.as_deref()));
        let (routing, mut routes) = (Arc::<Routing>::default(), Routes::default());
        routes.node_list.clone_from(&node_list);
        routing.set_routes(routes);
        routing.set_serves_until(None);
        let follower = RouteFollower::new(options.listed.clone());
        let (failures, foreign, errors, lacked_quorum) = Default::default();
        let contact = Mutex::new(Contact { follower, failures, foreign, errors, lacked_quorum });
        Self { routing, id, zone: options.zone.clone(), node_list, client_address, contact }
    }

    fn contact(&self) -> MutexGuard<'_, Contact> {
        self.contact.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Accepts the topology of the node at `address`. Returns whether the routes have changed.
    fn receive(&self, (address, node): (&Address, NodeId), topology: Arc<Topology>) -> bool {
        let mut contact = self.contact();
        contact.failures.remove(address);
        let is_first = contact.follower.topology().is_none();
        let is_other = contact.follower.topology().is_some_and(|it| it.cluster != topology.cluster);
        let is_news = contact.follower.receive(node, Arc::clone(&topology), sys::boot_time());
        contact.foreign.retain(|other| other != address && !(is_other && is_news));
        contact.foreign.extend((is_other && !is_news).then(|| address.clone()));
        if !is_news {
            return false;
        }
        let rule = topology.settings.fields.slot_rule();
        if let Some(rule) = rule.filter(|_| is_first) {
            slot_rule::set_late(rule);
        }
        if rule != slot_rule::own() {
            tracing::error!(
                "the cluster has another --client-hashing than this proxy has used so far: \
                 start the proxy again"
            );
            queued_stderr::flush();
            std::process::exit(EXIT_TRY_AGAIN);
        }
        let cluster = format!("{:016x}", topology.cluster.0);
        if is_other {
            tracing::warn!(cluster, "the former cluster is gone: this proxy now uses another one");
        }
        tracing::info!(epoch = topology.epoch, cluster, "the topology has changed");
        self.publish(&mut contact)
    }

    /// Tells the workers if a quorum was lost or regained. Returns whether the routes have changed.
    fn review_quorum(&self, contact: &mut Contact) -> bool {
        contact.lacks_quorum() != contact.lacked_quorum && self.publish(contact)
    }

    /// Computes the routes of the workers. Returns whether they have changed.
    fn publish(&self, contact: &mut Contact) -> bool {
        let Some(topology) = contact.follower.topology().cloned() else { return false };
        contact.lacked_quorum = contact.lacks_quorum();
        let mut routes = Routes::in_zone(&topology, (self.id, self.zone.as_deref()), |_| false);
        routes.is_proxy = true;
        routes.delays_failovers |= contact.lacked_quorum;
        routes.has_late_rule = slot_rule::is_late();
        (routes.node_list, routes.topology) = (self.node_list.clone(), Some(topology));
        self.routing.set_routes(routes)
    }

    /// Whether a node has recently confirmed the routes.
    pub fn is_in_contact(&self) -> bool {
        self.contact().follower.is_in_contact(sys::boot_time())
    }

    /// Whether a command has recently failed.
    pub fn has_failed_commands(&self) -> bool {
        self.contact().has_failed_commands(sys::boot_time())
    }

    /// The state for `ringctl status`.
    pub fn status(&self, copy_bytes: u64) -> ProxyStatus {
        let (contact, routes) = (self.contact(), self.routing.routes());
        ProxyStatus {
            cluster: routes.cluster.map(|cluster| format!("{:016x}", cluster.0)),
            epoch: routes.epoch,
            zone: self.zone.clone(),
            read_lag_ms: routes.reads.map_or(0, |rules| rules.lag.as_millis() as u64),
            client_address: self.client_address.clone(),
            lost_slots: routes.lost_slots(),
            trouble: contact.trouble(sys::boot_time()),
            copy_bytes,
        }
    }
}

impl Contact {
    fn has_failed_commands(&self, now: Time) -> bool {
        self.errors.1.is_some_and(|at| now < at + ERROR_MEMORY)
    }

    fn lacks_quorum(&self) -> bool {
        self.follower.lacks_quorum(|node| self.failures.contains_key(node))
    }

    /// The worst problem of the proxy.
    fn trouble(&self, now: Time) -> Option<String> {
        let mut by_reason = BTreeMap::<&str, Vec<&str>>::new();
        for (address, reason) in &self.failures {
            by_reason.entry(reason).or_default().push(address);
        }
        let all = by_reason.iter().map(|(reason, nodes)| format!("{}: {reason}", nodes.join(", ")));
        let reasons = all.reduce(|all, next| all + "; " + &next);
        let problem = match self.foreign.first() {
            Some(other) => format!("--cluster leads to two clusters: {other} is in the other one"),
            _ if !self.follower.is_in_contact(now) => {
                "this proxy has no contact with its cluster".into()
            }
            _ if self.has_failed_commands(now) => "commands fail at this proxy".into(),
            _ if self.lacks_quorum() => {
                "this proxy reaches no majority of the voters, so its routes may be outdated".into()
            }
            _ => return None,
        };
        Some(reasons.into_iter().fold(problem, |problem, reasons| format!("{problem} ({reasons})")))
    }
}

fn local_address(listening: &[SocketAddr]) -> Option<String> {
    listening.iter().min_by_key(|address| address.is_ipv6()).map(|address| {
        let ip = Some(address.ip()).filter(|ip| !ip.is_unspecified());
        SocketAddr::new(ip.unwrap_or(Ipv4Addr::LOCALHOST.into()), address.port()).to_string()
    })
}

/// A list of nodes with only this proxy.
fn node_list(address: Option<&str>) -> Vec<u8> {
    let node = address.map(|address| {
        let (name, port) = (host(address).trim_matches(['[', ']']), address.rsplit(':').next());
        format!("{name}|{name}|{}", port.unwrap_or_default())
    });
    format!("1\n{}\n", node.unwrap_or_default()).into_bytes()
}
