//! The fixtures of format 5. Do not change the values: 0.6.0 has encoded exactly these.

use ringcache_cluster::{FormatRange, SlotRule, Topology, settings};

use crate::format3;

const SERVERS: &str = "10.0.0.1:11211,cache.example:11211,10.0.0.3:11212";

#[test]
fn topologies_of_format_5_keep_their_bytes() {
    let mut topology = Topology { format: 5, ..format3::topology() };
    settings::set_client_hashing(&mut topology.settings, "libmemcached-ketama", SERVERS)
        .expect("it is valid");
    let bytes = include_bytes!("hashing.topology5");
    assert!(topology.encode() == bytes);
    assert!(Topology::decode(bytes, FormatRange::KNOWN) == Ok(topology));
    assert!(Topology::decode(bytes, FormatRange { oldest: 2, newest: 4 }).is_err());
}

/// A topology and the memory files of its nodes only fit together while each key keeps its slot.
#[test]
fn keys_keep_their_slots() {
    // 0.7.0 has added `jump`.
    let files = [include_str!("hashing.slots"), include_str!("jump.slots")];
    let lines = Vec::from_iter(files.into_iter().flat_map(str::lines));
    assert_eq!(lines.len(), 10);
    for line in lines {
        let (client, expected) = line.split_once(' ').expect("a client and its slots");
        let rule = SlotRule::parse(&format!("{client} {SERVERS}")).expect("it is known");
        let slots = (0..12).map(|it| rule.slot(format!("key:{it}").as_bytes()).to_string());
        assert_eq!(Vec::from_iter(slots).join(" "), expected, "{client}");
    }
}
