//! The values of `/metrics`. Most come from the replies to `stats`, as those of memcached_exporter
//! do, so the two always agree. The names are in `net/monitor/src/metrics/table.txt`, and in the
//! declarations of the statistics.

use std::cell::Cell;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ringcache_cluster::verdict::{ClusterHealth, ClusterVerdict, FailureUnit};
use ringcache_engine::EvictionAges;
use ringcache_monitor::latency::{BOUNDS_MICROS, LatencySums};
use ringcache_monitor::layout::{ClusterLayout, MemberLayout, ShownRole};
use ringcache_monitor::metrics::{HistogramSeries, MetricSources, MetricsFormat, MetricsText};
use ringcache_protocol::MEMCACHED_VERSION;
use ringcache_protocol::wire::peek::CommandKind;
use ringcache_uring::sys::{self, Resource};
use ringcache_worker::shared::WorkerShared;

use crate::cluster::Cluster;
use crate::health::{NodeHealth, ReadinessScope};
use crate::readings;
use crate::stats::{NodeStats, declared};

/// Produces the responses to scrapes.
pub(super) struct Exporter {
    shared: Arc<WorkerShared>,
    cluster: Option<Arc<Cluster>>,
    stats: Arc<NodeStats>,
    health: Arc<NodeHealth>,
    sets: SetCounter,
}

impl Exporter {
    pub(super) fn new(
        shared: Arc<WorkerShared>,
        cluster: Option<Arc<Cluster>>,
        stats: Arc<NodeStats>,
        health: Arc<NodeHealth>,
    ) -> Self {
        Self { shared, cluster, stats, health, sets: SetCounter::default() }
    }

    /// Reads all metrics. This waits for the cluster thread, but never for a worker.
    pub(super) fn export(&self, format: MetricsFormat) -> String {
        let shared = &*self.shared;
        let mut replies = Vec::new();
        for report in ["", "settings", "items", "slabs", "replication"] {
            self.stats.report(shared.clock.now(), report.as_bytes(), &mut replies);
        }
        let replies = String::from_utf8_lossy(&replies);
        let mut sources = MetricSources::of_stats(&replies);
        self.add_derived(&mut sources);
        add_process(&mut sources);
        for (event, count) in self.cluster.iter().flat_map(|cluster| cluster.event_log.counts()) {
            sources.set(event, count as f64);
        }
        let (verdict, layout) = self.cluster.as_deref().and_then(readings::read_cluster).unzip();
        let layout = layout.flatten();
        let id = shared.replication.as_ref().map(|replication| replication.node as u64);
        let member = layout.as_ref().and_then(|layout| layout.member(id?));
        if let Some(verdict) = &verdict {
            add_verdict(verdict, &mut sources);
        }
        if let (Some(verdict), Some(layout)) = (&verdict, &layout) {
            add_cluster(verdict, layout, member, &mut sources);
        }
        if let Some(replication) = shared.replication.as_ref().filter(|_| layout.is_some()) {
            let counters = &replication.comparisons;
            sources.set("=moves_equal", counters.equal.load(Ordering::Relaxed) as f64);
            sources.set("=moves_different", counters.different.load(Ordering::Relaxed) as f64);
        }
        let mut text = MetricsText::new(format, &sources);
        declared::all().for_each(|statistic| text.statistic(statistic, &sources));
        write_labels(
            member.map_or_else(|| readings::role(shared), |member| member.role),
            &mut text,
        );
        write_latency(shared, &mut text);
        write_eviction_ages(shared, &mut text);
        text.finish()
    }

    fn add_derived(&self, sources: &mut MetricSources<'_>) {
        let stat = |name| sources.get(name).unwrap_or(0.0);
        let cas_commands = stat("cas_hits") + stat("cas_misses") + stat("cas_badval");
        let unused = stat("total_malloced") - stat("bytes") - stat("ringcache_index_bytes");
        for (name, value) in [
            ("=up", 1.0),
            ("=ready", self.health.check_ready(ReadinessScope::Keys).is_ok().into()),
            ("=node_ready", self.health.check_ready(ReadinessScope::Node).is_ok().into()),
            ("=sets", self.sets.update(stat("cmd_set"), cas_commands)),
            ("=cpu", stat("rusage_user") + stat("rusage_system")),
            ("=started", self.shared.started.0.into()),
            ("=reclaimable", unused.max(0.0)),
        ] {
            sources.set(name, value);
        }
        if let Some(millis) = sources.get("lag_ms") {
            sources.set("=lag", millis / 1000.0);
        }
    }
}

/// Counts stores other than `cas`. The counters are not read at the same instant, so their
/// difference can shrink, which Prometheus would interpret as a restart.
#[derive(Default)]
struct SetCounter {
    /// `cmd_set` at the last scrape, and the part of it that was not `cas`.
    last_stores: Cell<(f64, f64)>,
}

impl SetCounter {
    fn update(&self, stores: f64, cas_commands: f64) -> f64 {
        let (last_stores, last_sets) = self.last_stores.get();
        let was_reset = stores < last_stores;
        let sets = (stores - cas_commands).max(if was_reset { 0.0 } else { last_sets });
        self.last_stores.set((stores, sets));
        sets
    }
}

fn add_process(sources: &mut MetricSources<'_>) {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bytes = |name| {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        Some(line.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
    };
    // The size of this directory is its entry count. Listing the entries would be slow.
    let open_files = fs::metadata("/proc/self/fd").ok().map(|folder| folder.len());
    for (name, value) in [
        ("=resident", bytes("VmRSS:")),
        ("=virtual", bytes("VmSize:")),
        ("=open_files", open_files.filter(|count| *count > 0)),
        ("=files_max", Some(sys::limit(Resource::OpenFiles).soft)),
    ] {
        if let Some(value) = value {
            sources.set(name, value as f64);
        }
    }
}

fn add_verdict(verdict: &ClusterVerdict, sources: &mut MetricSources<'_>) {
    let is = |health| u16::from(verdict.health == health);
    for (name, value) in [
        ("=healthy", is(ClusterHealth::Healthy)),
        ("=exposed", is(ClusterHealth::Exposed)),
        ("=degraded", is(ClusterHealth::Degraded)),
        ("=failing", is(ClusterHealth::Failing)),
        ("=failing_anywhere", verdict.failing_slots),
        ("=failing_here", verdict.failing_slots_here),
        (
            "=differing_flags",
            verdict.problems.iter().filter(|it| it.kind == "flag_differs").count() as u16,
        ),
    ] {
        sources.set(name, value.into());
    }
    for cost in &verdict.next_failures {
        let [lost, failing, stops] = match cost.unit {
            FailureUnit::Node => ["=node_loses", "=node_fails", "=node_stops"],
            FailureUnit::Machine => ["=machine_loses", "=machine_fails", "=machine_stops"],
            FailureUnit::Zone => ["=zone_loses", "=zone_fails", "=zone_stops"],
        };
        sources.set(lost, cost.lost_slots.into());
        sources.set(failing, cost.failing_slots.into());
        sources.set(stops, cost.stops_failover.into());
    }
}

fn add_cluster(
    verdict: &ClusterVerdict,
    layout: &ClusterLayout,
    member: Option<&MemberLayout>,
    sources: &mut MetricSources<'_>,
) {
    let primary = member.filter(|member| member.role == ShownRole::Primary);
    let up = verdict.nodes.iter().filter(|node| node.is_working).count();
    let degraded = verdict.groups.iter().filter(|group| group.is_degraded).count();
    let progress = layout.moves.iter().filter_map(|moving| moving.progress);
    for (name, value) in [
        ("=epoch", layout.epoch),
        ("=slots", primary.map_or(0, |primary| layout.slots_of(primary.group).into())),
        ("=has_majority", verdict.has_majority.into()),
        ("=nodes_up", up as u64),
        ("=nodes_down", (layout.members.len() - up) as u64),
        ("=groups", layout.primaries().len() as u64),
        ("=degraded_groups", degraded as u64),
        ("=unserved_slots", verdict.unserved_slots.into()),
        ("=moves", layout.moves.len() as u64),
        ("=moving_slots", layout.moves.iter().map(|moving| u64::from(moving.count)).sum()),
        ("=move_received", progress.clone().map(|progress| progress.received_bytes).sum()),
        ("=move_expected", progress.map(|progress| progress.expected_bytes).sum()),
    ] {
        sources.set(name, value as f64);
    }
}

fn write_labels(role: ShownRole, text: &mut MetricsText) {
    for (name, help, label, value) in [
        (
            "memcached_version",
            "The memcached release that the node follows.",
            "version",
            MEMCACHED_VERSION,
        ),
        ("ringcache_version", "The version of Ringcache.", "version", env!("CARGO_PKG_VERSION")),
        ("ringcache_role", "The current role of the node.", "role", &role.name()),
    ] {
        text.info(name, help, &format!("{label}=\"{value}\""));
    }
}

fn write_latency(shared: &WorkerShared, text: &mut MetricsText) {
    let series = CommandKind::ALL.map(|(kind, name)| {
        let sums =
            LatencySums::of(shared.workers.iter().map(|worker| &worker.latency[kind as usize]));
        let label = Some(format!("command=\"{name}\""));
        HistogramSeries { label, counts: sums.buckets.into(), sum: sums.micros as f64 / 1e6 }
    });
    let help = "Time from receiving a request to sending its reply, estimated from samples.";
    let bounds = BOUNDS_MICROS.map(|micros| micros as f64 / 1e6);
    text.histograms("ringcache_command_duration_seconds", help, &bounds, &series);
}

fn write_eviction_ages(shared: &WorkerShared, text: &mut MetricsText) {
    let ages = shared.engine.eviction_ages();
    let series =
        HistogramSeries { label: None, counts: ages.counts.into(), sum: ages.seconds as f64 };
    let help = "How long evicted records had been unused.";
    text.histograms(
        "ringcache_eviction_age_seconds",
        help,
        &EvictionAges::BOUNDS.map(f64::from),
        &[series],
    );
}

#[cfg(test)]
mod tests {
    use super::SetCounter;

    #[test]
    fn the_number_of_sets_shrinks_only_after_a_reset() {
        let sets = SetCounter::default();
        let scrapes = [(10.0, 2.0), (10.0, 3.0), (12.0, 3.0), (1.0, 0.0)];
        assert_eq!(
            scrapes.map(|(stores, cas_commands)| sets.update(stores, cas_commands)),
            [8.0, 8.0, 9.0, 1.0]
        );
    }
}
