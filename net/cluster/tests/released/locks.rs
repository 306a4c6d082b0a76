//! The fixture of a topology with locks. Do not change the values: nodes have stored exactly these.

use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::{
    Ballot, ClusterNode, FormatRange, NodeId, NodeOptions, NodeProfile, OptionalFields, Settings,
    SlotRange, Time, Topology, VoterId, VoterState, settings,
};

use crate::samples;

const FIXTURE: &[u8] = include_bytes!("locks.topology3");

fn topology() -> Topology {
    let mut topology = Topology { format: 3, ..samples::busy() };
    for (name, value) in
        [("lock-prefix", "lock:,sf_"), ("lock-ttl-max", "300"), ("lock-floor", "123456789")]
    {
        settings::set(&mut topology.settings, name, value).expect("valid");
    }
    let slots = [0_u16, 100, 8_192, 16_384].map(u16::to_le_bytes).concat();
    let quiet = [&40_u64.to_le_bytes()[..], &307_000_u32.to_le_bytes(), &slots].concat();
    let fields = OptionalFields::default().with(40, &77_u64.to_le_bytes());
    Topology {
        fields: fields.and_then(|it| it.with(41, &quiet)).expect("they are short"),
        ..topology
    }
}

#[test]
fn topologies_with_locks_keep_their_bytes() {
    assert!(topology().encode() == FIXTURE);
    assert!(Topology::decode(FIXTURE, FormatRange::RELEASED) == Ok(topology()));
}

#[test]
fn a_node_resumes_the_stored_generation_and_quiet_period() {
    let committed = Topology::decode(FIXTURE, FormatRange::RELEASED).ok().map(Arc::new);
    let saved =
        VoterState { id: VoterId(201), committed, promised: Ballot::default(), accepted: None };
    let options = NodeOptions {
        node: NodeId(1),
        address: samples::SENDER.into(),
        client_port: 11211,
        profile: NodeProfile::default(),
        shared_name: None,
        is_witness: false,
        listed: vec![samples::SENDER.into()],
        settings: Settings::default(),
        has_warmed: false,
        declared: Default::default(),
        rise_delay: Default::default(),
        formats: FormatRange::RELEASED,
        probes: ringcache_cluster::PROBES_PER_ROUND,
        seed: 1,
    };
    let node = ClusterNode::new(options, Some(saved), Time::ZERO);
    let view = node.lock_view().expect("locks are on");
    assert_eq!(view.rules.prefixes, ["lock:", "sf_"]);
    assert_eq!((view.rules.ttl_max, view.generation), (300, 77));
    let quiet = vec![SlotRange { first: 0, count: 100 }, SlotRange { first: 8_192, count: 8_192 }];
    assert_eq!(node.quiet_slots(Time::ZERO), Some((quiet, Duration::from_secs(307))));
}
