//! The parts of a running node, put together from its configuration.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use ringcache_engine::{Engine, OncePerSecond, Seconds};
use ringcache_protocol::shared::SharedState;
use ringcache_replication::state::Replication;
use ringcache_worker::allowance::Allowances;
use ringcache_worker::backup_state::Backups;
use ringcache_worker::clients::Clients;
use ringcache_worker::clock::Clock;
use ringcache_worker::counters::{Baseline, WorkerStats};
use ringcache_worker::shared::WorkerShared;
use ringcache_worker::traffic::Traffic;

use crate::auth::Auth;
use crate::certificates::Tls;
use crate::cluster::Cluster;
use crate::config::Config;
use crate::machine;
use reload::Reload;

pub mod reload;

/// A running node. There is one per process, in an `Arc`. Workers get only `shared`, and the
/// operations of [`NodeControl`](ringcache_protocol::node_control::NodeControl).
pub struct Node {
    /// The validated command line.
    pub config: Config,
    /// The records, counters and clocks that the workers share.
    pub shared: Arc<WorkerShared>,
    /// The largest limit that `cache_memlimit` may set.
    pub memory_bytes_max: u64,
    /// Set by SIGUSR1: keep the memory file of `-e` for the next start.
    pub saves_memory: AtomicBool,
    /// Set by the watchdog while a worker has not finished its turn for 10 seconds.
    pub has_blocked_worker: AtomicBool,
    /// Users and passwords of `-S` and `-Y`.
    pub auth: Arc<Auth>,
    /// Certificates of `-Z`.
    pub tls: Arc<Tls>,
    /// The cluster of this node, with `--cluster`.
    pub cluster: Option<Arc<Cluster>>,
    /// Files that SIGHUP reloads.
    pub reload: Reload,
    /// Log verbosity; the `verbosity` command sets 0 to 2.
    pub verbosity: AtomicU8,
    /// Counter values at the last `stats reset`. Only the stats commands lock it.
    pub baseline: Mutex<Baseline>,
}

/// The parts of a node that the server prepares before it opens the engine.
pub(crate) struct NodeParts {
    pub auth: Arc<Auth>,
    pub tls: Arc<Tls>,
    pub clock: Clock,
    pub replication: Option<Arc<Replication>>,
    pub cluster: Option<Arc<Cluster>>,
}

impl NodeParts {
    /// Creates the parts of a single node. Reads no files.
    pub fn new(config: &Config) -> Self {
        Self {
            auth: Arc::new(Auth::new(config.auth_file.as_deref(), config.sasl_file.as_deref())),
            tls: Arc::new(Tls::new(config.tls.clone(), config.has_mutual_listener())),
            clock: Clock::new(config.debug_clock),
            replication: None,
            cluster: None,
        }
    }
}

impl Node {
    /// Creates a node without replication, for benchmarks and tests. Starts no threads.
    pub fn new(config: Config, engine: Engine, started: Seconds) -> Self {
        Self::from_parts(NodeParts::new(&config), config, engine, started)
    }

    pub(crate) fn from_parts(
        parts: NodeParts,
        config: Config,
        engine: Engine,
        started: Seconds,
    ) -> Self {
        let workers = config.workers;
        let shared = WorkerShared {
            options: config.worker_options(),
            engine,
            workers: (0..workers).map(|_| WorkerStats::default()).collect(),
            started,
            began: Instant::now(),
            stopping: AtomicBool::new(false),
            draining: AtomicU16::new(workers),
            clients: Clients::new(workers),
            memory_warnings: OncePerSecond::default(),
            tls_warnings: OncePerSecond::default(),
            sessions: SharedState::new(config.session_options(), workers, config.tuning.clone()),
            traffic: Traffic::new(workers, config.sessions.prefix_delimiter),
            clock: parts.clock,
            allowances: Allowances::new(config.sockets.udp_bytes_per_second),
            backups: Arc::new(Backups::new(workers)),
            replication: parts.replication,
            upstream: config.upstream.address.is_some().then(Arc::default),
            routing: parts.cluster.as_ref().map(|cluster| Arc::clone(&cluster.routing)),
        };
        Self {
            shared: Arc::new(shared),
            memory_bytes_max: machine::memory_bytes().max(config.memory.bytes),
            saves_memory: AtomicBool::new(false),
            has_blocked_worker: AtomicBool::new(false),
            auth: parts.auth,
            tls: parts.tls,
            cluster: parts.cluster,
            reload: Reload::default(),
            verbosity: AtomicU8::new(config.process.verbosity),
            baseline: Mutex::default(),
            config,
        }
    }
}
