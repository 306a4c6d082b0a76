//! The list of nodes for clients that shard keys themselves: `config get cluster`.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use ringcache_cluster::reads::ReadRules;
use ringcache_cluster::{Epoch, Member, Topology, host};

use super::latest::Latest;
use super::network::{is_loopback_host, literal_ip};
use super::own_address::AddressRules;
use crate::peer::names;

/// DNS may learn a node's new address late. So when a node joins or returns, its name is looked up
/// again after this time, which doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(32);
/// The default replication port is the client port plus this number.
pub const PORT_OFFSET: u16 = 1000;

/// The IP addresses of the cluster's hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IpAddresses {
    of_hosts: HashMap<String, IpAddr>,
    /// The address that replaces loopback addresses, unless only this machine can have clients.
    outer: Option<IpAddr>,
}

/// The hosts that clients may connect to, each with the highest term of its nodes.
pub type ClientHosts = HashMap<String, Epoch>;

/// The hosts of a topology.
pub fn hosts(topology: &Topology) -> ClientHosts {
    let mut hosts = ClientHosts::new();
    for node in &topology.nodes {
        let Some((host, _)) = client_address(node) else { continue };
        let term = hosts.entry(host.to_owned()).or_default();
        *term = node.term.max(*term);
    }
    hosts
}

/// Looks up the newest `hosts` repeatedly, and passes changes to `report` until that returns
/// false.
pub fn watch(
    hosts: &Latest<ClientHosts>,
    rules: &AddressRules,
    report: impl Fn(IpAddresses) -> bool,
) {
    let (mut schedule, mut last) = (LookupSchedule::default(), IpAddresses::default());
    schedule.replace(hosts.take(), Instant::now());
    loop {
        let mut of_hosts = last.of_hosts.clone();
        of_hosts.retain(|host, _| schedule.0.contains_key(host));
        for host in schedule.take_due(Instant::now()) {
            match look_up(&host) {
                Some(ip) => of_hosts.insert(host, ip),
                None => of_hosts.remove(&host),
            };
        }
        let mut others: Vec<IpAddr> = of_hosts.values().copied().collect();
        others.sort_unstable();
        let addresses = IpAddresses { outer: rules.outer_address(others.into_iter()), of_hosts };
        if addresses != last && !report(addresses.clone()) {
            return;
        }
        last = addresses;
        if let Some(newer) = hosts.take_within(schedule.pause(Instant::now())) {
            schedule.replace(newer, Instant::now());
        }
    }
}

/// For each host: the term of its newest node, the time of its next lookup, and the pause after it.
#[derive(Default)]
struct LookupSchedule(HashMap<String, (Epoch, Instant, Duration)>);

impl LookupSchedule {
    /// Only the hosts whose nodes have changed are due at once.
    fn replace(&mut self, hosts: ClientHosts, now: Instant) {
        let entry = |(host, term): (String, Epoch)| {
            let known = self.0.remove(&host).filter(|known| known.0 == term);
            (host, known.unwrap_or((term, now, PAUSE_MIN)))
        };
        self.0 = hosts.into_iter().map(entry).collect();
    }

    fn take_due(&mut self, now: Instant) -> Vec<String> {
        let due = self.0.iter_mut().filter(|(_, (_, at, _))| *at <= now);
        let postpone = |(host, (_, at, pause)): (&String, &mut (Epoch, Instant, Duration))| {
            (*at, *pause) = (now + *pause, PAUSE_MAX.min(2 * *pause));
            host.clone()
        };
        due.map(postpone).collect()
    }

    fn pause(&self, now: Instant) -> Duration {
        let next = self.0.values().map(|(_, at, _)| at.saturating_duration_since(now)).min();
        next.unwrap_or(PAUSE_MAX).max(PAUSE_MIN)
    }
}

/// May block for seconds.
fn look_up(host: &str) -> Option<IpAddr> {
    literal_ip(host).or_else(|| {
        let found = names::resolve(&format!("{host}:0")).ok()?;
        found.iter().map(|address| address.ip()).min_by_key(IpAddr::is_loopback)
    })
}

/// The payload of the reply: a version number, and `host|ip|port` of every primary. With a
/// `read-lag`, the nodes of this `zone` that answer reads replace them, if it has any.
pub fn encode(topology: &Topology, zone: Option<&str>, addresses: &IpAddresses) -> Vec<u8> {
    let rules = ReadRules::of(topology).filter(|rules| !rules.lag.is_zero() && zone.is_some());
    let of_group = |group| rules.map(|rules| rules.readable_in(topology, group, zone));
    let near = topology.groups.iter().filter_map(of_group).flatten();
    let mut nodes: Vec<String> = near.filter_map(|node| describe(node, addresses)).collect();
    if nodes.is_empty() {
        let primaries = topology.groups.iter().filter_map(|group| topology.node(group.primary));
        nodes.extend(primaries.filter_map(|node| describe(node, addresses)));
    }
    format!("{}\n{}\n", topology.epoch, nodes.join(" ")).into_bytes()
}

fn describe(node: &Member, addresses: &IpAddresses) -> Option<String> {
    let (host, port) = client_address(node)?;
    let ip = literal_ip(host).or_else(|| addresses.of_hosts.get(host).copied());
    // An operator who advertises a loopback address has clients only there.
    let is_meant = is_loopback_host(host) && node.fields.client_address().is_some();
    Some(match (ip, addresses.outer) {
        (Some(ip), Some(outer)) if ip.is_loopback() && !is_meant => match is_loopback_host(host) {
            true => format!("{outer}|{outer}|{port}"),
            false => format!("{host}|{outer}|{port}"),
        },
        (Some(ip), _) => format!("{host}|{ip}|{port}"),
        (None, _) => format!("{host}|{host}|{port}"),
    })
}

/// The host, without the brackets of an IPv6 address, and the port at which clients reach a node.
fn client_address(node: &Member) -> Option<(&str, u16)> {
    let advertised = node.fields.client_address().filter(|text| !text.contains('|'));
    let advertised = advertised.and_then(|text| {
        let (host, port) = text.rsplit_once(':')?;
        Some((host, port.parse().ok()?))
    });
    let (host, port) = advertised.unwrap_or((host(&node.address), node.client_port));
    (port != 0).then_some((host.trim_matches(['[', ']']), port))
}

/// The first port for clients that is open on the host of `address`, as far as that is known
/// without a lookup. 0 if the node has none.
pub fn client_port(listening: &[SocketAddr], address: &str) -> u16 {
    let (ip, is_local) = (literal_ip(host(address)), is_loopback_host(host(address)));
    let is_open = |it: &SocketAddr| it.ip().is_unspecified() || Some(it.ip()) == ip;
    let rank = |it: &&SocketAddr| (!is_open(it), !is_open(it) && it.ip().is_loopback() != is_local);
    listening.iter().min_by_key(rank).map_or(0, SocketAddr::port)
}

/// The client port on the host of `advertised`, the address of the replication `port`. If that port
/// is the default one and is mapped to another, the client port is assumed to keep its distance.
pub fn mapped_client_port(client_port: u16, port: u16, advertised: &str) -> u16 {
    let outer = advertised.rsplit(':').next().and_then(|port| port.parse::<u16>().ok());
    let is_default = client_port != 0 && client_port.checked_add(PORT_OFFSET) == Some(port);
    let outer = outer.filter(|outer| is_default && *outer > PORT_OFFSET);
    outer.map_or(client_port, |outer| outer - PORT_OFFSET)
}

#[cfg(test)]
mod tests {
    use ringcache_cluster::{
        ClusterId, Founder, NodeId, NodeProfile, Settings, Topology, VoterId, first_topology,
    };

    use super::{IpAddresses, encode, hosts, look_up, mapped_client_port};

    fn topology(addresses: [&str; 3]) -> Topology {
        let founder = |(node, address): (u64, &str)| Founder {
            node: NodeId(node),
            voter: VoterId(node),
            address: address.into(),
            client_port: 11210 + node as u16,
            is_witness: false,
        };
        let founders: Vec<Founder> = (1..).zip(addresses).map(founder).collect();
        first_topology(ClusterId(1), &founders, Settings::default())
    }

    /// The sorted list of a machine on which `name` is a loopback address.
    fn list(topology: &Topology, name: &str, outer: Option<[u8; 4]>) -> Vec<String> {
        let of_hosts = [(name.to_owned(), [127, 0, 0, 1].into())].into();
        let addresses = IpAddresses { of_hosts, outer: outer.map(Into::into) };
        let list = String::from_utf8(encode(topology, None, &addresses)).expect("text");
        let (version, nodes) = list.split_once('\n').expect("two lines");
        assert_eq!(version, "1");
        let mut nodes: Vec<String> = nodes.trim_end().split(' ').map(str::to_owned).collect();
        nodes.sort_unstable();
        nodes
    }

    #[test]
    fn a_change_is_followed_only_by_lookups_of_the_nodes_that_it_concerns() {
        let (mut schedule, now) = (super::LookupSchedule::default(), std::time::Instant::now());
        let mut topology = topology(["a:1", "b:2", "c:3"]);
        schedule.replace(hosts(&topology), now);
        assert_eq!(schedule.take_due(now).len(), 3);
        topology.nodes[1].term += 1;
        schedule.replace(hosts(&topology), now);
        assert_eq!(schedule.take_due(now), ["b"]);
        assert_eq!(schedule.take_due(now + super::PAUSE_MIN).len(), 3);
    }

    #[test]
    fn clients_get_every_primary() {
        let topology = topology(["localhost:1", "[::1]:2", "10.0.0.3:3"]);
        assert!(hosts(&topology).contains_key("localhost"));
        assert!(look_up("localhost").is_some_and(|ip| ip.is_loopback()));
        assert_eq!(
            list(&topology, "localhost", None),
            ["10.0.0.3|10.0.0.3|11213", "::1|::1|11212", "localhost|127.0.0.1|11211"]
        );
    }

    #[test]
    fn other_machines_get_no_loopback_address_unless_it_is_advertised() {
        let mut topology = topology(["own:1", "127.0.0.1:2", "10.0.0.3:3"]);
        let profile = NodeProfile { client_address: Some("[::1]:7".into()), ..Default::default() };
        topology.nodes[2].fields = profile
            .to_fields(None)
            .iter()
            .try_fold(ringcache_cluster::MemberFields::default(), |all, (tag, value)| {
                all.with(tag, value)
            })
            .expect("they are short");
        assert_eq!(
            list(&topology, "own", Some([10, 0, 0, 1])),
            ["10.0.0.1|10.0.0.1|11212", "::1|::1|7", "own|10.0.0.1|11211"]
        );
    }

    #[test]
    fn the_client_port_follows_a_mapped_default_port() {
        assert_eq!(mapped_client_port(11211, 12211, "a:12211"), 11211);
        assert_eq!(mapped_client_port(11211, 12211, "[::1]:32211"), 31211);
        assert_eq!(mapped_client_port(11211, 12211, "a:443"), 11211);
        assert_eq!(mapped_client_port(11211, 7000, "a:32211"), 11211);
        assert_eq!(mapped_client_port(0, 1000, "a:32211"), 0);
    }

    #[test]
    fn the_announced_port_is_open_on_the_announced_host() {
        let listening = ["127.0.0.1:1", "10.0.0.1:2", "10.0.0.2:3"].map(|it| it.parse().unwrap());
        let hosts = ["127.0.0.1:9", "localhost:9", "10.0.0.1:9", "cache-1:9", "10.0.0.2:9"];
        assert_eq!(hosts.map(|address| super::client_port(&listening, address)), [1, 1, 2, 2, 3]);
        let listening = ["127.0.0.1:1", "[::]:4"].map(|it| it.parse().unwrap());
        assert_eq!(hosts.map(|address| super::client_port(&listening, address)), [1, 4, 4, 4, 4]);
        assert_eq!(super::client_port(&[], "10.0.0.1:9"), 0);
    }
}
