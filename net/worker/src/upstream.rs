//! Read-through: a node reads missing keys from another cache, its upstream (`--warm-from`), once
//! per key.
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

use std::os::fd::OwnedFd;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ringcache_engine::{KeyHash, Op};
use ringcache_protocol::fetch::{FetchRequest, Upstream};

use crate::limits::WARM_TIMEOUT_DEFAULT;

pub mod client;
pub mod fetches;
pub mod redials;
pub mod replies;
pub mod written_keys;

use replies::Dialect;
use written_keys::WrittenKeys;

/// `--warm-from` and `--warm-timeout-ms`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpstreamOptions {
    /// `HOST:PORT` of the upstream, any server with memcached's text protocol; `None`: no upstream.
    pub address: Option<String>,
    /// `--warm-timeout-ms`: how long a miss may wait for the upstream.
    pub timeout: Duration,
}

impl Default for UpstreamOptions {
    fn default() -> Self {
        Self { address: None, timeout: WARM_TIMEOUT_DEFAULT }
    }
}

/// A new connection to the upstream, for its worker.
pub struct UpstreamConnection {
    /// The connected socket, without unread input.
    pub socket: OwnedFd,
    /// The protocol variant that the upstream supports.
    pub dialect: Dialect,
}

/// A worker has lost its connection to the upstream.
#[derive(Clone, Copy, Debug)]
pub struct LostConnection {
    /// Number of the worker.
    pub worker: u16,
}

/// The state of the upstream that all workers share.
#[derive(Default)]
pub struct UpstreamState {
    /// Whether reading from the upstream has ended, because every key counts as written.
    has_ended: Arc<AtomicBool>,
    /// Reports lost connections to the thread that connects.
    lost: OnceLock<mpsc::Sender<LostConnection>>,
}

impl UpstreamState {
    /// Sets the channel on which lost connections are reported. Panics if it is already set.
    pub fn listen(&self, lost: mpsc::Sender<LostConnection>) {
        self.lost.set(lost).expect("a node is started once");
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
    /// Creates the state of one worker, whose shard has `memory_bytes` of memory for records.
    pub fn new(memory_bytes: u64, upstream_state: &UpstreamState) -> Self {
        Self {
            requests: Vec::new(),
            written: WrittenKeys::new(memory_bytes, Arc::clone(&upstream_state.has_ended)),
        }
    }
}
