//! The answers to `cluster explain`, and to the commands that change a cluster.

use ringcache_cluster::status::{ClusterStatus, KeyOwner, SettingsChange};
use ringcache_cluster::verdict::ClusterHealth::{self, Degraded, Exposed, Healthy};
use ringcache_monitor::key_text::readable;

use super::{Answer, Background, quoted, sentence};
use crate::Slots;
use crate::cluster::{ClusterCommand, plan_with_summary_first, warming};
use crate::locks::quiet_slots;
use crate::result::TypedResult;

pub(super) fn describe(
    command: &ClusterCommand,
    result: &TypedResult,
    background: &Background,
) -> Option<Answer> {
    match (command, result) {
        (ClusterCommand::Explain { key }, TypedResult::Place(place)) => {
            Some(explain(key, place, background))
        }
        (ClusterCommand::Set { name, .. }, TypedResult::Settings(change)) => {
            Some(set(name, change, background))
        }
        (_, TypedResult::Preview(preview)) => Some(Answer(plan_with_summary_first(preview))),
        (_, TypedResult::Cluster(status)) => change(command, status, background),
        _ => None,
    }
}

/// The answer to a command that changes the cluster and returns its status.
fn change(
    command: &ClusterCommand,
    result: &ClusterStatus,
    background: &Background,
) -> Option<Answer> {
    let (status, cluster) = (background.command("cluster status"), result.formed()?);
    let (verdict, next_step) = match command {
        ClusterCommand::Drain { node, cancel, .. } => {
            let node = node.as_ref().or(cluster.this_node.as_ref());
            drain(node.map_or("this node", String::as_str), *cancel, background)
        }
        ClusterCommand::Move { slots, node, .. } => {
            let slots = list(slots);
            let unpin = background.command(&format!("cluster unpin {slots}"));
            let verdict = format!("Moved: the group of {node} has the slots {slots}.");
            (verdict, format!("they stay there until you run {unpin}"))
        }
        ClusterCommand::Unpin { slots } => (
            format!("Unpinned: the cluster decides where the slots {} are.", list(slots)),
            format!("{status} shows whether they move"),
        ),
        ClusterCommand::Cancel => (
            format!("Cancelled all moves; balance is {}.", cluster.settings.get("balance")?),
            format!("{status} shows where the slots are"),
        ),
        ClusterCommand::Repair => (cluster.repair.clone()?, format!("{status} shows the groups")),
        ClusterCommand::Upgrade => (
            format!("The cluster has format {}.", cluster.format?),
            format!("{status} shows the releases"),
        ),
        ClusterCommand::Recover => (
            "Recovered: the cluster can agree on changes again.".to_owned(),
            format!("start new nodes in place of the lost ones, and check {status}"),
        ),
        _ => return None,
    };
    let mut answer = Answer::new(verdict);
    add_health(result, background, &mut answer);
    answer.next_step(next_step);
    Some(answer)
}

/// The health in a result of `cluster status`, with the keys that fail and the main problem.
pub(super) fn health(status: &ClusterStatus) -> (ClusterHealth, String) {
    let Some(verdict) = status.verdict() else {
        return (Degraded, "This node's version does not judge the cluster's health.".to_owned());
    };
    let mut summary = verdict.summary.clone();
    summary.extend(verdict.problems.first().map(|it| format!(" {}", sentence(&it.text))));
    (verdict.health, summary)
}

fn add_health(status: &ClusterStatus, background: &Background, answer: &mut Answer) {
    match health(status) {
        (Healthy, _) => answer.line("The cluster is healthy."),
        (Exposed, _) => answer.line("The cluster serves all keys, but is exposed to one failure."),
        (health, summary) => {
            answer.line(format!("The cluster is {}: {summary}", health.name()));
            answer.line(format!("See {}.", background.command("cluster status")));
        }
    }
}

fn drain(node: &str, is_cancelled: bool, background: &Background) -> (String, String) {
    if is_cancelled {
        let step = format!("{} shows when it has its share", background.command("cluster status"));
        return (format!("Cancelled the drain: {node} stays in the cluster."), step);
    }
    let cancel = background.command(&format!("cluster drain --cancel {}", quoted(node)));
    (
        format!("Drained: {node} has no slots, no role and no vote."),
        format!("take it out of the clients' lists and stop it, or keep it with {cancel}"),
    )
}

fn set(name: &str, result: &SettingsChange, background: &Background) -> Answer {
    let value = match (name, result.settings.get(name).unwrap_or_default()) {
        ("move-rate", limit) if limit == "0" => "no limit".to_owned(),
        ("move-rate", limit) => format!("{limit} MB/s"),
        ("lock-ttl-max", seconds) => format!("{seconds} s"),
        (_, value) => value,
    };
    let mut answer = Answer::new(format!("Set {name} to {value} in the whole cluster."));
    result
        .warming
        .as_ref()
        .map(warming)
        .iter()
        .flat_map(|it| it.lines())
        .for_each(|it| answer.line(it));
    result.locks.iter().filter_map(quiet_slots).for_each(|it| answer.line(it));
    answer.next_step(format!("{} shows the effect", background.command("cluster status")));
    answer
}

fn explain(key: &str, result: &KeyOwner, background: &Background) -> Answer {
    let (key, slot) = (readable(key), result.slot);
    let mut answer = Answer::new(match &result.node {
        None => format!("Commands for {key} fail: no node has its slot."),
        Some(node) if result.is_up == Some(false) => {
            format!("Commands for {key} fail: its node {node} is down.")
        }
        Some(node) if result.is_this_node == Some(true) => {
            format!("{key} belongs to {node}, which is this node.")
        }
        Some(node) => format!("{key} belongs to {node}."),
    });
    let group = result.group.map(|group| format!(", in group {group}"));
    answer.row("slot", format!("{slot}{}", group.unwrap_or_default()));
    let replicas = result.replicas.as_deref().unwrap_or_default();
    answer.row("replicas", if replicas.is_empty() { "none".into() } else { replicas.join(", ") });
    if let Some(status) = background.cluster.as_ref().filter(|it| health(it).0 >= Degraded) {
        add_health(status, background, &mut answer);
    }
    if result.is_up == Some(true) {
        let end_of_flags = if key.starts_with('-') { "-- " } else { "" };
        let command = background.command(&format!("explain-miss {end_of_flags}{}", quoted(&key)));
        answer.next_step(format!("{command} tells whether it is in the cache"));
    }
    answer
}

fn list(slots: &[Slots]) -> String {
    slots.iter().map(Slots::to_string).collect::<Vec<_>>().join(",")
}
