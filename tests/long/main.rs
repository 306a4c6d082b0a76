//! The end-to-end tests that take long, or need Chromium, Prometheus or etcd.
//!
//! `cargo test` leaves them out. `cargo test --test long` runs them.

/// Backups during operation, and restores.
mod backup;
/// `--client-hashing`.
mod client_hashing;
/// Nodes of a cluster that restart with their records.
mod cluster_restarts;
/// `--compress`.
mod compression;
/// `--keep always` outside a cluster.
mod crashes;
/// Nodes that leave a cluster.
mod departures;
/// Clusters whose topology is in etcd.
mod etcd;
/// Promotions, and the guarantees that remain after them.
mod failovers;
/// `-o ext_path`: records on flash.
mod flash;
/// Forwarded commands when nodes fail: their order, their errors and their CAS uniques.
mod forwarding;
/// Failovers, copies and moves in a cache that has long been full.
mod full_cache;
/// The recipes of the README and the guides.
mod guides;
/// The defaults of hosts and clients.
mod hosts;
/// `ringctl lock` and `ringctl locks`, and locks in statistics and metrics.
mod lock_commands;
/// Eviction, the memory limit, and the reclaiming of expired records.
mod memory;
/// `/metrics`, with a real Prometheus.
mod metrics;
/// Nodes of a cluster with a wrong secret, voter file or clock.
mod misconfigured_nodes;
/// Slots that move between the nodes of a cluster while clients use them.
mod moves;
/// The live page and `ringctl top`.
mod operations;
mod page;
/// Manual moves of slots, and automatic balancing by load.
mod placement;
/// Clients that pause, read slowly or never read.
mod pressure;
/// Reads that copies, replicas and proxies answer.
mod reads;
/// Writes that a primary may have missed evict their keys.
mod staleness;
/// Restarts under the file systems and folders of supervisors.
mod supervisors;
/// Long values that a primary sends without a copy.
mod values_in_place;
/// The health of a cluster in `ringctl`, the probes, the metrics and the log.
mod verdict;
/// Memory files on disks that fail and move, and under memory limits that change.
mod volumes;

use ringcache_test_support::{certificates, ports, server, wait};
