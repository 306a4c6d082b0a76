//! Defines the flags of replication and clusters, with their help texts.

use ringcache_cluster::{Settings, settings};
use std::path::PathBuf;

use clap::{Arg, ArgAction, value_parser};

use super::long_only;

pub(super) fn replication_flags() -> [Arg; 5] {
    [
        long_only(
            "replication-port",
            "num",
            "port for other nodes, on the hosts of -l; only loopback without a secret or \
             certificates; -1 lets the kernel choose (default: none)",
        ),
        long_only(
            "replica-of",
            "addr",
            "HOST:PORT of the replication port of the primary to follow",
        ),
        long_only(
            "peer",
            "addr",
            "HOST:PORT of the replication port of another node that accepts writes; \
             can be repeated",
        )
        .action(ArgAction::Append),
        long_only("sync-timeout-ms", "num", "how long a write waits for replicas (default: 1000)"),
        long_only(
            "max-lag-ms",
            "num",
            "replicas with a larger lag do not count toward --min-replicas; without that flag, \
             writes need one replica (default: no limit)",
        ),
    ]
}

/// The flags of links between nodes, and of the identity of this node on them.
pub(super) fn link_flags() -> [Arg; 11] {
    let file = |name, help| long_only(name, "file", help).value_parser(value_parser!(PathBuf));
    [
        long_only(
            "replication-timeout-ms",
            "num",
            "close a silent link after this time (default: 5000)",
        ),
        long_only("replication-window", "MiB", "unacknowledged data on a link (default: 4)"),
        long_only(
            "link-via",
            "route",
            "NODE=TUNNEL: receive the records of a node through a tunnel; can be repeated",
        )
        .action(ArgAction::Append),
        Arg::new("replication-compress")
            .long("replication-compress")
            .help("compress the data on links with LZ4 if that saves at least 10 %")
            .action(ArgAction::SetTrue),
        file("replication-secret", "file with the secret that all nodes share, 1 to 4096 bytes"),
        file(
            "replication-tls-cert",
            "encrypt links (TLS 1.3) and present this certificate to other nodes (PEM)",
        ),
        file("replication-tls-key", "its key (PEM)"),
        file(
            "replication-tls-ca",
            "the authorities that sign the certificates of other nodes (PEM)",
        ),
        long_only(
            "on-new-history",
            "what",
            "if the primary has restarted empty: keep (this node keeps its records) or copy (a \
             full sync discards them) (default: keep)",
        ),
        file("node-file", "stores the node's ID; without it, each start has a new one"),
        long_only(
            "node-number",
            "num",
            "unique number of this node among its peers, 0 to 63 (default: 0)",
        ),
    ]
}

pub(super) fn cluster_flags() -> [Arg; 5] {
    [
        long_only(
            "cluster",
            "addrs",
            "replication ports of the nodes that form a cluster, HOST:PORT,..., or \
             etcd://HOST:PORT,.../NAME",
        ),
        Arg::new("witness")
            .long("witness")
            .help("vote, but hold no data")
            .action(ArgAction::SetTrue),
        long_only(
            "cluster-dir",
            "dir",
            "state of this voter, about 4 MiB; not with etcd (default: /var/lib/ringcache/PORT)",
        ),
        long_only(
            "cluster-format",
            "num",
            "keep the cluster at this format, to allow a rollback (default: the newest)",
        ),
        long_only(
            "advertise",
            "addr",
            "HOST:PORT of this node for other nodes (default: its entry in --cluster, or the \
             address from which it reaches the others)",
        ),
    ]
}

/// A flag for each setting of a cluster.
pub(super) fn setting_flags() -> impl Iterator<Item = Arg> {
    settings::ALL.iter().map(|setting| {
        let help = format!("{} (default: {})", setting.help, setting.text(&Settings::default()));
        long_only(setting.name, setting.value, "").help(help).action(ArgAction::Append)
    })
}

/// The flags that tell a cluster where its nodes and keys are.
pub(super) fn location_flags() -> [Arg; 5] {
    let clients = ringcache_cluster::SlotRule::names().join(", ");
    [
        long_only("client-hashing", "name", "")
            .help(format!("a new cluster keeps each key where this client sends it: {clients}")),
        long_only(
            "advertise-client",
            "addr",
            "HOST:PORT of this node for clients that discover the nodes",
        ),
        long_only(
            "cluster-size",
            "num",
            "number of nodes that form the cluster, if --cluster is one DNS name for all of them",
        ),
        long_only("zone", "name", "replicas and voters are spread over zones (default: none)"),
        long_only(
            "machine",
            "name",
            "nodes with the same name fail together (default: this kernel and network namespace)",
        ),
    ]
}

/// The flags for reads of other nodes' keys.
pub(super) fn read_flags() -> [Arg; 2] {
    [
        Arg::new("proxy")
            .long("proxy")
            .help("forward all commands to --cluster without joining it; -l defaults to localhost")
            .action(ArgAction::SetTrue),
        long_only(
            "copy-memory",
            "MiB",
            "memory for the hot-key cache, which holds hot keys of other nodes; 0: none (default: \
             -m / 64, at least 2 for each worker; 3/4 of -m with --proxy)",
        ),
    ]
}
