//! What a node decides at its start, where the machine or its files do not allow what the flags ask
//! for. The [`Config`] keeps saying what was asked.

use ringcache_cluster::Address;
use ringcache_engine::HashSeed;
use ringcache_protocol::options::SessionOptions;
use ringcache_uring::driver::IoInterface;
use ringcache_worker::options::WorkerOptions;

use crate::budget::MemoryBudget;
use crate::cluster::ClusterOptions;
use crate::config::{Config, MemoryOptions, SocketOptions};

/// The options with which a node really runs. The phases of the start refine them, and they are
/// constant once the node serves. Each method takes the `Config` that this value was created from.
#[derive(Clone, Debug)]
pub struct StartDecisions {
    /// The driver of the workers.
    pub io: IoInterface,
    /// The sockets for clients, without the IPv6 addresses of a machine that has IPv6 off.
    pub sockets: SocketOptions,
    /// `-c`, or fewer if the limit of open files is too low.
    pub connections_max: u32,
    /// The seed that this node shares with its cluster or its primary.
    pub hash_seed: Option<HashSeed>,
    /// The memory of the records, without `-e` and `--keep` if the file is ignored.
    pub memory: MemoryOptions,
    /// Whether `--warm-from` is ignored, because stale values could return.
    pub ignores_upstream: bool,
    /// What the start has left out, with the reasons, for the status.
    pub omissions: Vec<String>,
}

impl StartDecisions {
    /// Grants everything that the flags ask for.
    pub fn as_requested(config: &Config) -> Self {
        Self {
            io: config.process.io.unwrap_or(IoInterface::Uring),
            sockets: config.sockets.clone(),
            connections_max: config.clients.connections_max,
            hash_seed: config.replication.hash_seed,
            memory: config.memory.clone(),
            ignores_upstream: false,
            omissions: Vec::new(),
        }
    }

    /// Runs without `-e`. The log and the status show the `warning`.
    pub fn ignore_memory_file(&mut self, warning: String) {
        self.omit(warning);
        self.memory.file = None;
        self.memory.keeps_always = false;
    }

    /// Runs without `--warm-from`. The log and the status show the `reason`.
    pub fn ignore_upstream(&mut self, reason: &str) {
        self.omit(format!("--warm-from is ignored, because old values could return: {reason}"));
        self.ignores_upstream = true;
    }

    fn omit(&mut self, text: String) {
        tracing::warn!("{text}");
        self.omissions.push(text);
    }

    /// The servers from which a standalone node fetches missing keys.
    pub fn upstream_servers<'c>(&self, config: &'c Config) -> &'c [Address] {
        if self.ignores_upstream { &[] } else { &config.upstream.servers }
    }

    /// Returns the options of a cluster's member.
    pub fn cluster_options(&self, config: &Config) -> Option<ClusterOptions> {
        let mut options = config.cluster.clone()?;
        options.has_warmed = self.ignores_upstream;
        options.location.survives_crashes = self.memory.keeps_always;
        Some(options)
    }

    /// Returns the options of the workers.
    pub fn worker_options(&self, config: &Config) -> WorkerOptions {
        let mut options = config.worker_options();
        options.clients.connections_max = self.connections_max;
        options
    }

    /// Returns the settings that sessions read.
    pub fn session_options(&self, config: &Config) -> SessionOptions {
        let has_upstream = config.cluster.is_some() || !self.upstream_servers(config).is_empty();
        SessionOptions { has_upstream, ..config.session_options() }
    }

    /// Returns what the node needs in addition to `-m`.
    pub fn budget(&self, config: &Config) -> MemoryBudget {
        let requested = config.budget();
        MemoryBudget {
            connections: self.connections_max,
            has_file: self.memory.file.is_some(),
            // A member can be told to warm again while it runs.
            warms: requested.warms && (config.cluster.is_some() || !self.ignores_upstream),
            ..requested
        }
    }

    /// The most memory that the node can take, in bytes.
    pub fn needed_bytes(&self, config: &Config) -> u64 {
        self.budget(config).total(self.memory.bytes)
    }
}
