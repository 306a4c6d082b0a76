//! Passes an authenticated connection to the service for its purpose.

use std::time::Instant;

use ringcache_replication::wire::frame::FrameKind;
use ringcache_replication::wire::greeting::{Hello, Purpose};

use super::PeerStream;
use super::admission::AdmittedNode;

/// A connection to the replication port after its greeting.
pub struct AcceptedPeer {
    /// The connection.
    pub stream: PeerStream,
    /// How the other end has introduced itself.
    pub hello: Hello,
    /// Its address, for log messages.
    pub address: String,
    /// A time before the greeting, which the other end needs before it uses the connection.
    pub began: Instant,
}

/// The services of the replication port. Each runs on the connection's own thread, and returns when
/// the connection has ended or moved to another thread.
pub trait PortServices {
    /// Sends a shard's log to a replica, a peer or a subscriber. `admitted` stays with the link.
    fn serve_follower(&self, peer: AcceptedPeer, admitted: AdmittedNode);
    /// Answers a node that compares its records with those of this one.
    fn serve_comparison(&self, peer: AcceptedPeer);
    /// Answers the commands of an operator on another machine.
    fn serve_operator(&self, peer: AcceptedPeer);
    /// Answers the read-only requests of another node of the cluster.
    fn serve_monitor(&self, peer: AcceptedPeer);
    /// Receives the messages of another node of the cluster. `admitted` stays with them.
    fn serve_member(&self, peer: AcceptedPeer, admitted: AdmittedNode);
    /// Executes the commands that another node's worker forwards.
    fn serve_proxy(&self, peer: AcceptedPeer);
    /// Answers a primary that takes over slots.
    fn serve_importer(&self, peer: AcceptedPeer);
}

/// Serves `peer` according to its purpose.
pub fn dispatch(services: &impl PortServices, mut peer: AcceptedPeer, admitted: AdmittedNode) {
    if matches!(peer.hello.purpose, Purpose::Link | Purpose::Subscription)
        && let Err(error) = peer.stream.await_frame(FrameKind::Follow)
    {
        // A replica whose role changes closes a link that it has just opened.
        return tracing::debug!(replica = peer.address, "link closed before it was used: {error}");
    }
    admitted.finish_handshake();
    match peer.hello.purpose {
        Purpose::Link | Purpose::Subscription => services.serve_follower(peer, admitted),
        Purpose::Comparison => services.serve_comparison(peer),
        Purpose::Administration => services.serve_operator(peer),
        Purpose::Monitoring => services.serve_monitor(peer),
        Purpose::Cluster => services.serve_member(peer, admitted),
        Purpose::Forwarding => services.serve_proxy(peer),
        Purpose::Moving => services.serve_importer(peer),
    }
}
