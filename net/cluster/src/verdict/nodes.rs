//! Problems of single nodes, of the links between them, and of their groups.

use std::collections::BTreeSet;

use super::ClusterHealth::{Degraded, Failing, Healthy};
use super::{ClusterProblem, Sight, keys, list, restarts, share_of_keys};
use crate::ids::NodeId;
use crate::topology::{Group, Member};

pub(super) fn problems(sight: &Sight<'_>) -> Vec<ClusterProblem> {
    let mut all = vec![];
    all.extend(blocked(sight));
    all.extend(broken_links(sight));
    all.extend(sight.topology.groups.iter().filter_map(|group| outage(sight, group)));
    all.extend(free_slots(sight));
    all.extend(missing_replicas(sight));
    all.extend(outvoted(sight));
    all.extend(absent(sight));
    all
}

fn blocked(sight: &Sight<'_>) -> Option<ClusterProblem> {
    let nodes = sight.topology.nodes.iter().filter(|node| sight.is_blocked(node.id));
    let names = list(nodes.map(|node| &node.address));
    let health = if sight.is_blocked(sight.node.id()) { Failing } else { Degraded };
    let advice = "restart these nodes: their logs name the blocked workers";
    let text = format!("workers are blocked on {names}");
    (!names.is_empty()).then(|| ClusterProblem::new(health, "blocked_workers", text, advice))
}

/// Pairs of nodes that both run, but do not reach each other.
fn broken_links(sight: &Sight<'_>) -> Option<ClusterProblem> {
    let nodes = &sight.topology.nodes;
    let mut positions = BTreeSet::new();
    for (at, from) in nodes.iter().enumerate().filter(|(_, node)| sight.is_alive(node.id)) {
        let missed = sight.missed_by(from.id).filter(|to| *to != from.id && sight.is_alive(*to));
        let others = missed.filter_map(|to| sight.topology.position(to));
        positions.extend(others.map(|other| (at.max(other), at.min(other))));
    }
    let broken: Vec<_> = positions.into_iter().map(|(b, a)| (nodes[a].id, nodes[b].id)).collect();
    let has_slots = |node: NodeId| {
        let group = sight.topology.led_by(node);
        group.is_some_and(|group| sight.topology.slots.count(Some(group.id)) > 0)
    };
    let has_clients = |node| sight.topology.node(node).is_some_and(|it| it.client_port > 0);
    let fails = |from, to| has_clients(from) && has_slots(to);
    let is_failing = broken.iter().any(|(a, b)| fails(*a, *b) || fails(*b, *a));
    let names =
        broken.iter().map(|(a, b)| format!("{} <-> {}", sight.address(*a), sight.address(*b)));
    let text = format!("links between running nodes are broken: {}", list(names));
    let advice = "repair the network or the firewall between these nodes";
    let health = if is_failing { Failing } else { Degraded };
    (!broken.is_empty()).then(|| ClusterProblem::new(health, "broken_link", text, advice))
}

/// Why the commands for the slots of a group fail everywhere.
fn outage(sight: &Sight<'_>, group: &Group) -> Option<ClusterProblem> {
    let (id, primary) = (group.id.0, sight.address(group.primary));
    let slots = sight.topology.slots.count(Some(group.id));
    let has_successor = group.in_sync.iter().any(|replica| sight.is_working(*replica));
    let is_store_at_fault = sight.node.lacks_store(sight.now) || sight.is_store_read_only();
    let restore = if is_store_at_fault { "repair etcd first" } else { "restore the quorum first" };
    let wait = if sight.has_majority() { "wait a moment" } else { restore };
    let restart = restarts::outage(sight, group);
    let (settings, member) = (&sight.topology.settings.fields, sight.topology.node(group.primary));
    let restart_wait = member
        .filter(|member| member.fields.keeps_records() && !member.fields.is_emptied())
        .map(|_| settings.restart_wait());
    let seconds = settings.crash_wait().max(restart_wait.unwrap_or_default()).as_secs();
    let loss = format!(
        "unless it returns within {seconds} s, other nodes take over its keys, without the \
         records"
    );
    let (kind, cause, advice) = if let Some((cause, advice)) = &restart {
        ("primary_restarts", cause.clone(), advice.as_str())
    } else if !sight.is_working(group.primary) {
        let advice = match (sight.has_majority(), has_successor) {
            (false, _) => restore,
            (true, true) => "wait a moment: its replica takes over",
            (true, false) => &loss,
        };
        let state = if sight.is_blocked(group.primary) { "blocked" } else { "down" };
        ("primary_down", format!("its primary {primary} is {state}"), advice)
    } else if keys::lacks_lease(sight, group.primary) {
        ("no_lease", format!("its primary {primary} has no lease"), wait)
    } else if sight.topology.lacks_replicas(group) {
        let advice = "start another node, or run `ringctl cluster set min-replicas 0`";
        ("writes_refused", "it refuses writes, because it has too few replicas".into(), advice)
    } else if !keys::is_serving(sight, group) {
        ("writes_in_doubt", format!("a replica of {primary} does not acknowledge writes"), wait)
    } else if keys::fenced(sight, group) > 0 {
        ("stalled_handover", format!("a hand-over from {primary} is stuck"), wait)
    } else {
        return None;
    };
    let text = format!("group {id} has {}, and {cause}", share_of_keys(slots));
    (slots > 0).then(|| ClusterProblem::new(Failing, kind, text, advice))
}

fn free_slots(sight: &Sight<'_>) -> Option<ClusterProblem> {
    let slots = sight.topology.slots.count(None);
    let text = format!("{} belong to no group", share_of_keys(slots));
    let advice = "wait a moment, or start a node without --witness";
    (slots > 0).then(|| ClusterProblem::new(Failing, "slots_without_group", text, advice))
}

fn missing_replicas(sight: &Sight<'_>) -> Option<ClusterProblem> {
    let (topology, wanted) = (sight.topology, usize::from(sight.topology.settings.replicas));
    let working = |replicas: &mut dyn Iterator<Item = &NodeId>| {
        replicas.filter(|replica| sight.is_working(**replica)).count()
    };
    // A group without its primary is an outage.
    let is_short = |group: &&Group| {
        sight.is_working(group.primary)
            && working(&mut group.in_sync.iter()) < wanted
            && topology.slots.count(Some(group.id)) > 0
    };
    let short: Vec<&Group> = topology.groups.iter().filter(is_short).collect();
    let lacking = short.iter().find(|group| working(&mut group.replicas.iter()) < wanted);
    let is_cut_off =
        |group: &&Group| group.replicas.iter().any(|replica| sight.misses(group.primary, *replica));
    let advice = match lacking {
        _ if !sight.has_majority() => {
            "no replica can join until the first problem is solved".into()
        }
        None if short.iter().any(is_cut_off) => "repair the link, or start a spare".to_owned(),
        None => "wait until the replicas have caught up: `ringctl cluster wait`".to_owned(),
        Some(_) if topology.settings.fields.slot_rule().is_some() => {
            "start the missing node, or add one that clients do not list: a node of \
             client-servers cannot be a replica"
                .to_owned()
        }
        Some(group) if topology.groups.len() > 1 && topology.up_count() == topology.nodes.len() => {
            let lacked = short.iter().map(|it| wanted.saturating_sub(it.replicas.len()));
            format!(
                "the cluster has too few nodes for `replicas` {wanted}: add {}, lower `replicas`, \
                 or free a node with `ringctl cluster drain {}`",
                lacked.sum::<usize>().max(1),
                sight.address(group.primary)
            )
        }
        Some(_) if topology.groups.len() == 1 => {
            "start the missing node or another one, or lower `replicas`".to_owned()
        }
        Some(group) => format!(
            "start the missing node or another one. If the cluster is to stay this small, lower \
             `replicas`, or run `ringctl cluster drain {}`",
            sight.address(group.primary)
        ),
    };
    let awaited = lacking
        .filter(|_| sight.has_majority())
        .and_then(|it| restarts::awaited_replica(sight, it));
    let advice = awaited.unwrap_or(advice);
    let names = list(short.iter().map(|group| sight.address(group.primary)));
    let text = format!("too few replicas are in sync with {names}");
    (!short.is_empty()).then(|| ClusterProblem::new(Degraded, "replica_missing", text, advice))
}

fn is_outvoted(sight: &Sight<'_>, node: &Member) -> bool {
    !node.is_up && sight.heard.get(&node.id).is_some_and(|heartbeat| heartbeat.is_deaf)
}

/// Nodes that this one hears, but most voters do not.
fn outvoted(sight: &Sight<'_>) -> Option<ClusterProblem> {
    let nodes = sight.topology.nodes.iter().filter(|node| is_outvoted(sight, node));
    let names = list(nodes.map(|node| &node.address));
    let text = format!(
        "these nodes are running, but are marked as down because they cannot reach a quorum: \
         {names}"
    );
    let advice = "repair the network or the firewall of these nodes";
    (!names.is_empty()).then(|| ClusterProblem::new(Degraded, "broken_link", text, advice))
}

/// Nodes that do not run. Once marked as down, they do not lower the health.
fn absent(sight: &Sight<'_>) -> Option<ClusterProblem> {
    let absent = absent_nodes(sight);
    let health = if absent.iter().any(|node| node.is_up) { Degraded } else { Healthy };
    let names = list(absent.iter().map(|node| match node.fields.failed_group() {
        Some(group) => format!("{} (it was the primary of group {group})", node.address),
        None => node.address.to_string(),
    }));
    let advice = "start them again, unless they were stopped for good";
    let text = format!("these nodes do not answer: {names}");
    (!names.is_empty()).then(|| ClusterProblem::new(health, "node_down", text, advice))
}

pub(super) fn absent_nodes<'a>(sight: &Sight<'a>) -> Vec<&'a Member> {
    let nodes = &sight.topology.nodes;
    let alive = nodes.iter().filter(|node| sight.is_alive(node.id));
    let mut in_use: BTreeSet<_> = alive.map(|node| &node.address).collect();
    in_use.extend(sight.newcomers());
    let absent = nodes.iter().filter(|node| {
        !sight.is_alive(node.id)
            && !sight.is_blocked(node.id)
            && !is_outvoted(sight, node)
            && (node.is_up || !restarts::RestartStage::has_returned(sight, node.id))
            && (node.is_up && sight.has_majority() || !in_use.contains(&node.address))
            && node.address != *sight.node.address()
    });
    absent.collect()
}
