//! Determines the address at which other nodes reach this one, if `--advertise` is not given.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use ringcache_cluster::Address;

/// How long a start waits for names that cannot be resolved, for example while the network of a
/// container is being configured.
const RESOLVE_TIME_MAX: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(200);

/// Returns the listed address that belongs to this machine and has this node's `port`. A node that
/// is not listed is known by the address from which it reaches the listed ones.
///
/// Errors: no name can be resolved.
pub fn find(listed: &[Address], port: u16) -> Result<Address, String> {
    let started = Instant::now();
    loop {
        let resolved: Vec<io::Result<Vec<SocketAddr>>> =
            listed.iter().map(|address| address.to_socket_addrs().map(Iterator::collect)).collect();
        let is_own = |address: &SocketAddr| address.port() == port && is_local(address.ip());
        let own = resolved
            .iter()
            .position(|found| found.as_ref().is_ok_and(|found| found.iter().any(is_own)));
        if let Some(own) = own {
            return Ok(listed[own].clone());
        }
        let failure = listed
            .iter()
            .zip(&resolved)
            .find_map(|(address, found)| Some((address, found.as_ref().err()?)));
        if let Some((address, error)) = failure
            && started.elapsed() < RESOLVE_TIME_MAX
        {
            tracing::info!("cannot resolve {address}: {error}");
            thread::sleep(PAUSE);
            continue;
        }
        let mut known = resolved.iter().flatten().flatten();
        let reached_from = known.find_map(|address| source_towards(address).ok());
        return reached_from.map(|ip| SocketAddr::new(ip, port).to_string().into()).ok_or_else(
            || {
                "no address of --cluster can be resolved: check the names, or name this node with \
             --advertise HOST:PORT"
                    .to_owned()
            },
        );
    }
}

/// Returns the address from which this machine reaches the members of etcd.
///
/// Errors: no name can be resolved; the address is valid on this machine only.
pub fn towards(members: &[Address], port: u16) -> Result<Address, String> {
    let found = find(members, port)?;
    let is_loopback = found.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback());
    (!is_loopback).then_some(found).ok_or_else(|| {
        "etcd runs on this machine, so the address of this node for others is unknown: name it \
         with --advertise HOST:PORT, or with -l HOST"
            .to_owned()
    })
}

/// Whether the address belongs to this machine: only then can a socket be bound to it.
fn is_local(ip: IpAddr) -> bool {
    !ip.is_unspecified() && UdpSocket::bind((ip, 0)).is_ok()
}

/// The address of this machine from which packets to `address` are sent. Sends nothing.
fn source_towards(address: &SocketAddr) -> io::Result<IpAddr> {
    let any: IpAddr = if address.is_ipv4() { [0; 4].into() } else { [0_u16; 8].into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(address)?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    use super::find;

    #[test]
    fn a_listed_node_is_known_by_its_entry() {
        let listed = ["192.0.2.1:7".into(), "localhost:7".into(), "127.0.0.1:8".into()];
        assert_eq!(find(&listed, 7).as_deref(), Ok("localhost:7"));
        assert_eq!(find(&listed, 8).as_deref(), Ok("127.0.0.1:8"));
        assert_eq!(find(&listed[2..], 9).as_deref(), Ok("127.0.0.1:9"), "it is not listed");
    }
}
