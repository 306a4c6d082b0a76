//! The result of `ringctl status`: the main numbers of a node, and the state of its replication.

use std::sync::atomic::Ordering;

use ringcache_engine::ShardId;
use ringcache_protocol::MEMCACHED_VERSION;
use serde_json::{Value, json};

use super::AdminContext;

/// Returns the status of a node. Cost: a few atomic loads per worker.
pub fn report(context: &AdminContext) -> Value {
    let node = &context.node;
    let shards: Vec<_> =
        (0..node.config.workers).map(|shard| node.shared.engine.stats(ShardId(shard))).collect();
    let sum = |of: fn(&ringcache_engine::ShardStats) -> u64| shards.iter().map(of).sum::<u64>();
    let connections: u64 =
        node.shared.workers.iter().map(|worker| worker.curr_connections.value()).sum();
    let replication = context.operator.as_ref().map(|operator| operator.status());
    json!({
        "version": env!("CARGO_PKG_VERSION"),
        "memcached_version": MEMCACHED_VERSION,
        "pid": std::process::id(),
        "uptime_seconds": node.shared.clock.now().seconds.0.saturating_sub(node.shared.started.0),
        "workers": node.config.workers,
        "connections": connections,
        "records": sum(|shard| shard.items),
        "record_bytes": sum(|shard| shard.bytes),
        "evictions": sum(|shard| shard.evictions),
        "damaged_records": sum(|shard| shard.damaged),
        "memory_used_bytes": node.shared.engine.memory_used(),
        "memory_limit_bytes": node.shared.engine.memory_limit(),
        "last_backup": node.shared.backups.last(),
        "logs_changes": node.config.logs_changes(),
        "stopping": node.shared.stopping.load(Ordering::Relaxed),
        "role": if replication.is_some() { "replicating" } else { "standalone" },
        "replication": replication,
    })
}
