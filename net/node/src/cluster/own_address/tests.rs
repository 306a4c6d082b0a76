//! The choice of an address, on a machine that the tests describe.

use super::AddressOrigin::{Guessed, Listed, Loopback, Routed};
use super::*;
use crate::cluster::lookups::Lookups;

/// A machine with loopback and these addresses.
struct Interfaces(Vec<IpAddr>);

impl MachineNetwork for Interfaces {
    fn has(&self, ip: IpAddr) -> bool {
        ip.is_loopback() || self.0.contains(&ip)
    }

    fn source_towards(&self, ip: IpAddr) -> Option<IpAddr> {
        let outer = self.0.iter().find(|own| own.is_ipv4() == ip.is_ipv4()).copied();
        if ip.is_loopback() { Some([127, 0, 0, 1].into()) } else { outer }
    }

    fn addresses(&self) -> Vec<IpAddr> {
        self.0.clone()
    }
}

fn ips(text: &str) -> Vec<IpAddr> {
    text.split_whitespace().map(|ip| ip.parse().expect("an address")).collect()
}

/// A node at port 7 of the machine 10.0.0.2, which resolves these names.
fn node(list: &str, hosts: &[(&str, &str)]) -> (AddressRules, ResolvedNames) {
    let listed: Vec<Address> = list.split(',').map(Address::from).collect();
    let mut resolved = Lookups::new(&listed).resolved().clone();
    for (name, found) in hosts {
        let port = name.rsplit(':').next().and_then(|port| port.parse().ok()).expect("a port");
        resolved.insert((*name).into(), ips(found).iter().map(|ip| (*ip, port).into()).collect());
    }
    let rules = AddressRules {
        listed,
        kind: ListKind::Nodes,
        advertise: None,
        bound: None,
        port: 7,
        listening: ips("0.0.0.0 ::"),
        host_name: "own".to_owned(),
        certified: CertifiedHosts::default(),
        network: Box::new(Interfaces(ips("10.0.0.2 fd00::2"))),
    };
    (rules, resolved)
}

#[test]
fn a_node_is_known_by_its_entry_or_else_by_an_address_that_others_reach() {
    for (list, hosts, origin, expected) in [
        ("10.0.0.1:7,10.0.0.2:8,10.0.0.2:7", &[][..], Listed, "10.0.0.2:7"),
        ("a:7,b:7", &[("a:7", "10.0.0.1"), ("b:7", "10.0.0.2 fd00::2")], Listed, "b:7"),
        ("a:7,b:7", &[("b:7", "127.0.1.1")], Listed, "b:7"),
        ("b:8,a:8", &[("b:8", "127.0.1.1"), ("a:8", "10.0.0.1")], Routed, "10.0.0.2:7"),
        ("b:8", &[("b:8", "127.0.1.1")], Guessed, "10.0.0.2:7"),
        ("a:7,b:7", &[], Guessed, "10.0.0.2:7"),
        ("localhost:7,127.0.0.1:8", &[("localhost:7", "127.0.0.1")], Listed, "localhost:7"),
        ("127.0.0.1:8", &[], Routed, "127.0.0.1:7"),
        ("127.0.0.1:7,10.0.0.1:7", &[], Routed, "10.0.0.2:7"),
        ("all:7,a:7", &[("all:7", "10.0.0.1 10.0.0.2")], Routed, "10.0.0.2:7"),
        ("own.lan:7,a:7", &[("own.lan:7", "192.0.2.1 10.0.0.2")], Listed, "own.lan:7"),
    ] {
        let (rules, resolved) = node(list, hosts);
        assert_eq!(rules.choose(&resolved), (origin, expected.into()), "{list} {hosts:?}");
    }
}

#[test]
fn only_addresses_on_which_the_node_listens_are_its_own() {
    let (mut rules, resolved) = node("127.0.0.1:7,127.0.0.2:7,10.0.0.1:7", &[]);
    rules.listening = ips("127.0.0.2");
    assert_eq!(rules.choose(&resolved), (Listed, "127.0.0.2:7".into()));
    assert_eq!(rules.outer_address(ips("10.0.0.1").into_iter()), None);
    let (mut rules, resolved) = node("a:7,b:7", &[("b:7", "127.0.1.1")]);
    rules.listening = ips("10.0.0.2");
    assert_eq!(rules.choose(&resolved), (Listed, "b:7".into()));
}

#[test]
fn an_address_that_leaves_the_machine_is_lost() {
    let (mut rules, resolved) = node("10.0.0.1:7", &[]);
    let (origin, own) = rules.choose(&resolved);
    assert!(!rules.is_lost(origin, &own, &resolved));
    rules.network = Box::new(Interfaces(ips("fe80::1")));
    assert!(rules.is_lost(origin, &own, &resolved));
    assert_eq!(rules.choose(&resolved).0, Loopback);
}

#[test]
fn a_shared_name_counts_each_machine_once() {
    let (mut rules, resolved) = node("all:7", &[("all:7", "fd00::1 fd00::2 10.0.0.1 10.0.0.2")]);
    rules.kind = ListKind::SharedName;
    assert_eq!(rules.ambiguous_entry(&resolved), None);
    for (listening, own) in [("0.0.0.0 ::", "10.0.0.2:7"), ("::", "[fd00::2]:7")] {
        rules.listening = ips(listening);
        assert_eq!(rules.shared_addresses(&resolved).len(), 2);
        assert_eq!(rules.choose(&resolved), (Listed, own.into()));
    }
}

#[test]
fn no_node_owns_an_entry_that_also_leads_to_others() {
    let hosts = [("all:7", "10.0.0.1 10.0.0.2"), ("proxy:7", "10.0.0.9"), ("b:8", "10.0.0.2")];
    let (rules, resolved) = node("all:7,proxy:7,b:8", &hosts);
    assert_eq!(rules.ambiguous_entry(&resolved).map(|entry| &**entry), Some("all:7"));
    let owned = rules.listed.iter().map(|entry| rules.owns(entry, &resolved[entry], &[]));
    assert_eq!(owned.collect::<Vec<_>>(), [false, false, true]);
    let proxy = &rules.listed[1];
    assert!(rules.owns(proxy, &resolved[proxy], &resolved[proxy]), "it is advertised");
}

#[test]
fn an_unlisted_node_announces_an_address_that_its_certificate_has() {
    let hosts = [
        ("a:7", "10.0.0.1"),
        ("d:7", "10.0.0.2"),
        ("own:7", "127.0.1.1"),
        ("own.example.org:7", "10.0.0.2"),
        ("all:7", "10.0.0.1 10.0.0.2"),
        ("localhost:7", "127.0.0.1"),
    ];
    for (names, expected) in [
        ("d", "d:7"),
        ("localhost a all d", "d:7"),
        ("own", "own:7"),
        ("*.example.org", "own.example.org:7"),
        ("d 10.0.0.2", "10.0.0.2:7"),
        ("a", "10.0.0.2:7"),
    ] {
        let (mut rules, resolved) = node("a:7", &hosts);
        let signed =
            rcgen::generate_simple_self_signed(Vec::from_iter(names.split(' ').map(String::from)));
        rules.certified = CertifiedHosts::of(signed.expect("valid names").cert.der());
        assert_eq!(&*rules.choose(&resolved).1, expected, "{names}");
    }
}
