//! Decides at which address other nodes reach this one, and which addresses mean this node.

use std::net::{IpAddr, SocketAddr};

use ringcache_cluster::{Address, host};

use super::lookups::ResolvedNames;
use super::network::{MachineNetwork, is_loopback_host, is_same_host, literal_ip};
use crate::certificates::hosts::CertifiedHosts;

/// Where an address of this node comes from. Later ones are better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressOrigin {
    /// The machine has no other address yet.
    Loopback,
    /// Any address of the machine.
    Guessed,
    /// The address from which this node reaches the listed ones.
    Routed,
    /// The host of `-l`.
    Bound,
    /// A name of this machine in the node's certificate.
    Certified,
    /// An entry of `--cluster`, or an address of its shared name.
    Listed,
    /// `--advertise`.
    Advertised,
}

/// What the addresses of `--cluster` are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListKind {
    Nodes,
    SharedName,
    Etcd,
}

/// The flags and the machine from which the address of this node follows.
pub struct AddressRules {
    pub listed: Vec<Address>,
    pub kind: ListKind,
    pub advertise: Option<Address>,
    pub bound: Option<Address>,
    /// The replication port, and the addresses on which it listens.
    pub port: u16,
    pub listening: Vec<IpAddr>,
    pub host_name: String,
    pub certified: CertifiedHosts,
    pub network: Box<dyn MachineNetwork>,
}

impl AddressRules {
    /// The best address, given the names of the list that have resolved so far.
    pub fn choose(&self, resolved: &ResolvedNames) -> (AddressOrigin, Address) {
        let (origin, address) = self.choose_without_certificate(resolved);
        if origin >= AddressOrigin::Listed || self.certified.covers(host(&address)) {
            return (origin, address);
        }
        // Other nodes would refuse the certificate at that address.
        let is_own = |found: &SocketAddr| self.is_listener(found) || self.is_own_name(found);
        let certified = self.certified_addresses().find(|name| {
            let found = resolved.get(name).map_or(&[][..], Vec::as_slice);
            found.iter().any(is_own) && !self.is_ambiguous(name, found)
        });
        certified.map_or((origin, address), |name| (AddressOrigin::Certified, name))
    }

    /// The names of the certificate, with this node's port. A shared name needs none of them.
    pub fn certified_addresses(&self) -> impl Iterator<Item = Address> {
        let names = self.certified.names(&self.host_name).into_iter();
        let usable = |name: &String| {
            self.kind != ListKind::SharedName
                && (self.stays_on_machine() || !is_loopback_host(name))
        };
        names.filter(usable).map(|name| format!("{name}:{}", self.port).into())
    }

    fn choose_without_certificate(&self, resolved: &ResolvedNames) -> (AddressOrigin, Address) {
        let at = |ip: IpAddr| Address::from(SocketAddr::new(ip, self.port).to_string());
        let others = || self.addresses(resolved).map(|address| address.ip());
        if let Some(address) = &self.advertise {
            (AddressOrigin::Advertised, address.clone())
        } else if let Some(address) = self.own_entry(resolved) {
            (AddressOrigin::Listed, address)
        } else if let Some(address) = &self.bound {
            (AddressOrigin::Bound, address.clone())
        } else if let Some(ip) = self.source_towards(others(), self.stays_on_machine()) {
            (AddressOrigin::Routed, at(ip))
        } else if let Some(ip) = self.any_outer_address().filter(|_| !self.stays_on_machine()) {
            (AddressOrigin::Guessed, at(ip))
        } else {
            (AddressOrigin::Loopback, at([127, 0, 0, 1].into()))
        }
    }

    /// Whether an address that [`choose`](Self::choose) has returned no longer means this node.
    pub fn is_lost(&self, origin: AddressOrigin, own: &Address, resolved: &ResolvedNames) -> bool {
        match (origin, literal_ip(host(own))) {
            (AddressOrigin::Advertised | AddressOrigin::Bound, _) => false,
            (_, Some(ip)) => !self.network.has(ip),
            (_, None) => resolved.get(own).is_some_and(|found| self.is_ambiguous(own, found)),
        }
    }

    /// The addresses of the shared name, in one family: a machine with two would count twice.
    pub fn shared_addresses(&self, resolved: &ResolvedNames) -> Vec<SocketAddr> {
        let uses_ipv4 = self.listening.iter().any(IpAddr::is_ipv4)
            && self.addresses(resolved).any(|address| address.is_ipv4());
        self.addresses(resolved).filter(|address| address.is_ipv4() == uses_ipv4).collect()
    }

    /// An entry with this node's port that several machines would take for their own.
    pub fn ambiguous_entry(&self, resolved: &ResolvedNames) -> Option<&Address> {
        self.entries(resolved).find_map(|(entry, found)| {
            let has_port = found.iter().any(|address| address.port() == self.port);
            (has_port && self.is_ambiguous(entry, found)).then_some(entry)
        })
    }

    /// This node has reached itself at `entry`. Returns whether all others would reach it there.
    /// A load balancer does not do that, and several nodes would each form a cluster. `advertised`
    /// are the addresses of `--advertise`.
    pub fn owns(&self, entry: &Address, found: &[SocketAddr], advertised: &[SocketAddr]) -> bool {
        let is_own = |it: &SocketAddr| self.network.has(it.ip()) || advertised.contains(it);
        found.iter().any(is_own) && (found == advertised || !self.is_ambiguous(entry, found))
    }

    /// The address at which other machines reach this node, preferably those at `others`. `None` if
    /// it listens only on loopback.
    pub fn outer_address(&self, others: impl Iterator<Item = IpAddr>) -> Option<IpAddr> {
        self.source_towards(others, false).or_else(|| self.any_outer_address())
    }

    /// Whether the replication port of this node has this address.
    pub fn is_listener(&self, address: &SocketAddr) -> bool {
        address.port() == self.port && self.listens_on(address.ip())
    }

    /// Whether other nodes can only be on this machine.
    pub fn stays_on_machine(&self) -> bool {
        self.listening.iter().all(IpAddr::is_loopback)
            || self.listed.iter().all(|entry| is_loopback_host(host(entry)))
    }

    fn own_entry(&self, resolved: &ResolvedNames) -> Option<Address> {
        let is_own = |it: &SocketAddr| self.is_listener(it);
        if self.kind == ListKind::SharedName {
            let mut own = self.shared_addresses(resolved).into_iter().filter(is_own);
            let own = own.find(|it| self.stays_on_machine() || is_outer(it.ip()));
            return own.map(|address| address.to_string().into());
        }
        let usable = || {
            self.entries(resolved).filter(|(entry, found)| {
                (self.stays_on_machine() || !is_loopback_host(host(entry)))
                    && !self.is_ambiguous(entry, found)
            })
        };
        let is_own_name = |found: &SocketAddr| self.is_own_name(found);
        let own = usable().find(|(_, found)| found.iter().any(is_own));
        let own = own.or_else(|| usable().find(|(_, found)| found.iter().any(is_own_name)));
        own.map(|(entry, _)| entry.clone())
    }

    /// Debian maps a machine's own name to 127.0.1.1. Other machines get its real address.
    fn is_own_name(&self, found: &SocketAddr) -> bool {
        found.port() == self.port && found.ip().is_loopback() && !self.stays_on_machine()
    }

    /// Whether a name has addresses of this machine and of others, in one family.
    fn is_ambiguous(&self, entry: &Address, found: &[SocketAddr]) -> bool {
        let (own, foreign): (Vec<&SocketAddr>, Vec<_>) =
            found.iter().partition(|address| self.network.has(address.ip()));
        own.iter().any(|own| foreign.iter().any(|other| other.is_ipv4() == own.is_ipv4()))
            && self.advertise.as_ref() != Some(entry)
            && !is_same_host(host(entry), &self.host_name)
    }

    /// The resolved entries that each name one node.
    fn entries<'a, 'r>(
        &'a self,
        resolved: &'r ResolvedNames,
    ) -> impl Iterator<Item = (&'a Address, &'r [SocketAddr])> {
        let entries = self.listed.iter().filter(|_| self.kind == ListKind::Nodes);
        entries.filter_map(|entry| Some((entry, &resolved.get(entry)?[..])))
    }

    fn addresses(&self, resolved: &ResolvedNames) -> impl Iterator<Item = SocketAddr> {
        self.listed.iter().filter_map(|entry| resolved.get(entry)).flatten().copied()
    }

    fn listens_on(&self, ip: IpAddr) -> bool {
        let is_wildcard = |it: &IpAddr| it.is_unspecified() && it.is_ipv4() == ip.is_ipv4();
        self.listening.contains(&ip)
            || self.listening.iter().any(is_wildcard) && self.network.has(ip)
    }

    fn source_towards(
        &self,
        others: impl Iterator<Item = IpAddr>,
        allows_loopback: bool,
    ) -> Option<IpAddr> {
        let mut sources = others.filter_map(|ip| self.network.source_towards(ip));
        sources.find(|ip| (allows_loopback || is_outer(*ip)) && self.listens_on(*ip))
    }

    fn any_outer_address(&self) -> Option<IpAddr> {
        let mut all = self.listening.iter().copied().chain(self.network.addresses());
        all.find(|ip| is_outer(*ip) && self.listens_on(*ip))
    }
}

/// Whether an address means the same on other machines.
fn is_outer(ip: IpAddr) -> bool {
    let needs_scope = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    !ip.is_loopback() && !ip.is_unspecified() && !needs_scope
}

#[cfg(test)]
mod tests;
