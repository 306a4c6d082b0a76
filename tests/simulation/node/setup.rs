//! The settings of a simulated node, and the engine and replication options that follow from them.

use super::*;

/// The settings of a node.
#[derive(Clone, Copy, Debug)]
pub struct NodeConfig {
    /// The node's index in the simulation, which is also its address.
    pub index: usize,
    pub shards: u16,
    pub memory_bytes: u64,
    /// Number of nodes that accept writes, including this one; 0 if there is a single primary.
    pub peers: usize,
    pub ack_mode: AckMode,
    pub window_bytes: usize,
    pub compress: bool,
    /// The largest value that it accepts from a primary.
    pub value_bytes_max: u32,
    pub on_new_history: OnNewHistory,
    /// Whether its memory is in a file, so that it survives a restart.
    pub keeps_memory: bool,
    /// If set, the simulation decides as a cluster would which replicas are in sync.
    pub site: Option<u8>,
}

/// Opens the engine of a node. Also returns its memory file, if it has one.
pub(super) fn open(
    config: &NodeConfig,
    saved: Option<&SavedNode>,
    now: Now,
) -> (Option<File>, Engine, Vec<Shard>) {
    let options = EngineOptions {
        memory_bytes: config.memory_bytes,
        shards: config.shards,
        item_bytes_max: 64 << 10,
        slab_bytes: Some(4096),
        node: config.index as u8,
        log_changes: true,
        ..EngineOptions::default()
    };
    if !config.keeps_memory {
        let (engine, shards) = Engine::open(&options, 1).expect("memory");
        return (None, engine, shards);
    }
    let (file, engine, shards) = memory::open(&options, saved, config.index as u128, now);
    (Some(file), engine, shards)
}

pub(super) fn options_of(config: &NodeConfig, source: Option<usize>) -> ReplicationOptions {
    ReplicationOptions {
        tunnels: Default::default(),
        replica_of: source.map(|source| source.to_string()),
        peers: (0..config.peers)
            .filter(|peer| *peer != config.index)
            .map(|peer| peer.to_string())
            .collect(),
        ack_mode: Some(config.ack_mode),
        sync_timeout: SYNC_TIMEOUT,
        min_replicas: None,
        max_lag: None,
        timeout: LINK_TIMEOUT,
        window_bytes: config.window_bytes,
        compress: config.compress,
        node_number: config.index as u8,
        is_in_cluster: config.site.is_some(),
        on_new_history: config.on_new_history,
    }
}
