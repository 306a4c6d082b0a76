//! Places roles in zones and on machines, and forms the first topology of a cluster (section 10 of
//! docs/internals/cluster.md).

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::format::{HeartbeatFields, OptionalFields};
use crate::ids::{Address, ClusterId, GroupId, NodeId, VoterId};
use crate::listing::{self, ServerListing};
use crate::location::{Crowd, Location};
use crate::topology::limits::{FOUNDERS_MAX, SLOTS};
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
    let plain: Vec<_> = founders.iter().map(|it| (it.clone(), OptionalFields::default())).collect();
    form(cluster, &plain, settings)
}

/// Like [`first_topology`], for founders with the fields of their introductions. These decide on
/// the roles, but reach the topology only after its format has risen.
pub(crate) fn form(
    cluster: ClusterId,
    founders: &[(Founder, HeartbeatFields)],
    mut settings: Settings,
) -> Topology {
    if founders.iter().any(|(_, fields)| fields.has_warmed()) {
        settings.fields.set_warm_from(&[]);
    }
    let listing = ServerListing::of(&settings.fields);
    let named = |entry: &String| {
        let mut all = founders.iter().take(FOUNDERS_MAX).filter(|(it, _)| !it.is_witness);
        all.find(|(it, fields)| listing::names(entry, (&it.address, it.client_port), fields))
    };
    let entries = listing.iter().flat_map(|it| &it.servers);
    let listed = Vec::from_iter(entries.map(|entry| Some(named(entry)?.0.node)));
    let located = founders.iter().map(|(it, fields)| (it, Location::of(&it.address, fields)));
    let founders: &[(&Founder, Location)] = &located.take(FOUNDERS_MAX).collect::<Vec<_>>();
    let mut topology = Topology {
        epoch: 1,
        cluster,
        format: settings.format_needed(),
        control_plane: ControlPlane::Register,
        placement: Placement::default(),
        settings_term: 1,
        voters_term: 1,
        leader: founders[0].0.voter,
        voters: choose_voters(founders),
        nodes: founders
            .iter()
            .enumerate()
            .map(|(number, (founder, _))| founder.to_member(number as u16))
            .collect(),
        groups: form_groups(founders, &listed, settings.replicas).into(),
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
    for &(range, entry) in listing.iter().flat_map(|it| &it.ranges) {
        if let Some(group) = listed[entry].and_then(|node| topology.led_by(node)).map(|it| it.id) {
            topology.slots.assign(range, Some(group));
        }
    }
    topology
}

impl Founder {
    pub(crate) fn to_member(&self, number: u16) -> Member {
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

fn choose_voters(founders: &[(&Founder, Location)]) -> Vec<VoterEntry> {
    let mut voters: Vec<(&Founder, Location)> = vec![];
    for _ in 0..voter_count(founders.len()) {
        // Nodes with a copied voter file have the same id and can only vote once.
        let rest =
            founders.iter().filter(|(it, _)| voters.iter().all(|(v, _)| v.voter != it.voter));
        let next = rest.min_by_key(|(_, it)| it.closeness(voters.iter().map(|(_, at)| *at)));
        voters.extend(next.copied());
    }
    voters.iter().map(|(voter, _)| VoterEntry::new(voter.voter, voter.address.clone())).collect()
}

fn form_groups(
    founders: &[(&Founder, Location)],
    listed: &[Option<NodeId>],
    replicas: u8,
) -> Vec<Group> {
    let data_nodes = founders.iter().filter(|(founder, _)| !founder.is_witness);
    let mut spares: Vec<Spare> = data_nodes.map(|(founder, at)| (founder.node, *at)).collect();
    let mut primaries = vec![];
    let mut groups = vec![];
    // A cluster with fewer nodes than a group should have still needs a group.
    let replicas = replicas.min(spares.len().saturating_sub(1) as u8);
    let choose = |spares: &[Spare], primaries: &[Location]| match listed.iter().any(Option::is_some)
    {
        true => choose_listed_group(spares, listed, replicas),
        false => choose_group(spares, primaries, replicas),
    };
    while let Some((primary, replicas)) = choose(&spares, &primaries) {
        primaries.extend(spares.iter().find(|(node, _)| *node == primary).map(|(_, at)| *at));
        spares.retain(|(node, _)| *node != primary && !replicas.contains(node));
        // New nodes are empty, so all of them have the same data.
        let (id, in_sync) = (GroupId(groups.len() as u16), replicas.clone());
        groups.push(Group { id, primary, replicas, in_sync, term: 1 });
    }
    groups
}

type Spare = (NodeId, Location);

/// The primary and the replicas of another group, or `None` if there are too few spares. The
/// primary is far from the other `primaries`, and each replica from the rest of its group. Where
/// that leaves a choice, the largest nodes form it.
pub(super) fn choose_group(
    spares: &[Spare],
    primaries: &[Location],
    replicas: u8,
) -> Option<(NodeId, BTreeSet<NodeId>)> {
    let mut rest = spares.to_vec();
    let (primary, location) = take_farthest(&mut rest, primaries, replicas > 0, &[])?;
    let chosen = choose_replicas(rest, location, replicas, &[]);
    (chosen.len() == usize::from(replicas)).then_some((primary, chosen))
}

/// The next listed spare, with as many of its replicas as there are.
fn choose_listed_group(
    spares: &[Spare],
    listed: &[Option<NodeId>],
    replicas: u8,
) -> Option<(NodeId, BTreeSet<NodeId>)> {
    let &(primary, location) = spares.iter().find(|(node, _)| listed.contains(&Some(*node)))?;
    Some((primary, choose_replicas(spares.to_vec(), location, replicas, listed)))
}

fn choose_replicas(
    mut spares: Vec<Spare>,
    primary: Location,
    count: u8,
    except: &[Option<NodeId>],
) -> BTreeSet<NodeId> {
    let mut used = vec![primary];
    let next = |_| take_farthest(&mut spares, &used, true, except).inspect(|it| used.push(it.1));
    (0..count).map_while(next).map(|(replica, _)| replica).collect()
}

/// Removes the spare that shares least with `others`. Ties go to the place with the most spares, so
/// that the last group does not end up in a single one.
fn take_farthest(
    spares: &mut Vec<Spare>,
    others: &[Location],
    by_size: bool,
    except: &[Option<NodeId>],
) -> Option<Spare> {
    let all: Crowd = spares.iter().map(|(_, location)| *location).collect();
    let others: Crowd = others.iter().copied().collect();
    let rank = |at: &usize| {
        let (_, location) = spares[*at];
        let (near, among_spares) = (others.closeness(location), all.closeness(location));
        let size = if by_size { location.size } else { 0 };
        (near, Reverse(among_spares), Reverse(size))
    };
    let allowed = (0..spares.len()).filter(|at| !except.contains(&Some(spares[*at].0)));
    allowed.min_by_key(rank).map(|at| spares.remove(at))
}
