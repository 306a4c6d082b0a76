//! Resolves the addresses of `-l` into socket addresses.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

use ringcache_worker::options::ListenerSettings;

use super::ServeError;
use crate::config::Listen;
use crate::retry;

/// The socket addresses of one `-l` address, or of the default when `-l` is not given.
pub(super) struct AddressGroup {
    /// At least one of them must be bound.
    addresses: Vec<SocketAddr>,
    /// Settings of all connections to these addresses.
    pub settings: ListenerSettings,
}

impl AddressGroup {
    /// Resolves the addresses of the command line. `port` is used for those that have no port.
    ///
    /// Errors: a name cannot be resolved.
    pub(super) fn all(addresses: &[Listen], port: u16) -> Result<Vec<Self>, ServeError> {
        if addresses.is_empty() {
            return Ok(vec![Self {
                addresses: wildcard_addresses(port),
                settings: ListenerSettings::default(),
            }]);
        }
        let groups = addresses.iter().map(|listen| {
            let port = listen.port.unwrap_or(port);
            let addresses = listen
                .host
                .as_ref()
                .map_or_else(|| Ok(wildcard_addresses(port)), |host| resolve(host, port))?;
            Ok(Self { addresses, settings: listen.settings })
        });
        groups.collect()
    }

    /// Resolves a host. `::` means all addresses, including those of IPv4.
    ///
    /// Errors: the name cannot be resolved.
    pub(super) fn of_host(host: &str, port: u16) -> Result<Self, ServeError> {
        let addresses = if host == "::" { wildcard_addresses(port) } else { resolve(host, port)? };
        Ok(Self { addresses, settings: ListenerSettings::default() })
    }

    /// The IPv4 and IPv6 loopback addresses.
    pub(super) fn loopback(port: u16) -> Self {
        let addresses = vec![
            SocketAddr::from((Ipv4Addr::LOCALHOST, port)),
            SocketAddr::from((Ipv6Addr::LOCALHOST, port)),
        ];
        Self { addresses, settings: ListenerSettings::default() }
    }

    /// Leaves out the addresses that another one covers. They differ only in their client ports, as
    /// in `-l 0.0.0.0,notls:127.0.0.1:11212`.
    pub(super) fn without_overlaps(mut groups: Vec<Self>) -> Vec<Self> {
        let all = Vec::from_iter(groups.iter().flat_map(|group| group.addresses.clone()));
        let is_covered = |address: &SocketAddr| {
            let covers =
                |it: &SocketAddr| it.ip().is_unspecified() && it.is_ipv4() == address.is_ipv4();
            !address.ip().is_unspecified() && all.iter().any(covers)
        };
        let mut seen = BTreeSet::new();
        for group in &mut groups {
            group.addresses.retain(|address| !is_covered(address) && seen.insert(*address));
        }
        groups
    }

    pub(super) fn contains(&self, address: &SocketAddr) -> bool {
        self.addresses.contains(address)
    }

    /// Returns the first address that other machines can reach.
    pub(super) fn reachable_address(&self) -> Option<SocketAddr> {
        self.addresses.iter().copied().find(|address| !address.ip().to_canonical().is_loopback())
    }

    /// Opens a socket on each address whose family this machine supports. Fails if there is none.
    /// Waits up to a second for a port that a killed process still holds.
    pub(super) fn open<T>(
        &self,
        kind: &str,
        mut open: impl FnMut(&SocketAddr) -> io::Result<T>,
    ) -> Result<Vec<T>, ServeError> {
        let failed = |address: &SocketAddr, source| {
            let what = format!("{kind} port {} ({address})", address.port());
            ServeError::Listen { what, source }
        };
        let mut sockets = Vec::new();
        let mut missing = None;
        for address in &self.addresses {
            match retry::until_released(
                || open(address),
                |error| error.kind() == io::ErrorKind::AddrInUse,
            ) {
                Ok(socket) => sockets.push(socket),
                Err(error) if is_missing_family(&error) => missing = Some((address, error)),
                Err(source) => return Err(failed(address, source)),
            }
        }
        match missing {
            Some((address, error)) if sockets.is_empty() => Err(failed(address, error)),
            _ => Ok(sockets),
        }
    }
}

/// Removes `::1` and `::` from the addresses of `-l` if IPv6 is off and another address remains, so
/// that one configuration serves machines with and without IPv6. Any other missing address is a
/// mistake, and fails the start.
pub(super) fn skip_missing_ipv6(addresses: &mut Vec<Listen>) {
    let is_missing = |listen: &Listen| {
        let address = listen.host.as_ref().and_then(|host| host.parse::<Ipv6Addr>().ok());
        address.is_some_and(|address| {
            (address.is_loopback() || address.is_unspecified())
                && UdpSocket::bind((address, 0)).is_err_and(|error| is_missing_family(&error))
        })
    };
    let (missing, present): (Vec<_>, Vec<_>) = addresses.iter().cloned().partition(is_missing);
    if present.is_empty() {
        return;
    }
    for host in missing.into_iter().filter_map(|listen| listen.host) {
        tracing::warn!("-l: not listening on {host}, because IPv6 is off on this machine");
    }
    *addresses = present;
}

fn wildcard_addresses(port: u16) -> Vec<SocketAddr> {
    vec![
        SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)),
        SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)),
    ]
}

fn resolve(host: &str, port: u16) -> Result<Vec<SocketAddr>, ServeError> {
    let found = (host, port).to_socket_addrs();
    let found = found
        .map_err(|source| ServeError::Listen { what: format!("the address {host}"), source })?;
    Ok(found.collect())
}

fn is_missing_family(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EAFNOSUPPORT | libc::EADDRNOTAVAIL))
}
