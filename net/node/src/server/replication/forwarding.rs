//! Opens the connections over which workers of different nodes forward commands to each other.

use std::sync::Arc;
use std::time::Instant;

use ringcache_cluster::NodeId;
use ringcache_replication::wire::greeting::{Hello, Purpose};
use ringcache_worker::forwarding::executors::Executors;
use ringcache_worker::routes::SlotOwner;
use ringcache_worker::routing::DialForwarding;
use ringcache_worker::worker::message::{
    ForwardEnd, ForwardPeer, NewForwardLink, RequestSender, WorkerRequest,
};

use super::{Dialler, start_thread};
use crate::peer::PeerStream;

/// Hands such connections to the workers.
#[derive(Clone)]
pub(super) struct ForwardConnector {
    pub dialler: Dialler,
    pub requests: RequestSender,
}

impl ForwardConnector {
    /// The function with which workers ask for a connection.
    pub(super) fn into_dial(self) -> DialForwarding {
        Box::new(move |worker, owner| self.dial_forwarding(worker, owner))
    }

    fn request(&self, worker: u16, request: WorkerRequest) {
        // A worker that has ended needs no connection.
        let _ = self.requests.send(worker, request);
    }

    /// Connects a worker to a node that serves slots. Does not wait for the connection.
    fn dial_forwarding(&self, worker: u16, owner: &SlotOwner) {
        let (context, owner, node) = (self.clone(), owner.clone(), owner.node);
        let run = move || match context.dialler.dial_node(&owner, Purpose::Forwarding, worker) {
            Ok((stream, peer)) => {
                let link = new_link(stream, ForwardEnd::Owner(node), &peer, Instant::now());
                context.request(worker, WorkerRequest::OpenForwardLink(link));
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
    pub(super) fn accept_forwarding(
        &self,
        stream: PeerStream,
        peer: &Hello,
        began: Instant,
        executors: &Arc<Executors>,
    ) {
        let mut link = new_link(stream, ForwardEnd::Proxy, peer, began);
        let ForwardPeer { node, worker } = link.peer;
        let workers = self.requests.workers();
        let executor = if worker == Some(ForwardPeer::FOLLOWER) {
            ((node.0 >> 1) % u64::from(workers)) as u16
        } else {
            link.seat.insert(executors.assign((node, worker), workers)).worker
        };
        self.request(executor, WorkerRequest::OpenForwardLink(link));
    }
}

fn new_link(
    stream: PeerStream,
    end: ForwardEnd,
    hello: &Hello,
    began: Instant,
) -> Box<NewForwardLink> {
    let (socket, channel, early) = stream.into_parts();
    let peer = ForwardPeer { node: NodeId(hello.node as u64), worker: hello.worker() };
    Box::new(NewForwardLink { socket: socket.into(), channel, early, end, peer, began, seat: None })
}
