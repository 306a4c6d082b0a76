//! Checks whether this machine can run the nodes of a bundle. It changes nothing.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::path::Path;

use ringcache_monitor::units;
use ringcache_node::cluster::network::{KernelNetwork, MachineNetwork};
use ringcache_node::machine;
use ringcache_uring::sys;

use super::system::{self, SERVICE};
use crate::DEFAULT_PORT;
use crate::bundle::{BundleManifest, FIRST_HTTP_PORT, SERVICE_USER};
use crate::connection::NodeConnection;

pub fn check_installation() -> Result<(), String> {
    if !sys::is_root() {
        Err("only root can install a bundle: use sudo".to_owned())
    } else if !Path::new("/run/systemd/system").exists() {
        Err("this machine does not run systemd".to_owned())
    } else if sys::find_user(SERVICE_USER).is_none()
        || !system::succeeds(&["cat", "ringcached@.service"])
    {
        Err("the package ringcached is not installed (docs/installing.md)".to_owned())
    } else {
        Ok(())
    }
}

/// `now` is the Unix time.
pub fn check_clock(manifest: &BundleManifest, now: u64) -> Result<(), String> {
    if now < manifest.valid_from {
        Err(format!(
            "the bundle's certificate becomes valid only in {}. The clock of this machine is \
             wrong, or that of the machine that ran `ringctl setup`",
            units::duration((manifest.valid_from - now) as f64)
        ))
    } else if now > manifest.valid_until {
        Err("the bundle's certificate has expired. Check the clock of this machine, or run \
             `ringctl setup --renew`"
            .to_owned())
    } else {
        Ok(())
    }
}

pub fn check_memory(manifest: &BundleManifest) -> Result<(), String> {
    let present = machine::memory_bytes() >> 20;
    let needed = manifest.memory_mib;
    if manifest.machine.as_ref().is_some_and(|machine| !machine.is_witness) && present < needed {
        return Err(format!(
            "the nodes can take {needed} MiB of memory, but this machine has {present}: run \
             `ringctl setup --renew` with a lower --memory"
        ));
    }
    Ok(())
}

pub fn check_names(manifest: &BundleManifest) -> Result<(), String> {
    let own = manifest.machine.as_ref().map(|machine| &machine.name);
    let mut local = vec![];
    for name in &manifest.machines {
        let found = (name.as_str(), 0).to_socket_addrs();
        let mut found =
            found.map_err(|error| format!("the name {name} does not resolve here: {error}"))?;
        if found.any(|address| address.ip().is_loopback() || KernelNetwork.has(address.ip())) {
            local.push(name);
        }
    }
    match (own, &local[..]) {
        (None, []) => Ok(()),
        (Some(own), [only]) if own == *only => Ok(()),
        (_, [first, second, ..]) => Err(format!("both {first} and {second} lead to this machine")),
        (None, [name]) => Err(format!("this is the cluster's machine {name}: use {name}.tar")),
        (Some(own), [name]) => Err(format!("the bundle is for {own}, but this is {name}")),
        (Some(own), []) => {
            Err(format!("the bundle is for {own}, but that name leads to another machine"))
        }
    }
}

/// For a machine that has no bundle yet.
pub fn check_ports(manifest: &BundleManifest) -> Result<(), String> {
    let nodes = manifest.machine.as_ref().map(|machine| machine.nodes(manifest.port));
    let of_nodes =
        nodes.iter().flatten().flat_map(|ports| [ports.clients, ports.replication, ports.http]);
    let ports = Vec::from_iter(of_nodes.chain(nodes.is_none().then_some(manifest.port)));
    ports.into_iter().try_for_each(check_port)?;
    for ports in nodes.iter().flatten() {
        let state = ports.state_directory();
        if Path::new(&state).join("voter").exists() {
            return Err(format!("{state} belongs to another cluster: delete it if that is gone"));
        }
    }
    Ok(())
}

pub fn check_port(port: u16) -> Result<(), String> {
    // The package's own node is stopped first.
    if port == DEFAULT_PORT && is_packaged_node_running() {
        return Ok(());
    }
    let is_taken = |any: IpAddr| {
        let bound = sys::bind_tcp(&SocketAddr::new(any, port));
        bound.is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse)
    };
    if is_taken(Ipv4Addr::UNSPECIFIED.into()) || is_taken(Ipv6Addr::UNSPECIFIED.into()) {
        let other = match port {
            DEFAULT_PORT => ", or give `ringctl setup` an --interim-port or another --port",
            _ if [FIRST_HTTP_PORT, FIRST_HTTP_PORT + 1].contains(&port) => "",
            _ => ", or give `ringctl setup` another --port",
        };
        return Err(format!("another server has the port {port}: stop it{other}"));
    }
    if port == DEFAULT_PORT && is_memcached_expected() {
        return Err(format!(
            "memcached would compete for the port {port} at the next boot: run `systemctl \
             disable memcached`"
        ));
    }
    Ok(())
}

fn is_packaged_node_running() -> bool {
    let socket = format!("/run/ringcached/{DEFAULT_PORT}.sock");
    system::succeeds(&["is-active", SERVICE])
        && NodeConnection::open(Some(socket.as_ref()), DEFAULT_PORT).is_ok()
}

/// A memcached that runs while the port is free has another one.
fn is_memcached_expected() -> bool {
    system::succeeds(&["is-enabled", "memcached.service"])
        && !system::succeeds(&["is-active", "memcached.service"])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bundle::tests::sample;

    #[test]
    fn a_wrong_clock_is_named() {
        let manifest = sample(1, &[]).manifest;
        assert_eq!(check_clock(&manifest, manifest.valid_from), Ok(()));
        for now in [manifest.valid_from - 1, manifest.valid_until + 1] {
            assert!(check_clock(&manifest, now).unwrap_err().contains("clock of this machine"));
        }
    }
}
