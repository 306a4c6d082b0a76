//! [`WorkerShared`]: everything of the node that a worker can access.

use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use ringcache_engine::{Engine, OncePerSecond, Seconds};
use ringcache_protocol::shared::SharedState;
use ringcache_replication::state::Replication;

use crate::allowance::Allowances;
use crate::backup_state::Backups;
use crate::client_memory::NodeUsage;
use crate::clients::Clients;
use crate::clock::Clock;
use crate::counters::WorkerStats;
use crate::options::{WorkerFlashOptions, WorkerOptions};
use crate::routing::Routing;
use crate::socket_memory::SocketShare;
use crate::traffic::Traffic;
use crate::upstream::UpstreamState;

/// The state that the workers of a node share. Other threads read it for their reports. No `get`
/// or `set` waits for a lock here.
pub struct WorkerShared {
    /// Fixed when the node starts.
    pub options: WorkerOptions,
    /// The shards' counters and the memory limit.
    pub engine: Engine,
    /// Counters of each worker, written only by that worker.
    pub workers: Box<[WorkerStats]>,
    /// Start time, by the node's steady clock.
    pub started: Seconds,
    /// Stands in for [`Replication::emptied_at`] on a node without replication.
    pub emptied_at: u64,
    /// The zero point of the times that replication uses.
    pub began: Instant,
    /// Set by a signal, which the `shutdown` command also sends; every worker then drains and
    /// stops.
    pub stopping: AtomicBool,
    /// Set before `stopping` if the records will be saved for the next start.
    pub saves_records: AtomicBool,
    /// Workers that have not sent their last reply. Decreases once the node stops.
    pub draining: AtomicU16,
    /// Connected clients.
    pub clients: Clients,
    /// Set if the next process continues the connections of clients.
    pub kept_connections: Option<KeptConnections>,
    /// The memory of their connections.
    pub client_usage: NodeUsage,
    /// In a cgroup that counts the buffers of sockets towards a limit.
    pub socket_share: Option<SocketShare>,
    /// The bytes by which the buffers of clients can exceed their limit before the node reaches a
    /// limit of its host.
    pub spare_bytes: AtomicUsize,
    /// Limits the log lines about clients that were closed to free memory for others.
    pub memory_warnings: OncePerSecond,
    /// Limits the log lines about TLS connections that failed after their handshake.
    pub tls_warnings: OncePerSecond,
    /// State that only sessions share.
    pub sessions: SharedState,
    /// Sampled requests: the load of each slot, and hot keys.
    pub traffic: Traffic,
    /// The node's clock.
    pub clock: Clock,
    /// Byte allowances of the sources of datagrams, against amplification.
    pub allowances: Allowances,
    /// The state of backups.
    pub backups: Arc<Backups>,
    /// Replication state, if the node replicates.
    pub replication: Option<Arc<Replication>>,
    /// State of the upstream, with `--warm-from` or `--cluster`.
    pub upstream: Option<Arc<UpstreamState>>,
    /// Routes and lease, with `--cluster`.
    pub routing: Option<Arc<Routing>>,
    /// With `-o ext_path`.
    pub flash: Option<WorkerFlashOptions>,
}

impl WorkerShared {
    /// Passes a connection of this stopping node to the next process, or closes it.
    pub(crate) fn decline(&self, socket: OwnedFd) {
        if let Some(kept) = &self.kept_connections {
            kept.add(socket);
        }
    }
}

/// The connections that a stopping node leaves open. The next byte of each begins a command.
#[derive(Default)]
pub struct KeptConnections(Mutex<Vec<OwnedFd>>);

impl KeptConnections {
    pub(crate) fn add(&self, socket: OwnedFd) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(socket);
    }

    /// Call this when all workers have ended.
    pub fn take(&self) -> Vec<OwnedFd> {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
