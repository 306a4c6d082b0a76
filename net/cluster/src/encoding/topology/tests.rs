//! Goal: every topology survives its encoding, and no bytes cause a panic or a topology that breaks
//! its rules.

use super::*;
use crate::Address;
use crate::limits::ADDRESS_BYTES_MAX;

/// As large as limits allow: 64 groups, each slot owned by another group than its neighbours.
fn largest() -> Topology {
    let address =
        |node: usize| Address::from(format!("{node:0>width$}", width = ADDRESS_BYTES_MAX));
    let node = |n: usize| NodeId(n as u64 + 1);
    let owner = |slot: u16| Some(GroupId((slot % NODES_MAX as u16) as u8));
    let slots = SlotMap::from_ranges((0..SLOTS).map(|slot| (slot, owner(slot))).collect());
    let group = |n: usize| Group {
        id: GroupId(n as u8),
        primary: node(n),
        replicas: BTreeSet::new(),
        in_sync: BTreeSet::new(),
        term: u64::MAX,
    };
    let handover = |n: usize| Handover {
        number: n as u64,
        transfer: Transfer::Slots {
            range: SlotRange { first: n as u16, count: 1 },
            source: Some(GroupId(n as u8)),
            target: GroupId((n as u8 + 1) % NODES_MAX as u8),
            reason: [MoveReason::Share, MoveReason::Drain, MoveReason::Pin][n % 3],
        },
    };
    let pin = |n: u16| SlotPin {
        range: SlotRange { first: 2 * n, count: 2 },
        group: GroupId(n as u8 / 4),
        home: GroupId(n as u8 / 5),
        is_manual: n > 0,
    };
    Topology {
        epoch: 7,
        cluster: ClusterId(9),
        format: FORMAT,
        control_plane: ControlPlane::Store,
        settings: Settings { without_majority: WithoutMajority::Stop, ..Settings::default() },
        placement: Placement {
            drained: (0..NODES_MAX).map(node).collect(),
            pins: (0..PINS_MAX as u16).map(pin).collect(),
        },
        settings_term: 2,
        voters: (0..VOTERS_MAX)
            .map(|n| VoterEntry { id: VoterId(n as u64), address: address(n) })
            .collect(),
        voters_term: 3,
        leader: VoterId(2),
        nodes: (0..NODES_MAX)
            .map(|n| Member {
                id: node(n),
                address: address(n),
                client_port: n as u16,
                number: n as u8,
                is_witness: n == 5,
                is_up: n != 6,
                term: n as u64,
            })
            .collect(),
        groups: (0..NODES_MAX).map(group).collect(),
        slots,
        handovers: (0..NODES_MAX).map(handover).collect(),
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

#[test]
fn largest_topology_fits() {
    let bytes = largest().encode();
    assert!(bytes.len() <= TOPOLOGY_BYTES_MAX, "{} bytes", bytes.len());
    assert!(Topology::decode(&bytes) == Ok(largest()));
}

#[test]
fn small_topology_is_unchanged() {
    assert_eq!(Topology::decode(&small().encode()), Ok(small()));
}

#[test]
fn truncated_and_longer_input_is_refused() {
    let bytes = small().encode();
    for length in 0..bytes.len() {
        assert!(
            Topology::decode(&bytes[..length]).is_err(),
            "the first {length} bytes are accepted"
        );
    }
    assert_eq!(Topology::decode(&[&bytes[..], &[0]].concat()), Err(DecodeError::Size));
}

/// Changed bytes are refused, or are the only encoding of another valid topology.
#[test]
fn changed_bytes_are_refused_or_mean_another_topology() {
    let original = small().encode();
    for at in 0..original.len() {
        for change in [1, 2, 0x10, 0x80, 0xff] {
            let mut bytes = original.clone();
            bytes[at] ^= change;
            if let Ok(topology) = Topology::decode(&bytes) {
                assert!(topology.encode() == bytes, "byte {at} changed by {change}");
            }
        }
    }
}

#[test]
fn newer_format_is_named() {
    let mut bytes = small().encode();
    bytes[0] = 9;
    assert_eq!(Topology::decode(&bytes), Err(DecodeError::Format(9)));
}

#[test]
fn unknown_references_are_refused() {
    let mut topology = small();
    topology.groups[0].primary = NodeId(1000);
    assert_eq!(
        Topology::decode(&topology.encode()),
        Err(DecodeError::Invalid("a group has an unknown node"))
    );
}
