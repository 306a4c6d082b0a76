//! Accepts connections to the replication port. Each one gets a thread for its handshake. Links
//! then move to a worker; comparisons and operators stay on that thread.

use std::collections::HashMap;
use std::fmt::Display;
use std::io;
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use ringcache_engine::OncePerSecond;
use ringcache_replication::links::LinkEnd;
use ringcache_replication::verify::remote::{RemoteNode, serve};
use ringcache_replication::wire::greeting::{GreetingError, Hello, Purpose};
use ringcache_uring::sys;

use super::{NICE, ThreadContext};
use crate::admin::local_node::LocalNode;
use crate::admin::{members, remote};
use crate::cluster::peers::FormatConflict;
use crate::limits::{VERIFY_PEERS_MAX, VERIFY_SILENCE};
use crate::peer::PeerStream;
use crate::peer::admission::AdmittedNode;
use crate::peer::port::{self, AcceptedPeer, PortServices};
use crate::threads;

/// A conflict of versions lasts until an upgrade, so it is logged only once in this time.
const CONFLICT_INTERVAL: Duration = Duration::from_secs(60);
/// Conflicts that are remembered. Further ones are limited like other refusals.
const CONFLICTS_MAX: usize = 256;

/// Limits log lines about refused connections.
#[derive(Default)]
pub(super) struct RefusalLog {
    limit: OncePerSecond,
    last: Mutex<Option<String>>,
    /// When each conflict of versions was logged, by host and reason.
    conflicts: Mutex<HashMap<(String, String), Instant>>,
}

impl ThreadContext {
    /// Accepts connections of other nodes until the process ends.
    pub(super) fn accept(&self, listener: &TcpListener) {
        self.lower_priority();
        for stream in listener.incoming() {
            let stream = match stream {
                Ok(stream) => stream,
                Err(error) => {
                    self.log_refusal("unknown", &error);
                    thread::sleep(Duration::from_millis(100));
                    continue;
                }
            };
            let address =
                stream.peer_addr().map_or_else(|_| "unknown".to_owned(), |peer| peer.to_string());
            let admitted = self.admission.admit(&stream).and_then(|admitted| {
                let (context, address) = (self.clone(), address.clone());
                threads::spawn("greeting", move || context.serve_peer(stream, admitted, address))
            });
            if let Err(error) = admitted {
                self.log_refusal(&address, &error);
            }
        }
    }

    /// Logs why a connection was refused, at most once per second. The line also names the last
    /// refusal that was not logged, so that frequent refusals of one node do not hide those of
    /// another.
    pub(super) fn log_refusal(&self, address: &str, reason: &dyn Display) {
        self.try_log_refusal(address, reason);
    }

    /// Like [`Self::log_refusal`], but does not repeat a conflict of versions with the same host.
    fn log_failure(&self, address: &str, error: &io::Error) {
        let is_conflict = error.get_ref().is_some_and(|cause| {
            cause.is::<FormatConflict>()
                || matches!(cause.downcast_ref(), Some(GreetingError::Version(_)))
        });
        if !is_conflict {
            return self.log_refusal(address, error);
        }
        let conflict = (ringcache_cluster::host(address).to_owned(), error.to_string());
        let mut logged = self.refusal_log.conflicts.lock().unwrap_or_else(PoisonError::into_inner);
        logged.retain(|_, at| at.elapsed() < CONFLICT_INTERVAL);
        if !logged.contains_key(&conflict)
            && self.try_log_refusal(address, error)
            && logged.len() < CONFLICTS_MAX
        {
            logged.insert(conflict, Instant::now());
        }
    }

    /// Returns whether the refusal got a line of its own.
    fn try_log_refusal(&self, address: &str, reason: &dyn Display) -> bool {
        let now = self.shared.clock.now();
        let mut last = self.refusal_log.last.lock().unwrap_or_else(PoisonError::into_inner);
        let admitted = self.refusal_log.limit.admit(now.seconds);
        match admitted {
            Some(unlogged) => {
                tracing::warn!(
                    replica = address,
                    unlogged,
                    last = last.take(),
                    "link refused: {reason}"
                );
            }
            None => *last = Some(format!("{address}: {reason}")),
        }
        admitted.is_some()
    }

    /// Performs the handshake and serves the connection according to its purpose.
    fn serve_peer(&self, stream: TcpStream, admitted: AdmittedNode, address: String) {
        let began = Instant::now();
        match self.greet_peer(stream) {
            Ok((stream, hello)) => {
                port::dispatch(self, AcceptedPeer { stream, hello, address, began }, admitted)
            }
            Err(error) => self.log_failure(&address, &error),
        }
    }

    fn greet_peer(&self, stream: TcpStream) -> io::Result<(PeerStream, Hello)> {
        if self.shared.stopping.load(Ordering::Relaxed) {
            return Err(io::Error::other("the node is stopping"));
        }
        let (mut stream, peer) = PeerStream::accept(
            stream,
            self.dialler.hello(0, Purpose::Link).with_worker(0),
            &self.dialler.credentials,
        )?;
        if peer.purpose == Purpose::Administration {
            // Refuse here, where the connection still counts towards the limit on handshakes.
            remote::admit(&mut stream, &self.admin.socket, &self.operators)?;
        }
        Ok((stream, peer))
    }
}

impl PortServices for ThreadContext {
    fn serve_follower(&self, peer: AcceptedPeer, admitted: AdmittedNode) {
        let AcceptedPeer { stream, hello, address, .. } = peer;
        self.hand_over(hello.shard, stream, hello, address, LinkEnd::Sender, Some(admitted));
    }

    fn serve_comparison(&self, AcceptedPeer { stream, address, .. }: AcceptedPeer) {
        sys::set_nice(NICE);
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
            self.log_refusal(&address, &format_args!("comparison failed: {error}"));
        }
    }

    fn serve_operator(&self, AcceptedPeer { stream, address, .. }: AcceptedPeer) {
        sys::set_nice(NICE);
        tracing::info!(operator = address, "an operator has connected");
        let is_authenticated = self.dialler.credentials.requires_authentication();
        if let Err(refusal) = remote::answer(stream, is_authenticated, &self.admin, &self.operators)
        {
            self.log_refusal(&address, &refusal);
        }
    }

    fn serve_member(&self, AcceptedPeer { stream, address, .. }: AcceptedPeer) {
        let Some(cluster) = &self.cluster else {
            return self
                .log_refusal(&address, &"it belongs to a cluster, and this node has no --cluster");
        };
        match cluster.receive(stream) {
            Ok(()) => {}
            // Usually the other node runs an incompatible version, which the operator must know.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                self.log_failure(&address, &error)
            }
            Err(error) => {
                tracing::info!(node = address, "cluster connection closed: {error}")
            }
        }
    }

    fn serve_monitor(&self, peer: AcceptedPeer) {
        members::answer(peer.stream, &self.admin, &self.members);
    }

    fn serve_proxy(&self, peer: AcceptedPeer) {
        self.accept_forwarding(peer.stream, &peer.hello, peer.began);
    }

    fn serve_importer(&self, peer: AcceptedPeer) {
        self.export_slots(peer.stream, &peer.hello, &peer.address);
    }
}
