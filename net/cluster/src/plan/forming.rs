//! Places roles on hosts, and forms the first topology of a cluster (section 10 of
//! docs/cluster.md).

use std::collections::BTreeSet;

use crate::format::OptionalFields;
use crate::ids::{Address, ClusterId, GroupId, NodeId, VoterId, host};
use crate::topology::limits::{NODES_MAX, SLOTS};
use crate::topology::{
    ControlPlane, Group, Member, Placement, Settings, SlotMap, SlotRange, Topology, VoterEntry,
};

/// A node that takes part when a cluster is formed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Founder {
    /// The node.
    pub node: NodeId,
    /// Id of its voter file.
    pub voter: VoterId,
    /// Where other nodes reach it.
    pub address: Address,
    /// Port for clients on the same host, or 0 if it has none.
    pub client_port: u16,
    /// Whether the node votes but never holds data.
    pub is_witness: bool,
}

/// A cluster's first topology. `founders` begins with the node that forms the cluster; it becomes
/// the leader. The voters store the topology.
pub fn first_topology(cluster: ClusterId, founders: &[Founder], settings: Settings) -> Topology {
    let founders = &founders[..founders.len().min(NODES_MAX)];
    let mut topology = Topology {
        epoch: 1,
        cluster,
        format: settings.format_needed(),
        control_plane: ControlPlane::Register,
        placement: Placement::default(),
        settings_term: 1,
        voters_term: 1,
        leader: founders[0].voter,
        voters: choose_voters(founders),
        nodes: founders
            .iter()
            .enumerate()
            .map(|(number, founder)| founder.to_member(number as u16))
            .collect(),
        groups: form_groups(founders, settings.replicas),
        slots: SlotMap::default(),
        handovers: vec![],
        fields: OptionalFields::default(),
        settings,
    };
    let count = topology.groups.len() as u32;
    let border = |group: u32| (u32::from(SLOTS) * group / count) as u16;
    for group in 0..count {
        let range = SlotRange { first: border(group), count: border(group + 1) - border(group) };
        topology.slots.assign(range, Some(GroupId(group as u16)));
    }
    topology
}

impl Founder {
    fn to_member(&self, number: u16) -> Member {
        let Self { node, ref address, client_port, is_witness, .. } = *self;
        Member {
            id: node,
            address: address.clone(),
            client_port,
            number,
            is_witness,
            is_up: true,
            term: 1,
            fields: OptionalFields::default(),
        }
    }
}

/// Number of voters of a cluster: its failover works while a majority of them is up.
pub(super) fn voter_count(nodes: usize) -> usize {
    match nodes {
        0..=2 => 1,
        3..=4 => 3,
        _ => 5,
    }
}

fn choose_voters(founders: &[Founder]) -> Vec<VoterEntry> {
    let mut voters: Vec<VoterEntry> = vec![];
    for _ in 0..voter_count(founders.len()) {
        let rest =
            founders.iter().filter(|founder| voters.iter().all(|voter| voter.id != founder.voter));
        let shares_host = |founder: &&Founder| {
            voters.iter().filter(|voter| host(&voter.address) == host(&founder.address)).count()
        };
        // Nodes with a copied voter file have the same id and can only vote once.
        let Some(next) = rest.min_by_key(shares_host) else { break };
        voters.push(VoterEntry::new(next.voter, next.address.clone()));
    }
    voters
}

fn form_groups(founders: &[Founder], replicas: u8) -> Vec<Group> {
    let data_nodes = founders.iter().filter(|founder| !founder.is_witness);
    let mut spares: Vec<_> =
        data_nodes.map(|founder| (founder.node, founder.address.clone())).collect();
    let mut primaries = vec![];
    let mut groups = vec![];
    // A cluster with fewer nodes than a group should have still needs a group.
    let replicas = replicas.min(spares.len().saturating_sub(1) as u8);
    while let Some((primary, replicas)) = choose_group(&spares, &primaries, replicas) {
        primaries.extend(
            spares.iter().find(|(node, _)| *node == primary).map(|(_, address)| address.clone()),
        );
        spares.retain(|(node, _)| *node != primary && !replicas.contains(node));
        // New nodes are empty, so all of them have the same data.
        let in_sync = replicas.clone();
        groups.push(Group {
            id: GroupId(groups.len() as u16),
            primary,
            replicas,
            in_sync,
            term: 1,
        });
    }
    groups
}

type Spare = (NodeId, Address);

/// The primary and the replicas of another group, or `None` if there are too few spares. The
/// primary is chosen from the host with the fewest `primaries`. Ties go to the host with the most
/// spares, so that the last group does not end up on a single host.
pub(super) fn choose_group(
    spares: &[Spare],
    primaries: &[Address],
    replicas: u8,
) -> Option<(NodeId, BTreeSet<NodeId>)> {
    if spares.len() <= usize::from(replicas) {
        return None;
    }
    let on_host =
        |address: &Address| spares.iter().filter(|(_, other)| host(other) == host(address)).count();
    let rank = |(_, address): &&Spare| {
        let primaries = primaries.iter().filter(|other| host(other) == host(address)).count();
        (primaries, usize::MAX - on_host(address))
    };
    let (primary, address) = spares.iter().min_by_key(rank)?;
    let mut rest: Vec<Spare> = spares.iter().filter(|(node, _)| node != primary).cloned().collect();
    let (mut chosen, mut used) = (BTreeSet::new(), vec![address.clone()]);
    for _ in 0..replicas {
        let replica = choose_replica(&rest, &used)?;
        let at = rest.iter().position(|(node, _)| *node == replica)?;
        used.push(rest.remove(at).1);
        chosen.insert(replica);
    }
    Some((*primary, chosen))
}

/// Chooses a spare from the host with the fewest nodes of the group. Ties go to the host with the
/// most spares.
pub(super) fn choose_replica(spares: &[Spare], group: &[Address]) -> Option<NodeId> {
    let on_host = |nodes: &mut dyn Iterator<Item = &Address>, address: &Address| {
        nodes.filter(|other| host(other) == host(address)).count()
    };
    let rank = |(_, address): &&Spare| {
        let spares = on_host(&mut spares.iter().map(|(_, other)| other), address);
        (on_host(&mut group.iter(), address), usize::MAX - spares)
    };
    spares.iter().min_by_key(rank).map(|(node, _)| *node)
}
