//! Opens the connections over which workers of different nodes forward commands to each other.

use std::sync::atomic::{AtomicU16, Ordering};

use ringcache_replication::wire::greeting::Purpose;
use ringcache_worker::routes::SlotOwner;
use ringcache_worker::worker::message::{ForwardEnd, NewForwardLink, WorkerRequest};

use super::{ThreadContext, start_thread};
use crate::peer::PeerStream;

/// Counts the connections from other nodes, to distribute them over the workers.
static NEXT_WORKER: AtomicU16 = AtomicU16::new(0);

impl ThreadContext {
    /// Connects a worker to a node that serves slots. Does not wait for the connection.
    pub(super) fn dial_forwarding(&self, worker: u16, owner: &SlotOwner) {
        let (context, owner, node) = (self.clone(), owner.clone(), owner.node);
        let run = move || match context.dialler.dial(&owner.address, 0, Purpose::Forwarding) {
            Ok((stream, _)) => {
                context.open_forwarding(worker, stream, ForwardEnd::Owner(owner.node))
            }
            Err(error) => {
                tracing::info!(node = %owner.address, worker, "cannot forward commands: {error}");
                context.request(worker, WorkerRequest::DialFailed(owner.node));
            }
        };
        if let Err(error) = start_thread("greeting", run) {
            tracing::warn!("cannot forward commands: {error}");
            self.request(worker, WorkerRequest::DialFailed(node));
        }
    }

    /// Passes a connection from another node's worker to a worker of this node.
    pub(super) fn accept_forwarding(&self, stream: PeerStream) {
        let worker = NEXT_WORKER.fetch_add(1, Ordering::Relaxed) % self.tasks.workers();
        self.open_forwarding(worker, stream, ForwardEnd::Proxy);
    }

    fn open_forwarding(&self, worker: u16, stream: PeerStream, end: ForwardEnd) {
        let (socket, channel, early) = stream.into_parts();
        let link = NewForwardLink { socket: socket.into(), channel, early, end };
        self.request(worker, WorkerRequest::OpenForwardLink(Box::new(link)));
    }
}
