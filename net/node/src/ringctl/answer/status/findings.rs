//! Judges a node: what is wrong with it, how much that matters, and what helps.

use ringcache_cluster::status::ClusterStatus;
use ringcache_cluster::verdict::ClusterHealth::{self, Degraded, Exposed, Failing, Healthy};
use ringcache_monitor::admin::{
    CertificateStatus, ConnectionStatus, FlashStatus, LinkStatus, NodeStatus, ProxyStatus,
    ReplicationStatus, SourceStatus,
};
use ringcache_monitor::layout::ShownRole;
use ringcache_monitor::units::{self, counted};
use ringcache_replication::guarantee::AckMode;

use super::Follower;
use crate::answer::{Background, cluster, quoted, records, sentence};

/// A replica with this lag is a problem. It is the default of `--sync-timeout-ms`.
const LAG_MILLIS_MAX: u64 = 1000;

/// No certificate with more time left is a problem.
const CERTIFICATE_WARNING_SECONDS: u64 = 14 * 86_400;

/// A problem, or a remark if its health is `Healthy`.
pub struct Finding {
    pub health: ClusterHealth,
    pub text: String,
    pub next_step: Option<String>,
}

fn finding(health: ClusterHealth, text: impl Into<String>, step: impl Into<String>) -> Finding {
    Finding { health, text: text.into(), next_step: Some(step.into()) }
}

pub(super) fn all(
    status: &NodeStatus,
    replicas: &[Follower<'_>],
    background: &Background,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    match (&background.cluster, &status.replication) {
        (Some(cluster), _) => findings.extend(of_cluster(cluster, background)),
        (None, Some(replication)) if replication.role == ShownRole::Primary => {
            findings.extend(of_primary(&replication.mode, replicas));
        }
        (None, Some(replication)) => {
            let sources = replication.follows.iter();
            findings.extend(sources.filter_map(|it| of_source(replication, it, background)));
        }
        (None, None) => findings.extend(status.proxy.as_ref().and_then(of_proxy)),
    }
    findings.extend(of_readiness(status, background));
    findings.extend(status.memory_usable_bytes.map(|bytes| {
        let text = format!("This node can use only {} of its -m.", units::bytes(bytes as f64));
        finding(Degraded, text, "free space on the file system of -e, or check `ulimit -v`")
    }));
    findings.extend(status.flash.and_then(of_flash));
    findings.extend(status.certificate.and_then(of_certificate));
    findings.extend(background.report.problems.iter().map(|problem| {
        let text = format!("This node recently {}", problem.text);
        finding(
            Degraded,
            text,
            format!("{} shows whether that continues", background.command("top")),
        )
    }));
    findings.extend(remarks(status, background));
    findings
}

fn of_cluster(status: &ClusterStatus, background: &Background) -> Option<Finding> {
    let (health, text) = cluster::health(status);
    let step =
        format!("{} shows each problem and what helps", background.command("cluster status"));
    (health != Healthy).then(|| finding(health, text, step))
}

fn of_proxy(proxy: &ProxyStatus) -> Option<Finding> {
    if let Some(trouble) = &proxy.trouble {
        let step = "check --cluster and the network, and run `ringctl cluster status` on a node";
        return Some(finding(Failing, sentence(trouble), step));
    }
    let text = format!("The keys of {} have no node.", units::slots(proxy.lost_slots));
    (proxy.lost_slots > 0).then(|| finding(Failing, text, "run `ringctl cluster status` on a node"))
}

/// Tools renew a certificate when a third of its time is left, so less than a fifth is a fault.
fn of_certificate(
    CertificateStatus { seconds_left, lifetime_seconds }: CertificateStatus,
) -> Option<Finding> {
    let step =
        "renew the certificate files, which the node reloads; if you already have, see its log";
    if seconds_left == 0 {
        let text = "A certificate of this node has expired, so new connections fail.";
        return Some(finding(Failing, text, step));
    }
    let text = format!("A certificate of this node expires in {}.", units::seconds(seconds_left));
    let is_late = seconds_left < (lifetime_seconds / 5).min(CERTIFICATE_WARNING_SECONDS);
    is_late.then(|| finding(Exposed, text, step))
}

fn of_flash(flash: FlashStatus) -> Option<Finding> {
    if flash.stalled == Some(true) {
        let text =
            "The disk is not responding, so reads of records on flash miss until it recovers.";
        return Some(finding(Degraded, text, "check the disk, and `journalctl -k`"));
    }
    if flash.paused {
        let text = "Writes to flash are paused for a minute, after several disk errors in a row.";
        return Some(finding(Degraded, text, "see the node's log, and `journalctl -k`"));
    }
    let text = "Writes to flash are throttled by --flash-write-limit.";
    flash.limited.then(|| finding(Healthy, text, "raise it if the disk allows that"))
}

fn of_readiness(status: &NodeStatus, background: &Background) -> Option<Finding> {
    if status.stopping {
        return Some(Finding {
            health: Failing,
            text: "This node is stopping.".into(),
            next_step: None,
        });
    }
    let reason = background.report.facts.unready.as_ref()?;
    let text = format!("This node is not ready for clients: {reason}.");
    if background.report.facts.has_blocked_worker() {
        return Some(finding(Failing, text, "see the node's log, and restart it if this lasts"));
    }
    // Outside a cluster, the state of the sources says the same, and is more recent.
    background.cluster.is_some().then_some(Finding { health: Degraded, text, next_step: None })
}

fn of_primary(mode: &str, replicas: &[Follower<'_>]) -> Option<Finding> {
    let required = mode.parse().map_or(0, AckMode::replicas_required);
    let start = "start a replica with --replica-of, or run `ringctl status` on it to see why it \
        cannot connect";
    if replicas.len() < required {
        let (needed, connected) = (counted(required as u64, "replica"), replicas.len());
        let text = format!("Writes fail: {mode} needs {needed}, and this primary has {connected}.");
        return Some(finding(Failing, text, start));
    }
    if replicas.is_empty() {
        return Some(finding(Exposed, "This primary has no replica that could take over.", start));
    }
    let is_behind = |it: &&Follower<'_>| it.lag_millis.is_none_or(|lag| lag >= LAG_MILLIS_MAX);
    let text = format!("A replica is lagging: {}.", replicas.iter().find(is_behind)?.describe());
    Some(finding(Degraded, text, "wait; if this lasts, check the network and the replica's load"))
}

fn of_source(
    replication: &ReplicationStatus,
    source: &SourceStatus,
    background: &Background,
) -> Option<Finding> {
    let is_peer = replication.role == ShownRole::Peer;
    let address = &source.address;
    let name = format!("{} {address}", if is_peer { "peer" } else { "primary" });
    let promote = background.command("promote");
    Some(match source.connection {
        ConnectionStatus::Up => return None,
        _ if replication.refuses_empty_primary => finding(
            Degraded,
            format!("The {name} has restarted empty, and this node keeps its records."),
            format!(
                "{promote} makes this node the primary; {} discards its records",
                background.command(&format!("replicate {}", quoted(address)))
            ),
        ),
        ConnectionStatus::Copying => finding(
            Degraded,
            format!("This node lacks records until its full sync from the {name} is complete."),
            format!("wait; {} shows when it is", background.command("watch")),
        ),
        ConnectionStatus::Down => {
            let time = units::seconds(source.for_seconds);
            let mut text = format!("This node has had no link to its {name} for {time}");
            text.extend(source.reason.as_ref().map(|reason| format!(": {reason}")));
            let mut step = "check that node and the network".to_owned();
            step.extend((!is_peer).then(|| format!("; if it is lost, {promote} replaces it")));
            finding(Degraded, sentence(&text), step)
        }
    })
}

/// Counters since the start, which do not tell whether the cause still exists.
fn remarks(status: &NodeStatus, background: &Background) -> Vec<Finding> {
    let omitted = |text: &String| {
        finding(Healthy, sentence(text), "see docs/reference/memory-files.md before the next start")
    };
    let mut remarks = Vec::from_iter(status.omissions.iter().map(omitted));
    if status.damaged_records > 0 {
        let text = format!("This node has lost {} to corruption.", records(status.damaged_records));
        remarks.push(finding(Healthy, text, "test the memory of this machine"));
    }
    if let Some(count @ 1..) = status.compression_evictions {
        let text =
            format!("Compression fell behind the writes, so this node evicted {}.", records(count));
        remarks.push(finding(Healthy, text, "give this node more CPU, or lower the write rate"));
    }
    let dropped_by = |link: &LinkStatus| match link {
        LinkStatus::Primary(link) => link.no_memory,
        _ => 0,
    };
    let dropped: u64 = status.replication.iter().flat_map(|it| &it.links).map(dropped_by).sum();
    if dropped > 0 {
        let text =
            format!("This node had no memory for {} replicated to it.", counted(dropped, "record"));
        remarks.push(finding(
            Healthy,
            text,
            "give this node at least the -m of its primary or peers",
        ));
    }
    if status.evictions > status.compression_evictions.unwrap_or(0) {
        let step = format!("{} shows whether more memory would help", background.command("memory"));
        remarks.push(finding(Healthy, "Records were evicted for lack of memory.", step));
    }
    remarks
}
