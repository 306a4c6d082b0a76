//! Raises the limit of open files, and divides it between clients and other nodes.

use std::io;

use ringcache_cluster::limits::NODES_MAX;
use ringcache_cluster::settings::WARM_SERVERS_MAX;
use ringcache_monitor::overview::SHOWN_NODES_MAX;
use ringcache_replication::limits::REPLICAS_MAX;
use ringcache_uring::sys::{self, Resource};

use super::ServeError;
use crate::admin::members;
use crate::config::SocketOptions;
use crate::limits::{
    DESCRIPTORS_AT_START, DESCRIPTORS_PER_WORKER, DESCRIPTORS_RESERVED, LINK_DESCRIPTORS_MIN,
    RESERVED_FILES_MAX,
};

/// Descriptors of `--http`: its connections, one connection to each node that it shows, and 8
/// for listeners and events.
const HTTP_DESCRIPTORS: u64 =
    (ringcache_http::limits::CONNECTIONS_MAX + SHOWN_NODES_MAX + 8) as u64;
/// Connections from proxies, each of which has one for each of its workers, and one more.
const PROXY_DESCRIPTORS: u64 = 1 << 16;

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
    pub flash_files: usize,
    pub handshake_threads: usize,
}

/// The connections that the limit of open files allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DescriptorShares {
    /// `-c`, or fewer.
    pub clients: u32,
    /// Connections to the replication port.
    pub links: usize,
    /// The size of a cluster whose nodes could all be connected to this one, if it had no clients.
    pub nodes: usize,
}

/// Raises the limit of open files as far as necessary and allowed. Warns if that is too low for
/// `-c` clients.
///
/// Errors: the limit does not allow a single client.
pub(super) fn raise_limit(needs: &DescriptorNeeds<'_>) -> Result<DescriptorShares, ServeError> {
    let failed =
        |source| ServeError::System { what: "cannot raise the limit of open files", source };
    let needed = needs.total(needs.links_min());
    // Only root can exceed the hard limit, and not even root the sysctl fs.nr_open.
    let allowed = raise_towards(needed)
        .and_then(|_| {
            raise_towards(needs.total(needs.links_max() + needs.members()) + needs.outgoing())
        })
        .map_err(failed)?;
    let too_low = || ServeError::OpenFiles { allowed, needed: needs.at_start() + 1 };
    let shares = needs.divide(allowed).ok_or_else(too_low)?;
    if shares.clients < needs.connections_max {
        tracing::warn!(
            "the limit of open files is {allowed}, so the node accepts {} connections, not {} \
             (-c): raise the limit to {needed} (ulimit -n, LimitNOFILE=, --ulimit nofile=)",
            shares.clients,
            needs.connections_max
        );
    }
    sys::reserve_files(needed.min(allowed).min(RESERVED_FILES_MAX));
    Ok(shares)
}

/// Raises the limit to `wanted`, or else to the hard limit. Returns the new limit.
fn raise_towards(wanted: u64) -> io::Result<u64> {
    if sys::raise_limit(Resource::OpenFiles, wanted).is_err() {
        sys::raise_limit(Resource::OpenFiles, sys::limit(Resource::OpenFiles).hard.min(wanted))?;
    }
    Ok(sys::limit(Resource::OpenFiles).soft)
}

impl DescriptorNeeds<'_> {
    /// Divides `allowed` descriptors. Returns `None` if none is left for a client.
    fn divide(&self, allowed: u64) -> Option<DescriptorShares> {
        if allowed >= self.total(self.links_min()) {
            let links = (allowed - self.total(0)).min(self.links_max() + self.members());
            return Some(self.shares(self.connections_max.into(), links, allowed));
        }
        let room = allowed.checked_sub(self.at_start()).filter(|room| *room > 0)?;
        // Too few links would break a cluster, which is worse than the loss of further clients.
        let links = (room / 4).clamp(self.links_min(), self.links_max()).min(room / 2);
        let spare = self.spare().min((room - links) / 2);
        let clients = (room - links - spare).min(self.connections_max.into());
        Some(self.shares(clients, links, allowed))
    }

    fn shares(&self, clients: u64, links: u64, allowed: u64) -> DescriptorShares {
        // The cluster thread and each worker have a connection in both directions.
        let nodes = (allowed - self.at_start()) / (2 + 2 * u64::from(self.workers));
        // Replicas and handshakes need links too.
        let nodes = nodes.min(links.saturating_sub(LINK_DESCRIPTORS_MIN / 2));
        DescriptorShares { clients: clients as u32, links: links as usize, nodes: nodes as usize }
    }

    /// The connections on which the members of the largest cluster send messages. Handshakes with
    /// all of them need twice as many descriptors.
    fn members(&self) -> u64 {
        if self.is_in_cluster && self.has_replication_port { 2 * NODES_MAX as u64 } else { 0 }
    }

    /// Descriptors for `-c` clients and `links` connections to the replication port.
    fn total(&self, links: u64) -> u64 {
        self.at_start() + self.spare() + u64::from(self.connections_max) + links
    }

    /// Descriptors that a node without clients has open.
    fn at_start(&self) -> u64 {
        let datagram_sockets = if self.sockets.udp_port.is_some() {
            2 * self.sockets.listen.len().max(1) as u64
        } else {
            0
        };
        // Assumes that a primary has as many shards as this node, which is usually true.
        let per_worker = DESCRIPTORS_PER_WORKER + datagram_sockets + self.sources as u64;
        // An address can have a listener for clients and one for other nodes.
        let further_listeners = 2 * self.sockets.listen.len().saturating_sub(2) as u64;
        DESCRIPTORS_AT_START
            + further_listeners
            + self.flash_files as u64
            + 2 * self.handshake_threads.saturating_sub(1) as u64
            + u64::from(self.workers) * per_worker
    }

    /// Descriptors for operators, backups and HTTP, which are rarely all in use.
    fn spare(&self) -> u64 {
        DESCRIPTORS_RESERVED - DESCRIPTORS_AT_START
            + if self.has_http { HTTP_DESCRIPTORS } else { 0 }
    }

    /// The most connections that a node of a cluster opens: to other nodes, and to the servers of
    /// `warm-from`; and those from proxies. Most clusters need few of them, so a low limit costs no
    /// clients.
    fn outgoing(&self) -> u64 {
        let per_worker = if self.is_in_cluster { NODES_MAX + WARM_SERVERS_MAX } else { 0 };
        let has_proxies = self.is_in_cluster && self.has_replication_port;
        let of_workers = u64::from(self.workers) * per_worker as u64;
        of_workers + self.members() + u64::from(has_proxies) * PROXY_DESCRIPTORS
    }

    fn links_min(&self) -> u64 {
        if self.has_replication_port { LINK_DESCRIPTORS_MIN } else { 0 }
    }

    /// Enough for [`REPLICAS_MAX`] replicas.
    fn links_max(&self) -> u64 {
        if !self.has_replication_port {
            return 0;
        }
        let for_members = if self.is_in_cluster { members::CONNECTIONS_MAX as u64 } else { 0 };
        LINK_DESCRIPTORS_MIN + for_members + u64::from(self.workers) * REPLICAS_MAX as u64
    }
}

#[cfg(test)]
mod tests {
    use super::{DescriptorNeeds, DescriptorShares};
    use crate::config::SocketOptions;

    fn needs(sockets: &SocketOptions, is_in_cluster: bool) -> DescriptorNeeds<'_> {
        DescriptorNeeds {
            flash_files: 0,
            handshake_threads: 0,
            sockets,
            connections_max: 4096,
            workers: 4,
            sources: 0,
            has_replication_port: is_in_cluster,
            is_in_cluster,
            has_http: is_in_cluster,
        }
    }

    #[test]
    fn a_low_limit_costs_clients() {
        let sockets = SocketOptions::default();
        for (is_in_cluster, allowed, clients, links, nodes) in [
            (false, 65_536, 4096, 0, 0),
            (false, 4152, 4096, 0, 0),
            (false, 4151, 4095, 0, 0),
            (false, 4096, 4040, 0, 0),
            (true, 65_536, 4096, 2464, 2448),
            (true, 4384, 4096, 32, 16),
            (true, 4096, 3424, 416, 400),
        ] {
            let shares = needs(&sockets, is_in_cluster).divide(allowed);
            assert_eq!(shares, Some(DescriptorShares { clients, links, nodes }), "{allowed}");
        }
    }

    #[test]
    fn the_shares_fit_into_every_limit() {
        let sockets = SocketOptions::default();
        for needs in [needs(&sockets, false), needs(&sockets, true)] {
            assert_eq!(needs.divide(needs.at_start()), None);
            for allowed in needs.at_start() + 1..5000 {
                let shares = needs.divide(allowed).expect("there is room for a client");
                let used = needs.at_start() + u64::from(shares.clients) + shares.links as u64;
                assert!(shares.clients > 0 && used <= allowed, "{allowed}: {shares:?}");
            }
        }
    }
}
