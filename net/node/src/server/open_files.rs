//! Raises the limit of open files. Clients have priority; replication links get the descriptors
//! that remain.

use std::io;

use ringcache_replication::limits::REPLICAS_MAX;
use ringcache_uring::sys::{self, Resource};

use super::ServeError;
use crate::admin::members;
use crate::config::SocketOptions;
use crate::limits::{
    DESCRIPTORS_PER_WORKER, DESCRIPTORS_RESERVED, LINK_DESCRIPTORS_MIN, RESERVED_FILES_MAX,
};

/// Descriptors of `--http`: its connections, one connection to each other node of a cluster, and 8
/// for listeners and events.
const HTTP_DESCRIPTORS: u64 =
    (ringcache_http::limits::CONNECTIONS_MAX + ringcache_cluster::limits::NODES_MAX + 8) as u64;

/// The options that determine how many file descriptors a node needs.
pub(super) struct DescriptorNeeds<'a> {
    pub sockets: &'a SocketOptions,
    /// `-c`.
    pub connections_max: u32,
    pub workers: u16,
    /// Number of nodes that this one follows.
    pub sources: usize,
    pub has_replication_port: bool,
    pub is_in_cluster: bool,
    pub has_http: bool,
}

/// Raises the limit of open files. Returns the number of descriptors that connections to the
/// replication port may use: enough for [`REPLICAS_MAX`] replicas, or whatever the limit leaves
/// after those reserved for clients.
///
/// Errors: the limit cannot be raised to what `-c` clients need.
pub(super) fn raise_limit(needs: &DescriptorNeeds<'_>) -> Result<usize, ServeError> {
    let for_clients = without_links(needs);
    let has_port = needs.has_replication_port;
    let needed = for_clients + if has_port { LINK_DESCRIPTORS_MIN } else { 0 };
    let failed = |source: io::Error| ServeError::OpenFiles { needed, source };
    sys::raise_limit(Resource::OpenFiles, needed).map_err(failed)?;
    sys::reserve_files(needed.min(RESERVED_FILES_MAX));
    if !has_port {
        return Ok(0);
    }
    let for_members = if needs.is_in_cluster { members::CONNECTIONS_MAX as u64 } else { 0 };
    let wanted = needed + for_members + u64::from(needs.workers) * REPLICAS_MAX as u64;
    if sys::raise_limit(Resource::OpenFiles, wanted).is_err() {
        // Only root can exceed the hard limit.
        let most = sys::limit(Resource::OpenFiles).map_err(failed)?.hard;
        sys::raise_limit(Resource::OpenFiles, most.min(wanted)).map_err(failed)?;
    }
    let allowed = sys::limit(Resource::OpenFiles).map_err(failed)?.soft;
    Ok((allowed.min(wanted) - for_clients) as usize)
}

/// Returns the descriptors that a node needs, apart from connections to its replication port.
fn without_links(needs: &DescriptorNeeds<'_>) -> u64 {
    let workers = u64::from(needs.workers);
    let datagram_sockets = if needs.sockets.udp_port.is_some() {
        2 * needs.sockets.listen.len().max(1) as u64
    } else {
        0
    };
    // Assumes that a primary has as many shards as this node, which is usually true.
    let per_worker = DESCRIPTORS_PER_WORKER + datagram_sockets + needs.sources as u64;
    let http = if needs.has_http { HTTP_DESCRIPTORS } else { 0 };
    u64::from(needs.connections_max) + DESCRIPTORS_RESERVED + http + workers * per_worker
}
