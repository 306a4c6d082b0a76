//! The answer to `status` and `watch`.

mod findings;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use ringcache_cluster::host;
use ringcache_cluster::verdict::ClusterHealth;
use ringcache_monitor::units::{self, counted};
use serde_json::Value;

use super::{Answer, Background, bytes, items, number, records, text};

pub(super) fn describe(status: &Value, background: &Background) -> Answer {
    let replicas = Follower::all(status, "replica");
    let mut findings = findings::all(status, &replicas, background);
    findings.sort_by_key(|finding| Reverse(finding.health));
    let mut findings = findings.into_iter().peekable();
    let mut answer = match findings.next_if(|worst| worst.health > ClusterHealth::Healthy) {
        Some(worst) => {
            let mut answer = Answer::new(format!("{}: {}", worst.health.name(), worst.text));
            worst.next_step.into_iter().for_each(|step| answer.next_step(step));
            answer
        }
        None => Answer::new(format!("healthy: {}", all_is_well(status, &replicas, background))),
    };
    for finding in findings {
        let label = if finding.health == ClusterHealth::Healthy { "Note" } else { "Problem" };
        answer.line(format!("{label}: {}", finding.text));
        finding.next_step.into_iter().for_each(|step| answer.next_step(step));
    }
    add_figures(status, &mut answer);
    add_role(status, &background.cluster, &mut answer);
    add_links(status, &replicas, &mut answer);
    answer
}

fn all_is_well(status: &Value, replicas: &[Follower<'_>], background: &Background) -> String {
    match text(&status["replication"]["role"]) {
        _ if !background.cluster.is_null() => "The cluster serves all keys.".to_owned(),
        "primary" => format!("This primary has {}.", counted(replicas.len() as u64, "replica")),
        "replica" => "This replica follows its primary.".to_owned(),
        "peer" => "This node is connected to all its peers.".to_owned(),
        _ => "This node serves its clients.".to_owned(),
    }
}

fn add_figures(status: &Value, answer: &mut Answer) {
    let [used, limit] = ["memory_used_bytes", "memory_limit_bytes"].map(|name| &status[name]);
    let share = units::percent(number(used) as f64 / number(limit).max(1) as f64);
    answer.row("memory", format!("{} of {} ({share})", bytes(used), bytes(limit)));
    let flash = &status["flash"];
    if flash.is_object() {
        let (used, limit) = (bytes(&flash["bytes"]), bytes(&flash["limit_bytes"]));
        answer.row("flash", format!("{used} of {limit} in {}", records(&flash["records"])));
    }
    let [count, evicted] =
        ["records", "evictions"].map(|name| units::count(number(&status[name]) as f64));
    let size = bytes(&status["record_bytes"]);
    answer.row("records", format!("{count} with {size}; {evicted} evicted since the start"));
    answer.row("clients", counted(number(&status["connections"]), "connection"));
    let process = format!(
        "Ringcache {}, pid {}, {}, up for {}",
        text(&status["version"]),
        status["pid"],
        counted(number(&status["workers"]), "worker"),
        units::seconds(number(&status["uptime_seconds"]))
    );
    answer.row("process", process);
    let backup = &status["last_backup"];
    if backup.is_object() {
        let (path, size) = (text(&backup["path"]), bytes(&backup["file_bytes"]));
        answer.row("last backup", format!("{path} ({}, {size})", records(&backup["records"])));
    }
}

fn add_role(status: &Value, cluster: &Value, answer: &mut Answer) {
    let (replication, nodes) = (&status["replication"], items(&cluster["nodes"]));
    let mode = text(&replication["mode"]);
    // A restarted node comes after its predecessor.
    let role = match nodes.iter().rfind(|node| node["address"] == cluster["this_node"]) {
        Some(node) => {
            let mut role = text(&node["role"]).to_owned();
            role.extend(node["group"].as_u64().map(|group| format!(" of group {group}")));
            role.extend(
                node["slots"].as_u64().map(|n| format!(" with {}", units::slots(n as u16))),
            );
            role.extend((node["is_drained"] == true).then_some(", drained or draining"));
            let size = counted(nodes.len() as u64, "node");
            format!("{role}, {mode}; {} in a cluster of {size}", text(&node["address"]))
        }
        None if !cluster.is_null() => "not a member of its cluster".to_owned(),
        None if replication.is_null() => "single node without replication".to_owned(),
        None => {
            let mut role = text(&replication["role"]).to_owned();
            role.extend((role == "primary").then(|| format!(", {mode}")));
            role.extend(replication["port"].as_u64().map(|it| format!(", replication port {it}")));
            role
        }
    };
    answer.row("role", role);
}

fn add_links(status: &Value, replicas: &[Follower<'_>], answer: &mut Answer) {
    let replication = &status["replication"];
    for source in items(&replication["follows"]) {
        let state = match text(&source["connection"]) {
            "up" => "connected",
            "copying" => "copying its records",
            _ => "not connected",
        };
        let (address, time) = (text(&source["address"]), number(&source["for_seconds"]));
        answer.row("follows", format!("{address}, {state} for {}", units::seconds(time)));
    }
    let label = if replication["role"] == "peer" { "sends to" } else { "replica" };
    replicas.iter().for_each(|replica| answer.row(label, replica.describe()));
    for subscriber in Follower::all(status, "subscriber") {
        answer.row("subscriber", subscriber.describe());
    }
}

/// All links to one replica or subscriber. There is one for each shard.
struct Follower<'s> {
    /// The port of a link is not one on which the follower listens.
    host: &'s str,
    /// Of the slowest link. `None` until each link is established and has ended its full copy.
    lag_millis: Option<u64>,
}

impl<'s> Follower<'s> {
    fn all(status: &'s Value, kind: &str) -> Vec<Self> {
        let mut nodes = BTreeMap::<_, Vec<&Value>>::new();
        for link in items(&status["replication"]["links"]).iter().filter(|it| it["link"] == kind) {
            let node = (host(text(&link["address"])), text(&link["node"]));
            nodes.entry(node).or_default().push(link);
        }
        let lag = |link: &&Value| link["lag_ms"].as_u64().filter(|_| link["following"] == true);
        let follower = |((host, _), links): (_, Vec<&Value>)| {
            let lags: Option<Vec<u64>> = links.iter().map(lag).collect();
            let is_complete = links.len() as u64 >= number(&status["workers"]);
            let slowest = lags.and_then(|lags| lags.into_iter().max());
            Self { host, lag_millis: slowest.filter(|_| is_complete) }
        };
        nodes.into_iter().map(follower).collect()
    }

    fn describe(&self) -> String {
        let state = match self.lag_millis {
            None => "catching up".to_owned(),
            Some(0) => "up to date".to_owned(),
            Some(lag) => format!("{} behind", units::duration(lag as f64 / 1000.0)),
        };
        format!("on {}, {state}", self.host)
    }
}
