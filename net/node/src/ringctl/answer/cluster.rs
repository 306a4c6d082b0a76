//! The answers to `cluster explain`, and to the commands that change a cluster.

use ringcache_cluster::verdict::ClusterHealth::{self, Degraded, Exposed, Failing, Healthy};
use ringcache_monitor::key_text::readable;
use serde_json::Value;

use super::{Answer, Background, items, quoted, sentence, text};
use crate::Slots;
use crate::cluster::{ClusterCommand, plan_with_summary_first, warming};
use crate::locks::quiet_slots;

pub(super) fn describe(
    command: &ClusterCommand,
    result: &Value,
    background: &Background,
) -> Option<Answer> {
    let status = background.command("cluster status");
    let (verdict, next_step) = match command {
        ClusterCommand::Status | ClusterCommand::Wait { .. } | ClusterCommand::Hot => return None,
        ClusterCommand::Explain { key } => return Some(explain(key, result, background)),
        ClusterCommand::Set { name, .. } => return Some(set(name, result, background)),
        ClusterCommand::Stop { .. } => return super::stop::describe(result, background),
        _ if result["moves"].is_array() => return Some(Answer(plan_with_summary_first(result))),
        ClusterCommand::Drain { node, cancel, .. } => {
            drain(node.as_deref().unwrap_or(text(&result["this_node"])), *cancel, background)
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
            format!("Cancelled all moves; balance is {}.", text(&result["settings"]["balance"])),
            format!("{status} shows where the slots are"),
        ),
        ClusterCommand::Repair => {
            (text(&result["repair"]).to_owned(), format!("{status} shows the groups"))
        }
        ClusterCommand::Recover => (
            "Recovered: the cluster can agree on changes again.".to_owned(),
            format!("start new nodes in place of the lost ones, and check {status}"),
        ),
    };
    let mut answer = Answer::new(verdict);
    add_health(result, background, &mut answer);
    answer.next_step(next_step);
    Some(answer)
}

/// The health in a result of `cluster status`, with the keys that fail and the main problem.
pub(super) fn health(status: &Value) -> (ClusterHealth, String) {
    let verdict = &status["verdict"];
    let mut all = [Healthy, Exposed, Degraded, Failing].into_iter();
    let Some(health) = all.find(|health| verdict["health"] == health.name()) else {
        return (Degraded, "This node's version does not judge the cluster's health.".to_owned());
    };
    let mut summary = text(&verdict["summary"]).to_owned();
    summary.extend(verdict["problems"][0]["text"].as_str().map(|it| format!(" {}", sentence(it))));
    (health, summary)
}

fn add_health(status: &Value, background: &Background, answer: &mut Answer) {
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

fn set(name: &str, result: &Value, background: &Background) -> Answer {
    let shown = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let value = match &result["settings"][name] {
        limit if name == "move-rate" && limit.as_u64().is_some_and(|rate| rate > 0) => {
            format!("{limit} MB/s")
        }
        _ if name == "move-rate" => "no limit".to_owned(),
        seconds if name == "lock-ttl-max" => format!("{seconds} s"),
        value => shown(value),
    };
    let mut answer = Answer::new(format!("Set {name} to {value} in the whole cluster."));
    warming(&result["warming"]).iter().flat_map(|it| it.lines()).for_each(|it| answer.line(it));
    quiet_slots(&result["locks"]).into_iter().for_each(|it| answer.line(it));
    answer.next_step(format!("{} shows the effect", background.command("cluster status")));
    answer
}

fn explain(key: &str, result: &Value, background: &Background) -> Answer {
    let (key, slot) = (readable(key), &result["slot"]);
    let mut answer = Answer::new(match result["node"].as_str() {
        None => format!("Commands for {key} fail: no node has its slot."),
        Some(node) if result["is_up"] == false => {
            format!("Commands for {key} fail: its node {node} is down.")
        }
        Some(node) if result["is_this_node"] == true => {
            format!("{key} belongs to {node}, which is this node.")
        }
        Some(node) => format!("{key} belongs to {node}."),
    });
    let group = result["group"].as_u64().map(|group| format!(", in group {group}"));
    answer.row("slot", format!("{slot}{}", group.unwrap_or_default()));
    let replicas: Vec<&str> = items(&result["replicas"]).iter().map(text).collect();
    answer.row("replicas", if replicas.is_empty() { "none".into() } else { replicas.join(", ") });
    if health(&background.cluster).0 >= Degraded {
        add_health(&background.cluster, background, &mut answer);
    }
    if result["is_up"] == true {
        let end_of_flags = if key.starts_with('-') { "-- " } else { "" };
        let command = background.command(&format!("explain-miss {end_of_flags}{}", quoted(&key)));
        answer.next_step(format!("{command} tells whether it is in the cache"));
    }
    answer
}

fn list(slots: &[Slots]) -> String {
    slots.iter().map(Slots::to_string).collect::<Vec<_>>().join(",")
}
