//! Problems that keep the topology from changing, or this node from taking part.

use super::ClusterHealth::{Degraded, Healthy};
use super::{ClusterProblem, Sight, list};
use crate::format;
use crate::ids::Time;
use crate::node::ClusterNode;
use crate::plan::{FormatTooOld, formats_of_nodes, time_to_rise};
use crate::restart::SavedRecords;
use crate::survey::SurveyScope;
use crate::topology::limits::{WITNESSES_ADVISED_FROM, entries_max};
use crate::topology::{Member, Topology, VoterEntry};

const RECOVER: &str = "start these nodes again, or repair the network. If they are gone for good, \
                       run `ringctl cluster recover` on one node";

pub(super) fn problems(sight: &Sight<'_>) -> Vec<ClusterProblem> {
    let all = [store(sight), voters(sight), membership(sight), twins(sight), foreign(sight)];
    all.into_iter().chain([partial_view(sight), busy_voters(sight)]).flatten().collect()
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
                      permissions of the etcd user";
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
        let text = format!("there is no quorum, so no replica can take over: {text}");
        Some(ClusterProblem::new(Degraded, "no_majority", text, advice))
    } else if sight.node.lacks_majority(sight.now) {
        let text = "this node cannot reach a quorum of voters, so it may have been replaced";
        Some(ClusterProblem::new(Degraded, "no_majority", text, "repair its network"))
    } else {
        let is_kept = |voter: &&VoterEntry| {
            sight.member_of(voter).is_some_and(|member| member.fields.keeps_records())
        };
        let wait = if missing.iter().any(is_kept) {
            "start these nodes again. If they are gone for good, add others, or run `ringctl \
             cluster drain NODE` for each"
        } else {
            "start these nodes again. Otherwise other nodes replace them as voters after 10 s"
        };
        let advice = if has_disk_fault { advice } else { wait };
        (!missing.is_empty()).then(|| ClusterProblem::new(Degraded, "voter_missing", text, advice))
    }
}

fn membership(sight: &Sight<'_>) -> Option<ClusterProblem> {
    let (topology, me) = (sight.topology, sight.node.id());
    let (text, advice) = match (topology.node(me), refusal(sight.node, topology, sight.now)) {
        (Some(member), _) if member.is_up || sight.is_blocked(me) => return None,
        (Some(_), _) => ("this node is marked as down".to_owned(), "check its network".to_owned()),
        _ if matches!(sight.node.saved_records(), SavedRecords::Claimed { .. }) => return None,
        (None, Some(refusal)) => refusal,
        (None, None) => (
            "this node has not joined yet".to_owned(),
            "it joins as soon as it reaches a quorum of voters".to_owned(),
        ),
    };
    Some(ClusterProblem::new(Degraded, "not_member", text, advice))
}

/// Why a full cluster does not add this node, and what helps.
pub(crate) fn refusal(
    node: &ClusterNode,
    topology: &Topology,
    now: Time,
) -> Option<(String, String)> {
    let (current, most) = (topology.format, topology.nodes_max_in(topology.format));
    let is_used = |it: &Member| it.is_up || topology.group_of(it.id).is_some();
    let used = || topology.nodes.iter().filter(|it| is_used(it)).count();
    if topology.node(node.id()).is_some()
        || topology.up_count() < most && used() < entries_max(current)
    {
        return None;
    }
    let text = format!("the cluster has the maximum of {most} nodes, so this node only forwards");
    // In these formats, every node hears all others.
    let nodes =
        (current < format::LARGE).then(|| formats_of_nodes(topology, node.observations(), now));
    let delay = time_to_rise(topology, node.observations(), now);
    let advice = match nodes {
        Some(_) => FormatTooOld { needed: format::LARGE, current, nodes, delay }.to_string(),
        None => "drain and stop another node to let it join".to_owned(),
    };
    Some((text, advice))
}

/// Without a survey, a node of a large cluster knows only a few of the others.
fn partial_view(sight: &Sight<'_>) -> Option<ClusterProblem> {
    let text = "this node's view is partial, so this status may miss problems: no voter has sent \
                it the problem reports of all nodes";
    let advice = "if this lasts, ask a running voter, which monitors all nodes directly";
    let is_partial = !sight.node.has_surveyed(SurveyScope::Remarkable, sight.now);
    is_partial.then(|| ClusterProblem::new(Degraded, "partial_view", text, advice))
}

fn busy_voters(sight: &Sight<'_>) -> Option<ClusterProblem> {
    let topology = sight.topology;
    let voters =
        topology.voters.iter().take_while(|_| topology.nodes.len() >= WITNESSES_ADVISED_FROM);
    let busy = voters.filter_map(|voter| sight.member_of(voter)).filter(|it| !it.is_witness);
    let names = list(busy.map(|member| &member.address));
    let text = format!(
        "these nodes hold records, and have the extra load of voters, which monitor all nodes: \
         {names}"
    );
    let advice = "start five nodes with --witness, spread over the zones: they become the voters";
    (!names.is_empty()).then(|| ClusterProblem::new(Healthy, "busy_voters", text, advice))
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
