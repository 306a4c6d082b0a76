//! Finds the node that an operator means by a name: a host name or an address, with or without a
//! port.

use std::net::{IpAddr, Ipv6Addr};

use ringcache_cluster::host;

use crate::peer::names;

/// A node that a command may name.
#[derive(Clone, Copy)]
pub(super) struct NamedNode<'n> {
    /// HOST:PORT of its replication port.
    pub address: &'n str,
    pub client_port: Option<u16>,
}

/// Returns the addresses of the nodes that `name` can mean, each once. Names are looked up only if
/// no node has this very host, so that its listed address works without DNS.
pub(super) fn matches<'n>(name: &str, nodes: &[NamedNode<'n>]) -> Vec<&'n str> {
    matches_with(name, nodes, look_up)
}

fn matches_with<'n>(
    name: &str,
    nodes: &[NamedNode<'n>],
    look_up: impl Fn(&str) -> Vec<IpAddr>,
) -> Vec<&'n str> {
    let (named_host, port) = split(name);
    let select = |is_host: &dyn Fn(&str) -> bool| {
        let has_port = |node: &&NamedNode<'_>| {
            port.is_none() || port == node.client_port || port == split(node.address).1
        };
        let addresses = nodes.iter().filter(has_port).map(|node| node.address);
        let mut found: Vec<_> = addresses.filter(|address| is_host(host(address))).collect();
        found.sort_unstable();
        found.dedup();
        found
    };
    let literal = select(&|host| host == named_host);
    if !literal.is_empty() || select(&|_| true).is_empty() {
        return literal;
    }
    let named = look_up(named_host);
    select(&|host| !named.is_empty() && look_up(host).iter().any(|ip| named.contains(ip)))
}

/// Separates the host from the port, if there is one.
fn split(name: &str) -> (&str, Option<u16>) {
    let parts = name.rsplit_once(':').filter(|_| name.parse::<Ipv6Addr>().is_err());
    parts.and_then(|(host, port)| Some((host, Some(port.parse().ok()?)))).unwrap_or((name, None))
}

fn look_up(host: &str) -> Vec<IpAddr> {
    if let Ok(ip) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
        return vec![ip.to_canonical()];
    }
    let found = names::resolve(&format!("{host}:0")).unwrap_or_default();
    found.iter().map(|address| address.ip().to_canonical()).collect()
}

#[cfg(test)]
mod tests {
    use super::{NamedNode, look_up, matches_with};

    fn found(name: &str) -> String {
        let nodes = [
            ("192.0.2.1:7000", 11211),
            ("192.0.2.1:7001", 11212),
            ("two.example:7000", 11211),
            ("two.example:7000", 11211),
            ("[2001:db8::3]:7000", 11211),
            ("gone.example:7000", 11211),
        ];
        let nodes = nodes.map(|(address, port)| NamedNode { address, client_port: Some(port) });
        let resolver = |host: &str| match host {
            "one" => look_up("192.0.2.1"),
            "two" | "two.example" => look_up("192.0.2.2"),
            "all" => [look_up("192.0.2.2"), look_up("2001:db8::3")].concat(),
            _ if !host.starts_with(['1', '2', '[']) => vec![],
            _ => look_up(host),
        };
        matches_with(name, &nodes, resolver).join(" ")
    }

    #[test]
    fn any_name_of_a_node_finds_it() {
        for (names, address) in [
            ("192.0.2.1:7001 one:7001 one:11212 [::ffff:192.0.2.1]:7001", "192.0.2.1:7001"),
            ("two.example two two:7000 192.0.2.2 192.0.2.2:11211", "two.example:7000"),
            ("2001:db8::3 [2001:db8::3] [2001:db8:0::3]:7000", "[2001:db8::3]:7000"),
            ("gone.example gone.example:11211", "gone.example:7000"),
        ] {
            names.split(' ').for_each(|name| assert_eq!(found(name), address, "{name}"));
        }
    }

    #[test]
    fn other_names_find_none_or_several() {
        for name in ["", "nowhere", "one:9", "one:", "one:70000", "192.0.2.9", ":7000"] {
            assert_eq!(found(name), "", "{name}");
        }
        assert_eq!(found("one"), "192.0.2.1:7000 192.0.2.1:7001");
        assert_eq!(found("all:7000"), "[2001:db8::3]:7000 two.example:7000");
    }
}
