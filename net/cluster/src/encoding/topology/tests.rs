//! Goal: every topology survives its encoding, and no bytes cause a panic or a topology that breaks
//! its rules.

use super::*;
use crate::limits::{ADDRESS_BYTES_MAX, FOUNDERS_MAX};
use crate::topology::SlotRange;
use crate::{Address, FormatMismatch, OptionalFields};

fn decode(bytes: &[u8]) -> Result<Topology, DecodeError> {
    Topology::decode(bytes, FormatRange::KNOWN)
}

/// As large as limits allow: 64 groups, each slot owned by another group than its neighbours.
fn largest() -> Topology {
    let address =
        |node: usize| Address::from(format!("{node:0>width$}", width = ADDRESS_BYTES_MAX));
    let node = |n: usize| NodeId(n as u64 + 1);
    let owner = |slot: u16| Some(GroupId(slot % FOUNDERS_MAX as u16));
    let slots = SlotMap::from_ranges((0..SLOTS).map(|slot| (slot, owner(slot))).collect());
    let group = |n: usize| Group {
        id: GroupId(n as u16),
        primary: node(n),
        replicas: BTreeSet::new(),
        in_sync: BTreeSet::new(),
        term: u64::MAX,
    };
    let handover = |n: usize| Handover {
        number: n as u64,
        transfer: Transfer::Slots {
            range: SlotRange { first: n as u16, count: 1 },
            source: Some(GroupId(n as u16)),
            target: GroupId((n as u16 + 1) % FOUNDERS_MAX as u16),
            reason: [MoveReason::Share, MoveReason::Drain, MoveReason::Pin][n % 3],
        },
    };
    let pin = |n: u16| SlotPin {
        range: SlotRange { first: 2 * n, count: 2 },
        group: GroupId(n / 4),
        home: GroupId(n / 5),
        is_manual: n > 0,
    };
    Topology {
        epoch: 7,
        cluster: ClusterId(9),
        format: 2,
        control_plane: ControlPlane::Store,
        settings: Settings { without_majority: WithoutMajority::Stop, ..Settings::default() },
        placement: Placement {
            drained: (0..FOUNDERS_MAX).map(node).collect(),
            pins: (0..PINS_MAX as u16).map(pin).collect(),
        },
        settings_term: 2,
        voters: (0..VOTERS_MAX).map(|n| VoterEntry::new(VoterId(n as u64), address(n))).collect(),
        voters_term: 3,
        leader: VoterId(2),
        nodes: (0..FOUNDERS_MAX)
            .map(|n| Member {
                id: node(n),
                address: address(n),
                client_port: n as u16,
                number: n as u16,
                is_witness: n == 5,
                is_up: n != 6,
                term: n as u64,
                fields: OptionalFields::default(),
            })
            .collect(),
        groups: (0..FOUNDERS_MAX).map(group).collect(),
        slots,
        handovers: (0..FOUNDERS_MAX).map(handover).collect(),
        fields: OptionalFields::default(),
    }
}

/// One group with a replica that is in sync and one that is not, and a role that moves.
fn small() -> Topology {
    let mut topology = largest();
    topology.nodes.truncate(4);
    topology.voters.truncate(3);
    topology.placement.pins.truncate(2);
    topology.nodes.iter_mut().for_each(|node| node.address = "10.0.0.1:12211".into());
    topology.voters.iter_mut().for_each(|voter| voter.address = "cache-1:12211".into());
    topology.groups.truncate(1);
    topology.groups[0].replicas = [NodeId(2), NodeId(3)].into();
    topology.groups[0].in_sync = [NodeId(3)].into();
    topology.slots = SlotMap::default();
    topology.slots.assign(SlotRange { first: 10, count: SLOTS - 10 }, Some(GroupId(0)));
    topology.handovers = vec![Handover {
        number: 4,
        transfer: Transfer::Role { group: GroupId(0), target: NodeId(3) },
    }];
    topology
}

fn small_with_fields() -> Topology {
    let fields = OptionalFields::default().with(1, b"eu-1a").and_then(|one| one.with(3, b""));
    let (mut topology, fields) = (small(), fields.expect("they are short"));
    (topology.nodes[1].fields, topology.voters[1].fields) = (fields.cast(), fields.cast());
    topology.settings.fields = fields.cast();
    Topology { format: 3, fields, ..topology }
}

#[test]
fn largest_topology_fits() {
    for format in [2, 3] {
        let topology = Topology { format, ..largest() };
        let bytes = topology.encode();
        assert!(bytes.len() <= topology_bytes_max(format), "{} bytes", bytes.len());
        assert!(decode(&bytes) == Ok(topology));
    }
}

#[test]
fn only_format_4_has_more_than_64_nodes() {
    let mut topology = Topology { format: 4, ..largest() };
    for number in 64..entries_max(4) as u16 {
        let id = NodeId(u64::from(number) + 1);
        let member = Member { id, number, ..topology.nodes[0].clone() };
        let group = Group { id: GroupId(number), primary: id, ..topology.groups[0].clone() };
        topology.nodes.push(member);
        topology.groups.push(group);
    }
    topology.slots.assign(SlotRange { first: 9000, count: 9 }, Some(GroupId(2047)));
    assert!(decode(&topology.encode()) == Ok(topology.clone()));
    assert_eq!(decode(&Topology { format: 3, ..topology }.encode()), Err(DecodeError::Size));
}

#[test]
fn small_topology_is_unchanged() {
    assert_eq!(decode(&small().encode()), Ok(small()));
    assert_eq!(decode(&small_with_fields().encode()), Ok(small_with_fields()));
}

#[test]
fn truncated_and_longer_input_is_refused() {
    let bytes = small().encode();
    for length in 0..bytes.len() {
        assert!(decode(&bytes[..length]).is_err(), "the first {length} bytes are accepted");
    }
    assert_eq!(decode(&[&bytes[..], &[0]].concat()), Err(DecodeError::Size));
}

/// Changed bytes are refused, or are the only encoding of another valid topology.
#[test]
fn changed_bytes_are_refused_or_mean_another_topology() {
    let originals = [small().encode(), small_with_fields().encode()];
    for (original, at) in originals.iter().flat_map(|one| (0..one.len()).map(move |at| (one, at))) {
        for change in [1, 2, 0x10, 0x80, 0xff] {
            let mut bytes = original.clone();
            bytes[at] ^= change;
            if let Ok(topology) = decode(&bytes) {
                assert!(topology.encode() == bytes, "byte {at} changed by {change}");
            }
        }
    }
}

#[test]
fn newer_format_is_named() {
    let mut bytes = small().encode();
    bytes[0] = 9;
    let newer = |found, readable| Err(DecodeError::Format(FormatMismatch { found, readable }));
    assert_eq!(decode(&bytes), newer(9, FormatRange::KNOWN));
    bytes.resize(2 << 20, 0);
    assert_eq!(decode(&bytes), newer(9, FormatRange::KNOWN), "its limits are unknown");
    let old = FormatRange { oldest: 2, newest: 2 };
    assert_eq!(Topology::decode(&small_with_fields().encode(), old), newer(3, old));
}

#[test]
fn unknown_references_are_refused() {
    let mut topology = small();
    topology.groups[0].primary = NodeId(1000);
    assert_eq!(
        decode(&topology.encode()),
        Err(DecodeError::Invalid("a group has an unknown node"))
    );
}
