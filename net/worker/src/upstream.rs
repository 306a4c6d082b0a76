//! Read-through: a node reads missing keys from another cache, its upstream (`--warm-from`), once
//! per key. The upstream can have several servers, which are all asked. In a cluster,
//! `ringcache_cluster` decides for which slots that is safe.
//!
//! ```text
//! session --- FetchRequest ---> worker of the shard --- mg / get ---> upstream
//!    ^                            |  stores the value, unless a client has written the key here
//!    '------- FetchRequest -------'
//! ```
//!
//! A session that misses sends a [`FetchRequest`] to the worker of the key's shard and reserves a
//! position for its reply. That worker requests the key only once for all sessions, and returns the
//! request when the read is complete or has timed out. Then the session reads the key again.
//!
//! No module here does a system call: `worker/upstream.rs` sends and receives, and
//! `net/node/src/server/upstream.rs` connects.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::mpsc;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use ringcache_cluster::{Address, WarmingReport};
use ringcache_engine::{KeyHash, Op};
use ringcache_protocol::fetch::{FetchRequest, Upstream};

use crate::limits::WARM_TIMEOUT_DEFAULT;

mod answers;
pub mod client;
pub mod fetches;
pub mod redials;
pub mod replies;
pub mod written_keys;

use replies::Dialect;
use written_keys::{WriteMarks, WrittenKeys};

/// `--warm-from` and `--warm-timeout-ms`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpstreamOptions {
    /// `HOST:PORT` of each server of the upstream, which has memcached's text protocol. Empty
    /// without an upstream, and in a cluster, where the list is a setting.
    pub servers: Vec<Address>,
    /// `--warm-timeout-ms`: how long a miss may wait for the upstream.
    pub timeout: Duration,
}

impl Default for UpstreamOptions {
    fn default() -> Self {
        Self { servers: Vec::new(), timeout: WARM_TIMEOUT_DEFAULT }
    }
}

/// New connections to all servers of the upstream, for their worker. They are used and closed
/// together, because a value counts only if every server has replied.
pub struct UpstreamConnections {
    /// The addresses of the servers.
    pub servers: Arc<[Address]>,
    /// One connection for each server, in the same order.
    pub connections: Vec<UpstreamConnection>,
}

/// A new connection to one server.
pub struct UpstreamConnection {
    /// The connected socket, without unread input.
    pub socket: OwnedFd,
    /// The protocol variant that the upstream supports.
    pub dialect: Dialect,
}

/// A worker has lost its connections to the upstream.
#[derive(Clone, Copy, Debug)]
pub struct LostConnection {
    /// Number of the worker.
    pub worker: u16,
}

/// The state of the upstream that all workers share.
#[derive(Default)]
pub struct UpstreamState {
    marks: Arc<WriteMarks>,
    /// The servers that answer each worker. Workers lock it only when that changes.
    answering: Mutex<BTreeMap<u16, Arc<[Address]>>>,
    /// Reports lost connections to the thread that connects.
    lost: OnceLock<mpsc::Sender<LostConnection>>,
}

impl UpstreamState {
    /// Sets the channel on which lost connections are reported. Panics if it is already set.
    pub fn listen(&self, lost: mpsc::Sender<LostConnection>) {
        self.lost.set(lost).expect("a node is started once");
    }

    /// Reports the servers that answer a worker. `None`: it cannot fetch at the moment.
    pub fn set_answering(&self, worker: u16, servers: Option<Arc<[Address]>>) {
        match servers {
            Some(servers) => self.lock_answering().insert(worker, servers),
            None => self.lock_answering().remove(&worker),
        };
    }

    /// The state of a node with this number of workers, for the cluster.
    pub fn report(&self, workers: u16) -> WarmingReport {
        let answering = self.lock_answering();
        let common = answering.values().next().filter(|first| {
            answering.values().filter(|servers| servers == first).count() == usize::from(workers)
        });
        WarmingReport {
            has_writes: self.marks.has_any(),
            has_ended: self.marks.has_all(),
            answering: common.map_or_else(Vec::new, |servers| servers.to_vec()),
        }
    }

    fn lock_answering(&self) -> MutexGuard<'_, BTreeMap<u16, Arc<[Address]>>> {
        self.answering.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reports a lost connection, so that it is replaced.
    pub fn report_lost(&self, lost: LostConnection) {
        // The receiver exits when the node stops.
        let _ = self.lost.get().map(|receiver| receiver.send(lost));
    }
}

/// The part of the upstream's state that the sessions of a worker use.
pub struct FetchContext {
    /// Requests of the current turn.
    pub requests: Vec<Box<FetchRequest>>,
    /// A Bloom filter of the keys in the worker's shard that clients have written.
    pub written: WrittenKeys,
}

impl Upstream for FetchContext {
    fn note_write(&mut self, hash: KeyHash, op: &Op<'_>) {
        self.written.insert(hash, op);
    }

    fn fetch(&mut self, request: Box<FetchRequest>) {
        self.requests.push(request);
    }
}

impl FetchContext {
    /// Creates the state of one worker. Its filter is sized for `memory_bytes` of records.
    pub fn new(memory_bytes: u64, upstream_state: &UpstreamState) -> Self {
        Self {
            requests: Vec::new(),
            written: WrittenKeys::new(memory_bytes, Arc::clone(&upstream_state.marks)),
        }
    }
}
