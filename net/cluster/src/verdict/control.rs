//! Problems that keep the topology from changing, or this node from taking part.

use super::ClusterHealth::Degraded;
use super::{ClusterProblem, Sight, list};
use crate::restart::SavedRecords;
use crate::topology::VoterEntry;
use crate::topology::limits::NODES_MAX;

const RECOVER: &str = "start these nodes again, or repair the network. If they are gone for good, \
                       run `ringctl cluster recover` on one node";

pub(super) fn problems(sight: &Sight<'_>) -> Vec<ClusterProblem> {
    let all = [store(sight), voters(sight), membership(sight), twins(sight), foreign(sight)];
    all.into_iter().flatten().collect()
}

/// Whether nothing heals while this problem lasts.
pub(super) fn stops_changes(problem: &ClusterProblem) -> bool {
    ["no_majority", "cluster_stopped"].contains(&problem.kind) || problem.kind.starts_with("etcd_")
}

fn store(sight: &Sight<'_>) -> Option<ClusterProblem> {
    let (kind, text, advice) = if sight.node.has_lost_topology() {
        ("etcd_lost", "etcd has lost the topology", "run `ringctl cluster recover` on one node")
    } else if sight.node.lacks_store(sight.now) {
        ("etcd_silent", "etcd does not answer", "check etcd with `etcdctl endpoint health`")
    } else if sight.is_store_read_only() {
        let advice = "the leader's log has etcd's message: check `etcdctl alarm list` and the \
                      rights of the user";
        ("etcd_read_only", "etcd refuses writes", advice)
    } else {
        return None;
    };
    Some(ClusterProblem::new(
        Degraded,
        kind,
        format!("{text}, so no replica can take over"),
        advice,
    ))
}

fn voters(sight: &Sight<'_>) -> Option<ClusterProblem> {
    if sight.node.lacks_store(sight.now) {
        return None;
    }
    let all = &sight.topology.voters;
    let missing: Vec<&VoterEntry> = all.iter().filter(|voter| !sight.can_vote(voter)).collect();
    let runs = |voter: &&VoterEntry| sight.member_of(voter).is_some_and(|it| sight.is_alive(it.id));
    let (has_disk_fault, names) =
        (missing.iter().all(runs), list(missing.iter().map(|it| &it.address)));
    let (cause, advice) = match (has_disk_fault, sight.has_store()) {
        (true, false) => (
            "cannot write to --cluster-dir, or have just started",
            "if this lasts, check their disks",
        ),
        (true, true) => ("cannot reach etcd", "check the connections of these nodes to etcd"),
        (false, _) => ("do not answer", RECOVER),
    };
    let text = match (all.len(), has_disk_fault) {
        (1, false) => format!("the only voter does not answer ({names})"),
        (count, _) => format!("{} of {count} voters {cause} ({names})", missing.len()),
    };
    if 2 * missing.len() >= all.len() {
        let text = format!("there is no majority, so no replica can take over: {text}");
        Some(ClusterProblem::new(Degraded, "no_majority", text, advice))
    } else if sight.node.lacks_majority(sight.now) {
        let text = "no majority of voters answers this node, so it may have been replaced";
        Some(ClusterProblem::new(Degraded, "no_majority", text, "repair its network"))
    } else {
        let wait = "start these nodes again. Otherwise they are replaced within 20 s";
        let advice = if has_disk_fault { advice } else { wait };
        (!missing.is_empty()).then(|| ClusterProblem::new(Degraded, "voter_missing", text, advice))
    }
}

fn membership(sight: &Sight<'_>) -> Option<ClusterProblem> {
    let (topology, me) = (sight.topology, sight.node.id());
    let has_room =
        || topology.nodes.len() < NODES_MAX || topology.nodes.iter().any(|node| !node.is_up);
    let (text, advice) = match topology.node(me) {
        Some(member) if member.is_up || sight.is_blocked(me) => return None,
        Some(_) => ("this node is marked as down".to_owned(), "check its network"),
        None if matches!(sight.node.saved_records(), SavedRecords::Claimed { .. }) => return None,
        None if has_room() => (
            "this node has not joined yet".to_owned(),
            "it joins when a majority of voters hears it",
        ),
        None => (
            format!("the cluster has the maximum of {NODES_MAX} nodes, so this node only forwards"),
            "drain and stop another node",
        ),
    };
    Some(ClusterProblem::new(Degraded, "not_member", text, advice))
}

fn twins(sight: &Sight<'_>) -> Option<ClusterProblem> {
    let other = sight.node.twin()?;
    let text = format!("this node and {other} have copies of the same --cluster-dir");
    let advice = "stop the node with the copy, empty its --cluster-dir, and start it again";
    Some(ClusterProblem::new(Degraded, "copied_directory", text, advice))
}

fn foreign(sight: &Sight<'_>) -> Option<ClusterProblem> {
    let (address, cluster) = sight.node.contacts().foreign()?;
    let text = format!("--cluster also leads to {address}, a node of cluster {:016x}", cluster.0);
    let advice = "correct --cluster or the addresses of its name. To join this cluster, that node \
                  must restart with an empty --cluster-dir";
    Some(ClusterProblem::new(Degraded, "two_clusters", text, advice))
}
