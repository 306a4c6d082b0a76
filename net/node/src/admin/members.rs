//! Admin requests between the nodes of a cluster, over the replication port.
//!
//! Only [read-only](ringcache_monitor::admin::AdminRequest::is_read_only) requests are answered.
//! They therefore also work in a cluster on one machine that has no secret, and with
//! `--admin-socket off`. Their connections do not count towards the limit for operators.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use ringcache_cluster::limits::FOUNDERS_MAX;
use ringcache_monitor::admin::{AdminQuery, FailureCode, REPLY_BYTES_MAX};
use ringcache_uring::sys;

use super::client::AdminClient;
use super::{AdminContext, AdminError, Origin, refuse, serve};
use crate::cluster::peers::Dial;
use crate::limits::ADMIN_IDLE_SECONDS;
use crate::peer::PeerStream;

/// Maximum number of connections from other nodes: for 64 nodes, one for the live page and one for
/// commands. In a larger cluster, only nodes that an operator uses open any.
pub const CONNECTIONS_MAX: usize = 2 * FOUNDERS_MAX;

/// Connects to the other nodes. It holds `None` if this node does not replicate.
#[derive(Clone, Default)]
pub struct MemberDialler(pub Option<Dial>);

impl MemberDialler {
    /// Connects to the node with this address in the topology. `timeout` applies to each read and
    /// write on the connection.
    ///
    /// Errors: this node does not replicate; the other one cannot be reached.
    pub fn connect(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<MemberConnection, AdminError> {
        let dial = self.0.as_ref().ok_or_else(|| AdminError::new("this node knows no others"))?;
        let stream = dial(address)?;
        stream.set_timeout(Some(timeout))?;
        Ok(AdminClient::new(stream, REPLY_BYTES_MAX))
    }

    /// Sends one request on a new connection, and skips its progress reports.
    ///
    /// Errors: those of [`MemberDialler::connect`]; the connection breaks or times out; the other
    /// node refuses the request.
    pub fn ask<Q: AdminQuery>(
        &self,
        address: &str,
        query: &Q,
        timeout: Duration,
    ) -> Result<Q::Result, AdminError> {
        self.connect(address, timeout)?.ask(query, |_| Ok(()))
    }
}

/// Calls `ask` for all `nodes` at the same time, so that their timeouts do not add up.
pub fn ask_each<'n, T: Send>(
    nodes: impl Iterator<Item = &'n str>,
    ask: impl Fn(&'n str) -> Result<T, AdminError> + Copy + Send,
) -> Vec<(&'n str, Result<T, AdminError>)> {
    thread::scope(|scope| {
        let start = |node| (node, thread::Builder::new().spawn_scoped(scope, move || ask(node)));
        let results = Vec::from_iter(nodes.map(start)).into_iter().map(|(node, thread)| {
            let thread = thread.map_err(AdminError::new);
            (node, thread.and_then(|thread| thread.join().expect("a request does not panic")))
        });
        results.collect()
    })
}

/// A blocking connection to another node of the cluster.
pub type MemberConnection = AdminClient<PeerStream>;

/// Answers the requests of another node until it disconnects or has been silent for
/// [`ADMIN_IDLE_SECONDS`]. `connections` counts the calls in progress.
pub fn answer(mut stream: PeerStream, context: &AdminContext, connections: &AtomicUsize) {
    sys::use_short_slices();
    if connections.fetch_add(1, Ordering::Relaxed) >= CONNECTIONS_MAX {
        refuse(&mut stream, AdminError::new("too many nodes are connected"));
    } else if context.cluster.is_none() {
        let reason = "this node belongs to no cluster";
        refuse(&mut stream, AdminError::with_code(FailureCode::NoCluster, reason));
    } else if stream.set_timeout(Some(Duration::from_secs(ADMIN_IDLE_SECONDS))).is_ok() {
        // The other node has disconnected, so nobody needs the error.
        let _ = serve(&mut stream, Origin::Member, "a node", context);
    }
    connections.fetch_sub(1, Ordering::Relaxed);
}
