//! Admin requests between the nodes of a cluster, over the replication port.
//!
//! Only [read-only](AdminRequest::is_read_only) requests are answered. They therefore also work in
//! a cluster on one machine that has no secret, and with `--admin-socket off`. Their connections do
//! not count towards the limit for operators.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ringcache_cluster::limits::NODES_MAX;
use ringcache_monitor::admin::{AdminReply, AdminRequest};
use ringcache_uring::sys;
use serde_json::Value;

use super::{AdminContext, AdminError, NICE, Origin, refuse, serve};
use crate::cluster::peers::Dial;
use crate::limits::ADMIN_IDLE_SECONDS;
use crate::peer::PeerStream;

/// Maximum number of connections from other nodes: for each node, one for its live page and one for
/// commands.
pub const CONNECTIONS_MAX: usize = 2 * NODES_MAX;
/// Longest line of a reply.
const REPLY_BYTES_MAX: u64 = 4 << 20;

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
        let dial = self.0.as_ref().ok_or_else(|| failure("this node knows no others"))?;
        let stream = dial(address).map_err(failure)?;
        stream.set_timeout(Some(timeout)).map_err(failure)?;
        Ok(MemberConnection(BufReader::new(stream)))
    }
}

/// A blocking connection to another node of the cluster. Drop it after an error.
pub struct MemberConnection(BufReader<PeerStream>);

impl MemberConnection {
    /// Sends a request and waits for its result. Progress reports are skipped.
    ///
    /// Errors: the connection breaks or times out; the other node refuses the request.
    pub fn request(&mut self, request: &AdminRequest) -> Result<Value, AdminError> {
        self.request_streaming(request, |_| Ok(()))
    }

    /// Like [`MemberConnection::request`], but passes each line before the result to `receive`.
    pub fn request_streaming(
        &mut self,
        request: &AdminRequest,
        mut receive: impl FnMut(AdminReply) -> Result<(), AdminError>,
    ) -> Result<Value, AdminError> {
        let mut line = request.encode().map_err(failure)?;
        self.0.get_mut().write_all(&line).map_err(failure)?;
        loop {
            line.clear();
            let mut input = self.0.by_ref().take(REPLY_BYTES_MAX);
            if input.read_until(b'\n', &mut line).map_err(failure)? == 0 {
                return Err(failure("the node closed the connection"));
            }
            match AdminReply::decode(&line).map_err(failure)? {
                AdminReply::Done { result } => return Ok(result),
                AdminReply::Failed { reason } => return Err(AdminError(reason)),
                other => receive(other)?,
            }
        }
    }

    /// Returns whether the other node closes the connection within `time`.
    pub fn is_closed_within(mut self, time: Duration) -> bool {
        self.0.get_ref().set_timeout(Some(time)).is_ok() && is_closed(&mut self.0)
    }
}

/// Waits for the end of a connection on which no reply is due. Returns false at its read timeout.
pub fn is_closed(stream: &mut impl Read) -> bool {
    // TLS reports the exit of a process as an error.
    let end = std::io::copy(stream, &mut std::io::sink());
    !end.is_err_and(|error| matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut))
}

fn failure(reason: impl ToString) -> AdminError {
    AdminError(reason.to_string())
}

/// Answers the requests of another node until it disconnects or has been silent for
/// [`ADMIN_IDLE_SECONDS`]. `connections` counts the calls in progress.
pub fn answer(mut stream: PeerStream, context: &AdminContext, connections: &AtomicUsize) {
    sys::set_nice(NICE);
    if connections.fetch_add(1, Ordering::Relaxed) >= CONNECTIONS_MAX {
        refuse(&mut stream, "too many nodes are connected");
    } else if context.cluster.is_none() {
        refuse(&mut stream, "this node belongs to no cluster");
    } else if stream.set_timeout(Some(Duration::from_secs(ADMIN_IDLE_SECONDS))).is_ok() {
        // The other node has disconnected, so nobody needs the error.
        let _ = serve(&mut stream, Origin::Member, context);
    }
    connections.fetch_sub(1, Ordering::Relaxed);
}
