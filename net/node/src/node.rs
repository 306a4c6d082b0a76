//! The parts of a running node, assembled from its configuration.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::time::Instant;

use ringcache_engine::{Engine, OncePerSecond, Seconds};
use ringcache_protocol::shared::SharedState;
use ringcache_replication::state::Replication;
use ringcache_worker::allowance::Allowances;
use ringcache_worker::backup_state::Backups;
use ringcache_worker::clients::Clients;
use ringcache_worker::clock::Clock;
use ringcache_worker::counters::WorkerStats;
use ringcache_worker::options::WorkerFlashOptions;
use ringcache_worker::routing::Routing;
use ringcache_worker::shared::WorkerShared;
use ringcache_worker::socket_memory::SocketShare;
use ringcache_worker::traffic::Traffic;

use crate::auth::Auth;
use crate::budget::MemoryBudget;
use crate::certificates::Tls;
use crate::cluster::Cluster;
use crate::config::Config;
use crate::decisions::StartDecisions;
use crate::health::NodeHealth;
use crate::machine;
use crate::omissions::Omissions;
use crate::proxy::ClusterProxy;
use crate::stats::NodeStats;
use reload::Reload;

pub mod reload;

/// A running node. There is one per process, in an `Arc`. Only `server` sees all of it, and
/// passes each thread the parts that it uses. Workers get only `shared`, and the operations of
/// [`NodeControl`](ringcache_protocol::node_control::NodeControl).
pub struct Node {
    /// The validated command line.
    pub config: Config,
    /// The options that the start has granted.
    pub decisions: StartDecisions,
    /// The records, counters and clocks that the workers share.
    pub shared: Arc<WorkerShared>,
    /// The largest limit that `cache_memlimit` may set.
    pub memory_bytes_max: AtomicU64,
    /// What the node lacks although its flags ask for it, for the status.
    pub omissions: Arc<Omissions>,
    /// Users and passwords of `-S` and `-Y`.
    pub auth: Arc<Auth>,
    /// Certificates of `-Z`.
    pub tls: Arc<Tls>,
    /// The cluster of this node, with `--cluster`.
    pub cluster: Option<Arc<Cluster>>,
    /// With `--proxy`.
    pub proxy: Option<Arc<ClusterProxy>>,
    /// Files that are reloaded when they change, and at SIGHUP.
    pub reload: Arc<Reload>,
    /// The replies of `stats`.
    pub stats: Arc<NodeStats>,
    /// Whether the node is alive and ready.
    pub health: Arc<NodeHealth>,
}

/// The parts of a node that the server prepares before it opens the engine.
pub(crate) struct NodeParts {
    pub auth: Arc<Auth>,
    pub tls: Arc<Tls>,
    pub clock: Clock,
    pub reload: Arc<Reload>,
    pub replication: Option<Arc<Replication>>,
    pub cluster: Option<Arc<Cluster>>,
    pub proxy: Option<Arc<ClusterProxy>>,
}

impl NodeParts {
    /// Creates the parts of a single node. Reads no files.
    pub fn new(config: &Config) -> Self {
        Self {
            auth: Arc::new(Auth::new(config.auth_file.as_deref(), config.sasl_file.as_deref())),
            tls: Arc::new(Tls::new(config.tls.clone(), config.has_mutual_listener())),
            clock: Clock::new(config.debug_clock),
            reload: Arc::default(),
            replication: None,
            cluster: None,
            proxy: None,
        }
    }

    /// The routes of a member of a cluster, or of a proxy.
    fn routing(&self) -> Option<Arc<Routing>> {
        let of_proxy = self.proxy.as_ref().map(|proxy| &proxy.routing);
        self.cluster.as_ref().map(|cluster| &cluster.routing).or(of_proxy).cloned()
    }
}

impl Node {
    /// Creates a node without replication, for benchmarks and tests. Starts no threads.
    pub fn new(config: Config, engine: Engine, started: Seconds) -> Self {
        let decisions = StartDecisions::as_requested(&config);
        Self::from_parts(NodeParts::new(&config), config, decisions, engine, started, 0)
    }

    pub(crate) fn from_parts(
        parts: NodeParts,
        config: Config,
        decisions: StartDecisions,
        engine: Engine,
        started: Seconds,
        emptied_at: u64,
    ) -> Self {
        let workers = config.workers;
        let routing = parts.routing();
        let shared = Arc::new(WorkerShared {
            options: decisions.worker_options(&config),
            engine,
            workers: (0..workers).map(|_| WorkerStats::default()).collect(),
            started,
            emptied_at,
            began: Instant::now(),
            client_usage: Default::default(),
            stopping: AtomicBool::new(false),
            saves_records: AtomicBool::new(false),
            draining: AtomicU16::new(workers),
            clients: Clients::new(workers),
            kept_connections: config.keeps_connections().then(Default::default),
            socket_share: socket_share(),
            spare_bytes: 0.into(),
            memory_warnings: OncePerSecond::default(),
            tls_warnings: OncePerSecond::default(),
            sessions: SharedState::new(
                decisions.session_options(&config),
                workers,
                config.tuning.clone(),
            ),
            traffic: Traffic::new(workers, config.sessions.prefix_delimiter),
            clock: parts.clock,
            allowances: Allowances::new(config.sockets.udp_bytes_per_second),
            backups: Arc::new(Backups::new(workers)),
            replication: parts.replication,
            upstream: match &parts.cluster {
                Some(cluster) => Some(Arc::clone(&cluster.routing.upstream)),
                None => (!decisions.upstream_servers(&config).is_empty()).then(Arc::default),
            },
            routing,
            flash: flash_options(&config),
        });
        let node = Self {
            memory_bytes_max: 0.into(),
            omissions: Arc::new(Omissions::new(decisions.omissions.clone())),
            stats: Arc::new(NodeStats::new(
                config.clone(),
                decisions.clone(),
                Arc::clone(&shared),
                Arc::clone(&parts.tls),
            )),
            health: Arc::new(NodeHealth::new(
                Arc::clone(&shared),
                parts.cluster.clone(),
                parts.proxy.clone(),
            )),
            auth: parts.auth,
            tls: parts.tls,
            cluster: parts.cluster,
            proxy: parts.proxy,
            reload: parts.reload,
            shared,
            config,
            decisions,
        };
        node.divide_memory(machine::memory_bytes());
        node
    }

    /// What the node needs in addition to `-m`.
    pub(crate) fn budget(&self) -> MemoryBudget {
        self.decisions.budget(&self.config)
    }

    /// Gives clients and their sockets the part of the process's `limit` that the budget and
    /// stalled clients leave.
    pub(crate) fn divide_memory(&self, limit: u64) {
        let budget = self.budget();
        let records = self.shared.engine.memory_limit();
        let spare = limit.saturating_sub(budget.total(records) + budget.stalled_bytes());
        let sockets = MemoryBudget::socket_bytes(records);
        self.memory_bytes_max.store(limit.max(records), Ordering::Relaxed);
        self.shared.spare_bytes.store((spare + sockets / 2) as usize, Ordering::Relaxed);
        if let Some(share) = &self.shared.socket_share {
            share.bytes.store(sockets + spare, Ordering::Relaxed);
            share.limit.store(limit, Ordering::Relaxed);
        }
    }
}

/// The share of a cgroup's memory for sockets. [`Node::divide_memory`] sets its size.
fn socket_share() -> Option<SocketShare> {
    let statistics = machine::cgroup_statistics()?;
    Some(SocketShare { statistics, bytes: 0.into(), limit: 0.into() })
}

fn flash_options(config: &Config) -> Option<WorkerFlashOptions> {
    (!config.flash.files.is_empty()).then(|| WorkerFlashOptions {
        paths: config.flash.files.iter().map(|(path, _)| path.clone()).collect(),
        demotes_everything: config.flash.demotes_everything,
    })
}
