//! Problems with the choice of the nodes of a group: their zones, machines and sizes.

use std::collections::BTreeSet;

use super::ClusterHealth::{Exposed, Healthy};
use super::{ClusterProblem, FailureCost, FailureUnit, Sight, list, risk};
use crate::plan::can_improve_any;
use crate::topology::{Balancing, Group, Member};

pub(super) fn problems(sight: &Sight<'_>, failures: &[FailureCost]) -> Vec<ClusterProblem> {
    let shared = confined_unit(sight, failures).map(|unit| confined(sight, unit));
    let voters = || concentrated_voters(sight, failures);
    let all = [
        small_replicas(sight),
        overrun_nodes(sight),
        missing_zones(sight),
        shared.or_else(voters),
        few_zones(sight),
    ];
    all.into_iter().flatten().collect()
}

/// Replicas that count as in sync, but have had to evict records of their primaries.
fn small_replicas(sight: &Sight<'_>) -> Option<ClusterProblem> {
    let groups = sight.topology.groups.iter();
    let pairs = groups.flat_map(|group| group.in_sync.iter().map(move |it| (group, *it)));
    let small = pairs.filter(|(group, it)| risk::slots_without_room(sight, group, *it) > 0);
    let names = list(small.map(|(_, replica)| sight.address(replica)));
    let text = format!("these replicas have no room for all records of their primaries: {names}");
    let advice = "give the nodes of a group the same -m, --compress and flash, \
                  and free up space on the file systems of their memory files (-e)";
    (!names.is_empty()).then(|| ClusterProblem::new(Exposed, "small_replica", text, advice))
}

/// Nodes whose processors are too slow for `--compress`.
fn overrun_nodes(sight: &Sight<'_>) -> Option<ClusterProblem> {
    let heartbeat = |node: &Member| sight.node.observations().heartbeat(node.id);
    let overrun =
        up(sight).filter(|it| heartbeat(it).is_some_and(|it| it.fields.tiers().is_overrun));
    let names = list(overrun.map(|node| &node.address));
    let text =
        format!("these nodes evict because writes are faster than their compression: {names}");
    let advice = "give them more CPU, or lower the write rate";
    (!names.is_empty()).then(|| ClusterProblem::new(Healthy, "compression_behind", text, advice))
}

/// The smallest unit that has all nodes of some group.
pub(super) fn confined_unit(sight: &Sight<'_>, failures: &[FailureCost]) -> Option<FailureUnit> {
    let mut units = failures.iter().map(|failure| failure.unit);
    units.find(|unit| *unit != FailureUnit::Node && !confined_groups(sight, *unit).is_empty())
}

fn up<'a>(sight: &Sight<'a>) -> impl Iterator<Item = &'a Member> {
    sight.topology.nodes.iter().filter(|node| node.is_up)
}

/// Groups whose nodes all share one machine or one zone.
fn confined_groups<'a>(sight: &Sight<'a>, unit: FailureUnit) -> Vec<&'a Group> {
    let is_confined = |group: &&Group| {
        let shares = |node| unit.of(sight, node) == unit.of(sight, group.primary);
        !group.replicas.is_empty() && group.members().all(shares)
    };
    sight.topology.groups.iter().filter(is_confined).collect()
}

fn confined(sight: &Sight<'_>, unit: FailureUnit) -> ClusterProblem {
    let (topology, groups, unit) = (sight.topology, confined_groups(sight, unit), unit.name());
    let is_improvable =
        can_improve_any(topology, sight.node.observations(), groups.iter().copied());
    let settings = &topology.settings;
    let is_automatic =
        settings.balance != Balancing::Off && settings.replicas > settings.min_replicas;
    let advice = match (is_improvable, is_automatic) {
        (true, true) => {
            "the cluster will soon swap replicas between groups; `ringctl cluster repair` starts \
             that now"
                .into()
        }
        (true, false) => "run `ringctl cluster repair`".into(),
        (false, _) => format!("move some nodes to another {unit}, or add nodes there"),
    };
    let names = list(groups.iter().map(|group| sight.address(group.primary)));
    let text = format!("these primaries share their {unit} with all their replicas: {names}");
    let kind = if unit == "zone" { "shared_zone" } else { "shared_machine" };
    ClusterProblem::new(Exposed, kind, text, advice)
}

/// A machine or zone whose loss would leave replicas that cannot take over, for lack of a majority.
fn concentrated_voters(sight: &Sight<'_>, failures: &[FailureCost]) -> Option<ClusterProblem> {
    let is_exposed = |failure: &&FailureCost| {
        failure.unit != FailureUnit::Node && failure.stops_failover && failure.failing_slots > 0
    };
    // Voters that are missing are another problem.
    let is_whole = sight.topology.voters.iter().all(|voter| sight.can_vote(voter));
    let is_relevant = sight.topology.settings.replicas > 0 && is_whole && sight.has_majority();
    let failure = failures.iter().find(is_exposed).filter(|_| is_relevant)?;
    let unit = failure.unit.name();
    let text = format!("the voters would lose their quorum without {}", failure.subject());
    let advice = format!("run nodes in three {unit}s; a --witness is enough in the third");
    Some(ClusterProblem::new(Exposed, "concentrated_voters", text, advice))
}

fn missing_zones(sight: &Sight<'_>) -> Option<ClusterProblem> {
    up(sight).find(|node| node.fields.zone().is_some())?;
    let without =
        up(sight).filter(|it| it.fields.zone().is_none() && it.fields.machine().is_some());
    let names = list(without.map(|node| &node.address));
    let text = format!(
        "only some nodes have a --zone; those without one are treated as one zone: {names}"
    );
    let advice = "restart them one by one with --zone";
    (!names.is_empty()).then(|| ClusterProblem::new(Exposed, "zone_missing", text, advice))
}

fn few_zones(sight: &Sight<'_>) -> Option<ClusterProblem> {
    let holders = sight.topology.nodes.iter().filter(|node| !node.is_witness);
    let zones = holders.map(|node| node.fields.zone()).collect::<BTreeSet<_>>();
    let (count, copies) = (zones.len(), usize::from(sight.topology.settings.replicas) + 1);
    let text = format!("each group has {copies} nodes, but the number of zones is {count}");
    let advice = "some nodes of a group share a zone: add nodes in another zone";
    (zones.iter().any(Option::is_some) && count < copies)
        .then(|| ClusterProblem::new(Healthy, "few_zones", text, advice))
}
