//! Accepts connections to the replication port. Each one gets a thread for its handshake. Links
//! then move to a worker; comparisons and operators stay on that thread.

use std::io;
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use ringcache_replication::links::LinkEnd;
use ringcache_replication::verify::remote::{RemoteNode, serve};
use ringcache_replication::wire::greeting::{Hello, Purpose};
use ringcache_uring::sys;
use ringcache_worker::forwarding::frame::REWIND_REVISION;

use super::ThreadContext;
use super::dialling::Dialler;
use super::refusal_log::RefusalLog;
use crate::admin::local_node::LocalNode;
use crate::admin::{members, remote};
use crate::cluster::Cluster;
use crate::limits::{LINK_GREETING_TIME, VERIFY_PEERS_MAX, VERIFY_SILENCE};
use crate::peer::PeerStream;
use crate::peer::admission::{Admission, AdmittedNode};
use crate::peer::port::{self, AcceptedPeer, PortServices};
use crate::{retry, threads};

/// The replication port. In a cluster it opens before the records are loaded, and then accepts only
/// the messages of other nodes until it has its `services`.
pub(super) struct PortAcceptor {
    pub dialler: Dialler,
    pub cluster: Option<Arc<Cluster>>,
    /// Limits the accepted connections.
    pub admission: Arc<Admission>,
    pub refusal_log: Arc<RefusalLog>,
    pub services: OnceLock<ThreadContext>,
}

impl PortAcceptor {
    /// Accepts connections of other nodes until the process ends.
    pub(super) fn accept(self: &Arc<Self>, listener: &TcpListener) {
        for stream in listener.incoming() {
            let stream = match stream {
                Ok(stream) => stream,
                Err(error) => {
                    self.refusal_log.refusal("unknown", &error);
                    thread::sleep(Duration::from_millis(100));
                    continue;
                }
            };
            let address =
                stream.peer_addr().map_or_else(|_| "unknown".to_owned(), |peer| peer.to_string());
            let members = self.cluster.as_ref().map_or(0, |cluster| cluster.size());
            let admitted = self.admission.admit(&stream, members).and_then(|admitted| {
                let (port, address) = (Arc::clone(self), address.clone());
                threads::spawn("greeting", move || port.serve_peer(stream, admitted, address))
            });
            if let Err(error) = admitted {
                self.refusal_log.refusal(&address, &error);
            }
        }
    }

    /// Performs the handshake and serves the connection according to its purpose.
    fn serve_peer(&self, stream: TcpStream, admitted: AdmittedNode, address: String) {
        let began = Instant::now();
        match is_probe(&stream) {
            Ok(false) => {}
            Ok(true) => return tracing::debug!(address, "connection closed without a greeting"),
            Err(error) => return self.refusal_log.failure(&address, &error),
        }
        let mut peer = match self.greet_peer(stream) {
            Ok((stream, hello)) => AcceptedPeer { stream, hello, address, began },
            Err(error) => return self.refusal_log.failure(&address, &error),
        };
        if peer.hello.purpose == Purpose::Cluster {
            admitted.finish_handshake();
            return receive_messages(self.cluster.as_deref(), &self.refusal_log, peer, admitted);
        }
        // Without records to load, the services follow within milliseconds.
        let Ok(services) = retry::until_released(|| self.services.get().ok_or(()), |()| true)
        else {
            return tracing::debug!(
                node = peer.address,
                "connection closed: still loading records"
            );
        };
        if crate::slot_rule::own().is_some() && peer.hello.needs_seeded_slots() {
            let reason = "this cluster has --client-hashing, so only its members and bridges of \
                          this release can follow its nodes";
            return self.refusal_log.refusal(&peer.address, &reason);
        }
        if peer.hello.purpose == Purpose::Administration {
            // Refuse here, where the connection still counts towards the limit on handshakes.
            let (socket, operators) = (&services.admin.socket, &services.operators);
            if let Err(error) = remote::admit(&mut peer.stream, socket, operators) {
                return self.refusal_log.failure(&peer.address, &error);
            }
        }
        port::dispatch(services, peer, admitted);
    }

    fn greet_peer(&self, stream: TcpStream) -> io::Result<(PeerStream, Hello)> {
        if self.services.get().is_some_and(|it| it.shared.stopping.load(Ordering::Relaxed)) {
            return Err(io::Error::other("the node is stopping"));
        }
        let hello = self.dialler.hello(0, Purpose::Link).with_worker(REWIND_REVISION);
        PeerStream::accept(stream, hello, &self.dialler.credentials)
    }
}

/// Whether the connection ends before its first byte, as that of a load balancer's check does.
fn is_probe(stream: &TcpStream) -> io::Result<bool> {
    stream.set_read_timeout(Some(LINK_GREETING_TIME))?;
    match stream.peek(&mut [0]) {
        Ok(bytes) => Ok(bytes == 0),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            Err(io::Error::new(io::ErrorKind::TimedOut, "it has sent no greeting in time"))
        }
        Err(error) => Ok(error.kind() == io::ErrorKind::ConnectionReset),
    }
}

/// Passes the messages of another node to the cluster thread.
fn receive_messages(
    cluster: Option<&Cluster>,
    log: &Arc<RefusalLog>,
    peer: AcceptedPeer,
    admitted: AdmittedNode,
) {
    let AcceptedPeer { stream, address, .. } = peer;
    let Some(cluster) = cluster else {
        return log.refusal(&address, &"it belongs to a cluster, and this node has no --cluster");
    };
    let log = Arc::clone(log);
    cluster.receive(stream, move |result| {
        drop(admitted);
        match result {
            Ok(()) => {}
            // Usually the other node runs an incompatible version, which the operator must know.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                log.failure(&address, &error)
            }
            Err(error) => tracing::info!(node = address, "cluster connection closed: {error}"),
        }
    });
}

impl PortServices for ThreadContext {
    fn serve_follower(&self, peer: AcceptedPeer, admitted: AdmittedNode) {
        let AcceptedPeer { stream, hello, address, .. } = peer;
        self.hand_over(hello.shard, stream, hello, address, LinkEnd::Sender, Some(admitted));
    }

    fn serve_comparison(&self, AcceptedPeer { stream, address, .. }: AcceptedPeer) {
        sys::run_in_background();
        let (shared, replication) = (Arc::clone(&self.shared), Arc::clone(&self.replication));
        let mut local = LocalNode::new(shared, replication, self.tasks.clone());
        let is_within_limit = self.comparisons.fetch_add(1, Ordering::Relaxed) < VERIFY_PEERS_MAX;
        let timeout_set = stream.set_timeout(Some(VERIFY_SILENCE));
        let served = timeout_set.map_err(Into::into).and_then(|()| {
            let mut wire = RemoteNode::new(stream);
            if is_within_limit {
                serve(&mut wire, &mut local)
            } else {
                wire.refuse("too many comparisons")
            }
        });
        self.comparisons.fetch_sub(1, Ordering::Relaxed);
        if let Err(error) = served {
            self.refusal_log.refusal(&address, &format_args!("comparison failed: {error}"));
        }
    }

    fn serve_operator(&self, AcceptedPeer { stream, address, .. }: AcceptedPeer) {
        sys::use_short_slices();
        tracing::info!(operator = address, "an operator has connected");
        let is_authenticated = self.dialler.credentials.requires_authentication();
        if let Err(refusal) =
            remote::answer(stream, &address, is_authenticated, &self.admin, &self.operators)
        {
            self.refusal_log.refusal(&address, &refusal);
        }
    }

    fn serve_member(&self, peer: AcceptedPeer, admitted: AdmittedNode) {
        receive_messages(self.cluster.as_deref(), &self.refusal_log, peer, admitted);
    }

    fn serve_monitor(&self, peer: AcceptedPeer) {
        members::answer(peer.stream, &self.admin, &self.members);
    }

    fn serve_proxy(&self, peer: AcceptedPeer) {
        self.connector().accept_forwarding(peer.stream, &peer.hello, peer.began, &self.executors);
    }

    fn serve_importer(&self, peer: AcceptedPeer) {
        self.export_slots(peer.stream, &peer.hello, &peer.address);
    }
}
