//! Opens the engine of a simulated node.

use super::*;

/// The memory of a node, and the file that it is in.
pub(super) fn open(
    plan: &Plan,
    left: Option<&SavedNode>,
    now: Now,
) -> (Option<File>, Engine, Vec<Shard>) {
    let options = EngineOptions {
        memory_bytes: plan.memory_bytes,
        shards: plan.shards,
        item_bytes_max: 64 << 10,
        slab_bytes: Some(4096),
        node: plan.place as u8,
        log_changes: true,
        ..EngineOptions::default()
    };
    if !plan.keeps_memory {
        let (engine, shards) = Engine::open(&options, 1).expect("memory");
        return (None, engine, shards);
    }
    let (file, engine, shards) = memory::open(&options, left, plan.place as u128, now);
    (Some(file), engine, shards)
}

pub(super) fn options_of(plan: &Plan, source: Option<usize>) -> ReplicationOptions {
    ReplicationOptions {
        tunnels: Default::default(),
        replica_of: source.map(|source| source.to_string()),
        peers: (0..plan.peers)
            .filter(|peer| *peer != plan.place)
            .map(|peer| peer.to_string())
            .collect(),
        ack_mode: Some(plan.ack_mode),
        sync_timeout: SYNC_TIMEOUT,
        min_replicas: None,
        max_lag: None,
        timeout: PATIENCE,
        window_bytes: plan.window_bytes,
        compress: plan.compress,
        node_number: plan.place as u8,
        is_in_cluster: false,
        on_new_history: plan.on_new_history,
    }
}
