//! Describes changes of the topology, for people who debug a run.

use std::fmt::Write;
use std::sync::Arc;

use ringcache_cluster::{Topology, Transfer};

/// Describes the difference between two topologies in one line.
pub fn describe(old: Option<&Arc<Topology>>, new: &Topology) -> String {
    let mut out = String::new();
    // Writing to a string cannot fail.
    _ = describe_nodes(&mut out, old, new).and_then(|()| describe_roles(&mut out, old, new));
    out
}

fn describe_nodes(
    out: &mut String,
    old: Option<&Arc<Topology>>,
    new: &Topology,
) -> std::fmt::Result {
    for node in &new.nodes {
        if old.and_then(|old| old.node(node.id)) != Some(node) {
            write!(
                out,
                "{}@{} {}, ",
                node.id.0,
                node.address,
                if node.is_up { "up" } else { "down" }
            )?;
        }
    }
    for node in old.iter().flat_map(|old| &old.nodes).filter(|node| new.node(node.id).is_none()) {
        write!(out, "{} removed, ", node.id.0)?;
    }
    if old.is_none_or(|old| (&old.voters, old.leader) != (&new.voters, new.leader)) {
        let leader = new.voter(new.leader).map_or("none", |voter| &voter.address);
        let voters: Vec<&str> = new.voters.iter().map(|voter| &*voter.address).collect();
        write!(out, "voters {voters:?} led by {leader}, ")?;
    }
    Ok(())
}

fn describe_roles(
    out: &mut String,
    old: Option<&Arc<Topology>>,
    new: &Topology,
) -> std::fmt::Result {
    for group in
        new.groups.iter().filter(|group| old.and_then(|old| old.group(group.id)) != Some(group))
    {
        let replicas = group.replicas.iter().map(|id| (id.0, group.in_sync.contains(id)));
        write!(
            out,
            "group {}: {} with {:?}, ",
            group.id.0,
            group.primary.0,
            replicas.collect::<Vec<_>>()
        )?;
    }
    for group in
        old.iter().flat_map(|old| &old.groups).filter(|group| new.group(group.id).is_none())
    {
        write!(out, "group {} removed, ", group.id.0)?;
    }
    for handover in
        new.handovers.iter().filter(|new| old.is_none_or(|old| !old.handovers.contains(new)))
    {
        match &handover.transfer {
            Transfer::Slots { range, source, target, .. } => {
                write!(out, "{} slots from {source:?} to {}, ", range.count, target.0)?;
            }
            Transfer::Role { target, .. } => write!(out, "role to {}, ", target.0)?,
        }
    }
    if old.is_none_or(|old| old.slots != new.slots) {
        let runs =
            new.slots.ranges().map(|(range, owner)| (range.first, owner.map(|group| group.0)));
        write!(out, "slots {:?}, ", runs.collect::<Vec<_>>())?;
    }
    Ok(())
}
