//! The list of nodes for clients that shard keys themselves: `config get cluster`.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, ToSocketAddrs};

use ringcache_cluster::{Address, Topology, host};

/// The IP addresses of hosts whose names were looked up.
pub type IpAddresses = HashMap<String, IpAddr>;

/// The names of hosts that clients may connect to.
pub fn host_names(topology: &Topology) -> HashSet<String> {
    let hosts = topology.nodes.iter().map(|node| bare_host(&node.address));
    hosts.filter(|host| host.parse::<IpAddr>().is_err()).map(str::to_owned).collect()
}

/// Looks up the addresses of hosts. May block for seconds.
pub fn look_up(names: HashSet<String>) -> IpAddresses {
    let address = |name: &str| (name, 0).to_socket_addrs().ok()?.next().map(|address| address.ip());
    names.into_iter().filter_map(|name| address(&name).map(|address| (name, address))).collect()
}

/// The payload of the reply: a version number, and `host|ip|port` of every primary.
pub fn encode(topology: &Topology, addresses: &IpAddresses) -> Vec<u8> {
    let primaries = topology.groups.iter().filter_map(|group| topology.node(group.primary));
    let describe = |port: u16, address: &Address| {
        let host = bare_host(address);
        let ip = addresses.get(host).map_or_else(|| host.to_owned(), IpAddr::to_string);
        format!("{host}|{ip}|{port}")
    };
    let nodes: Vec<String> = primaries
        .filter(|node| node.client_port != 0)
        .map(|node| describe(node.client_port, &node.address))
        .collect();
    format!("{}\n{}\n", topology.epoch, nodes.join(" ")).into_bytes()
}

/// The host without the brackets of an IPv6 address.
fn bare_host(address: &Address) -> &str {
    host(address).trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use ringcache_cluster::{ClusterId, Founder, NodeId, Settings, VoterId, first_topology};

    use super::{encode, host_names, look_up};

    #[test]
    fn clients_get_every_primary() {
        let founder = |(node, address): (u64, &str)| Founder {
            node: NodeId(node),
            voter: VoterId(node),
            address: address.into(),
            client_port: 11210 + node as u16,
            is_witness: false,
        };
        let founders = [(1, "localhost:1"), (2, "[::1]:2"), (3, "10.0.0.3:3")].map(founder);
        let topology = first_topology(ClusterId(1), &founders, Settings::default());
        let names = host_names(&topology);
        assert_eq!(names.iter().collect::<Vec<_>>(), ["localhost"]);
        assert!(look_up(names)["localhost"].is_loopback());
        let addresses = [("localhost".to_owned(), [127, 0, 0, 1].into())].into();
        let list = String::from_utf8(encode(&topology, &addresses)).expect("text");
        let (version, nodes) = list.split_once('\n').expect("two lines");
        let mut nodes: Vec<&str> = nodes.trim_end().split(' ').collect();
        nodes.sort_unstable();
        assert_eq!(version, "1");
        assert_eq!(
            nodes,
            ["10.0.0.3|10.0.0.3|11213", "::1|::1|11212", "localhost|127.0.0.1|11211"]
        );
    }
}
