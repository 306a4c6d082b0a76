//! The result of `ringctl status`: the main numbers of a node, and the state of its replication.

use std::sync::atomic::Ordering;

use ringcache_monitor::admin::{CertificateStatus, FlashStatus, NodeStatus};
use ringcache_monitor::memory::FlashUsage;
use ringcache_protocol::MEMCACHED_VERSION;
use ringcache_worker::shared::WorkerShared;

use super::replication::ReplicationCommands;
use crate::budget::MemoryBudget;
use crate::certificates::validity;
use crate::machine;
use crate::proxy::ClusterProxy;

/// Returns the status of a node. Cost: a few atomic loads per worker, and the files of its cgroup.
pub fn report(
    shared: &WorkerShared,
    commands: Option<&ReplicationCommands>,
    proxy: Option<&ClusterProxy>,
    logs_changes: bool,
    budget: &MemoryBudget,
    secrets: Vec<String>,
    omissions: Vec<String>,
) -> NodeStatus {
    let workers = shared.workers.len() as u16;
    let stats = shared.engine.node_stats();
    let compression = shared.engine.compression_stats();
    let connections: u64 =
        shared.workers.iter().map(|worker| worker.curr_connections.value()).sum();
    let replication = commands.map(ReplicationCommands::status);
    let flash = shared.engine.flash_stats().map(|stats| FlashStatus {
        usage: FlashUsage::of(stats),
        paused: stats.paused_shards > 0,
        limited: stats.limited_shards > 0,
        stalled: Some(stats.stalled > 0),
    });
    let role = match (&replication, proxy) {
        (Some(_), _) => "replicating",
        (None, Some(_)) => "proxy",
        (None, None) => "standalone",
    };
    NodeStatus {
        secrets,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        memcached_version: MEMCACHED_VERSION.to_owned(),
        pid: std::process::id(),
        uptime_seconds: shared.clock.now().seconds.0.saturating_sub(shared.started.0).into(),
        workers,
        connections,
        records: stats.items,
        record_bytes: stats.bytes + flash.map_or(0, |flash| flash.usage.bytes),
        evictions: stats.evictions,
        compression_evictions: compression.is_on.then_some(compression.avoidable_evictions),
        damaged_records: stats.damaged,
        memory_used_bytes: shared.engine.memory_used(),
        memory_limit_bytes: shared.engine.memory_limit(),
        memory_needed_bytes: Some(budget.total(shared.engine.memory_limit())),
        memory_allowed_bytes: Some(machine::memory_bytes()).filter(|it| *it != u64::MAX),
        memory_usable_bytes: shared.engine.restricted_limit(),
        flash,
        replication_certificate_end: validity::end_of(validity::CertificateUse::Nodes),
        certificate: validity::first_to_expire().map(|it| CertificateStatus {
            seconds_left: it.seconds_left(shared.clock.now().wall.0),
            lifetime_seconds: it.lifetime_seconds(),
        }),
        last_backup: shared.backups.last(),
        logs_changes,
        omissions,
        stopping: shared.stopping.load(Ordering::Relaxed),
        role: role.to_owned(),
        proxy: proxy
            .map(|it| it.status(shared.workers.iter().map(|it| it.copy_bytes.value()).sum())),
        replication,
    }
}
