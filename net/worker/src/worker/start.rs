//! The arguments of [`Worker::new`](super::Worker::new).

use std::os::fd::OwnedFd;
use std::sync::Arc;

use ringcache_engine::{Reader, Shard};
use ringcache_protocol::node_control::NodeControl;
use ringcache_uring::driver::{Driver, UnsupportedMachine};
use ringcache_uring::wakers::Wakers;

use super::datagrams::DatagramServer;
use super::handshakes::HandshakeQueue;
use super::message::WorkerMeshEnd;
use super::{Listener, ThreadQueues};
use crate::shared::WorkerShared;

/// The parts of a worker that the starting thread creates.
pub struct WorkerInit {
    /// State that all workers share.
    pub shared: Arc<WorkerShared>,
    /// Executes the commands that concern the whole node, such as `stats` and `shutdown`.
    pub control: Arc<dyn NodeControl + Send + Sync>,
    /// The worker's shard. The worker has the same number.
    pub shard: Shard,
    /// Reads all shards.
    pub reader: Reader,
    /// The worker's queues to and from other workers.
    pub mesh: WorkerMeshEnd,
    /// Wakes other workers.
    pub wakers: Arc<Wakers>,
    /// Sockets to accept connections on; only worker 0 has any.
    pub listeners: Vec<Listener>,
    /// Whether the listeners of the node are those of an earlier process.
    pub has_predecessor: bool,
    /// Queue to the handshake thread, for accepted connections with TLS.
    pub handshake_queue: Option<HandshakeQueue>,
    /// Work from other threads.
    pub queues: ThreadQueues,
}

/// The parts of a worker that its own thread creates: the driver, and the UDP sockets on it.
pub struct WorkerIo {
    pub(super) driver: Driver,
    pub(super) datagrams: Option<Box<DatagramServer>>,
}

impl WorkerIo {
    /// Starts receiving on the UDP sockets, if there are any.
    ///
    /// Errors: the kernel does not support receiving datagrams through the driver.
    pub fn new(
        mut driver: Driver,
        datagram_sockets: Vec<OwnedFd>,
    ) -> Result<Self, UnsupportedMachine> {
        let mut datagrams = None;
        if !datagram_sockets.is_empty() {
            datagrams.insert(Box::new(DatagramServer::new(datagram_sockets))).poll(&mut driver)?;
        }
        Ok(Self { driver, datagrams })
    }
}
