//! Keeps the cluster thread informed about addresses: that of this node, those of a shared name,
//! and which process answers at each.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use ringcache_cluster::{Address, ClusterNode, NodeId, Time, Topology, VoterState, host};
use ringcache_replication::wire::greeting::{GreetingError, Hello};
use ringcache_uring::sys;

use super::lookups::Lookups;
use super::network::{KernelNetwork, is_loopback_host};
use super::own_address::{AddressOrigin, AddressRules, ListKind};
use super::peers::{self, Dial};
use super::{Cluster, ClusterError, ClusterOptions, ClusterStopped};
use crate::certificates::hosts::CertifiedHosts;
use crate::peer::{PeerStream, names};

/// Time between two checks of this node's address, and between lookups while it lacks a majority.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Time between two lookups otherwise.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
/// How long a check, and so also the start, waits for a resolver.
const LOOKUP_PATIENCE: Duration = Duration::from_secs(1);

/// Connects to the replication port of another node, and returns its introduction too.
pub type DialMember = Box<dyn Fn(&str) -> io::Result<(PeerStream, Hello)> + Send + Sync>;

/// The address of this node, and the lookups on which it depends.
pub(super) struct Addressing {
    pub rules: Arc<AddressRules>,
    lookups: Lookups,
    origin: AddressOrigin,
    pub address: Address,
    has_cluster: bool,
}

impl Addressing {
    /// Chooses an address without a lookup. `listening` are the addresses of the replication port.
    ///
    /// Errors: etcd is on this machine, so nothing shows how other machines reach this one.
    pub fn new(
        options: &ClusterOptions,
        listening: &[SocketAddr],
        saved: Option<&VoterState>,
        certified: CertifiedHosts,
    ) -> Result<Self, ClusterError> {
        let topology = saved.and_then(|saved| saved.committed.as_deref());
        let (kind, listed) = match &options.etcd {
            Some(etcd) => (ListKind::Etcd, &etcd.endpoints),
            None if has_shared_name(options, topology) => (ListKind::SharedName, &options.listed),
            None => (ListKind::Nodes, &options.listed),
        };
        if kind == ListKind::Etcd
            && options.advertise.is_none()
            && listed.iter().all(|endpoint| is_loopback_host(host(endpoint)))
        {
            return Err(ClusterError::EtcdIsLocal);
        }
        let rules = Arc::new(AddressRules {
            listed: listed.clone(),
            kind,
            advertise: options.advertise.clone(),
            bound: options.bound.clone(),
            port: listening.first().map_or(0, SocketAddr::port),
            listening: listening.iter().map(SocketAddr::ip).collect(),
            host_name: sys::host_name(),
            certified,
            network: Box::new(KernelNetwork),
        });
        let names = listed.iter().cloned().chain(rules.certified_addresses());
        let lookups = Lookups::new(&Vec::from_iter(names));
        let (origin, address) = rules.choose(lookups.resolved());
        Ok(Self { rules, lookups, origin, address, has_cluster: topology.is_some() })
    }

    /// Chooses the address with which the node starts. This starts threads.
    ///
    /// Errors: the list could make this node and another one each form a cluster.
    pub fn resolve(&mut self) -> Result<(), ClusterError> {
        self.lookups.refresh(LOOKUP_PATIENCE);
        if let Some(entry) = self.rules.ambiguous_entry(self.lookups.resolved()) {
            let error = ClusterError::AmbiguousName(entry.clone());
            if !self.has_cluster {
                return Err(error);
            }
            tracing::warn!("{error}");
        }
        (self.origin, self.address) = self.rules.choose(self.lookups.resolved());
        if self.origin <= AddressOrigin::Guessed && !self.rules.stays_on_machine() {
            tracing::warn!(
                "--cluster names no other machine that can be resolved and reached yet: this node \
                 announces {} for now. --advertise HOST:PORT sets its address",
                self.address
            );
        }
        Ok(())
    }

    /// Follows changes of names and addresses until the node stops.
    pub fn watch(mut self, cluster: &Cluster) -> Result<(), ClusterStopped> {
        let mut looked_up_at = Instant::now();
        loop {
            self.report_shared_name(cluster)?;
            self.update_address(cluster)?;
            let mut is_due = false;
            while !is_due {
                thread::sleep(cluster.pace(CHECK_INTERVAL));
                is_due = looked_up_at.elapsed() >= LOOKUP_INTERVAL
                    || self.is_lost()
                    || cluster.call(|node, now| node.topology().is_none() || node.is_deaf(now))?;
            }
            if self.rules.kind == ListKind::SharedName || self.origin < AddressOrigin::Advertised {
                self.lookups.refresh(LOOKUP_PATIENCE);
            }
            looked_up_at = Instant::now();
        }
    }

    fn is_lost(&self) -> bool {
        self.rules.is_lost(self.origin, &self.address, self.lookups.resolved())
    }

    fn report_shared_name(&self, cluster: &Cluster) -> Result<(), ClusterStopped> {
        if self.rules.kind != ListKind::SharedName {
            return Ok(());
        }
        let found = self.rules.shared_addresses(self.lookups.resolved());
        let addresses = found.iter().map(|address| address.to_string().into()).collect();
        cluster.call(move |node, now| node.set_resolved(addresses, now))
    }

    /// A machine that has no address for the moment keeps the old one, which may return.
    fn update_address(&mut self, cluster: &Cluster) -> Result<(), ClusterStopped> {
        let (origin, address) = self.rules.choose(self.lookups.resolved());
        if origin <= self.origin && (origin == AddressOrigin::Loopback || !self.is_lost()) {
            return Ok(());
        }
        if address != self.address {
            let wanted = address.clone();
            if !cluster.call(move |node, now| claim(node, wanted, now))? {
                return Ok(());
            }
            tracing::warn!(old = %self.address, new = %address, "this node has a new address");
            cluster.set_address(address.clone());
        }
        (self.origin, self.address) = (origin, address);
        Ok(())
    }
}

/// A cluster that knows a node by an entry of the list keeps that name: certificates may need it.
fn has_shared_name(options: &ClusterOptions, saved: Option<&Topology>) -> bool {
    let mut nodes = saved.iter().flat_map(|topology| &topology.nodes);
    let names_a_node = nodes.any(|node| options.listed.contains(&node.address));
    options.shared_name.is_some_and(|name| name.size.is_some() || !names_a_node)
}

/// Gives the node an address, unless another node that is up still has it.
fn claim(node: &mut ClusterNode, address: Address, now: Time) -> bool {
    let is_taken = node.topology().is_some_and(|topology| {
        topology.nodes.iter().any(|it| it.is_up && it.address == address && it.id != node.id())
    });
    // Without a majority, the topology may be outdated.
    let is_free = !is_taken || node.is_deaf(now);
    if is_free {
        node.set_address(address, now);
    }
    is_free
}

/// Returns a dialler that reports which process it has reached at each address.
pub(super) fn reporting(dial: DialMember, rules: Arc<AddressRules>, cluster: Arc<Cluster>) -> Dial {
    Arc::new(move |address: &str| {
        let entry = Address::from(address);
        // The accepting end would log a connection to itself as refused.
        let dialled = match address.parse() {
            Ok(address) if rules.is_listener(&address) => {
                Err(io::Error::other(GreetingError::Itself))
            }
            _ => dial(address),
        };
        let other = match &dialled {
            Ok((_, hello)) => Some(NodeId(hello.node as u64)),
            Err(error) if !peers::is_itself(error) => {
                if rules.listed.contains(&entry) {
                    let refusal = peers::is_refusal(error).then(|| error.to_string());
                    // Fails only if the node stops.
                    let _ = cluster.call(move |node, _| node.note_unreached(&entry, refusal));
                }
                return dialled.map(|(stream, _)| stream);
            }
            Err(_) if owns(&rules, &entry) => None,
            Err(_) => {
                return Err(io::Error::other(
                    "this address has led to the node itself, but may lead to other nodes too, so \
                     it cannot form a cluster: list the address of each node, or only one name \
                     that has all of them. Behind NAT, add --advertise",
                ));
            }
        };
        // Fails only if the node stops.
        let _ = cluster.call(move |node, _| node.note_reached(&entry, other.unwrap_or(node.id())));
        dialled.map(|(stream, _)| stream)
    })
}

fn owns(rules: &AddressRules, entry: &Address) -> bool {
    let resolve = |address: &Address| names::resolve(address).unwrap_or_default();
    let found = resolve(entry);
    rules.owns(entry, &found, &[])
        || rules.advertise.as_ref().is_some_and(|own| rules.owns(entry, &found, &resolve(own)))
}
