//! State that all workers of a node share: configuration, counters, statistics and the stop flag.
//!
//! Set before the workers start, or changed through atomics. No request waits for a lock here.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use ringcache_engine::{Engine, OncePerSecond, Seconds};
use ringcache_protocol::shared::SharedState;
use ringcache_replication::state::Replication;

use crate::allowance::Allowances;
use crate::auth::Auth;
use crate::backup_state::Backups;
use crate::certificates::Tls;
use crate::clients::Clients;
use crate::clock::Clock;
use crate::cluster::Cluster;
use crate::config::Config;
use crate::counters::{Baseline, WorkerStats};
use crate::machine;
use crate::traffic::Traffic;
use crate::upstream::UpstreamState;
use reload::Reload;

pub mod reload;

/// The shared state of a node. There is one per process, in an `Arc`.
pub struct Node {
    /// The validated command line.
    pub config: Config,
    /// The shards' counters and the memory limit.
    pub engine: Engine,
    /// Counters of each worker, written only by that worker.
    pub workers: Box<[WorkerStats]>,
    /// The largest limit that `cache_memlimit` may set.
    pub memory_bytes_max: u64,
    /// Start time, by the node's steady clock.
    pub started: Seconds,
    /// The zero point of the times that replication uses.
    pub began: Instant,
    /// Set by signals, which the `shutdown` command also sends; every worker then drains and stops.
    pub stopping: AtomicBool,
    /// Set with `stopping` by SIGUSR1: keep the memory file of `-e` for the next start.
    pub saves_memory: AtomicBool,
    /// Set by the watchdog while a worker has not finished its turn for 10 seconds.
    pub has_blocked_worker: AtomicBool,
    /// Workers that have not sent their last reply. Decreases once the node stops.
    pub draining: AtomicU16,
    /// Users and passwords of `-S` and `-Y`.
    pub auth: Arc<Auth>,
    /// Certificates of `-Z`.
    pub tls: Arc<Tls>,
    /// Connected clients.
    pub clients: Clients,
    /// Limits the log lines about clients that were closed to free memory for others.
    pub silent: OncePerSecond,
    /// State that only sessions share.
    pub sessions: SharedState,
    /// Sampled requests: the load of each slot, and hot keys.
    pub traffic: Traffic,
    /// The node's clock.
    pub clock: Clock,
    /// Byte allowances of the sources of datagrams, against amplification.
    pub allowances: Allowances,
    /// Running backups.
    pub backups: Arc<Backups>,
    /// Replication state, if the node replicates.
    pub replication: Option<Arc<Replication>>,
    /// The cluster of this node, with `--cluster`.
    pub cluster: Option<Arc<Cluster>>,
    /// State of the upstream, with `--warm-from`.
    pub upstream: Option<Arc<UpstreamState>>,
    /// Files that SIGHUP reloads.
    pub reload: Reload,
    /// Log verbosity; the `verbosity` command sets 0 to 2.
    pub verbosity: AtomicU8,
    /// Counter values at the last `stats reset`. Only the stats commands lock it.
    pub baseline: Mutex<Baseline>,
}

impl Node {
    /// Creates the shared state, with one set of counters per worker of `config`.
    pub fn new(config: Config, engine: Engine, started: Seconds) -> Self {
        Self {
            workers: (0..config.workers).map(|_| WorkerStats::default()).collect(),
            verbosity: AtomicU8::new(config.process.verbosity),
            stopping: AtomicBool::new(false),
            saves_memory: AtomicBool::new(false),
            has_blocked_worker: AtomicBool::new(false),
            draining: AtomicU16::new(config.workers),
            auth: Arc::new(Auth::new(config.auth_file.as_deref(), config.sasl_file.as_deref())),
            tls: Arc::new(Tls::new(config.tls.clone(), config.has_mutual_listener())),
            clients: Clients::new(config.workers),
            silent: OncePerSecond::default(),
            sessions: SharedState::new(
                config.session_options(),
                config.workers,
                config.tuning.clone(),
            ),
            traffic: Traffic::new(config.workers, config.sessions.prefix_delimiter),
            clock: Clock::new(config.debug_clock),
            allowances: Allowances::new(config.sockets.udp_bytes_per_second),
            backups: Arc::new(Backups::new(config.workers)),
            replication: None,
            cluster: None,
            upstream: None,
            reload: Reload::default(),
            baseline: Mutex::default(),
            memory_bytes_max: machine::memory_bytes().max(config.memory.bytes),
            config,
            engine,
            started,
            began: Instant::now(),
        }
    }
}
