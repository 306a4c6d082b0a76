//! Where this node runs: its zone, its machine, and its address for clients.

use std::fs;
use std::net::SocketAddr;

use ring::digest::{SHA256, digest};
use ringcache_cluster::{Address, MachineId, NodeProfile, listed_address};
use ringcache_uring::sys;

use super::network::{KernelNetwork, MachineNetwork};
use crate::limits::LINK_DIAL_TIME;
use crate::peer::names;
use crate::threads;

/// What an operator has said about the place of this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeLocation {
    /// `--zone`.
    pub zone: Option<String>,
    /// `--machine`.
    pub machine: Option<String>,
    /// `--advertise-client`.
    pub client_address: Option<Address>,
    /// `-m`.
    pub memory_bytes: Option<u64>,
    /// `--keep always`.
    pub survives_crashes: bool,
}

impl NodeLocation {
    /// Completes the flags with the identity of this machine.
    pub(super) fn profile(&self) -> NodeProfile {
        let identity = match &self.machine {
            Some(name) => format!("name {name}"),
            None => identity(),
        };
        let hash = digest(&SHA256, identity.as_bytes());
        let id = u64::from_le_bytes(*hash.as_ref().first_chunk().expect("it has 32 bytes"));
        NodeProfile {
            zone: self.zone.clone(),
            machine: MachineId(id),
            is_machine_named: self.machine.is_some(),
            client_address: self.client_address.clone(),
            memory_bytes: self.memory_bytes,
            survives_crashes: self.survives_crashes,
        }
    }
}

/// The entry of `--client-servers` that leads to one of these sockets. Clients may know this node
/// by another name than its cluster does.
pub(super) fn own_entry(list: &str, listening: &[SocketAddr]) -> Option<Address> {
    let (list, listening) = (list.to_owned(), listening.to_vec());
    threads::within(LINK_DIAL_TIME, move || {
        let is_own = |entry: &&str| {
            listening.iter().filter(|own| entry.ends_with(&format!(":{}", own.port()))).any(|own| {
                let mut found = names::resolve(entry).into_iter().flatten().map(|it| it.ip());
                found.any(|ip| ip == own.ip() || own.ip().is_unspecified() && KernelNetwork.has(ip))
            })
        };
        list.split(',').map(listed_address).find(is_own).map(Address::from)
    })?
}

/// The running kernel and the network namespace. `/etc/machine-id` alone would not do: copies of
/// one image often share it. So where `/proc` hides the boot id, the host name is added.
fn identity() -> String {
    let kernel = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_else(|_| {
        fs::read_to_string("/etc/machine-id").unwrap_or_default() + &sys::host_name()
    });
    let network = fs::read_link("/proc/self/ns/net").unwrap_or_default();
    format!("kernel {kernel} {}", network.display())
}

#[cfg(test)]
mod tests {
    use super::NodeLocation;

    #[test]
    fn a_name_replaces_the_identity_of_the_machine() {
        let profile = |name: Option<&str>| {
            NodeLocation { machine: name.map(str::to_owned), ..NodeLocation::default() }.profile()
        };
        assert_eq!(profile(None), profile(None));
        assert!(!profile(None).is_machine_named && profile(Some("a")).is_machine_named);
        assert_ne!(profile(Some("a")).machine, profile(Some("b")).machine);
        assert_eq!(profile(Some("a")).machine.0, 0xd845_f5ec_0d22_1a6f, "all versions must agree");
    }
}
