//! Sums up the problems that follow from a machine whose nodes are all down.

use std::collections::{BTreeMap, BTreeSet};

use super::{ClusterProblem, GroupVerdict, Sight, list, nodes};
use crate::ids::host;
use crate::topology::Member;

/// Returns `None` unless every absent node is on a machine whose nodes are all down.
pub(super) fn problem(sight: &Sight<'_>, problems: &[ClusterProblem]) -> Option<ClusterProblem> {
    let absent = nodes::absent_nodes(sight);
    let mut machines = BTreeMap::<&str, Vec<&Member>>::new();
    for node in absent.iter().filter(|node| !sight.topology.is_drained(node.id)) {
        machines.entry(host(&node.address)).or_default().push(node);
    }
    let alive = sight.topology.nodes.iter().filter(|node| sight.is_alive(node.id));
    let running = alive.map(|node| &node.address).chain(sight.newcomers());
    let running = BTreeSet::from_iter(running.map(|address| host(address)));
    // A single node may be a pod, or may have been stopped for good.
    let is_machine = |nodes: &Vec<&Member>| nodes.len() > 1 || nodes[0].fields.keeps_records();
    if !machines.iter().all(|(name, nodes)| !running.contains(name) && is_machine(nodes)) {
        return None;
    }
    let first = machines.keys().next()?;
    let effects = problems.iter().filter(|other| ClusterProblem::is_effect_of_machine(other.kind));
    let health = effects.map(|effect| effect.health).max()?;
    let (subject, object) = match machines.len() {
        1 => (format!("machine {first} is down"), "it"),
        _ => (format!("the machines {} are down", list(machines.keys())), "them"),
    };
    // A machine that is cut off sees the same as one whose peers have failed.
    let doubt = if sight.has_majority() {
        ""
    } else {
        ", or repair this machine's network if it is cut off"
    };
    let advice = format!(
        "start {object} again{doubt}. To replace a machine of `ringctl setup` that is lost for \
         good, run `ringctl setup --replace {first} NEW`"
    );
    Some(ClusterProblem::new(health, "machine_down", subject + &cost(sight), advice))
}

fn cost(sight: &Sight<'_>) -> String {
    let topology = sight.topology;
    let groups = topology.groups.iter().map(|group| GroupVerdict::of(sight, group));
    let short = groups.filter(|group| group.is_serving && group.is_degraded).count();
    let missing = topology.voters.iter().filter(|voter| !sight.can_vote(voter)).count();
    let replicas = match short {
        0 => None,
        1 => Some("1 group lacks a replica".to_owned()),
        _ => Some(format!("{short} groups lack a replica")),
    };
    let votes = (missing > 0).then(|| {
        let verb = if missing == 1 { "is" } else { "are" };
        format!("{missing} of {} voters {verb} missing", topology.voters.len())
    });
    let costs = Vec::from_iter(replicas.into_iter().chain(votes));
    if costs.is_empty() { String::new() } else { format!(", so {}", costs.join(", and ")) }
}
