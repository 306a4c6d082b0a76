//! The answer to `status` and `watch`.

mod findings;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use ringcache_cluster::host;
use ringcache_cluster::status::ClusterStatus;
use ringcache_cluster::verdict::ClusterHealth;
use ringcache_monitor::admin::{ConnectionStatus, LinkStatus, NodeStatus, SendingStatus};
use ringcache_monitor::layout::ShownRole;
use ringcache_monitor::units::{self, counted};

use super::{Answer, Background, bytes, records};

pub(super) fn describe(status: &NodeStatus, background: &Background) -> Answer {
    let replicas = Follower::all(status, |link| match link {
        LinkStatus::Replica(link) => Some((&link.node, &link.sending)),
        _ => None,
    });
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
    add_role(status, background.cluster.as_ref(), &mut answer);
    add_links(status, &replicas, &mut answer);
    answer
}

fn all_is_well(status: &NodeStatus, replicas: &[Follower<'_>], background: &Background) -> String {
    match status.replication.as_ref().map(|replication| replication.role) {
        _ if background.cluster.is_some() => "The cluster serves all keys.".to_owned(),
        _ if status.proxy.is_some() => "This proxy is in contact with its cluster.".to_owned(),
        Some(ShownRole::Primary) => {
            format!("This primary has {}.", counted(replicas.len() as u64, "replica"))
        }
        Some(ShownRole::Replica) => "This replica follows its primary.".to_owned(),
        Some(ShownRole::Peer) => "This node is connected to all its peers.".to_owned(),
        _ => "This node serves its clients.".to_owned(),
    }
}

fn add_memory(status: &NodeStatus, answer: &mut Answer) {
    if let Some(proxy) = &status.proxy {
        let lag = units::duration(proxy.read_lag_ms as f64 / 1000.0);
        let age = if proxy.read_lag_ms == 0 {
            "never stale".into()
        } else {
            format!("up to {lag} stale")
        };
        return answer.row("hot keys", format!("{}, {age}", bytes(proxy.copy_bytes)));
    }
    let (used, limit) = (status.memory_used_bytes, status.memory_limit_bytes);
    let share = units::percent(used as f64 / limit.max(1) as f64);
    answer.row("memory", format!("{} of {} ({share})", bytes(used), bytes(limit)));
    if let Some(flash) = status.flash.map(|flash| flash.usage) {
        let (used, limit) = (bytes(flash.bytes), bytes(flash.limit_bytes));
        answer.row("flash", format!("{used} of {limit} in {}", records(flash.records)));
    }
    let [count, evicted] = [status.records, status.evictions].map(|it| units::count(it as f64));
    let size = bytes(status.record_bytes);
    answer.row("records", format!("{count} using {size}; {evicted} evicted since the start"));
}

fn add_figures(status: &NodeStatus, answer: &mut Answer) {
    add_memory(status, answer);
    if let Some((needed, allowed)) = status.memory_needed_bytes.zip(status.memory_allowed_bytes) {
        let (most, limit) = (bytes(needed), bytes(allowed));
        answer.row(
            "budget",
            match needed > allowed {
                true => format!("up to {most} in all, but only {limit} are allowed: lower -m"),
                false => format!("up to {most} in all, of {limit} allowed"),
            },
        );
    }
    answer.row("clients", counted(status.connections, "connection"));
    let process = format!(
        "Ringcache {}, pid {}, {}, up for {}",
        status.version,
        status.pid,
        counted(status.workers.into(), "worker"),
        units::seconds(status.uptime_seconds)
    );
    answer.row("process", process);
    if !status.secrets.is_empty() {
        answer.row("secrets", status.secrets.join(" and "));
    }
    if let Some(certificate) = status.certificate.filter(|it| it.seconds_left > 0) {
        answer
            .row("certificate", format!("valid for {}", units::seconds(certificate.seconds_left)));
    }
    if let Some(backup) = &status.last_backup {
        let (path, size) = (&backup.path, bytes(backup.file_bytes));
        answer.row("last backup", format!("{path} ({}, {size})", records(backup.records)));
    }
}

fn add_role(status: &NodeStatus, cluster: Option<&ClusterStatus>, answer: &mut Answer) {
    let mode = status.replication.as_ref().map_or("", |replication| &replication.mode);
    let member = cluster.and_then(ClusterStatus::formed).and_then(|cluster| {
        // A restarted node comes after its predecessor.
        let mut nodes = cluster.nodes.iter();
        Some((nodes.rfind(|it| cluster.this_node.as_ref() == Some(&it.address))?, cluster))
    });
    let role = match (member, &status.replication) {
        (Some((node, cluster)), _) => {
            let mut role = node.role.name();
            role.extend(node.group.map(|group| format!(" of group {group}")));
            role.extend(node.slots.map(|slots| format!(" with {}", units::slots(slots))));
            role.extend(node.is_drained.then_some(", drained or draining"));
            let size = counted(cluster.nodes.len() as u64, "node");
            format!("{role}, {mode}; {} in a cluster of {size}", node.address)
        }
        _ if cluster.is_some() => "not a member of its cluster".to_owned(),
        (None, None) => status.proxy.as_ref().map_or_else(
            || "standalone node without replication".to_owned(),
            |proxy| {
                let mut role = "proxy".to_owned();
                role.extend(proxy.cluster.as_ref().map(|id| format!(" of cluster {id}")));
                role.extend(proxy.zone.as_ref().map(|zone| format!(" in zone {zone}")));
                role
            },
        ),
        (None, Some(replication)) => {
            let mut role = replication.role.name();
            role.extend((replication.role == ShownRole::Primary).then(|| format!(", {mode}")));
            role.extend(replication.port.map(|port| format!(", replication port {port}")));
            role
        }
    };
    answer.row("role", role);
}

fn add_links(status: &NodeStatus, replicas: &[Follower<'_>], answer: &mut Answer) {
    let Some(replication) = &status.replication else { return };
    for source in &replication.follows {
        let state = match source.connection {
            ConnectionStatus::Up => "connected",
            ConnectionStatus::Copying => "in a full sync",
            ConnectionStatus::Down => "not connected",
        };
        let time = units::seconds(source.for_seconds);
        answer.row("follows", format!("{}, {state} for {time}", source.address));
    }
    for (node, tunnel) in &replication.link_via {
        answer.row("link-via", format!("{node} through {tunnel}"));
    }
    let label = if replication.role == ShownRole::Peer { "sends to" } else { "replica" };
    replicas.iter().for_each(|replica| answer.row(label, replica.describe()));
    let subscribers = Follower::all(status, |link| match link {
        LinkStatus::Subscriber(link) => Some(("", link)),
        _ => None,
    });
    subscribers.iter().for_each(|subscriber| answer.row("subscriber", subscriber.describe()));
}

/// All links to one replica or subscriber. There is one for each shard.
struct Follower<'s> {
    /// The port of a link is not one on which the follower listens.
    host: &'s str,
    /// Of the slowest link. `None` until each link is established and has ended its full copy.
    lag_millis: Option<u64>,
    /// What a failover would lose, or why its copy cannot end.
    remark: Option<String>,
}

impl<'s> Follower<'s> {
    /// `select` returns the wanted links, each with the ID of its follower.
    fn all(
        status: &'s NodeStatus,
        select: impl Fn(&'s LinkStatus) -> Option<(&'s str, &'s SendingStatus)>,
    ) -> Vec<Self> {
        let mut nodes = BTreeMap::<_, Vec<&SendingStatus>>::new();
        for (node, link) in status.replication.iter().flat_map(|it| &it.links).filter_map(select) {
            nodes.entry((host(&link.address), node)).or_default().push(link);
        }
        let follower = |((host, _), links): (_, Vec<&SendingStatus>)| {
            let lags: Vec<_> = links.iter().map(|it| it.lag_ms.filter(|_| it.following)).collect();
            let is_complete = lags.len() >= status.workers.into() && !lags.contains(&None);
            let lag_millis = lags.into_iter().flatten().max().filter(|_| is_complete);
            Self { host, lag_millis, remark: remark(&links, status) }
        };
        nodes.into_iter().map(follower).collect()
    }

    fn describe(&self) -> String {
        let state = match self.lag_millis {
            None => "catching up".to_owned(),
            Some(0) => "up to date".to_owned(),
            Some(lag) => format!("{} behind", units::duration(lag as f64 / 1000.0)),
        };
        let remark = self.remark.as_ref().map(|remark| format!(", {remark}")).unwrap_or_default();
        format!("on {}, {state}{remark}", self.host)
    }
}

fn remark(links: &[&SendingStatus], status: &NodeStatus) -> Option<String> {
    if let Some(rates) = links.iter().find_map(|link| link.outrun) {
        let [writes, link] = rates.map(|bytes| bytes as f64 / 1e6);
        return Some(format!("but clients write {writes:.1} MB/s and it receives {link:.1} MB/s"));
    }
    if status.evictions > 0 && links.iter().any(|link| link.evicts_alone) {
        return Some("but it runs 0.4.0 or older, and may lack the most read records".to_owned());
    }
    let percents = links.iter().filter_map(|link| link.hits_kept_percent);
    let mean = percents.clone().sum::<u64>().checked_div(percents.count() as u64)?;
    (mean < 100).then(|| format!("would keep about {mean} % of the hits"))
}
